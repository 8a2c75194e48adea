"""Reads groups, their members and their lag for the console."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cache, partial
from heapq import nsmallest
from itertools import chain, islice, repeat
from typing import NamedTuple

from odradek.broker.coordinator.errors import CoordinatorError, GroupIdNotFound
from odradek.broker.coordinator.group.classic.group import ClassicGroupMember
from odradek.broker.coordinator.group.consumer.group import ConsumerGroup
from odradek.broker.coordinator.group.consumer.member import ConsumerGroupMember
from odradek.broker.coordinator.group.consumer_protocol import CONSUMER_PROTOCOL_TYPE, parse_assignment
from odradek.broker.coordinator.group.limits import AnyGroup
from odradek.broker.coordinator.group.offsets import NO_OFFSET
from odradek.broker.coordinator.group.records import CommittedOffset
from odradek.broker.coordinator.group.streams.assignor import ASSIGNOR_NAME
from odradek.broker.coordinator.group.streams.group import StreamsGroup
from odradek.broker.coordinator.group.streams.tasks import TaskRole
from odradek.broker.coordinator.runtime.rebalance_log import Member
from odradek.broker.metadata.image import NO_LEADER, MetadataImage
from odradek.broker.monitoring.components import MonitoredComponents
from odradek.broker.monitoring.coordinators import Coordinators
from odradek.broker.monitoring.lag.history import EndOffsets, LagSample, TopicLagHistory, hash_members
from odradek.broker.monitoring.lag.selection import list_consumed_topics
from odradek.broker.monitoring.lag.timestamps import RecordTimestampCache
from odradek.broker.partition.fetch_positions import hash_client
from odradek.broker.runtime.executors import Pool
from odradek.broker.runtime.names import MAX_NAME_BYTES, measure_name, shorten_name
from odradek.broker.runtime.slicing import TimeSlice, sliced
from odradek.broker.runtime.timeouts import timeout
from odradek.broker.security.acl import GROUP_DESCRIBE, TOPIC_DESCRIBE
from odradek.broker.web.console.model import GroupDetail, GroupEventRow, GroupRow, MemberRow, OffsetRow, UnreadGroups
from odradek.broker.web.console.pagination import ROWS_PER_PAGE, find_page, sorted_range, top_groups
from odradek.broker.web.console.readers.disk import read_from_disk
from odradek.broker.web.console.readers.next_records import read_next_records
from odradek.broker.web.console.truncation import MAX_TEXT_LENGTH
from odradek.broker.web.server import HttpError, HttpUser
from odradek.protocol.errors import ProtocolError

Assignment = Sequence[tuple[str, Collection[int]]]

MAX_SHOWN_EVENTS = 12
MAX_SHOWN_TOPICS = 20
"""Topics shown per assignment."""
MAX_SHOWN_PARTITIONS = 20
"""Partitions shown per topic in an assignment."""
MAX_ASSIGNMENT_BYTES = 16_384
"""Largest classic protocol assignment that is parsed for display.

An assignment is written by a client (the group leader), so it can be very large. Parsing it blocks the event loop for
about 0.1 ms per KiB.
"""
MAX_LIST_BYTES = 10 * 1024 * 1024
"""The size in JSON of one broker's list of groups. Groups with members take priority."""
ROW_BYTES = 80
"""The size of a group's row without its id."""
OFFSETS_PER_REPLY = 5_000
"""About 9 MiB of JSON at most, if every row has a long topic name and a long client id that needs escaping."""
MAX_TIMESTAMP_LOOKUPS = 120
LOOKUP_TIMEOUT_S = 1.0
NO_RECORD_MS = 2**63 - 1
SHARE_GROUP_TYPE = "share"
STREAMS_GROUP_TYPE = "streams"
LOADING_REASON = "the group coordinator is loading"


class MemberQuery(NamedTuple):
    """Selects a page of a group's members. With a topic, only the members that consume one partition count."""

    page: int = 1
    topic: str = ""
    partition: int = 0


