"""Reads the CPU time, resident memory and other counters of a process tree from /proc."""

import os
import re
import time
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import NamedTuple

_TICKS_PER_S = 100


def _list_threads(pid: int) -> list[Path]:
    try:
        return list(Path(f"/proc/{pid}/task").iterdir())
    except OSError:  # the process has exited, or there is no /proc
        return []


def tree(pid: int) -> Iterator[int]:
    """Yield the pid of a process and of all its live descendants."""
    yield pid
    for thread in _list_threads(pid):
        try:
            found = (thread / "children").read_text(encoding="ascii").split()
        except OSError:  # the thread has ended meanwhile
            continue
        for child in found:
            yield from tree(int(child))


def cpu_seconds(pid: int) -> float:
    """Return the CPU seconds used by the process and its live and reaped children."""
    return sum(_cpu_ticks(item) for item in tree(pid)) / _TICKS_PER_S


def machine_idle_seconds() -> float:
    """Return the time for which the cores have been idle or waiting for I/O, added up."""
    idle, iowait = Path("/proc/stat").read_text(encoding="ascii").split()[4:6]
    return (int(idle) + int(iowait)) / _TICKS_PER_S


def _cpu_ticks(pid: int) -> int:
    try:
        fields = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()
    except OSError:
        return 0
    return sum(int(field) for field in fields[11:15])


class ThreadTime(NamedTuple):
    """A thread's time on a CPU, without and with its time in the run queue."""

    is_jit: bool = False
    running_s: float = 0.0
    runnable_s: float = 0.0


def _thread_times(pids: Iterable[int]) -> dict[int, ThreadTime]:
    """Return the times of the live threads of some process trees, by thread ID."""
    times = {}
    for task in (task for root in pids for pid in tree(root) for task in _list_threads(pid)):
        try:
            running_ns, waiting_ns, _ = map(int, (task / "schedstat").read_bytes().split())
            is_jit = b" CompilerThre" in (task / "comm").read_bytes()
        except OSError:  # the thread has ended meanwhile
            continue
        times[int(task.name)] = ThreadTime(is_jit, running_ns / 1e9, (running_ns + waiting_ns) / 1e9)
    return times


class CpuUsage(NamedTuple):
    """The CPU time of some process trees during an interval.

    Attributes:
        total_s: Includes threads and children that have exited, but has a resolution of 10 ms.
        running_s: Exact, but only of the threads that are alive at the end.
        jit_s: The part that a JVM's compiler threads used.
        busiest_thread_s: The longest time that any other thread was running or in the run queue.
    """

    seconds: float
    total_s: float
    running_s: float
    jit_s: float
    busiest_thread_s: float

    @property
    def percent(self) -> float:
        """The utilization as a percentage of one core."""
        return 100 * self.running_s / self.seconds


class CpuMeter:
    """Measures the CPU time of some process trees since its construction."""

    def __init__(self, *pids: int) -> None:
        self._pids = pids
        self._threads = _thread_times(pids)
        self._total_s = sum(map(cpu_seconds, pids))
        self._start = time.perf_counter()

    def read(self) -> CpuUsage:
        seconds = time.perf_counter() - self._start
        pairs = [(self._threads.get(key, ThreadTime()), end) for key, end in _thread_times(self._pids).items()]
        return CpuUsage(
            seconds=seconds,
            total_s=sum(map(cpu_seconds, self._pids)) - self._total_s,
            running_s=sum(end.running_s - start.running_s for start, end in pairs),
            jit_s=sum(end.running_s - start.running_s for start, end in pairs if end.is_jit),
            busiest_thread_s=max(end.runnable_s - start.runnable_s for start, end in pairs if not end.is_jit),
        )


def main_thread_cpu_s(pid: int) -> float:
    """Return the CPU time of the main thread, which runs Odradek's event loop."""
    return int(Path(f"/proc/{pid}/schedstat").read_bytes().split()[0]) / 1e9


def count_wakeups(pid: int) -> int:
    """Return the number of voluntary context switches of the main thread."""
    return _read_status(pid, "voluntary_ctxt_switches")


def count_descriptors(pid: int) -> int:
    return len(os.listdir(f"/proc/{pid}/fd"))


def count_threads(pid: int) -> int:
    return _read_status(pid, "Threads")


def resident_megabytes(pid: int) -> float:
    """Return the resident memory of the process and its children."""
    return sum(_read_status(item, "VmRSS") for item in tree(pid)) * 1024 / 1e6


def peak_megabytes(pid: int) -> float:
    """Return the peak resident memory of the process, excluding children."""
    return _read_status(pid, "VmHWM") * 1024 / 1e6


def reset_peak(pid: int) -> None:
    """Reset the peak resident memory of the process to its current value."""
    Path(f"/proc/{pid}/clear_refs").write_text("5", encoding="ascii")


def _read_status(pid: int, name: str) -> int:
    try:
        status = Path(f"/proc/{pid}/status").read_text(encoding="ascii")
    except OSError:
        return 0
    found = re.search(rf"^{name}:\s+(\d+)", status, re.MULTILINE)
    return int(found[1]) if found else 0
