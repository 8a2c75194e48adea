"""Controller logic for AlterPartitionReassignments and ListPartitionReassignments.

Partitions succeed or fail independently. As in Kafka, the topic and the partition must exist before anything else is
checked. The target replicas are then checked for an empty list, an unknown broker, a duplicate broker and a changed
replication factor, in that order.

A single node does not replicate, so it rejects new replicas and completes any other reassignment immediately. Metadata
imported from a Kafka cluster can list replicas on other brokers, which can be removed if the remaining replicas are in
sync. It can also contain reassignments in progress, which can be listed and cancelled.

In cluster mode, no data has to be copied, so any registered broker can become a replica immediately.

Source: ReplicationControlManager, PartitionReassignmentReplicas, PartitionReassignmentRevert; KIP-455, KIP-860.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Iterator, Sequence
from typing import NamedTuple

from odradek.broker.metadata.controller.partitions import (
    LOCAL_REPLICAS,
    UNASSIGNED_DIR,
    ReplicaPolicy,
    check_assignment,
)
from odradek.broker.metadata.controller.result import MAX_RECORDS_PER_OPERATION, ControllerResult
from odradek.broker.metadata.errors import (
    InvalidReplicaAssignment,
    InvalidReplicationFactor,
    MetadataError,
    NoReassignmentInProgress,
    PolicyViolation,
    UnknownTopicOrPartition,
)
from odradek.broker.metadata.image import MetadataImage, PartitionImage, TopicImage
from odradek.protocol.stored.cluster import PartitionChangeRecord


class Reassignment(NamedTuple):
    """The target replicas of a partition. None cancels an ongoing reassignment."""

    topic: str
    partition: int
    replicas: tuple[int, ...] | None


class OngoingReassignment(NamedTuple):
    """A partition with a reassignment in progress."""

    topic: str
    partition: int
    image: PartitionImage


def plan_reassignments(
    image: MetadataImage,
    targets: Sequence[Reassignment],
    *,
    allow_replication_factor_change: bool,
    policy: ReplicaPolicy = LOCAL_REPLICAS,
    cordoned_brokers: Container[int] = (),
) -> ControllerResult[list[MetadataError | None]]:
    """Validate reassignments, and return their records and an error or None per target in request order."""
    records: list[object] = []
    results: list[MetadataError | None] = []
    for target in targets:
        try:
            record = _plan_reassignment(image, target, allow_replication_factor_change, policy, cordoned_brokers)
            if record is not None:
                if len(records) == MAX_RECORDS_PER_OPERATION:
                    raise PolicyViolation("Excessively large number of partitions per request.")
                records.append(record)
        except MetadataError as error:
            results.append(error.detached())
        else:
            results.append(None)
    return ControllerResult(records, results)


def list_reassignments(
    image: MetadataImage, requested: Iterable[tuple[str, Sequence[int]]] | None
) -> Iterator[OngoingReassignment]:
    """List the reassignments in progress.

    Args:
        requested: (topic, partition ids) pairs, or None for all. Unknown partitions are skipped.

    Yields:
        Each partition that has adding or removing replicas.
    """
    if requested is None:
        requested = ((topic.name, range(len(topic.partitions))) for topic in image.topics_by_name.values())
    for name, partition_ids in requested:
        topic = image.topics_by_name.get(name)
        if topic is None:
            continue
        for partition_id in dict.fromkeys(partition_ids):
            if 0 <= partition_id < len(topic.partitions) and _is_being_reassigned(topic.partitions[partition_id]):
                yield OngoingReassignment(name, partition_id, topic.partitions[partition_id])


def _is_being_reassigned(partition: PartitionImage) -> bool:
    return bool(partition.adding_replicas or partition.removing_replicas)


def _plan_reassignment(
    image: MetadataImage,
    target: Reassignment,
    allow_replication_factor_change: bool,
    policy: ReplicaPolicy,
    cordoned_brokers: Container[int],
) -> PartitionChangeRecord | None:
    """Return the record for one reassignment, or None if nothing changes."""
    topic = image.topics_by_name.get(target.topic)
    if topic is None:
        raise UnknownTopicOrPartition(f"Unable to find a topic named {target.topic:.255}.")
    if not 0 <= target.partition < len(topic.partitions):
        raise UnknownTopicOrPartition(f"Unable to find partition {target.topic:.255}:{target.partition}.")
    partition = topic.partitions[target.partition]
    if target.replicas is None:
        return _build_change_record(topic, target.partition, _original_replicas(topic, target.partition))
    check_assignment(image.brokers, target.replicas, None, cordoned_brokers)
    if not allow_replication_factor_change:
        _check_replication_factor(partition, len(target.replicas))
    if target.replicas == partition.replicas and not _is_being_reassigned(partition):
        return None
    if policy.is_storage_shared:
        return _build_move_record(image, topic, target.partition, target.replicas)
    new_broker_id = next((broker_id for broker_id in target.replicas if broker_id not in partition.replicas), None)
    if new_broker_id is not None:
        raise InvalidReplicaAssignment(f"Broker {new_broker_id} cannot become a replica: replication is not supported.")
    keeps_all_replicas = len(target.replicas) == len(partition.replicas)
    if not keeps_all_replicas and not {*partition.isr} >= {*target.replicas}:
        raise InvalidReplicaAssignment("A target replica is not in sync with the leader.")
    return _build_change_record(topic, target.partition, target.replicas)


def _original_replicas(topic: TopicImage, partition_id: int) -> tuple[int, ...]:
    """Return the replicas to revert to when a reassignment is cancelled."""
    partition = topic.partitions[partition_id]
    if not _is_being_reassigned(partition):
        raise NoReassignmentInProgress
    replicas = tuple(broker_id for broker_id in partition.replicas if broker_id not in partition.adding_replicas)
    if not replicas:
        raise InvalidReplicaAssignment("Invalid replica assignment: addingReplicas contains all replicas.")
    if not {*replicas} & {*partition.isr}:
        raise InvalidReplicaAssignment(
            f"Unable to revert partition assignment for {topic.name}:{partition_id} because it would require an "
            "unclean leader election."
        )
    return replicas


def _check_replication_factor(partition: PartitionImage, target_factor: int) -> None:
    current_factor = len({*partition.replicas, *partition.adding_replicas} - {*partition.removing_replicas})
    if target_factor != current_factor:
        raise InvalidReplicationFactor(f"The replication factor is changed from {current_factor} to {target_factor}")


def _build_change_record(topic: TopicImage, partition_id: int, replicas: tuple[int, ...]) -> PartitionChangeRecord:
    """Build a record that reorders a partition's replicas or reduces them to a subset."""
    partition = topic.partitions[partition_id]
    isr = [broker_id for broker_id in partition.isr if broker_id in replicas]
    change = _replace_replicas(topic, partition_id, replicas, isr)
    change.directories = [_replica_directory(partition, broker_id) for broker_id in replicas]
    if len(replicas) < len(partition.replicas):
        # Bump the leader epoch to fence the removed replicas.
        change.leader = partition.leader if partition.leader in isr else isr[0]
    return change


