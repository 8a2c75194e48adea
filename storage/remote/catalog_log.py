"""The records of the catalog, which is partition 0 of `__remote_log_metadata`, and their replay.

The records are Kafka's. Their custom metadata starts with a magic number, which distinguishes them from those that
Kafka writes, and holds a segment's byte ranges.

A snapshot restates every segment in its current state, and ends with a marker that holds the snapshot's first offset
and the known writers. Since restating a segment changes nothing, an unfinished snapshot is harmless. Any suffix of the
log that contains a whole snapshot yields the same catalog, so the records before a snapshot can be deleted.
"""

from __future__ import annotations

import os.path
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import closing
from itertools import islice, pairwise
from struct import Struct
from struct import error as StructError
from typing import Final

from odradek.protocol.errors import ProtocolError
from odradek.protocol.records.batch import CONTROL_BIT
from odradek.protocol.records.compression import MAX_DECOMPRESSED_BYTES
from odradek.protocol.records.errors import RecordsError
from odradek.protocol.records.key_value import build_key_value_batch
from odradek.protocol.stored.framing import decode_metadata_record, encode_metadata_record
from odradek.protocol.stored.remote_log import (
    RECORDS,
    RemoteLogSegmentIdEntry,
    RemoteLogSegmentMetadataRecord,
    RemoteLogSegmentMetadataUpdateRecord,
    RemoteLogSegmentState,
    SegmentLeaderEpochEntry,
    TopicIdPartitionEntry,
)
from odradek.protocol.uuids import ZERO_UUID
from odradek.storage.env.fs import FileSystem
from odradek.storage.errors import CorruptCatalog, ForeignCatalog
from odradek.storage.remote.layout import make_segment_id, split_segment_id
from odradek.storage.remote.metadata import RemoteLog, RemoteSegment, TopicIdPartition
from odradek.storage.segment.log_file import BatchView
from odradek.storage.segment.names import LOG_SUFFIX, REMOTE_LOG_METADATA_TOPIC
from odradek.storage.types import TopicPartition

CATALOG_PARTITION: Final = TopicPartition(REMOTE_LOG_METADATA_TOPIC, 0)

COPY_STARTED: Final = RemoteLogSegmentState.COPY_SEGMENT_STARTED.value
COPY_FINISHED: Final = RemoteLogSegmentState.COPY_SEGMENT_FINISHED.value
DELETE_STARTED: Final = RemoteLogSegmentState.DELETE_SEGMENT_STARTED.value
DELETE_FINISHED: Final = RemoteLogSegmentState.DELETE_SEGMENT_FINISHED.value

MAX_WRITERS: Final = 1024
"""The orphan sweep does not delete the objects of older writers."""
SNAPSHOT_BATCH_RECORDS: Final = 256

_MAGIC: Final = b"ODRK"
_RANGES_PREFIX: Final = _MAGIC + b"\x00"
_RANGES: Final = Struct(">5sqiq")  # prefix, read index position and size, data position; then the pack key, if any
_MARKER_PREFIX: Final = _MAGIC + b"\x01"
_MARKER: Final = Struct(">5sq")  # prefix, first offset of the snapshot; then the highest id of each writer
_ID: Final = Struct("16s")
_USUAL_SUFFIX: Final = Struct(">16sBqq4xq8xBiqBiB5sqiqbB")
"""The fields after the partition in a segment record with one leader epoch, no pack key and no tagged fields."""
_USUAL_CONSTANTS: Final = (0, 2, 0, _RANGES.size + 1, _RANGES_PREFIX, 0)  # its tag counts, lengths and magic number
_NO_PARTITION: Final = TopicIdPartition(ZERO_UUID, "", -1)
_NO_EPOCHS: Final = ((-1, -1),)  # Kafka cannot decode a segment without leader epochs
_RECORDS_PER_STEP: Final = 32
_MAX_FIRST_BATCH_BYTES: Final = 1 << 20


