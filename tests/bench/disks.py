"""Measures what disk isolation costs, by comparing a broker's isolated log directory with its metadata directory.

Also provides the hung disk scenario of the isolation benchmark.
"""

import contextlib
import os
import statistics
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from tests.support import batches, log_dirs, mounts
from tests.support.broker import BrokerProcess
from tests.support.injected_disk import InjectedDisk
from tests.support.raw_client import RawClient, produce_values

HANG_S = 10
ROUNDS = 7
WORKLOADS = (
    # name, partitions, record size, record count, producer config
    ("100 B records", 6, 100, 400_000, {}),
    ("1 KiB records, 16 KiB batches", 6, 1024, 150_000, {"batch.size": 16384}),
    ("10 KiB records, 1 MB batches", 6, 10240, 30_000, {}),
    ("one record per request", 6, 100, 30_000, {"batch.num.messages": 1}),
    ("one request in flight", 1, 100, 8_000, {"batch.num.messages": 1, "max.in.flight": 1}),
)


def hung_disk(run: Any) -> None:
    """Produce to the second log directory while it is frozen. Without root, the hang is injected."""
    with contextlib.ExitStack() as stack:
        path = run.broker.directory / "disk"
        if mounts.unavailable_reason():
            disk = InjectedDisk(path)
            disk.attach(run.broker)
        else:
            disk = stack.enter_context(mounts.mounted(path, size_bytes=512 * mounts.MIB))
        run.broker.properties["log.dirs"] += f",{path / 'logs'}"
        run.start()
        with run.connect() as client:
            log_dirs.create_in(client, "hung", path / "logs", segment_bytes=str(4 * mounts.MIB))
            _, frame = client.frame("produce", 9, **produce_values("hung", {0: batches.from_values(bytes(900_000))}))

        def produce(start: float, deadline: float) -> None:
            time.sleep(start)
            with run.connect() as producer:
                while time.monotonic() < deadline:
                    producer.socket.sendall(frame)
                    producer.receive_frame()
                    time.sleep(1)

        for count in (1, 10, 300):
            with run.measure(f"{count} producers to a hung {type(disk).__name__}"), ThreadPoolExecutor(count) as pool:
                disk.freeze()
                try:
                    deadline = time.monotonic() + HANG_S
                    list(pool.map(produce, [index / count for index in range(count)], [deadline] * count))
                    run.outcome = run.broker.http_get("/healthz").partition(":")[0]
                finally:
                    disk.thaw()
                time.sleep(0.5)


def measure(broker: BrokerProcess, topic: str, partitions: int, size: int, count: int, config: dict[str, int]) -> float:
    """Return the records per second of one librdkafka producer."""
    from confluent_kafka import Producer

    producer = Producer(
        {"bootstrap.servers": broker.bootstrap, "queue.buffering.max.messages": count, "log_level": 4, **config}
    )
    value = os.urandom(size)
    producer.list_topics(topic)
    producer.produce(topic, value)
    producer.flush()
    started = time.perf_counter()
    for index in range(count):
        producer.produce(topic, value, partition=index % partitions)
    producer.flush()
    return count / (time.perf_counter() - started)


def main() -> None:
    with tempfile.TemporaryDirectory(prefix="odradek-disks-") as root:
        first, second = log_dirs.new_directories(Path(root), 2)
        broker = BrokerProcess(Path(root), log_dirs.log_dirs(first, second))
        broker.start()
        print("inline records/s  both directories  isolated only  workload")
        with contextlib.closing(broker), RawClient((broker.host, broker.port)) as client:
            for number, (name, partitions, *workload) in enumerate(WORKLOADS):
                rates: list[list[float]] = [[], [], []]
                for index, directories in enumerate(([first], [second, first], [second])):
                    log_dirs.create_in(client, f"t{number}.{index}", *(directories * partitions)[:partitions])
                for _ in range(ROUNDS):
                    for index, samples in enumerate(rates):
                        samples.append(measure(broker, f"t{number}.{index}", partitions, *workload))
                inline, both, isolated = map(statistics.median, rates)
                print(
                    f"{inline:16,.0f}  {both / inline - 1:+16.0%}  {isolated / inline - 1:+13.0%}  {name}", flush=True
                )


if __name__ == "__main__":
    main()
