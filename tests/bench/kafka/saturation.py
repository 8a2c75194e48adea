"""Measures resource usage during a workload and decides which resource was saturated."""

import dataclasses
import os
import time
from collections.abc import Sequence
from pathlib import Path

from tests.bench.kafka import process

CLIENT, BROKER, MACHINE, DISK, NONE = "client", "broker", "machine", "disk", "none"
PROCESS_THRESHOLD = 0.85
MACHINE_THRESHOLD = 0.9
DISK_THRESHOLD = 0.5
_IDLE_THRESHOLD = 0.25
_IDLE_INTERVAL_S = 0.1


@dataclasses.dataclass(frozen=True, slots=True)
class Usage:
    """Mean resource usage over an interval.

    Attributes:
        broker_cores: CPU use of the broker, including all threads and child processes.
        broker_thread: Fraction of the time that the broker's busiest thread was running or in the run queue.
        client_cores: CPU use of the producers and consumers.
        client_thread: Like `broker_thread`, for the producers and consumers.
        machine: Busy fraction of all cores.
        disk: Fraction of the time that the disk had a request in progress.
        jit_cores: The part of `broker_cores` that the JVM's compiler threads used.
    """

    broker_cores: float = 0.0
    broker_thread: float = 0.0
    client_cores: float = 0.0
    client_thread: float = 0.0
    machine: float = 0.0
    disk: float = 0.0
    jit_cores: float = 0.0


def classify(usage: Usage) -> str:
    """Return the saturated resource. The rule does not depend on the broker or its throughput.

    Total CPU use counts as well as the busiest thread, because Go and Kafka move serial work between threads.
    """
    is_broker_busy = max(usage.broker_cores, usage.broker_thread) >= PROCESS_THRESHOLD
    is_client_busy = max(usage.client_cores, usage.client_thread) >= PROCESS_THRESHOLD
    if is_broker_busy != is_client_busy:
        return BROKER if is_broker_busy else CLIENT
    if is_broker_busy or usage.machine >= MACHINE_THRESHOLD:
        return MACHINE
    return DISK if usage.disk >= DISK_THRESHOLD else NONE


class Snapshot:
    """The cumulative counters of a broker, its clients and the machine."""

    def __init__(self, broker: int, clients: Sequence[int], directory: Path) -> None:
        self.broker_threads = process.thread_times([broker])
        self.client_threads = process.thread_times(clients)
        self.broker_s = process.cpu_seconds(broker)
        self.client_s = sum(map(process.cpu_seconds, clients))
        self.idle_s = _idle_seconds()
        self.disk_s = _disk_seconds(directory)
        self.time_s = time.perf_counter()

    def usage_since(self, start: "Snapshot") -> Usage:
        """Return the usage between an earlier snapshot and this one."""
        seconds = self.time_s - start.time_s
        broker = process.thread_deltas(start.broker_threads, self.broker_threads)
        client = process.thread_deltas(start.client_threads, self.client_threads)
        return Usage(
            broker_cores=(self.broker_s - start.broker_s) / seconds,
            broker_thread=max(thread.runnable_s for thread in broker if not thread.is_jit) / seconds,
            client_cores=(self.client_s - start.client_s) / seconds,
            client_thread=max(thread.runnable_s for thread in client) / seconds,
            machine=1 - (self.idle_s - start.idle_s) / seconds,
            disk=(self.disk_s - start.disk_s) / seconds,
            jit_cores=sum(thread.running_s for thread in broker if thread.is_jit) / seconds,
        )


def wait_until_idle(broker: int, directory: Path, timeout_s: float) -> None:
    """Write all dirty pages, then wait until the broker and the disk are idle or the timeout expires."""
    os.sync()
    for _ in range(int(timeout_s / _IDLE_INTERVAL_S)):
        before = process.cpu_seconds(broker) + _disk_seconds(directory)
        time.sleep(_IDLE_INTERVAL_S)
        if process.cpu_seconds(broker) + _disk_seconds(directory) - before < _IDLE_THRESHOLD * _IDLE_INTERVAL_S:
            return
    print(f"    warning: the broker or the disk is still busy after {timeout_s:.0f} s", flush=True)


def _idle_seconds() -> float:
    """Return the mean idle time of a core, including I/O wait."""
    idle, io_wait = Path("/proc/stat").read_text(encoding="ascii").split()[4:6]
    return (int(idle) + int(io_wait)) / os.sysconf("SC_CLK_TCK") / os.cpu_count()


def _disk_seconds(directory: Path) -> float:
    """Return the busy time of a directory's block device, or 0 if it has none."""
    device = directory.stat().st_dev
    path = Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat")
    return int(path.read_text(encoding="ascii").split()[9]) / 1000 if path.exists() else 0.0
