"""The broker's specialised codec for Fetch requests and responses, in all versions.

It uses one flat object per partition and omits the fields that the broker ignores. It accepts the same requests and
produces the same bytes as the codec declared in `protocol/messages/fetch.py`.
"""

from __future__ import annotations

from collections.abc import Iterator
from struct import Struct
from typing import Any, Final

from odradek.protocol.codec.primitives import UNLIMITED_ELEMENTS
from odradek.protocol.codec.serde import decode
from odradek.protocol.fast.lengths import encode_length, encode_string
from odradek.protocol.fast.reader import UUID_SIZE, Reader
from odradek.protocol.messages.fetch import EpochEndOffset, FetchRequest, LeaderIdAndEpoch, NodeEndpoint
from odradek.protocol.records.varint import encode_uvarint

TopicKey = str | bytes
"""A topic name, or a topic ID in v13 and later."""

FIRST_VERSION_WITH_LOG_START: Final = 5
FIRST_VERSION_WITH_SESSIONS: Final = 7
FIRST_VERSION_WITH_LEADER_EPOCH: Final = 9
FIRST_VERSION_WITH_RACK_ID: Final = 11  # also adds preferred_read_replica to the response
FIRST_FLEXIBLE_VERSION: Final = 12
FIRST_VERSION_WITH_TOPIC_IDS: Final = 13
FIRST_VERSION_WITHOUT_REPLICA_ID: Final = 15
FIRST_VERSION_WITH_NODE_ENDPOINTS: Final = 16

DEBUGGING_REPLICA_ID: Final = -2
"""Identifies a debugging tool in Fetch and ListOffsets. Kafka's DEBUGGING_REPLICA_ID."""

_pack_int32: Final = Struct(">i").pack
_pack_prefix_v4: Final = Struct(">ii").pack  # correlation id, throttle time
_pack_prefix_v7: Final = Struct(">iihi").pack  # adds error code and session id
_pack_prefix_v12: Final = Struct(">ixihi").pack  # "x" is an empty set of tagged fields
_pack_partition: Final = Struct(">ihqqq").pack
_pack_aborted_v4: Final = Struct(">qq").pack
_pack_aborted_v12: Final = Struct(">qqx").pack
_pack_diverging_epoch: Final = Struct(">iqx").pack
_pack_current_leader: Final = Struct(">iix").pack
_FIELDS_PER_JOIN: Final = 512  # `bytes.join` allocates 80 bytes per element
_NO_TAGS: Final = b"\0"
_NO_PREFERRED_READ_REPLICA: Final = b"\xff\xff\xff\xff"
# The fields after the offsets of an empty partition. A sessionless response may consist of thousands of these.
_NO_RECORDS: Final = b"\0" + _NO_PREFERRED_READ_REPLICA + b"\1" + _NO_TAGS
_NO_COMMITTED_RECORDS: Final = b"\1" + _NO_RECORDS[1:]  # aborted_transactions is empty instead of null


class PartitionParams:
    """One partition of a Fetch request, read from `reader`."""

    __slots__ = ("current_leader_epoch", "fetch_offset", "index", "last_fetched_epoch", "max_bytes", "topic")

    def __init__(self, topic: TopicKey, reader: Reader, version: int) -> None:
        self.topic = topic
        self.index = reader.int32()
        self.current_leader_epoch = reader.int32() if version >= FIRST_VERSION_WITH_LEADER_EPOCH else -1
        self.fetch_offset = reader.int64()
        self.last_fetched_epoch = reader.int32() if version >= FIRST_FLEXIBLE_VERSION else -1
        if version >= FIRST_VERSION_WITH_LOG_START:
            reader.position += 8  # a follower's log start offset
        self.max_bytes = reader.int32()


class FetchParams:
    """A Fetch request. The constructor reads the fields that precede the topics."""

    __slots__ = (
        "forgotten",
        "is_debugging",
        "is_from_follower",
        "isolation_level",
        "max_bytes",
        "max_wait_ms",
        "min_bytes",
        "partitions",
        "session_epoch",
        "session_id",
        "uses_topic_ids",
    )

    def __init__(self, reader: Reader, version: int) -> None:
        replica_id = reader.int32() if version < FIRST_VERSION_WITHOUT_REPLICA_ID else -1
        self.is_from_follower = replica_id >= 0
        self.is_debugging = replica_id == DEBUGGING_REPLICA_ID
        self.max_wait_ms = reader.int32()
        self.min_bytes = reader.int32()
        self.max_bytes = reader.int32()
        self.isolation_level = reader.int8()
        self.session_id = reader.int32() if version >= FIRST_VERSION_WITH_SESSIONS else 0
        self.session_epoch = reader.int32() if version >= FIRST_VERSION_WITH_SESSIONS else -1
        self.uses_topic_ids = version >= FIRST_VERSION_WITH_TOPIC_IDS
        self.partitions: list[PartitionParams] = []
        self.forgotten: list[tuple[TopicKey, int]] = []  # (topic, partition index)


