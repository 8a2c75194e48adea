"""Broker registration, fencing and unregistration.

As in Kafka, a broker registers fenced and is then unfenced by a change record. Its epoch is the offset of its
registration record. Other brokers in a log imported from Kafka are fenced, since they send no heartbeats.

Source: ClusterControlManager.registerBroker, BrokerHeartbeatManager, ReplicationControlManager.unregisterBroker and
handleBrokerUnregistered.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from odradek.broker.metadata.builder import uninterpreted_record_key
from odradek.broker.metadata.controller.result import ControllerResult
from odradek.broker.metadata.default_retention import forget_default_retention
from odradek.broker.metadata.errors import (
    BrokerIdNotRegistered,
    ControllerIdNotRegistered,
    InvalidRequest,
    UnsupportedVersion,
)
from odradek.broker.metadata.features import CONTROLLER_UNREGISTRATION_LEVEL, METADATA_VERSION, SUPPORTED_FEATURES
from odradek.broker.metadata.image import (
    NO_LEADER,
    BrokerImage,
    EndpointImage,
    MetadataImage,
    PartitionDelta,
    iter_partition_deltas,
)
from odradek.config.views import BrokerConfig, ListenerConfig
from odradek.protocol.stored.cluster import (
    BrokerRegistrationChangeRecord,
    PartitionChangeRecord,
    UnregisterBrokerRecord,
    UnregisterControllerRecord,
)
from odradek.protocol.uuids import ZERO_UUID

FENCE, UNFENCE = 1, -1

SECURITY_PROTOCOLS = {"PLAINTEXT": 0, "SSL": 1, "SASL_PLAINTEXT": 2, "SASL_SSL": 3}


def plan_unregister_broker(
    image: MetadataImage, broker_id: int, node_id: int, *, is_storage_shared: bool = False
) -> ControllerResult[None]:
    """Generate the records that unregister a broker that has left the cluster.

    Args:
        is_storage_shared: Whether replicas hold no data. The broker is then also removed from the replica lists, which
            would otherwise stay under-replicated.

    Returns:
        Records that remove the broker's leaderships, ISR memberships and registration.

    Raises:
        BrokerIdNotRegistered: The broker is unknown.
        InvalidRequest: The broker is this node, or is running.
    """
    broker = image.brokers.get(broker_id)
    if broker is None:
        raise BrokerIdNotRegistered(f"Broker ID {broker_id} is not currently registered")
    if broker_id == node_id:
        raise InvalidRequest(f"Broker ID {broker_id} is handling this request and cannot be unregistered.")
    if not broker.fenced:
        raise InvalidRequest(f"Broker ID {broker_id} is running. Shut it down before unregistering it.")
    records: list[object] = [
        _build_broker_removal_record(entry, broker_id)
        for topic in image.topics_by_name.values()
        for entry in iter_partition_deltas(topic)
        if broker_id == entry.image.leader or (broker_id in entry.image.isr and len(entry.image.isr) > 1)
    ]
    if is_storage_shared:
        records += (
            PartitionChangeRecord(
                partition_id=index, topic_id=topic.topic_id, replicas=others, directories=[ZERO_UUID] * len(others)
            )
            for topic in image.topics_by_name.values()
            for index, partition in enumerate(topic.partitions)
            if broker_id in partition.replicas and broker_id not in partition.isr
            if (others := [replica for replica in partition.replicas if replica != broker_id])
        )
    records += forget_default_retention(image, broker_id)
    records.append(UnregisterBrokerRecord(broker_id=broker_id, broker_epoch=broker.epoch))
    return ControllerResult(records, None)


def plan_unregister_controller(image: MetadataImage, controller_id: int, node_id: int) -> ControllerResult[None]:
    """Generate the record that removes a controller's registration, which only Apache Kafka can have written.

    Raises:
        InvalidRequest: The controller is this node, whose id is `node_id`.
        UnsupportedVersion: `metadata.version` is below 4.4-IV2.
        ControllerIdNotRegistered: The controller is unknown.
    """
    if controller_id == node_id:
        raise InvalidRequest("Controller cannot unregister itself while it is active.")
    if image.features.get(METADATA_VERSION, 0) < CONTROLLER_UNREGISTRATION_LEVEL:
        raise UnsupportedVersion("The current MetadataVersion is too old to support controller unregistration.")
    record = UnregisterControllerRecord(controller_id=controller_id)
    if uninterpreted_record_key(record) not in image.uninterpreted_records:
        raise ControllerIdNotRegistered(f"Controller ID {controller_id} is not currently registered.")
    return ControllerResult([record], None)


def _build_broker_removal_record(entry: PartitionDelta, broker_id: int) -> PartitionChangeRecord:
    """Build a record that removes a broker as a partition's leader and ISR member.

    The last ISR member stays in the ISR, because no other replica is known to have all committed records.
    """
    topic, partition_id, partition = entry
    change = PartitionChangeRecord(partition_id=partition_id, topic_id=topic.topic_id)
    remaining_isr = [member for member in partition.isr if member != broker_id]
    if remaining_isr and len(remaining_isr) < len(partition.isr):
        change.isr = remaining_isr
    if partition.leader == broker_id:
        change.leader = NO_LEADER
    return change


class BrokerRegistration(NamedTuple):
    """The information that a broker registers at startup."""

    broker_id: int
    incarnation_id: bytes
    endpoints: tuple[EndpointImage, ...]
    rack: str | None
    log_dirs: tuple[bytes, ...]


def build_registration(
    config: BrokerConfig, listeners: Iterable[ListenerConfig], directory_ids: Iterable[bytes], *, incarnation_id: bytes
) -> BrokerRegistration:
    """Build this broker's registration.

    Args:
        listeners: The bound listeners.
        directory_ids: Ids of the online log directories.
        incarnation_id: A random UUID that identifies this run of the broker.

    Returns:
        The registration to pass to the controller's `start`.
    """
    return BrokerRegistration(
        broker_id=config.node_id,
        incarnation_id=incarnation_id,
        endpoints=tuple(
            EndpointImage(
                listener.name, listener.advertised_host, listener.advertised_port, SECURITY_PROTOCOLS[listener.protocol]
            )
            for listener in listeners
        ),
        rack=config.rack,
        log_dirs=tuple(directory_ids),
    )


def new_broker_image(registration: BrokerRegistration, offset: int) -> BrokerImage:
    """Return a newly registered broker: fenced, with the registration offset as its epoch."""
    return BrokerImage(
        broker_id=registration.broker_id,
        epoch=offset,
        incarnation_id=registration.incarnation_id,
        endpoints=registration.endpoints,
        features=SUPPORTED_FEATURES,
        rack=registration.rack,
        fenced=True,
        in_controlled_shutdown=False,
        log_dirs=registration.log_dirs,
    )


def plan_fencing(image: MetadataImage, broker_id: int) -> Sequence[BrokerRegistrationChangeRecord]:
    """Return the changes after which `broker_id` is the only unfenced broker."""
    return [
        BrokerRegistrationChangeRecord(
            broker_id=broker.broker_id,
            broker_epoch=broker.epoch,
            fenced=UNFENCE if broker.broker_id == broker_id else FENCE,
        )
        for broker in image.brokers.values()
        if broker.fenced == (broker.broker_id == broker_id)
    ]
