"""Test prerequisites. A missing one skips the test locally but fails it on CI, which installs them all."""

from __future__ import annotations

import os
import shutil
from pathlib import Path
from typing import NoReturn

import pytest

from odradek import _platform

BUILD_DIR = Path(__file__).resolve().parents[3] / "build"


def is_ci() -> bool:
    """Return whether the tests are running on CI."""
    return bool(os.environ.get("CI"))


def skip_or_fail(message: str) -> NoReturn:
    """Skip the test, or fail it on CI."""
    if is_ci():
        pytest.fail(message)
    pytest.skip(message)


def require_program(*names: str, package: str) -> str:
    """Return the path of the first of the named programs that is installed."""
    for name in names:
        path = shutil.which(name)
        if path is not None:
            return path
    skip_or_fail(f"{names[0]} is not installed (Debian: apt-get install {package})")


def find_program(name: str, *, target: str) -> str:
    """Return the path of a program that a make target installs."""
    path = shutil.which(BUILD_DIR / target / "bin" / name) or shutil.which(name)
    return path or skip_or_fail(f"{name} is not installed (make {target})")


def skip_if_in_memory(directory: Path) -> None:
    """Skip the test on an in-memory file system, which supports neither RWF_NOWAIT nor direct I/O."""
    file = directory / "probe"
    file.write_bytes(b"x")
    descriptor = os.open(file, os.O_RDONLY)
    try:
        _platform._read_nowait(descriptor, bytearray(1), 0)
    except BlockingIOError:
        pass
    except OSError:
        pytest.skip(f"the file system of {directory} does not support RWF_NOWAIT reads")
    finally:
        os.close(descriptor)
        file.unlink()
