"""Fast path codec for consumer Fetch requests and responses.

Consumers that are caught up send many small Fetch requests, so this codec avoids creating message objects. Requests
with tagged fields, varints of more than two bytes or malformed data are left to the general codec
(`protocol/codec/serde.py`). Responses contain no errors or tagged fields and are byte-identical to the general codec's.
The schema is in `protocol/messages/fetch.py`.
"""

from __future__ import annotations

from struct import Struct
from struct import error as StructError
from typing import Any

from odradek.protocol.headers import SIZE_PREFIX_BYTES, pack_size_into
from odradek.protocol.records.varint import encode_uvarint

TopicKey = str | bytes
"""A topic name, or a topic ID in v13 and later."""
FastFetchPartition = tuple[int, int, int, int, int]
"""(partition, current leader epoch, fetch offset, last fetched epoch, max bytes)."""
FastFetchResult = tuple[TopicKey, int, int, int, int, list[tuple[int, int]] | None, Any]
"""(topic, partition, high watermark, last stable offset, log start offset, aborted transactions, file region).

The aborted transactions are (producer ID, first offset) pairs, or None if they were not requested. The file region
locates the records in a segment file, and is None if there are no records.
"""

FIRST_VERSION_WITH_LOG_START = 5
FIRST_VERSION_WITH_SESSIONS = 7
FIRST_VERSION_WITH_LEADER_EPOCH = 9
FIRST_VERSION_WITH_RACK_ID = 11  # also adds preferred_read_replica to the response
FIRST_FLEXIBLE_VERSION = 12
FIRST_VERSION_WITH_TOPIC_IDS = 13
FIRST_VERSION_WITHOUT_REPLICA_ID = 15

_TOPIC_ID_BYTES = 16
_REPLICA_AND_LIMITS = Struct(">iiiib")
_REPLICA_LIMITS_AND_SESSION = Struct(">iiiibii")
_LIMITS_AND_SESSION = Struct(">iiibii")
_INT32 = Struct(">i")
_INT16 = Struct(">h")
_REQUEST_PARTITION_V4 = Struct(">iqi")
_REQUEST_PARTITION_V5 = Struct(">iqqi")
_REQUEST_PARTITION_V9 = Struct(">iiqqi")
_REQUEST_PARTITION_V12 = Struct(">iiqiqiB")

_RESPONSE_PREFIX_V4 = Struct(">iii")  # size, correlation id, throttle time
_RESPONSE_PREFIX_V7 = Struct(">iiihi")  # adds error code and session id
_RESPONSE_PREFIX_V12 = Struct(">iibihi")
_RESPONSE_PARTITION_V4 = Struct(">ihqq")
_RESPONSE_PARTITION_V5 = Struct(">ihqqq")
_RESPONSE_PARTITION_V12 = Struct(">ihqqqBi")  # adds the aborted transaction count and the preferred read replica
_ABORTED_TRANSACTION = Struct(">qq")
_ABORTED_TRANSACTION_V12 = Struct(">qqB")
_NO_PREFERRED_READ_REPLICA = _INT32.pack(-1)


class _FallbackRequired(Exception):
    """The request must be decoded by the general codec."""


class FastFetchRequest:
    """The Fetch request fields used by the fast path.

    Args:
        max_wait_ms: Maximum time to wait for `min_bytes` of records.
        min_bytes: Number of record bytes that completes the request.
        max_bytes: Soft limit on the record bytes in the response.
        isolation_level: 0 for read_uncommitted, 1 for read_committed.
        session_id: Fetch session ID, or 0 for none.
        session_epoch: Fetch session epoch. 0 creates a session, and -1 closes it or uses none.
    """

    __slots__ = (
        "forgotten",
        "isolation_level",
        "max_bytes",
        "max_wait_ms",
        "min_bytes",
        "session_epoch",
        "session_id",
        "topics",
    )

    def __init__(
        self,
        max_wait_ms: int,
        min_bytes: int,
        max_bytes: int,
        isolation_level: int,
        session_id: int,
        session_epoch: int,
    ) -> None:
        self.max_wait_ms = max_wait_ms
        self.min_bytes = min_bytes
        self.max_bytes = max_bytes
        self.isolation_level = isolation_level
        self.session_id = session_id
        self.session_epoch = session_epoch
        self.topics: list[tuple[TopicKey, list[FastFetchPartition]]] = []
        self.forgotten: list[tuple[TopicKey, int]] = []


def decode_fetch_request(data: bytes, position: int, version: int) -> FastFetchRequest | None:
    """Decode a Fetch request body.

    Args:
        data: Request frame.
        position: Position of the body in `data`.
        version: Fetch API version.

    Returns:
        The request, or None if the caller must fall back to the general codec.
    """
    try:
        return _read_request(data, position, version)
    except (_FallbackRequired, IndexError, StructError, UnicodeDecodeError):
        return None


