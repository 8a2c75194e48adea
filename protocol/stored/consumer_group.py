"""Records of `__consumer_offsets` for groups of the new consumer protocol (KIP-848), as of Kafka 4.4."""

from typing import ClassVar

from odradek.protocol.api_keys import NEVER_FLEXIBLE
from odradek.protocol.codec.primitives import BYTES, INT8, INT32, INT64, STRING, UUID, array
from odradek.protocol.codec.schema import field, message


@message
class ConsumerGroupCurrentMemberAssignmentKey:
    """Key of the record for a member's current assignment. Version 0, never flexible."""

    RECORD_TYPE: ClassVar[int] = 8
    MIN_VERSION: ClassVar[int] = 0
    MAX_VERSION: ClassVar[int] = 0
    FLEXIBLE_SINCE: ClassVar[int] = NEVER_FLEXIBLE

    group_id: str = field(STRING)
    member_id: str = field(STRING)


@message
class TopicPartitions:
    """One topic's partitions in a member's `assigned_partitions` or `partitions_pending_revocation`."""

    topic_id: bytes = field(UUID)
    partitions: list[int] = field(array(INT32))
    assignment_epochs: list[int] | None = field(array(INT32), nullable=True, tag=0)


@message
class ConsumerGroupCurrentMemberAssignmentValue:
    """A member's epoch, reconciliation state and current assignment. Version 0, flexible."""

    RECORD_TYPE: ClassVar[int] = 8
    MIN_VERSION: ClassVar[int] = 0
    MAX_VERSION: ClassVar[int] = 0
    FLEXIBLE_SINCE: ClassVar[int] = 0

    member_epoch: int = field(INT32)
    previous_member_epoch: int = field(INT32)
    state: int = field(INT8)
    assigned_partitions: list[TopicPartitions] = field(array(TopicPartitions))
    partitions_pending_revocation: list[TopicPartitions] = field(array(TopicPartitions))


@message
class ConsumerGroupMemberMetadataKey:
    """Key of the record for a member's client details and subscription. Version 0, never flexible."""

    RECORD_TYPE: ClassVar[int] = 5
    MIN_VERSION: ClassVar[int] = 0
    MAX_VERSION: ClassVar[int] = 0
    FLEXIBLE_SINCE: ClassVar[int] = NEVER_FLEXIBLE

    group_id: str = field(STRING)
    member_id: str = field(STRING)


@message
class ClassicProtocol:
    """An element of ClassicMemberMetadata.supported_protocols."""

    name: str = field(STRING)
    metadata: bytes = field(BYTES)


@message
class ClassicMemberMetadata:
    """The value of ConsumerGroupMemberMetadataValue.classic_member_metadata."""

    session_timeout_ms: int = field(INT32)
    supported_protocols: list[ClassicProtocol] = field(array(ClassicProtocol))


@message
class ConsumerGroupMemberMetadataValue:
    """A member's client details and subscription. Version 0, flexible."""

    RECORD_TYPE: ClassVar[int] = 5
    MIN_VERSION: ClassVar[int] = 0
    MAX_VERSION: ClassVar[int] = 0
    FLEXIBLE_SINCE: ClassVar[int] = 0

    instance_id: str | None = field(STRING, nullable=True)
    rack_id: str | None = field(STRING, nullable=True)
    client_id: str = field(STRING)
    client_host: str = field(STRING)
    subscribed_topic_names: list[str] = field(array(STRING))
    subscribed_topic_regex: str | None = field(STRING, nullable=True)
    rebalance_timeout_ms: int = field(INT32, default=-1)
    server_assignor: str | None = field(STRING, nullable=True)
    classic_member_metadata: ClassicMemberMetadata | None = field(ClassicMemberMetadata, nullable=True, tag=0)


@message
class ConsumerGroupMetadataKey:
    """Key of the record for a group's epoch. Version 0, never flexible."""

    RECORD_TYPE: ClassVar[int] = 3
    MIN_VERSION: ClassVar[int] = 0
    MAX_VERSION: ClassVar[int] = 0
    FLEXIBLE_SINCE: ClassVar[int] = NEVER_FLEXIBLE

    group_id: str = field(STRING)


@message
class ConsumerGroupMetadataValue:
    """A group's epoch and a hash of the metadata of its subscribed topics. Version 0, flexible."""

    RECORD_TYPE: ClassVar[int] = 3
    MIN_VERSION: ClassVar[int] = 0
    MAX_VERSION: ClassVar[int] = 0
    FLEXIBLE_SINCE: ClassVar[int] = 0

    epoch: int = field(INT32)
    metadata_hash: int = field(INT64, tag=0)


