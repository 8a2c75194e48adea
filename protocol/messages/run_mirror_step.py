"""RunMirrorStep (key 30002), version 0, flexible. Sent between Odradek brokers, and never advertised (ADR 37)."""

from enum import IntEnum
from typing import ClassVar

from odradek.protocol.api_keys import ApiKey
from odradek.protocol.codec.primitives import INT8, INT16, INT32, INT64, STRING, UUID, array
from odradek.protocol.codec.schema import field, message
from odradek.protocol.messages.describe_mirrors import UNKNOWN_LAG_MS, MirrorPartitionStatus


class MirrorStep(IntEnum):
    """Idempotent work of a broker for the partitions that it leads, or for the groups that it coordinates."""

    DESCRIBE = 0
    FLUSH = 1
    """Make the copied records durable."""
    SEAL = 2
    """Prepare the partitions of STOPPING topics for producers."""
    SYNC_GROUPS = 3
    """Copy the offsets of the source's groups."""
    SEAL_GROUPS = 4
    """Cap the copied offsets at the end offsets and make them durable, without contacting the source."""
    DESCRIBE_PARTITIONS = 5
    """Reports only the partitions that are known to match the source, whose group offsets may therefore be copied."""


@message
class MirrorStepTopic:
    """A destination topic. The group steps take the end offset of each partition, and skip those with -1."""

    topic_id: bytes = field(UUID)
    end_offsets: list[int] = field(array(INT64))


@message
class RunMirrorStepRequest:
    """The RunMirrorStep request."""

    API_KEY: ClassVar[ApiKey] = ApiKey.RUN_MIRROR_STEP
    MIN_VERSION: ClassVar[int] = 0
    MAX_VERSION: ClassVar[int] = 0
    FLEXIBLE_SINCE: ClassVar[int] = 0

    name: str = field(STRING)
    step: int = field(INT8)
    topics: list[MirrorStepTopic] = field(array(MirrorStepTopic))


@message
class RunMirrorStepResponse:
    """The RunMirrorStep response.

    Attributes:
        partitions: The partitions for which the step is complete.
        group_shards: The partitions of `__consumer_offsets` for which a group step is complete.
        changed_groups: Some of the groups whose offsets the step has changed. Empty only if there are none.
        errors: See MirrorDescription, also for `notes` and `group_lag_ms`.
    """

    API_KEY: ClassVar[ApiKey] = ApiKey.RUN_MIRROR_STEP
    MIN_VERSION: ClassVar[int] = 0
    MAX_VERSION: ClassVar[int] = 0
    FLEXIBLE_SINCE: ClassVar[int] = 0

    error_code: int = field(INT16)
    partitions: list[MirrorPartitionStatus] = field(array(MirrorPartitionStatus))
    group_shards: list[int] = field(array(INT32))
    changed_groups: list[str] = field(array(STRING))
    errors: list[str] = field(array(STRING))
    notes: list[str] = field(array(STRING))
    group_lag_ms: int = field(INT64, tag=0, default=UNKNOWN_LAG_MS)
