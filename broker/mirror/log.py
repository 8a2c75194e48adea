"""Writing a source's batches to the partitions of mirror topics, and preparing those partitions for promotion.

The source is not trusted. A batch is rejected unless recovery would accept it, but its records are not decoded.

Batches below `LogConfig.first_local_epoch` leave producer state only while their transaction is open. The same rule
applies whenever a log is replayed, so a promotion needs no producer snapshot.
"""

import logging
from collections.abc import Awaitable, Callable, Iterable, Mapping
from typing import Final

from odradek.broker.partition.errors import NotEnoughReplicas, PartitionError
from odradek.broker.partition.manager import PartitionManager
from odradek.broker.partition.partition import Partition
from odradek.broker.runtime.slicing import sliced
from odradek.broker.runtime.state_budget import StateBudgetBusy, StateBudgetExceeded
from odradek.broker.runtime.tasks import TaskOwner
from odradek.broker.runtime.timeouts import timeout
from odradek.config.constants import ANONYMOUS_PRINCIPAL
from odradek.protocol.records.batch import (
    CODEC_MASK,
    CONTROL_BIT,
    HEADER,
    HEADER_SIZE,
    LOG_OVERHEAD,
    MAGIC_V2,
    MIN_BATCH_LENGTH,
    NO_LEADER_EPOCH,
    PREFIX_SIZE,
    BatchHeader,
    header_from_fields,
)
from odradek.protocol.records.builder import build_placeholder
from odradek.protocol.records.compression import CompressionType
from odradek.protocol.records.control import parse_marker
from odradek.protocol.records.errors import RecordsError
from odradek.storage.errors import CorruptRecord, InvalidRecord, StorageError
from odradek.storage.log.append import BatchSet
from odradek.storage.log.partition_log import PartitionLog
from odradek.storage.segment.indexes import MAX_RELATIVE_OFFSET

logger: Final = logging.getLogger(__name__)

# These three leave enough values for local use after a promotion.
MAX_OFFSET: Final = 1 << 62
MAX_LEADER_EPOCH: Final = 1 << 30
MAX_RESERVED_PRODUCER_ID: Final = (1 << 62) - 1

MAX_OPEN_TRANSACTIONS: Final = 10_000
MAX_EPOCHS: Final = 10_000
MAX_EPOCHS_PER_APPEND: Final = 32
"""Each new epoch copies the leader epoch cache."""
MAX_MARKER_BYTES: Final = 1024
MAX_WRITE_BYTES: Final = 1 << 20
"""Limits a write of several batches, which neither a segment nor an entry of the write-ahead log can split."""
MAX_CONCURRENT_FLUSHES: Final = 256
TIMEOUT_S: Final = 10.0
_MAX_CODEC: Final = int(max(CompressionType))


class ReservationNeeded(Exception):
    """The metadata must reserve a leader epoch or a producer id before the batches can be appended.

    Args:
        leader_epoch: The largest leader epoch in the batches, or -1.
        producer_id: Their largest producer id up to MAX_RESERVED_PRODUCER_ID, or -1.
    """

    def __init__(self, leader_epoch: int, producer_id: int) -> None:
        super().__init__(f"leader epoch {leader_epoch} and producer id {producer_id} must be reserved")
        self.leader_epoch = leader_epoch
        self.producer_id = producer_id


