"""The record of `__consumer_offsets` that keeps a group's offset in a deleted topic (ADR 51).

It is specific to Odradek. Kafka and earlier releases skip it, because they do not know its type.
"""

from typing import ClassVar

from odradek.protocol.api_keys import NEVER_FLEXIBLE
from odradek.protocol.codec.primitives import INT32, STRING, UUID
from odradek.protocol.codec.schema import field, message
from odradek.protocol.stored.group import OffsetCommitValue


@message
class RetainedOffsetKey:
    """Key of the retained offset record. Version 0, never flexible."""

    RECORD_TYPE: ClassVar[int] = 30000
    MIN_VERSION: ClassVar[int] = 0
    MAX_VERSION: ClassVar[int] = 0
    FLEXIBLE_SINCE: ClassVar[int] = NEVER_FLEXIBLE

    group: str = field(STRING)
    topic_id: bytes = field(UUID)
    partition: int = field(INT32)


RetainedOffsetValue = OffsetCommitValue
