"""The metadata image: an immutable view of the cluster at one metadata log offset.

MetadataImageBuilder derives each image from the previous one, so readers may keep a reference indefinitely. The
mappings are plain dicts with a read-only type and must not be modified.

Source: the image/* classes of Kafka's metadata module.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from odradek.broker.metadata.access import AccessImage
from odradek.broker.metadata.retained_topics import RetainedTopic
from odradek.config.constants import MIRROR_NAME_CONFIG, MIRROR_PROMOTION_EPOCH_CONFIG
from odradek.protocol.uuids import RESERVED_UUID_COUNT
from odradek.storage.types import TopicPartition

NO_LEADER = -1
LOST_DIR = (2).to_bytes(16, "big")
"""Placeholder id for a log directory that failed before its id was known."""
TOPIC_RESOURCE = 2
BROKER_RESOURCE = 4
CLIENT_METRICS_RESOURCE = 16
GROUP_RESOURCE = 32
MIRROR_RESOURCE = 100
MIRROR_TOPIC_RESOURCE = 101
SCHEMA_REGISTRY_RESOURCE = 102
BACKUP_RESOURCE = 103
DEFAULT_RETENTION_RESOURCE = 104
RETAINED_TOPIC_RESOURCE = 105
"""The resources from 100 are specific to Odradek, and the config APIs must not expose them (ADR 37)."""

ConfigResource = tuple[int, str]
"""Resource type and name. `(BROKER_RESOURCE, "")` identifies the cluster-wide broker defaults."""

UninterpretedRecordKey = tuple[str, ...]


class PartitionImage(NamedTuple):
    """A partition's leader, epochs and replica assignment."""

    leader: int
    leader_epoch: int
    partition_epoch: int
    replicas: tuple[int, ...]
    isr: tuple[int, ...]
    directories: tuple[bytes, ...]
    """The log directory id of each replica. All zeros until the broker assigns one."""
    removing_replicas: tuple[int, ...] = ()
    adding_replicas: tuple[int, ...] = ()
    eligible_leader_replicas: tuple[int, ...] = ()
    last_known_elr: tuple[int, ...] = ()
    leader_recovery_state: int = 0


class TopicImage(NamedTuple):
    """A topic. `partitions` is indexed by partition id."""

    name: str
    topic_id: bytes
    partitions: tuple[PartitionImage, ...]


class EndpointImage(NamedTuple):
    """An advertised listener of a registered broker."""

    name: str
    host: str
    port: int
    security_protocol: int


class FeatureRange(NamedTuple):
    """The range of feature levels that a registered node supports."""

    name: str
    min_level: int
    max_level: int


class BrokerImage(NamedTuple):
    """One registered broker. The epoch is the offset of its registration record."""

    broker_id: int
    epoch: int
    incarnation_id: bytes
    endpoints: tuple[EndpointImage, ...]
    features: tuple[FeatureRange, ...]
    rack: str | None
    fenced: bool
    in_controlled_shutdown: bool
    log_dirs: tuple[bytes, ...]
    cordoned_log_dirs: tuple[bytes, ...] | None = None
    """Directories that accept no new replicas. None if unreported, as before `metadata.version` 4.3-IV0."""

    @property
    def is_active(self) -> bool:
        """Whether the broker may lead partitions."""
        return not self.fenced and not self.in_controlled_shutdown

    def endpoint(self, listener_name: str) -> EndpointImage | None:
        """Look up an advertised endpoint.

        Returns:
            The endpoint, or None if the broker has no such listener.
        """
        return next((endpoint for endpoint in self.endpoints if endpoint.name == listener_name), None)

    def has_online_dir(self, directory_id: bytes) -> bool:
        """Return False if a log directory is known to be offline, and True otherwise.

        A registration that predates directory ids lists no directories, so its directories are assumed to be online.
        Source: DirectoryId.isOnline.
        """
        if int.from_bytes(directory_id, "big") < RESERVED_UUID_COUNT:
            return directory_id != LOST_DIR
        return not self.log_dirs or directory_id in self.log_dirs