@message
class ConsumerGroupPartitionMetadataKey:
    """Key of the record that describes a group's subscribed topics. Version 0, never flexible."""

    RECORD_TYPE: ClassVar[int] = 4
    MIN_VERSION: ClassVar[int] = 0
    MAX_VERSION: ClassVar[int] = 0
    FLEXIBLE_SINCE: ClassVar[int] = NEVER_FLEXIBLE

    group_id: str = field(STRING)


@message
class PartitionMetadata:
    """An element of TopicMetadata.partition_metadata."""

    partition: int = field(INT32)
    racks: list[str] = field(array(STRING))


@message
class TopicMetadata:
    """An element of ConsumerGroupPartitionMetadataValue.topics."""

    topic_id: bytes = field(UUID)
    topic_name: str = field(STRING)
    num_partitions: int = field(INT32)
    partition_metadata: list[PartitionMetadata] = field(array(PartitionMetadata))


@message
class ConsumerGroupPartitionMetadataValue:
    """The IDs, names and partition counts of a group's subscribed topics. Version 0, flexible."""

    RECORD_TYPE: ClassVar[int] = 4
    MIN_VERSION: ClassVar[int] = 0
    MAX_VERSION: ClassVar[int] = 0
    FLEXIBLE_SINCE: ClassVar[int] = 0

    topics: list[TopicMetadata] = field(array(TopicMetadata))


@message
class ConsumerGroupRegularExpressionKey:
    """Key of the record for the topics that match a subscription regex. Version 0, never flexible."""

    RECORD_TYPE: ClassVar[int] = 16
    MIN_VERSION: ClassVar[int] = 0
    MAX_VERSION: ClassVar[int] = 0
    FLEXIBLE_SINCE: ClassVar[int] = NEVER_FLEXIBLE

    group_id: str = field(STRING)
    regular_expression: str = field(STRING)


@message
class ConsumerGroupRegularExpressionValue:
    """The topics that matched a subscription regex when it was last resolved. Version 0, flexible."""

    RECORD_TYPE: ClassVar[int] = 16
    MIN_VERSION: ClassVar[int] = 0
    MAX_VERSION: ClassVar[int] = 0
    FLEXIBLE_SINCE: ClassVar[int] = 0

    topics: list[str] = field(array(STRING))
    version: int = field(INT64)
    timestamp: int = field(INT64)


@message
class ConsumerGroupTargetAssignmentMemberKey:
    """Key of the record for a member's target assignment. Version 0, never flexible."""

    RECORD_TYPE: ClassVar[int] = 7
    MIN_VERSION: ClassVar[int] = 0
    MAX_VERSION: ClassVar[int] = 0
    FLEXIBLE_SINCE: ClassVar[int] = NEVER_FLEXIBLE

    group_id: str = field(STRING)
    member_id: str = field(STRING)


@message
class TopicPartition:
    """An element of ConsumerGroupTargetAssignmentMemberValue.topic_partitions."""

    topic_id: bytes = field(UUID)
    partitions: list[int] = field(array(INT32))


@message
class ConsumerGroupTargetAssignmentMemberValue:
    """A member's target assignment. Version 0, flexible."""

    RECORD_TYPE: ClassVar[int] = 7
    MIN_VERSION: ClassVar[int] = 0
    MAX_VERSION: ClassVar[int] = 0
    FLEXIBLE_SINCE: ClassVar[int] = 0

    topic_partitions: list[TopicPartition] = field(array(TopicPartition))


@message
class ConsumerGroupTargetAssignmentMetadataKey:
    """Key of the record for the epoch of a group's target assignment. Version 0, never flexible."""

    RECORD_TYPE: ClassVar[int] = 6
    MIN_VERSION: ClassVar[int] = 0
    MAX_VERSION: ClassVar[int] = 0
    FLEXIBLE_SINCE: ClassVar[int] = NEVER_FLEXIBLE

    group_id: str = field(STRING)


@message
class ConsumerGroupTargetAssignmentMetadataValue:
    """The epoch of a group's target assignment and the time when it was computed. Version 0, flexible."""

    RECORD_TYPE: ClassVar[int] = 6
    MIN_VERSION: ClassVar[int] = 0
    MAX_VERSION: ClassVar[int] = 0
    FLEXIBLE_SINCE: ClassVar[int] = 0

    assignment_epoch: int = field(INT32)
    assignment_timestamp: int = field(INT64, default=0, tag=0)
