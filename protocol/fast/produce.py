"""Specialised codec for Produce. It accepts and produces the same bytes as `protocol/messages/produce.py`.

The response lists the same topics and partitions as the request, so one structure holds both: the decoder fills in the
request fields, and the handler fills in the results. A response with errors is encoded by the declared codec.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from struct import Struct
from typing import Any, Final

from odradek.protocol.api_keys import ApiKey
from odradek.protocol.codec.lazy import lazy_collection
from odradek.protocol.codec.primitives import UNLIMITED_ELEMENTS
from odradek.protocol.fast.lengths import encode_length, encode_string
from odradek.protocol.fast.reader import UUID_SIZE, Reader
from odradek.protocol.headers import encode_response_frame
from odradek.protocol.messages.produce import (
    NodeEndpoint,
    PartitionProduceResponse,
    ProduceRequest,
    ProduceResponse,
    TopicProduceResponse,
)

_FLEXIBLE_SINCE: Final = ProduceRequest.FLEXIBLE_SINCE
_LOG_START_OFFSET_SINCE: Final = 5
_RECORD_ERRORS_SINCE: Final = 8
_TOPIC_IDS_SINCE: Final = 13
_MAX_FAST_ELEMENTS: Final = 20_000

_pack_int32: Final = Struct(">i").pack
_pack_size_and_correlation_id: Final = Struct(">ii").pack
_pack_partition: Final = Struct(">i2xqqq").pack
"""Index, error code 0, base offset, log append time and log start offset."""
_NO_RECORD_ERRORS: Final = b"\x00\x00\x00\x00\xff\xff"
"""An empty record_errors array and a null error_message."""
_FLEXIBLE_NO_RECORD_ERRORS: Final = b"\x01\x00\x00"
"""The same in a flexible version, followed by no tagged fields."""


class ProduceTopic:
    """A topic of a Produce request, identified by `name` or, since v13, by `topic_id`."""

    __slots__ = ("batches", "name", "topic_id")

    def __init__(self, name: str, topic_id: bytes | None) -> None:
        self.name = name
        self.topic_id = topic_id
        self.batches: list[ProduceBatch] = []


class ProduceBatch:
    """The records for one partition, and the result of appending them.

    Attributes:
        topic_name: The topic's name, or "" if the request has only its id.
        topic_id: The topic's id, or None before v13.
        index: Partition index.
        records: A view of the request frame, or None if the field is null or has been processed.
        error: The partition's response if it failed. The other result fields are then ignored.
    """

    __slots__ = (
        "base_offset",
        "error",
        "index",
        "log_append_time_ms",
        "log_start_offset",
        "records",
        "topic_id",
        "topic_name",
    )

    def __init__(self, topic: ProduceTopic, index: int, records: memoryview | None) -> None:
        self.topic_name = topic.name
        self.topic_id = topic.topic_id
        self.index = index
        self.records = records
        self.base_offset = -1
        self.log_append_time_ms = -1
        self.log_start_offset = -1
        self.error: PartitionProduceResponse | None = None


class ProduceCall:
    """A Produce request and its response. `batches` lists the batches of all `topics` in request order."""

    __slots__ = ("acks", "batches", "node_endpoints", "throttle_time_ms", "timeout_ms", "topics", "transactional_id")

    def __init__(self, transactional_id: str | None, acks: int, timeout_ms: int) -> None:
        self.transactional_id = transactional_id
        self.acks = acks
        self.timeout_ms = timeout_ms
        self.topics: list[ProduceTopic] = []
        self.batches: list[ProduceBatch] = []
        self.throttle_time_ms = 0
        self.node_endpoints: list[NodeEndpoint] = []

    def errors(self) -> list[PartitionProduceResponse]:
        """Return the responses of the partitions that failed."""
        return [batch.error for batch in self.batches if batch.error is not None]


def decode_produce_request(
    frame: memoryview, position: int, version: int, max_elements: int = UNLIMITED_ELEMENTS
) -> ProduceCall:
    """Decode the body of a Produce request, ignoring any trailing bytes.

    Args:
        frame: The request without its size prefix.
        position: Position of the body.
        max_elements: Limit on array elements and tagged fields.

    Returns:
        The request, whose records are views of `frame`.

    Raises:
        MessageTooLarge: The request exceeds the limit.
        ProtocolError: The request is malformed.
    """
    reader = Reader(frame, position, version >= _FLEXIBLE_SINCE, max_elements)
    call = ProduceCall(reader.nullable_string(), reader.int16(), reader.int32())
    for _ in range(reader.array_length()):
        if version >= _TOPIC_IDS_SINCE:
            topic = ProduceTopic("", reader.raw(UUID_SIZE))
        else:
            topic = ProduceTopic(reader.string(), None)
        for _ in range(reader.array_length()):
            topic.batches.append(ProduceBatch(topic, reader.int32(), reader.records()))
            reader.skip_tags()
        reader.skip_tags()
        call.topics.append(topic)
        call.batches.extend(topic.batches)
    reader.skip_tags()
    return call


def encode_produce_response(call: ProduceCall, version: int, correlation_id: int) -> list[Any]:
    """Encode a Produce response.

    Args:
        call: The request, with its results filled in.

    Returns:
        The response's buffers, including the size prefix and header.
    """
    is_flexible = version >= _FLEXIBLE_SINCE
    no_tags = b"\x00" if is_flexible else b""
    parts = [no_tags, encode_length(len(call.topics), is_flexible)]
    for topic in call.topics:
        if topic.topic_id is not None:
            parts.append(topic.topic_id)
        else:
            parts.append(encode_string(topic.name, is_flexible))
        parts.append(encode_length(len(topic.batches), is_flexible))
        for batch in topic.batches:
            if batch.error is not None:
                return encode_response_frame(to_produce_response(call), ApiKey.PRODUCE, version, correlation_id)
            fields = _pack_partition(batch.index, batch.base_offset, batch.log_append_time_ms, batch.log_start_offset)
            parts.append(fields if version >= _LOG_START_OFFSET_SINCE else fields[:-8])
            if version >= _RECORD_ERRORS_SINCE:
                parts.append(_FLEXIBLE_NO_RECORD_ERRORS if is_flexible else _NO_RECORD_ERRORS)
        parts.append(no_tags)
    parts.append(_pack_int32(call.throttle_time_ms))
    parts.append(no_tags)
    body = b"".join(parts)
    return [_pack_size_and_correlation_id(4 + len(body), correlation_id) + body]


def collect_produce_error_codes(call: ProduceCall, codes: list[int]) -> None:
    """Append the error code of each failed partition of `call` to `codes`."""
    for error in call.errors():
        codes.append(error.error_code)


def iter_produce_errors(call: ProduceCall) -> Iterator[tuple[int, str | bytes]]:
    """Yield the error code and the topic name or id of each failed partition of `call`."""
    for batch in call.batches:
        if batch.error is not None:
            yield batch.error.error_code, batch.topic_id or batch.topic_name


def to_message_if_slow(call: ProduceCall) -> ProduceResponse | None:
    """Return the response to `call` as a message, unless `encode_produce_response` needs only a few milliseconds."""
    if len(call.topics) + len(call.batches) <= _MAX_FAST_ELEMENTS and not call.errors():
        return None
    return to_produce_response(call)


def to_produce_response(call: ProduceCall) -> ProduceResponse:
    """Convert a request's results for the declared codec."""
    responses: Any = lazy_collection(_to_topic_response, call.topics)
    return ProduceResponse(
        responses=responses, throttle_time_ms=call.throttle_time_ms, node_endpoints=call.node_endpoints
    )


def _to_topic_response(topic: ProduceTopic) -> TopicProduceResponse:
    partitions: Any = lazy_collection(_to_partition_response, topic.batches)
    return TopicProduceResponse(
        name=topic.name, topic_id=topic.topic_id or bytes(UUID_SIZE), partition_responses=partitions
    )


def _to_partition_response(batch: ProduceBatch) -> PartitionProduceResponse:
    if batch.error is not None:  # the batches of a rejected request share one error
        return batch.error if batch.error.index == batch.index else replace(batch.error, index=batch.index)
    return PartitionProduceResponse(
        index=batch.index,
        base_offset=batch.base_offset,
        log_append_time_ms=batch.log_append_time_ms,
        log_start_offset=batch.log_start_offset,
    )
