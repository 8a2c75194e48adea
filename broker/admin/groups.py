"""Deleting groups of any type, or some of their offsets. The coordinator refuses both while they are in use."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from odradek.broker.admin.client import AdminClient
from odradek.broker.admin.errors import check_results, note_outcome
from odradek.broker.client.cluster import TopicPartition, group_by_topic
from odradek.broker.client.errors import format_error_code
from odradek.protocol.messages import delete_share_group_offsets as share
from odradek.protocol.messages import offset_delete
from odradek.protocol.messages.delete_groups import DeleteGroupsRequest


async def delete_group(client: AdminClient, group_id: str) -> None:
    """Delete a group with all of its offsets."""
    request, details = DeleteGroupsRequest(groups_names=[group_id]), {"group": group_id}
    response = await client.send_change(
        "delete_group", request, lambda each: each.results, details=details, group_id=group_id
    )
    check_results(response.results)


async def delete_offsets(
    client: AdminClient, group_id: str, partitions: Iterable[TopicPartition]
) -> dict[TopicPartition, str | None]:
    """Delete committed offsets, and return the error message of each partition, or None."""
    topics = [
        offset_delete.OffsetDeleteRequestTopic(
            name=name, partitions=[offset_delete.OffsetDeleteRequestPartition(partition_index=i) for i in indexes]
        )
        for name, indexes in group_by_topic(partitions).items()
    ]
    response = await _send(client, offset_delete.OffsetDeleteRequest(group_id=group_id, topics=topics))
    return {
        TopicPartition(topic.name, result.partition_index): _describe(result.error_code)
        for topic in response.topics
        for result in topic.partitions
    }


async def delete_share_offsets(client: AdminClient, group_id: str, topics: Iterable[str]) -> dict[str, str | None]:
    """Delete a share group's state for some topics, and return the error message of each, or None."""
    entries = [share.DeleteShareGroupOffsetsRequestTopic(topic_name=name) for name in topics]
    response = await _send(client, share.DeleteShareGroupOffsetsRequest(group_id=group_id, topics=entries))
    return {topic.topic_name: _describe(topic.error_code, topic.error_message) for topic in response.responses}


async def _send(client: AdminClient, request: Any) -> Any:
    response = await client.send_change(
        "delete_offsets", request, lambda each: [each], details={"group": request.group_id}, group_id=request.group_id
    )
    check_results([response])
    return response


def _describe(code: int, message: str | None = None) -> str | None:
    return note_outcome(code, message or format_error_code(code)) if code else None
