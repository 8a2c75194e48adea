"""Records of `__consumer_offsets` for share groups (KIP-932), as of Kafka 4.4."""

from typing import ClassVar

from odradek.protocol.api_keys import NEVER_FLEXIBLE
from odradek.protocol.codec.primitives import INT8, INT32, INT64, STRING, UUID, array
from odradek.protocol.codec.schema import field, message


@message
class ShareGroupMemberMetadataKey:
    """Key of the record for a member's client details and subscription. Version 0, never flexible."""

    RECORD_TYPE: ClassVar[int] = 10
    MIN_VERSION: ClassVar[int] = 0
    MAX_VERSION: ClassVar[int] = 0
    FLEXIBLE_SINCE: ClassVar[int] = NEVER_FLEXIBLE

    group_id: str = field(STRING)
    member_id: str = field(STRING)


@message
class ShareGroupMemberMetadataValue:
    """A member's client details and subscription. Version 0, flexible."""

    RECORD_TYPE: ClassVar[int] = 10
    MIN_VERSION: ClassVar[int] = 0
    MAX_VERSION: ClassVar[int] = 0
    FLEXIBLE_SINCE: ClassVar[int] = 0

    rack_id: str | None = field(STRING, nullable=True)
    client_id: str = field(STRING)
    client_host: str = field(STRING)
    subscribed_topic_names: list[str] = field(array(STRING))


@message
class ShareGroupMetadataKey:
    """Key of the record for the group epoch and metadata hash. Version 0, never flexible."""

    RECORD_TYPE: ClassVar[int] = 11
    MIN_VERSION: ClassVar[int] = 0
    MAX_VERSION: ClassVar[int] = 0
    FLEXIBLE_SINCE: ClassVar[int] = NEVER_FLEXIBLE

    group_id: str = field(STRING)


@message
class ShareGroupMetadataValue:
    """The group epoch and metadata hash. Version 0, flexible."""

    RECORD_TYPE: ClassVar[int] = 11
    MIN_VERSION: ClassVar[int] = 0
    MAX_VERSION: ClassVar[int] = 0
    FLEXIBLE_SINCE: ClassVar[int] = 0

    epoch: int = field(INT32)
    metadata_hash: int = field(INT64)


@message
class ShareGroupTargetAssignmentMetadataKey:
    """Key of the record for the target assignment epoch. Version 0, never flexible."""

    RECORD_TYPE: ClassVar[int] = 12
    MIN_VERSION: ClassVar[int] = 0
    MAX_VERSION: ClassVar[int] = 0
    FLEXIBLE_SINCE: ClassVar[int] = NEVER_FLEXIBLE

    group_id: str = field(STRING)


@message
class ShareGroupTargetAssignmentMetadataValue:
    """The target assignment epoch. Version 0, flexible."""

    RECORD_TYPE: ClassVar[int] = 12
    MIN_VERSION: ClassVar[int] = 0
    MAX_VERSION: ClassVar[int] = 0
    FLEXIBLE_SINCE: ClassVar[int] = 0

    assignment_epoch: int = field(INT32)
    assignment_timestamp: int = field(INT64, tag=0)


@message
class ShareGroupTargetAssignmentMemberKey:
    """Key of the record for a member's target assignment. Version 0, never flexible."""

    RECORD_TYPE: ClassVar[int] = 13
    MIN_VERSION: ClassVar[int] = 0
    MAX_VERSION: ClassVar[int] = 0
    FLEXIBLE_SINCE: ClassVar[int] = NEVER_FLEXIBLE

    group_id: str = field(STRING)
    member_id: str = field(STRING)


@message
class TopicPartition:
    """An element of ShareGroupTargetAssignmentMemberValue.topic_partitions."""

    topic_id: bytes = field(UUID)
    partitions: list[int] = field(array(INT32))


@message
class ShareGroupTargetAssignmentMemberValue:
    """A member's target assignment. Version 0, flexible."""

    RECORD_TYPE: ClassVar[int] = 13
    MIN_VERSION: ClassVar[int] = 0
    MAX_VERSION: ClassVar[int] = 0
    FLEXIBLE_SINCE: ClassVar[int] = 0

    topic_partitions: list[TopicPartition] = field(array(TopicPartition))


@message
class ShareGroupCurrentMemberAssignmentKey:
    """Key of the record for a member's epoch and current assignment. Version 0, never flexible."""

    RECORD_TYPE: ClassVar[int] = 14
    MIN_VERSION: ClassVar[int] = 0
    MAX_VERSION: ClassVar[int] = 0
    FLEXIBLE_SINCE: ClassVar[int] = NEVER_FLEXIBLE

    group_id: str = field(STRING)
    member_id: str = field(STRING)


@message
class TopicPartitions:
    """An element of ShareGroupCurrentMemberAssignmentValue.assigned_partitions."""

    topic_id: bytes = field(UUID)
    partitions: list[int] = field(array(INT32))


@message
class ShareGroupCurrentMemberAssignmentValue:
    """A member's epoch and current assignment. Version 0, flexible."""

    RECORD_TYPE: ClassVar[int] = 14
    MIN_VERSION: ClassVar[int] = 0
    MAX_VERSION: ClassVar[int] = 0
    FLEXIBLE_SINCE: ClassVar[int] = 0

    member_epoch: int = field(INT32)
    previous_member_epoch: int = field(INT32)
    state: int = field(INT8)
    assigned_partitions: list[TopicPartitions] = field(array(TopicPartitions))


@message
class ShareGroupStatePartitionMetadataKey:
    """Key of the record for the partitions that have share state. Version 0, never flexible."""

    RECORD_TYPE: ClassVar[int] = 15
    MIN_VERSION: ClassVar[int] = 0
    MAX_VERSION: ClassVar[int] = 0
    FLEXIBLE_SINCE: ClassVar[int] = NEVER_FLEXIBLE

    group_id: str = field(STRING)


@message
class TopicPartitionsInfo:
    """An element of ShareGroupStatePartitionMetadataValue.initializing_topics."""

    topic_id: bytes = field(UUID)
    topic_name: str = field(STRING)
    partitions: list[int] = field(array(INT32))


@message
class TopicInfo:
    """An element of ShareGroupStatePartitionMetadataValue.deleting_topics."""

    topic_id: bytes = field(UUID)
    topic_name: str = field(STRING)


@message
class ShareGroupStatePartitionMetadataValue:
    """The partitions that have share state. Version 0, flexible."""

    RECORD_TYPE: ClassVar[int] = 15
    MIN_VERSION: ClassVar[int] = 0
    MAX_VERSION: ClassVar[int] = 0
    FLEXIBLE_SINCE: ClassVar[int] = 0

    initializing_topics: list[TopicPartitionsInfo] = field(array(TopicPartitionsInfo))
    initialized_topics: list[TopicPartitionsInfo] = field(array(TopicPartitionsInfo))
    deleting_topics: list[TopicInfo] = field(array(TopicInfo))
