"""Measures resource usage during a workload and decides which resource was saturated."""

import dataclasses
import os
import time
from collections.abc import Sequence
from pathlib import Path

from tests.bench.harness import process
from tests.bench.harness.report import log
from tests.support.brokers.process import BrokerProcess

CLIENT, BROKER, MACHINE, DISK, NONE = "client", "broker", "machine", "disk", "none"
PROCESS_THRESHOLD = 0.85
MACHINE_THRESHOLD = 0.9
DISK_THRESHOLD = 0.5
MAX_JIT_CORES = 0.1
"""A JVM counts as warm if its compiler threads use at most this much."""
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


class UsageMeter:
    """Measures the usage of a broker, its clients and the machine since its construction."""

    def __init__(self, broker: BrokerProcess, client_pids: Sequence[int]) -> None:
        self._directory = broker.data_directory
        self._broker, self._clients = process.CpuMeter(broker.pid), process.CpuMeter(*client_pids)
        self._idle_s, self._disk_s = _idle_seconds(), _disk_seconds(self._directory)

    def read(self) -> tuple[Usage, process.CpuUsage]:
        """Return the mean usage, and the broker's CPU time."""
        broker, clients = self._broker.read(), self._clients.read()
        usage = Usage(
            broker_cores=broker.total_s / broker.seconds,
            broker_thread=broker.busiest_thread_s / broker.seconds,
            client_cores=clients.total_s / clients.seconds,
            client_thread=clients.busiest_thread_s / clients.seconds,
            machine=1 - (_idle_seconds() - self._idle_s) / broker.seconds,
            disk=(_disk_seconds(self._directory) - self._disk_s) / broker.seconds,
            jit_cores=broker.jit_s / broker.seconds,
        )
        return usage, broker


def wait_until_idle(broker: BrokerProcess, timeout_s: float = 10) -> None:
    """Write all dirty pages, then wait until the broker and the disk are idle or the timeout expires."""
    os.sync()
    for _ in range(int(timeout_s / _IDLE_INTERVAL_S)):
        before = process.cpu_seconds(broker.pid) + _disk_seconds(broker.data_directory)
        time.sleep(_IDLE_INTERVAL_S)
        busy_s = process.cpu_seconds(broker.pid) + _disk_seconds(broker.data_directory) - before
        if busy_s < _IDLE_THRESHOLD * _IDLE_INTERVAL_S:
            return
    log(f"warning: the broker or the disk is still busy after {timeout_s:.0f} s")


def _idle_seconds() -> float:
    """Return the mean idle time of a core, including I/O wait."""
    return process.machine_idle_seconds() / os.cpu_count()


def _disk_seconds(directory: Path) -> float:
    """Return the busy time of a directory's block device, or 0 if it has none."""
    device = directory.stat().st_dev
    path = Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat")
    return int(path.read_text(encoding="ascii").split()[9]) / 1000 if path.exists() else 0.0
