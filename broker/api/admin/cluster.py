"""Handlers for the metadata quorum, feature and broker registration APIs.

- DescribeQuorum (key 55), versions 0 to 2: v1 adds last fetch timestamps, and v2 error messages, directory ids and
  voter endpoints. There is one voter, which never lags. A request must name only the metadata partition. A cluster
  has no quorum: each broker reports itself as the voter, and the other live brokers as observers.
- UpdateFeatures (key 57), versions 0 to 2: v1 adds validate_only and upgrade types. v2 returns one result for the whole
  request.
- UnregisterBroker (key 64) and UnregisterController (key 94), version 0.

Unlike in Kafka, a running broker cannot be unregistered, and the per-feature results in v0 and v1 have no error
message.

See KIP-584, KIP-595, KIP-836, KIP-853, KIP-1022 and KafkaRaftClient.handleDescribeQuorumRequest.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from odradek.broker.api.admin.authorization import authorize
from odradek.broker.api.errors import to_error_code
from odradek.broker.metadata.controller.base import Controller
from odradek.broker.metadata.controller.brokers import plan_unregister_controller
from odradek.broker.metadata.controller.features import FeatureUpdate, UpgradeType, plan_update_features
from odradek.broker.metadata.errors import MetadataError
from odradek.broker.metadata.topic_names import CLUSTER_METADATA
from odradek.broker.network.route import RequestContext
from odradek.broker.security.acl import CLUSTER_ALTER, CLUSTER_DESCRIBE
from odradek.config.views import ListenerConfig
from odradek.protocol.errors import ErrorCode
from odradek.protocol.messages.describe_quorum import (
    DescribeQuorumRequest,
    DescribeQuorumResponse,
    Listener,
    Node,
    ReplicaState,
    ResponsePartitionData,
    ResponseTopicData,
)
from odradek.protocol.messages.unregister_broker import UnregisterBrokerRequest, UnregisterBrokerResponse
from odradek.protocol.messages.unregister_controller import UnregisterControllerRequest, UnregisterControllerResponse
from odradek.protocol.messages.update_features import (
    UpdatableFeatureResult,
    UpdateFeaturesRequest,
    UpdateFeaturesResponse,
)

FIRST_VERSION_WITH_UPGRADE_TYPES = 1
UNKNOWN_OFFSET = -1


class ClusterAdminApi:
    """Handles DescribeQuorum, UpdateFeatures, UnregisterBroker and UnregisterController.

    Args:
        now_ms: Wall clock in milliseconds since the epoch, used for the voter's timestamps.
        controller_listeners: The listeners whose advertised addresses DescribeQuorum reports. If there are none, it
            reports the address in `controller.voter`.
    """

    def __init__(
        self, controller: Controller, now_ms: Callable[[], int], controller_listeners: Sequence[ListenerConfig] = ()
    ) -> None:
        self._controller = controller
        self._now_ms = now_ms
        self._controller_listeners = controller_listeners

    async def describe_quorum(self, request: DescribeQuorumRequest, context: RequestContext) -> DescribeQuorumResponse:
        """Describe the quorum of the metadata partition."""
        try:
            authorize(context, CLUSTER_DESCRIBE)
        except MetadataError as exc:
            return DescribeQuorumResponse(error_code=to_error_code(exc, context), error_message=str(exc))
        requested_partitions = [
            (topic.topic_name, entry.partition_index) for topic in request.topics for entry in topic.partitions
        ]
        if requested_partitions != [(CLUSTER_METADATA, 0)] or len(request.topics) != 1:
            return _build_unknown_partition_response(request)
        await self._controller.refresh()
        image, now_ms, local_voter = self._controller.image, self._now_ms(), self._controller.voter
        voter_state = ReplicaState(
            replica_id=local_voter.node_id,
            replica_directory_id=local_voter.directory_id,
            log_end_offset=image.end_offset,
            last_fetch_timestamp=now_ms,
            last_caught_up_timestamp=now_ms,
        )
        partition = ResponsePartitionData(
            error_message=None,
            leader_id=local_voter.node_id,
            leader_epoch=self._controller.epoch,
            high_watermark=image.end_offset,
            current_voters=[voter_state],
            observers=[
                ReplicaState(replica_id=broker.broker_id, log_end_offset=UNKNOWN_OFFSET)
                for broker in image.unfenced_brokers()
                if broker.broker_id != local_voter.node_id
            ],
        )
        endpoints = [
            Listener(name=entry.name, host=entry.advertised_host, port=entry.advertised_port)
            for entry in self._controller_listeners
        ] or [Listener(name=local_voter.listener_name, host=local_voter.host, port=local_voter.port)]
        return DescribeQuorumResponse(
            error_message=None,
            topics=[ResponseTopicData(topic_name=CLUSTER_METADATA, partitions=[partition])],
            nodes=[Node(node_id=local_voter.node_id, listeners=endpoints)],
        )

    async def update_features(self, request: UpdateFeaturesRequest, context: RequestContext) -> UpdateFeaturesResponse:
        """Update feature levels atomically."""
        updates = [
            FeatureUpdate(
                update.feature,
                update.max_version_level,
                update.upgrade_type
                if context.api_version >= FIRST_VERSION_WITH_UPGRADE_TYPES
                else _to_upgrade_type(update.allow_downgrade),
            )
            for update in request.feature_updates
        ]
        node_id = self._controller.voter.node_id
        try:
            authorize(context, CLUSTER_ALTER)
            await self._controller.execute(
                lambda image: plan_update_features(image, updates, node_id),
                validate_only=request.validate_only,
                size=len(updates),
            )
        except MetadataError as exc:
            return UpdateFeaturesResponse(error_code=to_error_code(exc, context), error_message=str(exc))
        return UpdateFeaturesResponse(
            error_message=None,
            results=[UpdatableFeatureResult(feature=update.name, error_message=None) for update in updates],
        )

    async def unregister_broker(
        self, request: UnregisterBrokerRequest, context: RequestContext
    ) -> UnregisterBrokerResponse:
        """Remove the registration of a decommissioned broker."""
        try:
            authorize(context, CLUSTER_ALTER)
            await self._controller.unregister_broker(request.broker_id)
        except MetadataError as exc:
            return UnregisterBrokerResponse(error_code=to_error_code(exc, context), error_message=str(exc))
        return UnregisterBrokerResponse(error_message=None)

    async def unregister_controller(
        self, request: UnregisterControllerRequest, context: RequestContext
    ) -> UnregisterControllerResponse:
        """Remove the registration of a former Kafka controller."""
        node_id = self._controller.voter.node_id
        try:
            authorize(context, CLUSTER_ALTER)
            await self._controller.execute(
                lambda image: plan_unregister_controller(image, request.controller_id, node_id)
            )
        except MetadataError as exc:
            return UnregisterControllerResponse(error_code=to_error_code(exc, context), error_message=str(exc))
        return UnregisterControllerResponse(error_message=None)


def _to_upgrade_type(allow_downgrade: bool) -> UpgradeType:
    return UpgradeType.SAFE_DOWNGRADE if allow_downgrade else UpgradeType.UPGRADE


def _build_unknown_partition_response(request: DescribeQuorumRequest) -> DescribeQuorumResponse:
    error_code = ErrorCode.UNKNOWN_TOPIC_OR_PARTITION
    return DescribeQuorumResponse(
        error_message=None,
        topics=[
            ResponseTopicData(
                topic_name=topic.topic_name,
                partitions=[
                    ResponsePartitionData(
                        partition_index=partition.partition_index,
                        error_code=error_code,
                        error_message=f"Only partition 0 of {CLUSTER_METADATA} has a quorum to describe.",
                    )
                    for partition in topic.partitions
                ],
            )
            for topic in request.topics
        ],
    )
