"""Log cleaner test harness with two log directories."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from tests.support.harnesses.log_cleaner import CleanerHarness
from tests.support.harnesses.partition_host import PartitionHost


@pytest.fixture
async def harness(tmp_path: Path) -> AsyncIterator[CleanerHarness]:
    host = PartitionHost(tmp_path / "a", tmp_path / "b")
    harness = CleanerHarness(host)
    yield harness
    harness.blocks_tasks = False
    await harness.cleaner.close()
    host.logs.close(clean=False)
