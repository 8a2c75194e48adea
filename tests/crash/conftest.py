"""Puts the directories of simulated crash tests on tmpfs, and provides log directories to damage."""

from __future__ import annotations

import os
import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.faults.damage import Image, create_images

TMPFS = Path("/dev/shm")
MIN_FREE_BYTES = 256 << 20


@pytest.fixture
def tmp_path(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Path]:
    """Use tmpfs for simulated crashes and sweeps, which recreate a small directory tree thousands of times."""
    is_simulated = request.path.name.endswith(("_crashes.py", "_sweep.py"))
    if is_simulated and os.access(TMPFS, os.W_OK) and shutil.disk_usage(TMPFS).free > MIN_FREE_BYTES:
        with tempfile.TemporaryDirectory(dir=TMPFS, prefix="odradek-") as directory:
            yield Path(directory)
    else:
        yield tmp_path


@pytest.fixture(scope="session")
def images(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Image]:
    """A small log directory after a "clean" and an "unclean" shutdown."""
    return create_images(tmp_path_factory.mktemp("images"))
