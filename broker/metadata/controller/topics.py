"""Validates requests to create, delete and undelete topics, and generates their metadata records.

A topic that fails several checks gets the error of the first one, so CreateTopics checks in Kafka's order: duplicate
names, name syntax, existence, configs, the manual assignment or the partition and replica counts, and finally replica
placement.

Source: ReplicationControlManager.createTopics/deleteTopics, ControllerApis.
"""

from collections import Counter
from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from typing import NamedTuple

from odradek.broker.metadata.controller.configs import topic_config_records, validate_new_topic_configs
from odradek.broker.metadata.controller.directories import find_cordoned_members
from odradek.broker.metadata.controller.partitions import (
    LOCAL_REPLICAS,
    ReplicaPlacer,
    ReplicaPolicy,
    check_assignment,
    new_partition,
)
from odradek.broker.metadata.controller.result import (
    MAX_RECORDS_PER_OPERATION,
    ChargeMutationQuota,
    ControllerResult,
    unlimited_quota,
)
from odradek.broker.metadata.controller.retention import FindLogStart
from odradek.broker.metadata.controller.usage import TOPIC_BYTES, UNLIMITED_BUDGET, MetadataBudget, measure_configs
from odradek.broker.metadata.errors import (
    InvalidPartitions,
    InvalidReplicaAssignment,
    InvalidReplicationFactor,
    InvalidRequest,
    InvalidTopic,
    MetadataError,
    PolicyViolation,
    ThrottlingQuotaExceeded,
    TopicAlreadyExists,
    TopicAuthorizationFailed,
    TopicIdNotFound,
    UnknownTopicOrPartition,
)
from odradek.broker.metadata.image import TOPIC_RESOURCE, MetadataImage, PartitionImage, TopicImage
from odradek.broker.metadata.retained_topics import RetainedTopic
from odradek.broker.metadata.snapshot import partition_record
from odradek.broker.metadata.topic_names import (
    CLUSTER_METADATA,
    CONSUMER_OFFSETS,
    INTERNAL_TOPICS,
    REMOTE_LOG_METADATA,
    REMOTE_LOG_METADATA_CONFIGS,
    SHARE_GROUP_STATE,
    TOPIC_PROTECTIONS,
    TRANSACTION_STATE,
    check_topic_name,
    collision_key,
    has_collision_chars,
    protected_topics,
)
from odradek.config.resolver import ConfigResolver
from odradek.config.views import BrokerConfig, GroupCoordinatorConfig, ShareCoordinatorConfig, TransactionConfig
from odradek.protocol.stored.cluster import RemoveTopicRecord, TopicRecord
from odradek.protocol.uuids import ZERO_UUID

USE_DEFAULT = -1

INTERNAL_TOPIC_CONFIGS: Mapping[str, tuple[tuple[str, str], ...]] = {
    CONSUMER_OFFSETS: (("cleanup.policy", "compact"), ("compression.type", "producer")),
    TRANSACTION_STATE: (
        ("cleanup.policy", "compact"),
        ("compression.type", "uncompressed"),
        ("min.insync.replicas", "1"),
        ("unclean.leader.election.enable", "false"),
    ),
    SHARE_GROUP_STATE: (
        ("cleanup.policy", "delete"),
        ("compression.type", "producer"),
        ("min.insync.replicas", "1"),
        ("retention.ms", "-1"),
    ),
}


class NewTopic(NamedTuple):
    """A topic to create. A value of -1 selects the broker default."""

    name: str
    num_partitions: int = USE_DEFAULT
    replication_factor: int = USE_DEFAULT
    assignments: tuple[tuple[int, tuple[int, ...]], ...] = ()
    """(partition, replicas) pairs for a manual assignment."""
    configs: tuple[tuple[str, str | None], ...] = ()


class CreateTopicResult(NamedTuple):
    """The created topic and its config overrides, or an error."""

    name: str
    topic: TopicImage | None = None
    configs: Mapping[str, str] | None = None
    error: MetadataError | None = None


class TopicToDelete(NamedTuple):
    """A topic identified by either name or id. The unused field is None or the zero UUID."""

    name: str | None
    topic_id: bytes = ZERO_UUID


class DeletionAccess(NamedTuple):
    """The names of the requested topics that a client may describe and delete."""

    describable: set[str]
    deletable: set[str]


class DeleteTopicResult(NamedTuple):
    """The outcome for one topic. `error` is None on success."""

    name: str | None
    topic_id: bytes
    error: MetadataError | None = None


