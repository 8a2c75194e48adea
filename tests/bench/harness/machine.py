"""Describes the hardware and software of a benchmark run, and divides the cores between load and broker."""

import contextlib
import datetime
import mmap
import os
import platform
import re
import subprocess
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

from odradek import _compiled
from tests.bench.harness.report import percentile
from tests.support.brokers.process import ROOT
from tests.support.services.java import CLASSPATH_FILE

_CORES = sorted(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else []  # tests import this on macOS


@contextlib.contextmanager
def pin_load() -> Iterator[None]:
    """Run this process on the first core. Brokers and baseline servers that start meanwhile get the last one."""
    os.sched_setaffinity(0, _CORES[:1])
    try:
        yield
    finally:
        os.sched_setaffinity(0, _CORES)


def broker_core() -> int | None:
    """Return the broker's core, or None if the load is not pinned or there is only one core."""
    return _CORES[-1] if len(os.sched_getaffinity(0)) < len(_CORES) else None


def describe_environment(directory: Path, checkout: Path | None) -> dict[str, str]:
    """Describe the environment, including the file system of `directory`."""
    return {
        "processor": processor(),
        "memory": f"{os.sysconf('SC_PHYS_PAGES') * os.sysconf('SC_PAGE_SIZE') / 1e9:.0f} GB",
        "kernel": kernel(),
        "disk": _file_system(directory),
        "fsync of a 4 KiB append": _measure_fsync(directory),
        "Python": python(),
        "build": compilation_mode(checkout),
        "Java": _java(),
        "Apache Kafka": _kafka(),
    }


def keep_free_memory_backed(scale: float) -> mmap.mmap:
    """Keep a quarter of the memory (times `scale`, at most 6 GiB) free but backed by the hypervisor until closed.

    A virtual machine with free page reporting returns free 2 MiB blocks to its host. Writing to the page cache then
    costs host page faults, which can double either broker's CPU time from one run to the next. Holding one page of each
    block prevents this.
    """
    block = 2 << 20
    size = min(os.sysconf("SC_PHYS_PAGES") * mmap.PAGESIZE // 4, 6 << 30) * min(scale, 1.0)
    memory = mmap.mmap(-1, (int(size) // block + 1) * block, flags=mmap.MAP_PRIVATE | mmap.MAP_POPULATE)
    for start in range(0, len(memory), block):
        memory.madvise(mmap.MADV_DONTNEED, start + mmap.PAGESIZE, block - mmap.PAGESIZE)
    return memory


def commit(checkout: Path | None = None) -> str:
    """Return the current commit, with a suffix if the working tree is dirty."""
    if checkout and not (checkout / ".git").exists():
        return checkout.name[:8]  # an exported revision is named after its commit
    completed = subprocess.run(
        ["git", "describe", "--always", "--dirty", "--exclude", "*"],
        cwd=checkout or ROOT,
        capture_output=True,
        text=True,
        check=False,
    )
    return completed.stdout.strip() or "unknown"


def date() -> str:
    return f"{datetime.datetime.now(datetime.UTC):%Y-%m-%d}"


def processor() -> str:
    """Return the CPU count and model."""
    match = re.search(r"^model name\s*:\s*(.+)$", Path("/proc/cpuinfo").read_text(encoding="utf-8"), re.MULTILINE)
    return f"{os.cpu_count()} x {match[1] if match else platform.machine()}"


def kernel() -> str:
    """Return the operating system and kernel release."""
    return f"{platform.system()} {platform.release()}"


def python() -> str:
    """Return the interpreter's version and compiler."""
    return f"{platform.python_implementation()} {platform.python_version()}, {platform.python_compiler()}"


def compilation_mode(checkout: Path | None = None) -> str:
    """Return whether a broker from this or another working tree uses compiled modules."""
    if checkout is None:
        return _compiled.describe_build()
    command = [checkout / ".venv/bin/python", "-c", "from odradek import _compiled; print(_compiled.describe_build())"]
    return (
        subprocess.run(command, cwd=checkout, capture_output=True, text=True, check=False).stdout.strip() or "unknown"
    )


def _file_system(directory: Path) -> str:
    """Return the file system type and device of a directory's mount point."""
    path = str(directory.resolve())
    best = ("", "", "")
    for line in Path("/proc/mounts").read_text(encoding="utf-8").splitlines():
        device, mount_point, fs_type, *_ = line.split(" ")
        if (path == mount_point or path.startswith(mount_point.rstrip("/") + "/")) and len(mount_point) >= len(best[1]):
            best = (device, mount_point, fs_type)
    return f"{best[2]} on {best[0]}"


def _measure_fsync(directory: Path) -> str:
    latencies_ms = []
    with tempfile.TemporaryFile(dir=directory, buffering=0) as file:
        for _ in range(200):
            file.write(os.urandom(4096))
            start = time.perf_counter()
            os.fsync(file)
            latencies_ms.append(1000 * (time.perf_counter() - start))
    return f"median {percentile(latencies_ms, 50):.2f} ms, p99 {percentile(latencies_ms, 99):.2f} ms"


def _java() -> str:
    completed = subprocess.run(["java", "-version"], capture_output=True, text=True, check=False)
    lines = completed.stderr.splitlines()
    return lines[0] if lines else "unknown"


def _kafka() -> str:
    match = re.search(r"/kafka-clients-([\d.]+)\.jar", CLASSPATH_FILE.read_text(encoding="utf-8"))
    return match[1] if match else "unknown"
