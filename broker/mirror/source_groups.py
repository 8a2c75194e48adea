"""Reads the groups of a source cluster and their committed offsets."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Container, Mapping, Sequence
from typing import NamedTuple

from odradek.broker.client.errors import ClientError, raise_for_error
from odradek.broker.client.requests import MAX_OFFSET_FETCH_VERSION
from odradek.broker.mirror.source import SourceCluster, ask_each, split
from odradek.broker.runtime.slicing import TimeSlice, sliced
from odradek.config.mirror import MirrorConfig
from odradek.protocol.errors import ErrorCode
from odradek.protocol.messages.find_coordinator import FindCoordinatorRequest
from odradek.protocol.messages.list_groups import ListGroupsRequest
from odradek.protocol.messages.offset_fetch import OffsetFetchRequest, OffsetFetchRequestGroup
from odradek.storage.segment.names import CONSUMER_OFFSETS_TOPIC
from odradek.storage.types import TopicPartition

GROUPS_PER_REQUEST = 100
MAX_GROUPS = 100_000
MAX_GROUP_ID_LENGTH = 1_000


class SourceGroup(NamedTuple):
    """A group at the source."""

    coordinator_id: int
    is_share_group: bool = False
    has_members: bool = False


class Position(NamedTuple):
    """The part of a committed offset that is copied. Leader epochs are not, because the destination has its own."""

    offset: int
    metadata: str


async def list_groups(source: SourceCluster, config: MirrorConfig) -> tuple[dict[str, SourceGroup], list[str]]:
    """Return the included groups, and errors that may hide some. Raises ClientError if the brokers are unknown."""
    groups: dict[str, SourceGroup] = {}
    errors: list[str] = []
    if not config.groups_include:
        return groups, errors
    for topic in (await source.metadata([CONSUMER_OFFSETS_TOPIC])).topics[:1]:
        # There are no partitions without the permission to describe the topic.
        if offline := [each.partition_index async for each in sliced(topic.partitions) if each.leader_id < 0]:
            errors.append(f"The source's {CONSUMER_OFFSETS_TOPIC}-{offline[0]} has no leader.")

    async def ask(node_id: int) -> None:
        try:
            response = await source.request(node_id, ListGroupsRequest())
            raise_for_error(response.error_code)
            async for group in sliced(response.groups):
                if not config.includes_group(group.group_id):
                    continue
                if len(groups) >= MAX_GROUPS:
                    raise ClientError(f"mirror.groups.include matches more than {MAX_GROUPS} groups.")
                if len(group.group_id) <= MAX_GROUP_ID_LENGTH:
                    groups[group.group_id] = SourceGroup(
                        node_id, group.group_type.lower() == "share", group.group_state not in ("", "Empty", "Dead")
                    )
                elif not errors:
                    errors.append(f"The id of group {group.group_id:.80} is too long to be mirrored.")
        except ClientError as error:
            errors.append(f"Cannot list the groups of source broker {node_id}: {error}")

    await ask_each(source.broker_ids, ask)
    return groups, errors


async def for_each_batch(
    groups: Mapping[str, SourceGroup], read: Callable[[int, Sequence[str]], Awaitable[None]]
) -> list[str]:
    """Call `read` with each coordinator and batches of its groups, except share groups. Returns the errors."""
    by_coordinator: dict[int, list[str]] = {}
    errors = []
    async for group_id, group in sliced(groups.items()):
        if not group.is_share_group:
            by_coordinator.setdefault(group.coordinator_id, []).append(group_id)

    async def ask(node_id: int) -> None:
        try:
            for batch in split(by_coordinator[node_id], GROUPS_PER_REQUEST):
                await read(node_id, batch)
        except ClientError as error:
            errors.append(f"Cannot read group offsets from source broker {node_id}: {error}")

    await ask_each(list(by_coordinator), ask)
    return errors


async def find_groups(source: SourceCluster, group_ids: Sequence[str]) -> dict[str, SourceGroup]:
    """Find the coordinators of groups that need not exist. Omits the groups with an error, or raises ClientError."""
    response = await source.request(None, FindCoordinatorRequest(key=group_ids[0], coordinator_keys=list(group_ids)))
    batched = {each.key: each for each in response.coordinators[: len(group_ids)]}  # Kafka 2.8 has only v3 (KIP-699)
    found = {k: batched.get(k) or await source.request(None, FindCoordinatorRequest(key=k), 3) for k in group_ids}
    return {key: SourceGroup(each.node_id) for key, each in found.items() if not each.error_code}


async def fetch_offsets(
    source: SourceCluster, node_id: int, ids: Sequence[str], wanted: Container[TopicPartition], *, require_stable: bool
) -> dict[str, tuple[int, dict[TopicPartition, Position]]]:
    """Return each group's error code and its offsets in the wanted partitions, or raise ClientError."""
    groups = [OffsetFetchRequestGroup(group_id=group_id, topics=None) for group_id in ids]
    request = OffsetFetchRequest(group_id=ids[0], groups=groups, require_stable=require_stable)
    response = await source.request(node_id, request, MAX_OFFSET_FETCH_VERSION)
    fetched = {group.group_id: group for group in response.groups[: len(ids)]}  # Kafka 2.8 has only v7 (KIP-709)

    async def ask(group_id: str) -> None:
        request = OffsetFetchRequest(group_id=group_id, topics=None, require_stable=require_stable)
        fetched[group_id] = await source.request(node_id, request, 7)

    await ask_each([group_id for group_id in ids if group_id not in fetched], ask)
    results, time_slice = {}, TimeSlice()
    for group_id in ids:
        group = fetched[group_id]
        code, positions = 0 if group.error_code == ErrorCode.GROUP_ID_NOT_FOUND else group.error_code, {}
        async for topic in sliced(group.topics, time_slice):
            async for each in sliced(topic.partitions, time_slice):
                if (tp := TopicPartition(topic.name, each.partition_index)) in wanted:
                    code = code or each.error_code
                    if each.committed_offset >= 0:
                        positions[tp] = Position(each.committed_offset, each.metadata or "")
        results[group_id] = code, positions
    return results
