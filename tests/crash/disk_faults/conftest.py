"""Fixtures for real disk faults: a broker with one healthy log directory and one on a faulty file system."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.crash.disk_faults.harness import DiskFaultHarness
from tests.support.brokers.process import is_reference_run
from tests.support.faults import mounts
from tests.support.faults.mounts import LoopDisk
from tests.support.runner.prerequisites import skip_or_fail


@pytest.fixture(scope="session", autouse=True)
def _require_mounts() -> None:
    if is_reference_run():
        pytest.skip("inspects Odradek's own process and directories")
    if reason := mounts.unavailable_reason():
        skip_or_fail(reason)


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[LoopDisk]:
    """A mounted file system that supports fault injection."""
    with mounts.mounted(tmp_path / "disk") as disk:
        yield disk


@pytest.fixture
def harness(tmp_path: Path, disk: LoopDisk) -> Iterator[DiskFaultHarness]:
    """An unstarted broker. At teardown, all logged errors must concern the faulty disk."""
    harness = DiskFaultHarness(tmp_path, disk)
    try:
        yield harness
        harness.check_log()
    finally:
        harness.close()
