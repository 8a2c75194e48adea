"""The work that one broker does for a whole mirror: synchronising metadata and driving promotions.

The coordinator is the active broker with the lowest id. It stores nothing, its steps are idempotent and its metadata
changes are conditional, so another broker can take over at any point, and two may overlap.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import NamedTuple

from odradek.broker.client.errors import ClientError
from odradek.broker.metadata.topic_names import CONSUMER_OFFSETS
from odradek.broker.mirror.acls import sync_acls
from odradek.broker.mirror.context import Findings, MirrorContext, limit_messages
from odradek.broker.mirror.mirror import Mirror
from odradek.broker.mirror.model import FailureKind, MirrorDefinition, MirrorState, MirrorTopic
from odradek.broker.mirror.records import plan_deleted_topics, plan_drained, plan_sealed
from odradek.broker.mirror.topics import TopicSynchronizer, split_by_partitions
from odradek.broker.runtime.slicing import sliced
from odradek.broker.runtime.tasks import TaskOwner
from odradek.broker.runtime.timeouts import loop_time_s, timeout
from odradek.config.validation import is_scheduled
from odradek.protocol.errors import KafkaError
from odradek.protocol.messages.describe_mirrors import MirrorPartitionStatus
from odradek.protocol.messages.fetch import DEBUGGING_REPLICA_ID
from odradek.protocol.messages.list_offsets import CONSUMER_REPLICA_ID, LATEST
from odradek.protocol.messages.metadata import MetadataResponseTopic
from odradek.protocol.messages.run_mirror_step import MirrorStep, MirrorStepTopic, RunMirrorStepRequest
from odradek.storage.env.log_rate_limiter import LogRateLimiter
from odradek.storage.types import TopicPartition

logger = logging.getLogger(__name__)

MIN_INTERVAL_S = 0.05
PROMOTION_INTERVAL_S = 0.5
MAX_LAG_S = 5.0
"""Equal end offsets do not rule out a divergence, so a partition must also have been fetched this recently."""
LOG_INTERVAL_S = 60.0

_Statuses = Mapping[TopicPartition, MirrorPartitionStatus]


class _QuietPeriod(NamedTuple):
    """The end offsets that the source has had since a time of the event loop's clock, with no offset commit."""

    end_offsets: Mapping[TopicPartition, int]
    since_s: float


