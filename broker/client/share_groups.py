"""Admin operations on share groups (KIP-932). `groups.py` lists and deletes them."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import NamedTuple

from odradek.broker.client.client import GROUP_KEY_TYPE, ClusterClient
from odradek.broker.client.cluster import TopicPartition
from odradek.broker.client.errors import format_error_code, raise_for_error
from odradek.broker.client.groups import (
    ConsumerGroupDescription,
    MemberDescription,
    find_coordinator_node,
    flatten_assignment,
    request_group,
)
from odradek.protocol.messages import alter_share_group_offsets as alter
from odradek.protocol.messages import delete_share_group_offsets as delete
from odradek.protocol.messages import describe_share_group_offsets as describe
from odradek.protocol.messages.share_group_describe import ShareGroupDescribeRequest

SHARE_PROTOCOL_TYPE = "share"


class SharePartitionInfo(NamedTuple):
    """A group's progress in one partition. None means unknown."""

    leader_epoch: int | None
    start_offset: int | None
    lag: int | None


def describe_share_group(client: ClusterClient, group_id: str) -> ConsumerGroupDescription:
    """Return the state and members of a share group.

    Args:
        client: Cluster client.
        group_id: The group to describe.

    Raises:
        ResponseError: The coordinator returned an error, or there is no such share group.
    """
    group = request_group(client, group_id, ShareGroupDescribeRequest(group_ids=[group_id]))
    members = [
        MemberDescription(m.member_id, "", m.client_id, m.client_host, flatten_assignment(m.assignment), m.member_epoch)
        for m in sorted(group.members, key=lambda member: member.member_id)
    ]
    coordinator = find_coordinator_node(client, group_id)
    return ConsumerGroupDescription(
        group_id, coordinator, "Share", group.group_state, group.assignor_name, members, group.group_epoch,
        group.assignment_epoch,
    )  # fmt: skip


def list_share_offsets(client: ClusterClient, group_id: str) -> dict[TopicPartition, SharePartitionInfo]:
    """Return the start offset and lag of every partition that a group has state for, sorted by partition.

    Args:
        client: Cluster client.
        group_id: Group id.

    Raises:
        ResponseError: The coordinator returned a group-level error.
    """
    wanted = describe.DescribeShareGroupOffsetsRequestGroup(group_id=group_id, topics=None)
    group = request_group(client, group_id, describe.DescribeShareGroupOffsetsRequest(groups=[wanted]))
    offsets = {
        TopicPartition(topic.topic_name, each.partition_index): SharePartitionInfo(
            *(None if min(n, each.start_offset) < 0 else n for n in (each.leader_epoch, each.start_offset, each.lag))
        )
        for topic in group.topics
        for each in topic.partitions
    }
    return dict(sorted(offsets.items()))


def alter_share_offsets(client: ClusterClient, group_id: str, offsets: Mapping[TopicPartition, int]) -> None:
    """Set the start offsets of an empty group, creating the group if necessary.

    Args:
        client: Cluster client.
        group_id: Group id.
        offsets: The first offset to deliver, by partition.

    Raises:
        ResponseError: The request failed for at least one partition.
    """
    topics: dict[str, alter.AlterShareGroupOffsetsRequestTopic] = {}
    for (name, index), offset in offsets.items():
        topic = topics.setdefault(name, alter.AlterShareGroupOffsetsRequestTopic(topic_name=name, partitions=[]))
        topic.partitions.append(
            alter.AlterShareGroupOffsetsRequestPartition(partition_index=index, start_offset=offset)
        )
    request = alter.AlterShareGroupOffsetsRequest(group_id=group_id, topics=list(topics.values()))
    response = client.request_from_coordinator(GROUP_KEY_TYPE, group_id, request)
    for result in (response, *(partition for each in response.responses for partition in each.partitions)):
        raise_for_error(result.error_code, result.error_message)


def delete_share_offsets(client: ClusterClient, group_id: str, topics: Iterable[str]) -> dict[str, str | None]:
    """Delete an empty group's state for some topics.

    Args:
        client: Cluster client.
        group_id: Group id.
        topics: Topic names.

    Returns:
        The error message for each topic, or None on success.

    Raises:
        ResponseError: The whole request was rejected.
    """
    entries = [delete.DeleteShareGroupOffsetsRequestTopic(topic_name=name) for name in topics]
    request = delete.DeleteShareGroupOffsetsRequest(group_id=group_id, topics=entries)
    response = client.request_from_coordinator(GROUP_KEY_TYPE, group_id, request)
    raise_for_error(response.error_code, response.error_message)
    return {
        topic.topic_name: (topic.error_message or format_error_code(topic.error_code)) if topic.error_code else None
        for topic in response.responses
    }
