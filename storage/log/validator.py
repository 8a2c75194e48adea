"""Validation and conversion of batches appended by the leader.

`validate` may run in any thread. A batch that is stored unchanged costs one header decode, one CRC and one record scan,
with no per-record allocation.

The checks run in Kafka's order, which determines the error for a batch with several problems:

1. Framing: exactly one complete batch with magic 2 and a codec allowed at this request version.
2. Base offset 0 for clients, and max.message.bytes, before the payload is read. The size limit does not apply to a
   transaction marker, whose transaction could otherwise never end.
3. The CRC, before the fields it covers, so that a corrupt count yields the retriable CORRUPT_MESSAGE.
4. The record count, control flag and sequence number.
5. The records: structure, consecutive offsets, presence of schema ids, keys on compacted topics and timestamp range.
6. Conversion of the timestamp type, max timestamp and codec, then the size again if the batch changed.

The append assigns the base offset, the leader epoch and the log append time. Until then, a batch with that timestamp
type carries the time of its validation.

Source: Kafka's UnifiedLog.analyzeAndValidateRecords, LogValidator; KIP-467 for per-record errors.
"""

import time
from typing import Final, NoReturn

from odradek._compiled import mypyc_attr
from odradek.config.views import NO_DECOMPRESSED_LIMIT, LogConfig
from odradek.protocol.records import Buffer
from odradek.protocol.records.batch import (
    CODEC_MASK,
    CONTROL_BIT,
    CRC_DATA_START,
    HEADER,
    HEADER_SIZE,
    LOG_APPEND_TIME_BIT,
    LOG_OVERHEAD,
    MAGIC_OFFSET,
    MAGIC_V2,
    MIN_BATCH_LENGTH,
    NO_TIMESTAMP,
    PREFIX_SIZE,
    BatchHeader,
    header_from_fields,
    patch_timestamps,
    read_header,
    to_bytes,
)
from odradek.protocol.records.builder import assemble_batch
from odradek.protocol.records.compression import CompressionType, compress, decompress
from odradek.protocol.records.crc import crc32c
from odradek.protocol.records.errors import CorruptBatch, DecompressedTooLarge, InvalidBatch
from odradek.protocol.records.errors import InlineLimitExceeded as InlineLimitExceeded
from odradek.protocol.records.scan import (
    MAX_INLINE_ITEMS,
    MAX_SCHEMA_IDS,
    NO_SCHEMA_ID,
    SchemaIds,
    max_record_body_size,
    scan_records,
)
from odradek.protocol.records.view import view_records
from odradek.storage.errors import (
    ChecksumMismatch,
    CorruptRecord,
    InvalidMagic,
    InvalidOffsets,
    InvalidRecord,
    InvalidSchemaId,
    InvalidTimestamp,
    MissingKeys,
    RecordError,
    RecordTooLarge,
    UnsupportedCompression,
)
from odradek.storage.types import AppendOrigin

UNRESTRICTED_PRODUCE_VERSION: Final = 99
_MIN_ZSTD_PRODUCE_VERSION: Final = 7
_MAX_INT64: Final = (1 << 63) - 1
_MAX_NATIVE_INT: Final = (1 << 62) - 1  # compiled code compares larger integers as objects
_MAX_CACHED_RULES: Final = 4096
_PRODUCER_CODEC: Final = -1
_TIMESTAMP_OVERFLOW_MESSAGE: Final = "A record timestamp does not fit 64 bits"
_MAX_INLINE_BYTES: Final = 2 * 1024 * 1024
_MAX_INLINE_SLOW_PATH_BYTES: Final = 4096
"""Largest records that are converted to another codec, or decoded to collect per-record errors, on the event loop."""
_MAX_INLINE_ZSTD_LEVEL: Final = 12
"""Level 22 can take 25 ms for 4 KiB. This level and all levels of the other codecs take about 1 ms at most."""
_RECORDS_PER_GIL_RELEASE: Final = 4096
_MAX_RECORD_ERRORS: Final = 1000
"""Maximum record errors reported per batch, to bound the response size."""

