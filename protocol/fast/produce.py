"""Fast path codec for common Produce requests and successful responses.

No message objects are created, and records are memoryviews of the request frame. Each topic header (the encoded topic
name or ID and the partition count) is copied verbatim from the request to the response.

A request is left to the general codec (`protocol/codec/serde.py`) if it has a transactional ID, tagged fields, nulls,
records shorter than a batch header, or malformed data. In flexible versions, so is a request with more than 126 topics
or with a topic name of more than 126 bytes.

The layouts in `protocol/messages/produce.py` are duplicated here for speed. Property tests check that the two agree.
"""

from collections.abc import Sequence
from struct import Struct
from struct import error as StructError
from typing import Final

from odradek.protocol.codec.primitives import MAX_ARRAY_LENGTH
from odradek.protocol.headers import SIZE_PREFIX_BYTES
from odradek.protocol.messages.produce import ProduceRequest, ProduceResponse
from odradek.protocol.records.batch import HEADER_SIZE

MIN_VERSION: Final = ProduceRequest.MIN_VERSION
MAX_VERSION: Final = ProduceRequest.MAX_VERSION
FLEXIBLE_SINCE: Final = ProduceRequest.FLEXIBLE_SINCE
assert ProduceResponse.FLEXIBLE_SINCE == FLEXIBLE_SINCE, "responses reuse bytes from the request"
TOPIC_IDS_SINCE: Final = 13
_LOG_START_SINCE: Final = 5
_RECORD_ERRORS_SINCE: Final = 8

_TOPIC_ID_SIZE: Final = 16
_NO_TOPIC_ID: Final = bytes(_TOPIC_ID_SIZE)
_CONTINUATION_BIT: Final = 0x80
"""Set in every varint byte except the last."""
_VALUE_MASK: Final = 0x7F
_NULL_LENGTH: Final = -1

_REQUEST_HEADER: Final = Struct(">iih")
"""API key and version as one int32, correlation ID, length of the client ID."""
_FLEXIBLE_REQUEST_PREFIX: Final = Struct(">hhiB")
"""The fields after the client ID in flexible versions.

The first int16 covers two bytes: the header's tag count and the transactional ID length. It is 0 if there are no tags
and the ID is null. It is followed by acks, the timeout and the topic count + 1.
"""
_FLEXIBLE_PARTITION: Final = Struct(">BiBBBB")
"""The last byte of the previous field, the partition index, and up to four bytes of the records length varint."""
_TOPIC_TRAILER: Final = Struct(">HB")
"""Three bytes: the last partition's tag count, the topic's tag count and the byte after the topic.

The two tag counts are read as one uint16. After the last topic, the third byte is the request's tag count.
"""
_REQUEST_PREFIX: Final = Struct(">hhii")
"""Transactional ID length, acks, timeout and topic count in non-flexible versions."""
_TOPIC_NAME_LENGTH: Final = Struct(">h")
_PARTITION_COUNT: Final = Struct(">i")
_PARTITION: Final = Struct(">ii")

_FLEXIBLE_RESPONSE_PREFIX: Final = Struct(">iiBB")
_FLEXIBLE_RESPONSE_PREFIX_SIZE: Final = _FLEXIBLE_RESPONSE_PREFIX.size - SIZE_PREFIX_BYTES
_RESPONSE_PREFIX: Final = Struct(">iii")
_RESPONSE_PARTITION_V9: Final = Struct(">ihqqqB2x")
"""Index, error code, base offset, append time, log start offset; no record errors, no message, no tags."""
_RESPONSE_PARTITION_V5: Final = Struct(">ihqqq")
_RESPONSE_PARTITION_V3: Final = Struct(">ihqq")
_NO_RECORD_ERRORS: Final = Struct(">ih").pack(0, _NULL_LENGTH)
_NO_TAGS: Final = bytes(1)
_NOT_THROTTLED: Final = bytes(4)
_FLEXIBLE_RESPONSE_SUFFIX: Final = _NOT_THROTTLED + _NO_TAGS


PartitionRecordViews = list[tuple[int, memoryview]]
"""(partition index, records) pairs. The records are views of the frame."""

FastProduceTopic = tuple[str, bytes, bytes, PartitionRecordViews]
"""(name, topic ID, encoded topic header, partitions).

Either the name or the ID is set, depending on the version. A NamedTuple would double the decoding cost.
"""

