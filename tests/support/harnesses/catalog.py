"""The catalog of remote segments: a harness over real logs, and a generator of large catalogs."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from odradek.broker.background.retention import RetentionManager
from odradek.broker.metadata.topic_names import REMOTE_LOG_METADATA
from odradek.broker.remote import topic_catalog
from odradek.broker.remote.topic_catalog import TopicBasedCatalog
from odradek.config.views import LogConfig, LogManagerConfig
from odradek.protocol.records.batch import parse_header, patch_offset_and_epoch
from odradek.storage.remote import catalog_log
from odradek.storage.remote.catalog_log import CATALOG_PARTITION
from odradek.storage.remote.layout import make_segment_id
from odradek.storage.remote.metadata import RemoteSegment, TopicIdPartition
from tests.support.harnesses.clocks import NOW_MS
from tests.support.harnesses.log_dir_moves import LogDirMoveHarness
from tests.support.harnesses.partition_host import NODE_ID, topic_id_for
from tests.support.sim.rng import SeededRng

PARTITION = TopicIdPartition(topic_id_for("t"), "t", 0)
SEGMENT_RECORDS = 1000
CONFIG = LogConfig(retention_ms=-1, segment_index_bytes=1200, file_delete_delay_ms=0, max_message_bytes=1 << 30)


def make_segment(segment_id: bytes, index: int, partition: TopicIdPartition = PARTITION) -> RemoteSegment:
    """Return a partition's `index`th segment."""
    base_offset = index * SEGMENT_RECORDS
    return RemoteSegment(
        partition=partition,
        segment_id=segment_id,
        base_offset=base_offset,
        end_offset=base_offset + SEGMENT_RECORDS,
        max_timestamp=NOW_MS + index,
        leader_epochs=((0, base_offset),),
        size=1_000_000 + index,
        read_index_position=3000 + index,
        read_index_size=58,
    )


def generate_catalog(partitions: Sequence[TopicIdPartition], count: int) -> Iterator[bytearray]:
    """Yield the batches of a catalog with `count` segments and the most history that a broker keeps.

    That is a snapshot, then copies and deletions until the next one is due. The partitions' segments start at an offset
    above 0, and have no objects.
    """
    encoder = catalog_log.CatalogEncoder(NODE_ID, NOW_MS)

    def segment(number: int) -> RemoteSegment:
        index, position = divmod(number, len(partitions))
        return make_segment(make_segment_id(1, number), index, partitions[position])

    yield from encoder.build_snapshot(((segment(n), catalog_log.COPY_FINISHED) for n in range(count)), {1: count}, 0)
    for number in range(int(count * topic_catalog.MAX_OBSOLETE_RATIO) // 4):
        yield encoder.build_batch([encoder.encode_segment(segment(count + number), catalog_log.COPY_STARTED)])
        yield encoder.build_batch([encoder.encode_update(segment(count + number), catalog_log.COPY_FINISHED)])
        yield encoder.build_batch([encoder.encode_update(segment(number), catalog_log.DELETE_STARTED)])
        yield encoder.build_batch([encoder.encode_update(segment(number), catalog_log.DELETE_FINISHED)])


def write_catalog(log_dir: Path, partitions: Sequence[TopicIdPartition], count: int) -> None:
    """Fill the empty catalog of a stopped broker. Create `__remote_log_metadata` with CreateTopics first."""
    path = log_dir / f"{REMOTE_LOG_METADATA}-0" / f"{0:020}.log"
    assert not path.stat().st_size, "the catalog is not empty"
    offset = 0
    with path.open("wb") as file:
        for batch in generate_catalog(partitions, count):
            patch_offset_and_epoch(batch, 0, offset, 0)
            offset += parse_header(batch).record_count
            file.write(batch)


class CatalogHarness(LogDirMoveHarness):
    """One run of a broker's catalog. The topic exists at startup if its log does."""

    def __init__(self, *directories: Path, seed: int = 1, **options: Any) -> None:
        super().__init__(*directories, seed=seed, **options)
        host = self.host
        host.configs[REMOTE_LOG_METADATA] = CONFIG
        tp = CATALOG_PARTITION
        exists = tp in self.logs.logs or any(tp in log_dir.offline_logs for log_dir in self.logs.dirs)
        host.publish_initial_image({REMOTE_LOG_METADATA: 1} if exists else {}, epoch=seed)
        self.can_create_topic = True
        retention = RetentionManager(host.manager, self.executors, self.clock, LogManagerConfig(), self.checkpoints)
        self.catalog = TopicBasedCatalog(
            node_id=NODE_ID,
            partitions=host.manager,
            image=host.image,
            create_topic=self._create_topic,
            delete_old_segments=retention.delete_old_segments,
            executors=self.executors,
            clock=self.clock,
            rng=SeededRng(seed),
        )

    async def _create_topic(self, name: str) -> None:
        await asyncio.sleep(0)
        if self.can_create_topic:
            self.host.create(name)

    @property
    def log(self) -> Any:
        return self.host.manager.get(*CATALOG_PARTITION).log

    def new_segment(self, index: int, partition: TopicIdPartition = PARTITION) -> RemoteSegment:
        """Return a partition's `index`th segment with a new id."""
        return make_segment(self.catalog.next_segment_id(), index, partition)

    async def copy(self, index: int, partition: TopicIdPartition = PARTITION) -> RemoteSegment:
        """Make a partition's `index`th segment readable."""
        segment = self.new_segment(index, partition)
        await self.catalog.start_copy(segment._replace(read_index_position=0, read_index_size=0))
        await self.catalog.replace(added=[segment])
        return segment

    async def delete(self, segment: RemoteSegment) -> None:
        """Remove and forget a segment."""
        await self.catalog.replace(removed=[segment])
        await self.catalog.finish_deletion([segment])

    async def close(self) -> None:
        await self.catalog.close()
        await super().close()
