"""Compares the catalog and the write-ahead logs (WALs) with the object store, while brokers may be changing all three.

An object is unreferenced before it is deleted. A finding therefore counts only if the database still refers to the
damaged data after the read has failed.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Final, NamedTuple

from odradek.broker.cluster.catalog.offloaded_state import read_state
from odradek.broker.cluster.context import ClusterContext
from odradek.broker.cluster.controller import load_image
from odradek.broker.cluster.database import StoredPartition
from odradek.broker.cluster.snapshots.format import list_snapshots, read_frames
from odradek.broker.cluster.wal.reader import CorruptWal
from odradek.broker.metadata.image import MetadataImage
from odradek.broker.remote.store import ObjectStore
from odradek.broker.tools.cluster.salvage import read_index, scan_wal
from odradek.broker.tools.cluster.session import MigrationError
from odradek.broker.tools.inventory import DAMAGE, DATA_CONCURRENCY, Progress, fetch_chunk, for_each
from odradek.storage.errors import CorruptRemoteObject, CorruptSnapshot, RemoteObjectMissing
from odradek.storage.remote.layout import read_index_range
from odradek.storage.remote.metadata import ObjectRange, RemoteLog, RemoteSegment, TopicIdPartition
from odradek.storage.segment.names import COORDINATOR_TOPICS

PARTITIONS_PER_STEP: Final = 500


class Damage(NamedTuple):
    """A finding."""

    partition: TopicIdPartition
    kind: str
    """`segment`, `wal`, or `database` for inconsistent rows, which cannot be repaired."""
    description: str
    offsets: range = range(0)
    """The offsets of the damaged segment or WAL entry, some of which may be intact."""
    segment_id: bytes = b""


async def check_latest_snapshot(store: ObjectStore, progress: Progress) -> str:
    """Return a description of the latest snapshot's damage, or an empty string. Raises RemoteStorageError."""
    for snapshot in (await list_snapshots(store))[-1:]:
        try:
            with suppress(RemoteObjectMissing), progress("reading the latest snapshot", snapshot.size_bytes) as counter:
                async for _ in read_frames(store, snapshot, counter.advance):
                    pass
        except CorruptRemoteObject as error:
            return f"snapshot {snapshot.name} cannot be restored: {error}"
    return ""


def select_partitions(image: MetadataImage, topics: Collection[str]) -> list[TopicIdPartition]:
    """Return the partitions of some topics, or of all if none is given. Raise MigrationError for an unknown topic."""
    if unknown := sorted(set(topics) - image.topics_by_name.keys()):
        raise MigrationError(f"the cluster has no topic {unknown[0]}")
    return [
        TopicIdPartition(topic.topic_id, name, index)
        for name, topic in sorted(image.topics_by_name.items())
        if name in topics or not topics
        for index in range(len(topic.partitions))
    ]