_CODECS: Final = {
    "uncompressed": CompressionType.NONE,
    "gzip": CompressionType.GZIP,
    "snappy": CompressionType.SNAPPY,
    "lz4": CompressionType.LZ4,
    "zstd": CompressionType.ZSTD,
}
_unpack_header: Final = HEADER.unpack_from
_LENGTH_OFFSET: Final = 8
_MAX_COPIED_BYTES: Final = 4096
"""A copy of a smaller batch is cheaper than views of it, because compiled code reads `bytes` directly."""
_CLIENT: Final = AppendOrigin.CLIENT
_UNCHECKED_ORIGINS: Final = frozenset((AppendOrigin.RAFT, AppendOrigin.REPLICATION))
_ZSTD: Final = int(CompressionType.ZSTD)  # members of an enum are slow to look up and compare


@mypyc_attr(acyclic=True)
class ValidatedBatch:
    """A valid batch.

    Args:
        header: The header as it will be stored, except for the fields that the append assigns.
        buffer: The re-encoded batch, or None if the caller's bytes are to be stored (perhaps patched in place).

    Attributes:
        unverified_ids: If the topic validates schemas, the ids that the caller has yet to look up in the registry.
        time_ms: The time of the validation, or 0 if it is unknown. It saves the append from reading the clock again.
    """

    __slots__ = ("buffer", "header", "time_ms", "unverified_ids")

    def __init__(self, header: BatchHeader, buffer: bytearray | None) -> None:
        self.header = header
        self.buffer = buffer
        self.unverified_ids: list[SchemaIds] | None = None
        self.time_ms = 0


@mypyc_attr(acyclic=True)
class _Rules:
    """The settings that every validation reads, which compiled code reads several times faster than a LogConfig."""

    def __init__(self, config: LogConfig) -> None:
        self.config = config  # keeps the key in `_rules_by_config_id` unique
        self.max_message_bytes = config.max_message_bytes
        self.target_codec = get_target_codec(config, _PRODUCER_CODEC)
        self.max_decompressed_size = config.max_decompressed_size
        self.max_record_bytes = config.max_decompressed_message_bytes
        self.has_record_limit = self.max_record_bytes < NO_DECOMPRESSED_LIMIT
        self.validates_keys = config.key_schema_validation
        self.validates_values = config.value_schema_validation
        self.is_compact = config.is_compact
        self.is_log_append_time = config.is_log_append_time
        # Beyond these limits, each timestamp is checked against the config.
        self.max_age_ms = min(config.message_timestamp_before_max_ms, _MAX_NATIVE_INT)
        self.max_lead_ms = min(config.message_timestamp_after_max_ms, _MAX_NATIVE_INT)


_rules_by_config_id: Final[dict[int, _Rules]] = {}


def _get_rules(config: LogConfig) -> _Rules:
    rules = _rules_by_config_id.get(id(config))
    if rules is None:
        if len(_rules_by_config_id) >= _MAX_CACHED_RULES:
            _rules_by_config_id.clear()
        rules = _rules_by_config_id[id(config)] = _Rules(config)
    return rules


