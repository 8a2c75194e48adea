"""Describes share groups (KIP-932). `groups.py` lists them."""

from __future__ import annotations

from typing import NamedTuple

from odradek.broker.client.client import ClusterClient
from odradek.broker.client.cluster import TopicPartition
from odradek.broker.client.errors import ResponseError, raise_for_error
from odradek.broker.client.groups import (
    ConsumerGroupDescription,
    MemberDescription,
    find_coordinator_node,
    flatten_assignment,
    request_group,
)
from odradek.broker.client.requests import (
    BROKER_RESOURCE,
    GROUP_RESOURCE,
    TOPIC_RESOURCE,
    SharePartitionInfo,
    build_describe_configs,
    build_describe_share_offsets,
    parse_share_offsets,
)
from odradek.protocol.errors import ErrorCode
from odradek.protocol.messages.api_versions import ApiVersionsRequest
from odradek.protocol.messages.share_group_describe import ShareGroupDescribeRequest

SHARE_PROTOCOL_TYPE = "share"


class DeadLetterQueueDescription(NamedTuple):
    """A share group's dead-letter topic, whether it gets copies, and "OK" or the reason why it gets no dead letters."""

    topic: str | None
    copies_records: bool
    status: str


def describe_share_group(client: ClusterClient, group_id: str) -> ConsumerGroupDescription:
    """Return the state and members of a share group.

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

    Raises:
        ResponseError: The coordinator returned a group-level error.
    """
    return parse_share_offsets(request_group(client, group_id, build_describe_share_offsets(group_id)))


def describe_dead_letter_queue(client: ClusterClient, group_id: str, node_id: int) -> DeadLetterQueueDescription:
    """Return a share group's dead-letter queue, and check the configs that it depends on.

    Args:
        group_id: The group, whose configs the user must be allowed to describe.
        node_id: The broker whose configs are checked.
    """

    def describe(resource_type: int, name: str, *keys: str) -> list[str]:
        names = [f"errors.deadletterqueue.{key}" for key in keys]
        request = build_describe_configs(resource_type, [name], keys=names)
        [result] = client.request_results(request, "results", broker=node_id)
        raise_for_error(result.error_code, result.error_message)
        values = {config.name: config.value for config in result.configs}
        return [values.get(name) or "" for name in names]

    def check(topic: str) -> str:
        features = client.request(ApiVersionsRequest(client_software_name="odradek", client_software_version="1"))
        if not any(row.name == "share.version" and row.max_version_level >= 2 for row in features.finalized_features):
            return "The feature share.version is below 2"
        prefix, creates = describe(BROKER_RESOURCE, str(node_id), "topic.name.prefix", "auto.create.topics.enable")
        if not topic.startswith(prefix):
            return f"The topic name does not start with '{prefix}'"
        try:
            is_enabled = describe(TOPIC_RESOURCE, topic, "group.enable") == ["true"]
        except ResponseError as error:
            if error.code != ErrorCode.UNKNOWN_TOPIC_OR_PARTITION:
                raise
            return "OK (the topic will be created)" if creates == "true" else "The topic does not exist"
        return "OK" if is_enabled else "The topic does not have errors.deadletterqueue.group.enable=true"

    topic, copies_records = describe(GROUP_RESOURCE, group_id, "topic.name", "copy.record.enable")
    try:
        status = check(topic) if topic else "Not configured"
    except ResponseError as error:
        status = f"Unknown: {error}"
    return DeadLetterQueueDescription(topic or None, copies_records == "true", status)
