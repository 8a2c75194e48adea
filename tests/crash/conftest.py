"""Puts the directories of simulated crash tests on tmpfs."""

from __future__ import annotations

import os
import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

TMPFS = Path("/dev/shm")
MIN_FREE_BYTES = 256 << 20


@pytest.fixture
def tmp_path(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Path]:
    """Use tmpfs for `*_crashes.py` tests, which recreate a small directory tree thousands of times."""
    is_simulated = request.path.name.endswith("_crashes.py")
    if is_simulated and os.access(TMPFS, os.W_OK) and shutil.disk_usage(TMPFS).free > MIN_FREE_BYTES:
        with tempfile.TemporaryDirectory(dir=TMPFS, prefix="odradek-") as directory:
            yield Path(directory)
    else:
        yield tmp_path
