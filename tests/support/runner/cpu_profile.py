"""A pytest plugin that records the wall and CPU time of each test, including its fixtures and subprocesses."""

from __future__ import annotations

import os
import time
from collections.abc import Generator
from pathlib import Path

import pytest

from tests.bench.harness.process import cpu_seconds

MIN_WALL_TIME_S = 1.0
"""Faster tests are added to the next test of their file, because a measurement reads hundreds of files in /proc."""


class CpuProfile:
    """Appends lines with the total CPU seconds, pytest's own CPU seconds, the wall seconds and the name of a test."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._total_cpu_s = self._own_cpu_s = 0.0
        self._recorded_at = time.monotonic()

    def pytest_collection_finish(self) -> None:
        self._record("collection")

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(
        self, item: pytest.Item, nextitem: pytest.Item | None
    ) -> Generator[None, object, object]:
        result = yield
        if nextitem is None or nextitem.path != item.path or time.monotonic() - self._recorded_at >= MIN_WALL_TIME_S:
            self._record(item.nodeid)
        return result

    def _record(self, name: str) -> None:
        total_cpu_s, own_cpu_s, now = cpu_seconds(os.getpid()), time.process_time(), time.monotonic()
        times = total_cpu_s - self._total_cpu_s, own_cpu_s - self._own_cpu_s, now - self._recorded_at
        self._total_cpu_s, self._own_cpu_s, self._recorded_at = total_cpu_s, own_cpu_s, now
        with self._path.open("a") as file:
            print(*(f"{seconds:.2f}" for seconds in times), name[:200], sep="\t", file=file)
