"""CreateTopics (key 19), versions 2 to 7, flexible since 5.

- v3: same layout as v2.
- v4: same layout as v3.
- v5: response adds topic_config_error_code, num_partitions, replication_factor, configs; flexible.
- v6: same layout as v5.
- v7: response adds topic_id.
"""

from typing import ClassVar

from odradek.protocol.api_keys import ApiKey
from odradek.protocol.codec.primitives import BOOL, INT8, INT16, INT32, STRING, UUID, array
from odradek.protocol.codec.schema import field, message


@message
class CreatableReplicaAssignment:
    """An element of CreatableTopic.assignments."""

    partition_index: int = field(INT32)
    broker_ids: list[int] = field(array(INT32))


@message
class CreatableTopicConfig:
    """An element of CreatableTopic.configs."""

    name: str = field(STRING)
    value: str | None = field(STRING, nullable=True)


@message
class CreatableTopic:
    """An element of CreateTopicsRequest.topics."""

    name: str = field(STRING)
    num_partitions: int = field(INT32)
    replication_factor: int = field(INT16)
    assignments: list[CreatableReplicaAssignment] = field(array(CreatableReplicaAssignment))
    configs: list[CreatableTopicConfig] = field(array(CreatableTopicConfig))


@message
class CreateTopicsRequest:
    """The CreateTopics request."""

    API_KEY: ClassVar[ApiKey] = ApiKey.CREATE_TOPICS
    MIN_VERSION: ClassVar[int] = 2
    MAX_VERSION: ClassVar[int] = 7
    FLEXIBLE_SINCE: ClassVar[int] = 5

    topics: list[CreatableTopic] = field(array(CreatableTopic))
    timeout_ms: int = field(INT32, default=60000)
    validate_only: bool = field(BOOL)


@message
class CreatableTopicConfigs:
    """An element of CreatableTopicResult.configs."""

    name: str = field(STRING)
    value: str | None = field(STRING, nullable=True)
    read_only: bool = field(BOOL)
    config_source: int = field(INT8, default=-1)
    is_sensitive: bool = field(BOOL)


@message
class CreatableTopicResult:
    """An element of CreateTopicsResponse.topics."""

    name: str = field(STRING)
    topic_id: bytes = field(UUID, since=7)
    error_code: int = field(INT16)
    error_message: str | None = field(STRING, nullable=True)
    topic_config_error_code: int = field(INT16, since=5, tag=0)
    num_partitions: int = field(INT32, since=5, default=-1)
    replication_factor: int = field(INT16, since=5, default=-1)
    configs: list[CreatableTopicConfigs] | None = field(array(CreatableTopicConfigs), since=5, nullable=True)


@message
class CreateTopicsResponse:
    """The CreateTopics response."""

    API_KEY: ClassVar[ApiKey] = ApiKey.CREATE_TOPICS
    MIN_VERSION: ClassVar[int] = 2
    MAX_VERSION: ClassVar[int] = 7
    FLEXIBLE_SINCE: ClassVar[int] = 5

    throttle_time_ms: int = field(INT32)
    topics: list[CreatableTopicResult] = field(array(CreatableTopicResult))