def _read_request(data: bytes, position: int, version: int) -> FastFetchRequest | None:
    session_id, session_epoch = 0, -1
    if version >= FIRST_VERSION_WITHOUT_REPLICA_ID:
        max_wait_ms, min_bytes, max_bytes, isolation, session_id, session_epoch = _LIMITS_AND_SESSION.unpack_from(
            data, position
        )
        position += _LIMITS_AND_SESSION.size
    elif version >= FIRST_VERSION_WITH_SESSIONS:
        _, max_wait_ms, min_bytes, max_bytes, isolation, session_id, session_epoch = (
            _REPLICA_LIMITS_AND_SESSION.unpack_from(data, position)
        )
        position += _REPLICA_LIMITS_AND_SESSION.size
    else:
        _, max_wait_ms, min_bytes, max_bytes, isolation = _REPLICA_AND_LIMITS.unpack_from(data, position)
        position += _REPLICA_AND_LIMITS.size
    request = FastFetchRequest(max_wait_ms, min_bytes, max_bytes, isolation, session_id, session_epoch)
    is_flexible = version >= FIRST_FLEXIBLE_VERSION
    count, position = _read_length(data, position, is_flexible)
    for _ in range(count):
        topic, position = _read_topic(data, position, version)
        fetch_partitions, position = _read_partitions(data, position, version)
        request.topics.append((topic, fetch_partitions))
        if is_flexible:
            position = _skip_empty_tags(data, position)
    if version >= FIRST_VERSION_WITH_SESSIONS:
        count, position = _read_length(data, position, is_flexible)
        for _ in range(count):
            topic, position = _read_topic(data, position, version)
            partition_count, position = _read_length(data, position, is_flexible)
            for _ in range(partition_count):
                request.forgotten.append((topic, _INT32.unpack_from(data, position)[0]))
                position += _INT32.size
            if is_flexible:
                position = _skip_empty_tags(data, position)
    if version >= FIRST_VERSION_WITH_RACK_ID:
        _, position = _read_string(data, position, is_flexible)
    if is_flexible:
        position = _skip_empty_tags(data, position)
    return request if position <= len(data) else None


def _read_length(data: bytes, position: int, is_flexible: bool) -> tuple[int, int]:
    if is_flexible:
        count: int = data[position]
        if count > 127:
            high_byte: int = data[position + 1]
            if not 0 < high_byte <= 127:  # a varint of over two bytes, or a zero-padded one that may mean null
                raise _FallbackRequired
            return (count & 127 | high_byte << 7) - 1, position + 2
        if not count:
            raise _FallbackRequired
        return count - 1, position + 1
    count = _INT32.unpack_from(data, position)[0]
    if count < 0 or count > len(data):
        raise _FallbackRequired
    return count, position + _INT32.size


def _read_topic(data: bytes, position: int, version: int) -> tuple[TopicKey, int]:
    if version >= FIRST_VERSION_WITH_TOPIC_IDS:
        end = position + _TOPIC_ID_BYTES
        return data[position:end], end
    return _read_string(data, position, version >= FIRST_FLEXIBLE_VERSION)


def _read_string(data: bytes, position: int, is_flexible: bool) -> tuple[str, int]:
    if is_flexible:
        length, position = _read_length(data, position, True)
    else:
        length = _INT16.unpack_from(data, position)[0]
        position += _INT16.size
        if length < 0:
            raise _FallbackRequired
    end = position + length
    return str(data[position:end], "utf-8"), end


def _read_partitions(data: bytes, position: int, version: int) -> tuple[list[FastFetchPartition], int]:
    fetch_partitions: list[FastFetchPartition] = []
    count, position = _read_length(data, position, version >= FIRST_FLEXIBLE_VERSION)
    for _ in range(count):
        if version >= FIRST_FLEXIBLE_VERSION:
            partition_index, leader_epoch, offset, last_fetched_epoch, _, max_bytes, tag_count = (
                _REQUEST_PARTITION_V12.unpack_from(data, position)
            )
            position += _REQUEST_PARTITION_V12.size
            if tag_count:
                raise _FallbackRequired
            fetch_partitions.append((partition_index, leader_epoch, offset, last_fetched_epoch, max_bytes))
        elif version >= FIRST_VERSION_WITH_LEADER_EPOCH:
            partition_index, leader_epoch, offset, _, max_bytes = _REQUEST_PARTITION_V9.unpack_from(data, position)
            position += _REQUEST_PARTITION_V9.size
            fetch_partitions.append((partition_index, leader_epoch, offset, -1, max_bytes))
        elif version >= FIRST_VERSION_WITH_LOG_START:
            partition_index, offset, _, max_bytes = _REQUEST_PARTITION_V5.unpack_from(data, position)
            position += _REQUEST_PARTITION_V5.size
            fetch_partitions.append((partition_index, -1, offset, -1, max_bytes))
        else:
            partition_index, offset, max_bytes = _REQUEST_PARTITION_V4.unpack_from(data, position)
            position += _REQUEST_PARTITION_V4.size
            fetch_partitions.append((partition_index, -1, offset, -1, max_bytes))
    return fetch_partitions, position


