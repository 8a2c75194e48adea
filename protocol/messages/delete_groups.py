"""DeleteGroups (key 42), versions 0 to 3, flexible since 2.

- v1: same layout as v0.
- v2: flexible.
- v3: response adds error_message.
"""

from typing import ClassVar

from odradek.protocol.api_keys import ApiKey
from odradek.protocol.codec.primitives import INT16, INT32, STRING, array
from odradek.protocol.codec.schema import field, message


@message
class DeleteGroupsRequest:
    """The DeleteGroups request."""

    API_KEY: ClassVar[ApiKey] = ApiKey.DELETE_GROUPS
    MIN_VERSION: ClassVar[int] = 0
    MAX_VERSION: ClassVar[int] = 3
    FLEXIBLE_SINCE: ClassVar[int] = 2

    groups_names: list[str] = field(array(STRING))


@message
class DeletableGroupResult:
    """An element of DeleteGroupsResponse.results."""

    group_id: str = field(STRING)
    error_code: int = field(INT16)
    error_message: str | None = field(STRING, since=3, nullable=True, default=None)


@message
class DeleteGroupsResponse:
    """The DeleteGroups response."""

    API_KEY: ClassVar[ApiKey] = ApiKey.DELETE_GROUPS
    MIN_VERSION: ClassVar[int] = 0
    MAX_VERSION: ClassVar[int] = 3
    FLEXIBLE_SINCE: ClassVar[int] = 2

    throttle_time_ms: int = field(INT32)
    results: list[DeletableGroupResult] = field(array(DeletableGroupResult))
