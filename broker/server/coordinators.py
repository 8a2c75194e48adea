"""Construction and lifecycle of the group and transaction coordinators."""

from __future__ import annotations

from functools import partial

from odradek.broker.api.errors import lookup_error_code
from odradek.broker.coordinator.group.coordinator import GroupCoordinator, random_member_uuid
from odradek.broker.coordinator.runtime.internal_topics import (
    GROUP_METADATA_TOPIC,
    TRANSACTION_STATE_TOPIC,
    InternalTopicCreator,
)
from odradek.broker.coordinator.transaction.coordinator import TransactionCoordinator
from odradek.broker.coordinator.transaction.markers import TransactionMarkerSender
from odradek.broker.coordinator.transaction.producer_ids import ProducerIdManager
from odradek.broker.metadata.controller.quorum_controller import Controller
from odradek.broker.metadata.dynamic_config import DynamicBrokerConfig, DynamicConfigView
from odradek.broker.metadata.features import transaction_version
from odradek.broker.metadata.image import MetadataDelta, MetadataImage, full_delta
from odradek.broker.partition.internal_log import InternalTopicLog
from odradek.broker.partition.manager import PartitionManager
from odradek.broker.partition.transactions import MarkerWriter, TransactionVerifier
from odradek.broker.runtime.executors import Executors
from odradek.broker.runtime.scheduler import Scheduler
from odradek.broker.runtime.tasks import TaskOwner
from odradek.config.builders import (
    build_consumer_group_config,
    build_group_coordinator_config,
    build_transaction_config,
    build_verification_config,
)
from odradek.config.resolver import ConfigResolver
from odradek.storage.env.clock import Clock, Rng

COORDINATOR_EXECUTOR = "coordinators"
"""Executor that matches client regexes against topics and transactional ids, and assigns large groups."""


class Coordinators:
    """The group and transaction coordinators and the services they share."""

    def __init__(
        self,
        node_id: int,
        controller: Controller,
        partitions: PartitionManager,
        tasks: TaskOwner,
        scheduler: Scheduler,
        clock: Clock,
        rng: Rng,
        resolver: ConfigResolver,
        dynamic_config: DynamicBrokerConfig,
        executors: Executors,
    ) -> None:
        run_in_executor = partial(executors.run_io, COORDINATOR_EXECUTOR)

        def image() -> MetadataImage:
            return controller.image

        self._controller = controller
        self.markers = MarkerWriter(partitions)
        internal_topics = InternalTopicCreator(
            lambda name: name in controller.image.topics_by_name, lambda name: controller.auto_create_topics([name])
        )
        self.producer_ids = ProducerIdManager(controller.allocate_producer_ids)
        self.transactions = TransactionCoordinator(
            node_id,
            InternalTopicLog(TRANSACTION_STATE_TOPIC, partitions, executors.run_io),
            tasks,
            scheduler,
            build_transaction_config(resolver),
            internal_topics,
            self.producer_ids,
            TransactionMarkerSender(
                self.markers.write_marker,
                lambda tp: controller.image.partition(tp) is not None,
                lookup_error_code,
                scheduler,
            ),
            now_ms=clock.now_ms,
            transaction_version=lambda: transaction_version(controller.image),
            to_error_code=lookup_error_code,
            run_in_executor=run_in_executor,
        )
        self.verifier = TransactionVerifier(
            partitions,
            self.transactions.verify,
            self.transactions.is_ending,
            DynamicConfigView(dynamic_config, image, build_verification_config),
            scheduler.now_ms,
        )
        self.groups = GroupCoordinator(
            node_id,
            InternalTopicLog(GROUP_METADATA_TOPIC, partitions, executors.run_io),
            tasks,
            scheduler,
            build_group_coordinator_config(resolver),
            internal_topics,
            self.verifier,
            now_ms=clock.now_ms,
            new_uuid=partial(random_member_uuid, rng),
            to_error_code=lookup_error_code,
            image=image,
            consumer_config=DynamicConfigView(dynamic_config, image, build_consumer_group_config),
            run_in_executor=run_in_executor,
        )
        self.markers.register_handler(GROUP_METADATA_TOPIC, self.groups.end_transaction)

    @property
    def image(self) -> MetadataImage:
        """The committed metadata image."""
        return self._controller.image

    def start(self) -> None:
        """Start loading the coordinator partitions that this broker leads."""
        self.publish(full_delta(self._controller.image), self._controller.image)

    def publish(self, delta: MetadataDelta, image: MetadataImage) -> None:
        """Apply a metadata update to both coordinators.

        The group coordinator goes first because it receives the markers of transactions that complete after loading.
        """
        self.groups.publish(delta, image)
        self.transactions.publish(delta, image)

    def close(self) -> None:
        """Shut down both coordinators and fail their pending requests."""
        self.transactions.close()
        self.groups.close()
