"""DescribeDeletedTopics (key 30003), version 0, flexible. Specific to Odradek, and never advertised (ADR 51)."""

from typing import ClassVar

from odradek.protocol.api_keys import ApiKey
from odradek.protocol.codec.primitives import INT16, INT32, INT64, STRING, UUID, array
from odradek.protocol.codec.schema import field, message


@message
class DeletedTopic:
    """A topic that can be undeleted.

    Attributes:
        size_bytes: -1 if it is not known yet.
        principal: The user who deleted it.
        host: That user's address.
        expiry_ms: When it is erased, unless its space is needed earlier.
    """

    name: str = field(STRING)
    topic_id: bytes = field(UUID)
    partition_count: int = field(INT32)
    size_bytes: int = field(INT64)
    principal: str = field(STRING)
    host: str = field(STRING)
    deleted_ms: int = field(INT64)
    expiry_ms: int = field(INT64)


@message
class ExistingTopic:
    """How long a topic could be undeleted if it were deleted now. 0 means that the deletion would be permanent."""

    name: str = field(STRING)
    period_ms: int = field(INT64)


@message
class DescribeDeletedTopicsRequest:
    """The DescribeDeletedTopics request. `existing_names` asks what the deletion of these topics would keep."""

    API_KEY: ClassVar[ApiKey] = ApiKey.DESCRIBE_DELETED_TOPICS
    MIN_VERSION: ClassVar[int] = 0
    MAX_VERSION: ClassVar[int] = 0
    FLEXIBLE_SINCE: ClassVar[int] = 0

    existing_names: list[str] = field(array(STRING))


@message
class DescribeDeletedTopicsResponse:
    """The DescribeDeletedTopics response, which omits the topics that the client may not describe."""

    API_KEY: ClassVar[ApiKey] = ApiKey.DESCRIBE_DELETED_TOPICS
    MIN_VERSION: ClassVar[int] = 0
    MAX_VERSION: ClassVar[int] = 0
    FLEXIBLE_SINCE: ClassVar[int] = 0

    throttle_time_ms: int = field(INT32)
    error_code: int = field(INT16)
    topics: list[DeletedTopic] = field(array(DeletedTopic))
    existing_topics: list[ExistingTopic] = field(array(ExistingTopic))
