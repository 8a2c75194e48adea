"""Places replicas, validates CreatePartitions requests and generates their metadata records.

Placement is trivial on a single node, but validation errors match Kafka's. If the broker has several log directories, a
new replica has no directory until the log manager chooses one and reports it to the controller.

Source: ReplicationControlManager.createPartitions.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Container, Mapping, Sequence
from typing import NamedTuple

from odradek.broker.metadata.controller.result import (
    MAX_RECORDS_PER_OPERATION,
    ChargeMutationQuota,
    ControllerResult,
    unlimited_quota,
)
from odradek.broker.metadata.controller.usage import UNLIMITED_BUDGET, MetadataBudget
from odradek.broker.metadata.errors import (
    InvalidPartitions,
    InvalidReplicaAssignment,
    InvalidReplicationFactor,
    InvalidRequest,
    MetadataError,
    PolicyViolation,
    ThrottlingQuotaExceeded,
    UnknownTopicOrPartition,
)
from odradek.broker.metadata.image import BrokerImage, MetadataImage, PartitionImage
from odradek.broker.metadata.snapshot import partition_record
from odradek.broker.metadata.topic_names import TOPIC_PROTECTIONS
from odradek.protocol.uuids import ZERO_UUID

UNASSIGNED_DIR = ZERO_UUID


def place_replicas(
    brokers: Mapping[int, BrokerImage],
    partition_count: int,
    replication_factor: int,
    cordoned_brokers: Container[int] = (),
) -> list[list[int]]:
    """Return the replicas of each new partition, leader first, or raise InvalidReplicationFactor."""
    uncordoned = [broker.broker_id for _, broker in sorted(brokers.items()) if broker.broker_id not in cordoned_brokers]
    unfenced = [broker_id for broker_id in uncordoned if not brokers[broker_id].fenced]
    if not unfenced:
        raise InvalidReplicationFactor(NO_USABLE_BROKERS)
    if replication_factor > len(uncordoned):
        raise InvalidReplicationFactor(
            f"The target replication factor of {replication_factor} cannot be reached because only {len(uncordoned)} "
            "broker(s) are registered or some brokers have all their log directories cordoned."
        )
    return [
        [
            unfenced[(partition_index + replica_index) % len(unfenced)]
            for replica_index in range(min(replication_factor, len(unfenced)))
        ]
        for partition_index in range(partition_count)
    ]


NO_USABLE_BROKERS = "All brokers are currently fenced, or have all their log directories cordoned."

ReplicaPlacer = Callable[[int, int, Sequence[PartitionImage]], list[list[int]]]
"""Like `place_replicas`, given the partition count, the replication factor and the topic's existing partitions."""


class ReplicaPolicy:
    """The meaning of replica lists. On a single node they name the brokers that store a partition."""

    is_storage_shared = False
    """Whether any broker can lead any partition, so that a replica list only expresses a preference."""
    internal_replication_factor = 1
    max_internal_segment_bytes = 2**31 - 1

    def new_placer(self, image: MetadataImage, cordoned_brokers: Container[int]) -> ReplicaPlacer:
        """Return the placer for all new partitions of one operation."""
        return lambda count, factor, _: place_replicas(image.brokers, count, factor, cordoned_brokers)


LOCAL_REPLICAS = ReplicaPolicy()


def check_assignment(
    brokers: Mapping[int, BrokerImage],
    replicas: Sequence[int],
    replication_factor: int | None,
    cordoned_brokers: Container[int],
) -> None:
    """Raise InvalidReplicaAssignment unless `replicas` lists one or more distinct, registered, uncordoned brokers.

    The number of replicas must equal `replication_factor`, unless that is None.
    """
    if not replicas:
        raise InvalidReplicaAssignment("The manual partition assignment includes an empty replica list.")
    unknown = next((broker_id for broker_id in sorted(replicas) if broker_id not in brokers), None)
    if unknown is not None:
        raise InvalidReplicaAssignment(
            f"The manual partition assignment includes broker {unknown}, but no such broker is registered."
        )
    cordoned = next((broker_id for broker_id in sorted(replicas) if broker_id in cordoned_brokers), None)
    if cordoned is not None:
        raise InvalidReplicaAssignment(
            f"The manual partition assignment includes broker {cordoned}, but all its log directories are cordoned."
        )
    if len(set(replicas)) != len(replicas):
        duplicate = next(broker_id for broker_id in sorted(replicas) if list(replicas).count(broker_id) > 1)
        raise InvalidReplicaAssignment(
            f"The manual partition assignment includes the broker {duplicate} more than once."
        )
    if replication_factor is not None and len(replicas) != replication_factor:
        raise InvalidReplicaAssignment(
            f"The manual partition assignment includes a partition with {len(replicas)} replica(s), but this is not "
            f"consistent with previous partitions, which have {replication_factor} replica(s)."
        )


