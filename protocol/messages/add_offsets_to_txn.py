"""AddOffsetsToTxn (key 25), versions 0 to 4, flexible since 3.

- v1: same layout as v0.
- v2: same layout as v1.
- v3: flexible.
- v4: same layout as v3.
"""

from typing import ClassVar

from odradek.protocol.api_keys import ApiKey
from odradek.protocol.codec.primitives import INT16, INT32, INT64, STRING
from odradek.protocol.codec.schema import field, message


@message
class AddOffsetsToTxnRequest:
    """The AddOffsetsToTxn request."""

    API_KEY: ClassVar[ApiKey] = ApiKey.ADD_OFFSETS_TO_TXN
    MIN_VERSION: ClassVar[int] = 0
    MAX_VERSION: ClassVar[int] = 4
    FLEXIBLE_SINCE: ClassVar[int] = 3

    transactional_id: str = field(STRING)
    producer_id: int = field(INT64)
    producer_epoch: int = field(INT16)
    group_id: str = field(STRING)


@message
class AddOffsetsToTxnResponse:
    """The AddOffsetsToTxn response."""

    API_KEY: ClassVar[ApiKey] = ApiKey.ADD_OFFSETS_TO_TXN
    MIN_VERSION: ClassVar[int] = 0
    MAX_VERSION: ClassVar[int] = 4
    FLEXIBLE_SINCE: ClassVar[int] = 3

    throttle_time_ms: int = field(INT32)
    error_code: int = field(INT16)
