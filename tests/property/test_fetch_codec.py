"""The specialised Fetch codec matches the declared codec on valid and malformed input."""

import struct
from typing import Any
from unittest.mock import MagicMock

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from odradek.protocol.api_keys import ApiKey
from odradek.protocol.codec.serde import decode, encode, encode_bytes
from odradek.protocol.errors import ProtocolError
from odradek.protocol.fast.fetch import (
    FetchResult,
    PartitionResult,
    collect_fetch_error_codes,
    decode_fetch_request,
    encode_fetch_response,
)
from odradek.protocol.headers import encode_response_header
from odradek.protocol.messages.fetch import (
    AbortedTransaction,
    EpochEndOffset,
    FetchableTopicResponse,
    FetchPartition,
    FetchRequest,
    FetchResponse,
    FetchTopic,
    ForgottenTopic,
    LeaderIdAndEpoch,
    NodeEndpoint,
    PartitionData,
    ReplicaState,
)
from odradek.storage.segment.region import MemoryRegion
from tests.support.runner.sweeps import sized

versions = st.integers(4, 18)
names = st.text(max_size=200)
ids = st.binary(min_size=16, max_size=16)
int32s = st.integers(-1, 2**31 - 1)
int64s = st.integers(-1, 2**63 - 1)
partitions = st.builds(
    FetchPartition,
    partition=int32s,
    current_leader_epoch=int32s,
    fetch_offset=int64s,
    last_fetched_epoch=int32s,
    log_start_offset=int64s,
    partition_max_bytes=int32s,
    replica_directory_id=st.just(bytes(16)) | ids,
)
requests = st.builds(
    FetchRequest,
    replica_id=int32s,
    cluster_id=st.none() | names,
    replica_state=st.builds(ReplicaState, replica_id=st.sampled_from([-1, 1])),
    max_wait_ms=int32s,
    min_bytes=int32s,
    max_bytes=int32s,
    isolation_level=st.sampled_from([0, 1]),
    session_id=int32s,
    session_epoch=int32s,
    topics=st.lists(
        st.builds(FetchTopic, topic=names, topic_id=ids, partitions=st.lists(partitions, max_size=200)), max_size=3
    ),
    forgotten_topics_data=st.lists(
        st.builds(ForgottenTopic, topic=names, topic_id=ids, partitions=st.lists(int32s, max_size=200)), max_size=3
    ),
    rack_id=names,
)


def request_fields(request: FetchRequest, version: int) -> tuple[Any, ...]:
    """Extract the fields of a decoded request that the broker uses."""
    uses_ids = version >= 13
    return (
        (request.max_wait_ms, request.min_bytes, request.max_bytes, request.isolation_level),
        (request.session_id, request.session_epoch),
        [
            (
                topic.topic_id if uses_ids else topic.topic,
                row.partition,
                row.current_leader_epoch,
                row.fetch_offset,
                row.last_fetched_epoch,
                row.partition_max_bytes,
            )
            for topic in request.topics
            for row in topic.partitions
        ],
        [
            (topic.topic_id if uses_ids else topic.topic, partition)
            for topic in request.forgotten_topics_data
            for partition in topic.partitions
        ],
    )


def specialised_fields(data: bytes, position: int, version: int) -> tuple[Any, ...]:
    request = decode_fetch_request(memoryview(data), position, version)
    rows = [
        (row.topic, row.index, row.current_leader_epoch, row.fetch_offset, row.last_fetched_epoch, row.max_bytes)
        for row in request.partitions
    ]
    limits = (request.max_wait_ms, request.min_bytes, request.max_bytes, request.isolation_level)
    return limits, (request.session_id, request.session_epoch), rows, request.forgotten


@given(versions, requests)
@settings(max_examples=sized(50, full=150))
def test_request_decoding_matches_codec(version: int, request: FetchRequest) -> None:
    data = b"head" + encode_bytes(request, version)
    assert specialised_fields(data, 4, version) == request_fields(decode(FetchRequest, version, data, 4), version)


@given(versions, requests, st.data())
@settings(max_examples=sized(50, full=200))
def test_corrupt_request_matches_codec(version: int, request: FetchRequest, data: Any) -> None:
    corrupt = bytearray(encode_bytes(request, version))
    change = data.draw(st.sampled_from(["byte", "cut", "append"]))
    if change == "byte":
        corrupt[data.draw(st.integers(0, len(corrupt) - 1))] = data.draw(st.integers(0, 255))
    elif change == "cut":
        del corrupt[data.draw(st.integers(0, len(corrupt) - 1)) :]
    else:
        corrupt += data.draw(st.binary(min_size=1, max_size=5))
    try:
        decoded = decode(FetchRequest, version, bytes(corrupt))
    except ProtocolError:
        with pytest.raises(ProtocolError):
            specialised_fields(bytes(corrupt), 0, version)
    else:
        assert specialised_fields(bytes(corrupt), 0, version) == request_fields(decoded, version)