class PartitionResult:
    """One partition of a Fetch response. The offsets are -1 if there is an error."""

    __slots__ = (
        "aborted_transactions",
        "current_leader",
        "diverging_epoch",
        "error_code",
        "high_watermark",
        "index",
        "last_stable_offset",
        "log_start_offset",
        "region",
        "size",
        "topic",
    )

    def __init__(self, topic: TopicKey, index: int) -> None:
        self.topic = topic
        self.index = index
        self.error_code = 0
        self.high_watermark = -1
        self.last_stable_offset = -1
        self.log_start_offset = -1
        self.aborted_transactions: list[tuple[int, int]] | None = None  # (producer ID, first offset)
        self.diverging_epoch: EpochEndOffset | None = None
        self.current_leader: LeaderIdAndEpoch | None = None
        self.region: Any = None  # locates the records in a segment; set if size is not 0
        self.size = 0

    def release(self) -> None:
        """Release the records, which will not be sent. Idempotent."""
        if self.size:
            self.region.release()


class FetchResult:
    """A Fetch response.

    Args:
        partitions: Consecutive results for the same topic share one topic entry.
        session_id: Fetch session ID, or 0 for none.
        error_code: The top-level error.
    """

    __slots__ = ("error_code", "node_endpoints", "partitions", "session_id", "throttle_time_ms")

    def __init__(self, partitions: list[PartitionResult], session_id: int = 0, error_code: int = 0) -> None:
        self.partitions = partitions
        self.session_id = session_id
        self.error_code = error_code
        self.throttle_time_ms = 0
        self.node_endpoints: list[NodeEndpoint] = []


def decode_fetch_request(
    frame: memoryview, position: int, version: int, max_elements: int = UNLIMITED_ELEMENTS
) -> FetchParams:
    """Decode a Fetch request body.

    Args:
        position: Position of the body in `frame`.
        max_elements: Limit on array elements and tagged fields.

    Returns:
        The request, which holds no reference to the frame.

    Raises:
        MessageTooLarge: The request exceeds the limit.
        ProtocolError: The request is malformed.
    """
    reader = Reader(frame, position, version >= FIRST_FLEXIBLE_VERSION, max_elements)
    request = FetchParams(reader, version)
    has_tags = False
    for _ in range(reader.array_length()):
        topic: TopicKey = reader.raw(UUID_SIZE) if request.uses_topic_ids else reader.string()
        for _ in range(reader.array_length()):
            request.partitions.append(PartitionParams(topic, reader, version))
            has_tags = reader.skip_tags() or has_tags
        reader.skip_tags()
    if version >= FIRST_VERSION_WITH_SESSIONS:
        for _ in range(reader.array_length()):
            topic = reader.raw(UUID_SIZE) if request.uses_topic_ids else reader.string()
            for _ in range(reader.array_length()):
                request.forgotten.append((topic, reader.int32()))
            reader.skip_tags()
    if version >= FIRST_VERSION_WITH_RACK_ID:
        reader.string()
    if reader.skip_tags() or has_tags:
        message = decode(FetchRequest, version, frame, position, max_elements)  # only replicas send tags
        if version >= FIRST_VERSION_WITHOUT_REPLICA_ID:
            request.is_from_follower = message.replica_state.replica_id >= 0
            request.is_debugging = message.replica_state.replica_id == DEBUGGING_REPLICA_ID
    return request


def collect_fetch_error_codes(response: FetchResult, codes: list[int]) -> None:
    """Append the non-zero error codes of `response` to `codes`."""
    if response.error_code:
        codes.append(response.error_code)
    codes += [result.error_code for result in response.partitions if result.error_code]


def iter_fetch_errors(response: FetchResult) -> Iterator[tuple[int, TopicKey]]:
    """Yield the code and the topic of each error in `response`. The top-level error has an empty topic name."""
    if response.error_code:
        yield response.error_code, ""
    for result in response.partitions:
        if result.error_code:
            yield result.error_code, result.topic


def encode_fetch_response(response: FetchResult, version: int, correlation_id: int) -> list[Any]:
    """Encode a Fetch response, including the size prefix and header.

    Args:
        response: The response. Its regions are released if encoding fails.

    Returns:
        Alternating buffers and regions, in wire order.
    """
    try:
        return _ResponseEncoder(version).write(response, correlation_id)
    except BaseException:
        for result in response.partitions:
            result.release()
        raise