def validate(
    records: Buffer,
    *,
    config: LogConfig,
    now_ms: int,
    origin: AppendOrigin = _CLIENT,
    request_version: int = UNRESTRICTED_PRODUCE_VERSION,
    inline: bool = False,
    pooled: bool = False,
) -> ValidatedBatch:
    """Validate one batch for a leader append. CPU-bound. On error the buffer is unchanged.

    Args:
        records: Exactly one batch. If timestamps change, a writable buffer is patched in place and a read-only one is
            copied.
        now_ms: Current time in epoch milliseconds.
        origin: Source of the batch, which determines the checks.
        request_version: Produce request version.
        inline: Whether the caller is the event loop. Limits the work to about 0.5 ms, or a few milliseconds for hostile
            input. Otherwise, long work releases the GIL.
        pooled: Whether the caller runs in a shared thread pool. Keeps the work proportional to the size of `records`.

    Returns:
        The final header, and a new buffer if the batch was copied or recompressed.

    Raises:
        InvalidRecord: The header or records are malformed.
        InvalidTimestamp: A timestamp or the timestamp type is not allowed.
        CorruptRecord: The CRC, size or compressed payload is invalid.
        RecordTooLarge: The batch exceeds max.message.bytes.
        UnsupportedCompression: The request version does not support the codec.
        InlineLimitExceeded: `inline` is set and the batch needs more work. Call again in an executor, without `inline`.
        PoolLimitExceeded: `pooled` is set and the batch needs more work. Call again in the serial executor.
    """
    size = len(records)
    if size < HEADER_SIZE:
        _reject_partial_header(records)
    rules = _get_rules(config)
    head = to_bytes(records if size <= _MAX_COPIED_BYTES else records[:HEADER_SIZE])
    header = read_header(head)
    if header.magic != MAGIC_V2 or header.batch_length + LOG_OVERHEAD != size:
        _reject_framing(header.magic, header.batch_length, size)
    attributes, base_timestamp, count = header.attributes, header.base_timestamp, header.record_count
    codec = attributes & CODEC_MASK
    if codec >= _ZSTD:
        _check_codec(codec, request_version)
    is_client = origin is _CLIENT
    if header.base_offset and is_client:
        raise InvalidRecord(f"The base offset of a produced batch should be 0, but it is {header.base_offset}")
    if size > rules.max_message_bytes and (is_client or not (origin in _UNCHECKED_ORIGINS or attributes & CONTROL_BIT)):
        raise RecordTooLarge(size, config.max_message_bytes)
    target_codec = codec if attributes & CONTROL_BIT or rules.target_codec == _PRODUCER_CODEC else rules.target_codec
    max_inline_bytes = _MAX_INLINE_BYTES
    if target_codec != codec:
        is_slow = target_codec == _ZSTD and config.compression_zstd_level > _MAX_INLINE_ZSTD_LEVEL
        max_inline_bytes = 0 if is_slow else _MAX_INLINE_SLOW_PATH_BYTES
    if inline and (size > max_inline_bytes or count > MAX_INLINE_ITEMS):
        raise InlineLimitExceeded
    data: Buffer = head if len(head) == size else memoryview(records)
    if crc32c(_skip(data, CRC_DATA_START), 0, 0 if inline else -1) != header.crc:
        raise ChecksumMismatch(f"Record batch is corrupt: its CRC does not match the stored one {header.crc:#010x}")
    if not is_client and origin in _UNCHECKED_ORIGINS:
        return ValidatedBatch(header, None)
    _check_header(header, is_client)

    if codec:
        data = _decompress_records(codec, _skip(data, HEADER_SIZE), header, rules, inline, pooled)
    if inline and len(data) > max_inline_bytes:
        raise InlineLimitExceeded
    records_start = 0 if codec else HEADER_SIZE
    key_ids = SchemaIds("key") if rules.validates_keys and is_client else None
    value_ids = SchemaIds("value") if rules.validates_values and is_client else None
    try:
        min_timestamp_delta, max_timestamp_delta, first_null_key_index = scan_records(
            data, count, records_start, inline, key_ids, value_ids
        )
    except InvalidBatch as error:
        raise InvalidRecord(f"Record batch is malformed: {error}") from error
    schema_ids = None
    if key_ids is not None or value_ids is not None:
        schema_ids = [_check_schema_ids(ids) for ids in [key_ids, value_ids] if ids is not None]
    if first_null_key_index >= 0 and rules.is_compact and not attributes & CONTROL_BIT:
        _reject_records(header, data, records_start, config, now_ms, inline)
    if not rules.is_log_append_time:
        # In a batch flagged LogAppendTime, the header's max timestamp applies to every record. A topic with scheduled
        # delivery, where timestamps are delivery times, ignores the flag.
        if attributes & LOG_APPEND_TIME_BIT and not config.is_scheduled:
            min_timestamp_delta = header.max_timestamp - base_timestamp
            # The flag is cleared, which exposes the records' own timestamps. The stored maximum must cover them.
            if max_timestamp_delta <= min_timestamp_delta:
                max_timestamp_delta = min_timestamp_delta
            elif base_timestamp + max_timestamp_delta - now_ms > config.message_timestamp_after_max_ms:
                raise InvalidTimestamp("A record timestamp is out of range", [])
        latest_timestamp = base_timestamp + max_timestamp_delta
        if (
            now_ms - base_timestamp - min_timestamp_delta > rules.max_age_ms
            or latest_timestamp - now_ms > rules.max_lead_ms
            or (attributes & LOG_APPEND_TIME_BIT and latest_timestamp == NO_TIMESTAMP)
        ):
            _check_timestamps(header, data, records_start, config, now_ms, inline, base_timestamp + min_timestamp_delta)
        max_timestamp = latest_timestamp if latest_timestamp > NO_TIMESTAMP else NO_TIMESTAMP
        if max_timestamp > _MAX_NATIVE_INT and max_timestamp > _MAX_INT64:
            raise InvalidRecord(_TIMESTAMP_OVERFLOW_MESSAGE)
        stored_attributes = attributes & ~LOG_APPEND_TIME_BIT
    else:
        if attributes & LOG_APPEND_TIME_BIT and is_client:
            _reject_records(header, data, records_start, config, now_ms, inline)
        max_timestamp = now_ms
        stored_attributes = attributes | LOG_APPEND_TIME_BIT

    if target_codec != codec:
        record_bytes = memoryview(data)[records_start:]
        validated = _recompress(
            header, record_bytes, config, CompressionType(target_codec), stored_attributes, max_timestamp
        )
    elif max_timestamp == header.max_timestamp and stored_attributes == attributes:
        validated = ValidatedBatch(header, None)
    else:
        validated = _rewrite_timestamps(records, header, stored_attributes, max_timestamp)
    validated.unverified_ids, validated.time_ms = schema_ids, now_ms
    return validated


