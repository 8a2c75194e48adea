"""Partition leadership: failover, handover at shutdown, and balancing.

The planners only change the metadata. A partition's owner follows when the old leader has released it or is fenced.
Every broker runs the same level-triggered loop, so no failure can leave a change half done.

A broker is *active* if it is registered, not fenced and not shutting down. Replica lists only express preference,
because any broker can serve any partition. Compare Kafka's ReplicationControlManager.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping
from functools import partial
from itertools import islice
from typing import Final

from odradek.broker.cluster.context import ClusterContext
from odradek.broker.cluster.controller import SharedController
from odradek.broker.cluster.database import Membership
from odradek.broker.cluster.host import ClusterHosting
from odradek.broker.cluster.membership.health import ClusterHealth
from odradek.broker.cluster.membership.manager import MembershipManager
from odradek.broker.metadata.controller.brokers import FENCE
from odradek.broker.metadata.controller.directories import find_cordoned_members
from odradek.broker.metadata.controller.result import MAX_RECORDS_PER_OPERATION, ControllerResult
from odradek.broker.metadata.errors import CommitTimeout, ControllerUnavailable, EligibleLeadersNotAvailable
from odradek.broker.metadata.image import (
    NO_LEADER,
    BrokerImage,
    MetadataDelta,
    MetadataImage,
    PartitionImage,
    TopicImage,
)
from odradek.broker.runtime.timeouts import loop_time_s
from odradek.protocol.stored.cluster import BrokerRegistrationChangeRecord, PartitionChangeRecord
from odradek.protocol.uuids import ZERO_UUID
from odradek.storage.env.log_rate_limiter import LogRateLimiter
from odradek.storage.remote.metadata import TopicIdPartition

logger: Final = logging.getLogger(__name__)

STAGGER_S: Final = 0.1
"""The delay per rank with which brokers react to the same event, so that their changes rarely conflict."""
MAX_STAGGER_S: Final = 1.0
MAX_MOVES_PER_STEP: Final = 250
BALANCE_PAUSE_S: Final = 1.0
"""The time between two balancing steps, in which the moved partitions are released and opened."""
SLOW_RELEASE_S: Final = 1.0
"""A broker that has not released a demoted partition after this time checks whether it can."""
MOVE_RETRY_DELAY_S: Final = 3.0
MOVE_LOG_INTERVAL_S: Final = 60.0

Planner = Callable[[MetadataImage], list[object]]


def active_brokers(image: MetadataImage) -> list[int]:
    """Return the sorted ids of the brokers that may lead partitions."""
    return [broker.broker_id for broker in image.unfenced_brokers() if broker.is_active]


def find_failed_brokers(image: MetadataImage, membership: Membership) -> list[BrokerImage]:
    """Return the unfenced registrations whose writer has ended. Those that are newer than `membership` are unknown."""
    live = {member.writer_id for member in membership.members}
    return [
        broker
        for broker in image.unfenced_brokers()
        if broker.epoch < membership.metadata_end_offset and int.from_bytes(broker.incarnation_id, "big") not in live
    ]


def plan_failover(image: MetadataImage, membership: Membership) -> list[object]:
    """Fence the failed brokers, and make the leaders and in-sync replicas match the active brokers.

    Returns:
        At most one operation's records. Plan again until there are none.
    """
    failed = find_failed_brokers(image, membership)
    records: list[object] = [_change_broker(broker, fenced=FENCE) for broker in failed]
    active = set(active_brokers(image)) - {broker.broker_id for broker in failed}
    return records + list(islice(_plan_elections(image, active), MAX_RECORDS_PER_OPERATION - len(records)))


def plan_shutdown(image: MetadataImage, node_id: int) -> list[object]:
    """Like `plan_failover`, for a broker that hands its partitions over and still serves requests."""
    broker = image.brokers[node_id]
    records: list[object] = [] if broker.in_controlled_shutdown else [_change_broker(broker, in_controlled_shutdown=1)]
    active = set(active_brokers(image)) - {node_id}
    return records + list(islice(_plan_elections(image, active), MAX_RECORDS_PER_OPERATION - len(records)))


def plan_departure(image: MetadataImage, node_id: int) -> list[object]:
    """Fence a broker that has handed its partitions over, which removes it from Metadata responses."""
    broker = image.brokers[node_id]
    return [] if broker.fenced else [_change_broker(broker, fenced=FENCE)]


def plan_balance(image: MetadataImage, max_moves: int = MAX_MOVES_PER_STEP) -> list[object]:
    """Elect preferred leaders, and reassign the few partitions that even out each topic and then the total.

    A cordoned broker receives no partitions. It gives up those above its share, which it may have taken while it was
    the only active broker.

    Returns:
        At most `max_moves` records. Plan again until there are none.
    """
    active = active_brokers(image)
    eligible = sorted(set(active) - find_cordoned_members(image))
    if not eligible:
        return []
    # Topic name -> broker -> the partitions that it is going to lead.
    targets: dict[str, dict[int, list[int]]] = {}
    totals = Counter(dict.fromkeys(active, 0))
    for name, topic in image.topics_by_name.items():
        by_broker = targets.setdefault(name, {})
        for index, partition in enumerate(topic.partitions):
            target = partition.replicas[0] if partition.replicas[0] in eligible else partition.leader
            if target in totals:
                by_broker.setdefault(target, []).append(index)
                totals[target] += 1
    reassigned: set[tuple[str, int]] = set()

    def count(name: str, broker_id: int) -> int:
        return len(targets[name].get(broker_id, ()))

    def move(name: str, source: int, destination: int) -> None:
        partitions, indexes = image.topics_by_name[name].partitions, targets[name][source]
        # Prefer a partition that the destination leads already, and then one that has to move anyway.
        index = max(indexes, key=lambda i: (partitions[i].leader == destination, partitions[i].leader != source))
        indexes.remove(index)
        targets[name].setdefault(destination, []).append(index)
        totals.update({source: -1, destination: 1})
        reassigned.add((name, index))

    for name, by_broker in targets.items():
        while len(reassigned) < max_moves and any(len(indexes) > 1 for indexes in by_broker.values()):
            loads = {broker: (count(name, broker), totals[broker], broker) for broker in active}
            source, destination = max(active, key=loads.__getitem__), min(eligible, key=loads.__getitem__)
            if count(name, source) - count(name, destination) < 2:
                break
            move(name, source, destination)
    while len(reassigned) < max_moves:
        source, destination = max(active, key=totals.__getitem__), min(eligible, key=totals.__getitem__)
        if totals[source] - totals[destination] < 2:
            break
        move(next(name for name in targets if count(name, source) > count(name, destination)), source, destination)

    # Reassignments come first. Otherwise a partition could move to a preferred leader that a later step replaces.
    changes: list[tuple[bool, PartitionChangeRecord]] = []
    for name, by_broker in targets.items():
        topic = image.topics_by_name[name]
        for target, indexes in by_broker.items():
            for index in indexes:
                is_reassigned = (name, index) in reassigned
                if is_reassigned or topic.partitions[index].leader != target:
                    change = _change_partition(topic, index, target, active, is_preferred=is_reassigned)
                    changes.append((not is_reassigned, change))
    return [change for _, change in sorted(changes, key=lambda entry: entry[0])[:max_moves]]


def plan_reclaim(image: MetadataImage, node_id: int, moves: Mapping[TopicIdPartition, PartitionImage]) -> list[object]:
    """Return partitions to the broker that cannot release them. `moves` has the state that each was moved to."""
    active = active_brokers(image)
    return [
        _change_partition(topic, key.partition, node_id, active, is_preferred=False)
        for key, moved in moves.items()
        if node_id in active and (topic := image.topics_by_id.get(key.topic_id))
        if topic.partitions[key.partition].partition_epoch == moved.partition_epoch
    ]


def plan_resumption(
    image: MetadataImage, node_id: int, moves: Mapping[TopicIdPartition, PartitionImage]
) -> list[object]:
    """Repeat the moves that `plan_reclaim` has undone, except for partitions that have changed again."""
    active = active_brokers(image)
    return [
        PartitionChangeRecord(
            partition_id=key.partition,
            topic_id=key.topic_id,
            leader=moved.leader,
            replicas=list(moved.replicas),
            directories=[ZERO_UUID] * len(moved.replicas),
            isr=[replica for replica in moved.replicas if replica in active],
        )
        for key, moved in moves.items()
        if moved.leader in active and (topic := image.topics_by_id.get(key.topic_id))
        if topic.partitions[key.partition].leader == node_id
        if topic.partitions[key.partition].partition_epoch == moved.partition_epoch + 1
    ]


def _is_settled(partition: PartitionImage, active: Collection[int]) -> bool:
    """Return whether a partition's leader and in-sync replicas match the active brokers."""
    if not active:
        return partition.leader == NO_LEADER
    return partition.leader in active and set(partition.isr) == {r for r in partition.replicas if r in active}