class MirrorCoordinator:
    """Runs two loops, so that a silent source cannot delay a forced promotion. Both idle on the other brokers."""

    def __init__(self, context: MirrorContext, mirror: Mirror, tasks: TaskOwner) -> None:
        self._context = context
        self._mirror = mirror
        self._tasks = tasks.create_child()
        self._quiet_period: _QuietPeriod | None = None
        self._error_log = LogRateLimiter(LOG_INTERVAL_S)
        self._wakeups = {"synchronisation": asyncio.Event(), "promotion": asyncio.Event()}
        self._tasks.spawn("mirror synchronisation", self._repeat("synchronisation", self._synchronize))
        self._tasks.spawn("mirror promotion", self._repeat("promotion", self._complete_promotions))

    def wake(self) -> None:
        """Run both loops soon, because the metadata has changed."""
        for wakeup in self._wakeups.values():
            wakeup.set()

    async def close(self) -> None:
        """Stop both loops."""
        await self._tasks.close()

    async def _repeat(self, activity: str, run: Callable[[Findings], Awaitable[None]]) -> None:
        context, mirror, wakeup = self._context, self._mirror, self._wakeups[activity]
        while True:
            wakeup.clear()
            findings, unexpected = Findings(), None
            active_ids = (broker.broker_id for broker in context.controller.image.brokers.values() if broker.is_active)
            try:
                if min(active_ids, default=-1) == context.node_id:
                    await run(findings)
                else:
                    self._quiet_period = None  # only the other coordinator sees the commits in the meantime
            except Exception as error:
                unexpected = None if isinstance(error, ClientError | KafkaError) else error
                findings.errors.insert(0, str(error) or type(error).__name__)
            findings = mirror.findings[activity] = Findings(*map(limit_messages, (findings.errors, findings.notes)))
            if findings.errors and self._error_log.allow(loop_time_s(), (activity, unexpected is None)):
                log = partial(logger.error, exc_info=unexpected) if unexpected else logger.warning
                log("mirror %s failed mirror=%s reason=%s", activity, mirror.definition.name, findings.errors[0])
            is_promoting = mirror.definition.state is MirrorState.DRAINING or mirror.list_topics(
                MirrorState.DRAINING, MirrorState.STOPPING
            )
            with suppress(TimeoutError):
                async with timeout(PROMOTION_INTERVAL_S if is_promoting else mirror.config.sync_interval_ms / 1000):
                    await asyncio.sleep(MIN_INTERVAL_S)
                    await wakeup.wait()

    # --- with the source ---

    async def _synchronize(self, findings: Findings) -> None:
        context, mirror, definition, started_s = self._context, self._mirror, self._mirror.definition, loop_time_s()
        quiet_period, self._quiet_period = self._quiet_period, None  # any obstacle or failure ends it
        if not definition.state.is_copying and not mirror.list_topics(MirrorState.MIRRORING, MirrorState.DRAINING):
            return
        create_synchronizer = partial(TopicSynchronizer, context, definition, mirror.config, mirror.source)
        if replaceable := await self._find_replaceable(findings):
            await create_synchronizer(replaced=replaceable).run(findings)
        synchronizer = create_synchronizer()
        await synchronizer.run(findings)
        if mirroring := mirror.list_topics(MirrorState.MIRRORING):
            statuses = await self._run_partition_step(MirrorStep.DESCRIBE_PARTITIONS, (), findings)
            if await self._run_group_step(MirrorStep.SYNC_GROUPS, mirroring, statuses, findings) is not None:
                mirror.groups_synced_s = started_s
        if mirror.config.copies_acls:
            await sync_acls(mirror.source, mirror.config, list(mirror.topics), context.controller, definition.name)
        draining, is_whole = mirror.list_topics(MirrorState.DRAINING), definition.state is MirrorState.DRAINING
        if not draining and not is_whole:
            return
        if (is_whole and synchronizer.errors) or any(topic.name in synchronizer.errors for topic in draining):
            obstacle: str | None = "the errors of its topics to be fixed"
        else:
            obstacle = await self._drain(definition, draining, synchronizer.topics, quiet_period, started_s, findings)
        if obstacle is not None:
            findings.notes.insert(0, f"The promotion is waiting for {obstacle}.")

    async def _find_replaceable(self, findings: Findings) -> list[MirrorTopic]:
        """Return the diverged topics without records. All partitions must have stopped, so that they stay empty."""
        stopped = [
            topic
            for topic in self._mirror.list_topics(MirrorState.MIRRORING, MirrorState.DRAINING)
            if sum(kind is not FailureKind.INVALID_DATA for kind, _ in topic.failures.values()) == topic.partition_count
        ]
        statuses = await self._run_partition_step(MirrorStep.FLUSH, stopped, findings) if stopped else {}
        return [t for t in stopped if all(tp in statuses and statuses[tp].is_empty for tp in _list_partitions(t))]

    async def _drain(
        self,
        definition: MirrorDefinition,
        draining: Sequence[MirrorTopic],
        metadata: Mapping[str, MetadataResponseTopic],
        quiet_period: _QuietPeriod | None,
        started_s: float,
        findings: Findings,
    ) -> str | None:
        """Stop copying all these topics together, or return why copying cannot stop yet.

        An idle topic is not promoted ahead of the others, because an application that still runs may write to it.
        """
        # 1. Compare only durable offsets. Otherwise a power failure could lose records after copying has ended.
        statuses = await self._run_partition_step(MirrorStep.FLUSH, draining, findings)
        deleted = {tp.topic async for tp in sliced(statuses) if statuses[tp].state == MirrorState.SOURCE_DELETED}
        topics = [topic for topic in draining if topic.name in metadata or topic.name not in deleted or topic.failures]
        for topic in topics:
            if topic.failures:
                return f"the failed partitions of {topic.name} to be resumed or copied again"
            is_described = topic.name in metadata and topic.name not in deleted
            if not is_described or len(metadata[topic.name].partitions) != topic.partition_count:
                return f"the source to describe topic {topic.name}"
        changed_groups = await self._run_group_step(MirrorStep.SYNC_GROUPS, topics, statuses, findings)
        sealed_groups = await self._run_group_step(MirrorStep.SEAL_GROUPS, topics, statuses, findings)
        # 2. Read the source's offsets last, so that they include what was written during the other steps.
        end_offsets = await self._read_end_offsets([metadata[topic.name] for topic in topics])
        async for topic in sliced(topics):
            async for tp in sliced(_list_partitions(topic)):
                if tp not in end_offsets:
                    return f"the source's leader of {tp}"
                if tp not in statuses or statuses[tp].end_offset != end_offsets[tp] or statuses[tp].lag_records:
                    return f"the producers of {tp} to stop and its remaining records to be copied"
                if statuses[tp].error or statuses[tp].lag_ms > 1000 * (loop_time_s() - started_s + MAX_LAG_S):
                    return f"{tp} to be compared with the source"
                if statuses[tp].has_open_transaction:
                    return f"an open transaction in {tp} to end"
        if changed_groups is None or sealed_groups is None:
            return "the group offsets to be synchronised"
        # 3. Require a later pass to find the same. It also finds the group offsets that a failure in between has lost.
        if changed_groups or quiet_period is None or quiet_period.end_offsets != end_offsets:
            quiet_period = _QuietPeriod(end_offsets, loop_time_s())
        elif started_s - quiet_period.since_s >= self._mirror.config.quiet_period_ms / 1000:
            controller = self._context.controller
            plan = partial(plan_drained, mirror=definition, topics=draining)
            await controller.execute(plan, size=len(controller.image.configs))
            return None
        self._quiet_period = quiet_period
        return f"group {changed_groups[0]} to stop committing" if changed_groups else "the source to stay quiet"

    async def _read_end_offsets(self, topics: Sequence[MetadataResponseTopic]) -> dict[TopicPartition, int]:
        """Return the source's end offsets, which include pending scheduled records."""
        image, source = self._context.controller.image, self._mirror.source
        end_offsets: dict[TopicPartition, int] = {}
        for scheduled, replica_id in ((False, CONSUMER_REPLICA_ID), (True, DEBUGGING_REPLICA_ID)):
            selected = [topic for topic in topics if is_scheduled(image.topic_config(topic.name or "")) == scheduled]
            end_offsets |= await source.list_offsets(selected, LATEST, replica_id=replica_id)
        return end_offsets

    # --- without the source ---

    async def _complete_promotions(self, findings: Findings) -> None:
        controller, mirror = self._context.controller, self._mirror
        unpromoted = (topic for topic in mirror.topics.values() if topic.state is not MirrorState.STOPPED)
        deleted = [topic for topic in unpromoted if topic.find_image(controller.image) is None]
        for topics in split_by_partitions(deleted):
            await controller.execute(partial(plan_deleted_topics, topics=topics), size=len(topics))
        for topics in split_by_partitions(mirror.list_topics(MirrorState.STOPPING)):
            statuses = await self._run_partition_step(MirrorStep.SEAL, topics, findings)
            sealed = []
            for topic in topics:
                partitions = _list_partitions(topic)
                if missing := next((tp for tp in partitions if tp not in statuses), None):
                    findings.notes.append(f"The promotion is waiting for the leader of {missing}.")
                else:
                    sealed.append((topic, tuple(statuses[tp].lag_records for tp in partitions)))
            if await self._run_group_step(MirrorStep.SEAL_GROUPS, [t for t, _ in sealed], statuses, findings) is None:
                findings.notes.append("The promotion is waiting for the group coordinators.")
            elif sealed:
                await controller.execute(partial(plan_sealed, topics=sealed), size=len(statuses))
                logger.info("mirror topics promoted mirror=%s topics=%d", mirror.definition.name, len(sealed))

    # --- steps ---

    async def _run_partition_step(
        self, step: MirrorStep, topics: Sequence[MirrorTopic], findings: Findings
    ) -> _Statuses:
        """Return the partitions for which a step has succeeded."""
        requested = [MirrorStepTopic(topic_id=topic.topic_id) for topic in topics]
        request = RunMirrorStepRequest(name=self._mirror.definition.name, step=step, topics=requested)
        response = await self._mirror.run_step_everywhere(request)
        findings.errors += response.errors
        return {TopicPartition(status.topic, status.partition): status async for status in sliced(response.partitions)}

    async def _run_group_step(
        self, step: MirrorStep, topics: Sequence[MirrorTopic], statuses: _Statuses, findings: Findings
    ) -> list[str] | None:
        """Return some of the groups that a step has changed, or None if it has not succeeded for all groups."""

        def find_end_offset(tp: TopicPartition) -> int:
            # After a divergence, even an unconfirmed one, the source's group offsets refer to other records.
            is_unusable = tp not in statuses or (statuses[tp].error and step == MirrorStep.SYNC_GROUPS)
            return -1 if is_unusable else statuses[tp].end_offset

        if not topics:
            return []
        requested = [
            MirrorStepTopic(topic_id=t.topic_id, end_offsets=[find_end_offset(tp) for tp in _list_partitions(t)])
            async for t in sliced(topics)
        ]
        request = RunMirrorStepRequest(name=self._mirror.definition.name, step=step, topics=requested)
        response = await self._mirror.run_step_everywhere(request)
        findings.errors += response.errors
        findings.notes += response.notes
        offsets_topic = self._context.controller.image.topics_by_name.get(CONSUMER_OFFSETS)
        if offsets_topic is None:
            return None if response.errors else []
        return response.changed_groups if len(set(response.group_shards)) == len(offsets_topic.partitions) else None


def _list_partitions(topic: MirrorTopic) -> list[TopicPartition]:
    return [TopicPartition(topic.name, index) for index in range(topic.partition_count)]