class CatalogEncoder:
    """Encodes catalog records.

    Args:
        broker_id: The node id to store in the records.
        timestamp_ms: The time of the events, in epoch milliseconds.
    """

    def __init__(self, broker_id: int, timestamp_ms: int) -> None:
        self._broker_id = broker_id
        self._timestamp_ms = timestamp_ms

    def encode_segment(self, segment: RemoteSegment, state: int) -> bytes:
        """Return the record that adds or restates a segment."""
        epochs = segment.leader_epochs or _NO_EPOCHS
        record = RemoteLogSegmentMetadataRecord(
            remote_log_segment_id=_id_entry(segment.partition, segment.segment_id),
            start_offset=segment.base_offset,
            end_offset=segment.end_offset - 1,
            broker_id=self._broker_id,
            max_timestamp_ms=segment.max_timestamp,
            event_timestamp_ms=self._timestamp_ms,
            segment_leader_epochs=[
                SegmentLeaderEpochEntry(leader_epoch=epoch, offset=start) for epoch, start in epochs
            ],
            segment_size_in_bytes=segment.size,
            custom_metadata=_encode_ranges(segment),
            remote_log_segment_state=state,
        )
        return encode_metadata_record(record)

    def encode_update(self, segment: RemoteSegment, state: int) -> bytes:
        """Return the record that changes the state and the byte ranges of a segment."""
        return self._encode_update(_id_entry(segment.partition, segment.segment_id), _encode_ranges(segment), state)

    def encode_finished_copy(self, started: RemoteSegment, finished: RemoteSegment) -> bytes:
        """Return the record that makes a segment readable: an update, unless more than its byte ranges has changed."""
        if _decode_ranges(started, _encode_ranges(finished)) == finished:
            return self.encode_update(finished, COPY_FINISHED)
        return self.encode_segment(finished, COPY_FINISHED)

    def encode_no_op(self) -> bytes:
        """Return a record that has no effect: the deletion of a segment that never existed."""
        return self.encode_update(RemoteSegment(_NO_PARTITION, ZERO_UUID, 0, 0, 0, (), 0, 0, 0), DELETE_FINISHED)

    def build_batch(self, values: Sequence[bytes]) -> bytearray:
        """Return a batch of one or more encoded records."""
        return build_key_value_batch([(None, value, None) for value in values], timestamp=self._timestamp_ms)

    def build_snapshot(
        self, segments: Iterable[tuple[RemoteSegment, int]], writers: Mapping[int, int], start_offset: int
    ) -> Iterator[bytearray]:
        """Yield the batches of a snapshot.

        Args:
            segments: Every segment, with its state.
            writers: The highest segment number of each known writer, oldest first.
            start_offset: The offset at which the first batch will be appended.
        """
        values = (self.encode_segment(segment, state) for segment, state in segments)
        while chunk := list(islice(values, SNAPSHOT_BATCH_RECORDS)):
            yield self.build_batch(chunk)
        marker = _MARKER.pack(_MARKER_PREFIX, start_offset) + b"".join(map(make_segment_id, writers, writers.values()))
        yield self.build_batch([self._encode_update(_id_entry(_NO_PARTITION, ZERO_UUID), marker, DELETE_FINISHED)])

    def _encode_update(self, id_entry: RemoteLogSegmentIdEntry, custom_metadata: bytes, state: int) -> bytes:
        record = RemoteLogSegmentMetadataUpdateRecord(
            remote_log_segment_id=id_entry,
            broker_id=self._broker_id,
            event_timestamp_ms=self._timestamp_ms,
            custom_metadata=custom_metadata,
            remote_log_segment_state=state,
        )
        return encode_metadata_record(record)


def _id_entry(partition: TopicIdPartition, segment_id: bytes) -> RemoteLogSegmentIdEntry:
    entry = TopicIdPartitionEntry(name=partition.topic, id=partition.topic_id, partition=partition.partition)
    return RemoteLogSegmentIdEntry(topic_id_partition=entry, id=segment_id)


def _encode_ranges(segment: RemoteSegment) -> bytes:
    ranges = _RANGES.pack(_RANGES_PREFIX, segment.read_index_position, segment.read_index_size, segment.data_position)
    return ranges + (segment.pack_key or "").encode()


def _decode_ranges(segment: RemoteSegment, custom_metadata: bytes) -> RemoteSegment:
    prefix, read_index_position, read_index_size, data_position = _RANGES.unpack_from(custom_metadata)
    if prefix != _RANGES_PREFIX:
        raise ValueError(f"the custom metadata has the unknown type {prefix[-1]}")
    return segment._replace(
        read_index_position=read_index_position,
        read_index_size=read_index_size,
        data_position=data_position,
        pack_key=custom_metadata[_RANGES.size :].decode() or None,
    )


