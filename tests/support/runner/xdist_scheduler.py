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
# Each of these runs a cluster and several JVMs. At the same time, they leave too little CPU time for the other workers.
HEAVY_PREFIXES = tuple(f"tests/conformance/{name}" for name in ("test_java_streams_groups", "test_mirror_migration"))


class FileScheduling(LoadScopeScheduling):
    """Assigns the next file to a worker that is about to run out of tests."""

    def __init__(self, config: pytest.Config, log: Any) -> None:
        super().__init__(config, log)
        config.option.loadscopereorder = False  # the default sorts by test count

    def _split_scope(self, nodeid: str) -> str:
        file = nodeid.partition("::")[0]
        return next((group[0] for group in (SHARED_KAFKA_PREFIXES, HEAVY_PREFIXES) if file.startswith(group)), file)