@dataclass(frozen=True, slots=True)
class MetadataImage:
    """The cluster metadata as of `end_offset` (exclusive) in the metadata log."""

    cluster_id: str
    topics_by_name: Mapping[str, TopicImage] = field(default_factory=dict)
    topics_by_id: Mapping[bytes, TopicImage] = field(default_factory=dict)
    brokers: Mapping[int, BrokerImage] = field(default_factory=dict)
    features: Mapping[str, int] = field(default_factory=dict)
    configs: Mapping[ConfigResource, Mapping[str, str]] = field(default_factory=dict)
    retained_topics: Mapping[bytes, RetainedTopic] = field(default_factory=dict)
    """The deleted and recently undeleted topics by id, parsed from `configs`."""
    kraft_version: int = 0
    """The `kraft.version` level, which is stored in control records rather than feature records."""
    next_producer_id: int = -1
    access: AccessImage = field(default_factory=AccessImage)
    uninterpreted_records: Mapping[UninterpretedRecordKey, object] = field(default_factory=dict)
    """Delegation token, controller registration and ZooKeeper migration records, which are copied into snapshots."""
    end_offset: int = 0
    epoch: int = 0
    last_timestamp_ms: int = -1
    features_epoch: int = 0
    """Offset of the last change of a feature level, or the last offset of the snapshot that contains that change."""

    def topic_config(self, name: str) -> Mapping[str, str]:
        """Return a topic's config overrides. The result is empty if there are none or the topic is unknown."""
        return self.configs.get((TOPIC_RESOURCE, name), {})

    def has_data(self, topic_id: bytes) -> bool:
        """Return whether a topic exists or can be undeleted, so that its records and state must be kept."""
        return topic_id in self.topics_by_id or topic_id in self.retained_topics

    def without_deleted_topics(self) -> "MetadataImage":
        """Return the image for a copy of the data, which has only the records of existing topics."""
        kept = {key: topic for key, topic in self.retained_topics.items() if key in self.topics_by_id}
        dropped = {(RETAINED_TOPIC_RESOURCE, key.hex()) for key in self.retained_topics if key not in kept}
        configs = {resource: values for resource, values in self.configs.items() if resource not in dropped}
        return replace(self, retained_topics=kept, configs=configs)

    def find_erased_ids(self, delta: "MetadataDelta") -> set[bytes]:
        """Return the topics that `delta`, which leads to this image, has deleted for good."""
        topic_ids = [*(topic.topic_id for topic in delta.deleted_topics), *delta.changed_retained_ids]
        return {topic_id for topic_id in topic_ids if not self.has_data(topic_id)}

    def is_mirror_topic(self, name: str) -> bool:
        """Return whether the topic with this `name` belongs to a mirror and has not been promoted."""
        return MIRROR_NAME_CONFIG in self.topic_config(name)

    def promotion_epoch(self, name: str) -> int:
        """Return the leader epoch in which a mirror topic became writable, or 0 for any other topic."""
        return int(self.topic_config(name).get(MIRROR_PROMOTION_EPOCH_CONFIG, 0))

    def partition(self, topic_partition: TopicPartition) -> PartitionImage | None:
        """Return a partition, or None if it does not exist."""
        topic = self.topics_by_name.get(topic_partition.topic)
        if topic is None or not 0 <= topic_partition.partition < len(topic.partitions):
            return None
        return topic.partitions[topic_partition.partition]

    def offline_replicas(self, partition: PartitionImage) -> list[int]:
        """Return the ids of replicas whose broker is unregistered or fenced, or whose log directory is offline."""
        return [
            replica
            for replica, directory in zip(partition.replicas, partition.directories, strict=False)
            if (broker := self.brokers.get(replica)) is None or broker.fenced or not broker.has_online_dir(directory)
        ]

    def unfenced_brokers(self) -> list[BrokerImage]:
        """Return the unfenced brokers, sorted by id."""
        return [broker for _, broker in sorted(self.brokers.items()) if not broker.fenced]


