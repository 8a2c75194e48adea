"""Handlers for creating and deleting topics and adding partitions.

- CreateTopics (key 19), versions 2 to 7: v4 accepts -1 to select the default partition count or replication factor. v5
  is flexible and returns the partition count, replication factor and effective configs. v7 returns the topic id.
- DeleteTopics (key 20), versions 1 to 6: v4 is flexible, v5 adds an error message and v6 deletion by id.
- CreatePartitions (key 37), versions 0 to 3: v2 is flexible.

From CreateTopics v6, DeleteTopics v5 and CreatePartitions v3 on, operations that exceed the controller mutation quota
are rejected. In earlier versions the operations succeed, and the client is throttled afterwards.

Each topic succeeds or fails independently. A change is durable and visible in Metadata before the response is sent, so
`timeout_ms` is ignored.

CREATE or DELETE on the cluster applies to every topic and overrides the topic's own ACLs, including DENY rules.

See Kafka's ControllerApis.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence

from odradek.broker.api.errors import to_error_code
from odradek.broker.metadata.controller.base import Controller
from odradek.broker.metadata.controller.partitions import NewPartitions
from odradek.broker.metadata.controller.result import ChargeMutationQuota, unlimited_quota
from odradek.broker.metadata.controller.topics import CreateTopicResult, DeletionAccess, NewTopic, TopicToDelete
from odradek.broker.metadata.errors import (
    InvalidRequest,
    MetadataError,
    TopicAuthorizationFailed,
    TopicDeletionDisabled,
)
from odradek.broker.metadata.topic_names import CLUSTER_METADATA
from odradek.broker.network.route import RequestContext
from odradek.broker.runtime.slicing import sliced
from odradek.broker.security.acl import (
    CLUSTER_CREATE,
    CLUSTER_DELETE,
    TOPIC_ALTER,
    TOPIC_CREATE,
    TOPIC_DELETE,
    TOPIC_DESCRIBE,
    TOPIC_DESCRIBE_CONFIGS,
    Permission,
)
from odradek.config.describe import ConfigEntry
from odradek.protocol.codec.lazy import lazy_map
from odradek.protocol.errors import ErrorCode
from odradek.protocol.messages.create_partitions import (
    CreatePartitionsRequest,
    CreatePartitionsResponse,
    CreatePartitionsTopicResult,
)
from odradek.protocol.messages.create_topics import (
    CreatableTopic,
    CreatableTopicConfigs,
    CreatableTopicResult,
    CreateTopicsRequest,
    CreateTopicsResponse,
)
from odradek.protocol.messages.delete_topics import DeletableTopicResult, DeleteTopicsRequest, DeleteTopicsResponse

FIRST_DELETE_VERSION_WITH_TOPIC_IDS = 6
FIRST_VERSION_WITH_DELETION_DISABLED_ERROR = 3

FIRST_CREATE_VERSION_WITH_STRICT_QUOTA = 6
FIRST_DELETE_VERSION_WITH_STRICT_QUOTA = 5
FIRST_CREATE_PARTITIONS_VERSION_WITH_STRICT_QUOTA = 3
"""With a strict quota, a request that exceeds the controller mutation quota gets THROTTLING_QUOTA_EXCEEDED."""

DescribeTopicConfig = Callable[[Mapping[str, str]], Iterable[ConfigEntry]]
"""Returns a topic's full effective config, given its overrides."""