def new_partition(brokers: Mapping[int, BrokerImage], replicas: Sequence[int]) -> PartitionImage | None:
    """Return a partition led by its first active replica at epoch 0, or None if there is none."""
    isr = tuple(broker_id for broker_id in replicas if brokers[broker_id].is_active)
    if not isr:
        return None
    return PartitionImage(
        leader=isr[0],
        leader_epoch=0,
        partition_epoch=0,
        replicas=tuple(replicas),
        isr=isr,
        directories=tuple(default_dir(brokers[broker_id]) for broker_id in replicas),
    )


def default_dir(broker: BrokerImage) -> bytes:
    """Return the broker's only log directory, or UNASSIGNED_DIR if the broker has to choose one."""
    return broker.log_dirs[0] if len(broker.log_dirs) == 1 else UNASSIGNED_DIR


class NewPartitions(NamedTuple):
    """A request to grow a topic to `total_count` partitions, with optional replicas for each new one."""

    name: str
    total_count: int
    assignments: tuple[tuple[int, ...], ...] | None = None


class CreatePartitionsResult(NamedTuple):
    """The outcome for one topic. `error` is None on success."""

    name: str
    error: MetadataError | None = None


def plan_create_partitions(
    image: MetadataImage,
    topics: Sequence[NewPartitions],
    cordoned_brokers: Container[int] = (),
    charge_quota: ChargeMutationQuota = unlimited_quota,
    protected: Container[str] = (),
    policy: ReplicaPolicy = LOCAL_REPLICAS,
    budget: MetadataBudget = UNLIMITED_BUDGET,
) -> ControllerResult[list[CreatePartitionsResult]]:
    """Validate a CreatePartitions request, and return its records and one result per distinct topic.

    Duplicate topics are rejected. `cordoned_brokers`, whose log directories are all cordoned (KIP-1066), receive no
    replicas.
    """
    counts = Counter(topic.name for topic in topics)
    requested_count = sum(
        max(0, topic.total_count - len(image.topics_by_name[topic.name].partitions))
        for topic in topics
        if counts[topic.name] == 1 and topic.name in image.topics_by_name
    )
    place = policy.new_placer(image, cordoned_brokers)
    records: list[object] = []
    results: list[CreatePartitionsResult] = []
    for name, request in {topic.name: topic for topic in topics}.items():
        try:
            if counts[name] > 1:
                raise InvalidRequest("Duplicate topic name.")
            if name in protected:
                feature = TOPIC_PROTECTIONS[name].feature
                raise PolicyViolation(f"Topic {name} cannot be given partitions while {feature} is enabled.")
            if image.is_mirror_topic(name):
                raise PolicyViolation(f"Topic {name} is a mirror. Add the partitions at its source.")
            if requested_count > MAX_RECORDS_PER_OPERATION:
                raise PolicyViolation("Excessively large number of additional partitions per request.")
            added = _build_added_partitions(image, request, place, cordoned_brokers)
            topic = image.topics_by_name[name]
            budget.reserve(name, partitions=added)
            if not charge_quota(len(added)):
                raise ThrottlingQuotaExceeded
        except MetadataError as error:
            results.append(CreatePartitionsResult(name, error.detached()))
            continue
        records += (partition_record(topic.topic_id, *entry) for entry in enumerate(added, len(topic.partitions)))
        results.append(CreatePartitionsResult(name))
    return ControllerResult(records, results)


def _build_added_partitions(
    image: MetadataImage, request: NewPartitions, place: ReplicaPlacer, cordoned_brokers: Container[int]
) -> list[PartitionImage]:
    topic = image.topics_by_name.get(request.name)
    if topic is None:
        raise UnknownTopicOrPartition("This server does not host this topic-partition.")
    current_count = len(topic.partitions)
    if request.total_count == current_count:
        raise InvalidPartitions(f"Topic already has {current_count} partition(s).")
    if request.total_count < current_count:
        raise InvalidPartitions(
            f"The topic {request.name} currently has {current_count} partition(s); "
            f"{request.total_count} would not be an increase."
        )
    added_count = request.total_count - current_count
    replication_factor = len(topic.partitions[0].replicas)
    if request.assignments is None:
        assignments: Sequence[Sequence[int]] = place(added_count, replication_factor, topic.partitions)
    else:
        assignments = request.assignments
        if len(assignments) != added_count:
            raise InvalidReplicaAssignment(
                f"Attempted to add {added_count} additional partition(s), but only {len(assignments)} assignment(s) "
                "were specified."
            )
        for replicas in assignments:
            check_assignment(image.brokers, replicas, replication_factor, cordoned_brokers)
    partitions = [new_partition(image.brokers, replicas) for replicas in assignments]
    if None in partitions:
        raise InvalidReplicaAssignment("All brokers specified in the manual partition assignment are fenced.")
    # In a promoted topic, batches of a lower epoch count as copied ones, which leave no producer state.
    epoch = image.promotion_epoch(request.name)
    return [partition._replace(leader_epoch=epoch) for partition in partitions if partition is not None]
