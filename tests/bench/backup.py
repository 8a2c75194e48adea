"""Measures `odradek backup create` against `tar` on a stopped copy, with 5 GB in 5,000 partitions.

Both commands write a file, and both times include its fsync. Two producers send one record at a time. The
reference for their latency is the time before the backup.
"""

import os
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

from odradek.protocol.records.builder import build_batch
from tests.bench.harness import process
from tests.bench.harness.bench import Bench, alternate
from tests.bench.harness.brokers import Broker
from tests.bench.harness.requests import now_ms
from tests.support.clients.raw_client import RawClient

PARTITIONS = 5_000
TOPIC_PARTITIONS = 100
BATCHES = 10
"""Per partition, with 100 records of 1 kB each."""


def fill(client: RawClient, partition_count: int) -> None:
    batch = bytes(build_batch([(None, os.urandom(990)) for _ in range(100)], timestamp=now_ms()))
    for number in range(0, partition_count, TOPIC_PARTITIONS):
        client.create_topic(topic := f"topic-{number}", count := min(TOPIC_PARTITIONS, partition_count - number))
        for index in range(count * BATCHES):
            client.append(topic, batch, index % count, acks=1)


def time_command(*command: str | Path) -> float:
    start = time.perf_counter()
    subprocess.run(command, check=True, stdout=subprocess.DEVNULL)
    return time.perf_counter() - start


def measure_pauses(broker: Broker, run: Callable[[], float]) -> tuple[float, dict[int, float]]:
    """Return the result of `run`, and by `acks` the longest Produce request in the meantime, in milliseconds."""
    is_done = threading.Event()

    def produce(acks: int) -> float:
        longest_s = 0.0
        with broker.connect() as client:
            while not is_done.wait(0.01):
                start = time.perf_counter()
                client.append("probe", bytes(build_batch([(None, b"probe")], timestamp=now_ms())), acks=acks)
                longest_s = max(longest_s, time.perf_counter() - start)
        return 1000 * longest_s

    with ThreadPoolExecutor() as pool:
        producers = {acks: pool.submit(produce, acks) for acks in (1, -1)}
        try:
            result = run()
        finally:
            is_done.set()
    return result, {acks: future.result() for acks, future in producers.items()}


def compare_with_tar(bench: Bench) -> None:
    partition_count, archive = bench.scaled(PARTITIONS), bench.directory / "backup.tar"
    with bench.open_broker() as broker:
        broker.start()
        with broker.connect() as client:
            fill(client, partition_count)
            client.create_topic("probe")
        broker.stop(timeout_s=600)
        data_bytes = sum(path.stat().st_size for path in broker.data_directory.glob("topic-*/*.log"))
        odradek = (sys.executable, "-m", "odradek", "backup")
        create = partial(time_command, *odradek, "create", archive, "--url", f"http://{broker.host}:{broker.http_port}")
        tar = partial(time_command, "sh", "-c", f"tar -cf {archive} -C {broker.data_directory} . && sync {archive}")
        seconds: dict[str, list[float]] = {"tar": [], "backup": []}
        for side in alternate(seconds, bench.rounds):
            archive.unlink(missing_ok=True)
            os.sync()
            if side == "tar":
                seconds[side].append(tar())
                continue
            broker.start(timeout_s=600)
            _, idle_pauses_ms = measure_pauses(broker, partial(time_command, "sleep", str(20 * bench.scale)))
            process.reset_peak(broker.pid)
            idle_mb = process.peak_megabytes(broker.pid)
            elapsed_s, pauses_ms = measure_pauses(broker, create)
            seconds[side].append(elapsed_s)
            bench.add("extra memory of the broker", "MB", process.peak_megabytes(broker.pid) - idle_mb, "below 50")
            for acks, name in ((1, "1"), (-1, "all")):
                row = f"longest Produce request, acks={name}"
                bench.add(row, "ms", pauses_ms[acks], "below 100", reference=idle_pauses_ms[acks])
            extra_bytes = (archive.stat().st_size - data_bytes) / partition_count
            bench.add("size beyond the batches, per partition", "bytes", extra_bytes, "5 % plus a few kB")
            if len(seconds[side]) == 1:
                with bench.create_directory() as directory:
                    restore_s = time_command(*odradek, "restore", archive, "--to", directory)
                bench.add("restore", "MB/s", data_bytes / 1e6 / restore_s)
            broker.stop(timeout_s=600)
        for ours, theirs in zip(seconds["backup"], seconds["tar"], strict=True):
            bench.add("backup", "MB/s", data_bytes / 1e6 / ours, "half of tar", reference=data_bytes / 1e6 / theirs)


PARTS = {"tar": compare_with_tar}