FIRST_MEMBERS = MemberQuery()


async def read_groups(
    components: MonitoredComponents, user: HttpUser, topic: str | None = None
) -> tuple[list[GroupRow], str]:
    """List the groups that this broker coordinates and `user` may describe.

    Args:
        user: Lag is limited to the topics that this user may describe.
        topic: Lists only the groups that subscribe to this topic or have offsets in it, with their lag in it.

    Returns:
        The rows, and the reason that some or all groups are missing, or an empty string.
    """
    coordinators = components.get_coordinators()
    if coordinators is None:
        return [], ""
    if coordinators.groups.count_partitions()["loading"]:
        return [], LOADING_REASON
    end_offsets = await _refresh_end_offsets(components, coordinators)
    is_visible = cache(lambda name: topic in (None, name) and user.is_authorized(TOPIC_DESCRIBE, name))
    time_slice = TimeSlice()
    rows: list[tuple[AnyGroup, GroupRow]] = []
    share_groups: list[AnyGroup] = []
    for shard in coordinators.groups.shards():
        for group in list(shard.all_groups()):
            await time_slice.maybe_yield()
            if not user.is_authorized(GROUP_DESCRIBE, group.group_id):
                continue
            if group.group_type == SHARE_GROUP_TYPE:
                share_groups.append(group)
                continue
            lags: list[int | None] = []
            bounds: list[int | None] = []
            offsets = shard.offsets.get_group_offsets(group.group_id)
            for name in list_consumed_topics(group, (*offsets, *components.lag_history.topics(group.group_id))):
                if is_visible(name):
                    lags += [lag for _, _, lag in end_offsets.compute_lags(name, offsets.get(name, {}))]
                    bounds += [lag for _, _, lag in end_offsets.bound_lags(group, name, offsets.get(name, {}))]
                await time_slice.maybe_yield()
            rows.append((group, _build_group_row(group, lags + bounds, bounds)))
    share_offsets = await _read_share_offsets(share_groups, coordinators, is_visible)
    async for group in sliced(share_groups):
        rows.append((group, _build_group_row(group, [row.lag for row in share_offsets.get(group.group_id, ())])))
    rows = [(group, row) for group, row in rows if topic is None or row.partition_count or _is_subscribed(group, topic)]
    listed, free_bytes = [], MAX_LIST_BYTES
    async for group, row in sliced(sorted(rows, key=lambda entry: not entry[0].members)):
        if (size_bytes := ROW_BYTES + measure_name(group.group_id)) <= free_bytes:
            free_bytes -= size_bytes
            listed.append(row)
    return listed, "" if len(listed) == len(rows) else "there are too many groups to list"


async def read_unread_groups(
    components: MonitoredComponents, user: HttpUser, topic: str, indexes: list[int], starts: list[int], ends: list[int]
) -> UnreadGroups:
    """Find the groups of this broker that consume a topic and have not read some ranges of its offsets.

    A group that has no offset in a partition has read none of it.

    Args:
        user: Needs DESCRIBE on the topic and on each group.
        indexes: The partition of each range.
        starts: The first offset of each range.
        ends: The offset after each range.
    """
    coordinators = components.get_coordinators()
    if coordinators is None or not user.is_authorized(TOPIC_DESCRIBE, topic):
        return UnreadGroups((), 0, is_complete=False)
    consumers, error = await read_groups(components, user, topic)
    is_complete = not error and not coordinators.groups.failed_partitions()
    rows, time_slice = [], TimeSlice()
    for row in consumers:
        await time_slice.maybe_yield()
        try:
            offsets = await _read_topic_offsets(coordinators, row.group_id, topic)
        except CoordinatorError:
            is_complete = False
            continue
        ranges = zip(indexes, starts, ends, strict=False)
        counts = [count for index, start, end in ranges if (count := end - max(start, offsets.get(index, 0))) > 0]
        if counts:
            rows.append(row._replace(partition_count=len(counts), lag=sum(counts), uncommitted_lag=0))
    shown = await components.executors.run(Pool.MONITORING, partial(top_groups, rows, ROWS_PER_PAGE))
    return UnreadGroups(shown, len(rows), is_complete)


