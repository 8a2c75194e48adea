"""Admin operations on consumer groups, for both the classic and the consumer protocol."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple, TypeVar

from odradek.broker.client.client import ClusterClient
from odradek.broker.client.cluster import BrokerNode, TopicPartition
from odradek.broker.client.errors import (
    ClientError,
    ResponseError,
    UnsupportedApiError,
    raise_for_error,
    single_result,
)
from odradek.broker.client.requests import (
    MAX_OFFSET_COMMIT_VERSION,
    MAX_OFFSET_FETCH_VERSION,
    OffsetAndMetadata,
    build_offset_commit,
    build_offset_fetch,
    get_group_result,
    parse_committed_offsets,
    parse_offset_commit,
)
from odradek.protocol.errors import ErrorCode, ProtocolError
from odradek.protocol.messages.consumer_group_describe import ConsumerGroupDescribeRequest
from odradek.protocol.messages.describe_groups import DescribeGroupsRequest
from odradek.protocol.messages.find_coordinator import GROUP_KEY_TYPE
from odradek.protocol.messages.list_groups import ListGroupsRequest
from odradek.protocol.stored.consumer_protocol import ConsumerProtocolAssignment
from odradek.protocol.stored.framing import decode_versioned

T = TypeVar("T")
CommittedOffsets = dict[TopicPartition, OffsetAndMetadata]

CONSUMER_PROTOCOL_TYPES = ("consumer", "")
"""A simple consumer group, which only commits offsets, has an empty protocol type."""
CLASSIC_GROUP_TYPE = "Classic"
CONSUMER_MEMBER_TYPE = 1
"""Member type for the consumer protocol. Classic members have type 0."""
_TRY_CLASSIC_ERRORS = (ErrorCode.GROUP_ID_NOT_FOUND, ErrorCode.UNSUPPORTED_VERSION)


class ConsumerGroupListing(NamedTuple):
    """An entry in a ListGroups response."""

    group_id: str
    protocol_type: str
    state: str
    type: str


class MemberDescription(NamedTuple):
    """A group member and its assignment.

    The epochs and the target assignment exist only in KIP-848 groups. In such a group, `is_upgraded` is True for a
    member that uses the consumer protocol and False for a classic member. `is_upgraded` is None if the broker does not
    report the member type.
    """

    member_id: str
    instance_id: str
    client_id: str
    host: str
    partitions: list[TopicPartition]
    epoch: int | None = None
    target_epoch: int | None = None
    target_assignment: tuple[TopicPartition, ...] = ()
    is_upgraded: bool | None = None


class ConsumerGroupDescription(NamedTuple):
    """A consumer group's state, members and coordinator."""

    group_id: str
    coordinator: BrokerNode
    type: str
    state: str
    assignor: str
    members: list[MemberDescription]
    epoch: int | None = None
    assignment_epoch: int | None = None


def list_groups(
    client: ClusterClient,
    states: Iterable[str] = (),
    types: Iterable[str] = (),
    protocol_types: Collection[str] | None = CONSUMER_PROTOCOL_TYPES,
) -> list[ConsumerGroupListing]:
    """List the groups on all brokers.

    Args:
        states: Group states to include. Empty means all.
        types: Group types to include. Empty means all.
        protocol_types: Protocol types to include, or None for all. The default selects consumer groups.

    Returns:
        The groups, sorted by group id.

    Raises:
        ResponseError: A broker returned an error.
    """
    request = ListGroupsRequest(states_filter=list(states), types_filter=list(types))
    listings = {}
    for broker in client.fetch_metadata([]).brokers:
        response = client.request_with_retries(request, broker=broker)
        raise_for_error(response.error_code)
        for group in response.groups:
            if protocol_types is None or group.protocol_type in protocol_types:
                listings[group.group_id] = ConsumerGroupListing(
                    group.group_id,
                    group.protocol_type,
                    group.group_state or "Unknown",
                    group.group_type.title() or CLASSIC_GROUP_TYPE,
                )
    return [listings[name] for name in sorted(listings)]


def describe_group(client: ClusterClient, group_id: str) -> ConsumerGroupDescription:
    """Return the description of a consumer group of either protocol.

    Raises:
        ResponseError: The coordinator returned an error, or the group is not a consumer group.
    """
    try:
        group = request_group(client, group_id, ConsumerGroupDescribeRequest(group_ids=[group_id]))
        return _parse_consumer_group(group, find_coordinator_node(client, group_id))
    except UnsupportedApiError:
        pass  # an older broker has classic groups only
    except ResponseError as error:
        if error.code not in _TRY_CLASSIC_ERRORS:
            raise
    group = request_group(client, group_id, DescribeGroupsRequest(groups=[group_id]))
    return _parse_classic_group(group, find_coordinator_node(client, group_id))


def fetch_committed_offsets(client: ClusterClient, group_id: str) -> CommittedOffsets:
    """Return a group's committed offsets, sorted by partition.

    Raises:
        ResponseError: The coordinator returned a group-level error.
    """
    response = client.request_from_coordinator(
        GROUP_KEY_TYPE,
        group_id,
        build_offset_fetch(group_id),
        get_error_codes=lambda response: [get_group_result(response).error_code],
        max_version=MAX_OFFSET_FETCH_VERSION,
    )
    group = get_group_result(response)
    raise_for_error(group.error_code)
    return parse_committed_offsets(group)


