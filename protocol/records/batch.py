"""Parsing, validation and in-place updates of v2 record batch headers.

The layout is that of Kafka's DefaultRecordBatch. The CRC does not cover the base offset or the leader epoch, so the
leader can assign them without recomputing it. Changing the attributes or the max timestamp requires a new CRC.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from enum import IntEnum
from operator import attrgetter
from struct import Struct
from typing import Final, NamedTuple, final

from odradek._compiled import mypyc_attr
from odradek.protocol.records import Buffer
from odradek.protocol.records.crc import crc32c
from odradek.protocol.records.errors import CorruptBatch
from odradek.protocol.records.varint import read_int32, read_int64

HEADER_SIZE: Final = 61
LOG_OVERHEAD: Final = 12
"""Size of the base offset and batch length fields, which batch_length excludes."""
PREFIX_SIZE: Final = 17
"""Number of bytes needed to read the size and magic of a batch or legacy message."""
MIN_BATCH_LENGTH: Final = HEADER_SIZE - LOG_OVERHEAD
MIN_LEGACY_LENGTH: Final = 14
MAGIC_V2: Final = 2

CODEC_MASK: Final = 0x07
LOG_APPEND_TIME_BIT: Final = 0x08
TRANSACTIONAL_BIT: Final = 0x10
CONTROL_BIT: Final = 0x20
DELETE_HORIZON_BIT: Final = 0x40

NO_TIMESTAMP: Final = -1
NO_PRODUCER_ID: Final = -1
NO_PRODUCER_EPOCH: Final = -1
NO_SEQUENCE: Final = -1
NO_LEADER_EPOCH: Final = -1
MAX_SEQUENCE: Final = 0x7FFFFFFF

ATTRIBUTES_LOW_BYTE_OFFSET: Final = 22
CRC_DATA_START: Final = 21
_LEADER_EPOCH_OFFSET: Final = 12
MAGIC_OFFSET: Final = 16
CRC_OFFSET: Final = 17
_ATTRIBUTES_OFFSET: Final = 21
_MAX_TIMESTAMP_OFFSET: Final = 35

HEADER: Final = Struct(">qiibIhiqqqhii")
PARTIAL_HEADER: Final = Struct(">qiibIhi8xqq")
"""The header fields up to and including the producer ID, except the base timestamp.

Unpacks to (base offset, length, leader epoch, magic, CRC, attributes, last offset delta, max timestamp, producer ID).
"""
OFFSET_LENGTH_EPOCH: Final = Struct(">qii")
"""The first three header fields, which the CRC does not cover."""
_PREFIX: Final = Struct(">qiib")
_INT64: Final = Struct(">q")
_INT32: Final = Struct(">i")
_INT16: Final = Struct(">h")
_UINT32: Final = Struct(">I")


class TimestampType(IntEnum):
    """Whether a batch's timestamps were set by the producer or by the broker."""

    CREATE_TIME = 0
    LOG_APPEND_TIME = 1


_FIELD_NAMES: Final = (
    *("base_offset", "batch_length", "partition_leader_epoch", "magic", "crc", "attributes", "last_offset_delta"),
    *("base_timestamp", "max_timestamp", "producer_id", "producer_epoch", "base_sequence", "record_count"),
)


