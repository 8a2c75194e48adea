"""Makes a single node's committed offsets and transactions consistent with its logs after an unclean shutdown.

This runs before the coordinators load, so nothing else writes to the logs. Each repair is synced before startup
continues. After another crash, the next startup therefore finds either the repair or the original condition.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial

from odradek.broker.coordinator.consistency import (
    COMMIT_STATES,
    OpenTransaction,
    StoredOffsets,
    TransactionHistory,
    describe_log,
)
from odradek.broker.coordinator.group.records import OffsetKey, offset_record
from odradek.broker.coordinator.runtime.interfaces import CoordinatorRecord, Replayable
from odradek.broker.coordinator.runtime.internal_topics import partition_for
from odradek.broker.coordinator.runtime.loader import LOAD_RECORDS_PER_STEP, ShardReplayer
from odradek.broker.coordinator.transaction.records import transaction_record
from odradek.broker.coordinator.transaction.state import retire_producer_ids
from odradek.broker.metadata.features import transaction_version
from odradek.broker.metadata.image import MetadataImage
from odradek.broker.partition.internal_scan import find_previous_marker_ms, scan_partition
from odradek.broker.partition.manager import PartitionManager
from odradek.broker.partition.partition import Partition, TransactionMarker
from odradek.broker.partition.undeletion import find_next_deletion
from odradek.broker.runtime.slicing import sliced
from odradek.broker.runtime.stalls import unless_stalled
from odradek.broker.runtime.timeouts import timeout
from odradek.broker.server.components import RuntimeComponents
from odradek.config.constants import LONG_MAX
from odradek.protocol.errors import KafkaError, ProtocolError
from odradek.protocol.records.batch import NO_PRODUCER_EPOCH, NO_PRODUCER_ID, NO_SEQUENCE
from odradek.protocol.records.errors import RecordsError
from odradek.protocol.records.key_value import build_key_value_batch
from odradek.storage.errors import CorruptRecord, StorageFailure
from odradek.storage.segment.names import CONSUMER_OFFSETS_TOPIC, TRANSACTION_STATE_TOPIC
from odradek.storage.types import AppendOrigin, TopicPartition

SYNC_TIMEOUT_S = 60
DISK_CHECK_INTERVAL_S = 0.1
LARGE_LOG_BYTES = 8 * 1024 * 1024
"""Reading a larger log delays startup noticeably, so it is logged."""

logger = logging.getLogger(__name__)


class ConsistencyRepair:
    """Repairs the hosted partitions once."""

    def __init__(self, runtime: RuntimeComponents, partitions: PartitionManager, image: MetadataImage) -> None:
        self._runtime = runtime
        self._partitions = partitions
        self._image = image
        self._logs = {each.tp: log for each in partitions if each.is_leader and (log := describe_log(each.log))}
        self._is_complete = True

    async def run(self) -> bool:
        """Repair what is intact. Return False if a disk was unavailable, so that the next startup must try again."""
        await self._attempt(TRANSACTION_STATE_TOPIC, self._repair_transactions)  # first, because markers decide offsets
        for tp in self._list_partitions(CONSUMER_OFFSETS_TOPIC):
            await self._attempt(str(tp), partial(self._repair_offsets, tp))
        return self._is_complete

    async def _attempt(self, name: str, repair: Callable[[], Awaitable[None]]) -> None:
        try:
            await repair()
        except Exception as error:  # the broker must start, because only then can it free disk space
            self._is_complete &= not isinstance(error, StorageFailure | TimeoutError)
            is_expected = isinstance(error, KafkaError | ProtocolError | RecordsError | TimeoutError)
            logger.warning("skipping a consistency repair log=%s reason=%r", name, error, exc_info=not is_expected)

    def _list_partitions(self, name: str) -> Sequence[TopicPartition]:
        topic = self._image.topics_by_name.get(name)
        return [TopicPartition(name, index) for index in range(len(topic.partitions))] if topic else []

    async def _replay(self, tp: TopicPartition, target: Replayable) -> None:
        partition, replayer = self._partitions.get(*tp), ShardReplayer(target, LOAD_RECORDS_PER_STEP)

        async def scan() -> None:
            async for data in scan_partition(self._partitions, partition, range(LONG_MAX), self._runtime.executors):
                async for _ in sliced(replayer.replay(data)):
                    pass

        partition.ensure_leader()
        if partition.log.size_bytes > LARGE_LOG_BYTES:
            logger.info("checking coordinator records partition=%s bytes=%d", tp, partition.log.size_bytes)
        await _sync(partition)  # a killed startup may have left its repairs in the page cache
        await unless_stalled(scan, partition.log.disk)
        if partition.log.damaged_ranges() or partition.log.high_watermark < partition.log.log_end_offset:
            raise CorruptRecord(f"{tp} has unreadable records")

    def _append(self, partition: Partition, record: CoordinatorRecord, producer_id: int = NO_PRODUCER_ID) -> None:
        producer = partition.log.producer_state.producers.get(producer_id)
        batch = build_key_value_batch(
            [(record.key, record.value, record.headers)],
            timestamp=self._runtime.clock.now_ms(),
            leader_epoch=partition.leader_epoch,
            producer_id=producer_id,
            producer_epoch=producer.producer_epoch if producer else NO_PRODUCER_EPOCH,
            base_sequence=0 if producer else NO_SEQUENCE,
            is_transactional=producer_id != NO_PRODUCER_ID,
        )
        partition.append(batch, origin=AppendOrigin.COORDINATOR)

    async def _repair_offsets(self, tp: TopicPartition) -> None:
        """Rewrite the offsets beyond the log end. A pending offset stays in its transaction, which may still abort."""
        await self._replay(tp, stored := StoredOffsets())
        partition, rewritten = self._partitions.get(*tp), set[OffsetKey]()
        async for key, committed, producer_id in sliced(stored.decode().list_effective()):
            log = self._logs.get(TopicPartition(key.topic, key.partition))
            if log is not None and log.ends_before(committed):
                logger.warning(
                    "moving a committed offset back to the log end group=%s partition=%s-%d from=%d to=%d pending=%s",
                    *key, committed.offset, log.end_offset, producer_id != NO_PRODUCER_ID,
                )  # fmt: skip
                committed.offset, committed.leader_epoch = log.end_offset, -1
                rewritten.add(key)
            if key in rewritten:  # the latest record of a key wins, so the later ones must follow again
                self._append(partition, offset_record(key, committed), producer_id)
        await _sync(partition)

    async def _repair_transactions(self) -> None:
        transactions = [each for log in self._logs.values() for each in log.transactions]
        if transactions and (state_partitions := self._list_partitions(TRANSACTION_STATE_TOPIC)):
            history = TransactionHistory(transactions)
            for tp in state_partitions:
                await self._replay(tp, history)
            async for each in sliced(transactions):
                await self._attempt(str(each.tp), partial(self._end_if_hanging, each, history))

    async def _end_if_hanging(self, transaction: OpenTransaction, history: TransactionHistory) -> None:
        tp, producer_id, epoch, first_offset = transaction
        partition, is_known = self._partitions.get(*tp), history.is_known(transaction)
        deletion = find_next_deletion(partition, producer_id, self._image)
        if deletion is not None and (
            deletion.name != tp.topic  # its coordinator knows only the topic's former name
            or (deletion.leader_epoch, producer_id) in self._image.retained_topics[partition.topic_id].markers
        ):
            return  # it ends through the metadata
        if is_known and (partition.acknowledgement.has_wal or partition.log.config.flushes_every_append):
            return  # no earlier transaction has completed without a durable marker
        producer, marker_ms = partition.log.producer_state.producers[producer_id], None
        if history.shares_epoch(transaction) and producer.coordinator_epoch >= 0:
            await _sync(partition)
            search = partial(find_previous_marker_ms, self._runtime.executors, partition, producer_id, first_offset)
            marker_ms = await unless_stalled(search, partition.log.disk)
        # The client sets a record's timestamp, so that timestamp must not end a transaction that may be in progress.
        fallback_ms = LONG_MAX if is_known else producer.last_timestamp - 1
        decision = history.find_decision(transaction, fallback_ms if marker_ms is None else marker_ms)
        if is_known and decision in (None, history.find_current(producer_id)):
            return
        details = f"partition={tp} producer_id={producer_id} first_offset={first_offset}"
        if decision is not None:
            is_commit, epoch = decision.state in COMMIT_STATES, decision.producer_epoch
            logger.warning("restoring a lost transaction marker %s commit=%s", details, is_commit)
        elif history.may_lack_decision(transaction, marker_ms):
            logger.warning("keeping a hanging transaction that may have been committed %s", details)
            return
        else:
            is_commit = False
            logger.warning("aborting a transaction that no coordinator knows %s", details)
            await self._fence(transaction, history)  # first, because the marker removes the evidence
        partition.append_marker(TransactionMarker(producer_id, epoch, is_commit, max(producer.coordinator_epoch, 0), 0))
        await _sync(partition)

    async def _fence(self, transaction: OpenTransaction, history: TransactionHistory) -> None:
        """Keep a running producer from committing the rest of an aborted transaction."""
        current = history.find_current(transaction.producer_id)
        if current is not None and current.producer_epoch <= transaction.epoch:
            key, retired = history.transactional_ids[current.producer_id], retire_producer_ids(current, LONG_MAX)
            index = partition_for(key, len(self._list_partitions(TRANSACTION_STATE_TOPIC)))
            partition, version = self._partitions.get(TRANSACTION_STATE_TOPIC, index), transaction_version(self._image)
            self._append(partition, transaction_record(key, retired, transaction_version=version))
            await _sync(partition)


async def _sync(partition: Partition) -> None:
    """Make a partition durable, without waiting for a full or stalled disk."""
    disk = partition.log.disk
    async with timeout(SYNC_TIMEOUT_S):
        while True:
            with suppress(TimeoutError):
                async with timeout(DISK_CHECK_INTERVAL_S):
                    return await partition.acknowledgement.sync()
            if disk.is_full or disk.is_stalled:
                raise disk.unavailable_error()
