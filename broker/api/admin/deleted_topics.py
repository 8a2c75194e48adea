"""Handlers for DescribeDeletedTopics (key 30003) and AlterDeletedTopic (30004), version 0.

These APIs are specific to Odradek. They are not in `ROUTES` because they are never advertised. See ADR 51.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from odradek.broker.api.admin.authorization import authorize
from odradek.broker.api.errors import to_error_code
from odradek.broker.background.deleted_topics import NOT_RETAINED, DeletedTopicManager
from odradek.broker.metadata.controller.base import Controller
from odradek.broker.metadata.controller.result import ControllerResult
from odradek.broker.metadata.errors import MetadataError, TopicAlreadyExists, TopicDeletionDisabled, TopicIdNotFound
from odradek.broker.metadata.image import MetadataImage
from odradek.broker.network.route import RequestContext, Route
from odradek.broker.runtime.slicing import sliced
from odradek.broker.security import acl
from odradek.config.views import BrokerConfig
from odradek.protocol.api_keys import ApiKey
from odradek.storage.errors import StorageFailure

if TYPE_CHECKING:
    from odradek.protocol.messages.alter_deleted_topic import AlterDeletedTopicRequest, AlterDeletedTopicResponse
    from odradek.protocol.messages.describe_deleted_topics import (
        DescribeDeletedTopicsRequest,
        DescribeDeletedTopicsResponse,
    )


class DeletedTopicsApi:
    """Lists, undeletes and erases deleted topics. As for other topics, a right on the cluster covers all of them."""

    def __init__(self, manager: DeletedTopicManager, controller: Controller, config: BrokerConfig) -> None:
        self._manager = manager
        self._controller = controller
        self._config = config

    def routes(self) -> dict[ApiKey, Route]:
        """Return the routes."""
        permissions = acl.CLUSTER_CREATE, acl.TOPIC_CREATE, acl.TOPIC_READ, acl.CLUSTER_DELETE, acl.TOPIC_DELETE
        routes = (
            Route(ApiKey.DESCRIBE_DELETED_TOPICS, 0, 0, self.describe, (acl.TOPIC_DESCRIBE,), is_listing=True),
            Route(ApiKey.ALTER_DELETED_TOPIC, 0, 0, self.alter, permissions),
        )
        return {route.api_key: route for route in routes}

    async def _read_latest_image(self) -> MetadataImage:
        """Raise MetadataError rather than use an outdated image, in which a deleted topic would seem to be erased."""
        return await self._controller.execute(lambda image: ControllerResult([], image))

    async def describe(
        self, request: DescribeDeletedTopicsRequest, context: RequestContext
    ) -> DescribeDeletedTopicsResponse:
        """Return the topics that can be undeleted, and what a deletion of some existing topics would keep."""
        from odradek.protocol.messages import describe_deleted_topics as messages

        try:
            image, manager = await self._read_latest_image(), self._manager
        except (MetadataError, StorageFailure) as error:
            return messages.DescribeDeletedTopicsResponse(error_code=to_error_code(error, context))
        is_visible = context.get_filter(acl.TOPIC_DESCRIBE) or (lambda name: True)
        response = messages.DescribeDeletedTopicsResponse()
        async for topic in sliced(image.retained_topics.values()):
            if is_visible(topic.name) and manager.is_recoverable(topic):
                deleted = messages.DeletedTopic(
                    name=topic.name,
                    topic_id=topic.topic_id,
                    partition_count=topic.partition_count,
                    size_bytes=manager.get_size(topic) or -1,
                    principal=topic.principal,
                    host=topic.host,
                    deleted_ms=topic.deleted_ms,
                    expiry_ms=manager.get_expiry_ms(topic),
                )
                response.topics.append(deleted)
        get_period_ms = manager.create_period_lookup()
        async for name in sliced(dict.fromkeys(request.existing_names)):
            if name in image.topics_by_name and is_visible(name):
                period_ms = get_period_ms(image.topics_by_name[name])
                response.existing_topics.append(messages.ExistingTopic(name=name, period_ms=period_ms))
        return response

    async def alter(self, request: AlterDeletedTopicRequest, context: RequestContext) -> AlterDeletedTopicResponse:
        """Undelete or erase a deleted topic."""
        from odradek.protocol.messages.alter_deleted_topic import AlterDeletedTopicResponse

        try:
            await self._read_latest_image()
            await (self._erase(request.topic_id, context) if request.should_erase else self._undelete(request, context))
        except (MetadataError, StorageFailure) as error:
            return AlterDeletedTopicResponse(error_code=to_error_code(error, context), error_message=str(error) or None)
        return AlterDeletedTopicResponse()

    async def _undelete(self, request: AlterDeletedTopicRequest, context: RequestContext) -> None:
        image = self._controller.image
        if (topic := image.retained_topics.get(request.topic_id)) is None:
            raise TopicIdNotFound(NOT_RETAINED)
        authorize(context, acl.TOPIC_READ, topic.name)
        if not context.is_authorized(acl.CLUSTER_CREATE, audit=False):
            authorize(context, acl.TOPIC_CREATE, topic.name)
            authorize(context, acl.TOPIC_CREATE, request.name)
        if (existing := image.topics_by_id.get(topic.topic_id)) is None:
            await self._manager.undelete(topic, request.name, context.principal)
        elif existing.name != request.name:  # otherwise this is the retry of a request that has succeeded
            raise TopicAlreadyExists("The topic has already been undeleted under another name.")

    async def _erase(self, topic_id: bytes, context: RequestContext) -> None:
        image = self._controller.image
        if (topic := image.retained_topics.get(topic_id)) is None:
            raise TopicIdNotFound(NOT_RETAINED)
        if not context.is_authorized(acl.CLUSTER_DELETE, audit=False):
            authorize(context, acl.TOPIC_DELETE, topic.name)
        if not self._config.delete_topic_enable:
            raise TopicDeletionDisabled("Topic deletion is disabled.")
        if topic_id in image.topics_by_id or not await self._manager.erase(image, [topic_id]):
            if self._controller.image.has_data(topic_id):
                raise TopicAlreadyExists("The topic has been undeleted in the meantime.")
            raise TopicIdNotFound(NOT_RETAINED)
