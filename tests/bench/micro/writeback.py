"""Measures tail latency when appending 4 GiB at full speed, with and without the writeback window.

One 256 KiB request is in flight at a time, so latency covers the append, the loopback round trip and any writeback
backpressure. Without the window, the kernel schedules writeback and can stall appends. The final flush at shutdown is
also timed.

The writeback window (odradek.log.writeback.window.bytes) is the amount of appended data after which the broker starts
writing it to disk.
"""

import time

from tests.bench.harness import requests
from tests.bench.harness.bench import Bench
from tests.bench.harness.brokers import read_metric
from tests.bench.harness.report import percentile
from tests.support.formats import batches

TOTAL_BYTES = 4096 * requests.MIB
BATCH_BYTES = 256 * 1024
MAX_ROUNDS = 2
WINDOWS = {"window of 8 MiB": {}, "writeback disabled": {"odradek.log.writeback.window.bytes": "0"}}


def run(bench: Bench) -> None:
    """Measure on a fresh broker for each window and round."""
    count = bench.scaled(TOTAL_BYTES // BATCH_BYTES)
    request = requests.produce_frame("t", {0: requests.build_record_batch(BATCH_BYTES - batches.HEADER_SIZE - 16)})
    for name, properties in WINDOWS.items():
        for _ in range(min(bench.rounds, MAX_ROUNDS)):
            with bench.run_broker(properties) as (broker, client):
                client.create_topic("t")
                latencies_ms = [requests.time_round_trip_ms(client, request) for _ in range(count)]
                assert client.end_offset("t") == count
                waited_s = read_metric(broker, "odradek_log_writeback_wait_seconds_total")
                client.close()
                start = time.perf_counter()
                broker.stop(timeout_s=60)
                stop_s = time.perf_counter() - start
            bench.add(f"{name}: 4 GiB appended", "MB/s", count * BATCH_BYTES / 1e3 / sum(latencies_ms))
            bench.add(f"{name}: append, p99.9", "ms", percentile(latencies_ms, 99.9))
            bench.add(f"{name}: append, max", "ms", max(latencies_ms), "" if properties else "<= 50")
            bench.add(f"{name}: total backpressure wait", "ms", 1000 * waited_s)
            bench.add(f"{name}: shutdown including the final flush", "ms", 1000 * stop_s)
