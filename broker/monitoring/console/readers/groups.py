"""Reads groups, their members and their lag for the console."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from heapq import nsmallest
from itertools import islice

from odradek.broker.coordinator.errors import GroupIdNotFound
from odradek.broker.coordinator.group.classic.group import ClassicGroupMember
from odradek.broker.coordinator.group.consumer.group import ConsumerGroup
from odradek.broker.coordinator.group.consumer.member import ConsumerGroupMember
from odradek.broker.coordinator.group.consumer_protocol import CONSUMER_PROTOCOL_TYPE, parse_assignment
from odradek.broker.coordinator.group.records import CommittedOffset
from odradek.broker.coordinator.group.shard import AnyGroup
from odradek.broker.metadata.image import NO_LEADER, MetadataImage
from odradek.broker.monitoring.components import Coordinators, MonitoredComponents
from odradek.broker.monitoring.console.model import GroupDetail, GroupRow, MemberRow, OffsetRow
from odradek.broker.monitoring.console.readers.health import read_broker_summary
from odradek.broker.monitoring.http.server import HttpUser
from odradek.broker.monitoring.lag.collector import visible_end_offset
from odradek.broker.partition.partition import Partition
from odradek.broker.runtime.scheduler import TimeSlice
from odradek.broker.runtime.slicing import sliced
from odradek.broker.security.acl import GROUP_DESCRIBE, TOPIC_DESCRIBE
from odradek.protocol.errors import ProtocolError

CommittedOffsets = Mapping[str, Mapping[int, CommittedOffset]]

MAX_SHOWN_MEMBERS = 50
"""Members shown per group. A group can have thousands of members, each with thousands of partitions."""
MAX_SHOWN_TOPICS = 20
"""Topics shown per assignment."""
MAX_SHOWN_PARTITIONS = 20
"""Partitions shown per topic in an assignment."""
MAX_ASSIGNMENT_BYTES = 16_384
"""Largest classic protocol assignment that is parsed for display.

An assignment is written by a client (the group leader), so it can be very large. Parsing it blocks the event loop for
about 0.1 ms per KiB.
"""
SHARE_GROUP_TYPE = "share"
LOADING_REASON = "the group coordinator is loading"


async def read_groups(components: MonitoredComponents, user: HttpUser) -> tuple[list[GroupRow], str]:
    """List the groups that `user` may describe. The coordinators must have started.

    Returns:
        The rows and an empty string, or no rows and the reason that groups cannot be listed.
    """
    coordinators = components.get_coordinators()
    assert coordinators is not None
    if coordinators.groups.count_partitions()["loading"]:
        return [], LOADING_REASON
    if components.cluster is not None:
        await components.cluster.peer_offsets.refresh(coordinators.image, coordinators.groups.shards())
    time_slice = TimeSlice(components.clock.monotonic_ns)
    rows = []
    share_groups: list[AnyGroup] = []
    for shard in coordinators.groups.shards():
        for group in list(shard.all_groups()):
            await time_slice.count_item_and_maybe_yield()
            if not user.is_authorized(GROUP_DESCRIBE, group.group_id):
                continue
            if group.group_type == SHARE_GROUP_TYPE:
                share_groups.append(group)
            else:
                offsets = shard.offsets.get_group_offsets(group.group_id)
                rows.append(await _build_group_row(group, offsets, components, user, time_slice))
    rows += (row for row, _ in await _read_share_groups(share_groups, coordinators, user))
    return rows, ""


async def _read_share_groups(
    groups: Sequence[AnyGroup], coordinators: Coordinators, user: HttpUser
) -> list[tuple[GroupRow, list[OffsetRow]]]:
    if not groups:
        return []
    from odradek.broker.monitoring.lag.share import read_share_lag

    lags = await read_share_lag(coordinators.groups, coordinators.image, groups)
    results = []
    async for group in sliced(groups):
        offsets = [
            OffsetRow(row.topic, row.partition, row.start_offset, None, row.lag)
            async for row in sliced(sorted(lags.get(group.group_id, ())))
            if user.is_authorized(TOPIC_DESCRIBE, row.topic)
        ]
        lag = sum(row.lag or 0 for row in offsets)
        row = GroupRow(group.group_id, group.group_type, group.state.value, len(group.members), len(offsets), lag)
        results.append((row, offsets))
    return results


async def _build_group_row(
    group: AnyGroup,
    committed_offsets: CommittedOffsets,
    components: MonitoredComponents,
    user: HttpUser,
    time_slice: TimeSlice,
) -> GroupRow:
    lag = partition_count = 0
    for topic, offsets in list(committed_offsets.items()):
        if not user.is_authorized(TOPIC_DESCRIBE, topic):
            await time_slice.count_item_and_maybe_yield()
            continue
        partition_count += len(offsets)
        for index, commit in list(offsets.items()):
            lag += _find_lag(components, topic, index, commit) or 0
            await time_slice.count_item_and_maybe_yield()
    return GroupRow(
        group_id=group.group_id,
        group_type=group.group_type,
        state=group.state.value,
        member_count=len(group.members),
        partition_count=partition_count,
        lag=lag,
    )


def compute_lag(partition: Partition | None, commit: CommittedOffset) -> int | None:
    """Return the end offset minus the committed offset, or None unless this broker leads the partition."""
    end_offset = visible_end_offset(partition)
    return None if end_offset is None else end_offset - commit.offset


def _find_lag(components: MonitoredComponents, topic: str, index: int, commit: CommittedOffset) -> int | None:
    partition = components.partitions.find((topic, index))
    if partition is not None or components.cluster is None:
        return compute_lag(partition, commit)
    peer = components.cluster.peer_offsets.partitions.get((topic, index))
    return None if peer is None or peer.end_offset is None else max(peer.end_offset - commit.offset, 0)


def find_other_coordinator(components: MonitoredComponents, group_id: str) -> int | None:
    """Return the node id of a group's coordinator, if it is another broker of the cluster."""
    coordinators = components.get_coordinators()
    if components.cluster is None or coordinators is None:
        return None
    topic = coordinators.image.topics_by_name.get(coordinators.groups.TOPIC)
    leader = NO_LEADER if topic is None else topic.partitions[coordinators.groups.partition_for(group_id)].leader
    return None if leader in (NO_LEADER, components.config.node_id) else leader


