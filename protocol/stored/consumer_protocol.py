"""Classic consumer protocol payloads in JoinGroup metadata and SyncGroup assignments.

ConsumerProtocolSubscription adds owned_partitions in v1, generation_id in v2 and rack_id in v3.
ConsumerProtocolAssignment has the same layout in all versions.
"""

from typing import ClassVar

from odradek.protocol.api_keys import NEVER_FLEXIBLE
from odradek.protocol.codec.primitives import BYTES, INT32, STRING, array
from odradek.protocol.codec.schema import field, message


@message
class ConsumerProtocolSubscriptionTopicPartition:
    """An element of ConsumerProtocolSubscription.owned_partitions."""

    topic: str = field(STRING)
    partitions: list[int] = field(array(INT32))


@message
class ConsumerProtocolSubscription:
    """A classic consumer's subscription. Versions 0 to 3, never flexible."""

    MIN_VERSION: ClassVar[int] = 0
    MAX_VERSION: ClassVar[int] = 3
    FLEXIBLE_SINCE: ClassVar[int] = NEVER_FLEXIBLE

    topics: list[str] = field(array(STRING))
    user_data: bytes | None = field(BYTES, nullable=True, default=None)
    owned_partitions: list[ConsumerProtocolSubscriptionTopicPartition] = field(
        array(ConsumerProtocolSubscriptionTopicPartition), since=1
    )
    generation_id: int = field(INT32, since=2, default=-1)
    rack_id: str | None = field(STRING, since=3, nullable=True, default=None)


@message
class ConsumerProtocolAssignmentTopicPartition:
    """An element of ConsumerProtocolAssignment.assigned_partitions."""

    topic: str = field(STRING)
    partitions: list[int] = field(array(INT32))


@message
class ConsumerProtocolAssignment:
    """A classic consumer's assignment. Versions 0 to 3, never flexible."""

    MIN_VERSION: ClassVar[int] = 0
    MAX_VERSION: ClassVar[int] = 3
    FLEXIBLE_SINCE: ClassVar[int] = NEVER_FLEXIBLE

    assigned_partitions: list[ConsumerProtocolAssignmentTopicPartition] = field(
        array(ConsumerProtocolAssignmentTopicPartition)
    )
    user_data: bytes | None = field(BYTES, nullable=True, default=None)
