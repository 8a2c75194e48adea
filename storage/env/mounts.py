"""The types of mounted file systems."""

from __future__ import annotations

import os
from functools import cache

_MEMORY_TYPES = (b"tmpfs ", b"ramfs ")


@cache
def is_memory_file_system(device_id: int | None) -> bool:
    """Return whether a `DiskSpace.device_id` is known to be a tmpfs or ramfs mount. Never waits for a disk."""
    if device_id is None:
        return False
    device = f"{os.major(device_id)}:{os.minor(device_id)}".encode()
    try:
        with open("/proc/self/mountinfo", "rb") as file:  # noqa: PTH123
            lines = file.readlines()
    except OSError:  # not Linux
        return False
    return any(line.split()[2] == device and line.partition(b" - ")[2].startswith(_MEMORY_TYPES) for line in lines)
