"""Reads the CPU time and resident memory of a process tree from /proc."""

import re
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import NamedTuple

_TICKS_PER_S = 100


def tree(pid: int) -> Iterator[int]:
    """Yield the pid of a process and of all its live descendants."""
    yield pid
    for children in Path(f"/proc/{pid}/task").glob("*/children"):
        try:
            found = children.read_text(encoding="ascii").split()
        except OSError:  # the thread has ended meanwhile
            continue
        for child in found:
            yield from tree(int(child))


def cpu_seconds(pid: int) -> float:
    """Return the CPU seconds used by the process and its live and reaped children."""
    return sum(_cpu_ticks(item) for item in tree(pid)) / _TICKS_PER_S


def _cpu_ticks(pid: int) -> int:
    try:
        fields = Path(f"/proc/{pid}/stat").read_text(encoding="ascii").rpartition(")")[2].split()
    except OSError:
        return 0
    return sum(int(field) for field in fields[11:15])


class ThreadTime(NamedTuple):
    """A thread's time on a CPU, without and with its time in the run queue."""

    is_jit: bool = False
    running_s: float = 0.0
    runnable_s: float = 0.0


def thread_times(pids: Iterable[int]) -> dict[int, ThreadTime]:
    """Return the times of the live threads of some process trees, by thread ID."""
    times = {}
    for task in (task for root in pids for pid in tree(root) for task in Path(f"/proc/{pid}/task").glob("*")):
        try:
            running_ns, waiting_ns, _ = map(int, (task / "schedstat").read_bytes().split())
            is_jit = b" CompilerThre" in (task / "comm").read_bytes()
        except OSError:  # the thread has ended meanwhile
            continue
        times[int(task.name)] = ThreadTime(is_jit, running_ns / 1e9, (running_ns + waiting_ns) / 1e9)
    return times


def thread_deltas(before: Mapping[int, ThreadTime], after: Mapping[int, ThreadTime]) -> list[ThreadTime]:
    """Return the time that each thread spent between two calls of `thread_times`."""
    pairs = ((before.get(thread_id, ThreadTime()), end) for thread_id, end in after.items())
    return [
        ThreadTime(end.is_jit, end.running_s - start.running_s, end.runnable_s - start.runnable_s)
        for start, end in pairs
    ]


def resident_megabytes(pid: int) -> float:
    """Return the resident memory of the process and its children."""
    return sum(_status_kilobytes(item, "VmRSS") for item in tree(pid)) / 1000


def peak_megabytes(pid: int) -> float:
    """Return the peak resident memory of the process, excluding children."""
    return _status_kilobytes(pid, "VmHWM") / 1000


def reset_peak(pid: int) -> None:
    """Reset the peak resident memory of the process to its current value."""
    Path(f"/proc/{pid}/clear_refs").write_text("5", encoding="ascii")


def _status_kilobytes(pid: int, name: str) -> float:
    try:
        status = Path(f"/proc/{pid}/status").read_text(encoding="ascii")
    except OSError:
        return 0
    found = re.search(rf"^{name}:\s+(\d+) kB$", status, re.MULTILINE)
    return int(found[1]) * 1.024 if found else 0
