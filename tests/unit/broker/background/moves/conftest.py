"""Log directory move test harness with three log directories."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from tests.support.harnesses.log_dir_moves import LogDirMoveHarness


@pytest.fixture
def paths(tmp_path: Path) -> list[Path]:
    return [tmp_path / "a", tmp_path / "b", tmp_path / "c"]


@pytest.fixture
async def harness(paths: list[Path]) -> AsyncIterator[LogDirMoveHarness]:
    harness = LogDirMoveHarness(*paths)
    yield harness
    await harness.close()