class _ResponseEncoder:
    __slots__ = ("_chunks", "_fields", "_is_flexible", "_joined_count", "_version")

    def __init__(self, version: int) -> None:
        self._version = version
        self._is_flexible = version >= FIRST_FLEXIBLE_VERSION
        self._chunks: list[Any] = []
        self._fields: list[bytes] = []  # written since the last region
        self._joined_count = 0  # the leading elements of `_fields` that each hold many fields

    def write(self, response: FetchResult, correlation_id: int) -> list[Any]:
        fields, chunks = self._fields, self._chunks
        if self._version >= FIRST_VERSION_WITH_SESSIONS:
            pack = _pack_prefix_v12 if self._is_flexible else _pack_prefix_v7
            fields.append(pack(correlation_id, response.throttle_time_ms, response.error_code, response.session_id))
        else:
            fields.append(_pack_prefix_v4(correlation_id, response.throttle_time_ms))
        topics = _group_by_topic(response.partitions)
        fields.append(self._length(len(topics)))
        for results in topics:
            topic = results[0].topic
            fields.append(topic if isinstance(topic, bytes) else self._string(topic))
            fields.append(self._length(len(results)))
            for result in results:
                self._write_partition(result)
            if self._is_flexible:
                fields.append(_NO_TAGS)
        if response.node_endpoints and self._version >= FIRST_VERSION_WITH_NODE_ENDPOINTS:
            fields.append(_tagged_fields({0: self._node_endpoints(response.node_endpoints)}))
        elif self._is_flexible:
            fields.append(_NO_TAGS)
        chunks.append(b"".join(fields))
        size = 0
        for chunk in chunks:
            size += len(chunk)
        chunks[0] = _pack_int32(size) + chunks[0]
        return chunks

    def _write_partition(self, result: PartitionResult) -> None:
        fields, aborted = self._fields, result.aborted_transactions
        if len(fields) - self._joined_count > _FIELDS_PER_JOIN:
            fields[self._joined_count :] = [b"".join(fields[self._joined_count :])]
            self._joined_count += 1
        offsets: bytes = _pack_partition(
            result.index, result.error_code, result.high_watermark, result.last_stable_offset, result.log_start_offset
        )
        fields.append(offsets if self._version >= FIRST_VERSION_WITH_LOG_START else offsets[:-8])
        tags = _partition_tags(result.diverging_epoch, result.current_leader)
        if self._is_flexible and not result.size and not aborted and tags is _NO_TAGS:
            fields.append(_NO_RECORDS if aborted is None else _NO_COMMITTED_RECORDS)
            return
        fields.append(self._length(-1 if aborted is None else len(aborted)))
        if aborted:
            pack = _pack_aborted_v12 if self._is_flexible else _pack_aborted_v4
            fields += [pack(producer_id, first_offset) for producer_id, first_offset in aborted]
        if self._version >= FIRST_VERSION_WITH_RACK_ID:
            fields.append(_NO_PREFERRED_READ_REPLICA)
        fields.append(self._length(result.size))
        if result.size:
            self._chunks.append(b"".join(fields))
            self._chunks.append(result.region)
            fields.clear()
            self._joined_count = 0
        if self._is_flexible:
            fields.append(tags)

    def _length(self, length: int) -> bytes:
        return encode_length(length, self._is_flexible)

    def _string(self, value: str) -> bytes:
        return encode_string(value, self._is_flexible)

    def _node_endpoints(self, nodes: list[NodeEndpoint]) -> bytes:
        data = self._length(len(nodes))
        for node in nodes:
            rack = self._length(-1) if node.rack is None else self._string(node.rack)
            data += _pack_int32(node.node_id) + self._string(node.host) + _pack_int32(node.port) + rack + _NO_TAGS
        return data


def _group_by_topic(results: list[PartitionResult]) -> list[list[PartitionResult]]:
    groups: list[list[PartitionResult]] = []
    topic: object = None
    for result in results:
        if result.topic is not topic and result.topic != topic:
            topic = result.topic
            groups.append([])
        groups[-1].append(result)
    return groups


def _partition_tags(diverging_epoch: EpochEndOffset | None, leader: LeaderIdAndEpoch | None) -> bytes:
    if diverging_epoch is None and leader is None:
        return _NO_TAGS
    values = {}
    if diverging_epoch is not None:
        values[0] = _pack_diverging_epoch(diverging_epoch.epoch, diverging_epoch.end_offset)
    if leader is not None:
        values[1] = _pack_current_leader(leader.leader_id, leader.leader_epoch)
    return _tagged_fields(values)


def _tagged_fields(values: dict[int, bytes]) -> bytes:
    fields = [encode_uvarint(tag) + encode_uvarint(len(value)) + value for tag, value in values.items()]
    return encode_uvarint(len(fields)) + b"".join(fields)
