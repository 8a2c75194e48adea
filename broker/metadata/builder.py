"""Replays metadata records on top of an image to produce the next image and its delta.

A MetadataImageBuilder takes records in log order and copies only the mappings that they modify. Records inside a
metadata transaction are buffered until its EndTransactionRecord, and discarded if it is aborted.

Source: MetadataDelta and related classes; PartitionRegistration.merge for the epoch rules.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import replace
from functools import lru_cache

from odradek.broker.metadata.access import AccessImageBuilder
from odradek.broker.metadata.errors import CorruptMetadata
from odradek.broker.metadata.image import (
    RETAINED_TOPIC_RESOURCE,
    TOPIC_RESOURCE,
    BrokerImage,
    ConfigResource,
    EndpointImage,
    FeatureRange,
    MetadataDelta,
    MetadataImage,
    PartitionDelta,
    PartitionImage,
    TopicImage,
    UninterpretedRecordKey,
    iter_partition_deltas,
)
from odradek.broker.metadata.retained_topics import RetainedTopic, parse_retained_topic
from odradek.protocol.stored.cluster import (
    AbortTransactionRecord,
    BeginTransactionRecord,
    BrokerRegistrationChangeRecord,
    ClearElrRecord,
    ConfigRecord,
    DelegationTokenRecord,
    EndTransactionRecord,
    FeatureLevelRecord,
    FenceBrokerRecord,
    NoOpRecord,
    PartitionChangeRecord,
    PartitionRecord,
    ProducerIdsRecord,
    RegisterBrokerRecord,
    RegisterControllerRecord,
    RemoveDelegationTokenRecord,
    RemoveTopicRecord,
    TopicRecord,
    UnfenceBrokerRecord,
    UnregisterBrokerRecord,
    UnregisterControllerRecord,
    ZkMigrationStateRecord,
)

NO_LEADER_CHANGE = -2
ZK_MIGRATION_KEY = ("ZooKeeper migration",)

MetadataRecord = object
"""Any message of `odradek.protocol.stored.cluster`."""


@lru_cache(maxsize=256)
def _intern(partition: PartitionImage) -> PartitionImage:
    """Return a shared instance, because most partitions have equal images."""
    return partition


class _TopicBuilder:
    """The mutable state of a topic during replay."""

    __slots__ = ("base", "changed", "created", "name", "partitions", "topic_id")

    def __init__(self, name: str, topic_id: bytes, base: TopicImage | None) -> None:
        self.name = name
        self.topic_id = topic_id
        self.base = base
        self.partitions: list[PartitionImage] = list(base.partitions) if base is not None else []
        self.created: set[int] = set()
        self.changed: set[int] = set()


class MetadataImageBuilder:
    """Builds the next metadata image. Cannot be reused after `build`.

    Args:
        base: The image to replay records on. It is not modified.
    """

    def __init__(self, base: MetadataImage) -> None:
        self._base = base
        self._topic_builders: dict[bytes, _TopicBuilder] = {}
        self._changed_topic_ids: dict[str, bytes | None] = {}
        self._deleted_topics: dict[bytes, TopicImage] = {}
        self._brokers: dict[int, BrokerImage] | None = None
        self._features: dict[str, int] | None = None
        self._features_epoch = base.features_epoch
        self._changed_configs: dict[ConfigResource, dict[str, str]] = {}
        self._access = AccessImageBuilder(base.access)
        self._uninterpreted_records: dict[UninterpretedRecordKey, object] | None = None
        self._next_producer_id = base.next_producer_id
        self._transaction_records: list[tuple[MetadataRecord, int]] | None = None
        self.transaction_start_offset = -1
        self.removed_ids: set[bytes] = set()  # includes topics that are not in the base image
        self.removed_tiered_ids: set[bytes] = set()

    def replay(self, record: MetadataRecord, offset: int) -> None:
        """Apply one record.

        Raises:
            CorruptMetadata: The record is inconsistent with earlier records.
        """
        record_type = type(record)
        if record_type is BeginTransactionRecord:
            if self._transaction_records is not None:
                raise CorruptMetadata(f"nested metadata transaction at offset {offset}")
            self._transaction_records = []
            self.transaction_start_offset = offset
        elif record_type is EndTransactionRecord:
            for buffered, buffered_offset in self._end_transaction(offset):
                self._dispatch(buffered, buffered_offset)
        elif record_type is AbortTransactionRecord:
            # An abort without a begin is valid: the transaction may have begun before the base image was built, and
            # that image contains none of its records.
            self._transaction_records, self.transaction_start_offset = None, -1
        elif self._transaction_records is not None:
            self._transaction_records.append((record, offset))
        else:
            self._dispatch(record, offset)

    def build(self, *, end_offset: int, epoch: int, timestamp_ms: int) -> tuple[MetadataImage, MetadataDelta]:
        """Finish the replay.

        Args:
            end_offset: Offset after the last replayed record.
            epoch: Quorum epoch of that record.
            timestamp_ms: Timestamp of that record, in epoch milliseconds.

        Returns:
            The new image and its delta from the base image.
        """
        base = self._base
        topics_by_name, topics_by_id, delta = self._build_topics()
        image = replace(
            base,
            topics_by_name=topics_by_name,
            topics_by_id=topics_by_id,
            brokers=base.brokers if self._brokers is None else self._brokers,
            features=base.features if self._features is None else self._features,
            configs=self._build_configs(),
            retained_topics=self._build_retained_topics(),
            next_producer_id=self._next_producer_id,
            access=self._access.build(),
            uninterpreted_records=base.uninterpreted_records
            if self._uninterpreted_records is None
            else self._uninterpreted_records,
            end_offset=end_offset,
            epoch=epoch,
            last_timestamp_ms=timestamp_ms,
            features_epoch=self._features_epoch,
        )
        return image, delta._replace(
            changed_configs=frozenset(self._changed_configs),
            changed_acl_ids=tuple(self._access.changed_acl_ids),
            brokers_changed=self._brokers is not None,
            features_changed=self._features is not None,
        )

    def _build_topics(self) -> tuple[Mapping[str, TopicImage], Mapping[bytes, TopicImage], MetadataDelta]:
        if not self._topic_builders and not self._deleted_topics:
            return self._base.topics_by_name, self._base.topics_by_id, MetadataDelta()
        by_name, by_id = dict(self._base.topics_by_name), dict(self._base.topics_by_id)
        for topic in self._deleted_topics.values():
            by_name.pop(topic.name, None)
            by_id.pop(topic.topic_id, None)
        created_topics: list[TopicImage] = []
        created_partitions: list[PartitionDelta] = []
        changed_partitions: list[PartitionDelta] = []
        for builder in self._topic_builders.values():
            topic = TopicImage(builder.name, builder.topic_id, tuple(builder.partitions))
            by_name[topic.name] = topic
            by_id[topic.topic_id] = topic
            if builder.base is None:
                created_topics.append(topic)
            created_partitions.extend(PartitionDelta(topic, p, topic.partitions[p]) for p in sorted(builder.created))
            changed_partitions.extend(
                PartitionDelta(topic, p, topic.partitions[p]) for p in sorted(builder.changed - builder.created)
            )
        deleted = tuple(self._deleted_topics.values())
        return (
            by_name,
            by_id,
            MetadataDelta(
                deleted_topics=deleted,
                created_topics=tuple(created_topics),
                deleted_partitions=tuple(p for topic in deleted for p in iter_partition_deltas(topic)),
                created_partitions=tuple(created_partitions),
                changed_partitions=tuple(changed_partitions),
            ),
        )

    def _build_configs(self) -> Mapping[ConfigResource, Mapping[str, str]]:
        if not self._changed_configs:
            return self._base.configs
        configs = dict(self._base.configs)
        for resource, values in self._changed_configs.items():
            if values:
                configs[resource] = values
            else:
                configs.pop(resource, None)
        return configs

    def _build_retained_topics(self) -> Mapping[bytes, RetainedTopic]:
        changed = {
            bytes.fromhex(name): values
            for (resource_type, name), values in self._changed_configs.items()
            if resource_type == RETAINED_TOPIC_RESOURCE
        }
        if not changed:
            return self._base.retained_topics
        topics = dict(self._base.retained_topics)
        for topic_id, values in changed.items():
            topics.pop(topic_id, None)
            if (topic := parse_retained_topic(topic_id, values)) is not None:
                topics[topic_id] = topic
        return topics

    def _end_transaction(self, offset: int) -> list[tuple[MetadataRecord, int]]:
        if self._transaction_records is None:
            raise CorruptMetadata(f"EndTransactionRecord at offset {offset} without an open transaction")
        buffered, self._transaction_records = self._transaction_records, None
        self.transaction_start_offset = -1
        return buffered

    def _dispatch(self, record: MetadataRecord, offset: int) -> None:
        match record:
            case PartitionChangeRecord():
                self._replay_partition_change(record, offset)
            case PartitionRecord():
                self._replay_partition(record, offset)
            case TopicRecord():
                self._replay_topic(record, offset)
            case ConfigRecord():
                self._replay_config(record)
            case RemoveTopicRecord():
                self._replay_remove_topic(record, offset)
            case ProducerIdsRecord():
                self._next_producer_id = record.next_producer_id
            case FeatureLevelRecord():
                self._replay_feature_level(record, offset)
            case RegisterBrokerRecord():
                self._replay_register_broker(record)
            case BrokerRegistrationChangeRecord():
                self._replay_registration_change(record, offset)
            case FenceBrokerRecord():
                self._set_fenced(record.id, record.epoch, offset, fenced=True)
            case UnfenceBrokerRecord():
                self._set_fenced(record.id, record.epoch, offset, fenced=False)
            case UnregisterBrokerRecord():
                self._require_broker(record.broker_id, record.broker_epoch, offset)
                del self._mutable_brokers()[record.broker_id]
            case ClearElrRecord():
                self._replay_clear_elr(record, offset)
            case NoOpRecord():
                pass
            case _:
                if not self._access.replay(record):
                    self._store_uninterpreted(record)

    # Topics and partitions.

    def _get_or_create_topic_builder(self, topic_id: bytes, record: MetadataRecord, offset: int) -> _TopicBuilder:
        builder = self._topic_builders.get(topic_id)
        if builder is None:
            base = self._base.topics_by_id.get(topic_id)
            if base is None or topic_id in self._deleted_topics:
                raise CorruptMetadata(f"{type(record).__name__} at offset {offset} refers to an unknown topic id")
            builder = self._topic_builders[topic_id] = _TopicBuilder(base.name, topic_id, base)
        return builder

    def _replay_topic(self, record: TopicRecord, offset: int) -> None:
        existing_id = self._changed_topic_ids.get(record.name, b"")
        if existing_id == b"":
            base = self._base.topics_by_name.get(record.name)
            existing_id = None if base is None else base.topic_id
        if existing_id is not None and existing_id != record.topic_id:
            raise CorruptMetadata(f"topic '{record.name}' created at offset {offset} already exists")
        self._changed_topic_ids[record.name] = record.topic_id
        if existing_id is None:
            self._topic_builders[record.topic_id] = _TopicBuilder(record.name, record.topic_id, None)

    def _replay_partition(self, record: PartitionRecord, offset: int) -> None:
        builder = self._get_or_create_topic_builder(record.topic_id, record, offset)
        partition = PartitionImage(
            leader=record.leader,
            leader_epoch=record.leader_epoch,
            partition_epoch=record.partition_epoch,
            replicas=tuple(record.replicas),
            isr=tuple(record.isr),
            directories=tuple(record.directories) or (bytes(16),) * len(record.replicas),
            removing_replicas=tuple(record.removing_replicas),
            adding_replicas=tuple(record.adding_replicas),
            eligible_leader_replicas=tuple(record.eligible_leader_replicas or ()),
            last_known_elr=tuple(record.last_known_elr or ()),
            leader_recovery_state=record.leader_recovery_state,
        )
        partition, partition_id = _intern(partition), record.partition_id
        if partition_id == len(builder.partitions):
            builder.partitions.append(partition)
            builder.created.add(partition_id)
        elif 0 <= partition_id < len(builder.partitions):
            builder.partitions[partition_id] = partition
            builder.changed.add(partition_id)
        else:
            raise CorruptMetadata(f"partition {partition_id} of '{builder.name}' at offset {offset} is out of sequence")

    def _replay_partition_change(self, record: PartitionChangeRecord, offset: int) -> None:
        builder = self._get_or_create_topic_builder(record.topic_id, record, offset)
        partition_id = record.partition_id
        if not 0 <= partition_id < len(builder.partitions):
            raise CorruptMetadata(f"change of unknown partition {partition_id} of '{builder.name}' at offset {offset}")
        builder.partitions[partition_id] = _intern(apply_partition_change(builder.partitions[partition_id], record))
        builder.changed.add(partition_id)

    def _replay_clear_elr(self, record: ClearElrRecord, offset: int) -> None:
        """Clear the eligible leader replicas of one topic, or of all topics if the name is empty."""
        for topic_id in [
            *self._topic_builders,
            *(id for id in self._base.topics_by_id if id not in self._deleted_topics),
        ]:
            builder = self._get_or_create_topic_builder(topic_id, record, offset)
            if record.topic_name not in ("", builder.name):
                continue
            for partition_id, partition in enumerate(builder.partitions):
                if partition.eligible_leader_replicas or partition.last_known_elr:
                    builder.partitions[partition_id] = partition._replace(
                        eligible_leader_replicas=(), last_known_elr=()
                    )
                    builder.changed.add(partition_id)

    def _replay_remove_topic(self, record: RemoveTopicRecord, offset: int) -> None:
        builder = self._get_or_create_topic_builder(record.topic_id, record, offset)
        del self._topic_builders[record.topic_id]
        self.removed_ids.add(record.topic_id)
        if builder.base is not None:
            self._deleted_topics[record.topic_id] = builder.base
        self._changed_topic_ids[builder.name] = None
        resource = (TOPIC_RESOURCE, builder.name)
        if resource in self._base.configs or resource in self._changed_configs:
            keys = (*self._base.configs.get(resource, ()), *self._changed_configs.get(resource, ()))
            if "remote.storage.enable" in keys or "remote.log.delete.on.disable" in keys:
                self.removed_tiered_ids.add(record.topic_id)
            self._changed_configs[resource] = {}
        resource = (RETAINED_TOPIC_RESOURCE, record.topic_id.hex())  # it describes an earlier deletion
        if resource in self._base.configs or resource in self._changed_configs:
            self._changed_configs[resource] = {}

    # Configs and features.

    def _replay_config(self, record: ConfigRecord) -> None:
        resource = (record.resource_type, record.resource_name)
        values = self._changed_configs.get(resource)
        if values is None:
            values = self._changed_configs[resource] = dict(self._base.configs.get(resource, {}))
        if record.value is None:
            values.pop(record.name, None)
        else:
            values[record.name] = record.value

    def _replay_feature_level(self, record: FeatureLevelRecord, offset: int) -> None:
        if self._features is None:
            self._features = dict(self._base.features)
        if record.feature_level == 0:
            self._features.pop(record.name, None)
        else:
            self._features[record.name] = record.feature_level
        self._features_epoch = offset

    # Brokers.

    def _mutable_brokers(self) -> dict[int, BrokerImage]:
        if self._brokers is None:
            self._brokers = dict(self._base.brokers)
        return self._brokers

    def _replay_register_broker(self, record: RegisterBrokerRecord) -> None:
        self._mutable_brokers()[record.broker_id] = BrokerImage(
            broker_id=record.broker_id,
            epoch=record.broker_epoch,
            incarnation_id=record.incarnation_id,
            endpoints=tuple(EndpointImage(e.name, e.host, e.port, e.security_protocol) for e in record.end_points),
            features=tuple(
                FeatureRange(f.name, f.min_supported_version, f.max_supported_version) for f in record.features
            ),
            rack=record.rack,
            fenced=record.fenced,
            in_controlled_shutdown=record.in_controlled_shutdown,
            log_dirs=tuple(record.log_dirs),
            cordoned_log_dirs=None if record.cordoned_log_dirs is None else tuple(record.cordoned_log_dirs),
        )

    def _replay_registration_change(self, record: BrokerRegistrationChangeRecord, offset: int) -> None:
        broker = self._require_broker(record.broker_id, record.broker_epoch, offset)
        if record.fenced:
            broker = broker._replace(fenced=record.fenced > 0)
        if record.in_controlled_shutdown:
            broker = broker._replace(in_controlled_shutdown=True)
        if record.log_dirs:
            broker = broker._replace(log_dirs=tuple(record.log_dirs))
        if record.cordoned_log_dirs is not None:
            broker = broker._replace(cordoned_log_dirs=tuple(record.cordoned_log_dirs))
        self._mutable_brokers()[record.broker_id] = broker

    def _set_fenced(self, broker_id: int, epoch: int, offset: int, *, fenced: bool) -> None:
        broker = self._require_broker(broker_id, epoch, offset)
        self._mutable_brokers()[broker_id] = broker._replace(fenced=fenced)

    def _require_broker(self, broker_id: int, epoch: int, offset: int) -> BrokerImage:
        broker = self._mutable_brokers().get(broker_id)
        if broker is None or broker.epoch != epoch:
            raise CorruptMetadata(f"record at offset {offset} refers to broker {broker_id} at unknown epoch {epoch}")
        return broker

    # Record types that this broker does not use. They are stored in the image so that snapshots preserve them.

    def _store_uninterpreted(self, record: MetadataRecord) -> None:
        key = uninterpreted_record_key(record)
        if self._uninterpreted_records is None:
            self._uninterpreted_records = dict(self._base.uninterpreted_records)
        if isinstance(record, RemoveDelegationTokenRecord | UnregisterControllerRecord):
            self._uninterpreted_records.pop(key, None)
        else:
            self._uninterpreted_records[key] = record


def apply_partition_change(partition: PartitionImage, record: PartitionChangeRecord) -> PartitionImage:
    """Apply a change record to a partition. Setting a leader, even the same one, bumps the leader epoch."""
    is_election = record.leader != NO_LEADER_CHANGE
    return PartitionImage(
        leader=record.leader if is_election else partition.leader,
        leader_epoch=partition.leader_epoch + 1 if is_election else partition.leader_epoch,
        partition_epoch=partition.partition_epoch + 1,
        replicas=_ids_or_default(record.replicas, partition.replicas),
        isr=_ids_or_default(record.isr, partition.isr),
        directories=partition.directories if record.directories is None else tuple(record.directories),
        removing_replicas=_ids_or_default(record.removing_replicas, partition.removing_replicas),
        adding_replicas=_ids_or_default(record.adding_replicas, partition.adding_replicas),
        eligible_leader_replicas=_ids_or_default(record.eligible_leader_replicas, partition.eligible_leader_replicas),
        last_known_elr=_ids_or_default(record.last_known_elr, partition.last_known_elr),
        leader_recovery_state=partition.leader_recovery_state
        if record.leader_recovery_state < 0
        else record.leader_recovery_state,
    )


def _ids_or_default(ids: Iterable[int] | None, default: tuple[int, ...]) -> tuple[int, ...]:
    return default if ids is None else tuple(ids)


def uninterpreted_record_key(record: MetadataRecord) -> UninterpretedRecordKey:
    """Return the image key for a record that this broker does not use but must preserve in snapshots.

    A removal record has the same key as the record that it removes.
    """
    match record:
        case DelegationTokenRecord() | RemoveDelegationTokenRecord():
            return ("token", record.token_id)
        case RegisterControllerRecord() | UnregisterControllerRecord():
            return ("controller", str(record.controller_id))
        case ZkMigrationStateRecord():
            return ZK_MIGRATION_KEY
    raise CorruptMetadata(f"cannot replay record type {type(record).__name__}")
