"""A seeded broker simulation of scheduled topics, log directory moves and waiting consumers.

In a scheduled topic, a record is pending until the simulated clock passes its timestamp, and is then due. Consumers can
read only below the delivery watermark, which advances over due records.

Each topic is compared with a reference model, a plain list of batches. No record may become visible before it is due,
and no consumer may keep waiting while it has records to read.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Hashable
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, NamedTuple

from odradek.broker.partition.delivery import MAX_SLEEP_MS
from odradek.broker.partition.errors import LogDirOffline, PartitionOffline
from odradek.broker.partition.partition import DELETE_TO_HIGH_WATERMARK, READ_COMMITTED, READ_UNCOMMITTED, Partition
from odradek.config.views import AlterLogDirsConfig, LogConfig
from odradek.protocol.records.batch import iter_batches
from odradek.protocol.records.builder import build_batch
from odradek.protocol.records.control import build_marker
from odradek.storage.errors import LogClosed
from odradek.storage.log.append import AppendResult
from odradek.storage.producers.verification import VERIFICATION_DISABLED
from odradek.storage.types import AppendOrigin, TopicPartition
from tests.support.harnesses.log_dir_moves import LogDirMoveHarness
from tests.support.runner.waiting import settle
from tests.support.sim.faulty_fs import FaultyFS

DIRECTORIES = ("a", "b", "c")
CONFIG = LogConfig(
    segment_bytes=700,
    segment_index_bytes=1200,
    index_interval_bytes=200,
    file_delete_delay_ms=1000,
    retention_bytes=8000,
    retention_ms=-1,
    writeback_window_bytes=0,
    delivery_mode="scheduled",
)
MOVE_CONFIG = AlterLogDirsConfig(threads=1, backoff_ms=0, chunk_bytes=400)
DELAYS_MS = (-5000, -100, 0, 50, 400, 1500, 6000)
PRODUCER_ID = 7
CLOCK_JUMPS_MS = (-3_600_000, -2000, -100, 100, 2000, 3_600_000)


class AppendedBatch(NamedTuple):
    """The offsets and timestamp of an appended batch."""

    base: int
    last: int
    timestamp: int


@dataclass
class TopicModel:
    """A single-partition topic and its expected state."""

    partition: Partition
    config: LogConfig
    appended: list[AppendedBatch] = field(default_factory=list)
    releasable: int = 0  # highest permitted watermark
    released: int = 0  # highest observed watermark
    open_txn_offset: int | None = None  # first offset of the open transaction

    @property
    def name(self) -> str:
        return self.partition.tp.topic

    @property
    def end(self) -> int:
        return self.appended[-1].last + 1 if self.appended else 0

    def first_pending(self, offset: int, limit: int) -> int:
        for batch in self.appended:
            if batch.base >= offset and batch.timestamp > limit:
                return batch.base
        return self.end

    def visible_end(self, limit: int, isolation_level: int) -> int:
        """Return the offset below which a consumer may currently read."""
        delivery = self.partition.log.delivery
        end = self.end if delivery is None else self.first_pending(delivery.watermark, limit)
        is_limited_by_txn = isolation_level == READ_COMMITTED and self.open_txn_offset is not None
        return min(end, self.open_txn_offset) if is_limited_by_txn else end


class SimulatedConsumer:
    """A consumer that reads all visible records and then waits for a wakeup."""

    def __init__(self, topic: TopicModel, isolation_level: int) -> None:
        self.topic = topic
        self.isolation_level = isolation_level
        self.position = 0
        self.is_waiting = self.is_woken = False

    def wake(self, key: Hashable) -> None:
        """Record a wakeup."""
        self.is_woken = True

    def fetch(self) -> None:
        """Fetch once and check that the batches are in order and due."""
        topic, log = self.topic, self.topic.partition.log
        self._stop_waiting()
        self.position = max(self.position, log.log_start_offset)
        bound = topic.partition.visible_end_offset(topic.partition.fetch_upper_bound(self.isolation_level))
        assert bound <= topic.releasable or log.delivery is None, (bound, topic.releasable)
        try:
            result = log.read(self.position, max_bytes=1000, max_offset=bound, min_one_batch=True)
        except LogClosed:
            return  # replacing the log triggers a wakeup
        data = b"" if result.region is None else bytes(result.region.read())
        if result.region is not None:
            result.region.release()
        actual = [(header.base_offset, header.last_offset) for _, header in iter_batches(data)]
        expected = [(item.base, item.last) for item in topic.appended if item.last >= self.position]
        assert actual == expected[: len(actual)]
        if actual:
            self.position = actual[-1][1] + 1
        else:
            assert bound <= self.position
            self.is_waiting, self.is_woken = True, False
            topic.partition.waiters[self] = None

    def _stop_waiting(self) -> None:
        self.topic.partition.waiters.pop(self, None)
        self.is_waiting = False

    def has_missed_wakeup(self, limit: int) -> bool:
        """Return whether the consumer is waiting although records are available."""
        return (
            self.is_waiting
            and not self.is_woken
            and self.position < self.topic.visible_end(limit, self.isolation_level)
        )


class ScheduledBroker(LogDirMoveHarness):
    """A broker with a few scheduled topics, and the random events that act on it."""

    def __init__(self, root: Path, rng: random.Random, *, topics: int) -> None:
        self.disk_faults = FaultyFS()
        super().__init__(*(root / name for name in DIRECTORIES), config=MOVE_CONFIG, fs=self.disk_faults)
        self.rng = rng
        self.paths = [str(root / name) for name in DIRECTORIES]
        self.topics = [self._create(number) for number in range(topics)]
        self.consumers = [
            SimulatedConsumer(topic, level) for topic in self.topics for level in (READ_UNCOMMITTED, READ_COMMITTED)
        ]
        self.trace: list[str] = []

    def _create(self, number: int) -> TopicModel:
        name, path = f"t{number}", self.paths[number % len(self.paths)]
        self.logs.set_preferred_dir(TopicPartition(name, 0), path)
        config = replace(CONFIG, preallocate=self.rng.random() < 0.3)
        return TopicModel(self.host.create(name, config=config), config)

    # --- the model ---

    @property
    def due_limit_ms(self) -> int:
        """The latest timestamp that is currently due."""
        return self.clock.now_ms() - CONFIG.delivery_clock_uncertainty_ms

    def update_releasable(self) -> None:
        """Advance the model over due batches. Call before changing the clock or a config."""
        for topic in self.topics:
            log = topic.partition.log
            if not topic.config.is_scheduled:
                topic.releasable = max(topic.releasable, log.log_start_offset)
                continue
            assert log.log_start_offset <= topic.releasable, "pending records were removed"
            topic.releasable = topic.first_pending(topic.releasable, self.due_limit_ms)
            if log.delivery is not None and not log.is_closed:
                watermark = log.delivery.watermark
                assert topic.released <= watermark <= topic.releasable, (topic.released, watermark, topic.releasable)
                topic.released = watermark

    async def advance_ms(self, ms: int) -> None:
        """Advance time and run some background work."""
        self.update_releasable()
        self.host.timers.advance_ms(ms)
        await settle(self.rng.choice((1, 5, 40)))
        self.update_releasable()

    async def quiesce(self) -> None:
        """Drain background work and timers, then check that no consumer missed a wakeup."""
        for _ in range(3):
            await settle(300)
            self.update_releasable()
            self.host.timers.advance_ms(MAX_SLEEP_MS + 1)
            await self.consume()  # Fetch while the background searches for due batches are still running.
            await settle(300)
        self.update_releasable()
        stuck = [item for item in self.consumers if item.has_missed_wakeup(self.due_limit_ms)]
        assert not stuck, [(item.topic.name, item.position, item.topic.releasable) for item in stuck]

    # --- events ---

    async def append(self) -> None:
        self._append_to(self.rng.choice(self.topics))

    async def append_many(self) -> None:
        """Append so many batches that the search for due ones has to continue in the background."""
        topic = self.rng.choice(self.topics)
        for _ in range(30):
            self._append_to(topic)

    def _append_to(self, topic: TopicModel, *, is_transactional: bool = False) -> None:
        if not topic.partition.admission.has_append_capacity:
            return
        timestamp = self.clock.now_ms() + self.rng.choice(DELAYS_MS)
        rows = [(b"k", bytes(self.rng.choice((5, 60))), (), timestamp - age_ms) for age_ms in range(3)]
        del rows[self.rng.randint(1, 3) :]
        fields: dict[str, Any] = {}
        if is_transactional:
            producers = [item for item in topic.partition.log.active_producers() if item.producer_id == PRODUCER_ID]
            sequence = producers[0].last_sequence + 1 if producers else 0  # 0 if its batches were deleted
            fields = {"producer_id": PRODUCER_ID, "producer_epoch": 0, "base_sequence": sequence}
            topic.open_txn_offset = topic.end if topic.open_txn_offset is None else topic.open_txn_offset
        with topic.partition.log.transactions.use_guard(VERIFICATION_DISABLED):
            result = topic.partition.append(build_batch(rows, is_transactional=is_transactional, **fields))
        self._record_append(topic, result, timestamp)

    def _record_append(self, topic: TopicModel, result: AppendResult, timestamp: int) -> None:
        assert result.base_offset == topic.end
        topic.appended.append(AppendedBatch(result.base_offset, result.last_offset, timestamp))

    async def transact(self) -> None:
        """Append to a transaction or end it. The marker has the current timestamp and is due shortly."""
        topic = self.rng.choice(self.topics)
        if topic.open_txn_offset is None or self.rng.random() < 0.5:
            self._append_to(topic, is_transactional=True)
        else:
            self._end_transaction(topic)

    def _end_transaction(self, topic: TopicModel) -> None:
        if topic.open_txn_offset is None or not topic.partition.admission.has_append_capacity:
            return
        now_ms = self.clock.now_ms()
        fields = {"producer_id": PRODUCER_ID, "producer_epoch": 0, "coordinator_epoch": 0}
        marker = build_marker(is_abort=self.rng.random() < 0.5, timestamp=now_ms, **fields)
        self._record_append(topic, topic.partition.append(bytes(marker), origin=AppendOrigin.COORDINATOR), now_ms)
        topic.open_txn_offset = None

    async def consume(self) -> None:
        for consumer in self.consumers:
            if not consumer.is_waiting or consumer.is_woken or self.rng.random() < 0.1:
                self.update_releasable()
                consumer.fetch()

    async def wait(self) -> None:
        await self.advance_ms(self.rng.choice((1, 50, 250, 300, 1000)))

    async def yield_to_loop(self) -> None:
        await settle(self.rng.choice((1, 3, 20)))

    async def jump_clock(self) -> None:
        self.update_releasable()
        self.clock.wall_offset_ms += self.rng.choice(CLOCK_JUMPS_MS)

    async def toggle_delivery_mode(self) -> None:
        self.update_releasable()
        topic = self.rng.choice(self.topics)
        enable_scheduling = not topic.config.is_scheduled
        topic.config = replace(topic.config, delivery_mode="scheduled" if enable_scheduling else "immediate")
        self.host.configure(topic.name, topic.config)

    async def move(self) -> None:
        tp = self.rng.choice(self.topics).partition.tp
        with suppress(LogDirOffline):
            await self.moves.alter(tp, self.rng.choice(self.paths))

    async def delete_records(self) -> None:
        topic = self.rng.choice(self.topics)
        if topic.partition.admission.has_append_capacity:
            self.update_releasable()
            topic.partition.delete_records(DELETE_TO_HIGH_WATERMARK)

    async def apply_retention(self) -> None:
        partition = self.rng.choice(self.topics).partition
        while (
            partition.admission.has_append_capacity
            and (deletion := partition.log.delete_old_segments(self.clock.now_ms())) is not None
        ):
            deletion.rename()
            partition.log.complete_deletion(deletion)

    async def list_latest_offset(self) -> None:
        """Wait for the exact watermark like ListOffsets, with other events interleaved."""
        topic = self.rng.choice(self.topics)
        task = asyncio.ensure_future(topic.partition.wait_for_delivery_watermark())
        for _ in range(self.rng.choice((0, 1, 3))):
            await self.rng.choice((self.append, self.yield_to_loop, self.jump_clock))()
        await self.run_until(task.done)
        await task

    async def inject_read_errors(self) -> None:
        """Make a log temporarily unreadable. Due records must be delivered once it recovers."""
        topic = self.rng.choice(self.topics)
        partition = topic.partition
        if topic.config.preallocate or any(move.tp == partition.tp for move in self.moves.active_moves()):
            return  # a read error during a write or a move would take the directory offline
        fault = self.disk_faults.inject_fault("read", partition.log.path, ".log")
        for _ in range(self.rng.randint(1, 8)):
            await self.rng.choice(
                (self.append, self.wait, self.jump_clock, self.list_latest_offset, self.toggle_delivery_mode)
            )()
            self.update_releasable()
        self.disk_faults.faults.remove(fault)
        await self.quiesce()

    async def fail_random_directory(self) -> None:
        """Fail a directory and check that the consumers waiting on its partitions are woken."""
        self.fail(Path(self.rng.choice(self.paths)))
        await settle(50)
        for topic in list(self.topics):
            try:
                self.host.manager.get(topic.name, 0)
            except PartitionOffline:
                affected = [item for item in self.consumers if item.topic is topic]
                assert all(item.is_woken for item in affected if item.is_waiting)
                self.topics.remove(topic)
                self.consumers = [item for item in self.consumers if item.topic is not topic]

    async def finish(self) -> None:
        """Make all records due and consume them, then check that disabling scheduling stops the timer."""
        await self.run_until(lambda: not self.moves.active_moves())
        for topic in self.topics:
            self._end_transaction(topic)
            if not topic.config.is_scheduled:
                topic.config = replace(topic.config, delivery_mode="scheduled")
                self.host.configure(topic.name, topic.config)
        self.update_releasable()
        self.clock.wall_offset_ms += 1000 * 3_600_000
        await self.quiesce()
        for consumer in self.consumers:
            for _ in range(1000):
                consumer.fetch()
                if consumer.is_waiting:
                    break
            assert consumer.position == consumer.topic.end, (consumer.position, consumer.topic.end)
        for topic in self.topics:
            self.host.configure(topic.name, replace(topic.config, delivery_mode="immediate"))
        assert self.host.timers.next_in_ms is None

    async def close(self) -> None:
        await self.host.delivery_scheduler.close()
        await super().close()


Event = Callable[[ScheduledBroker], Any]
WEIGHTS: dict[Event, float] = {
    ScheduledBroker.append: 40,
    ScheduledBroker.append_many: 3,
    ScheduledBroker.transact: 12,
    ScheduledBroker.consume: 25,
    ScheduledBroker.wait: 20,
    ScheduledBroker.yield_to_loop: 10,
    ScheduledBroker.jump_clock: 3,
    ScheduledBroker.toggle_delivery_mode: 3,
    ScheduledBroker.move: 6,
    ScheduledBroker.delete_records: 2,
    ScheduledBroker.apply_retention: 3,
    ScheduledBroker.list_latest_offset: 5,
    ScheduledBroker.quiesce: 4,
    ScheduledBroker.inject_read_errors: 2,
    ScheduledBroker.fail_random_directory: 0.3,
}


async def simulate_broker(root: Path, seed: int, events: int) -> ScheduledBroker:
    """Run random events and check that the consumers reach the log end."""
    rng = random.Random(seed)
    broker = ScheduledBroker(root, rng, topics=3)
    await broker.moves.start()
    try:
        for _ in range(events):
            [event] = rng.choices([*WEIGHTS], [*WEIGHTS.values()])
            broker.trace.append(event.__name__)
            await event(broker)
            broker.update_releasable()
            if not broker.topics:
                break
        await broker.finish()
    except BaseException:
        print(f"SEED={seed} after {len(broker.trace)} events: {', '.join(broker.trace[-25:])}")
        raise
    finally:
        await broker.close()
    return broker
