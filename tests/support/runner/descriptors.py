"""The file descriptors of the test process.

Compare sets instead of counts. The garbage collector can close the files of earlier tests at any time, which lowers
the count and can hide a leak.
"""

from __future__ import annotations

import os
import stat
from contextlib import suppress


def list_descriptors(*, include_sockets: bool = True) -> set[tuple[int, int, int]]:
    """Return the number, device and inode of each descriptor, so that a reused number counts as a new descriptor."""
    descriptors = set()
    for fd in map(int, os.listdir("/dev/fd")):
        with suppress(OSError):  # closed since the listing
            status = os.fstat(fd)
            if include_sockets or not stat.S_ISSOCK(status.st_mode):
                descriptors.add((fd, status.st_dev, status.st_ino))
    return descriptors
