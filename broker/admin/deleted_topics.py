"""Listing, undeleting and erasing the deleted topics that a broker has kept."""

from __future__ import annotations

from collections.abc import Iterable

from odradek.broker.admin.client import AdminClient
from odradek.broker.admin.errors import OperationError, check_results, describe_error
from odradek.broker.client.errors import BrokerConnectionError
from odradek.protocol.errors import ErrorCode
from odradek.protocol.messages.alter_deleted_topic import AlterDeletedTopicRequest, AlterDeletedTopicResponse
from odradek.protocol.messages.describe_deleted_topics import DeletedTopic, DescribeDeletedTopicsRequest


async def list_deleted_topics(client: AdminClient) -> list[DeletedTopic]:
    """Return the topics that can be undeleted and that the user may describe, the latest first."""
    try:
        response = await client.request(DescribeDeletedTopicsRequest())
    except BrokerConnectionError as error:
        raise OperationError(
            f"Cannot list the deleted topics: {error.message.removesuffix('.')}. Kafka and earlier releases close"
            " the connection, because their deletions are always permanent."
        ) from error
    if response.error_code:
        raise OperationError(f"Cannot list the deleted topics: {describe_error(response.error_code)}")
    return sorted(response.topics, key=lambda topic: -topic.deleted_ms)


async def find_recovery_periods(client: AdminClient, names: Iterable[str]) -> dict[str, int]:
    """Return for how many milliseconds topics could be undeleted, omitting those whose deletion is permanent."""
    try:
        response = await client.request(DescribeDeletedTopicsRequest(existing_names=list(names)))
    except BrokerConnectionError:  # Kafka does not know the request
        return {}
    return {topic.name: topic.period_ms for topic in response.existing_topics if topic.period_ms}


async def undelete_topic(client: AdminClient, topic: DeletedTopic, name: str) -> None:
    """Bring a deleted topic back as `name`. This never replaces or changes another topic, so there is no plan."""
    response = await _send(client, "undelete_topic", topic.name, topic.topic_id, name=name)
    if response.error_code == ErrorCode.TOPIC_ALREADY_EXISTS and await client.find_topics([name]):
        raise OperationError(
            f"Another topic has the name {name}, for example because a client has created it again. Nothing was"
            " changed. Delete that topic first, or choose a new name.",
            "name",
        )
    _check_response(response)


async def erase_topic(client: AdminClient, name: str, topic_id: bytes) -> None:
    """Erase what is kept of a deleted topic, if anything."""
    response = await _send(client, "erase_topic", name, topic_id, name=None)
    if response.error_code != ErrorCode.UNKNOWN_TOPIC_ID:
        _check_response(response)


async def _send(
    client: AdminClient, action: str, old_name: str, topic_id: bytes, *, name: str | None
) -> AlterDeletedTopicResponse:
    request = AlterDeletedTopicRequest(topic_id=topic_id, should_erase=name is None, name=name or "")
    response: AlterDeletedTopicResponse = await client.send_change(
        action, request, lambda each: [each], details={"topic": old_name}
    )
    return response


def _check_response(response: AlterDeletedTopicResponse) -> None:
    if response.error_code == ErrorCode.UNKNOWN_TOPIC_ID:
        raise OperationError(response.error_message or "")
    check_results([response])
