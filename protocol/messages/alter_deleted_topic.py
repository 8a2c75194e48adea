"""AlterDeletedTopic (key 30004), version 0, flexible. Specific to Odradek, and never advertised (ADR 51)."""

from typing import ClassVar

from odradek.protocol.api_keys import ApiKey
from odradek.protocol.codec.primitives import BOOL, INT16, INT32, STRING, UUID
from odradek.protocol.codec.schema import field, message


@message
class AlterDeletedTopicRequest:
    """The AlterDeletedTopic request. It either erases a deleted topic, or undeletes it as `name`."""

    API_KEY: ClassVar[ApiKey] = ApiKey.ALTER_DELETED_TOPIC
    MIN_VERSION: ClassVar[int] = 0
    MAX_VERSION: ClassVar[int] = 0
    FLEXIBLE_SINCE: ClassVar[int] = 0

    topic_id: bytes = field(UUID)
    should_erase: bool = field(BOOL)
    name: str = field(STRING)


@message
class AlterDeletedTopicResponse:
    """The AlterDeletedTopic response. UNKNOWN_TOPIC_ID means that nothing is kept of the topic."""

    API_KEY: ClassVar[ApiKey] = ApiKey.ALTER_DELETED_TOPIC
    MIN_VERSION: ClassVar[int] = 0
    MAX_VERSION: ClassVar[int] = 0
    FLEXIBLE_SINCE: ClassVar[int] = 0

    throttle_time_ms: int = field(INT32)
    error_code: int = field(INT16)
    error_message: str | None = field(STRING, nullable=True, default=None)