class TopicControlContext(NamedTuple):
    """The broker config that governs topic creation and deletion."""

    broker_config: BrokerConfig
    group_config: GroupCoordinatorConfig
    resolver: Callable[[MetadataImage], ConfigResolver]
    """Returns the config that topics inherit in a given image."""
    accepts_replicas: Callable[[MetadataImage], bool] = lambda image: True
    """Returns whether this broker has an uncordoned log directory in a given image."""
    transaction_config: TransactionConfig = TransactionConfig()
    replicas: ReplicaPolicy = LOCAL_REPLICAS
    share_config: ShareCoordinatorConfig = ShareCoordinatorConfig()
    find_log_start: FindLogStart = lambda tp, topic_id: None

    def cordoned_brokers(self, image: MetadataImage) -> frozenset[int]:
        """Return the brokers that cannot receive new replicas."""
        if self.replicas.is_storage_shared:
            return find_cordoned_members(image)
        return frozenset() if self.accepts_replicas(image) else frozenset({self.broker_config.node_id})


def internal_topic(name: str, policy: TopicControlContext) -> NewTopic | None:
    """Return the definition of an internal topic, or None for any other name."""
    if name == REMOTE_LOG_METADATA:
        return NewTopic(name, 1, 1, configs=tuple(REMOTE_LOG_METADATA_CONFIGS.items()))
    configs = INTERNAL_TOPIC_CONFIGS.get(name)
    if configs is None:
        return None
    partition_count, segment_bytes = policy.share_config.topic_num_partitions, policy.share_config.topic_segment_bytes
    if name == CONSUMER_OFFSETS:
        partition_count, segment_bytes = (
            policy.group_config.offsets_topic_num_partitions,
            policy.group_config.offsets_topic_segment_bytes,
        )
    elif name == TRANSACTION_STATE:
        partition_count, segment_bytes = (
            policy.transaction_config.topic_num_partitions,
            policy.transaction_config.topic_segment_bytes,
        )
    segment_bytes = min(segment_bytes, policy.replicas.max_internal_segment_bytes)
    factor = policy.replicas.internal_replication_factor
    return NewTopic(name, partition_count, factor, configs=(*configs, ("segment.bytes", str(segment_bytes))))


def plan_create_topics(
    image: MetadataImage,
    topics: Sequence[NewTopic],
    policy: TopicControlContext,
    new_topic_id: Callable[[], bytes],
    charge_quota: ChargeMutationQuota = unlimited_quota,
    budget: MetadataBudget = UNLIMITED_BUDGET,
) -> ControllerResult[list[CreateTopicResult]]:
    """Validate a CreateTopics request, and return its records and one result per distinct name."""
    counts = Counter(topic.name for topic in topics)
    distinct = {topic.name: topic for topic in topics}
    for name in protected_topics(policy.broker_config).intersection(distinct):
        overrides = {**dict(distinct[name].configs), **TOPIC_PROTECTIONS[name].fixed_configs}
        distinct[name] = internal_topic(name, policy) or NewTopic(name, 1, configs=tuple(overrides.items()))
    exceeds_limit = _count_requested_partitions(distinct.values(), policy) > MAX_RECORDS_PER_OPERATION
    names_by_collision_key = _build_collision_index(image, topics)
    resolver = policy.resolver(image)
    place = policy.replicas.new_placer(image, policy.cordoned_brokers(image))
    records: list[object] = []
    results: list[CreateTopicResult] = []
    for name, topic in distinct.items():
        try:
            if counts[name] > 1:
                raise InvalidRequest("Duplicate topic name.")
            if exceeds_limit:
                raise PolicyViolation("Excessively large number of partitions per request.")
            _check_name(image, name, names_by_collision_key)
            configs = validate_new_topic_configs(topic.configs, resolver)
            created = TopicImage(name, new_topic_id(), tuple(_build_partitions(image, topic, policy, place)))
            if topic != internal_topic(name, policy):  # the broker needs these, whichever client requests them first
                budget.reserve(name, TOPIC_BYTES + measure_configs((TOPIC_RESOURCE, name), configs), created.partitions)
            if not charge_quota(len(created.partitions)):
                raise ThrottlingQuotaExceeded
        except MetadataError as error:
            results.append(CreateTopicResult(name, error=error.detached()))
            continue
        if has_collision_chars(name):
            names_by_collision_key.setdefault(collision_key(name), name)
        records.extend(_build_topic_records(created, configs))
        results.append(CreateTopicResult(name, created, configs))
    return ControllerResult(records, results)


