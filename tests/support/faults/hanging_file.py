"""Simulates a hung disk by making a broker block when it opens a given file."""

from __future__ import annotations

import os
from pathlib import Path

from tests.support.brokers.process import ROOT

RESPONDS_MARKER = "responds"
"""Opening does not block while the directory of the shim contains a file with this name."""

_SHIM = '''"""Blocks any thread that opens the file. Imported at interpreter startup."""

import os
import time

_open = os.open


def _wait_or_open(path, *arguments, **options):
    while path == {path!r} and not os.path.exists({marker!r}):
        time.sleep(0.05)
    return _open(path, *arguments, **options)


os.open = _wait_or_open
'''


def environment_hanging_on(file: Path, directory: Path) -> dict[str, str]:
    """Write a shim to `directory` and return an environment in which opening `file` blocks."""
    directory.mkdir()
    (directory / "sitecustomize.py").write_text(_SHIM.format(path=str(file), marker=str(directory / RESPONDS_MARKER)))
    return {"PYTHONPATH": os.pathsep.join((str(directory), str(ROOT)))}
