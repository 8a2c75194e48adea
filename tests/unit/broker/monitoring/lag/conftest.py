"""Fixtures for lag tests: groups with committed offsets on real partitions, and a manual clock."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from pathlib import Path
from types import SimpleNamespace
from typing import Any, TypeVar

import pytest

from odradek.broker.coordinator.group.consumer.group import ConsumerGroup
from odradek.broker.coordinator.group.offsets import OffsetMetadataManager
from odradek.broker.coordinator.group.records import CommittedOffset, OffsetKey
from odradek.broker.coordinator.group.shard import GroupCoordinatorShard
from odradek.broker.monitoring.lag import monitor
from odradek.broker.monitoring.lag.monitor import LagMonitor
from odradek.broker.monitoring.lag.peers import PeerOffsets
from odradek.broker.monitoring.lag.snapshot import LagSnapshot
from odradek.broker.runtime.executors import Executors
from odradek.protocol.records.builder import build_batch
from tests.support.harnesses.partition_host import PartitionHost

N = TypeVar("N")


class LagHarness:
    """A lag monitor over one group shard and real partitions."""

    def __init__(self, host: PartitionHost) -> None:
        self.host = host
        self.groups: dict[str, Any] = {}
        self.offsets = OffsetMetadataManager()
        self.monitor = LagMonitor(host.manager, host.executors, host.clock, peers=PeerOffsets(1, host.clock))
        self.shard: GroupCoordinatorShard = SimpleNamespace(  # type: ignore[assignment]
            all_groups=lambda: iter(self.groups.values()), offsets=self.offsets
        )

    def advance_seconds(self, seconds: float) -> None:
        self.host.clock.wall_ms += int(seconds * 1000)

    def produce(self, topic: str, count: int = 1, *, partition: int = 0, timestamp: int | None = None) -> None:
        """Append a batch, by default with the current time as its timestamp."""
        timestamp_ms = self.host.clock.now_ms() if timestamp is None else timestamp
        batch = build_batch([(None, b"value")] * count, timestamp=timestamp_ms)
        self.host.manager.get(topic, partition).append(batch)

    def commit(self, group: str, topic: str, offset: int | None, partition: int = 0) -> None:
        """Commit an offset, or delete the commit if `offset` is None."""
        self.groups.setdefault(group, ConsumerGroup(group))
        committed = None if offset is None else CommittedOffset(offset, -1, "", self.host.clock.now_ms())
        self.offsets.replay(OffsetKey(group, topic, partition), committed, -1)

    async def refresh(self) -> LagSnapshot:
        await self.monitor.refresh(self.host.current_image, lambda: [self.shard], include_oldest_timestamps=True)
        return self.monitor.latest

    async def time_lags(self) -> dict[tuple[str, str, str], float]:
        """Refresh and return the lag in seconds by group, topic and partition."""
        snapshot = await self.refresh()
        return _values_by_partition(snapshot, snapshot.lag_seconds)

    async def lags(self) -> dict[tuple[str, str, str], int]:
        snapshot = await self.refresh()
        return _values_by_partition(snapshot, snapshot.lags)


def _values_by_partition(snapshot: LagSnapshot, column: Sequence[N | None]) -> dict[tuple[str, str, str], N]:
    return {labels: value for labels, value in zip(snapshot.partition_labels, column, strict=True) if value is not None}


@pytest.fixture
async def harness(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[LagHarness]:
    monkeypatch.setattr(monitor, "LOOKUP_TIMEOUT_SECONDS", 60)  # on a busy machine, a lookup can miss its own refresh
    host = PartitionHost(tmp_path, executors=Executors())
    harness = LagHarness(host)
    yield harness
    await harness.monitor.close()
    host.executors.close()
    host.logs.close(clean=False)
