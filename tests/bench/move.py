"""Measures a 1 GiB log directory move and its effect on produce latency.

The steady load targets the moving partition, so it includes the switch to the future log. It runs with no move, a
throttled move and an unthrottled move. Both directories are on the same disk.
"""

import os
import time
from pathlib import Path

from odradek.protocol.records.builder import build_batch
from tests.bench import steady
from tests.bench.load import MEBIBYTE, PinnedBroker, Result, connect, send_pipelined
from tests.support.batches import Record, build
from tests.support.log_dirs import create_in, log_dirs, move, partition_dir_names, set_move_throttle, wait_until_only_in
from tests.support.raw_client import RawClient, eventually, produce_values

VERSION = 9
LOG_BYTES = 1024 * MEBIBYTE
THROTTLE_BYTES = 48 * MEBIBYTE
BATCH_RECORDS = 900
IDLE_SECONDS = 10
MAX_ROUNDS = 3
TIMEOUT_S = 300


def run(directory: Path, rounds: int) -> list[Result]:
    """Measure on a fresh broker; each round moves the partition there and back."""
    broker = PinnedBroker(directory / "move")
    disks = directory / "disk-0", directory / "disk-1"
    broker.properties.update({**log_dirs(*disks), "log.segment.delete.delay.ms": "0"})
    broker.start()
    phases = ("no move", "throttled move", "move at full speed")
    latencies: dict[str, dict[str, list[float]]] = {name: {"p50": [], "p99": [], "max": []} for name in phases}
    rates: dict[str, list[float]] = {name: [] for name in phases[1:]}
    try:
        with RawClient((broker.host, broker.port), timeout_s=60) as client:
            create_in(client, "t", disks[0])
            _fill(client)
            frame, response_size = steady.prepare_request(
                client, "t", build([Record(os.urandom(100), timestamp=int(time.time() * 1000))])
            )
            with connect(client.address) as connection:
                steady.run(connection, frame, response_size, steady.for_seconds(1))  # warm-up
                for _ in range(min(rounds, MAX_ROUNDS)):
                    steady.record_percentiles(
                        latencies[phases[0]],
                        steady.run(connection, frame, response_size, steady.for_seconds(IDLE_SECONDS)),
                    )
                    for name, rate, source, destination in (
                        (phases[1], THROTTLE_BYTES, *disks),
                        (phases[2], None, *reversed(disks)),
                    ):
                        set_move_throttle(client, rate)
                        size = sum(path.stat().st_size for path in (source / "t-0").glob("*.log"))
                        assert move(client, destination, "t") == 0
                        timer = _MoveTimer(destination)
                        steady.record_percentiles(latencies[name], steady.run(connection, frame, response_size, timer))
                        rates[name].append(size / timer.seconds)
                        wait_until_only_in(client, destination, "t")
                        eventually(lambda there=source: not partition_dir_names(there, "t"), timeout_s=TIMEOUT_S)
    finally:
        broker.close()
    ratio = [
        100 * moving / idle
        for moving, idle in zip(latencies[phases[1]]["p99"], latencies[phases[0]]["p99"], strict=True)
    ]
    return [
        Result(
            "1 GiB moved under a throttle, relative to the limit",
            "%",
            _to_percent_of_throttle(rates[phases[1]]),
            "90 to 110",
        ),
        Result("1 GiB moved at full speed", "MB/s", [rate / 1e6 for rate in rates[phases[2]]]),
        *(
            Result(f"1,000 req/s, {phase}, {name}", "ms", samples)
            for phase, phase_latencies in latencies.items()
            for name, samples in phase_latencies.items()
        ),
        Result("  p99 during the throttled move, relative to idle", "%", ratio, "<= 300"),
    ]


def _to_percent_of_throttle(rates: list[float]) -> list[float]:
    return [100 * rate / THROTTLE_BYTES for rate in rates]


class _MoveTimer:
    """Times a move by polling for the final partition directory, which is cheaper than querying the broker."""

    def __init__(self, directory: Path) -> None:
        self._partition_dir = directory / "t-0"
        self._start_time = time.perf_counter()
        self.seconds = 0.0

    def __call__(self) -> bool:
        if not self.seconds and self._partition_dir.exists():
            self.seconds = time.perf_counter() - self._start_time
        return self.seconds > 0


def _fill(client: RawClient) -> None:
    value = os.urandom(990)
    records = [(b"key-%08d" % number, value) for number in range(BATCH_RECORDS)]
    batch = bytes(build_batch(records, timestamp=int(time.time() * 1000)))
    _, frame = client.frame("produce", VERSION, **produce_values("t", {0: batch}, acks=1))
    client.socket.sendall(frame)
    response_size = len(client.receive_frame()) + 4
    with connect(client.address) as connection:
        send_pipelined(connection, [frame] * (LOG_BYTES // len(frame)), lambda _: response_size, 4)