async def read_group(components: MonitoredComponents, user: HttpUser, group_id: str) -> GroupDetail | None:
    """Read one group.

    Args:
        components: The broker components to read.
        user: Offsets and assignments are limited to the topics that this user may describe.
        group_id: The group to describe.

    Returns:
        The group with up to MAX_SHOWN_MEMBERS members and all its offsets, or None if it does not exist, the user
        may not describe it, or the coordinators have not started.

    Raises:
        CoordinatorError: The group coordinator is still loading.
    """
    coordinators = components.get_coordinators()
    if coordinators is None or not user.is_authorized(GROUP_DESCRIBE, group_id, is_audited=True):
        return None
    if components.cluster is not None:
        await components.cluster.peer_offsets.refresh(coordinators.image, coordinators.groups.shards())
    try:
        group = coordinators.groups.get_group(group_id)
        committed_offsets = coordinators.groups.committed_offsets(group_id)
    except GroupIdNotFound:
        return None
    time_slice = TimeSlice(components.clock.monotonic_ns)
    protocol = (
        ", ".join(sorted(group.assignor_counts)) if isinstance(group, ConsumerGroup) else group.protocol_name or ""
    )
    members = await _read_members(group, coordinators.image, user, time_slice)
    offset_rows = []
    for topic, topic_offsets in sorted(committed_offsets.items()):
        if not user.is_authorized(TOPIC_DESCRIBE, topic):
            await time_slice.count_item_and_maybe_yield()
            continue
        for index, commit in sorted(topic_offsets.items()):
            offset_rows.append(_build_offset_row(topic, index, commit, _find_lag(components, topic, index, commit)))
            await time_slice.count_item_and_maybe_yield()
    group_row = await _build_group_row(group, committed_offsets, components, user, time_slice)
    if group.group_type == SHARE_GROUP_TYPE:
        [(group_row, offset_rows)] = await _read_share_groups([group], coordinators, user)
    return GroupDetail(
        broker=read_broker_summary(components, user),
        group=group_row,
        protocol=protocol,
        members=members,
        offsets=tuple(offset_rows),
    )


def _build_offset_row(topic: str, index: int, commit: CommittedOffset, lag: int | None) -> OffsetRow:
    return OffsetRow(
        topic=topic,
        partition=index,
        committed_offset=commit.offset,
        end_offset=None if lag is None else commit.offset + lag,
        lag=lag,
    )


async def _read_members(
    group: AnyGroup, image: MetadataImage, user: HttpUser, time_slice: TimeSlice
) -> tuple[MemberRow, ...]:
    rows = []
    members: Iterable[ClassicGroupMember | ConsumerGroupMember] = group.members.values()
    for member in list(islice(members, MAX_SHOWN_MEMBERS)):
        if isinstance(member, ConsumerGroupMember):
            instance_id, assignment_lines = (
                member.instance_id,
                _format_consumer_assignment(member.assigned, image, user),
            )
        else:
            instance_id = member.group_instance_id
            is_consumer = member.protocol_type == CONSUMER_PROTOCOL_TYPE
            assignment_lines = _format_classic_assignment(member.assignment, user) if is_consumer else ()
        rows.append(
            MemberRow(
                member_id=member.member_id,
                instance_id=instance_id,
                client_id=member.client_id,
                client_host=member.client_host,
                assignment=assignment_lines,
            )
        )
        await time_slice.maybe_yield()
    return tuple(rows)


def _format_classic_assignment(data: bytes, user: HttpUser) -> tuple[str, ...]:
    if len(data) > MAX_ASSIGNMENT_BYTES:
        return ("too large to display",)
    try:
        assigned = parse_assignment(data).assigned_partitions if data else []
    except ProtocolError:
        return ()
    return _format_assignment([(entry.topic, entry.partitions) for entry in assigned], user)


def _format_consumer_assignment(
    assigned: Mapping[bytes, Collection[int]], image: MetadataImage, user: HttpUser
) -> tuple[str, ...]:
    topics_by_id = image.topics_by_id
    return _format_assignment(
        [(topics_by_id[topic_id].name, indexes) for topic_id, indexes in assigned.items() if topic_id in topics_by_id],
        user,
    )


def _format_assignment(assigned: Sequence[tuple[str, Collection[int]]], user: HttpUser) -> tuple[str, ...]:
    assigned = [(topic, indexes) for topic, indexes in assigned if user.is_authorized(TOPIC_DESCRIBE, topic)]
    omitted_count = len(assigned) - MAX_SHOWN_TOPICS
    displayed = [f"{topic}: {_format_partitions(indexes)}" for topic, indexes in assigned[:MAX_SHOWN_TOPICS]]
    return (*displayed, f"and {omitted_count} more topics") if omitted_count > 0 else tuple(displayed)


def _format_partitions(indexes: Collection[int]) -> str:
    omitted_count = len(indexes) - MAX_SHOWN_PARTITIONS
    displayed = ", ".join(map(str, nsmallest(MAX_SHOWN_PARTITIONS, indexes)))
    return displayed + (f" and {omitted_count} more" if omitted_count > 0 else "")