def _build_move_record(
    image: MetadataImage, topic: TopicImage, partition_id: int, replicas: tuple[int, ...]
) -> PartitionChangeRecord:
    """Build a record that replaces the replicas. As in Kafka, a leader that remains a replica keeps leading."""
    isr = [broker_id for broker_id in replicas if image.brokers[broker_id].is_active]
    if not isr:
        raise InvalidReplicaAssignment("All brokers specified in the manual partition assignment are fenced.")
    change = _replace_replicas(topic, partition_id, replicas, isr)
    if topic.partitions[partition_id].leader not in isr:
        change.leader = isr[0]
    return change


def _replace_replicas(
    topic: TopicImage, partition_id: int, replicas: tuple[int, ...], isr: list[int]
) -> PartitionChangeRecord:
    """Build a record that ends any reassignment, keeps the leader and assigns no directories."""
    return PartitionChangeRecord(
        partition_id=partition_id,
        topic_id=topic.topic_id,
        replicas=list(replicas),
        isr=isr,
        removing_replicas=[],
        adding_replicas=[],
        directories=[UNASSIGNED_DIR] * len(replicas),
    )


def _replica_directory(partition: PartitionImage, broker_id: int) -> bytes:
    position = partition.replicas.index(broker_id)
    return partition.directories[position] if position < len(partition.directories) else UNASSIGNED_DIR