@dataclass
class ClusterVerifier:
    """Checks partitions without changing them.

    Attributes:
        context: The database and the store. The writer is not used.
        progress: Creates a progress bar.
        download: Whether to check all batches. Those in WALs and in coordinator topics are always checked.
        segment_count: The segments that have been checked.
        size_bytes: Their size.
    """

    context: ClusterContext
    progress: Progress
    download: bool
    segment_count: int = 0
    size_bytes: int = 0

    async def verify(
        self,
        partitions: Sequence[TopicIdPartition],
        previous: Mapping[TopicIdPartition, Sequence[Damage]] | None = None,
    ) -> dict[TopicIdPartition, list[Damage]]:
        """Return the findings of each damaged partition.

        Args:
            previous: An earlier result. If given, only the segments with offsets of those findings are checked.

        Raises:
            RemoteStorageError: The store is unavailable.
        """
        database, found = self.context.database, defaultdict[TopicIdPartition, list[Damage]](list)
        for start in range(0, len(partitions), PARTITIONS_PER_STEP):
            stored = await database.read_partitions(partitions[start : start + PARTITIONS_PER_STEP])
            suspects = await self._check_wals(stored)
            segments = [
                segment
                for key, rows in stored.items()
                for segment in rows.segments
                if previous is None or any(_overlaps(segment, each.offsets) for each in previous[key])
            ]
            suspects += await self._check_segments(segments, f"verifying from {partitions[start]}")
            current = await database.read_partitions(list({each.partition: None for each in suspects}))
            listed_ids = {segment.segment_id for rows in current.values() for segment in rows.segments}
            for each in suspects:
                if (rows := current.get(each.partition)) is not None and {
                    "segment": each.segment_id in listed_ids,
                    "wal": each.offsets.stop > rows.offloaded_offset,
                    "database": rows.offloaded_offset == stored[each.partition].offloaded_offset,
                }[each.kind]:
                    found[each.partition].append(each)
            for key, rows in stored.items():
                for each in check_rows(key, rows):
                    found[key].append(each)
        topic_ids = (await load_image(database, "")).topics_by_id if found else {}
        return {
            key: sorted(found[key], key=lambda each: each.offsets.start)
            for key in partitions
            if key in found and key.topic_id in topic_ids
        }

    async def _check_segments(self, segments: Sequence[RemoteSegment], label: str) -> list[Damage]:
        store, found = self.context.store, []

        async def check(segment: RemoteSegment) -> None:
            key = read_index_range(segment).key
            try:
                index = await read_index(store, segment)
                for number in range(index.chunk_count):
                    key, position, size = index.chunk_range(number)
                    if self.download or segment.partition.topic in COORDINATOR_TOPICS:
                        await fetch_chunk(store, index, number)
                    elif key != segment.pack_key:  # in a pack, the read index follows the batches
                        await store.get_range(ObjectRange(key, position + size - 1, 1))
            except DAMAGE as error:
                description = str(error) if key in str(error) else f"object {key}: {error}"
                offsets = range(segment.base_offset, segment.end_offset)
                found.append(Damage(segment.partition, "segment", description, offsets, segment.segment_id))
            self.segment_count += 1
            self.size_bytes += segment.size

        await for_each(segments, check, DATA_CONCURRENCY, self.progress(label, len(segments)))
        return found

    async def _check_wals(self, stored: Mapping[TopicIdPartition, StoredPartition]) -> list[Damage]:
        ids, found = {(key.topic_id, key.partition): key for key in stored}, []
        ranges = defaultdict[TopicIdPartition, list[tuple[int, int]]](list)

        async def check(writer_id: int) -> None:
            wanted = {k: stored[p].offloaded_offset for k, p in ids.items() if writer_id in stored[p].source_writers}
            try:
                async for entry, _, _, damage in scan_wal(self.context, writer_id, wanted):
                    key = ids[entry.topic_id, entry.partition]
                    offsets = range(max(entry.base_offset, stored[key].offloaded_offset), entry.end_offset)
                    ranges[key].append((offsets.start, offsets.stop))
                    if damage:
                        found.append(Damage(key, "wal", damage, offsets))
            except CorruptWal as error:
                found.extend([Damage(ids[key], "database", str(error)) for key in wanted])

        writer_ids = sorted({writer_id for rows in stored.values() for writer_id in rows.source_writers})
        await for_each(writer_ids, check, 1, self.progress("verifying write-ahead logs", len(writer_ids)))
        for key, rows in stored.items():
            offset = rows.offloaded_offset
            for start, end in sorted(ranges[key]):
                if start != offset:
                    found.append(Damage(key, "database", f"the WAL continues at offset {start}, not {offset}"))
                offset = end
            if offset < rows.log_start_offset:
                found.append(Damage(key, "database", f"the records end at offset {offset}, below the log start offset"))
        return found


def _overlaps(segment: RemoteSegment, offsets: range) -> bool:
    return segment.base_offset < offsets.stop and offsets.start < segment.end_offset


def check_rows(key: TopicIdPartition, stored: StoredPartition) -> Iterator[Damage]:
    """Yield the inconsistencies in the offloaded state and the catalog of a partition."""
    try:
        read_state(stored)
    except CorruptSnapshot as error:
        yield Damage(key, "database", str(error))
    for gap in RemoteLog(stored.segments).find_gaps(stored.log_start_offset, stored.offloaded_offset):
        yield Damage(key, "database", "the catalog has no segment", gap)
