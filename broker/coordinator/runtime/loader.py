"""Loads shards by replaying their partitions of the internal topic."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterator
from typing import Final, Generic, TypeVar

from odradek.broker.coordinator.runtime.context import (
    CoordinatorContext,
    CoordinatorState,
)
from odradek.broker.coordinator.runtime.interfaces import (
    CoordinatorLog,
    CoordinatorRecord,
    CoordinatorShard,
    Replayable,
)
from odradek.broker.coordinator.runtime.metrics import CoordinatorRuntimeMetrics
from odradek.broker.runtime.errors import exc_info_if_unexpected
from odradek.broker.runtime.slicing import TimeSlice
from odradek.broker.runtime.threads import current_threads
from odradek.protocol.records.batch import CONTROL_BIT, NO_PRODUCER_ID, TRANSACTIONAL_BIT
from odradek.protocol.records.compression import MAX_DECOMPRESSED_BYTES
from odradek.protocol.records.control import ControlRecordType
from odradek.storage.segment.log_file import BatchView

S = TypeVar("S", bound=CoordinatorShard)

logger: Final = logging.getLogger(__name__)

LOAD_RECORDS_PER_STEP = 500
"""A partition with fewer records is replayed without yielding to the event loop."""
_RECORD_UNIT_BYTES: Final = 128


class CoordinatorLoader(Generic[S]):
    """Replays partitions into their shards, yielding to the event loop periodically."""

    def __init__(
        self,
        name: str,
        log: CoordinatorLog,
        stats: CoordinatorRuntimeMetrics,
        reload: Callable[[int], None],
    ) -> None:
        self._name = name
        self._log = log
        self._monotonic_ns: Callable[[], int] = current_threads.get().monotonic_ns
        self._stats = stats
        self._reload = reload
        self._replay_lock = asyncio.Lock()

    async def load(self, context: CoordinatorContext[S]) -> None:
        """Wait for a shard's partition and replay it, one shard at a time. Mark it as FAILED if it cannot be read."""
        is_opened = False
        replayer = ShardReplayer(context.shard, LOAD_RECORDS_PER_STEP)
        try:
            await self._log.open(context.partition, lambda: context.state is CoordinatorState.CLOSED)
            is_opened = True
            async with self._replay_lock:
                if context.state is CoordinatorState.LOADING:
                    await self._replay(context, replayer)
        except Exception as error:  # Only this partition fails.
            if context.state is CoordinatorState.CLOSED:
                return
            if not is_opened or self._log.is_current(context.partition):
                logger.error(
                    "coordinator load failed coordinator=%s partition=%d last_read_offset=%d reason=%s",
                    self._name, context.partition, replayer.last_offset, error, exc_info=exc_info_if_unexpected(error),
                )  # fmt: skip
                self._stats.failed_loads += 1
                context.state = CoordinatorState.FAILED
        if context.state is CoordinatorState.LOADING:  # it became stale during the replay
            await asyncio.sleep(0)
            if context.state is CoordinatorState.LOADING:
                self._reload(context.partition)

    async def _replay(self, context: CoordinatorContext[S], replayer: ShardReplayer) -> None:
        started_ns, time_slice = self._monotonic_ns(), TimeSlice()
        async for data in self._log.scan(context.partition):
            if context.state is not CoordinatorState.LOADING:
                return
            for _ in replayer.replay(data):
                await time_slice.maybe_yield()
                if context.state is not CoordinatorState.LOADING:
                    return
        if context.state is not CoordinatorState.LOADING or not self._log.is_current(context.partition):
            return
        context.leader_epoch = self._log.leader_epoch(context.partition)
        context.state = CoordinatorState.ACTIVE
        context.shard.on_loaded()
        while context.on_loaded_callbacks:
            context.on_loaded_callbacks.popleft()()
        self._stats.load_seconds.observe((self._monotonic_ns() - started_ns) / 1e9)
        if replayer.record_count:
            logger.info(
                "coordinator loaded coordinator=%s partition=%d records=%d",
                self._name,
                context.partition,
                replayer.record_count,
            )


class ShardReplayer:
    """Replays stored batches into a shard in short steps.

    Args:
        records_per_step: Length of a step. A large record counts as several, in proportion to its size.
    """

    def __init__(self, shard: Replayable, records_per_step: int) -> None:
        self._shard = shard
        self._records_per_step = records_per_step
        self._remaining_in_step = records_per_step
        self._next_offset = 0
        self.record_count = 0

    @property
    def last_offset(self) -> int:
        """The last offset of the batch that is being replayed, or -1 before the first batch."""
        return self._next_offset - 1

    def replay(self, data: bytes) -> Iterator[None]:
        """Replay consecutive complete batches, yielding after each step, even in the middle of a batch."""
        replay_record = self._shard.replay
        start = 0
        while start < len(data):
            batch = BatchView(data, start)
            start += batch.size
            # Substitutes for lost abort markers may share an offset.
            if batch.last_offset < self._next_offset - (1 if batch.attributes & CONTROL_BIT else 0):
                continue
            self._next_offset = batch.last_offset + 1
            is_transactional = batch.attributes & TRANSACTIONAL_BIT != 0
            producer_id = batch.producer_id if is_transactional else NO_PRODUCER_ID
            for record in batch.records(MAX_DECOMPRESSED_BYTES):
                key = record.key()
                if batch.attributes & CONTROL_BIT:
                    if is_transactional and key is not None and len(key) >= 4:
                        is_commit = int.from_bytes(key[2:4], "big") == ControlRecordType.COMMIT
                        self._shard.replay_end_transaction(producer_id, is_commit=is_commit)
                elif key is not None:
                    stored = CoordinatorRecord(key, record.value(), None, record.encoded_headers())
                    replay_record(stored, offset=batch.base_offset + record.offset_delta, producer_id=producer_id)
                self.record_count += 1
                self._remaining_in_step -= 1 + record.body_size // _RECORD_UNIT_BYTES
                if self._remaining_in_step <= 0:
                    self._remaining_in_step = self._records_per_step
                    yield
