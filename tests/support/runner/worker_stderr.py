"""A pytest plugin that keeps the standard error of pytest-xdist's workers off the terminal.

pytest captures output only while a test runs, but the threads of client libraries also log between tests.
"""

from __future__ import annotations

import os
import sys
import tempfile
from collections.abc import Generator

import pytest


class WorkerStderr:
    """Collects the output in a temporary file, and shows it only if a worker crashes."""

    def __init__(self) -> None:
        self._file = tempfile.TemporaryFile("a+", errors="replace")  # noqa: SIM115 - closed in pytest_unconfigure

    @pytest.hookimpl(wrapper=True)
    def pytest_sessionstart(self) -> Generator[None, object, object]:
        """Redirect standard error while the workers, which inherit it, are started."""
        original = os.dup(2)
        os.dup2(self._file.fileno(), 2)
        try:
            return (yield)
        finally:
            os.dup2(original, 2)
            os.close(original)

    def pytest_testnodedown(self, error: object) -> None:
        if error:
            self._file.seek(0)
            sys.stderr.write(self._file.read())

    def pytest_unconfigure(self) -> None:
        self._file.close()
