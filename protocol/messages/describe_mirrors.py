"""DescribeMirrors (key 30001), version 0, flexible. Specific to Odradek, and never advertised (ADR 37)."""

from typing import ClassVar

from odradek.protocol.api_keys import ApiKey
from odradek.protocol.codec.primitives import BOOL, INT16, INT32, INT64, STRING, array
from odradek.protocol.codec.schema import field, message
from odradek.protocol.messages.alter_mirror import MirrorConfigEntry

UNKNOWN_LAG_MS = 2**63 - 1


@message
class MirrorPartitionStatus:
    """The progress of one partition. A value of -1 is unknown.

    Attributes:
        state: A `MirrorState`.
        end_offset: The high watermark at the destination.
        source_end_offset: The last known high watermark at the source.
        lag_records: The number of offsets that remain to be copied.
        lag_ms: The age of the latest source high watermark that the copy has reached. It grows while the source is
            unreachable.
        has_open_transaction: Whether the copy lacks the marker of a transaction. Set only by MirrorStep.FLUSH.
        error: Why the partition has failed, or why its latest fetch did.
        warning: Why records that were never copied may affect the topic's applications. Copying continues.
        gap_end_offset: The end of the latest range that the source deleted before it was copied, or 0.
        is_empty: Whether the copy has no records. Set only by MirrorStep.FLUSH.
    """

    topic: str = field(STRING)
    partition: int = field(INT32)
    state: str = field(STRING)
    end_offset: int = field(INT64, default=-1)
    source_end_offset: int = field(INT64, default=-1)
    lag_records: int = field(INT64, default=-1)
    lag_ms: int = field(INT64, default=-1)
    has_open_transaction: bool = field(BOOL)
    error: str = field(STRING)
    warning: str = field(STRING, tag=0)
    gap_end_offset: int = field(INT64, tag=1)
    is_empty: bool = field(BOOL, tag=2)


@message
class MirrorDescription:
    """An element of DescribeMirrorsResponse.mirrors.

    Attributes:
        state: A `MirrorState`.
        errors: Why topics, configs, group offsets or ACLs are not being synchronised.
        notes: What a promotion is waiting for, and which groups are left unchanged.
        group_lag_ms: The time since the latest complete copy of the group offsets began, or UNKNOWN_LAG_MS.
    """

    name: str = field(STRING)
    state: str = field(STRING)
    source_cluster_id: str = field(STRING)
    configs: list[MirrorConfigEntry] = field(array(MirrorConfigEntry))
    partitions: list[MirrorPartitionStatus] = field(array(MirrorPartitionStatus))
    errors: list[str] = field(array(STRING))
    notes: list[str] = field(array(STRING))
    group_lag_ms: int = field(INT64, tag=0)


@message
class DescribeMirrorsRequest:
    """The DescribeMirrors request. A null name selects all mirrors."""

    API_KEY: ClassVar[ApiKey] = ApiKey.DESCRIBE_MIRRORS
    MIN_VERSION: ClassVar[int] = 0
    MAX_VERSION: ClassVar[int] = 0
    FLEXIBLE_SINCE: ClassVar[int] = 0

    name: str | None = field(STRING, nullable=True, default=None)


@message
class DescribeMirrorsResponse:
    """The DescribeMirrors response, which covers all brokers."""

    API_KEY: ClassVar[ApiKey] = ApiKey.DESCRIBE_MIRRORS
    MIN_VERSION: ClassVar[int] = 0
    MAX_VERSION: ClassVar[int] = 0
    FLEXIBLE_SINCE: ClassVar[int] = 0

    throttle_time_ms: int = field(INT32)
    error_code: int = field(INT16)
    error_message: str | None = field(STRING, nullable=True, default=None)
    mirrors: list[MirrorDescription] = field(array(MirrorDescription))
