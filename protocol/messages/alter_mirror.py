"""AlterMirror (key 30000), version 0, flexible. Specific to Odradek, and never advertised (ADR 37)."""

from enum import IntEnum
from typing import ClassVar

from odradek.protocol.api_keys import ApiKey
from odradek.protocol.codec.primitives import BOOL, INT8, INT16, INT32, INT64, STRING, array
from odradek.protocol.codec.schema import field, message


class MirrorOperation(IntEnum):
    """The value of AlterMirrorRequest.operation."""

    CREATE = 0
    ALTER = 1
    """Changes the listed `mirror.*` settings. If any client property is listed, all of them are replaced."""
    PAUSE = 2
    RESUME = 3
    """Also cancels a planned promotion that is still draining, and retries failed partitions."""
    PROMOTE = 5
    FORCE_PROMOTE = 6
    DELETE = 7
    RECOPY = 8
    """Discards the local records of the selected topics, and copies them again. The source must have the topics."""


@message
class MirrorConfigEntry:
    """A `mirror.*` setting, or a client property for the source. Null is a hidden or deleted value."""

    name: str = field(STRING)
    value: str | None = field(STRING, nullable=True)


@message
class AlterMirrorRequest:
    """The AlterMirror request. `topics` is a regular expression that selects mirror topics, or null for the mirror."""

    API_KEY: ClassVar[ApiKey] = ApiKey.ALTER_MIRROR
    MIN_VERSION: ClassVar[int] = 0
    MAX_VERSION: ClassVar[int] = 0
    FLEXIBLE_SINCE: ClassVar[int] = 0

    name: str = field(STRING)
    operation: int = field(INT8)
    topics: str | None = field(STRING, nullable=True, default=None)
    configs: list[MirrorConfigEntry] = field(array(MirrorConfigEntry))
    validate_only: bool = field(BOOL)


@message
class AlterMirrorResponse:
    """The AlterMirror response, with the affected topics and the findings of the preflight check.

    A promotion continues in the background until its topics are STOPPED.

    Attributes:
        needed_bytes: The size of the records on the source's disks that remain to be copied, or -1 if it is unknown.
        free_bytes: The disk space that is left for them. It is -1 in a cluster, which has an object store instead.
        has_disk_budget: Whether the destination deletes records early when that space is used up.
    """

    API_KEY: ClassVar[ApiKey] = ApiKey.ALTER_MIRROR
    MIN_VERSION: ClassVar[int] = 0
    MAX_VERSION: ClassVar[int] = 0
    FLEXIBLE_SINCE: ClassVar[int] = 0

    throttle_time_ms: int = field(INT32)
    error_code: int = field(INT16)
    error_message: str | None = field(STRING, nullable=True, default=None)
    topics: list[str] = field(array(STRING))
    errors: list[str] = field(array(STRING))
    warnings: list[str] = field(array(STRING))
    needed_bytes: int = field(INT64, tag=0, default=-1)
    free_bytes: int = field(INT64, tag=1, default=-1)
    has_disk_budget: bool = field(BOOL, tag=2)
