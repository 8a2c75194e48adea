"""Shifts the wall clock of a running broker without affecting its monotonic clock."""

from __future__ import annotations

import os
import struct
from pathlib import Path

from tests.support.broker import ROOT

_NANOSECONDS = struct.Struct("<q")
_SHIM = '''"""Adds the offset in a file to the wall clock. Imported at interpreter startup."""

import mmap
import struct
import time

with open({path!r}, "rb") as _file:
    _shift = mmap.mmap(_file.fileno(), {size}, access=mmap.ACCESS_READ)
_read, _time_ns = struct.Struct("<q").unpack_from, time.time_ns
time.time_ns = lambda: _time_ns() + _read(_shift)[0]
time.time = lambda: time.time_ns() / 1e9
'''


class ShiftedClock:
    """Controls the wall clock of brokers started with `environment`."""

    def __init__(self, directory: Path) -> None:
        directory.mkdir(parents=True)
        self._path = directory / "shift"
        self._path.write_bytes(_NANOSECONDS.pack(0))
        (directory / "sitecustomize.py").write_text(_SHIM.format(path=str(self._path), size=_NANOSECONDS.size))
        paths = (str(directory), str(ROOT), os.environ.get("PYTHONPATH"))
        self.environment = {"PYTHONPATH": os.pathsep.join(filter(None, paths))}

    def set(self, shift_s: float) -> None:
        """Set the offset from the system clock."""
        with self._path.open("r+b") as file:
            file.write(_NANOSECONDS.pack(int(shift_s * 1e9)))