@final
@mypyc_attr(acyclic=True)
class BatchHeader:
    """The 61-byte header of a v2 record batch, which must not be modified. Iterating yields the fields of HEADER.

    Unlike a named tuple, a compiled class stores its integers inline, which makes it several times cheaper to create.
    """

    def __init__(
        self,
        base_offset: int,
        batch_length: int,
        partition_leader_epoch: int,
        magic: int,
        crc: int,
        attributes: int,
        last_offset_delta: int,
        base_timestamp: int,
        max_timestamp: int,
        producer_id: int,
        producer_epoch: int,
        base_sequence: int,
        record_count: int,
    ) -> None:
        self.base_offset = base_offset
        self.batch_length = batch_length
        self.partition_leader_epoch = partition_leader_epoch
        self.magic = magic
        self.crc = crc
        self.attributes = attributes
        self.last_offset_delta = last_offset_delta
        self.base_timestamp = base_timestamp
        self.max_timestamp = max_timestamp
        self.producer_id = producer_id
        self.producer_epoch = producer_epoch
        self.base_sequence = base_sequence
        self.record_count = record_count

    def __iter__(self) -> Iterator[int]:
        return iter(_get_fields(self))

    def __eq__(self, other: object) -> bool:
        return isinstance(other, BatchHeader) and list(self) == list(other)

    def __hash__(self) -> int:
        return hash(_get_fields(self))

    def __reduce__(self) -> tuple[type[BatchHeader], tuple[int, ...]]:
        return BatchHeader, _get_fields(self)  # a compiled class cannot be copied without its arguments

    def __repr__(self) -> str:
        return f"BatchHeader{_get_fields(self)}"

    def _asdict(self) -> dict[str, int]:
        """Return the fields by name, like a named tuple."""
        return dict(zip(_FIELD_NAMES, _get_fields(self), strict=True))

    def _replace(self, **changes: int) -> BatchHeader:
        """Return a copy with some fields changed, like a named tuple."""
        return header_from_fields(list((self._asdict() | changes).values()))

    @property
    def size_bytes(self) -> int:
        """Total size of the batch, including LOG_OVERHEAD."""
        return self.batch_length + LOG_OVERHEAD

    @property
    def last_offset(self) -> int:
        """Offset of the batch's original last record, which compaction may have removed."""
        return self.base_offset + self.last_offset_delta

    @property
    def next_offset(self) -> int:
        """The first offset after the batch."""
        return self.base_offset + self.last_offset_delta + 1

    @property
    def codec(self) -> int:
        """Compression codec id, 0 for none."""
        return self.attributes & CODEC_MASK

    @property
    def timestamp_type(self) -> TimestampType:
        """The timestamp type encoded in the attributes."""
        return TimestampType.LOG_APPEND_TIME if self.attributes & LOG_APPEND_TIME_BIT else TimestampType.CREATE_TIME

    @property
    def is_transactional(self) -> bool:
        """Whether the batch contains transactional records or a transaction marker."""
        return self.attributes & TRANSACTIONAL_BIT != 0

    @property
    def is_control(self) -> bool:
        """Whether the batch contains control records, which consumers do not return to applications."""
        return self.attributes & CONTROL_BIT != 0

    @property
    def has_producer_id(self) -> bool:
        """Whether the producer ID is non-negative."""
        return self.producer_id > NO_PRODUCER_ID

    @property
    def last_sequence(self) -> int:
        """Sequence number of the last record, wrapping from 2^31-1 to 0, or -1 if there is no base sequence."""
        if self.base_sequence == NO_SEQUENCE:
            return NO_SEQUENCE
        return (self.base_sequence + self.last_offset_delta) & MAX_SEQUENCE


_get_fields: Final[Callable[[BatchHeader], tuple[int, ...]]] = attrgetter(*_FIELD_NAMES)


def to_bytes(data: Buffer) -> bytes:
    """Return `bytes(data)`, which compiled code would look up and call as a generic function."""
    if isinstance(data, bytes):
        return data
    return bytes(data) if isinstance(data, bytearray) else data.tobytes()


def header_from_fields(fields: Sequence[int]) -> BatchHeader:
    """Create a header from the fields that HEADER has unpacked. Validates nothing."""
    return BatchHeader(*fields)


def read_header(data: bytes) -> BatchHeader:
    """Decode the first HEADER_SIZE bytes without validating them. When compiled, this is faster than HEADER."""
    return BatchHeader(
        read_int64(data, 0),
        read_int32(data, 8),
        read_int32(data, _LEADER_EPOCH_OFFSET),
        read_int32(data, MAGIC_OFFSET) >> 24,
        read_int32(data, CRC_OFFSET) & 0xFFFFFFFF,
        read_int32(data, _ATTRIBUTES_OFFSET) >> 16,
        read_int32(data, 23),
        read_int64(data, 27),
        read_int64(data, _MAX_TIMESTAMP_OFFSET),
        read_int64(data, 43),
        read_int32(data, 51) >> 16,
        read_int32(data, 53),
        read_int32(data, 57),
    )


