"""Fixtures for real disk faults: a broker with one healthy log directory and one on a faulty file system."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.crash.disk_faults.harness import DiskFaultHarness
from tests.support import mounts
from tests.support.broker import is_reference_run
from tests.support.mounts import LoopDisk


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Skip these tests if file systems cannot be mounted."""
    local_items = [item for item in items if Path(__file__).parent in item.path.parents]
    reason = local_items and (
        mounts.unavailable_reason() or (is_reference_run() and "inspects Odradek's own process and directories")
    )
    for item in local_items if reason else ():
        item.add_marker(pytest.mark.skip(reason=reason))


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