def record_writer(writers: dict[int, int], segment_id: bytes) -> None:
    """Raise the highest segment number of the writer that issued an id, and forget the oldest writer if necessary."""
    writer_id, number = split_segment_id(segment_id)
    writers[writer_id] = max(number, writers.get(writer_id, 0))
    if len(writers) > MAX_WRITERS:
        del writers[next(iter(writers))]


def was_issued(writers: Mapping[int, int], segment_id: bytes) -> bool:
    """Return whether `record_writer` has recorded a segment id, or a later one of the same writer."""
    writer_id, number = split_segment_id(segment_id)
    return number <= writers.get(writer_id, -1)


def has_foreign_records(fs: FileSystem, directory: str) -> bool:
    """Return whether the first batch in a partition directory of the topic is intact and not Odradek's. Only reads."""
    for name in sorted(entry.name for entry in fs.list_dir(directory) if entry.name.endswith(LOG_SUFFIX)):
        with closing(fs.open(os.path.join(directory, name), writable=False)) as file:
            data = file.read_at(min(file.size(), _MAX_FIRST_BATCH_BYTES), 0)
        if data:
            try:
                batch = BatchView(data)
                if batch.size <= len(data) and batch.has_valid_crc():
                    list(CatalogReplay(batch.base_offset).replay(data[: batch.size]))
            except ForeignCatalog:
                return True
            except (CorruptCatalog, RecordsError):
                return False  # loading the catalog reports it
            break
    return False