def _skip(data: Buffer, size: int) -> Buffer:
    if isinstance(data, bytes):
        return data[size:]  # compiles to a copy without a slice object
    return data[size:]


def try_skip_validation(batch: Buffer, config: LogConfig) -> ValidatedBatch | None:
    """Mark an uncompressed batch that this broker has just built as valid, without checking its records.

    Returns:
        None if it needs `validate`, because it is too large, or must be compressed or given log append timestamps.
    """
    if (
        len(batch) > config.max_message_bytes
        or config.compression_type not in ("producer", "uncompressed")
        or config.message_timestamp_type != "CreateTime"
    ):
        return None
    return ValidatedBatch(header_from_fields(_unpack_header(batch)), None)


def _rewrite_timestamps(records: Buffer, header: BatchHeader, attributes: int, max_timestamp: int) -> ValidatedBatch:
    """Set the timestamp type and max timestamp, copying the buffer if it is read-only."""
    if isinstance(records, bytes) or (isinstance(records, memoryview) and records.readonly):
        copy = bytearray(records)
        return ValidatedBatch(patch_timestamps(copy, 0, header, attributes, max_timestamp), copy)
    return ValidatedBatch(patch_timestamps(records, 0, header, attributes, max_timestamp), None)


def _reject_partial_header(records: Buffer) -> NoReturn:
    size = len(records)
    if size < PREFIX_SIZE:
        raise InvalidRecord("Record batch set contains no batch")
    prefix = bytes(records[:PREFIX_SIZE])
    _reject_framing(
        prefix[MAGIC_OFFSET], int.from_bytes(prefix[_LENGTH_OFFSET : _LENGTH_OFFSET + 4], "big", signed=True), size
    )


def _reject_framing(magic: int, length: int, size: int) -> NoReturn:
    """Raise Kafka's error for bad framing, such as InvalidRecord for a partial batch."""
    if 0 <= magic < MAGIC_V2:
        raise InvalidMagic(f"Record batches must have magic 2, this one has magic {magic}")
    if magic != MAGIC_V2:
        raise CorruptRecord(f"Record batch is corrupt: unknown magic {magic}")
    if length < MIN_BATCH_LENGTH:
        raise CorruptRecord(f"Record batch is corrupt: its length {length} is below {MIN_BATCH_LENGTH}")
    if length + LOG_OVERHEAD > size:
        raise InvalidRecord(
            f"Record batch set contains no complete batch: expected {length + LOG_OVERHEAD} bytes, got {size}"
        )
    raise InvalidRecord("A partition's records must be exactly one record batch")


