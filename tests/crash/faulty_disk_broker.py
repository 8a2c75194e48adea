"""Runs a broker whose segment writes and fsyncs for one topic can be stalled or failed, as can journal syncs.

Usage: `python -m tests.crash.faulty_disk_broker serve server.properties`. A fault is active while a file with its name
exists in the working directory. After each fsync, the durable size of the segment is appended to `SYNCED_SIZES`.
"""

from __future__ import annotations

import errno
import os
import sys
import time
from pathlib import Path

from odradek import _platform
from odradek.broker.tools.cli import main

TOPIC = "pipelined"
SEGMENT = f"{TOPIC}-0/{0:020}.log"
STALL_SYNC, FAIL_SYNC, FAIL_WRITE, SYNCED_SIZES = "stall-sync", "fail-sync", "fail-write", "synced-sizes"


def is_segment(fd: int) -> bool:
    return os.readlink(f"/proc/self/fd/{fd}").endswith(SEGMENT)


def install_faults() -> None:
    """Patch the system calls, which also affects compiled modules."""
    real_sync, real_write = os.fdatasync, os.pwrite

    def sync(fd: int) -> None:
        if not is_segment(fd) and not os.readlink(f"/proc/self/fd/{fd}").endswith(".journal"):
            real_sync(fd)
            return
        size = os.fstat(fd).st_size
        while Path(STALL_SYNC).exists():
            time.sleep(0.005)
        if Path(FAIL_SYNC).exists():
            Path(FAIL_SYNC).unlink()  # Linux also reports the error only once
            raise OSError(errno.EIO, "injected fault")
        real_sync(fd)
        if is_segment(fd):
            with open(SYNCED_SIZES, "a") as file:
                file.write(f"{size}\n")

    def write(fd: int, data: bytes, position: int) -> int:
        if is_segment(fd) and Path(FAIL_WRITE).exists():
            real_write(fd, data[: len(data) // 2], position)
            raise OSError(errno.EIO, "injected fault")
        return real_write(fd, data, position)

    def write_synced(fd: int, data: bytes, position: int) -> None:
        write(fd, data, position)
        sync(fd)

    os.fdatasync, os.pwrite, _platform.write_synced = sync, write, write_synced


if __name__ == "__main__":
    install_faults()
    sys.exit(main(sys.argv[1:]))
