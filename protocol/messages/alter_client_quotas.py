"""AlterClientQuotas (key 49), versions 0 to 1, flexible since 1.

- v1: flexible.
"""

from typing import ClassVar

from odradek.protocol.api_keys import ApiKey
from odradek.protocol.codec.primitives import BOOL, FLOAT64, INT16, INT32, STRING, array
from odradek.protocol.codec.schema import field, message


@message
class RequestEntityData:
    """An element of RequestEntryData.entity."""

    entity_type: str = field(STRING)
    entity_name: str | None = field(STRING, nullable=True)


@message
class OpData:
    """An element of RequestEntryData.ops."""

    key: str = field(STRING)
    value: float = field(FLOAT64)
    remove: bool = field(BOOL)


@message
class RequestEntryData:
    """An element of AlterClientQuotasRequest.entries."""

    entity: list[RequestEntityData] = field(array(RequestEntityData))
    ops: list[OpData] = field(array(OpData))


@message
class AlterClientQuotasRequest:
    """The AlterClientQuotas request."""

    API_KEY: ClassVar[ApiKey] = ApiKey.ALTER_CLIENT_QUOTAS
    MIN_VERSION: ClassVar[int] = 0
    MAX_VERSION: ClassVar[int] = 1
    FLEXIBLE_SINCE: ClassVar[int] = 1

    entries: list[RequestEntryData] = field(array(RequestEntryData))
    validate_only: bool = field(BOOL)


@message
class ResponseEntityData:
    """An element of ResponseEntryData.entity."""

    entity_type: str = field(STRING)
    entity_name: str | None = field(STRING, nullable=True)


@message
class ResponseEntryData:
    """An element of AlterClientQuotasResponse.entries."""

    error_code: int = field(INT16)
    error_message: str | None = field(STRING, nullable=True)
    entity: list[ResponseEntityData] = field(array(ResponseEntityData))


@message
class AlterClientQuotasResponse:
    """The AlterClientQuotas response."""

    API_KEY: ClassVar[ApiKey] = ApiKey.ALTER_CLIENT_QUOTAS
    MIN_VERSION: ClassVar[int] = 0
    MAX_VERSION: ClassVar[int] = 1
    FLEXIBLE_SINCE: ClassVar[int] = 1

    throttle_time_ms: int = field(INT32)
    entries: list[ResponseEntryData] = field(array(ResponseEntryData))