def parse_header(buffer: Buffer, position: int = 0) -> BatchHeader:
    """Parse a v2 batch header without verifying the CRC.

    Args:
        buffer: Data that contains at least the header.

    Returns:
        The header. The records that it describes may extend past the end of `buffer`.

    Raises:
        CorruptBatch: The header is truncated, the batch length is too small, or the magic is not 2.
    """
    if len(buffer) - position < HEADER_SIZE:
        raise CorruptBatch(f"truncated batch header: only {len(buffer) - position} bytes available")
    header = header_from_fields(HEADER.unpack_from(buffer, position))
    if header.magic != MAGIC_V2:
        raise CorruptBatch(f"magic {header.magic} is not 2")
    if header.batch_length < MIN_BATCH_LENGTH:
        raise CorruptBatch(f"batch length {header.batch_length} is below {MIN_BATCH_LENGTH}")
    return header


class BatchPrefix(NamedTuple):
    """The fields that have the same position in every message format version."""

    base_offset: int
    size_bytes: int
    magic: int


def parse_prefix(buffer: Buffer, position: int = 0) -> BatchPrefix:
    """Read the base offset, size and magic of a batch or legacy message.

    Args:
        buffer: Data that contains at least PREFIX_SIZE bytes of the batch.

    Returns:
        The three fields. The size includes LOG_OVERHEAD.

    Raises:
        CorruptBatch: The prefix is truncated or the size is invalid, as in the zero-filled tail of a preallocated file.
    """
    if len(buffer) - position < PREFIX_SIZE:
        raise CorruptBatch(f"truncated batch: only {len(buffer) - position} bytes available")
    base_offset, length, _, magic = _PREFIX.unpack_from(buffer, position)
    if length < MIN_LEGACY_LENGTH or (magic >= MAGIC_V2 and length < MIN_BATCH_LENGTH):
        raise CorruptBatch(f"batch length {length} is impossible for magic {magic}")
    return BatchPrefix(base_offset, length + LOG_OVERHEAD, magic)


def compute_crc(buffer: Buffer, position: int, size_bytes: int) -> int:
    """Compute a batch's CRC-32C, from the attributes to the end, without copying.

    Args:
        size_bytes: Total size of the batch.
    """
    return crc32c(memoryview(buffer)[position + CRC_DATA_START : position + size_bytes])


def has_valid_crc(buffer: Buffer, position: int, header: BatchHeader) -> bool:
    """Return whether a batch is complete and its CRC matches."""
    end = position + header.batch_length + LOG_OVERHEAD
    return end <= len(buffer) and crc32c(memoryview(buffer)[position + CRC_DATA_START : end]) == header.crc


def iter_batches(buffer: Buffer, position: int = 0) -> Iterator[tuple[int, BatchHeader]]:
    """Yield (position, header) for each complete v2 batch, without verifying CRCs.

    Args:
        buffer: Consecutive batches. An incomplete last batch is ignored.
        position: Position of the first batch.

    Raises:
        CorruptBatch: A batch has an invalid length or magic.
    """
    end = len(buffer)
    while end - position >= HEADER_SIZE:
        header = parse_header(buffer, position)
        next_position = position + header.batch_length + LOG_OVERHEAD
        if next_position > end:
            return
        yield position, header
        position = next_position


def patch_offset_and_epoch(buffer: bytearray | memoryview, position: int, base_offset: int, leader_epoch: int) -> None:
    """Set the base offset and leader epoch of the batch at `position`. The CRC remains valid.

    Args:
        buffer: Writable data that contains the batch.
    """
    _INT64.pack_into(buffer, position, base_offset)
    _INT32.pack_into(buffer, position + _LEADER_EPOCH_OFFSET, leader_epoch)


def patch_timestamps(
    buffer: bytearray | memoryview, position: int, header: BatchHeader, attributes: int, max_timestamp: int
) -> BatchHeader:
    """Set a batch's attributes and max timestamp in place and recompute its CRC.

    Args:
        buffer: Writable data that contains the batch.
        attributes: New attributes, including the timestamp type bit.
        max_timestamp: New max timestamp, in epoch milliseconds.

    Returns:
        The updated header.
    """
    _INT16.pack_into(buffer, position + _ATTRIBUTES_OFFSET, attributes)
    _INT64.pack_into(buffer, position + _MAX_TIMESTAMP_OFFSET, max_timestamp)
    crc = compute_crc(buffer, position, header.size_bytes)
    _UINT32.pack_into(buffer, position + CRC_OFFSET, crc)
    return header._replace(attributes=attributes, max_timestamp=max_timestamp, crc=crc)