def _plan_elections(image: MetadataImage, active: Collection[int]) -> Iterator[PartitionChangeRecord]:
    """Choose each missing leader among the active replicas, or else all active brokers, by the lowest load.

    A cordoned broker is chosen only if no other broker is active.
    The changes of in-sync replicas alone come last, because those partitions are available meanwhile.
    """
    topics, eligible = image.topics_by_name.values(), sorted(set(active) - find_cordoned_members(image) or active)
    totals = Counter(partition.leader for topic in topics for partition in topic.partitions)
    for topic in topics:
        leaderless = [index for index, partition in enumerate(topic.partitions) if partition.leader not in active]
        counts = Counter(partition.leader for partition in topic.partitions) if leaderless else Counter()
        for index in leaderless:
            if not _is_settled(partition := topic.partitions[index], active):
                candidates = [replica for replica in partition.replicas if replica in eligible] or eligible
                leader = min(candidates, key=lambda broker: (counts[broker], totals[broker]), default=NO_LEADER)
                counts[leader] += 1
                totals[leader] += 1
                yield _change_partition(topic, index, leader, active, is_preferred=False)
    for topic in topics:
        for index, partition in enumerate(topic.partitions):
            if partition.leader in active and not _is_settled(partition, active):
                yield _change_partition(topic, index, partition.leader, active, is_preferred=False)


