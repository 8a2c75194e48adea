"""Construction and lifecycle of the group, transaction and share coordinators."""

from __future__ import annotations

from functools import partial
from typing import Any

from odradek.broker.api.fetch.end_offsets import list_end_offsets
from odradek.broker.client.peers import Peers
from odradek.broker.coordinator.group.coordinator import GroupCoordinator, random_member_uuid
from odradek.broker.coordinator.runtime.base import Coordinator
from odradek.broker.coordinator.runtime.internal_topics import InternalTopicCreator, partition_for
from odradek.broker.coordinator.share.coordinator import ShareCoordinator
from odradek.broker.coordinator.share.default_persister import DefaultStatePersister, ExecuteOperation
from odradek.broker.coordinator.transaction.coordinator import TransactionCoordinator
from odradek.broker.coordinator.transaction.markers import MarkerAppender, TransactionMarkerSender
from odradek.broker.coordinator.transaction.producer_ids import ProducerIdManager
from odradek.broker.coordinator.transaction.state import TransactionMetadata
from odradek.broker.metadata.controller.base import Controller
from odradek.broker.metadata.controller.result import ControllerResult
from odradek.broker.metadata.controller.retention import plan_outcome
from odradek.broker.metadata.dynamic_config import DynamicConfigCache
from odradek.broker.metadata.features import transaction_version
from odradek.broker.metadata.image import MetadataDelta, MetadataImage, full_delta
from odradek.broker.metadata.retained_topics import RetainedMarker
from odradek.broker.partition.internal_log import InternalTopicLog
from odradek.broker.partition.manager import PartitionManager
from odradek.broker.partition.partition import TransactionMarker
from odradek.broker.partition.transactions import LocalMarkerAppender, TransactionVerifier, VerifyPartitions
from odradek.broker.runtime.executors import Pool
from odradek.broker.runtime.waiting import MaybeAwaitable
from odradek.broker.server.components import RuntimeComponents
from odradek.config.builders import (
    build_consumer_group_config,
    build_group_coordinator_config,
    build_share_coordinator_config,
    build_transaction_config,
    build_verification_config,
)
from odradek.config.share_groups import build_share_group_config
from odradek.config.streams_groups import build_streams_group_config
from odradek.storage.env.disk import Disk
from odradek.storage.segment.names import CONSUMER_OFFSETS_TOPIC, TRANSACTION_STATE_TOPIC


