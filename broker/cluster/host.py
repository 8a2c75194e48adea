"""Makes the partitions that this broker leads in the metadata owned and served, and releases all others.

    ACQUIRING -> OPENING -> SERVING <-> DRAINING -> RELEASING
                    |-> OFFLINE ------------------------^
                    `-----------------------------------^

`_reconcile` compares a partition's state with the current image, after every change of either. Tasks do the slow steps
for many partitions at a time, and skip those whose state has changed while they were waiting. A partition name has one
`_Slot` at a time, so the log of a recreated topic or a returning partition is created only after the old one is gone.

The partitions of a deleted topic that is retained are drained like demoted ones, so that the catalog has their records.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from enum import Enum, auto
from functools import partial
from typing import Final, NamedTuple

from odradek.broker.cluster.catalog.hydration import DamagedSegment, is_hydrated_before_serving
from odradek.broker.cluster.catalog.offloaded_state import restore_log
from odradek.broker.cluster.catalog.offloader import Offloader
from odradek.broker.cluster.context import ClusterContext, OwnedPartition
from odradek.broker.cluster.database import StoredPartition
from odradek.broker.cluster.open_queue import IDLE_RANK, NAMED_RANK, OpenQueue, rank_waiting_request
from odradek.broker.cluster.rejected_batches import PartitionRef, RejectedBatches
from odradek.broker.cluster.wal.log import WriteAheadLog
from odradek.broker.cluster.wal.reader import CorruptWal, find_idle_partitions
from odradek.broker.cluster.wal.replay import Replay, replay_wals
from odradek.broker.metadata.image import NO_LEADER, MetadataDelta, MetadataImage
from odradek.broker.metadata.topic_names import INTERNAL_TOPICS
from odradek.broker.partition.errors import NotLeader, PartitionError, PartitionOpening, UnknownPartition
from odradek.broker.partition.manager import PartitionManager, to_timeout_s
from odradek.broker.partition.partition import Partition
from odradek.broker.partition.undeletion import complete_undeletion
from odradek.broker.remote.stats import RemoteStats
from odradek.broker.runtime.backoff import Backoff
from odradek.broker.runtime.executors import Pool
from odradek.broker.runtime.instruments import Histogram
from odradek.broker.runtime.slicing import sliced
from odradek.broker.runtime.timeouts import timeout
from odradek.protocol.records.batch import BatchHeader
from odradek.storage.dirs.creation import NewLog
from odradek.storage.dirs.manager import LogManager
from odradek.storage.errors import CorruptRecord, StorageError, StorageFailure
from odradek.storage.log.partition_log import PartitionLog
from odradek.storage.remote.metadata import RemoteSegment, TopicIdPartition
from odradek.storage.segment.names import COORDINATOR_TOPICS, MAX_TOPIC_LENGTH
from odradek.storage.types import TopicPartition

logger: Final = logging.getLogger(__name__)

POLL_INTERVAL_S: Final = 0.2
"""The interval of attempts to acquire partitions without a notification, and of checks of the lease."""
MAINTENANCE_POLL_INTERVAL_S: Final = 0.02
RETRY_DELAY_S: Final = 2.0
"""A partition that found no available disk is offline for this long."""
MAX_RETRY_DELAY_S: Final = 120.0
"""After any other failure, such as a missing object or an invalid topic config, the delay doubles up to this."""
MAX_REQUEST_DELAY_S: Final = 10.0
"""A partition that takes longer to open delays no more requests, because each one blocks its connection."""
MAX_OPENING_S: Final = 10.0
"""A partition that takes longer to open is reported as offline."""
OFFLINE_KINDS: Final = ("open_failed", "not_released", "loading")
PARTITIONS_PER_STEP: Final = 100


class OfflineReason(NamedTuple):
    """Why a leader does not serve a partition. `kind` is one of OFFLINE_KINDS."""

    kind: str
    message: str


class _State(Enum):
    ACQUIRING = auto()  # the previous owner has not released it yet
    OPENING = auto()
    OFFLINE = auto()  # owned, but it could not be opened; its source WALs are kept
    SERVING = auto()
    DRAINING = auto()  # demoted, and waiting for its offload
    RELEASING = auto()


class _Slot:
    """One period in which this broker owns a partition, or tries to."""

    __slots__ = ("id", "owned", "rank", "state", "task", "tp")

    def __init__(self, partition_id: TopicIdPartition) -> None:
        self.id = partition_id
        self.tp = TopicPartition(partition_id.topic, partition_id.partition)
        self.state = _State.ACQUIRING
        self.rank = IDLE_RANK  # the lowest that a request has given it while it was being opened
        self.owned: OwnedPartition | None = None  # set after the replay
        self.task: asyncio.Task[None] | None = None  # creates or prepares the log, which must outlive it


class _Opening(NamedTuple):
    """A partition that this broker leads but does not serve yet."""

    ended: asyncio.Future[None]
    elected_s: float


class ClusterHosting:
    """Opens and releases partitions. Implements `PartitionHosting`.

    Args:
        context: The shared state, whose `owned` and `watched` it maintains.
        prepare_log: Awaited before a replayed partition is served. Cancelled if that is no longer necessary.
        check_release: Awaited after demoted partitions are offloaded, and before they are released.
        stop_maintenance: Stops the background work on a log, and returns whether it has ended.
        refresh_metadata: Catches up with the metadata, within a short time limit.
        remote_stats: Its `damaged_segments` include those that keep a partition offline.
        max_rejected_producers: Limits what `on_produce_rejected` remembers.

    Attributes:
        failover_seconds: The time from election to service of the partitions that were replayed from other WALs.
        open_seconds: The same for the other partitions.
    """

    def __init__(
        self,
        context: ClusterContext,
        *,
        partitions: PartitionManager,
        logs: LogManager,
        wal: WriteAheadLog,
        offloader: Offloader,
        prepare_log: Callable[[OwnedPartition], Awaitable[None]],
        check_release: Callable[[Collection[OwnedPartition]], Awaitable[None]],
        stop_maintenance: Callable[[TopicPartition], bool],
        refresh_metadata: Callable[[], Awaitable[None]],
        remote_stats: RemoteStats,
        max_rejected_producers: int,
    ) -> None:
        self._context = context
        self._partitions = partitions
        self._logs = logs
        self._wal = wal
        self._offloader = offloader
        self._prepare_log = prepare_log
        self._check_release = check_release
        self._stop_maintenance = stop_maintenance
        self._refresh_metadata = refresh_metadata
        self._remote_stats = remote_stats
        self._loop = asyncio.get_running_loop()
        self._node_id = context.writer.node_id
        self._slots: dict[TopicPartition, _Slot] = {}
        self._acquiring: dict[_Slot, None] = {}
        self._queued: OpenQueue[_Slot] = OpenQueue()  # OPENING, with nothing to replay and no log yet
        self._step_started_s: float | None = None  # while partitions from the queue are being opened
        self._has_queued = asyncio.Event()
        self._openings: dict[TopicPartition, _Opening] = {}
        self._started_s: dict[TopicPartition, float] = {}  # of the openings that are not queued, oldest first
        self._rejections = RejectedBatches(max_rejected_producers)
        self._backoffs: dict[TopicPartition, Backoff] = {}  # of the partitions that have failed to open
        self._damaged_segments: dict[TopicPartition, RemoteSegment] = {}  # those that keep a partition offline
        self._open_errors: dict[TopicPartition, OfflineReason] = {}  # kept during retries
        self._demoted_s: dict[_Slot, float] = {}  # of the DRAINING slots
        self._should_acquire = asyncio.Event()
        self._has_no_slots = asyncio.Event()
        self._tasks = context.tasks.create_child()
        self._creations = context.tasks.create_child()  # never cancelled, because their threads would continue
        self._is_closed = False
        self.failover_seconds = Histogram()
        self.open_seconds = Histogram()

    def count_by_state(self) -> dict[str, int]:
        """Return the number of partitions that are opening, serving, offline and releasing."""
        counts = Counter(slot.state for slot in self._slots.values())
        return {
            "opening": counts[_State.ACQUIRING] + counts[_State.OPENING],
            "serving": counts[_State.SERVING],
            "offline": counts[_State.OFFLINE],
            "releasing": counts[_State.DRAINING] + counts[_State.RELEASING],
        }

    def find_offline(self) -> dict[TopicPartition, OfflineReason]:
        """Return the partitions that this broker leads, and that have failed to open or take too long.

        Partitions in the queue are omitted. If the queue is stuck, those at its front are reported.
        """
        error = self._context.database.catalog_connection.last_error
        not_released = OfflineReason("not_released", error or "the previous leader has not released it")
        loading = OfflineReason("loading", error or self._remote_stats.store_error or "its records are still loading")
        offline, limit_s = {}, self._loop.time() - MAX_OPENING_S
        for tp, started_s in self._started_s.items():
            if started_s > limit_s:
                break
            offline[tp] = not_released if self._slots.get(tp) in self._acquiring else loading
        return offline | self._open_errors

    def list_draining(self, min_age_s: float) -> list[TopicIdPartition]:
        """Return the partitions that were demoted at least `min_age_s` ago, and still wait for their offload."""
        limit_s = self._loop.time() - min_age_s
        draining = [slot.id for slot, demoted_s in self._demoted_s.items() if demoted_s <= limit_s]
        return [each for each in draining if _exists(each, self._context.image())]

    def start(self) -> None:
        """Start acquiring partitions. The first image must have been published."""
        self._context.database.notification_listeners.append(self._should_acquire.set)
        self._tasks.spawn("acquire", self._acquire_forever())
        self._tasks.spawn("open idle", self._open_queued_forever())
        self._tasks.spawn("lease", self._watch_lease())

    async def wait_until_released(self) -> None:
        """Wait until this broker neither leads nor owns a partition."""
        while self._slots:
            self._has_no_slots.clear()
            await self._has_no_slots.wait()

    async def close(self) -> None:
        """Stop without releasing anything, and end the delays of requests. The writer must have ended."""
        self._is_closed = True
        for tp in tuple(self._openings):
            self._end_opening(tp)
        await self._tasks.close()
        await self._creations.join()

    def on_metadata_update(self, delta: MetadataDelta, image: MetadataImage) -> None:
        """Stop serving the partitions that were demoted or deleted, and start opening the new ones."""
        entries = (*delta.deleted_partitions, *delta.created_partitions, *delta.changed_partitions)
        self._reconcile(entry.topic_partition for entry in entries)
        if erased_ids := image.find_erased_ids(delta):
            self._reconcile([slot.tp for slot in self._demoted_s if slot.id.topic_id in erased_ids])
        for topic in delta.deleted_topics:
            self._partitions.topic_stats.remove_topic(topic.name)
            self._remote_stats.remove_topic(topic.name)
        list(self._partitions.reconfigure_in_steps(delta, image))
        for topic in self._partitions.topics_to_reconfigure(delta, image):
            for index in range(len(topic.partitions)):
                if owned := self._context.owned.get(TopicIdPartition(topic.topic_id, topic.name, index)):
                    self._context.watch_if_needed(owned)
        self._should_acquire.set()  # the last attempt may have failed because its image was outdated

    # --- requests ---

    def has_lease(self) -> bool:
        """See `PartitionHosting`."""
        return not self._is_closed and self._context.writer.has_lease()

    def explain_absence(self, topic: str, index: int) -> PartitionError:
        """See `PartitionHosting`. A partition that is being opened overtakes the idle ones."""
        partition = self._context.image().partition(TopicPartition(topic, index))
        if partition is None:
            return UnknownPartition(f"This cluster has no partition {topic[:255]}-{index}.")
        if (opening := self._prioritize(TopicPartition(topic, index), NAMED_RANK)) is not None:
            return PartitionOpening(partition.leader, partition.leader_epoch, opening.ended)
        return NotLeader(partition.leader, partition.leader_epoch)

    def will_reopen(self, tp: TopicPartition) -> bool:
        """Return True, because every failure to open a partition is retried."""
        return True

    async def wait_until_open(self, partitions: Iterable[tuple[str, int]], timeout_ms: int) -> None:
        """See `PartitionHosting`."""
        if missing := [tp for tp in partitions if self._partitions.find(tp) is None]:
            await self.wait_for_missing(missing, to_timeout_s(timeout_ms))

    async def wait_for_missing(self, refs: Sequence[PartitionRef], timeout_s: float) -> None:
        """Catch up with the metadata unless all these partitions are being opened, and wait for those that are."""
        deadline_s = self._loop.time() + timeout_s
        if any(self._resolve(ref) not in self._openings for ref in refs):
            await self._refresh_metadata()
        rank, waits = rank_waiting_request(len(refs)), []
        for ref in refs:
            if (opening := self._prioritize(tp := self._resolve(ref), rank)) is not None:
                # A queued partition delays requests unless the queue is stuck.
                started_s = self._started_s.get(tp, self._step_started_s)
                waits.append((opening.ended, self._loop.time() if started_s is None else started_s))
        for ended, started_s in waits:
            remaining_s = min(deadline_s, started_s + MAX_REQUEST_DELAY_S) - self._loop.time()
            if remaining_s > 0 and not ended.done():
                await asyncio.wait([ended], timeout=remaining_s)

    def on_produce_rejected(self, ref: PartitionRef, header: BatchHeader, principal: str) -> None:
        """Keep a new producer's later batches from overtaking this one, in case the partition is opened in between."""
        if len(ref[0]) > MAX_TOPIC_LENGTH:  # no topic can have this name, and it may take 32 KiB
            return
        partition = self._partitions.find(self._resolve(ref))
        self._rejections.add(ref, header, self._loop.time(), is_served=partition is not None)
        if partition is not None:
            self._partitions.budget.on_append_failed(partition.log, header, principal)

    def follows_rejected_batch(self, ref: PartitionRef, header: BatchHeader) -> bool:
        """Return whether this batch directly follows its producer's last rejected batch."""
        return self._rejections.is_successor(ref, header)

    async def advance_log_starts(self, offsets: Mapping[Partition, int], timeout_s: float) -> Collection[Partition]:
        """Commit the offsets to the database before applying them. See `PartitionHosting`."""
        offsets, advanced = dict(offsets), list[Partition]()  # the commit may outlive the call

        async def commit() -> None:
            # Catalog operations run in the order of the calls, so no release can get between this check and the commit.
            owned = {
                slot.id: slot.owned
                for partition in offsets
                if (slot := self._slots.get(partition.tp)) and slot.state is _State.SERVING
                if slot.owned is not None and slot.owned.partition is partition
            }
            await self._context.database.advance_log_starts({key: offsets[o.partition] for key, o in owned.items()})
            for each in owned.values():
                offset = offsets[each.partition]
                each.remote.remove_before(offset)
                if not each.partition.log.is_closed:
                    each.partition.increment_log_start_offset(offset)
                advanced.append(each.partition)

        if not self._is_closed:
            await asyncio.wait([self._tasks.spawn("log start", commit())], timeout=timeout_s)
        return tuple(advanced)

    def release_offline(self, partition: TopicIdPartition) -> bool:
        """Release a partition if it is offline, and try to open it again without delay. Return whether it was."""
        slot = self._slots.get(TopicPartition(partition.topic, partition.partition))
        if slot is None or slot.id != partition or slot.state is not _State.OFFLINE:
            return False
        self._tasks.spawn("retry", self._retry_later(slot, 0))
        return True

    def _prioritize(self, tp: TopicPartition, rank: int) -> _Opening | None:
        """If a partition is being opened, let it overtake those with a higher rank, and return its opening."""
        if tp in self._openings and (slot := self._slots.get(tp)) is not None and rank < slot.rank:
            slot.rank = rank
            if slot in self._queued:
                self._queued.put(slot, rank)
        return self._openings.get(tp)

    def _resolve(self, ref: PartitionRef) -> TopicPartition:
        topic, index = ref
        if isinstance(topic, str):
            return TopicPartition(topic, index)
        topic_image = self._context.image().topics_by_id.get(topic)
        return TopicPartition("" if topic_image is None else topic_image.name, index)

    async def _watch_lease(self) -> None:
        """Retry idle fetches when the lease ends, so that consumers look for another leader, and when it returns."""
        had_lease = True
        while True:
            await asyncio.sleep(POLL_INTERVAL_S)
            self._rejections.expire(self._loop.time())
            if self.has_lease() != had_lease:
                had_lease = not had_lease
                async for partition in sliced(tuple(self._partitions)):
                    partition.wake_waiters()

    # --- state changes ---

    def _reconcile(self, partitions: Iterable[TopicPartition]) -> None:
        """Start whatever makes the partitions match the current image."""
        if self._is_closed:
            return
        image = self._context.image()
        batches: defaultdict[tuple[_State, bool, bool, bool], list[_Slot]] = defaultdict(list)
        for tp in partitions:
            partition_image, slot = image.partition(tp), self._slots.get(tp)
            wanted_id = None
            if partition_image is not None and partition_image.leader == self._node_id:
                wanted_id = TopicIdPartition(image.topics_by_name[tp.topic].topic_id, *tp)
            if slot is not None and slot.id != wanted_id:
                if slot.state is _State.ACQUIRING:
                    self._remove(slot)
                    slot = None
                elif self._stop_serving(slot, image):
                    is_checked = slot.owned is not None and is_hydrated_before_serving(slot.owned)
                    # Partitions that are released together wait for the slowest of them.
                    batches[slot.state, _needs_object_store(slot), is_checked, tp.topic in COORDINATOR_TOPICS].append(
                        slot
                    )
            if wanted_id is None:
                self._forget_failures(tp)
                self._end_opening(tp)
            elif slot is not None and slot.id == wanted_id and slot.state in (_State.SERVING, _State.DRAINING):
                self._serve(slot)
            elif slot is None or slot.state is not _State.OFFLINE:
                if tp not in self._openings:
                    self._openings[tp] = _Opening(self._loop.create_future(), self._loop.time())
                if slot not in self._queued:
                    self._started_s.setdefault(tp, self._loop.time())
                if slot is None:
                    slot = self._slots[tp] = _Slot(wanted_id)
                    self._acquiring[slot] = None
                    self._should_acquire.set()
        for (state, *_), slots in batches.items():
            self._tasks.spawn("release", self._drain(slots) if state is _State.DRAINING else self._release(slots))

    def _serve(self, slot: _Slot) -> None:
        """Serve an open partition in the current leader epoch."""
        assert slot.owned is not None
        image, partition = self._context.image(), slot.owned.partition
        epoch = image.topics_by_id[slot.id.topic_id].partitions[slot.id.partition].leader_epoch
        if slot.state is not _State.SERVING:
            slot.state = _State.SERVING
            self._demoted_s.pop(slot, None)
            self._forget_failures(slot.tp)
            partition.reconfigure(self._partitions.get_log_config(slot.tp.topic, image))
            self._context.watch_if_needed(slot.owned)
            self._partitions.add(partition)
            for ref in (slot.tp, (slot.id.topic_id, slot.id.partition)):
                for header in self._rejections.take_first(ref, self._loop.time()):
                    partition.log.on_append_failed(header)
            self._end_opening(slot.tp)
        if (partition.leader_id, partition.leader_epoch) != (self._node_id, epoch):
            partition.update_leader_and_isr(self._node_id, epoch, (self._node_id,), 1)
            complete_undeletion(partition, image)

    def _stop_serving(self, slot: _Slot, image: MetadataImage) -> bool:
        """Handle a demotion or deletion. Return whether the state has changed to DRAINING or RELEASING."""
        has_data = image.has_data(slot.id.topic_id)
        if slot.state is _State.RELEASING or (slot.state is _State.DRAINING and has_data):
            return False
        if slot.state is _State.SERVING and has_data:
            assert slot.owned is not None
            slot.state, partition = _State.DRAINING, slot.owned.partition
            self._demoted_s[slot] = self._loop.time()
            self._partitions.remove(slot.tp)
            if _exists(slot.id, image) and (successor := image.partition(slot.tp)) is not None:
                partition.update_leader_and_isr(successor.leader, successor.leader_epoch, (), 1)
            else:
                partition.update_leader_and_isr(NO_LEADER, partition.leader_epoch, (), 1)
        else:
            self._begin_release(slot)
        return True

    def _begin_release(self, slot: _Slot) -> None:
        """Stop using a partition that was deleted, was never served, or is offloaded."""
        slot.state = _State.RELEASING
        self._queued.discard(slot)
        self._demoted_s.pop(slot, None)
        self._partitions.remove(slot.tp)
        self._context.owned.pop(slot.id, None)
        self._context.watched.pop(slot.id, None)
        if slot.task is not None and slot.task not in self._creations:
            slot.task.cancel()
        if slot.owned is not None:
            partition = slot.owned.partition
            partition.is_deleted = not _exists(slot.id, self._context.image())
            if partition.is_deleted:
                partition.close(UnknownPartition(f"Topic {slot.tp.topic} was deleted."))
            else:
                partition.close(NotLeader(NO_LEADER, partition.leader_epoch))
            self._wal.detach(partition)

    def _take_offline(self, slot: _Slot, failure: Exception) -> None:
        """Take a partition offline after it has failed to open, and schedule a retry."""
        if slot.state is not _State.OPENING:
            return
        slot.state = _State.OFFLINE
        self._partitions.mark_offline(slot.tp)
        self._end_opening(slot.tp)
        self._forget_damage(slot.tp)
        reason = str(failure)
        if isinstance(failure, DamagedSegment):
            segment = self._damaged_segments[slot.tp] = failure.segment
            self._remote_stats.damaged_segments[segment.partition, segment.base_offset] = reason
        if isinstance(failure, DamagedSegment | CorruptWal):
            reason += "; put the object back, or run `odradek cluster repair`"
        self._open_errors[slot.tp] = OfflineReason("open_failed", reason)
        if isinstance(failure, StorageFailure) and failure.is_transient:
            logger.warning("partition waits for an available log directory partition=%s reason=%s", slot.tp, failure)
            self._tasks.spawn("retry", self._retry_later(slot, RETRY_DELAY_S))
            return
        backoff = self._backoffs.setdefault(slot.tp, Backoff(RETRY_DELAY_S, MAX_RETRY_DELAY_S))
        level = logging.WARNING if backoff.failure_count else logging.ERROR
        delay_s = backoff.next_delay_s()
        logger.log(level, "partition offline partition=%s retry_ms=%d reason=%s", slot.tp, delay_s * 1000, reason)
        self._tasks.spawn("retry", self._retry_later(slot, delay_s))
        if isinstance(failure, StorageFailure):
            self._partitions.handle_storage_failure(failure)

    def _forget_failures(self, tp: TopicPartition) -> None:
        self._backoffs.pop(tp, None)
        self._open_errors.pop(tp, None)
        self._forget_damage(tp)

    def _forget_damage(self, tp: TopicPartition) -> None:
        if (segment := self._damaged_segments.pop(tp, None)) is not None:
            self._remote_stats.damaged_segments.pop((segment.partition, segment.base_offset), None)

    async def _retry_later(self, slot: _Slot, delay_s: float) -> None:
        await asyncio.sleep(delay_s)
        if slot.state is _State.OFFLINE:
            self._begin_release(slot)
            self._reconcile([slot.tp])
            await self._release([slot])

    def _end_opening(self, tp: TopicPartition) -> None:
        self._started_s.pop(tp, None)
        if (opening := self._openings.pop(tp, None)) is not None:
            opening.ended.set_result(None)

    def _remove(self, slot: _Slot) -> None:
        del self._slots[slot.tp]
        self._acquiring.pop(slot, None)
        if not self._slots:
            self._has_no_slots.set()

    # --- opening ---

    async def _acquire_forever(self) -> None:
        while True:
            self._should_acquire.clear()
            if self._acquiring:
                await self._acquire()
            with suppress(TimeoutError):
                async with timeout(POLL_INTERVAL_S if self._acquiring else None):
                    await self._should_acquire.wait()

    async def _acquire(self) -> None:
        image = self._context.image()
        # The database does not know names, so an undeleted partition must first be released under its old one.
        renamed = {
            (slot.id.topic_id, slot.id.partition)
            for slot in (self._slots.values() if image.retained_topics else ())
            if not _exists(slot.id, image)
        }
        epochs = {
            slot.id: image.topics_by_id[slot.id.topic_id].partitions[slot.id.partition].leader_epoch
            for slot in self._acquiring
            if (slot.id.topic_id, slot.id.partition) not in renamed
        }
        internal: list[_Slot] = []
        others: list[_Slot] = []
        demoted: list[TopicPartition] = []
        deleted: list[TopicIdPartition] = []
        for partition_id in await self._context.database.acquire_partitions(epochs, image.end_offset):
            if not _exists(partition_id, self._context.image()):
                deleted.append(partition_id)
                continue
            slot = _Slot(partition_id)
            if slot.tp not in self._slots:
                demoted.append(slot.tp)
            slot = self._slots.setdefault(slot.tp, slot)
            slot.state = _State.OPENING
            self._acquiring.pop(slot, None)
            (internal if slot.tp.topic in INTERNAL_TOPICS else others).append(slot)
        self._reconcile(demoted)
        # Internal partitions have their own scan of the WALs, which is short and needs no objects.
        if internal:
            self._tasks.spawn("open", self._open(internal))
        if others:
            self._tasks.spawn("open", self._open_active_first(others))
        if deleted:  # an undeletion may assign them to another broker
            await self._context.database.release_partitions(dict.fromkeys(deleted, 0))

    async def _open_active_first(self, slots: list[_Slot]) -> None:
        """Open the partitions that have records to replay. If there are many others, queue those."""
        if len(slots) > PARTITIONS_PER_STEP:
            idle = await find_idle_partitions(self._context, [slot.id for slot in slots])
            for slot in slots:
                if slot.id in idle and slot.state is _State.OPENING:
                    self._queued.put(slot, slot.rank)
                    self._started_s.pop(slot.tp, None)
            self._has_queued.set()
            slots = [slot for slot in slots if slot.id not in idle]
        await self._open(slots)

    async def _open_queued_forever(self) -> None:
        while True:
            await self._has_queued.wait()
            while step := self._queued.take(PARTITIONS_PER_STEP):
                self._step_started_s = now_s = self._loop.time()
                self._started_s.update((slot.tp, now_s) for slot in step)
                await self._open_step(step, None)
            self._step_started_s = None
            self._has_queued.clear()

    async def _open(self, slots: list[_Slot]) -> None:
        replays: list[Replay] = []
        for start in range(0, len(slots), PARTITIONS_PER_STEP):
            await self._open_step(slots[start : start + PARTITIONS_PER_STEP], replays)
        await replay_wals(self._context, replays)

    async def _open_step(self, step: list[_Slot], replays: list[Replay] | None) -> None:
        stored = await self._context.database.load_partitions([slot.id for slot in step])
        # A partition without a row was deleted, as an image will soon show.
        step = [slot for slot in step if slot.state is _State.OPENING and slot.id in stored]
        creation = self._creations.spawn("create logs", self._create_logs(step, stored, replays))
        for slot in step:
            slot.task = creation
        await asyncio.wait([creation])

    async def _create_logs(
        self, slots: list[_Slot], stored: Mapping[TopicIdPartition, StoredPartition], replays: list[Replay] | None
    ) -> None:
        """Create logs at their offloaded offsets. Add those with source WALs to `replays`, and finish the others.

        `replays` is None if the source WALs are known to have no records of these partitions.
        """
        image = self._context.image()
        configs = {name: self._partitions.get_log_config(name, image) for name in {slot.tp.topic for slot in slots}}
        new_logs = [
            NewLog(
                slot.tp,
                slot.id.topic_id,
                configs[slot.tp.topic],
                initialize=partial(restore_log, stored=stored[slot.id]),
                start_offset=stored[slot.id].offloaded_offset,
            )
            for slot in slots
        ]
        result = await self._context.executors.run(Pool.METADATA, self._logs.plan_creation(new_logs).run)
        errors = self._logs.finish_creation(result)
        for failure in result.dir_failures.values():
            self._partitions.handle_storage_failure(failure)
        async for slot in sliced(slots):
            if slot.tp in errors:
                self._take_offline(slot, errors[slot.tp])
                continue
            log, _ = result.logs[slot.tp]
            sources = [writer for writer in stored[slot.id].source_writers if writer != self._context.writer.id]
            on_done = partial(self._on_replayed, slot, log, stored[slot.id], has_other_sources=bool(sources))
            if sources and replays is not None:
                replays.append(Replay((slot.id.topic_id, slot.id.partition), log, sources, on_done))
            else:
                on_done(None)

    def _on_replayed(
        self,
        slot: _Slot,
        log: PartitionLog,
        stored: StoredPartition,
        failure: Exception | None,
        *,
        has_other_sources: bool,
    ) -> None:
        if failure is None and log.log_end_offset < stored.log_start_offset:
            failure = CorruptRecord(f"the records end at offset {log.log_end_offset}, below the log start offset")
        if failure is not None:
            self._take_offline(slot, failure)
        elif slot.state is _State.OPENING and not self._is_closed:
            assert log.remote is not None
            log.advance_high_watermark(log.log_end_offset)
            log.increment_log_start_offset(stored.log_start_offset)
            partition = self._partitions.create_partition(log)
            slot.owned = OwnedPartition(slot.id, partition, log.remote, stored.offloaded_offset, has_other_sources)
            slot.task = self._tasks.spawn("prepare", self._prepare_and_serve(slot, slot.owned))

    async def _prepare_and_serve(self, slot: _Slot, owned: OwnedPartition) -> None:
        try:
            config = None
            while config != (config := self._partitions.get_log_config(slot.tp.topic, self._context.image())):
                owned.partition.reconfigure(config)
                await self._prepare_log(owned)
        except StorageError as failure:
            self._take_offline(slot, failure)
        if slot.state is _State.OPENING:
            slot.task = None
            self._wal.attach(slot.id, owned.partition)
            self._context.owned[slot.id] = owned
            if (opening := self._openings.get(slot.tp)) is not None:
                histogram = self.failover_seconds if owned.has_other_sources else self.open_seconds
                histogram.observe(self._loop.time() - opening.elected_s)
            self._serve(slot)
            if owned.has_other_sources and not self._queued:  # each offload scans all partitions
                self._offloader.request()

    # --- releasing ---

    async def _drain(self, slots: list[_Slot]) -> None:
        """Offload demoted partitions, which includes waiting for their commits, and release them."""
        draining = {slot: slot.owned for slot in slots if slot.owned is not None}
        await self._offloader.offload(draining.values())  # first, because it may link WAL objects without reading them
        await self._check_release(draining.values())
        # A partition that was served again meanwhile, and has new records, is left to the task of its next demotion.
        drained = [slot for slot in slots if slot.state is _State.DRAINING and not _needs_object_store(slot)]
        for slot in drained:
            self._begin_release(slot)
        await self._release(drained)

    async def _release(self, slots: list[_Slot]) -> None:
        if tasks := {slot.task for slot in slots if slot.task is not None}:
            await asyncio.wait(tasks)
        has_data = self._context.image().has_data  # garbage collection deletes the rows of the other topics
        end_offsets = {slot.id: _get_own_end_offset(slot) for slot in slots if has_data(slot.id.topic_id)}
        if end_offsets:
            await self._context.database.release_partitions(end_offsets)
        # The next log has the same path, so background work on this one must not outlive it.
        while slots := [slot async for slot in sliced(slots) if not self._try_delete_log(slot)]:  # noqa: ASYNC110
            await asyncio.sleep(MAINTENANCE_POLL_INTERVAL_S)

    def _try_delete_log(self, slot: _Slot) -> bool:
        if not self._stop_maintenance(slot.tp):
            return False
        try:
            self._logs.delete(slot.tp)
        except StorageFailure as failure:
            logger.error("cannot delete a log partition=%s reason=%s", slot.tp, failure)
            self._partitions.handle_storage_failure(failure)
        slot.task = None
        self._remove(slot)
        self._reconcile([slot.tp])
        return True


def _exists(partition_id: TopicIdPartition, image: MetadataImage) -> bool:
    """Return False if a partition's topic has been deleted, or undeleted under another name."""
    topic = image.topics_by_id.get(partition_id.topic_id)
    return topic is not None and topic.name == partition_id.topic


def _get_own_end_offset(slot: _Slot) -> int:
    """Return the log end offset if this writer may have appended records, and otherwise 0."""
    owned = slot.owned
    if owned is None or owned.partition.leader_epoch < 0:  # `_serve` sets its first epoch
        return 0
    return owned.partition.log.log_end_offset


def _needs_object_store(slot: _Slot) -> bool:
    """Return whether a partition has been served and has records above its offloaded offset."""
    return slot.owned is not None and _get_own_end_offset(slot) > slot.owned.offloaded_offset