FastProduceResult = tuple[int, int, int, int, bool]
"""(base offset, last offset, log append time, log start offset, is duplicate)."""

FastProduceRequest = tuple[int, int, str, int, list[FastProduceTopic]]
"""(version, correlation ID, client ID, acks, topics)."""


def decode_produce_request(frame: memoryview) -> FastProduceRequest | None:
    """Decode a Produce request, including its header.

    Args:
        frame: The request without its size prefix.

    Returns:
        The request, or None if the caller must fall back to the general codec.
    """
    try:
        version, correlation_id, client_id_length = _REQUEST_HEADER.unpack_from(
            frame
        )  # the Produce API key is 0, so key and version read as one int32 equal the version
        if not MIN_VERSION <= version <= MAX_VERSION:
            return None
        position = _REQUEST_HEADER.size + client_id_length if client_id_length > 0 else _REQUEST_HEADER.size
        client_id = str(frame[_REQUEST_HEADER.size : position], "utf-8")
        if version >= FLEXIBLE_SINCE:
            acks, topics = _read_flexible(frame, position, version >= TOPIC_IDS_SINCE)
        else:
            acks, topics = _read_non_flexible(frame, position)
    except (IndexError, StructError, UnicodeDecodeError):
        return None
    return (version, correlation_id, client_id, acks, topics) if topics else None


def _read_flexible(frame: memoryview, position: int, has_topic_ids: bool) -> tuple[int, list[FastProduceTopic]]:
    """Read acks and topics, starting after the client ID. Return no topics if the general codec is needed."""
    tags_and_txn_id, acks, _, topics_left_plus_one = _FLEXIBLE_REQUEST_PREFIX.unpack_from(frame, position)
    position += _FLEXIBLE_REQUEST_PREFIX.size
    topics: list[FastProduceTopic] = []
    name, topic_id = "", _NO_TOPIC_ID
    if tags_and_txn_id or topics_left_plus_one >= _CONTINUATION_BIT:
        return 0, topics
    while topics_left_plus_one > 1:
        size = _TOPIC_ID_SIZE if has_topic_ids else frame[position]
        if not size or size >= _CONTINUATION_BIT:
            return 0, []
        start = position
        position += size + 1
        topic_header = frame[start:position].tobytes()
        partition_count_plus_one = expected_previous_byte = topic_header[size]
        if partition_count_plus_one >= _CONTINUATION_BIT:
            expected_previous_byte = frame[position]
            if expected_previous_byte >= _CONTINUATION_BIT:
                return 0, []
            partition_count_plus_one = partition_count_plus_one & _VALUE_MASK | expected_previous_byte << 7
            position += 1
            topic_header += bytes((expected_previous_byte,))
        if has_topic_ids:
            topic_id = topic_header[:_TOPIC_ID_SIZE]
        else:
            name = topic_header[1:size].decode()
        partitions: PartitionRecordViews = []
        for _ in range(partition_count_plus_one - 1):
            # To save a call, this read starts one byte early and so includes the previous partition's tag count, which
            # must be 0. For the first partition, that byte is the last byte of the partition count.
            previous_byte, index, size, size_byte_2, size_byte_3, size_byte_4 = _FLEXIBLE_PARTITION.unpack_from(
                frame, position - 1
            )
            position += 5
            if size >= _CONTINUATION_BIT:
                size = size & _VALUE_MASK | size_byte_2 << 7
                position += 1
                if size_byte_2 >= _CONTINUATION_BIT:
                    size = size & 0x3FFF | size_byte_3 << 14
                    position += 1
                    if size_byte_3 >= _CONTINUATION_BIT:
                        size = size & 0x1FFFFF | size_byte_4 << 21 if size_byte_4 < _CONTINUATION_BIT else 0
                        position += 1
            if previous_byte != expected_previous_byte or size <= HEADER_SIZE:
                return 0, []
            expected_previous_byte = 0
            records_end = position + size - 1  # a compact length is the size plus one
            partitions.append((index, frame[position:records_end]))
            position = records_end + 1
        tag_counts, byte_after_topic = _TOPIC_TRAILER.unpack_from(frame, position - 1)
        topics_left_plus_one -= 1
        if tag_counts or not partitions or (topics_left_plus_one == 1 and byte_after_topic):
            return 0, []
        topics.append((name, topic_id, topic_header, partitions))
        position += 1
    return acks, topics