def try_describe_groups(client: ClusterClient, group_ids: Sequence[str]) -> dict[str, ConsumerGroupDescription]:
    """Describe many groups with a few requests. A group that fails is omitted, and is left to `describe_group`."""
    descriptions: dict[str, ConsumerGroupDescription] = {}
    with suppress(ClientError):
        brokers = client.fetch_metadata([]).brokers
        for node_id, ids in client.group_by_coordinator(GROUP_KEY_TYPE, group_ids).items():
            if (coordinator := brokers.get(node_id)) is None:
                continue
            with suppress(UnsupportedApiError):
                groups = client.request(ConsumerGroupDescribeRequest(group_ids=ids), broker=node_id).groups
                descriptions |= _parse_successful(groups, partial(_parse_consumer_group, coordinator=coordinator))
                ids = [group.group_id for group in groups if group.error_code in _TRY_CLASSIC_ERRORS]
            if ids:
                groups = client.request(DescribeGroupsRequest(groups=ids), broker=node_id).groups
                descriptions |= _parse_successful(groups, partial(_parse_classic_group, coordinator=coordinator))
    return descriptions


def try_fetch_committed_offsets(client: ClusterClient, group_ids: Sequence[str]) -> dict[str, CommittedOffsets]:
    """Fetch the offsets of many groups. A group that fails is omitted, and is left to `fetch_committed_offsets`."""
    offsets: dict[str, CommittedOffsets] = {}
    with suppress(ClientError):
        for node_id, ids in client.group_by_coordinator(GROUP_KEY_TYPE, group_ids).items():
            response = client.request(build_offset_fetch(*ids), broker=node_id, max_version=MAX_OFFSET_FETCH_VERSION)
            offsets |= _parse_successful(response.groups, parse_committed_offsets)
    return offsets


def _parse_successful(groups: Iterable[Any], parse: Callable[[Any], T]) -> dict[str, T]:
    parsed = {}
    for group in groups:
        with suppress(ResponseError):
            raise_for_error(group.error_code)
            parsed[group.group_id] = parse(group)
    return parsed


def commit_offsets(
    client: ClusterClient,
    group_id: str,
    offsets: Mapping[TopicPartition, int],
    *,
    member_id: str = "",
    member_epoch: int = -1,
) -> None:
    """Commit offsets for a group.

    Args:
        offsets: Next offset to consume, by partition.
        member_id: Id of the committing member. Empty for a group without members.
        member_epoch: Epoch of the committing member. -1 for a group without members.

    Raises:
        ResponseError: The commit failed for at least one partition.
    """
    response = client.request_from_coordinator(
        GROUP_KEY_TYPE,
        group_id,
        build_offset_commit(group_id, offsets, member_id=member_id, member_epoch=member_epoch),
        get_error_codes=lambda response: [result.error_code for result in parse_offset_commit(response)],
        max_version=MAX_OFFSET_COMMIT_VERSION,
    )
    for result in parse_offset_commit(response):
        raise_for_error(result.error_code)


def find_coordinator_node(client: ClusterClient, group_id: str) -> BrokerNode:
    """Return the broker that coordinates a group."""
    node_id = client.find_coordinator(GROUP_KEY_TYPE, group_id)
    broker = client.fetch_metadata([]).brokers.get(node_id)
    if broker is None:
        raise ClientError(f"Broker {node_id}, which coordinates group '{group_id}', is not in the cluster.")
    return broker


def _parse_consumer_group(group: Any, coordinator: BrokerNode) -> ConsumerGroupDescription:
    members = [
        MemberDescription(
            member.member_id,
            member.instance_id or "",
            member.client_id,
            member.client_host,
            flatten_assignment(member.assignment),
            member.member_epoch,
            group.assignment_epoch,
            tuple(flatten_assignment(member.target_assignment)),
            None if member.member_type < 0 else member.member_type == CONSUMER_MEMBER_TYPE,
        )
        for member in group.members
    ]
    return ConsumerGroupDescription(
        group.group_id,
        coordinator,
        "Consumer",
        group.group_state,
        group.assignor_name,
        members,
        group.group_epoch,
        group.assignment_epoch,
    )


def _parse_classic_group(group: Any, coordinator: BrokerNode) -> ConsumerGroupDescription:
    if group.protocol_type not in CONSUMER_PROTOCOL_TYPES:
        raise ResponseError(
            ErrorCode.INCONSISTENT_GROUP_PROTOCOL,
            f"GroupId {group.group_id} is not a consumer group ({group.protocol_type}).",
        )
    members = [
        MemberDescription(
            member.member_id,
            member.group_instance_id or "",
            member.client_id,
            member.client_host,
            _decode_classic_assignment(member.member_assignment),
        )
        for member in group.members
    ]
    return ConsumerGroupDescription(
        group.group_id, coordinator, CLASSIC_GROUP_TYPE, group.group_state, group.protocol_data, members
    )


def _decode_classic_assignment(data: bytes) -> list[TopicPartition]:
    """Decode a classic member's assignment. Empty during a rebalance or if it cannot be decoded."""
    if not data:
        return []
    try:
        assignment, _ = decode_versioned(ConsumerProtocolAssignment, data)
    except ProtocolError:
        return []
    return sorted(
        TopicPartition(topic.topic, index) for topic in assignment.assigned_partitions for index in topic.partitions
    )


def flatten_assignment(assignment: Any) -> list[TopicPartition]:
    """Return the sorted partitions of an assignment in a describe response."""
    return sorted(
        TopicPartition(topic.topic_name, index) for topic in assignment.topic_partitions for index in topic.partitions
    )


def request_group(client: ClusterClient, group_id: str, request: Any) -> Any:
    """Send a request about one group to its coordinator, and return the entry in `groups` or raise ResponseError."""
    response = client.request_from_coordinator(
        GROUP_KEY_TYPE, group_id, request, get_error_codes=lambda response: [row.error_code for row in response.groups]
    )
    group = single_result(response.groups)
    raise_for_error(group.error_code, group.error_message)
    return group