def plan_delete_topics(
    image: MetadataImage,
    topics: Sequence[TopicToDelete],
    charge_quota: ChargeMutationQuota = unlimited_quota,
    access: DeletionAccess | None = None,
    protected: Container[str] = (),
    retain: Callable[[TopicImage], Iterable[object]] = lambda topic: (),
) -> ControllerResult[list[DeleteTopicResult]]:
    """Validate a DeleteTopics request, and return its records and one result per distinct entry.

    `access` is None if the client may delete every topic. Otherwise the results do not reveal whether a name that the
    client may not describe exists, or which id it has. `retain` returns the records that allow an undeletion.
    """
    name_counts = Counter(topic.name for topic in topics if topic.name is not None)
    id_counts = Counter(topic.topic_id for topic in topics if topic.topic_id != ZERO_UUID)
    records: list[object] = []
    results: list[DeleteTopicResult] = []
    for entry in dict.fromkeys(topics):
        try:
            topic = _resolve_topic_to_delete(image, entry, name_counts, id_counts, access)
            if topic.name in protected:
                feature = TOPIC_PROTECTIONS[topic.name].feature
                raise PolicyViolation(f"Topic {topic.name} cannot be deleted while {feature} is enabled.")
            if not charge_quota(len(topic.partitions)):
                raise ThrottlingQuotaExceeded
        except MetadataError as error:
            name = entry.name
            if name is None and access is not None and isinstance(error, TopicAuthorizationFailed):
                name = image.topics_by_id[entry.topic_id].name
                name = name if name in access.describable else None
            results.append(DeleteTopicResult(name, entry.topic_id, error.detached()))
            continue
        records += [RemoveTopicRecord(topic_id=topic.topic_id), *retain(topic)]
        results.append(DeleteTopicResult(topic.name, topic.topic_id))
    return ControllerResult(records, results)


def plan_undelete_topic(
    image: MetadataImage, retained: RetainedTopic, name: str, policy: TopicControlContext, budget: MetadataBudget
) -> ControllerResult[None]:
    """Create a retained topic again with its id, which identifies its records. Raises MetadataError."""
    topic = NewTopic(name, retained.partition_count, retained.replication_factor)
    _check_name(image, name, _build_collision_index(image, [topic]))
    if internal_topic(name, policy) is not None or name in protected_topics(policy.broker_config):
        raise InvalidTopic(f"The name '{name}' is reserved for the broker.")
    place = policy.replicas.new_placer(image, policy.cordoned_brokers(image))
    partitions = _build_partitions(image, topic, policy, place)
    epoch = retained.leader_epoch + 1  # clients ignore metadata with a lower epoch than they have seen
    created = TopicImage(name, retained.topic_id, tuple(each._replace(leader_epoch=epoch) for each in partitions))
    budget.reserve(name, TOPIC_BYTES + measure_configs((TOPIC_RESOURCE, name), retained.configs), created.partitions)
    return ControllerResult(_build_topic_records(created, retained.configs), None)


def _count_requested_partitions(topics: Iterable[NewTopic], policy: TopicControlContext) -> int:
    total = 0
    for topic in topics:
        if topic.assignments:
            total += len(topic.assignments)
        else:
            total += (
                policy.broker_config.num_partitions
                if topic.num_partitions == USE_DEFAULT
                else max(0, topic.num_partitions)
            )
    return total


def _build_collision_index(image: MetadataImage, topics: Sequence[NewTopic]) -> dict[str, str]:
    """Index the existing topic names by `collision_key`, which treats '.' and '_' as equal.

    The result is empty if no requested name contains either character.
    """
    if not any(has_collision_chars(topic.name) for topic in topics):
        return {}
    return {collision_key(name): name for name in image.topics_by_name if has_collision_chars(name)}


def _check_name(image: MetadataImage, name: str, names_by_collision_key: Mapping[str, str]) -> None:
    if name == CLUSTER_METADATA:
        raise InvalidRequest(f"Creation of internal topic {CLUSTER_METADATA} is prohibited.")
    check_topic_name(name)
    if name in image.topics_by_name:
        raise TopicAlreadyExists(f"Topic '{name}' already exists.")
    other = names_by_collision_key.get(collision_key(name)) if has_collision_chars(name) else None
    if other is not None:
        raise InvalidTopic(f"Topic '{name}' collides with existing topic: {other}")
    if name != collision_key(name) and collision_key(name) in (*INTERNAL_TOPICS, REMOTE_LOG_METADATA):
        # The broker creates these on first use, which this topic would prevent.
        raise InvalidTopic(f"Topic '{name}' collides with internal topic: {collision_key(name)}")