def _check_codec(codec: int, request_version: int) -> None:
    if codec > CompressionType.ZSTD:
        raise InvalidRecord(f"Record batch has unknown compression codec {codec}")
    if request_version < _MIN_ZSTD_PRODUCE_VERSION:
        raise UnsupportedCompression(f"Produce version {request_version} must not carry zstd compressed batches")


def _check_header(header: BatchHeader, is_client: bool) -> None:
    count = header.record_count
    if count <= 0:
        raise InvalidOffsets(f"Record batch declares {count} records")
    if count != header.last_offset_delta + 1:
        raise InvalidOffsets(f"Record batch declares {count} records in {header.last_offset_delta + 1} offsets")
    if not is_client:
        return
    if header.attributes & CONTROL_BIT:
        raise InvalidOffsets("Clients are not allowed to write control records")
    if header.base_sequence < 0 <= header.producer_id:
        raise InvalidOffsets(
            f"Record batch of producer id {header.producer_id} has the invalid sequence number {header.base_sequence}"
        )


def _check_schema_ids(ids: SchemaIds) -> SchemaIds:
    indexes = ids.first_indexes
    if NO_SCHEMA_ID in indexes:
        reason = f"The {ids.field} does not start with a zero byte and a schema id, or its header is malformed"
        raise InvalidSchemaId(indexes[NO_SCHEMA_ID], reason)
    if len(indexes) > MAX_SCHEMA_IDS:
        raise InvalidSchemaId(max(indexes.values()), f"The batch has more than {MAX_SCHEMA_IDS} {ids.field} schemas")
    return ids


def get_target_codec(config: LogConfig, codec: int) -> int:
    """Return the codec with which a log stores a data batch that was produced with `codec`."""
    return codec if config.compression_type == "producer" else _CODECS[config.compression_type]


def _decompress_records(
    codec: int, payload: Buffer, header: BatchHeader, rules: _Rules, inline: bool, pooled: bool
) -> bytes:
    """Decompress the records, enforcing the batch limit and the optional per-record limit."""
    max_size, is_stored_uncompressed = rules.max_decompressed_size, rules.target_codec == 0
    if is_stored_uncompressed:
        max_size = min(max_size, rules.max_message_bytes)  # anything larger could not be stored
    try:
        record_bytes = decompress(codec, payload, max_size=max_size, inline=inline, pooled=pooled)
    except CorruptBatch as error:
        raise CorruptRecord(f"Record batch is corrupt: {error}") from error
    except DecompressedTooLarge as size_error:
        if is_stored_uncompressed and max_size == rules.max_message_bytes:
            raise RecordTooLarge(max_size + 1, max_size) from size_error
        raise InvalidRecord(
            f"Record batch decompresses to more than {max_size} bytes "
            "(see max.decompressed.message.bytes, message.max.bytes and odradek.log.max.decompressed.batch.bytes)"
        ) from size_error
    limit = rules.max_record_bytes
    if rules.has_record_limit and len(record_bytes) > limit:
        try:
            largest_record_bytes = max_record_body_size(record_bytes, header.record_count)
        except (InvalidBatch, IndexError) as length_error:
            raise InvalidRecord("Record batch is malformed: record lengths do not add up") from length_error
        if largest_record_bytes > limit:
            raise InvalidRecord(
                f"A compressed record of {largest_record_bytes} bytes exceeds the configured limit of {limit}"
            )
    return record_bytes


