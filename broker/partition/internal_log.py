"""Read and write access to an internal topic for coordinators."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from functools import partial

from odradek.broker.partition.acknowledgement import ACKS_ALL, ACKS_ONE
from odradek.broker.partition.errors import NotLeader, PartitionOffline
from odradek.broker.partition.internal_scan import scan_partition
from odradek.broker.partition.manager import PartitionManager, to_timeout_s
from odradek.broker.partition.partition import Partition, TransactionMarker
from odradek.broker.partition.transactions import get_writable_partition
from odradek.broker.runtime.descriptors import RETRY_BACKOFF_S
from odradek.broker.runtime.executors import Executors
from odradek.broker.runtime.waiting import MaybeAwaitable, resolve
from odradek.config.constants import LONG_MAX
from odradek.storage.log.validator import try_skip_validation
from odradek.storage.producers.verification import VerificationGuard
from odradek.storage.types import AppendOrigin, TopicPartition

OFFLINE_RETRY_S = 0.5


class InternalTopicLog:
    """Appends to and replays the partitions of a coordinator's state topic."""

    def __init__(self, topic: str, partitions: PartitionManager, executors: Executors) -> None:
        self._topic = topic
        self._partitions = partitions
        self._executors = executors
        self._opened: dict[int, tuple[Partition, int]] = {}  # with the leader epoch at that time
        self.has_lease: Callable[[], bool] = partitions.hosting.has_lease

    async def open(self, partition: int, is_cancelled: Callable[[], bool]) -> None:
        """Wait until a partition is open, this broker has its lease, and earlier appends have been committed.

        Args:
            is_cancelled: Returns True once the caller no longer needs the partition, which ends the wait.

        Raises:
            PartitionError: The partition is unknown, or stays offline.
        """
        tp = TopicPartition(self._topic, partition)
        self._opened.pop(partition, None)
        while not is_cancelled():
            try:
                await self._partitions.hosting.wait_until_open([tp], 0)
                if self.has_lease():
                    hosted_partition = self._partitions.get(*tp)
                    hosted_partition.ensure_leader()
                    await hosted_partition.acknowledgement.wait(hosted_partition.log.log_end_offset)
                    if not is_cancelled():
                        self._opened[partition] = hosted_partition, hosted_partition.leader_epoch
                    return
            except NotLeader:
                pass  # either the partition opens later, or the caller is cancelled
            except PartitionOffline:
                if not self._partitions.hosting.will_reopen(tp):
                    raise
                await asyncio.sleep(OFFLINE_RETRY_S)
            await asyncio.sleep(RETRY_BACKOFF_S)

    def is_current(self, partition: int) -> bool:
        """Return whether the state that was loaded after the last `open` may still be read and written.

        This ends with a change of leadership, the loss of the lease, or an append whose outcome is unknown.
        """
        opened = self._opened.get(partition)
        if opened is None:
            return False
        hosted_partition, leader_epoch = opened
        return (
            hosted_partition.leader_epoch == leader_epoch
            and hosted_partition.is_leader
            and hosted_partition.failure is None
            and self.has_lease()
        )

    def append(
        self, partition: int, batch: bytearray, verification: VerificationGuard | None = None, needs_sync: bool = True
    ) -> MaybeAwaitable[int]:
        """Append a batch. The result is available once it may be acknowledged.

        Waits for any flush that the topic config requires, and while a log directory move replaces the log. Unlike a
        Produce request it is not paused when the disk falls behind, because coordinator writes are small and urgent.

        Args:
            batch: One encoded record batch.
            verification: The KIP-890 guard, required for a transaction's first write to the partition.
            needs_sync: Whether to wait for the journal, as acks=all does.

        Returns:
            The offset after the batch.

        Raises:
            PartitionError: The partition is unknown, offline or not led by this broker.
            StorageError: The batch was rejected or the write failed.
        """
        hosted_partition = self._partitions.get(self._topic, partition)
        if hosted_partition.admission.is_replacing_log:
            return _retry_after_move(hosted_partition, partial(self.append, partition, batch, verification, needs_sync))
        validated = try_skip_validation(batch, hosted_partition.log.config)
        acks, origin = ACKS_ALL if needs_sync else ACKS_ONE, AppendOrigin.COORDINATOR
        if verification is None:
            result = hosted_partition.append(batch, acks=acks, origin=origin, validated=validated, is_urgent=needs_sync)
        else:
            with hosted_partition.log.transactions.use_guard(verification):
                result = hosted_partition.append(batch, acks=acks, origin=origin, validated=validated)
        end_offset = result.last_offset + 1
        if hosted_partition.acknowledgement.is_pending(end_offset, acks):
            return self._wait_for_outcome(hosted_partition, end_offset, acks)
        return end_offset

    async def _wait_for_outcome(self, hosted_partition: Partition, end_offset: int, acks: int = ACKS_ALL) -> int:
        index = hosted_partition.tp.partition
        opened = self._opened.get(index)
        try:
            await hosted_partition.acknowledgement.wait(end_offset, acks)
        except BaseException:  # The batch may still be committed, so the loaded state may lack its records.
            if self._opened.get(index) is opened:
                self._opened.pop(index, None)
            raise
        return end_offset

    def append_marker(self, partition: int, marker: TransactionMarker) -> MaybeAwaitable[int]:
        """Append a transaction marker, and return the offset after it. Waits and raises like `append`."""
        hosted_partition = self._partitions.get(self._topic, partition)
        if hosted_partition.admission.is_replacing_log:
            return _retry_after_move(hosted_partition, partial(self.append_marker, partition, marker))
        end_offset = hosted_partition.append_marker(marker).last_offset + 1
        if hosted_partition.acknowledgement.is_pending(end_offset):
            return self._wait_for_outcome(hosted_partition, end_offset)
        return end_offset

    async def flush(self, partition: int) -> None:
        """Flush the batches appended so far. Waits and raises like `append`."""
        hosted_partition = await get_writable_partition(self._partitions, TopicPartition(self._topic, partition))
        await hosted_partition.acknowledgement.sync()

    async def delete_records(self, partition: int, offset: int) -> None:
        """Advance the log start offset once the records that supersede the deleted ones would survive a power failure.

        Args:
            offset: The new log start offset. In cluster mode it is not applied if the database is unavailable.

        Raises:
            PartitionError: The partition is unavailable, or its cleanup.policy does not include delete.
            StorageError: The flush failed.
        """
        await self.flush(partition)
        hosted_partition = await get_writable_partition(self._partitions, TopicPartition(self._topic, partition))
        offset = hosted_partition.plan_record_deletion(offset)
        if offset > hosted_partition.log.log_start_offset:
            await self._partitions.hosting.advance_log_starts({hosted_partition: offset}, to_timeout_s(0))

    def scan(self, partition: int, offsets: range = range(LONG_MAX)) -> AsyncIterator[bytes]:
        """Iterate over a partition's batches. Reads run in an executor, since the page cache may be cold.

        Args:
            offsets: The offsets of interest. The first and the last chunk may include others.

        Returns:
            Chunks of complete batches, from the log start offset to the high watermark.

        Raises:
            StorageFailure: A read failed and the log directory was taken offline.
            CorruptBatch: A batch header is invalid.
            LogClosed: The partition was closed during the scan.
        """
        return scan_partition(self._partitions, self._partitions.get(self._topic, partition), offsets, self._executors)

    def leader_epoch(self, partition: int) -> int:
        """Return the leader epoch in which a partition was opened, or -1 if it is not open."""
        opened = self._opened.get(partition)
        return -1 if opened is None else opened[1]


async def _retry_after_move(partition: Partition, append: Callable[[], MaybeAwaitable[int]]) -> int:
    await partition.admission.wait_for_append_capacity()
    return await resolve(append())