class CatalogReplay:
    """Rebuilds the catalog from its log, and verifies that no record is missing.

    Call `replay` for all batches, then `finish`. Both yield after each short step, and raise CorruptCatalog or
    ForeignCatalog. The attributes are valid only afterwards.
    """

    def __init__(self, start_offset: int) -> None:
        self.remote_logs: dict[TopicIdPartition, RemoteLog] = {}
        self.readable_ids: set[bytes] = set()
        self.garbage: dict[bytes, RemoteSegment] = {}
        """Removed segments and unfinished copies, by id."""
        self.writers: dict[int, int] = {}
        """The highest number of each writer that started a copy. Restored segments do not count."""
        self._start_offset = self._next_offset = start_offset
        self._is_complete = start_offset == 0
        self._readable: dict[bytes, RemoteSegment] = {}
        self._partitions: dict[TopicIdPartition, TopicIdPartition] = {}  # all segments of a partition share one tuple
        self._partitions_by_prefix: dict[bytes, TopicIdPartition] = {}  # by the start of their segment records

    def replay(self, data: bytes) -> Iterator[None]:
        """Apply consecutive whole batches."""
        position = 0
        try:
            while position < len(data):
                batch = BatchView(data, position)
                position += batch.size
                # Reads skip damage, and `odradek repair` replaces it with empty batches.
                if (
                    batch.base_offset != self._next_offset
                    or batch.record_count <= batch.last_offset - batch.base_offset
                ):
                    raise CorruptCatalog(f"the record at offset {self._next_offset} is missing")
                if not batch.has_valid_crc():
                    raise CorruptCatalog(f"the batch at offset {self._next_offset} does not match its checksum")
                for record in batch.records(MAX_DECOMPRESSED_BYTES):
                    if not batch.attributes & CONTROL_BIT:  # a client can cause a transaction marker
                        self._apply(record.value() or b"")
                    self._next_offset += 1
                    if not self._next_offset % _RECORDS_PER_STEP:
                        yield
        except (RecordsError, ProtocolError, StructError, ValueError) as error:
            raise CorruptCatalog(f"the record at offset {self._next_offset} is invalid: {error}") from error

    def finish(self, end_offset: int) -> Iterator[None]:
        """Check that the batches reached the log end offset, and sort the segments by partition."""
        if self._next_offset < end_offset:
            raise CorruptCatalog(f"the record at offset {self._next_offset} is missing")
        if not self._is_complete:
            raise CorruptCatalog(f"the records before offset {self._start_offset} are missing")
        segments: dict[TopicIdPartition, list[RemoteSegment]] = {
            partition: [] for partition in self._partitions.values()
        }
        for count, segment in enumerate(self._readable.values()):
            segments[segment.partition].append(segment)
            self.readable_ids.add(segment.segment_id)
            if not count % 1024:
                yield
        for partition, unsorted in segments.items():
            if unsorted:
                remote_log = self.remote_logs[partition] = RemoteLog(unsorted)
                if any(first.end_offset > second.base_offset for first, second in pairwise(remote_log)):
                    raise CorruptCatalog(f"the segments of {partition} overlap")
                yield

    def _apply(self, value: bytes) -> None:
        segment, state = self._try_decode_usual(value) or self._decode(value)
        if segment is None:
            return
        segment_id = segment.segment_id
        self._readable.pop(segment_id, None)
        self.garbage.pop(segment_id, None)
        if state == COPY_FINISHED:
            self._readable[segment_id] = segment
        elif state in (COPY_STARTED, DELETE_STARTED):
            self.garbage[segment_id] = segment
            if state == COPY_STARTED:
                record_writer(self.writers, segment_id)
        elif state != DELETE_FINISHED:
            raise ValueError(f"unknown state {state}")

    def _try_decode_usual(self, value: bytes) -> tuple[RemoteSegment, int] | None:
        """The fast path of `_decode`, for the usual segment record of a partition that has been seen before."""
        prefix = value[: -_USUAL_SUFFIX.size]
        partition = self._partitions_by_prefix.get(prefix)
        if partition is None:
            return None
        (
            segment_id, id_tags, base_offset, last_offset, max_timestamp, epoch_count, epoch, epoch_offset, epoch_tags,
            size, ranges_size, magic, index_position, index_size, data_position, state, tags,
        ) = _USUAL_SUFFIX.unpack_from(value, len(prefix))  # fmt: skip
        if (id_tags, epoch_count, epoch_tags, ranges_size, magic, tags) != _USUAL_CONSTANTS or epoch < 0:
            return None
        epochs = ((epoch, base_offset if epoch_offset == base_offset else epoch_offset),)  # shares the int object
        segment = RemoteSegment(
            partition, segment_id, base_offset, last_offset + 1, max_timestamp, epochs, size, index_position,
            index_size, data_position,
        )  # fmt: skip
        return segment, state

    def _decode(self, value: bytes) -> tuple[RemoteSegment | None, int]:
        """Return a record's segment and its new state, or no segment for a marker, which is applied."""
        record = decode_metadata_record(value, RECORDS)[0]
        custom_metadata = bytes(getattr(record, "custom_metadata", None) or b"")
        if not custom_metadata.startswith(_MAGIC):
            raise ForeignCatalog(f"the record at offset {self._next_offset} was not written by Odradek")
        segment_id, segment = record.remote_log_segment_id.id, None
        if custom_metadata.startswith(_MARKER_PREFIX):
            self._is_complete |= _MARKER.unpack_from(custom_metadata)[1] >= self._start_offset
            self.writers = dict(split_segment_id(id_) for (id_,) in _ID.iter_unpack(custom_metadata[_MARKER.size :]))
        elif isinstance(record, RemoteLogSegmentMetadataRecord):
            segment = self._to_segment(record)
        else:  # if the segment is unknown but still exists, a snapshot follows
            segment = self._readable.get(segment_id) or self.garbage.get(segment_id)
        return segment and _decode_ranges(segment, custom_metadata), record.remote_log_segment_state

    def _to_segment(self, record: RemoteLogSegmentMetadataRecord) -> RemoteSegment:
        entry = record.remote_log_segment_id.topic_id_partition
        partition = TopicIdPartition(entry.id, entry.name, entry.partition)
        if partition not in self._partitions:
            self._partitions[partition] = partition
            usual = CatalogEncoder(0, 0).encode_segment(RemoteSegment(partition, ZERO_UUID, 0, 0, 0, (), 0, 0, 0), 0)
            self._partitions_by_prefix[usual[: -_USUAL_SUFFIX.size]] = partition
        epochs = tuple((epoch.leader_epoch, epoch.offset) for epoch in record.segment_leader_epochs)
        return RemoteSegment(
            partition=self._partitions[partition],
            segment_id=record.remote_log_segment_id.id,
            base_offset=record.start_offset,
            end_offset=record.end_offset + 1,
            max_timestamp=record.max_timestamp_ms,
            leader_epochs=() if epochs == _NO_EPOCHS else epochs,
            size=record.segment_size_in_bytes,
            read_index_position=0,
            read_index_size=0,
        )