error_codes = st.integers(-1, 130)
partition_responses = st.builds(
    PartitionData,
    partition_index=int32s,
    error_code=error_codes,
    high_watermark=int64s,
    last_stable_offset=int64s,
    log_start_offset=int64s,
    diverging_epoch=st.just(EpochEndOffset()) | st.builds(EpochEndOffset, epoch=int32s, end_offset=int64s),
    current_leader=st.just(LeaderIdAndEpoch()) | st.builds(LeaderIdAndEpoch, leader_id=int32s, leader_epoch=int32s),
    aborted_transactions=st.none()
    | st.lists(st.builds(AbortedTransaction, producer_id=int64s, first_offset=int64s), max_size=150),
    records=st.sampled_from([MemoryRegion(b"r" * size, 0) for size in (0, 1, 126, 127, 128, 20000)]),
)
responses = st.builds(
    FetchResponse,
    throttle_time_ms=int32s,
    error_code=error_codes,
    session_id=int32s,
    responses=st.lists(
        st.builds(
            FetchableTopicResponse,
            topic=names,
            topic_id=ids,
            partitions=st.lists(partition_responses, min_size=1, max_size=3),
        ),
        max_size=3,
        unique_by=(lambda topic: topic.topic, lambda topic: topic.topic_id),
    ),
    node_endpoints=st.lists(
        st.builds(NodeEndpoint, node_id=int32s, host=names, port=int32s, rack=st.none() | names), max_size=2
    ),
)


def to_result(topic: str | bytes, data: PartitionData) -> PartitionResult:
    result = PartitionResult(topic, data.partition_index)
    for name in ("error_code", "high_watermark", "last_stable_offset", "log_start_offset"):
        setattr(result, name, getattr(data, name))
    if data.diverging_epoch != EpochEndOffset():
        result.diverging_epoch = data.diverging_epoch
    if data.current_leader != LeaderIdAndEpoch():
        result.current_leader = data.current_leader
    if data.aborted_transactions is not None:
        result.aborted_transactions = [(txn.producer_id, txn.first_offset) for txn in data.aborted_transactions]
    result.region, result.size = data.records, len(data.records or b"")
    return result


@given(versions, st.integers(-(2**31), 2**31 - 1), responses)
@settings(max_examples=sized(50, full=150))
def test_response_encoding_matches_codec(version: int, correlation_id: int, message: FetchResponse) -> None:
    results = [
        to_result(topic.topic_id if version >= 13 else topic.topic, data)
        for topic in message.responses
        for data in topic.partitions
    ]
    response = FetchResult(results, message.session_id, message.error_code)
    response.throttle_time_ms, response.node_endpoints = message.throttle_time_ms, message.node_endpoints
    body = encode_response_header(ApiKey.FETCH, version, correlation_id) + join_buffers(encode(message, version))
    assert join_buffers(encode_fetch_response(response, version, correlation_id)) == struct.pack(">i", len(body)) + body
    codes = []
    collect_fetch_error_codes(response, codes)
    structs = [message, *(data for topic in message.responses for data in topic.partitions)]
    assert codes == [entry.error_code for entry in structs if entry.error_code]


def test_encoding_error_releases_regions() -> None:
    result = PartitionResult("t", 0)
    result.region, result.size = MagicMock(), 1
    with pytest.raises(struct.error):
        encode_fetch_response(FetchResult([result]), 12, 1 << 31)
    result.region.release.assert_called_once()


def join_buffers(buffers: list[Any]) -> bytes:
    return b"".join(buffer.data if isinstance(buffer, MemoryRegion) else buffer for buffer in buffers)


@pytest.mark.parametrize("position", [-4, -3, -2], ids=["topics", "forgotten_topics", "rack_id"])
def test_null_length_in_two_bytes_is_rejected(position: int) -> None:
    data = bytes(encode_bytes(FetchRequest(), 12))
    assert data[position] == 1
    data = data[:position] + b"\x80\x00" + data[position + 1 :]
    with pytest.raises(ProtocolError):
        decode(FetchRequest, 12, data)
    with pytest.raises(ProtocolError):
        specialised_fields(data, 0, 12)
