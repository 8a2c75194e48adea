"""DeleteTopics (key 20), versions 1 to 6, flexible since 4.

- v2: same layout as v1.
- v3: same layout as v2.
- v4: flexible.
- v5: response adds error_message.
- v6: request adds topics and drops topic_names; response adds topic_id and allows null for name.
"""

from typing import ClassVar

from odradek.protocol.api_keys import ApiKey
from odradek.protocol.codec.primitives import INT16, INT32, STRING, UUID, array
from odradek.protocol.codec.schema import field, message


@message
class DeleteTopicState:
    """An element of DeleteTopicsRequest.topics."""

    name: str | None = field(STRING, nullable=True, default=None)
    topic_id: bytes = field(UUID)


@message
class DeleteTopicsRequest:
    """The DeleteTopics request."""

    API_KEY: ClassVar[ApiKey] = ApiKey.DELETE_TOPICS
    MIN_VERSION: ClassVar[int] = 1
    MAX_VERSION: ClassVar[int] = 6
    FLEXIBLE_SINCE: ClassVar[int] = 4

    topics: list[DeleteTopicState] = field(array(DeleteTopicState), since=6)
    topic_names: list[str] = field(array(STRING), until=5)
    timeout_ms: int = field(INT32)


@message
class DeletableTopicResult:
    """An element of DeleteTopicsResponse.responses."""

    name: str | None = field(STRING, nullable_since=6)
    topic_id: bytes = field(UUID, since=6)
    error_code: int = field(INT16)
    error_message: str | None = field(STRING, since=5, nullable=True, default=None)


@message
class DeleteTopicsResponse:
    """The DeleteTopics response."""

    API_KEY: ClassVar[ApiKey] = ApiKey.DELETE_TOPICS
    MIN_VERSION: ClassVar[int] = 1
    MAX_VERSION: ClassVar[int] = 6
    FLEXIBLE_SINCE: ClassVar[int] = 4

    throttle_time_ms: int = field(INT32)
    responses: list[DeletableTopicResult] = field(array(DeletableTopicResult))