class CoordinatorComponents:
    """The coordinators and the services they share. Cluster mode's subclass routes their calls to other brokers.

    Args:
        is_distributed: Whether shards move between brokers, and partitions may have other leaders.
        min_producer_id: See `TransactionCoordinator`.
    """

    def __init__(
        self,
        *,
        runtime: RuntimeComponents,
        controller: Controller,
        partitions: PartitionManager,
        peers: Peers,
        is_distributed: bool = False,
        min_producer_id: int = 0,
    ) -> None:
        run_in_executor = partial(runtime.executors.run, Pool.DEDICATED)
        self._runtime = runtime
        self.peer_listener: str | None = None  # the inter-broker listener of a cluster member
        self._partitions = partitions
        self._controller = controller
        self.marker_appender = LocalMarkerAppender(partitions)
        internal_topics = InternalTopicCreator(
            lambda name: name in controller.image.topics_by_name, lambda name: controller.auto_create_topics([name])
        )
        self.producer_ids = ProducerIdManager(controller.allocate_producer_ids)
        self._marker_sender = TransactionMarkerSender(
            self._route_markers(),
            lambda tp: controller.image.partition(tp) is not None,
            runtime.scheduler,
            self._record_outcome,
        )
        self.transactions = TransactionCoordinator(
            node_id=runtime.config.node_id,
            log=InternalTopicLog(TRANSACTION_STATE_TOPIC, partitions, runtime.executors),
            tasks=runtime.tasks,
            time_source=runtime.scheduler,
            config=build_transaction_config(runtime.static_resolver),
            internal_topics=internal_topics,
            producer_ids=self.producer_ids,
            markers=self._marker_sender,
            now_ms=runtime.clock.now_ms,
            expiry_now_ms=runtime.expiry_clock.now_ms,
            transaction_version=lambda: transaction_version(controller.image),
            run_in_executor=run_in_executor,
            limits=runtime.limits,
            min_producer_id=min_producer_id,
            has_remote_leaders=is_distributed,
            has_journal=runtime.static_resolver.get("odradek.log.journal.enable"),
            shards_move=is_distributed,
        )
        runtime.limits.state.sources += self.transactions.list_state_sources()
        self.verifier = TransactionVerifier(
            partitions=partitions,
            verify=self._route_verifications(),
            is_ending=self.transactions.is_ending,
            find_isolated_disk=self._find_isolated_disk,
            config=DynamicConfigCache(runtime.dynamic_config, controller.get_image, build_verification_config),
            monotonic_ms=runtime.scheduler.now_ms,
        )
        self.share_state = ShareCoordinator(
            node_id=runtime.config.node_id,
            log=InternalTopicLog(ShareCoordinator.TOPIC, partitions, runtime.executors),
            tasks=runtime.tasks,
            time_source=runtime.scheduler,
            config=build_share_coordinator_config(runtime.static_resolver),
            internal_topics=internal_topics,
            now_ms=runtime.clock.now_ms,
            image=controller.get_image,
            limits=runtime.limits,
            find_partition=(lambda key: None) if is_distributed else partitions.find,
            shards_move=is_distributed,
        )
        self.persister = DefaultStatePersister(
            coordinator=self.share_state,
            execute=self._route_share_state(),
            tasks=runtime.tasks,
        )
        self.groups = GroupCoordinator(
            node_id=runtime.config.node_id,
            log=InternalTopicLog(CONSUMER_OFFSETS_TOPIC, partitions, runtime.executors),
            tasks=runtime.tasks,
            time_source=runtime.scheduler,
            config=build_group_coordinator_config(runtime.static_resolver),
            internal_topics=internal_topics,
            verifier=self.verifier,
            now_ms=runtime.clock.now_ms,
            expiry_now_ms=runtime.expiry_clock.now_ms,
            new_uuid=partial(random_member_uuid, runtime.rng),
            image=controller.get_image,
            consumer_config=DynamicConfigCache(
                runtime.dynamic_config, controller.get_image, build_consumer_group_config
            ),
            share_config=DynamicConfigCache(runtime.dynamic_config, controller.get_image, build_share_group_config),
            streams_config=DynamicConfigCache(runtime.dynamic_config, controller.get_image, build_streams_group_config),
            persister=self.persister,
            refresh_metadata=controller.refresh,
            list_end_offsets=partial(list_end_offsets, partitions, controller.get_image, peers),
            run_in_executor=run_in_executor,
            limits=runtime.limits,
            shards_move=is_distributed,
        )
        self.all: tuple[Coordinator[Any], ...] = (self.share_state, self.groups, self.transactions)
        runtime.limits.state.sources += self.groups.list_state_sources() + self.share_state.list_state_sources()
        self.marker_appender.register_handler(CONSUMER_OFFSETS_TOPIC, self.groups.end_transaction)
        self.is_usage_known = False  # whether all state has been loaded and measured

    def _record_outcome(self, transaction: TransactionMetadata, marker: TransactionMarker) -> MaybeAwaitable[None]:
        def plan(image: MetadataImage) -> ControllerResult[None]:
            retained = RetainedMarker(
                marker.producer_epoch, marker.is_commit, marker.coordinator_epoch, marker.transaction_version
            )
            records = plan_outcome(image, marker.producer_id, retained, transaction.partitions, transaction.started_ms)
            return ControllerResult(records, None)

        image = self._controller.image
        return self._controller.execute(plan) if image.retained_topics and plan(image).records else None

    def _route_markers(self) -> MarkerAppender:
        return self.marker_appender.append_marker

    def _route_verifications(self) -> VerifyPartitions:
        return self.transactions.verify

    def _route_share_state(self) -> ExecuteOperation:
        return self.share_state.execute

    async def update_usage(self) -> None:
        """Measure the stored state if the coordinators have finished loading since the previous call."""
        is_loaded = not any(coordinator.is_loading for coordinator in self.all)
        if is_loaded and not self.is_usage_known:
            await self._runtime.limits.state.check(self._runtime.clock.now_ms())
        self.is_usage_known = is_loaded

    @property
    def image(self) -> MetadataImage:
        """The committed metadata image."""
        return self._controller.image

    def start(self) -> None:
        """Start loading the coordinator partitions that this broker leads."""
        self.on_metadata_update(full_delta(self._controller.image), self._controller.image)

    def on_metadata_update(self, delta: MetadataDelta, image: MetadataImage) -> None:
        """Apply a metadata update to all coordinators.

        The group coordinator precedes the transaction coordinator. As soon as that has loaded, it completes prepared
        transactions, and their markers for `__consumer_offsets` are written through the group coordinator.
        """
        for coordinator in self.all:
            coordinator.on_metadata_update(delta, image)
        if delta.changed_partitions:
            self._marker_sender.retry_now()
            self._runtime.limits.state.invalidate()  # partitions may have moved

    def reject_blocked_requests(self) -> None:
        """Fail the coordinator requests that wait for a stalled or completely full disk."""
        for coordinator in self.all:
            coordinator.reject_blocked_requests(self._is_blocked)

    def _find_isolated_disk(self, transactional_id: str) -> Disk | None:
        topic = self._controller.image.topics_by_name.get(TRANSACTION_STATE_TOPIC)
        if topic is None:
            return None
        partition = self._partitions.find((topic.name, partition_for(transactional_id, len(topic.partitions))))
        return None if partition is None or partition.log.disk.queue is None else partition.log.disk

    def _is_blocked(self, topic: str, index: int) -> bool:
        partition = self._partitions.find((topic, index))
        return partition is not None and partition.log.disk.is_blocked

    def close(self) -> None:
        """Shut down all coordinators and fail their pending requests."""
        for coordinator in reversed(self.all):
            coordinator.close()
