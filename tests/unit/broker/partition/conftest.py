"""A fixture that hosts partitions on real logs."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.harnesses.partition_host import PartitionHost


@pytest.fixture
def hosted(tmp_path: Path) -> Iterator[PartitionHost]:
    hosted = PartitionHost(tmp_path)
    yield hosted
    hosted.logs.close(clean=False)