class _AppendPlan:
    """The leading batches of fetched data that a log can accept. Raises like `MirrorLogs.append`.

    Attributes:
        writes: The batches, divided into parts that each fit into a segment.
        end_offset: The offset after them.
        leader_epoch: The log's latest epoch after these batches.
        producer_id: The largest producer id that must be reserved, or -1.
    """

    def __init__(self, log: PartitionLog, data: memoryview) -> None:
        self._log = log
        self._ended_producer_ids: set[int] = set()
        self.writes: list[memoryview] = []
        self.leader_epoch, self.producer_id = log.latest_epoch, -1
        self.max_timestamp = -1
        start = position = epoch_count = 0
        first_offset = end_offset = self.end_offset = log.log_end_offset
        max_bytes = min(MAX_WRITE_BYTES, log.config.segment_bytes)
        try:
            while epoch_count < MAX_EPOCHS_PER_APPEND and (header := self._read_header(data, position, end_offset)):
                end = position + header.batch_length + LOG_OVERHEAD
                end_offset = header.base_offset + header.last_offset_delta + 1
                if header.partition_leader_epoch not in (self.leader_epoch, NO_LEADER_EPOCH):
                    self._begin_epoch(header)
                    epoch_count += 1
                if self.producer_id < header.producer_id <= MAX_RESERVED_PRODUCER_ID:
                    self.producer_id = header.producer_id
                if position > start and (end - start > max_bytes or end_offset - first_offset > MAX_RELATIVE_OFFSET):
                    self.writes.append(data[start:position])
                    start, first_offset = position, header.base_offset
                position, self.end_offset = end, end_offset
                self.max_timestamp = max(self.max_timestamp, header.max_timestamp)
        except (CorruptRecord, InvalidRecord):
            if not position:
                raise
        if position:
            self.writes.append(data[start:position])

    def _read_header(self, data: memoryview, position: int, min_offset: int) -> BatchHeader | None:
        """Return the checked header of a batch, or None if the batch is incomplete."""
        remaining = len(data) - position
        if remaining >= PREFIX_SIZE and (magic := data[position + PREFIX_SIZE - 1]) != MAGIC_V2:
            raise InvalidRecord(f"the batch for offset {min_offset} has message format v{magic}; only v2 can be copied")
        if remaining < HEADER_SIZE:
            return None
        header = header_from_fields(HEADER.unpack_from(data, position))
        size, delta = header.batch_length + LOG_OVERHEAD, header.last_offset_delta
        if header.batch_length < MIN_BATCH_LENGTH:
            raise CorruptRecord(f"the batch at offset {header.base_offset} has the invalid size {size}")
        if size > remaining:
            return None
        if not min_offset <= header.base_offset <= header.base_offset + delta < MAX_OFFSET:
            raise _invalid(header, f"ends at offset {header.last_offset}, and cannot follow offset {min_offset - 1}")
        if not 0 <= header.record_count <= delta + 1 or header.attributes & CODEC_MASK > _MAX_CODEC:
            raise _invalid(header, "has an invalid record count or compression type")
        if header.attributes & CONTROL_BIT:
            self._check_marker(header, data[position : position + size])
        return header

    def _begin_epoch(self, header: BatchHeader) -> None:
        epoch = header.partition_leader_epoch
        if not self.leader_epoch < epoch <= MAX_LEADER_EPOCH:
            raise _invalid(header, f"has leader epoch {epoch}, which cannot follow {self.leader_epoch}")
        if len(self._log.epoch_entries()) >= MAX_EPOCHS:
            raise _invalid(header, f"exceeds the limit of {MAX_EPOCHS} leader epochs in a log")
        self.leader_epoch = epoch

    def _check_marker(self, header: BatchHeader, batch: memoryview) -> None:
        is_small = len(batch) <= MAX_MARKER_BYTES and not header.codec and not header.last_offset_delta
        if not (is_small and header.is_transactional and header.has_producer_id):
            raise _invalid(header, "is a control batch, but not a transaction marker")
        try:
            marker = parse_marker(batch, 0, header)
        except RecordsError as error:
            raise _invalid(header, f"is a malformed transaction marker: {error}") from error
        producer_id = header.producer_id
        if marker is not None:
            self._ended_producer_ids.add(producer_id)
        elif header.record_count:
            raise _invalid(header, "has a control record of an unknown type")
        elif producer_id in self._log.producers and producer_id not in self._ended_producer_ids:
            raise _invalid(header, "ends a copied transaction, but compaction has removed the outcome")


def _invalid(header: BatchHeader, problem: str) -> InvalidRecord:
    return InvalidRecord(f"the batch at offset {header.base_offset} {problem}")