def _build_partitions(
    image: MetadataImage, topic: NewTopic, policy: TopicControlContext, place: ReplicaPlacer
) -> list[PartitionImage]:
    if topic.assignments:
        return _build_assigned_partitions(image, topic, policy.cordoned_brokers(image))
    if topic.replication_factor == 0 or topic.replication_factor < USE_DEFAULT:
        raise InvalidReplicationFactor("Replication factor must be larger than 0, or -1 to use the default value.")
    if topic.num_partitions == 0 or topic.num_partitions < USE_DEFAULT:
        raise InvalidPartitions("Number of partitions was set to an invalid non-positive value.")
    count = policy.broker_config.num_partitions if topic.num_partitions == USE_DEFAULT else topic.num_partitions
    factor = topic.replication_factor
    if factor == USE_DEFAULT:
        factor = policy.broker_config.default_replication_factor
    partitions = []
    try:
        assignments = place(count, factor, ())
    except InvalidReplicationFactor as error:
        raise InvalidReplicationFactor(f"Unable to replicate the partition {factor} time(s): {error}") from error
    for replicas in assignments:
        partition = new_partition(image.brokers, replicas)
        assert partition is not None, "placement uses live brokers only"
        partitions.append(partition)
    return partitions


def _build_assigned_partitions(
    image: MetadataImage, topic: NewTopic, cordoned_brokers: Container[int]
) -> list[PartitionImage]:
    if topic.replication_factor != USE_DEFAULT:
        raise InvalidRequest("A manual partition assignment was specified, but replication factor was not set to -1.")
    if topic.num_partitions != USE_DEFAULT:
        raise InvalidRequest("A manual partition assignment was specified, but numPartitions was not set to -1.")
    partitions: dict[int, PartitionImage] = {}
    replication_factor: int | None = None
    for partition_id, replicas in topic.assignments:
        if partition_id in partitions:
            raise InvalidReplicaAssignment(f"Found multiple manual partition assignments for partition {partition_id}")
        check_assignment(image.brokers, replicas, replication_factor, cordoned_brokers)
        replication_factor = len(replicas)
        partition = new_partition(image.brokers, replicas)
        if partition is None:
            raise InvalidReplicaAssignment(
                f"All brokers specified in the manual partition assignment for partition {partition_id} are fenced."
            )
        partitions[partition_id] = partition
    if sorted(partitions) != list(range(len(partitions))):
        raise InvalidReplicaAssignment("partitions should be a consecutive 0-based integer sequence")
    return [partitions[partition_id] for partition_id in range(len(partitions))]


def _build_topic_records(topic: TopicImage, configs: Mapping[str, str]) -> list[object]:
    """Return the topic, config and partition records, in that order so that logs open with their configs."""
    return [
        TopicRecord(name=topic.name, topic_id=topic.topic_id),
        *topic_config_records(topic.name, configs),
        *(
            partition_record(topic.topic_id, partition_id, partition)
            for partition_id, partition in enumerate(topic.partitions)
        ),
    ]


def _resolve_topic_to_delete(
    image: MetadataImage,
    entry: TopicToDelete,
    name_counts: Counter[str],
    id_counts: Counter[bytes],
    access: DeletionAccess | None,
) -> TopicImage:
    if entry.name is not None and entry.topic_id != ZERO_UUID:
        raise InvalidRequest("You may not specify both topic name and topic id.")
    if entry.name is None and entry.topic_id == ZERO_UUID:
        raise InvalidRequest("Neither topic name nor id were specified.")
    if entry.name is not None:
        if name_counts[entry.name] > 1:
            raise InvalidRequest("Duplicate topic name.")
        if access is not None and entry.name not in access.describable:
            raise TopicAuthorizationFailed
        topic = image.topics_by_name.get(entry.name)
        if topic is None:
            raise UnknownTopicOrPartition("This server does not host this topic-partition.")
        if access is not None and topic.name not in access.deletable:
            raise TopicAuthorizationFailed
        if id_counts[topic.topic_id]:
            raise InvalidRequest("The provided topic name maps to an ID that was already supplied.")
        return topic
    if id_counts[entry.topic_id] > 1:
        raise InvalidRequest("Duplicate topic id.")
    topic = image.topics_by_id.get(entry.topic_id)
    if topic is None:
        raise TopicIdNotFound("This server does not host this topic ID.")
    if access is not None and topic.name not in access.deletable:
        raise TopicAuthorizationFailed
    if name_counts[topic.name]:
        raise InvalidRequest("The provided topic name maps to an ID that was already supplied.")
    return topic
