"""Fixture for producing to real logs whose disk I/O blocks until the test releases it."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from tests.support.harnesses.gated_io import GatedProduceHarness


@pytest.fixture
async def gated(tmp_path: Path) -> AsyncIterator[GatedProduceHarness]:
    gated = GatedProduceHarness(tmp_path / "a", tmp_path / "b")
    yield gated
    gated.executors.open()
    await gated.disk.close()
    gated.host.logs.close(clean=False)
