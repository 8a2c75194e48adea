"""Schema of a `.snapshot` file, which stores producer state as of the offset in its name."""

from typing import ClassVar

from odradek.protocol.api_keys import NEVER_FLEXIBLE
from odradek.protocol.codec.primitives import INT16, INT32, INT64, UINT32, array
from odradek.protocol.codec.schema import field, message


@message
class ProducerEntry:
    """An element of ProducerSnapshot.producer_entries."""

    producer_id: int = field(INT64)
    epoch: int = field(INT16)
    last_sequence: int = field(INT32)
    last_offset: int = field(INT64)
    offset_delta: int = field(INT32)
    timestamp: int = field(INT64)
    coordinator_epoch: int = field(INT32)
    current_txn_first_offset: int = field(INT64)


@message
class ProducerSnapshot:
    """The state of all producers on a partition. Version 1, never flexible."""

    MIN_VERSION: ClassVar[int] = 1
    MAX_VERSION: ClassVar[int] = 1
    FLEXIBLE_SINCE: ClassVar[int] = NEVER_FLEXIBLE

    crc: int = field(UINT32)
    producer_entries: list[ProducerEntry] = field(array(ProducerEntry))
