"""Distributes test files across pytest-xdist workers in collection order.

Tests in a file stay together because they share brokers, as do all files that share one Apache Kafka instance.
"""

from __future__ import annotations

from typing import Any

import pytest
from xdist.scheduler import LoadScopeScheduling

# A second Kafka instance would cost its startup time and over 10% of a CPU for the rest of the run.
SHARED_KAFKA_PREFIXES = tuple(
    f"tests/conformance/{name}"
    for name in ("differential/", "test_group_tools_match_", "test_streams_group_tools", "test_tools_match_")
)


class FileScheduling(LoadScopeScheduling):
    """Assigns the next file to a worker that is about to run out of tests."""

    def __init__(self, config: pytest.Config, log: Any) -> None:
        super().__init__(config, log)
        config.option.loadscopereorder = False  # the default sorts by test count

    def _split_scope(self, nodeid: str) -> str:
        file = nodeid.partition("::")[0]
        return SHARED_KAFKA_PREFIXES[0] if file.startswith(SHARED_KAFKA_PREFIXES) else file
