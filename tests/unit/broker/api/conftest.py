"""Fixtures that provide partitions backed by real logs for API handler tests."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.harnesses.partition_host import PartitionHost


@pytest.fixture
def hosted(tmp_path: Path) -> Iterator[PartitionHost]:
    hosted = PartitionHost(tmp_path)
    yield hosted
    hosted.executors.close()
    hosted.logs.close(clean=False)