def _skip_empty_tags(data: bytes, position: int) -> int:
    if data[position]:
        raise _FallbackRequired
    return position + 1


def encode_fetch_response(
    version: int, correlation_id: int, session_id: int, results: list[FastFetchResult]
) -> list[Any]:
    """Encode a successful Fetch response, including the size prefix and header.

    Args:
        version: Fetch API version.
        correlation_id: ID from the request header.
        session_id: Fetch session ID, or 0 for none.
        results: Partition results. Consecutive results for the same topic share one topic entry.

    Returns:
        Alternating buffers and file regions, in wire order.
    """
    is_flexible = version >= FIRST_FLEXIBLE_VERSION
    if is_flexible:
        out = bytearray(_RESPONSE_PREFIX_V12.pack(0, correlation_id, 0, 0, 0, session_id))
    elif version >= FIRST_VERSION_WITH_SESSIONS:
        out = bytearray(_RESPONSE_PREFIX_V7.pack(0, correlation_id, 0, 0, session_id))
    else:
        out = bytearray(_RESPONSE_PREFIX_V4.pack(0, correlation_id, 0))
    partition_counts = _count_partitions_per_topic(results)
    out += _pack_length(len(partition_counts), is_flexible)
    chunks: list[Any] = [out]
    completed_chunk_bytes, topic_count = 0, 0
    topic: TopicKey | None = None
    for result in results:
        if result[0] != topic:
            if is_flexible and topic_count:
                out.append(0)
            topic = result[0]
            out += _pack_topic(topic, is_flexible) + _pack_length(partition_counts[topic_count], is_flexible)
            topic_count += 1
        region = result[6]
        region_bytes = len(region) if region is not None else 0
        out += _pack_partition(result, version) + _pack_length(region_bytes, is_flexible)
        if region_bytes:
            completed_chunk_bytes += len(out) + region_bytes
            chunks.append(region)
            out = bytearray()
            chunks.append(out)
        if is_flexible:
            out.append(0)
    if is_flexible:
        out += b"\0\0" if topic_count else b"\0"
    if not out:
        chunks.pop()
    pack_size_into(chunks[0], 0, completed_chunk_bytes + len(out) - SIZE_PREFIX_BYTES)
    return chunks


def _count_partitions_per_topic(results: list[FastFetchResult]) -> list[int]:
    counts: list[int] = []
    topic: TopicKey | None = None
    for result in results:
        if result[0] != topic:
            topic = result[0]
            counts.append(0)
        counts[-1] += 1
    return counts


def _pack_length(count: int, is_flexible: bool) -> bytes:
    return encode_uvarint(count + 1) if is_flexible else _INT32.pack(count)


def _pack_topic(topic: TopicKey, is_flexible: bool) -> bytes:
    if isinstance(topic, bytes):
        return topic
    name = topic.encode()
    return (encode_uvarint(len(name) + 1) if is_flexible else _INT16.pack(len(name))) + name


def _pack_partition(result: FastFetchResult, version: int) -> bytes:
    """Encode the partition fields that precede the records length."""
    _, partition_index, high_watermark, last_stable_offset, log_start_offset, aborted_transactions, _ = result
    if version >= FIRST_FLEXIBLE_VERSION:
        if not aborted_transactions:
            return _RESPONSE_PARTITION_V12.pack(
                partition_index,
                0,
                high_watermark,
                last_stable_offset,
                log_start_offset,
                0 if aborted_transactions is None else 1,
                -1,
            )
        packed = _RESPONSE_PARTITION_V5.pack(partition_index, 0, high_watermark, last_stable_offset, log_start_offset)
        packed += encode_uvarint(len(aborted_transactions) + 1)
        packed += b"".join(
            [_ABORTED_TRANSACTION_V12.pack(producer_id, offset, 0) for producer_id, offset in aborted_transactions]
        )
        return packed + _NO_PREFERRED_READ_REPLICA
    if version >= FIRST_VERSION_WITH_LOG_START:
        packed = _RESPONSE_PARTITION_V5.pack(partition_index, 0, high_watermark, last_stable_offset, log_start_offset)
    else:
        packed = _RESPONSE_PARTITION_V4.pack(partition_index, 0, high_watermark, last_stable_offset)
    packed += _INT32.pack(len(aborted_transactions) if aborted_transactions is not None else -1)
    if aborted_transactions:
        packed += b"".join(
            [_ABORTED_TRANSACTION.pack(producer_id, offset) for producer_id, offset in aborted_transactions]
        )
    return packed + _NO_PREFERRED_READ_REPLICA if version >= FIRST_VERSION_WITH_RACK_ID else packed