def _change_partition(
    topic: TopicImage, index: int, leader: int, active: Collection[int], *, is_preferred: bool
) -> PartitionChangeRecord:
    """Set a partition's leader. One that is not a replica replaces an inactive replica, or else the first."""
    partition = topic.partitions[index]
    change = PartitionChangeRecord(partition_id=index, topic_id=topic.topic_id)
    if leader != partition.leader:
        change.leader = leader
    if leader == NO_LEADER:
        return change  # as in Kafka, the last in-sync replicas stay listed
    replicas = list(partition.replicas)
    if is_preferred or leader not in replicas:
        replicas.remove(leader if leader in replicas else min(replicas, key=lambda replica: replica in active))
        change.replicas = replicas = [leader, *replicas]
        change.directories = [ZERO_UUID] * len(replicas)
    change.isr = [replica for replica in replicas if replica in active]
    return change


def _change_broker(broker: BrokerImage, *, fenced: int = 0, in_controlled_shutdown: int = 0) -> object:
    return BrokerRegistrationChangeRecord(
        broker_id=broker.broker_id,
        broker_epoch=broker.epoch,
        fenced=fenced,
        in_controlled_shutdown=in_controlled_shutdown,
    )


class LeadershipManager:
    """Runs the planners whenever the metadata and the membership call for it.

    The active broker that has registered last balances the leaders, once after each change of the active brokers. A
    manual reassignment or election therefore holds until the next such change.

    Args:
        host: Lists the partitions that wait for their release.
        health: Probes this broker.
        is_balancing_enabled: The value of auto.leader.rebalance.enable.

    Attributes:
        failover_change_count: The records that this broker has written for failovers and in-sync replicas.
        balance_change_count: The records that this broker has written for balancing.
    """

    def __init__(
        self,
        context: ClusterContext,
        controller: SharedController,
        membership: MembershipManager,
        *,
        host: ClusterHosting,
        health: ClusterHealth,
        is_balancing_enabled: bool,
    ) -> None:
        self._context = context
        self._node_id = context.writer.node_id
        self._controller = controller
        self._membership = membership
        self._host = host
        self._health = health
        self._move_log = LogRateLimiter(MOVE_LOG_INTERVAL_S)
        self._is_balancing_enabled = is_balancing_enabled
        self._active: dict[int, int] = {}  # broker id -> broker epoch
        self._cordoned: frozenset[int] = frozenset()
        self._needs_failover = asyncio.Event()
        self._needs_balance = asyncio.Event()
        self.failover_change_count = 0
        self.balance_change_count = 0

    def start(self) -> None:
        """Start the loops, once this broker accepts connections. They end with the context's tasks."""
        self._membership.listeners.append(self._on_heartbeat)
        self._context.tasks.spawn("failover", self._run_failovers())
        self._context.tasks.spawn("reclaim", self._run_reclaims())
        if self._is_balancing_enabled:
            self._context.tasks.spawn("balance", self._run_balancing())

    def on_metadata_update(self, delta: MetadataDelta, image: MetadataImage) -> None:
        """Wake up the loops if the active brokers have changed, or if a partition does not match them."""
        cordoned = find_cordoned_members(image)
        if self._cordoned - cordoned:  # an uncordoned broker gets its share, like one that has joined
            self._needs_balance.set()
        self._cordoned = cordoned
        active = {broker_id: image.brokers[broker_id].epoch for broker_id in active_brokers(image)}
        if active != self._active:
            self._active = active
            self._needs_failover.set()
            self._needs_balance.set()
        elif not all(_is_settled(e.image, active) for e in (*delta.created_partitions, *delta.changed_partitions)):
            self._needs_failover.set()

    async def fail_over(self) -> None:
        """Fence the failed brokers in the metadata and move their partitions.

        A broker also calls this before it registers, so that the partitions of its previous run get a new leader epoch.
        """
        while count := await self._execute(partial(plan_failover, membership=self._membership.current)):
            self.failover_change_count += count

    async def hand_over(self) -> None:
        """Move this broker's leaderships to other brokers. If there are none, its partitions have no leader."""
        while await self._execute(partial(plan_shutdown, node_id=self._node_id)):
            pass

    async def depart(self) -> None:
        """Remove this broker from Metadata responses, after `hand_over`."""
        await self._execute(partial(plan_departure, node_id=self._node_id))

    def _on_heartbeat(self, membership: Membership) -> None:
        if find_failed_brokers(self._context.image(), membership):
            self._needs_failover.set()

    async def _run_failovers(self) -> None:
        while True:
            await self._needs_failover.wait()
            rank = sum(member.node_id < self._node_id for member in self._membership.current.members)
            await asyncio.sleep(min(rank * STAGGER_S, MAX_STAGGER_S))
            self._needs_failover.clear()
            await self.fail_over()

    async def _run_balancing(self) -> None:
        while True:
            await self._needs_balance.wait()
            self._needs_balance.clear()
            while self._is_balancer() and await self._balance_one_step():  # noqa: ASYNC110
                await asyncio.sleep(BALANCE_PAUSE_S)

    def _is_balancer(self) -> bool:
        return self._active.get(self._node_id) == max(self._active.values(), default=-1)

    async def _balance_one_step(self) -> bool:
        """Return whether another step may be needed."""
        if (count := await self._try_move(plan_balance)) is None:
            return True
        if count:
            self.balance_change_count += count
            logger.info("balanced partition leaders partitions=%d brokers=%d", count, len(self._active))
        return count >= MAX_MOVES_PER_STEP

    async def _run_reclaims(self) -> None:
        """Serve the partitions again whose move has failed after its probes, and move them once that is possible."""
        while True:
            await asyncio.sleep(SLOW_RELEASE_S)
            if self._host.list_draining(SLOW_RELEASE_S) and (error := await self._health.probe_self()):
                topics, draining = self._context.image().topics_by_id, self._host.list_draining(0)
                moves = {k: topics[k.topic_id].partitions[k.partition] for k in draining[:MAX_RECORDS_PER_OPERATION]}
                if count := await self._execute(partial(plan_reclaim, node_id=self._node_id, moves=moves)):
                    logger.warning("took back partitions that cannot be released partitions=%d reason=%s", count, error)
                    self._context.tasks.spawn("resume moves", self._resume(moves))

    async def _resume(self, moves: Mapping[TopicIdPartition, PartitionImage]) -> None:
        await asyncio.sleep(MOVE_RETRY_DELAY_S)
        while await self._try_move(partial(plan_resumption, node_id=self._node_id, moves=moves)) is None:
            pass

    async def _try_move(self, planner: Planner) -> int | None:
        """Like `_execute`, but return None after a delay if the move is not possible now."""
        try:
            return await self._execute(planner, is_voluntary=True)
        except (EligibleLeadersNotAvailable, ControllerUnavailable, CommitTimeout) as error:
            if self._move_log.allow(loop_time_s()):
                logger.warning("partition moves postponed reason=%s", error)
        await asyncio.sleep(MOVE_RETRY_DELAY_S)
        return None

    async def _execute(self, planner: Planner, *, is_voluntary: bool = False) -> int:
        """Commit a planner's records and return their number."""

        def plan(image: MetadataImage) -> ControllerResult[int]:
            records = planner(image)
            return ControllerResult(records, len(records))

        size = sum(len(topic.partitions) for topic in self._context.image().topics_by_name.values())
        execute = self._controller.execute_move if is_voluntary else self._controller.execute_without_timeout
        return await execute(plan, size=size)