def _check_timestamps(
    header: BatchHeader,
    data: Buffer,
    records_start: int,
    config: LogConfig,
    now_ms: int,
    inline: bool,
    min_timestamp: int,
) -> None:
    """Check each record's timestamp after the batch's minimum or maximum was found to be out of range.

    The batch may still be valid, because the range does not apply to timestamp -1 or to topics with scheduled delivery.
    On those topics, timestamps are delivery times, which the append checks. A timestamp that underflows int64 is still
    rejected here, because it would wrap around to the far future on a client.
    """
    if config.is_scheduled and not header.attributes & LOG_APPEND_TIME_BIT:
        if min_timestamp < -_MAX_INT64 - 1:
            raise InvalidRecord(_TIMESTAMP_OVERFLOW_MESSAGE)
        return
    if _collect_record_errors(header, data, records_start, config, now_ms, inline)[0]:
        _reject_records(header, data, records_start, config, now_ms, inline)


def _reject_records(
    header: BatchHeader, data: Buffer, records_start: int, config: LogConfig, now_ms: int, inline: bool
) -> NoReturn:
    errors, has_timestamp_error = _collect_record_errors(header, data, records_start, config, now_ms, inline)
    assert errors, "expected at least one record error"
    if has_timestamp_error:
        raise InvalidTimestamp("One or more records have been rejected due to invalid timestamp", errors)
    first_errors = "; ".join(f"{error.batch_index}: {error.message}" for error in errors[:3])
    raise MissingKeys(
        f"One or more records have been rejected due to {len(errors)} record errors in total, "
        f"and only showing the first three errors at most: {first_errors}",
        errors,
    )


def _collect_record_errors(
    header: BatchHeader, data: Buffer, records_start: int, config: LogConfig, now_ms: int, inline: bool
) -> tuple[list[RecordError], bool]:
    """Return the per-record errors and whether any of them is a timestamp error."""
    if inline and len(data) > _MAX_INLINE_SLOW_PATH_BYTES:
        raise InlineLimitExceeded
    is_compact = config.is_compact
    is_create_time = not config.is_log_append_time
    has_append_time = bool(header.attributes & LOG_APPEND_TIME_BIT)
    earliest = now_ms - config.message_timestamp_before_max_ms
    latest = now_ms + config.message_timestamp_after_max_ms
    if config.is_scheduled:
        earliest, latest = -_MAX_INT64, _MAX_INT64
    errors: list[RecordError] = []
    has_timestamp_error = False
    for index, record in enumerate(view_records(bytes(data), header.record_count, records_start, len(data))):
        if len(errors) == _MAX_RECORD_ERRORS:
            break
        if index and index % _RECORDS_PER_GIL_RELEASE == 0:
            time.sleep(0)  # noqa: TID251 - only releases the GIL
        timestamp = header.max_timestamp if has_append_time else header.base_timestamp + record.timestamp_delta
        if is_compact and not record.has_key():
            errors.append(RecordError(index, "Compacted topic cannot accept message without key"))
        elif is_create_time and timestamp != NO_TIMESTAMP:
            if not earliest <= timestamp <= latest:
                has_timestamp_error = True
                errors.append(
                    RecordError(
                        index, f"Timestamp {timestamp} is out of range. It should be within [{earliest}, {latest}]"
                    )
                )
        elif has_append_time:
            has_timestamp_error = True
            errors.append(RecordError(index, "Producers must not set the timestamp type LogAppendTime"))
    return errors, has_timestamp_error


def _recompress(
    header: BatchHeader,
    record_bytes: Buffer,
    config: LogConfig,
    target_codec: CompressionType,
    attributes: int,
    max_timestamp: int,
) -> ValidatedBatch:
    """Re-encode a batch with the topic's codec. Only sizes, codec and timestamps change."""
    payload = (
        compress(target_codec, record_bytes, config.compression_level(target_codec.name.lower()))
        if target_codec
        else record_bytes
    )
    new_header = header._replace(attributes=attributes & ~CODEC_MASK | target_codec, max_timestamp=max_timestamp)
    batch = assemble_batch(new_header, payload)
    if len(batch) > config.max_message_bytes:
        raise RecordTooLarge(len(batch), config.max_message_bytes)
    return ValidatedBatch(header_from_fields(_unpack_header(batch)), batch)
