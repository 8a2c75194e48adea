"""Reads the groups of a source cluster and their committed offsets."""

from __future__ import annotations

from collections.abc import Collection, Container, Sequence
from typing import NamedTuple

from odradek.broker.client.errors import ClientError, raise_for_error
from odradek.broker.client.requests import MAX_OFFSET_FETCH_VERSION
from odradek.broker.mirror.source import SourceCluster, for_each_broker
from odradek.broker.runtime.slicing import TimeSlice, sliced
from odradek.config.mirror import MirrorConfig
from odradek.protocol.errors import ErrorCode
from odradek.protocol.messages.find_coordinator import FindCoordinatorRequest
from odradek.protocol.messages.list_groups import ListGroupsRequest
from odradek.protocol.messages.offset_fetch import OffsetFetchRequest, OffsetFetchRequestGroup
from odradek.storage.segment.names import CONSUMER_OFFSETS_TOPIC
from odradek.storage.types import TopicPartition

MAX_GROUPS = 100_000
MAX_GROUP_ID_LENGTH = 1_000


class SourceGroup(NamedTuple):
    """A group at the source."""

    coordinator_id: int
    is_share_group: bool = False
    has_members: bool = False


class GroupListing(NamedTuple):
    """The groups that a mirror includes, by id. If there are errors, groups may be missing."""

    groups: dict[str, SourceGroup]
    errors: list[str]


class Position(NamedTuple):
    """The part of a committed offset that is copied. Leader epochs are not, because the destination has its own."""

    offset: int
    metadata: str


class GroupOffsets(NamedTuple):
    """A group's offsets. They are complete only if there is no error."""

    error_code: int
    positions: dict[TopicPartition, Position]


async def list_groups(source: SourceCluster, config: MirrorConfig) -> GroupListing:
    """List the groups of every broker. Raises ClientError if the brokers themselves are unknown."""
    listing = GroupListing({}, [])
    if not config.groups_include:
        return listing
    for topic in (await source.metadata([CONSUMER_OFFSETS_TOPIC])).topics[:1]:
        async for partition in sliced(topic.partitions):  # empty without the permission to describe the topic
            if partition.leader_id < 0:
                listing.errors.append(
                    f"The source's {CONSUMER_OFFSETS_TOPIC}-{partition.partition_index} has no leader."
                )
                break

    async def ask(node_id: int) -> None:
        try:
            response = await source.request(node_id, ListGroupsRequest())
            raise_for_error(response.error_code)
            async for group in sliced(response.groups):
                if not config.includes_group(group.group_id):
                    continue
                if len(listing.groups) >= MAX_GROUPS:
                    raise ClientError(f"mirror.groups.include matches more than {MAX_GROUPS} groups.")
                if len(group.group_id) <= MAX_GROUP_ID_LENGTH:
                    listing.groups[group.group_id] = SourceGroup(
                        node_id, group.group_type.lower() == "share", group.group_state not in ("", "Empty", "Dead")
                    )
                elif not listing.errors:
                    listing.errors.append(f"The id of group {group.group_id:.80} is too long to be mirrored.")
        except ClientError as error:
            listing.errors.append(f"Cannot list the groups of source broker {node_id}: {error}")

    await for_each_broker(source.broker_ids, ask)
    return listing


async def find_groups(source: SourceCluster, group_ids: Sequence[str]) -> dict[str, SourceGroup]:
    """Find the coordinators of groups that need not exist. Omits the groups with an error, or raises ClientError."""
    response = await source.request(None, FindCoordinatorRequest(coordinator_keys=list(group_ids)))
    found = response.coordinators[: len(group_ids)]
    return {each.key: SourceGroup(each.node_id) for each in found if not each.error_code and each.key in group_ids}


async def fetch_offsets(
    source: SourceCluster,
    node_id: int,
    group_ids: Collection[str],
    partitions: Container[TopicPartition],
    *,
    require_stable: bool,
) -> dict[str, GroupOffsets]:
    """Return each group's offsets in some partitions, or raise ClientError. Needs Kafka 3.0 (KIP-709)."""
    groups = [OffsetFetchRequestGroup(group_id=group_id, topics=None) for group_id in group_ids]
    request = OffsetFetchRequest(groups=groups, require_stable=require_stable)
    response = await source.request(node_id, request, MAX_OFFSET_FETCH_VERSION)
    results = dict.fromkeys(group_ids, GroupOffsets(ErrorCode.UNSUPPORTED_VERSION, {}))
    time_slice = TimeSlice()
    for group in response.groups[: len(groups)]:
        code, positions = 0 if group.error_code == ErrorCode.GROUP_ID_NOT_FOUND else group.error_code, {}
        async for topic in sliced(group.topics, time_slice):
            async for each in sliced(topic.partitions, time_slice):
                if (tp := TopicPartition(topic.name, each.partition_index)) in partitions:
                    code = code or each.error_code
                    if each.committed_offset >= 0:
                        positions[tp] = Position(each.committed_offset, each.metadata or "")
        if group.group_id in results:
            results[group.group_id] = GroupOffsets(code, positions)
    return results
