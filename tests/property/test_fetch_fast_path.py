"""The Fetch fast path either matches the general codec or falls back to it."""

import struct
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from odradek.protocol.api_keys import ApiKey
from odradek.protocol.codec.serde import decode, encode, encode_bytes
from odradek.protocol.errors import ProtocolError
from odradek.protocol.fast.fetch import FastFetchResult, decode_fetch_request, encode_fetch_response
from odradek.protocol.headers import encode_response_header
from odradek.protocol.messages.fetch import (
    AbortedTransaction,
    FetchableTopicResponse,
    FetchPartition,
    FetchRequest,
    FetchResponse,
    FetchTopic,
    ForgottenTopic,
    PartitionData,
)
from odradek.storage.segment.region import MemoryRegion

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
)
requests = st.builds(
    FetchRequest,
    replica_id=st.just(-1),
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
                [
                    (
                        fetch_partition.partition,
                        fetch_partition.current_leader_epoch,
                        fetch_partition.fetch_offset,
                        fetch_partition.last_fetched_epoch,
                        fetch_partition.partition_max_bytes,
                    )
                    for fetch_partition in topic.partitions
                ],
            )
            for topic in request.topics
        ],
        [
            (topic.topic_id if uses_ids else topic.topic, partition)
            for topic in request.forgotten_topics_data
            for partition in topic.partitions
        ],
    )


def fast_path_fields(data: bytes, position: int, version: int) -> tuple[Any, ...] | None:
    request = decode_fetch_request(data, position, version)
    if request is None:
        return None
    limits = (request.max_wait_ms, request.min_bytes, request.max_bytes, request.isolation_level)
    return limits, (request.session_id, request.session_epoch), request.topics, request.forgotten


@given(versions, requests)
@settings(max_examples=150)
def test_request_decoding_matches_codec(version: int, request: FetchRequest) -> None:
    data = b"head" + encode_bytes(request, version)
    assert fast_path_fields(data, 4, version) == request_fields(decode(FetchRequest, version, data, 4), version)


@given(versions, requests, st.data())
@settings(max_examples=200)
def test_corrupt_request_matches_codec_or_falls_back(version: int, request: FetchRequest, data: Any) -> None:
    corrupt = bytearray(encode_bytes(request, version))
    change = data.draw(st.sampled_from(["byte", "cut", "append"]))
    if change == "byte":
        corrupt[data.draw(st.integers(0, len(corrupt) - 1))] = data.draw(st.integers(0, 255))
    elif change == "cut":
        del corrupt[data.draw(st.integers(0, len(corrupt) - 1)) :]
    else:
        corrupt += data.draw(st.binary(min_size=1, max_size=5))
    fast_fields = fast_path_fields(bytes(corrupt), 0, version)
    if fast_fields is None:
        return
    try:
        decoded = decode(FetchRequest, version, bytes(corrupt))
    except ProtocolError as error:
        raise AssertionError("the fast path accepted a request that the codec rejects") from error
    assert fast_fields == request_fields(decoded, version)


partition_results = st.lists(
    st.tuples(
        st.integers(0, 2),
        int32s,
        int64s,
        int64s,
        int64s,
        st.none() | st.lists(st.tuples(int64s, int64s), max_size=150),
        st.none() | st.sampled_from([1, 126, 127, 128, 20000]),
    ),
    max_size=6,
)


@given(versions, st.integers(-(2**31), 2**31 - 1), int32s, partition_results, st.lists(names, min_size=3, max_size=3))
@settings(max_examples=150)
def test_response_encoding_matches_codec(
    version: int, correlation_id: int, session_id: int, rows: list[Any], topic_names: list[str]
) -> None:
    topics: list[FetchableTopicResponse] = []
    results: list[FastFetchResult] = []
    last = None
    for topic_index, index, high_watermark, stable, start, aborted, size in rows:
        topic_id = bytes([topic_index]) * 16
        key: str | bytes = topic_id if version >= 13 else topic_names[topic_index]
        records = MemoryRegion(b"r" * size, 0) if size is not None else None
        results.append((key, index, high_watermark, stable, start, aborted, records))
        if key != last:
            last = key
            topics.append(FetchableTopicResponse(topic=topic_names[topic_index], topic_id=topic_id, partitions=[]))
        topics[-1].partitions.append(
            PartitionData(
                partition_index=index,
                error_code=0,
                high_watermark=high_watermark,
                last_stable_offset=stable,
                log_start_offset=start,
                aborted_transactions=None
                if aborted is None
                else [
                    AbortedTransaction(producer_id=producer_id, first_offset=offset) for producer_id, offset in aborted
                ],
                preferred_read_replica=-1,
                records=records if records is not None else b"",
            )
        )
    body = encode_response_header(ApiKey.FETCH, version, correlation_id) + join_buffers(
        encode(FetchResponse(session_id=session_id, responses=topics), version)
    )
    assert (
        join_buffers(encode_fetch_response(version, correlation_id, session_id, results))
        == struct.pack(">i", len(body)) + body
    )


def join_buffers(buffers: list[Any]) -> bytes:
    return b"".join(buffer.data if isinstance(buffer, MemoryRegion) else buffer for buffer in buffers)


@pytest.mark.parametrize("position", [-4, -3, -2], ids=["topics", "forgotten_topics", "rack_id"])
def test_null_length_in_two_bytes_falls_back(position: int) -> None:
    data = bytes(encode_bytes(FetchRequest(), 12))
    assert data[position] == 1
    data = data[:position] + b"\x80\x00" + data[position + 1 :]
    with pytest.raises(ProtocolError):
        decode(FetchRequest, 12, data)
    assert decode_fetch_request(data, 0, 12) is None