class PartitionDelta(NamedTuple):
    """A created, changed or deleted partition and its topic."""

    topic: TopicImage
    partition: int
    image: PartitionImage

    @property
    def topic_partition(self) -> TopicPartition:
        """The topic name and partition id."""
        return TopicPartition(self.topic.name, self.partition)


class MetadataDelta(NamedTuple):
    """The difference between two images. Apply deletions first, since one delta can recreate a topic."""

    deleted_topics: tuple[TopicImage, ...] = ()
    created_topics: tuple[TopicImage, ...] = ()
    deleted_partitions: tuple[PartitionDelta, ...] = ()
    """Partitions of deleted topics."""
    created_partitions: tuple[PartitionDelta, ...] = ()
    """Partitions of new topics, and partitions added to existing topics."""
    changed_partitions: tuple[PartitionDelta, ...] = ()
    changed_configs: frozenset[ConfigResource] = frozenset()
    changed_acl_ids: tuple[bytes, ...] = ()
    """Ids of the ACLs that were added or removed."""
    brokers_changed: bool = False
    features_changed: bool = False

    @property
    def changed_retained_ids(self) -> list[bytes]:
        """The retained topics that were added, changed or removed."""
        return sorted(bytes.fromhex(name) for kind, name in self.changed_configs if kind == RETAINED_TOPIC_RESOURCE)


def full_delta(image: MetadataImage) -> MetadataDelta:
    """Build the initial delta for a metadata publisher.

    Returns:
        The delta from an empty image to `image`.
    """
    topics = tuple(image.topics_by_name.values())
    return MetadataDelta(
        created_topics=topics,
        created_partitions=tuple(entry for topic in topics for entry in iter_partition_deltas(topic)),
        changed_configs=frozenset(image.configs),
        changed_acl_ids=tuple(image.access.acls),
        brokers_changed=True,
        features_changed=True,
    )


def diff_images(old: MetadataImage, new: MetadataImage) -> MetadataDelta:
    """Return the delta between two images, for when the records between them are not available."""

    def find_in(image: MetadataImage, topic: TopicImage) -> TopicImage | None:
        found = image.topics_by_id.get(topic.topic_id)
        return found if found is not None and found.name == topic.name else None  # an undeletion can rename it

    deleted = tuple(topic for topic in old.topics_by_id.values() if find_in(new, topic) is None)
    created_partitions, changed_partitions = [], []
    for topic in new.topics_by_id.values():
        previous = find_in(old, topic)
        for entry in iter_partition_deltas(topic):
            if previous is None or entry.partition >= len(previous.partitions):
                created_partitions.append(entry)
            elif entry.image != previous.partitions[entry.partition]:
                changed_partitions.append(entry)
    return MetadataDelta(
        deleted_topics=deleted,
        created_topics=tuple(topic for topic in new.topics_by_id.values() if find_in(old, topic) is None),
        deleted_partitions=tuple(entry for topic in deleted for entry in iter_partition_deltas(topic)),
        created_partitions=tuple(created_partitions),
        changed_partitions=tuple(changed_partitions),
        changed_configs=frozenset(
            key for key in {*old.configs, *new.configs} if old.configs.get(key) != new.configs.get(key)
        ),
        changed_acl_ids=tuple(old.access.acls.keys() ^ new.access.acls.keys()),
        brokers_changed=old.brokers != new.brokers,
        features_changed=old.features != new.features,
    )


def iter_partition_deltas(topic: TopicImage) -> Iterator[PartitionDelta]:
    """Yield every partition of a topic as a delta entry."""
    for partition_id, partition in enumerate(topic.partitions):
        yield PartitionDelta(topic, partition_id, partition)