async def _read_topic_offsets(coordinators: Coordinators, group_id: str, topic: str) -> dict[int, int]:
    """Return a group's committed offsets or start offsets by partition."""
    group = coordinators.groups.get_group(group_id)
    if group.group_type == SHARE_GROUP_TYPE:
        rows = await _read_share_offsets([group], coordinators, lambda name: name == topic)
        return {row.partition: row.committed_offset for row in rows.get(group_id, ())}
    commits = coordinators.groups.committed_offsets(group_id).get(topic, {})
    return {index: commit.offset for index, commit in commits.items()}


async def _refresh_end_offsets(components: MonitoredComponents, coordinators: Coordinators) -> EndOffsets:
    await components.peer_offsets.refresh(coordinators.image, coordinators.groups.shards())
    return components.lag_history.create_end_offsets(coordinators.image)


def _is_subscribed(group: AnyGroup, topic: str) -> bool:
    return group.is_subscribed_to(topic) if isinstance(group, ConsumerGroup) else topic in group.subscribed_topic_names


async def _read_share_offsets(
    groups: Sequence[AnyGroup], coordinators: Coordinators, is_visible: Callable[[str], bool]
) -> dict[str, list[OffsetRow]]:
    if not groups:
        return {}
    from odradek.broker.monitoring.lag.share import read_share_lag

    lags = await read_share_lag(coordinators.groups, coordinators.image, groups)
    return {
        group_id: [
            OffsetRow(row.topic, row.partition, row.start_offset, None, row.lag)
            for row in sorted(rows)
            if is_visible(row.topic)
        ]
        async for group_id, rows in sliced(lags.items())
    }


def _build_group_row(group: AnyGroup, lags: Sequence[int | None], bounds: Iterable[int | None] = ()) -> GroupRow:
    return GroupRow(
        group_id=group.group_id,
        group_type=group.group_type,
        state=group.state.value,
        member_count=len(group.members),
        partition_count=len(lags),
        lag=sum(lag for lag in lags if lag and lag > 0),  # an offset beyond the log end must not hide other lags
        uncommitted_lag=sum(filter(None, bounds)),
    )


def find_coordinator(components: MonitoredComponents, group_id: str) -> int:
    """Return the node id of a group's coordinator, or of this broker if there is none. Creates no offsets topic."""
    coordinators, leader = components.get_coordinators(), NO_LEADER
    if components.is_clustered and coordinators is not None:
        topic = coordinators.image.topics_by_name.get(coordinators.groups.TOPIC)
        leader = NO_LEADER if topic is None else topic.partitions[coordinators.groups.partition_for(group_id)].leader
    return components.config.node_id if leader == NO_LEADER else leader


