"""Builds the segments that replace a partition's damaged segments and write-ahead log (WAL) entries.

Every intact batch keeps its offset. The database knows the offsets of the lost ones, even at the end of a WAL, and they
are filled with markers and empty batches. No offset is therefore reused.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from heapq import merge
from typing import IO, NamedTuple

from odradek.broker.cluster.catalog.offloaded_state import read_state
from odradek.broker.cluster.catalog.packs import LARGE_SEGMENT_BYTES, PlannedSegment, upload_segments
from odradek.broker.cluster.context import ClusterContext
from odradek.broker.cluster.database import StoredPartition
from odradek.broker.cluster.errors import PreconditionFailed
from odradek.broker.cluster.writer import NewObject
from odradek.broker.tools.cluster.lost_markers import OffloadedTransactions, WalTransactions
from odradek.broker.tools.cluster.salvage import (
    Batch,
    Gap,
    read_entry,
    read_index,
    read_segment,
    scan_wal,
    split_batches,
)
from odradek.broker.tools.cluster.transaction_log import TransactionLogReader
from odradek.broker.tools.cluster.verifier import Damage
from odradek.broker.tools.inventory import DAMAGE, Progress
from odradek.broker.tools.repair.plan import Change
from odradek.protocol.records.batch import LOG_OVERHEAD, MAGIC_V2, patch_offset_and_epoch
from odradek.protocol.records.builder import build_placeholder
from odradek.storage.log.cluster_state import encode_stored_state
from odradek.storage.log.upload import MemoryUpload, OffsetRange
from odradek.storage.remote.metadata import RemoteLog, RemoteSegment, TopicIdPartition
from odradek.storage.segment.indexes import MAX_RELATIVE_OFFSET
from odradek.storage.segment.names import COORDINATOR_TOPICS, TRANSACTION_STATE_TOPIC
from odradek.storage.segment.txn_index import AbortedTxn, decode_aborted_txns, encode_aborted_txns
from odradek.storage.types import TopicPartition


class _Rewrite(NamedTuple):
    """A damaged segment, or the WALs if `segment` is None."""

    segment: RemoteSegment | None
    offsets: range
    positions: range  # of its intact batches in the temporary file


def _split_segments(batches: Iterator[Batch], start_offset: int) -> Iterator[tuple[bytearray, OffsetRange]]:
    """Divide batches into adjacent segments, within the limits on size and relative offsets."""
    data, end_offset = bytearray(), start_offset
    for header, batch in batches:
        if data and (len(data) >= LARGE_SEGMENT_BYTES or header.last_offset - start_offset > MAX_RELATIVE_OFFSET):
            end_offset = header.base_offset if header.magic == MAGIC_V2 else end_offset
            yield data, OffsetRange(start_offset, end_offset)
            data, start_offset = bytearray(), end_offset
        data += batch
        end_offset = header.next_offset
    if data:
        yield data, OffsetRange(start_offset, end_offset)


class PartitionRepair:
    """The repair of one partition. `plan` only reads, and `upload` adds objects that nothing refers to yet.

    Args:
        stored: The partition's rows, which must have no finding of the kind `database`.
        file: An empty temporary file.

    Attributes:
        changes: The report.
    """

    def __init__(
        self, context: ClusterContext, partition: TopicIdPartition, stored: StoredPartition, file: IO[bytes]
    ) -> None:
        self._context = context
        self._partition = partition
        self._stored = stored
        self._file = file
        self._state = read_state(stored)
        self._rewrites: list[_Rewrite] = []
        self._markers: dict[int, bytearray] = {}
        self._aborts: list[AbortedTxn] = []
        self._discarded: list[tuple[int, range]] = []
        self.changes: list[Change] = []

    @property
    def removed(self) -> set[RemoteSegment]:
        """The damaged segments."""
        return {rewrite.segment for rewrite in self._rewrites if rewrite.segment is not None}

    async def plan(self, findings: Sequence[Damage], transaction_log: TransactionLogReader, progress: Progress) -> None:
        """Read the damaged data, and all segments if they may hold transactions whose markers are lost.

        Raises:
            PreconditionFailed: A broker has offloaded the partition meanwhile.
            RemoteStorageError: The store is unavailable.
        """
        segments, damaged_ids = list(RemoteLog(self._stored.segments)), {each.segment_id for each in findings}
        if damaged := [segment for segment in segments if segment.segment_id in damaged_ids]:
            has_transactions = (
                self._partition.topic in COORDINATOR_TOPICS
                or any(p.has_ongoing_transaction or p.coordinator_epoch >= 0 for p in self._state.producers)
                or any(segment.spanning_aborts or segment.pack_key is None for segment in segments)
            )
            if has_transactions or await self._plan_segments(damaged, progress):
                await self._plan_segments(segments, progress)
        has_damaged_wal = any(each.offsets.stop > self._state.end_offset for each in findings)
        is_transaction_log = self._partition.topic == TRANSACTION_STATE_TOPIC
        if has_damaged_wal or (is_transaction_log and self._find_loss_end()):
            await self._plan_wals(transaction_log)
        if is_transaction_log and (offset := self._find_loss_end()):
            # An outdated record could make the coordinator commit a later transaction of the same producer id.
            self._report("removed", range(offset), "these states may be outdated; their open transactions will hang")
            self._stored = self._stored._replace(log_start_offset=offset)

    def _find_loss_end(self) -> int:
        return max((each.offsets.stop for each in self.changes if each.kind == "lost" and each.offsets), default=0)

    async def _plan_segments(self, segments: Sequence[RemoteSegment], progress: Progress) -> bool:
        """Replace the plan, and return whether the segments have transactions."""
        transactions, has_transactions = OffloadedTransactions(), False
        self._rewrites, self.changes = [], []
        self._file.seek(0)
        with progress(f"reading {self._partition}", len(segments)) as counter:
            for segment in segments:
                try:
                    index = await read_index(self._context.store, segment)
                except DAMAGE:
                    index = None
                for txn in decode_aborted_txns(segment.spanning_aborts + (index.aborted_txns if index else b"")):
                    transactions.aborts[txn.last_offset] = txn
                position, is_damaged = self._file.tell(), False
                async for item in read_segment(self._context, segment, index):
                    if isinstance(item, Gap):
                        is_damaged = True
                        transactions.add_gap(item.offsets)
                        self._report("lost", *item)
                    else:
                        has_transactions |= item.header.is_transactional
                        transactions.add_batch(item, is_indexed=index is not None)
                        self._file.write(item.data)
                if is_damaged:
                    self._add_rewrite(segment, range(segment.base_offset, segment.end_offset), position)
                else:
                    self._file.seek(position)
                counter.advance()
        has_transactions |= bool(transactions.aborts)
        transactions.resolve(self._state)
        self._markers, self._discarded = transactions.markers, transactions.discarded
        self._aborts = [txn for _, txn in sorted(transactions.aborts.items())]
        for producer_id, offsets in self._discarded:
            self._report("aborted", offsets, f"the outcome of the transaction of producer {producer_id} is lost")
        return has_transactions

    async def _plan_wals(self, transaction_log: TransactionLogReader) -> None:
        topic_id, topic, index = self._partition
        transactions, epochs = WalTransactions(TopicPartition(topic, index), self._state), self._state.epochs
        position, offset = self._file.tell(), self._state.end_offset
        image = self._context.image()
        max_epoch = image.topics_by_id[topic_id].partitions[index].leader_epoch
        first_local_epoch = max_epoch + 1 if image.is_mirror_topic(topic) else image.promotion_epoch(topic)
        transactions.producers.first_local_epoch = first_local_epoch
        for writer_id in self._stored.source_writers:
            async for checked in scan_wal(self._context, writer_id, {(topic_id, index): offset}):
                if checked.entry.base_offset > offset:
                    raise PreconditionFailed("the write-ahead log has been trimmed")
                for item in read_entry(checked, max_epoch):
                    if isinstance(item, Gap):
                        lost = range(max(item.offsets.start, offset), item.offsets.stop)
                        # The transaction log does not describe copied producers, even if their ids are in it.
                        if transactions.list_open() and (epochs[-1][0] if epochs else 0) >= first_local_epoch:
                            transactions.outcomes = await transaction_log.get_outcomes()
                        transactions.add_gap(lost)
                        self._report("lost", lost, item.reason)
                    elif item.header.base_offset >= offset:
                        transactions.add_batch(item)
                        self._file.write(item.data)
                        if item.header.partition_leader_epoch > (epochs[-1][0] if epochs else -1):
                            epochs.append((item.header.partition_leader_epoch, item.header.base_offset))
                offset = checked.entry.end_offset
        offset = transactions.finish(offset)
        for txn in transactions.aborts:
            if txn.last_offset in transactions.markers:
                description = f"the transaction of producer {txn.producer_id} may have lost its marker"
                self._report("aborted", range(txn.first_offset, txn.last_offset), description)
        self._add_rewrite(None, range(self._state.end_offset, offset), position)
        self._markers |= transactions.markers
        self._aborts += transactions.aborts
        self._state = self._state._replace(end_offset=offset, producers=list(transactions.producers.producers.values()))
        self._stored = self._stored._replace(
            offloaded_offset=offset, state=encode_stored_state(self._state), source_writers=()
        )

    def _add_rewrite(self, segment: RemoteSegment | None, offsets: range, position: int) -> None:
        self._rewrites.append(_Rewrite(segment, offsets, range(position, self._file.tell())))
        if offsets:
            source = "the write-ahead log" if segment is None else "a segment"
            self.changes.append(Change("rebuilt", str(self._partition), source, None, offsets))

    def _report(self, kind: str, offsets: range, description: str) -> None:
        if offsets := range(max(offsets.start, self._stored.log_start_offset), offsets.stop):
            self.changes.append(Change(kind, str(self._partition), description, None, offsets))

    async def upload(self) -> tuple[list[NewObject], StoredPartition]:
        """Upload the new segments. Return their objects and the rows of the repaired partition."""
        objects, removed = [], self.removed
        segments = [segment for segment in self._stored.segments if segment not in removed]
        for rewrite in self._rewrites:
            epochs = rewrite.segment.leader_epochs if rewrite.segment else self._state.epochs
            timestamp = rewrite.segment.max_timestamp if rewrite.segment else 0
            for data, offsets in _split_segments(self._fill(rewrite, epochs), rewrite.offsets.start):
                batches = MemoryUpload(data, offsets, epochs, timestamp)
                planned = PlannedSegment(self._partition, batches, encode_aborted_txns(self._aborts))
                async with upload_segments(self._context, [planned]) as packs:
                    objects += packs.objects
                    segments += packs.segments
        return objects, self._stored._replace(segments=segments)

    def _fill(self, rewrite: _Rewrite, epochs: Sequence[tuple[int, int]]) -> Iterator[Batch]:
        """Yield the intact batches, the markers, and placeholders for the other offsets."""

        def place(data: bytearray, offset: int) -> Batch:
            patch_offset_and_epoch(data, 0, offset, max((e for e, start in epochs if start <= offset), default=0))
            return next(split_batches(bytes(data)))

        def cover(start: int, end: int) -> list[Batch]:
            if end - start > MAX_RELATIVE_OFFSET:  # too large for a batch, so only its ends are marked
                return [place(build_placeholder(1), start), place(build_placeholder(1), end - 1)]
            return [place(build_placeholder(end - start), start)]

        markers = [place(data, offset) for offset, data in sorted(self._markers.items()) if offset in rewrite.offsets]
        offset = rewrite.offsets.start
        for batch in merge(markers, self._read_kept(rewrite), key=lambda batch: batch.header.base_offset):
            # A compressed legacy message stores only its last offset.
            if offset < batch.header.base_offset and batch.header.magic == MAGIC_V2:
                yield from cover(offset, batch.header.base_offset)
            yield batch
            offset = batch.header.next_offset
        if offset < rewrite.offsets.stop:
            yield from cover(offset, rewrite.offsets.stop)

    def _read_kept(self, rewrite: _Rewrite) -> Iterator[Batch]:
        discarded, end_offset = list(self._discarded), rewrite.offsets.stop
        if rewrite.segment is not None and rewrite.segment.pack_key is None:
            # Only an imported segment can list aborted transactions that end after it, so their batches are omitted.
            spanning = (txn for txn in self._aborts if txn.first_offset < end_offset <= txn.last_offset)
            discarded += [(txn.producer_id, range(txn.first_offset, end_offset)) for txn in spanning]
        self._file.seek(rewrite.positions.start)
        while self._file.tell() < rewrite.positions.stop:
            prefix = self._file.read(LOG_OVERHEAD)
            [batch] = split_batches(prefix + self._file.read(int.from_bytes(prefix[-4:], "big")))
            producer_id, offset = batch.header.producer_id, batch.header.base_offset
            if offset not in self._markers and not any(p == producer_id and offset in each for p, each in discarded):
                yield batch
