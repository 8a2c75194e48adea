"""Simulates a hung disk by making a broker block forever when it opens a given file."""

from __future__ import annotations

import os
from pathlib import Path

from tests.support.broker import ROOT

_SHIM = '''"""Blocks any thread that opens the file. Imported at interpreter startup."""

import os
import threading

_open = os.open


def _wait_or_open(path, *arguments, **options):
    if path == {path!r}:
        threading.Event().wait()
    return _open(path, *arguments, **options)


os.open = _wait_or_open
'''


def environment_hanging_on(file: Path, directory: Path) -> dict[str, str]:
    """Write a shim to `directory` and return an environment in which opening `file` blocks."""
    directory.mkdir()
    (directory / "sitecustomize.py").write_text(_SHIM.format(path=str(file)))
    return {"PYTHONPATH": os.pathsep.join((str(directory), str(ROOT)))}