class TopicsApi:
    """Handles CreateTopics, DeleteTopics and CreatePartitions.

    Args:
        describe_config: Returns a topic's effective config, given its overrides. CreateTopics responses include it.
    """

    def __init__(self, controller: Controller, describe_config: DescribeTopicConfig) -> None:
        self._controller = controller
        self._describe_config = describe_config

    async def create_topics(self, request: CreateTopicsRequest, context: RequestContext) -> CreateTopicsResponse:
        """Create topics, or only validate the request if validate_only is set."""
        denied: dict[str, MetadataError] = {}
        if not context.is_authorized(CLUSTER_CREATE, audit=False):
            denied = await _find_denied_topics((topic.name for topic in request.topics), TOPIC_CREATE, context)
            if isinstance(denied.get(CLUSTER_METADATA), TopicAuthorizationFailed):  # Kafka checks this name first
                denied[CLUSTER_METADATA] = InvalidRequest(
                    f"Creation of internal topic {CLUSTER_METADATA} is prohibited."
                )
        try:
            results = await self._controller.create_topics(
                [_to_new_topic(topic) for topic in request.topics if topic.name not in denied],
                validate_only=request.validate_only,
                charge_quota=_create_quota_callback(context, FIRST_CREATE_VERSION_WITH_STRICT_QUOTA),
                principal=context.principal,
            )
        except MetadataError as exc:
            distinct_names = dict.fromkeys(topic.name for topic in request.topics)
            results = [CreateTopicResult(name, error=exc) for name in distinct_names]
        else:
            results += [CreateTopicResult(name, error=error) for name, error in denied.items()]
        return CreateTopicsResponse(topics=lazy_map(lambda result: self._build_create_result(result, context), results))

    async def delete_topics(self, request: DeleteTopicsRequest, context: RequestContext) -> DeleteTopicsResponse:
        """Delete topics by name or, from v6 on, by id."""
        if context.api_version >= FIRST_DELETE_VERSION_WITH_TOPIC_IDS:
            topics_to_delete = [TopicToDelete(topic.name, topic.topic_id) for topic in request.topics]
        else:
            topics_to_delete = [TopicToDelete(name) for name in request.topic_names]
        try:
            results = await self._controller.delete_topics(
                topics_to_delete,
                access=await self._get_deletion_access(topics_to_delete, context),
                charge_quota=_create_quota_callback(context, FIRST_DELETE_VERSION_WITH_STRICT_QUOTA),
                principal=context.principal,
                host=context.client_host,
            )
        except MetadataError as exc:
            code, message = _to_code_and_message(exc, context)
            if (
                isinstance(exc, TopicDeletionDisabled)
                and context.api_version < FIRST_VERSION_WITH_DELETION_DISABLED_ERROR
            ):
                code = ErrorCode.INVALID_REQUEST
            return DeleteTopicsResponse(
                responses=[
                    DeletableTopicResult(
                        name=entry.name, topic_id=entry.topic_id, error_code=code, error_message=message
                    )
                    for entry in topics_to_delete
                ]
            )
        responses = []
        for result in results:
            code, message = _to_code_and_message(result.error, context)
            responses.append(
                DeletableTopicResult(name=result.name, topic_id=result.topic_id, error_code=code, error_message=message)
            )
        return DeleteTopicsResponse(responses=responses)

    async def create_partitions(
        self, request: CreatePartitionsRequest, context: RequestContext
    ) -> CreatePartitionsResponse:
        """Add partitions to topics, or only validate the request if validate_only is set."""
        denied = await _find_denied_topics((topic.name for topic in request.topics), TOPIC_ALTER, context)
        requested = [
            NewPartitions(
                topic.name,
                topic.count,
                None
                if topic.assignments is None
                else tuple(tuple(assignment.broker_ids) for assignment in topic.assignments),
            )
            for topic in request.topics
            if topic.name not in denied
        ]
        try:
            results = await self._controller.create_partitions(
                requested,
                validate_only=request.validate_only,
                charge_quota=_create_quota_callback(context, FIRST_CREATE_PARTITIONS_VERSION_WITH_STRICT_QUOTA),
                principal=context.principal,
            )
            errors = {result.name: result.error for result in results} | denied
        except MetadataError as exc:
            errors = {topic.name: exc for topic in request.topics}
        responses = []
        for name, error in errors.items():
            code, message = _to_code_and_message(error, context)
            responses.append(CreatePartitionsTopicResult(name=name, error_code=code, error_message=message))
        return CreatePartitionsResponse(results=responses)

    async def _get_deletion_access(
        self, topics: Sequence[TopicToDelete], context: RequestContext
    ) -> DeletionAccess | None:
        """Return the client's access to the requested topics, or None if it may delete every topic."""
        if context.is_authorized(CLUSTER_DELETE, audit=False):
            return None
        access = DeletionAccess(describable=set(), deletable=set())
        topics_by_id = self._controller.image.topics_by_id
        async for name, topic_id in sliced(topics):
            if name is None:
                if topic_id not in topics_by_id:
                    continue
                name = topics_by_id[topic_id].name
            if context.is_authorized(TOPIC_DESCRIBE, name):
                access.describable.add(name)
            if context.is_authorized(TOPIC_DELETE, name):
                access.deletable.add(name)
        return access

    def _build_create_result(self, result: CreateTopicResult, context: RequestContext) -> CreatableTopicResult:
        topic = result.topic
        code, message = _to_code_and_message(result.error, context)
        if topic is None:
            return CreatableTopicResult(name=result.name, error_code=code, error_message=message, configs=[])
        if not context.is_authorized(TOPIC_DESCRIBE_CONFIGS, topic.name, audit=False):
            return CreatableTopicResult(
                name=topic.name,
                topic_id=topic.topic_id,
                error_message=None,
                topic_config_error_code=ErrorCode.TOPIC_AUTHORIZATION_FAILED,
                configs=[],
            )
        return CreatableTopicResult(
            name=topic.name,
            topic_id=topic.topic_id,
            error_code=code,
            num_partitions=len(topic.partitions),
            replication_factor=len(topic.partitions[0].replicas),
            error_message=None,
            configs=[
                CreatableTopicConfigs(
                    name=entry.name,
                    value=entry.value,
                    read_only=entry.read_only,
                    config_source=entry.source,
                    is_sensitive=entry.is_sensitive,
                )
                for entry in sorted(self._describe_config(result.configs or {}))
            ],
        )


async def _find_denied_topics(
    names: Iterable[str], permission: Permission, context: RequestContext
) -> dict[str, MetadataError]:
    """Return the error of each topic on which the client lacks a permission.

    As in Kafka, a repeated name is reported as invalid instead of denied.
    """
    if context.authorizer is None:
        return {}
    denial, duplicate = TopicAuthorizationFailed(), InvalidRequest("Duplicate topic name.")
    return {
        name: denial if count == 1 else duplicate
        async for name, count in sliced(Counter(names).items())
        if not context.is_authorized(permission, name, audit=count == 1)
    }


def _create_quota_callback(context: RequestContext, strict_since_version: int) -> ChargeMutationQuota:
    """Return a callback that charges created or deleted partitions to the client's controller mutation quota."""
    if context.request_quotas is None:
        return unlimited_quota
    quota = context.request_quotas.new_mutation_quota(strict=context.api_version >= strict_since_version)
    return unlimited_quota if quota is None else quota.try_record


def _to_new_topic(topic: CreatableTopic) -> NewTopic:
    return NewTopic(
        topic.name,
        topic.num_partitions,
        topic.replication_factor,
        tuple((assignment.partition_index, tuple(assignment.broker_ids)) for assignment in topic.assignments),
        tuple((config.name, config.value) for config in topic.configs),
    )


def _to_code_and_message(error: MetadataError | None, context: RequestContext) -> tuple[ErrorCode, str | None]:
    if error is None:
        return ErrorCode.NONE, None
    return to_error_code(error, context), str(error) or None