def _read_non_flexible(frame: memoryview, position: int) -> tuple[int, list[FastProduceTopic]]:
    """Read acks and topics in a non-flexible version. Return no topics if the general codec is needed."""
    transactional_id_length, acks, _, topic_count = _REQUEST_PREFIX.unpack_from(frame, position)
    position += _REQUEST_PREFIX.size
    if transactional_id_length != _NULL_LENGTH or topic_count > MAX_ARRAY_LENGTH:
        return 0, []
    end = len(frame)
    topics: list[FastProduceTopic] = []
    for _ in range(topic_count):
        start = position
        position += _TOPIC_NAME_LENGTH.size + _TOPIC_NAME_LENGTH.unpack_from(frame, position)[0]
        if position < start + _TOPIC_NAME_LENGTH.size:
            return 0, []
        partition_count = _PARTITION_COUNT.unpack_from(frame, position)[0]
        position += _PARTITION_COUNT.size
        topic_header = frame[start:position].tobytes()
        partitions: PartitionRecordViews = []
        for _ in range(partition_count if partition_count <= MAX_ARRAY_LENGTH else 0):
            index, size = _PARTITION.unpack_from(frame, position)
            position += _PARTITION.size
            records_end = position + size
            if size < HEADER_SIZE or records_end > end:
                return 0, []
            partitions.append((index, frame[position:records_end]))
            position = records_end
        if not partitions:
            return 0, []
        topics.append(
            (
                topic_header[_TOPIC_NAME_LENGTH.size : -_PARTITION_COUNT.size].decode(),
                _NO_TOPIC_ID,
                topic_header,
                partitions,
            )
        )
    return acks, topics


def encode_produce_response(
    version: int, correlation_id: int, topics: list[FastProduceTopic], results: Sequence[FastProduceResult]
) -> bytes:
    """Encode a successful Produce response, including the size prefix and header.

    Args:
        version: Produce API version.
        correlation_id: ID from the request header.
        topics: Topics returned by decode_produce_request.
        results: One append result per partition, in request order.
    """
    if version < FLEXIBLE_SINCE:
        return _encode_non_flexible(version, correlation_id, topics, results)
    parts: list[bytes] = []
    result_index = 0
    for _, _, topic_header, partitions in topics:
        parts.append(topic_header)
        for index, _ in partitions:
            base_offset, _, log_append_time_ms, log_start_offset, _ = results[result_index]
            parts.append(_RESPONSE_PARTITION_V9.pack(index, 0, base_offset, log_append_time_ms, log_start_offset, 1))
            result_index += 1
        parts.append(_NO_TAGS)
    parts.append(_FLEXIBLE_RESPONSE_SUFFIX)
    body = b"".join(parts)
    return (
        _FLEXIBLE_RESPONSE_PREFIX.pack(len(body) + _FLEXIBLE_RESPONSE_PREFIX_SIZE, correlation_id, 0, len(topics) + 1)
        + body
    )


def _encode_non_flexible(
    version: int, correlation_id: int, topics: list[FastProduceTopic], results: Sequence[FastProduceResult]
) -> bytes:
    parts: list[bytes] = []
    result_index = 0
    for _, _, topic_header, partitions in topics:
        parts.append(topic_header)
        for index, _ in partitions:
            base_offset, _, log_append_time_ms, log_start_offset, _ = results[result_index]
            if version < _LOG_START_SINCE:
                parts.append(_RESPONSE_PARTITION_V3.pack(index, 0, base_offset, log_append_time_ms))
            else:
                parts.append(_RESPONSE_PARTITION_V5.pack(index, 0, base_offset, log_append_time_ms, log_start_offset))
                if version >= _RECORD_ERRORS_SINCE:
                    parts.append(_NO_RECORD_ERRORS)
            result_index += 1
    parts.append(_NOT_THROTTLED)
    body = b"".join(parts)
    return (
        _RESPONSE_PREFIX.pack(len(body) + _RESPONSE_PREFIX.size - SIZE_PREFIX_BYTES, correlation_id, len(topics)) + body
    )
