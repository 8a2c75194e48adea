"""Assigns the mirrored partitions that this broker leads to fetch loops, and stores incidents and reservations."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from functools import partial
from itertools import groupby

from odradek.broker.client.errors import ClientError
from odradek.broker.mirror.context import MirrorContext
from odradek.broker.mirror.fetch_limits import FetchLimits
from odradek.broker.mirror.fetch_loop import FetchLoop
from odradek.broker.mirror.leader_endpoint import FetchRoute
from odradek.broker.mirror.leaders import SourceLeaders
from odradek.broker.mirror.log import ReservationNeeded
from odradek.broker.mirror.model import Gap, MirrorState, MirrorTopic
from odradek.broker.mirror.partition import Divergence, MirrorPartition
from odradek.broker.mirror.records import PROMOTED_STATES, plan_incidents, plan_reservation
from odradek.broker.mirror.source import SourceCluster
from odradek.broker.partition.partition import Partition
from odradek.broker.runtime.backoff import Backoff
from odradek.broker.runtime.errors import BrokerStopping, exc_info_if_unexpected
from odradek.broker.runtime.slicing import TimeSlice, iter_snapshot, sliced
from odradek.broker.runtime.tasks import TaskOwner
from odradek.broker.runtime.timeouts import loop_time_s, timeout
from odradek.config.mirror import MirrorConfig
from odradek.protocol.errors import KafkaError
from odradek.protocol.messages.describe_mirrors import MirrorPartitionStatus
from odradek.storage.env.log_rate_limiter import LogRateLimiter

logger = logging.getLogger(__name__)

LOG_INTERVAL_S = 30.0
MIN_JOB_INTERVAL_S = 0.05
MAX_JOB_INTERVAL_S = 1.0
METADATA_MAX_AGE_S = 5.0
"""Bounds the time for which a silent broker is fetched from after it has lost its leadership."""


class MirrorFetcher:
    """Copies the records of one mirror to this broker. Must be created on the running event loop.

    Attributes:
        copied_bytes: The size of all appended batches.
    """

    def __init__(
        self, context: MirrorContext, name: str, source: SourceCluster, config: MirrorConfig, tasks: TaskOwner
    ) -> None:
        self._name = name
        self.source = source
        self.limits = FetchLimits(config.max_bytes_per_second)
        self._controller = context.controller
        self._hosted = context.partitions
        self.logs = context.logs
        self._remote_reader = context.remote_reader
        self.tasks = tasks.create_child()
        self.clock = context.clock
        self._node_id = context.node_id
        self.copied_bytes = 0
        self._topics: Mapping[str, MirrorTopic] = {}
        self._partitions: dict[tuple[str, int], MirrorPartition] = {}
        self._loops: dict[FetchRoute, FetchLoop] = {}
        self._assignments: dict[MirrorPartition, FetchLoop] = {}
        self._reservations: dict[MirrorPartition, ReservationNeeded] = {}
        self._next_refresh_s = 0.0
        self._log_limiter = LogRateLimiter(LOG_INTERVAL_S)
        # Separate tasks, because the source, the controller and a disk can each be silent.
        self._needs_assignment = self._start_job("mirror-assign", self._assign_partitions)
        self._needs_reservation = self._start_job("mirror-reserve", self._store_reservations)
        self._has_incidents = self._start_job("mirror-incidents", self._store_incidents)
        self._start_job("mirror-log-starts", self._follow_log_starts)

    def update(self, topics: Mapping[str, MirrorTopic]) -> None:
        """Apply a metadata change. From now on, nothing is appended to a topic that is not copying."""
        self._topics = topics
        self._needs_assignment.set()

    def reconfigure(self, source: SourceCluster, config: MirrorConfig) -> None:
        """Reconnect with new settings."""
        self.source, self.limits = source, FetchLimits(config.max_bytes_per_second)
        for partition in list(self._assignments):
            self.release(partition)
        self._stop_empty_loops()

    def status(self, topic: MirrorTopic, partition: Partition) -> MirrorPartitionStatus:
        """Return the progress of a partition that this broker leads, with its last known lag."""
        status = MirrorPartitionStatus(
            topic=topic.name,
            partition=partition.tp.partition,
            state=topic.state.value,
            end_offset=partition.log.high_watermark,
            warning=topic.warning,
        )
        known = self._partitions.get(partition.tp)
        if known is not None and known.topic.topic_id == topic.topic_id:
            status.source_end_offset, status.lag_ms = known.source_end_offset, round(known.measure_lag_s() * 1000)
            if known.source_end_offset >= 0:
                copied_offset = min(status.end_offset, known.final_end_offset)
                status.lag_records = max(0, known.source_end_offset - max(copied_offset, known.start_offset))
            if topic.state.is_copying:
                status.error = known.error
            if topic.state is MirrorState.DRAINING and not (known.is_verified and known.local is partition):
                status.error = known.error or "The copy has not been compared with the source yet."
            if topic.state.is_copying and known.is_source_deleted:
                status.state, status.error = MirrorState.SOURCE_DELETED.value, ""
                status.lag_records = status.lag_ms = 0
        if (failure := topic.failures.get(status.partition)) is not None:
            status.error = failure.message
            if topic.state not in PROMOTED_STATES:
                status.state = MirrorState.FAILED.value
        return status

    async def seal(self, partitions: list[Partition]) -> dict[Partition, int]:
        """Call `MirrorLogs.seal`, and keep its abort markers from counting as copied records in `status`."""
        async for partition in sliced(partitions):
            known = self._partitions.get(partition.tp)
            if known is not None and known.topic.topic_id == partition.topic_id:
                known.final_end_offset = min(known.final_end_offset, partition.log.log_end_offset)
        return await self.logs.seal(partitions)

    def is_verified(self, topic: str, index: int) -> bool:
        """Return whether the source is known to continue a partition's log."""
        return (known := self._partitions.get((topic, index))) is not None and known.is_verified

    async def close(self) -> None:
        """Stop copying and close the fetch connections."""
        self._topics = {}
        await self.tasks.close()

    # --- FetchOwner

    def may_copy(self, partition: MirrorPartition) -> bool:
        """Return whether the current metadata allows an append."""
        topic, local = self._topics.get(partition.tp.topic), partition.local
        return (
            topic is not None
            and topic.state.is_copying
            and topic.topic_id == local.topic_id
            and topic.topic_id in self._controller.image.topics_by_id
            and partition.tp.partition not in topic.failures
            and partition.incident is None
            and self._hosted.find(partition.tp) is local
            and local.is_leader
        )

    def append(self, partition: MirrorPartition, data: memoryview) -> int:
        """See `MirrorLogs.append`."""
        size_bytes = self.logs.append(partition.local, data, next_producer_id=self._controller.image.next_producer_id)
        self.copied_bytes += size_bytes
        return size_bytes

    def release(self, partition: MirrorPartition, error: Exception | None = None) -> None:
        """Take a partition from its loop, if it has one. It is assigned again after a metadata request."""
        if (loop := self._assignments.pop(partition, None)) is not None:
            loop.remove(partition)
        self._needs_assignment.set()
        if isinstance(error, ReservationNeeded):
            self._reservations[partition] = error.with_traceback(None)  # its frames refer to the response
            self._needs_reservation.set()
        elif error is not None:
            partition.on_error(error)
            asyncio.get_running_loop().call_at(partition.retry_at_s + MIN_JOB_INTERVAL_S, self._needs_assignment.set)
            self._log_error(error)
        if partition.incident is not None:
            self._has_incidents.set()

    # --- jobs

    def _start_job(self, name: str, job: Callable[[], Awaitable[None]]) -> asyncio.Event:
        """Run a job periodically, and whenever the returned event is set."""
        is_due, backoff = asyncio.Event(), Backoff(MIN_JOB_INTERVAL_S, MAX_JOB_INTERVAL_S)

        async def repeat() -> None:
            while True:
                with suppress(TimeoutError):
                    async with timeout(MAX_JOB_INTERVAL_S):
                        await is_due.wait()
                is_due.clear()
                try:
                    await job()
                    backoff.reset()
                except Exception as error:
                    self._log_error(error)
                await backoff.sleep()

        self.tasks.spawn(name, repeat())
        return is_due

    def _log_error(self, error: Exception) -> None:
        if not isinstance(error, BrokerStopping) and self._log_limiter.allow(loop_time_s(), type(error).__name__):
            is_expected = isinstance(error, ClientError | KafkaError | Divergence | OSError)
            exc_info = None if is_expected else exc_info_if_unexpected(error)
            level = logging.WARNING if exc_info is None else logging.ERROR
            logger.log(level, "mirror fetch will be retried mirror=%s reason=%s", self._name, error, exc_info=exc_info)

    async def _track_local_partitions(self) -> None:
        """Follow the topics and the local leadership. A partition that is not open yet is found by a later call."""
        time_slice, tracked = TimeSlice(), {}
        async for topic in sliced(iter_snapshot(self._topics.values()), time_slice):
            if topic.state is MirrorState.STOPPED or (image := topic.find_image(self._controller.image)) is None:
                continue
            async for index, assignment in sliced(enumerate(image.partitions[: topic.partition_count]), time_slice):
                key = topic.name, index
                if assignment.leader == self._node_id and (partition := self._track(topic, key)) is not None:
                    tracked[key] = partition
        self._partitions = tracked
        async for partition in sliced(iter_snapshot(self._assignments), time_slice):
            if tracked.get(partition.tp) is not partition or not self.may_copy(partition):
                self.release(partition)

    def _track(self, topic: MirrorTopic, key: tuple[str, int]) -> MirrorPartition | None:
        local, partition = self._hosted.find(key), self._partitions.get(key)
        if partition is not None and partition.topic.topic_id != topic.topic_id:
            partition = None
        if local is None or local.topic_id != topic.topic_id:
            return partition
        if partition is None:
            return MirrorPartition(topic, local)
        if partition.topic is not topic or partition.local is not local:
            start_offset = partition.start_offset
            partition.set_topic(topic)
            if partition.local is not local or partition.start_offset != start_offset:
                self.release(partition)
                partition.local = local
        return partition

    async def _assign_partitions(self) -> None:
        await self._track_local_partitions()
        now_s, due = loop_time_s(), []
        if is_refresh := now_s >= self._next_refresh_s:
            self._next_refresh_s = now_s + METADATA_MAX_AGE_S
        async for partition in sliced(self._partitions.values()):
            is_due = (is_refresh or partition not in self._assignments) and partition.retry_at_s <= now_s
            if is_due and partition not in self._reservations and self.may_copy(partition):
                due.append(partition)
        if due:
            leaders = SourceLeaders(self.source)
            try:
                await leaders.load(due)
            except ClientError as error:
                async for partition in sliced(due):
                    if partition not in self._assignments:
                        self.release(partition, error)
            else:
                async for partition in sliced(due):
                    self._assign(partition, leaders)
        if is_refresh:
            self._stop_empty_loops()

    def _assign(self, partition: MirrorPartition, leaders: SourceLeaders) -> None:
        if not self.may_copy(partition):
            return
        try:
            leader = leaders.find(partition)
            partition.is_source_deleted = leader is None
            if leader is None:
                self.release(partition)
                partition.retry_at_s = loop_time_s() // 1 + 1  # all deleted topics share one lookup per second
                return
            route, epoch = leader
            if (loop := self._assignments.get(partition)) is not None:
                if (loop.route, partition.source_epoch) == (route, epoch):
                    return
                self.release(partition)
            if partition.local.leader_epoch <= epoch:
                raise ReservationNeeded(epoch, -1)
            partition.prepare(epoch, self._remote_reader)
        except Exception as error:
            self.release(partition, error)
            return
        if route not in self._loops:
            self._loops[route] = FetchLoop(self, route)
        self._assignments[partition] = self._loops[route]
        self._loops[route].add(partition)

    def _stop_empty_loops(self) -> None:
        for route in [route for route, loop in self._loops.items() if loop.is_empty]:
            self._loops.pop(route).task.cancel()

    async def _store_reservations(self) -> None:
        if not (needs := dict(self._reservations)):
            return
        epochs = {(p.topic.topic_id, p.tp.partition): need.leader_epoch for p, need in needs.items()}
        producer_id = max(need.producer_id for need in needs.values())
        try:
            await self._controller.execute(
                lambda image: plan_reservation(image, epochs, producer_id, self._node_id), size=len(epochs)
            )
        except Exception as error:
            for partition in needs:
                self.release(partition, error)
        for partition in needs:
            del self._reservations[partition]
        self._needs_assignment.set()

    async def _store_incidents(self) -> None:
        pending = [partition for partition in self._partitions.values() if partition.incident is not None]
        for topic, group in groupby(pending, lambda partition: partition.topic):
            incidents = {partition: partition.incident for partition in group if partition.incident is not None}
            by_index = {partition.tp.partition: incident for partition, incident in incidents.items()}
            await self._controller.execute(partial(plan_incidents, topic=topic, incidents=by_index), size=len(by_index))
            async for partition, incident in sliced(incidents.items()):
                partition.incident, partition.error, tp = None, "", partition.tp
                if isinstance(incident, Gap):
                    reason = incident.warning or f"offsets {partition.end_offset}-{incident.end_offset - 1} are deleted"
                    logger.warning("mirror skips gap mirror=%s partition=%s reason=%s", self._name, tp, reason)
                else:
                    logger.error("mirror diverged mirror=%s partition=%s kind=%s reason=%s", self._name, tp, *incident)
            self._needs_assignment.set()

    async def _follow_log_starts(self) -> None:
        offsets = {}
        async for partition in sliced(iter_snapshot(self._assignments)):
            log = partition.local.log
            offset = min(max(partition.source_start_offset, partition.start_offset), log.high_watermark)
            if offset > log.log_start_offset and not partition.error:
                offsets[partition] = offset
        if due := {p.local: offset for p, offset in offsets.items() if p.is_verified and self.may_copy(p)}:
            await self.logs.advance_log_starts(due)