class MirrorLogs:
    """Writes to the mirror partitions that this broker leads.

    Args:
        persist_log_starts: Makes the log start offsets durable. After a crash, the source may be unavailable.
    """

    def __init__(
        self, partitions: PartitionManager, persist_log_starts: Callable[[], Awaitable[None]] | None = None
    ) -> None:
        self._partitions = partitions
        self._persist_log_starts = persist_log_starts

    async def wait_for_capacity(self, partition: Partition) -> None:
        """Wait until the caller may append, which it must then do without suspending.

        Raises:
            StorageFailure: The disk is full or not responding. This error is transient.
        """
        if not partition.admission.has_append_capacity:
            await partition.admission.wait_to_produce(0)

    def append(self, partition: Partition, data: memoryview, *, next_producer_id: int) -> int:
        """Append fetched batches unchanged. Even after an error, the next fetch must start at the log end offset.

        Args:
            partition: A partition of a mirror topic.
            data: Batches at or above the log end offset. The log may keep the buffer, so it must not be reused.
            next_producer_id: The first producer id that the metadata has not reserved.

        Returns:
            The number of bytes appended. It is 0 only if the first batch is incomplete.

        Raises:
            ReservationNeeded: Nothing was appended.
            CorruptRecord: A batch has a wrong size or CRC.
            InvalidRecord: The first batch cannot be copied. A later one only ends the append.
            PartitionError: The partition is unavailable.
            StorageError: The write failed.
        """
        log = partition.log
        if len(log.producers) > MAX_OPEN_TRANSACTIONS:
            raise InvalidRecord(f"more than {MAX_OPEN_TRANSACTIONS} transactions are open")
        plan = _AppendPlan(log, data)
        size = sum(map(len, plan.writes))
        if size and (plan.leader_epoch >= partition.leader_epoch or plan.producer_id >= max(0, next_producer_id)):
            BatchSet(log.log_end_offset).parse(data[:size])  # checks the CRCs, because a reservation is permanent
            raise ReservationNeeded(plan.leader_epoch, plan.producer_id)
        self._admit_roll(log, size, plan.end_offset, plan.max_timestamp)
        for batches in plan.writes:
            partition.append_copied(batches)
        return size

    def _admit_roll(self, log: PartitionLog, size: int, end_offset: int, timestamp: int) -> None:
        """Raise InvalidRecord if an append needs a segment that does not fit into the state budget."""
        if size and log.would_seal_small_segment(size, end_offset - 1, timestamp):
            try:
                self._partitions.budget.check_roll(log, ANONYMOUS_PRINCIPAL)
            except StateBudgetBusy as error:
                raise NotEnoughReplicas(str(error)) from error
            except StateBudgetExceeded as exceeded:
                raise InvalidRecord(str(exceeded)) from exceeded
            self._partitions.budget.on_rolled(log, ANONYMOUS_PRINCIPAL)

    def skip_to(self, partition: Partition, offset: int) -> None:
        """Raise the log end offset with an empty batch in the log's latest epoch. Raises like `append`.

        Args:
            partition: A partition of a mirror topic.
            offset: The new log end offset, which must not be inside a batch of the source. A lower one is ignored.
        """
        log = partition.log
        if offset > MAX_OFFSET:
            raise InvalidRecord(f"offset {offset} is too large")
        if offset > log.log_end_offset:
            self._admit_roll(log, HEADER_SIZE, offset, -1)
            partition.append_copied(build_placeholder(1, base_offset=offset - 1, leader_epoch=log.latest_epoch))

    async def advance_log_starts(self, offsets: Mapping[Partition, int]) -> None:
        """Advance log start offsets, whatever the cleanup policy. The caller must repeat those that stay lower.

        Args:
            offsets: The new offsets. Each is capped at the end of the records that consumers can read.
        """
        # If a power failure lost these records, they would appear to have been deleted before they were copied.
        await self.flush([partition for partition, offset in offsets.items() if offset > partition.log.recovery_point])
        targets = {}
        for partition, offset in offsets.items():
            log = partition.log
            if self._is_led(partition) and log.config.mirror_name:
                target = partition.visible_end_offset(min(offset, log.high_watermark))
                if target > log.log_start_offset:
                    targets[partition] = target
        if targets:
            await self._partitions.hosting.advance_log_starts(targets, TIMEOUT_S)
            if self._persist_log_starts is not None:
                async with timeout(TIMEOUT_S):
                    await self._persist_log_starts()

    async def flush(self, partitions: Iterable[Partition]) -> dict[Partition, int]:
        """Make the records of any partitions durable, and return the end offsets of those that succeeded in time."""
        end_offsets: dict[Partition, int] = {}
        pending, tasks = list(partitions), TaskOwner("mirror flush")
        remaining = iter(pending)

        async def flush_remaining() -> None:
            async for partition in sliced(remaining):
                end_offset = partition.log.log_end_offset
                try:
                    if self._is_led(partition):
                        await partition.acknowledgement.wait(end_offset)
                        await partition.acknowledgement.sync()
                        end_offsets[partition] = end_offset
                except (PartitionError, StorageError) as error:
                    logger.debug("mirror flush failed partition=%s reason=%s", partition.tp, error)

        try:
            async with timeout(TIMEOUT_S):
                for _ in pending[:MAX_CONCURRENT_FLUSHES]:
                    tasks.spawn("flush", flush_remaining())
                await tasks.join()
        except TimeoutError:
            logger.warning("mirror flush timed out partitions=%d", len(pending) - len(end_offsets))
        finally:
            await tasks.close()
        has_lease = self._partitions.hosting.has_lease()
        return {each: offset for each, offset in end_offsets.items() if has_lease and self._is_led(each)}

    async def seal(self, partitions: Iterable[Partition]) -> dict[Partition, int]:
        """Abort the copied transactions that are open, and then `flush`. Idempotent. Copying must have ended."""
        sealed = []
        async for partition in sliced(list(partitions)):
            try:
                if partition.log.config.mirror_name:  # after the promotion, open transactions are local ones
                    _abort_transactions(partition)
                sealed.append(partition)
            except (PartitionError, StorageError) as error:
                logger.debug("mirror seal failed partition=%s reason=%s", partition.tp, error)
        return await self.flush(sealed)

    def _is_led(self, partition: Partition) -> bool:
        return self._partitions.find(partition.tp) is partition and partition.is_leader


def _abort_transactions(partition: Partition) -> None:
    transactions = partition.log.transactions
    if markers := transactions.build_abort_markers(transactions.list_open(), partition.leader_epoch):
        partition.append_copied(b"".join(markers), are_markers=True)
        logger.info("aborted mirrored transactions partition=%s count=%d", partition.tp, len(markers))
