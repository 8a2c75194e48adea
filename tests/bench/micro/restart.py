"""Measures clean and unclean restarts with 2,000 partitions: startup time, memory and file descriptors."""

import time

from tests.bench.harness import process, requests
from tests.bench.harness.bench import Bench
from tests.bench.harness.brokers import read_logged_startup_s
from tests.support.formats import batches

PARTITIONS = 2_000
BATCHES_PER_PARTITION = 20
"""Batches written to each partition before every shutdown. This is enough to add a few index entries."""


def run(bench: Bench) -> None:
    """Repeatedly write to every partition, stop or kill the broker, and restart it."""
    partitions = bench.scaled(PARTITIONS)
    with bench.run_broker() as (broker, client):
        client.create_topic("many", partitions)
        for is_clean in (True, False) * bench.rounds:
            with broker.connect() as producer:
                requests.produce_to_all(producer, "many", partitions, batches.of_size(1024), BATCHES_PER_PARTITION)
            bench.add("open descriptors, all partitions written", "", process.count_descriptors(broker.pid))
            if is_clean:
                start = time.perf_counter()
                assert broker.stop(timeout_s=60) == 0
                bench.add("clean shutdown, all partitions written", "s", time.perf_counter() - start)
            else:
                broker.kill()
            broker.start()
            name, target = ("clean", "<= 3") if is_clean else ("unclean", "")
            bench.add(f"{name} restart, {partitions:,} partitions", "s", read_logged_startup_s(broker), target)
            bench.add("resident memory after the restart", "MB", process.resident_megabytes(broker.pid), "<= 250")
            bench.add("open descriptors after the restart", "", process.count_descriptors(broker.pid))