async def find_long_group_id(components: MonitoredComponents, user: HttpUser, shortened_id: str) -> list[str]:
    """Find the group in `components` that has a `shortened_id` and that `user` may describe.

    Returns:
        Its id in parts that are too short to be truncated, or an empty list.
    """
    coordinators, prefix = components.get_coordinators(), shortened_id[: MAX_NAME_BYTES // 4]
    shards = () if coordinators is None else coordinators.groups.shards()
    async for each in sliced(group.group_id for shard in shards for group in list(shard.all_groups())):
        if user.is_authorized(GROUP_DESCRIBE, each) and each.startswith(prefix) and shorten_name(each) == shortened_id:
            return [each[start : start + MAX_TEXT_LENGTH] for start in range(0, len(each), MAX_TEXT_LENGTH)]
    return []


async def read_group(components: MonitoredComponents, user: HttpUser, group_id: str) -> GroupDetail | None:
    """Read one group that this broker coordinates.

    Args:
        user: Offsets, lag and assignments are limited to the topics that this user may describe.

    Returns:
        The group with its first page of members and all its offsets, or None if it does not exist, the user
        may not describe it, or the coordinators have not started. Partitions with a lag have no `lag_seconds` yet.

    Raises:
        HttpError: The group coordinator is loading or has moved (503).
    """
    return await _read_group(components, user, group_id, "", None)


async def read_group_range(
    components: MonitoredComponents, user: HttpUser, group_id: str, after: str
) -> tuple[GroupDetail | None, str]:
    """Like `read_group`, with up to OFFSETS_PER_REPLY offsets. The totals and the current lag cover only these.

    Args:
        user: Offsets, lag and assignments are limited to the topics that this user may describe.
        after: The range begins after the offset with this key. An empty string selects the first offsets.

    Returns:
        The group, and `after` for the next call, or an empty string if no offsets remain.
    """
    detail = await _read_group(components, user, group_id, after, OFFSETS_PER_REPLY)
    if detail is None or len(detail.offsets) < OFFSETS_PER_REPLY:
        return detail, ""
    return detail, _offset_key(detail.offsets[-1].topic, detail.offsets[-1].partition)


def merge_group_ranges(ranges: Sequence[GroupDetail | None]) -> GroupDetail | None:
    """Combine the results of `read_group_range`. Return None if the group was deleted between two of them."""
    if (last := ranges[-1]) is None:
        return None
    parts = list(filter(None, ranges))
    offsets, lag = tuple(chain(*(part.offsets for part in parts))), sum(part.group.lag for part in parts)
    current = LagSample(last.lag_history[-1].time_ms, lag)
    uncommitted_lag = sum(part.group.uncommitted_lag for part in parts)
    return last._replace(
        group=last.group._replace(partition_count=len(offsets), lag=lag, uncommitted_lag=uncommitted_lag),
        offsets=offsets,
        lag_history=(*last.lag_history[:-1], current),
    )


def _offset_key(topic: str, index: int) -> str:
    """Return a string that sorts like the pair, because a space precedes every character of a topic name."""
    return f"{topic} {index:010d}"


async def _read_group(
    components: MonitoredComponents, user: HttpUser, group_id: str, after: str, max_count: int | None
) -> GroupDetail | None:
    coordinators = components.get_coordinators()
    if coordinators is None or not user.is_authorized(GROUP_DESCRIBE, group_id):
        return None
    end_offsets = await _refresh_end_offsets(components, coordinators)
    try:
        group = coordinators.groups.get_group(group_id)
        committed_offsets = coordinators.groups.committed_offsets(group_id)
    except GroupIdNotFound:
        return None
    except CoordinatorError as error:
        raise HttpError("503 Service Unavailable", str(error) or type(error).__name__) from error
    is_visible = cache(partial(user.is_authorized, TOPIC_DESCRIBE))
    history, now_ms = components.lag_history.topics(group_id), components.clock.now_ms()
    members, _ = await _read_member_rows(group, coordinators.image, is_visible, FIRST_MEMBERS)
    if group.group_type == SHARE_GROUP_TYPE:
        share_offsets = (await _read_share_offsets([group], coordinators, is_visible)).get(group_id, [])
        first = bisect_right(share_offsets, after, key=lambda row: _offset_key(row.topic, row.partition))
        offsets = share_offsets[first:][:max_count]
    else:
        owners = await _find_owners(group, coordinators.image)
        first_topic = after.partition(" ")[0]
        consumed = list_consumed_topics(group, (*committed_offsets, *history))
        names = [name async for name in sliced(consumed) if name >= first_topic and is_visible(name)]
        topics = await components.executors.run(Pool.MONITORING, partial(sorted_range, names, str, 0, len(names)))
        rows = chain.from_iterable(
            _iterate_offsets(group, topic, dict(committed_offsets.get(topic, {})), after, end_offsets, owners)
            for topic in topics
        )
        offsets = await _identify_fetchers(coordinators, group, islice(rows, max_count))
    if components.lag_history.is_current(group_id):
        offsets = [_add_stall(row, history.get(row.topic), now_ms) async for row in sliced(offsets)]
    bounds = [row.lag for row in offsets if row.committed_offset == NO_OFFSET]
    totals = _build_group_row(group, [row.lag for row in offsets], bounds)
    current = LagSample(components.clock.now_ms(), totals.lag)
    return GroupDetail(
        group=totals,
        protocol=_get_assignor(group),
        members=members,
        offsets=tuple(offsets),
        coordinator=components.config.node_id,
        lag_history=(*components.lag_history.samples(group_id, is_visible), current),
        events=tuple(
            GroupEventRow(
                time_ms=each.time_ms,
                reason=each.reason,
                client_id=each.client_id,
                client_reason=each.client_reason if user.may_describe_everything else "",
                starts_rebalance=each.starts_rebalance,
            )
            for each in reversed(coordinators.groups.group_stats.rebalance_log.get(group_id)[-MAX_SHOWN_EVENTS:])
        ),
    )


async def _identify_fetchers(coordinators: Coordinators, group: AnyGroup, rows: Iterable[OffsetRow]) -> list[OffsetRow]:
    """Set `client_hash` in an empty group, and clear it if another group reads the topic with the same client."""
    events = () if group.members else coordinators.groups.group_stats.rebalance_log.get(group.group_id)
    last_hash = next((hash_client(e.client_id, e.client_host) for e in reversed(events) if e.is_departure), None)
    own_hashes = {last_hash, *hash_members(group)}
    shared_topics: set[str] = set()
    async for other in sliced(each for shard in coordinators.groups.shards() for each in list(shard.all_groups())):
        if other is not group and not own_hashes.isdisjoint(hash_members(other)):
            shared_topics.update(list_consumed_topics(other, ()))
    identified = []
    async for row in sliced(rows):
        client_hash = last_hash if row.client_hash is None else row.client_hash
        identified.append(row._replace(client_hash=None if row.topic in shared_topics else client_hash))
    return identified


def _add_stall(row: OffsetRow, series: TopicLagHistory | None, now_ms: int) -> OffsetRow:
    stall = series.get_stall(row.partition, row.committed_offset) if series and row.lag else None
    return row if stall is None else row._replace(stalled_ms=max(now_ms - stall.since_ms, 0))


def _get_assignor(group: AnyGroup) -> str:
    if isinstance(group, StreamsGroup):
        return ASSIGNOR_NAME
    return ", ".join(sorted(group.assignor_counts)) if isinstance(group, ConsumerGroup) else group.protocol_name or ""


def _iterate_offsets(
    group: AnyGroup,
    topic: str,
    commits: Mapping[int, CommittedOffset],
    after: str,
    end_offsets: EndOffsets,
    owners: Mapping[tuple[str, int], Member],
) -> Iterator[OffsetRow]:
    """Yield the rows of a topic whose keys follow `after`. Lags are computed on demand, so the caller can yield."""
    bounds = {index: (index, offset, lag) for index, offset, lag in end_offsets.bound_lags(group, topic, commits)}
    indexes = sorted((*commits, *bounds))
    for index in indexes[bisect_right(indexes, after, key=partial(_offset_key, topic)) :]:
        _, offset, lag = bounds.get(index) or end_offsets.compute_lags(topic, {index: commits[index]})[0]
        owner = owners.get((topic, index))
        yield OffsetRow(
            topic=topic,
            partition=index,
            committed_offset=NO_OFFSET if index in bounds else offset,
            end_offset=None if lag is None else offset + lag,
            lag=lag,
            lag_seconds=None if lag is None or lag > 0 else 0.0,
            commit_time_ms=None if index in bounds else commits[index].commit_timestamp_ms,
            client_id=None if owner is None else owner.client_id,
            client_hash=None if owner is None else hash_client(owner.client_id, owner.client_host),
        )


async def read_fetched_offsets(
    components: MonitoredComponents, user: HttpUser, topics: list[str], indexes: list[int], client_hashes: list[int]
) -> list[int | None]:
    """Return the offset of each client's latest fetch in a partition, or None if this broker does not know it.

    `user` needs DESCRIBE on the topics.
    """
    partitions = components.partitions
    return [
        partitions.fetch_positions.find_latest(partitions.find((topic, index)), (client_hash,))
        if user.is_authorized(TOPIC_DESCRIBE, topic)
        else None
        async for topic, index, client_hash in sliced(zip(topics, indexes, client_hashes, strict=False))
    ]


async def read_record_timestamps(
    components: MonitoredComponents, user: HttpUser, topics: list[str], indexes: list[int], offsets: list[int]
) -> list[int | None]:
    """Look up the timestamps of up to MAX_TIMESTAMP_LOOKUPS records in the partitions of this broker.

    Args:
        user: Needs DESCRIBE on the topics.
        topics: The topic of each record.
        indexes: The partition of each record.
        offsets: The offset of each record. Deleted and aborted records and transaction markers are skipped.

    Returns:
        Epoch milliseconds for each record, or None if this broker cannot read it within LOOKUP_TIMEOUT_S.
        The result is NO_RECORD_MS if no record remains.
    """
    partitions, monotonic_ns = components.partitions, components.clock.monotonic_ns
    timestamps = RecordTimestampCache(
        partial(read_from_disk, components),
        monotonic_ns,
        partitions.handle_storage_failure,
        components.remote_timestamps,
    )
    next_offsets: list[int | None] = []
    with suppress(TimeoutError):
        async with timeout(LOOKUP_TIMEOUT_S):
            next_offsets = await read_next_records(components, user, topics, indexes, offsets, [None] * len(offsets))
    lookups: list[Callable[[], int | None]] = []
    rows = zip(topics, indexes, offsets, chain(next_offsets, repeat(None)), strict=False)
    for topic, index, offset, next_offset in islice(rows, MAX_TIMESTAMP_LOOKUPS):
        partition = partitions.find((topic, index)) if user.is_authorized(TOPIC_DESCRIBE, topic) else None
        if partition is None or offset >= partition.log.log_end_offset:
            lookups.append(lambda: None)
        elif (offset := max(next_offset or offset, partition.log.log_start_offset)) >= partition.log.log_end_offset:
            lookups.append(lambda: NO_RECORD_MS)
        else:
            entry = timestamps.request_partition(partition)
            entry.request(offset)
            lookups.append(partial(entry.get_timestamp, offset))
    try:
        await timestamps.end_refresh()
        await timestamps.wait_for_lookups(LOOKUP_TIMEOUT_S)
    finally:
        await timestamps.close()
    return [get_timestamp() for get_timestamp in lookups]


async def read_members(
    components: MonitoredComponents, user: HttpUser, group_id: str, query: MemberQuery
) -> tuple[tuple[MemberRow, ...], int]:
    """Return a page of a group's members, and the number of members on all pages.

    `user` needs DESCRIBE on the group, and sees the assignments of the topics that this user may describe.
    """
    if (coordinators := components.get_coordinators()) is not None and user.is_authorized(GROUP_DESCRIBE, group_id):
        with suppress(CoordinatorError):
            group, is_visible = coordinators.groups.get_group(group_id), partial(user.is_authorized, TOPIC_DESCRIBE)
            return await _read_member_rows(group, coordinators.image, cache(is_visible), query)
    return (), 0


async def select_members(
    group: AnyGroup, image: MetadataImage, is_visible: Callable[[str], bool], query: MemberQuery
) -> tuple[list[ClassicGroupMember | ConsumerGroupMember], int]:
    """Return the page of members that `query` selects, and the number of members on all pages."""

    def is_owner(member: ClassicGroupMember | ConsumerGroupMember) -> bool:
        assigned = read_assignment(group, member, image)
        return any(topic == query.topic and query.partition in indexes for topic, indexes in assigned)

    members: list[ClassicGroupMember | ConsumerGroupMember] = list(group.members.values())
    if query.topic:
        members = [each async for each in sliced(members) if is_owner(each)] if is_visible(query.topic) else []
    return members[find_page(query.page, len(members))], len(members)


async def _find_owners(group: AnyGroup, image: MetadataImage) -> dict[tuple[str, int], Member]:
    """Return the owner of each assigned partition that exists. A classic group's leader can assign any others."""
    owners: dict[tuple[str, int], Member] = {}
    members: list[ClassicGroupMember | ConsumerGroupMember] = list(group.members.values())
    async for member in sliced(members):
        for name, indexes in read_assignment(group, member, image):
            if (topic := image.topics_by_name.get(name)) is not None:
                owners.update({(name, index): member for index in indexes if 0 <= index < len(topic.partitions)})
    return owners


async def _read_member_rows(
    group: AnyGroup, image: MetadataImage, is_visible: Callable[[str], bool], query: MemberQuery
) -> tuple[tuple[MemberRow, ...], int]:
    rows = []
    members, total = await select_members(group, image, is_visible, query)
    async for member in sliced(members):
        assigned = [(topic, indexes) for topic, indexes in read_assignment(group, member, image) if is_visible(topic)]
        lines = _format_assignment(assigned)
        if isinstance(member, ClassicGroupMember):
            instance_id = member.group_instance_id
            lines = ("too large to display",) if len(member.assignment) > MAX_ASSIGNMENT_BYTES else lines
        else:
            instance_id = member.instance_id
        rows.append(MemberRow(member.member_id, instance_id, member.client_id, member.client_host, lines))
    return tuple(rows), total


def read_assignment(
    group: AnyGroup, member: ClassicGroupMember | ConsumerGroupMember, image: MetadataImage
) -> Assignment:
    """Return the partitions that a `member` of `group` consumes, named after `image`.

    In a streams group, these are the inputs of its active tasks. An assignment that cannot be parsed is empty.
    """
    if isinstance(member, ConsumerGroupMember):
        if isinstance(group, StreamsGroup):
            inputs = group.find_input_partitions(member.assigned, (TaskRole.ACTIVE,), image)
            return [(entry.topic, entry.partitions) for entry in inputs]
        topics = image.topics_by_id
        return [(topics[topic_id].name, indexes) for topic_id, indexes in member.assigned.items() if topic_id in topics]
    if member.protocol_type == CONSUMER_PROTOCOL_TYPE and 0 < len(member.assignment) <= MAX_ASSIGNMENT_BYTES:
        with suppress(ProtocolError):
            return [
                (entry.topic, entry.partitions) for entry in parse_assignment(member.assignment).assigned_partitions
            ]
    return []


def _format_assignment(assigned: Assignment) -> tuple[str, ...]:
    omitted_count = len(assigned) - MAX_SHOWN_TOPICS
    displayed = [
        f"{shorten_name(topic)}: {_format_partitions(indexes)}" for topic, indexes in assigned[:MAX_SHOWN_TOPICS]
    ]
    return (*displayed, f"and {omitted_count} more topics") if omitted_count > 0 else tuple(displayed)


def _format_partitions(indexes: Collection[int]) -> str:
    omitted_count = len(indexes) - MAX_SHOWN_PARTITIONS
    displayed = ", ".join(map(str, nsmallest(MAX_SHOWN_PARTITIONS, indexes)))
    return displayed + (f" and {omitted_count} more" if omitted_count > 0 else "")
