"""The Produce fast path either matches the general codec or falls back to it."""

import struct
from typing import Any

from hypothesis import given, settings
from hypothesis import strategies as st

from odradek.protocol.api_keys import ApiKey
from odradek.protocol.codec.serde import decode, encode_bytes
from odradek.protocol.fast.produce import FastProduceRequest, decode_produce_request, encode_produce_response
from odradek.protocol.headers import decode_request_header, encode_request_header, encode_response_header
from odradek.protocol.messages.produce import (
    PartitionProduceData,
    PartitionProduceResponse,
    ProduceRequest,
    ProduceResponse,
    TopicProduceData,
    TopicProduceResponse,
)
from odradek.protocol.records.batch import HEADER_SIZE

versions = st.integers(3, 13)
names = st.text(max_size=20)
ids = st.binary(min_size=16, max_size=16)
batch_sizes = st.one_of(
    st.integers(HEADER_SIZE, 300),
    st.sampled_from([126, 127, 128, 129, 16382, 16383, 16384, 16385, (1 << 21) - 2, (1 << 21) - 1, 1 << 21]),
)
typical_sizes = st.integers(HEADER_SIZE, 200)
indexes = st.integers(-(2**31), 2**31 - 1)
int64s = st.integers(-1, 2**63 - 1)


def topic_lists(sizes: st.SearchStrategy[int], max_partitions: int = 4) -> st.SearchStrategy[list[TopicProduceData]]:
    """Topics with a few partitions each."""
    partition = st.builds(PartitionProduceData, index=indexes, records=st.builds(bytes, sizes))
    partitions = st.lists(partition, min_size=1, max_size=max_partitions)
    topic = st.builds(TopicProduceData, name=names, topic_id=ids, partition_data=partitions)
    return st.lists(topic, min_size=1, max_size=3)


def build_request(topics: list[TopicProduceData], acks: int = 1, transactional_id: str | None = None) -> ProduceRequest:
    return ProduceRequest(transactional_id=transactional_id, acks=acks, timeout_ms=1000, topic_data=topics)


def build_frame(
    version: int, request: ProduceRequest, client_id: str = "client", correlation_id: int = 99
) -> bytearray:
    header = encode_request_header(ApiKey.PRODUCE, version, correlation_id, client_id)
    return bytearray(header + encode_bytes(request, version))


def assert_matches_codec(parsed: FastProduceRequest, frame: bytes | bytearray) -> None:
    """Assert that the general codec accepts the frame and decodes the same fields."""
    version, correlation_id, client_id, acks, topics = parsed
    header = decode_request_header(memoryview(frame))
    assert header[:4] == (ApiKey.PRODUCE, version, correlation_id, client_id)
    request = decode(ProduceRequest, version, frame, header.body_position)
    assert (request.acks, request.transactional_id) == (acks, None)
    assert len(request.topic_data) == len(topics)
    for topic, (name, topic_id, _, batches) in zip(request.topic_data, topics, strict=True):
        assert (topic.name, topic.topic_id) == (name, topic_id)
        assert [(data.index, bytes(data.records or b"")) for data in topic.partition_data] == [
            (index, bytes(records)) for index, records in batches
        ]


@given(versions, names, topic_lists(batch_sizes), st.integers(-(2**15), 2**15 - 1), st.integers(-(2**31), 2**31 - 1))
@settings(max_examples=100)
def test_typical_request_matches_codec(
    version: int, client_id: str, topics: list[TopicProduceData], acks: int, correlation_id: int
) -> None:
    frame = build_frame(version, build_request(topics, acks), client_id, correlation_id)
    parsed = decode_produce_request(memoryview(frame))
    assert parsed is not None
    assert_matches_codec(parsed, frame)


@given(versions, st.sampled_from([1, 126, 127, 128, 129, 300]))
@settings(max_examples=40)
def test_many_partitions_are_read(version: int, count: int) -> None:
    data = [PartitionProduceData(index=index, records=bytes(HEADER_SIZE)) for index in range(count)]
    frame = build_frame(version, build_request([TopicProduceData(name="topic", partition_data=data)]))
    parsed = decode_produce_request(memoryview(frame))
    assert parsed is not None
    assert_matches_codec(parsed, frame)


@given(versions, topic_lists(st.integers(0, 80)), st.one_of(st.none(), names))
@settings(max_examples=100)
def test_transactional_requests_and_undersized_batches_fall_back(
    version: int, topics: list[TopicProduceData], transactional_id: str | None
) -> None:
    frame = build_frame(version, build_request(topics, transactional_id=transactional_id))
    sizes = [len(data.records or b"") for topic in topics for data in topic.partition_data]
    is_eligible = transactional_id is None and min(sizes) >= HEADER_SIZE
    assert (decode_produce_request(memoryview(frame)) is not None) == is_eligible


@given(versions, topic_lists(typical_sizes), st.data())
@settings(max_examples=300)
def test_mutated_frame_matches_codec_or_falls_back(version: int, topics: list[TopicProduceData], data: Any) -> None:
    frame = build_frame(version, build_request(topics))
    change = data.draw(st.sampled_from(["byte", "byte", "byte", "cut", "append", "insert"]))
    position = data.draw(st.integers(0, len(frame) - 1))
    if change == "byte":
        # Favour the first bytes, which hold the fields before the records.
        position = data.draw(
            st.one_of(st.integers(0, min(len(frame), 90) - 1), st.just(position), st.just(len(frame) - 1))
        )
        frame[position] = data.draw(st.one_of(st.integers(0, 255), st.sampled_from([0, 1, 0x7F, 0x80, 0xFF])))
    elif change == "cut":
        del frame[position:]
    elif change == "append":
        frame += data.draw(st.binary(min_size=1, max_size=5))
    else:
        frame[position:position] = data.draw(st.binary(min_size=1, max_size=3))
    parsed = decode_produce_request(memoryview(frame))
    if parsed is not None:
        assert_matches_codec(parsed, frame)


@given(st.binary(max_size=200), versions, st.integers(0, 60))
@settings(max_examples=200)
def test_random_bytes_match_codec_or_fall_back(noise: bytes, version: int, kept: int) -> None:
    data = [PartitionProduceData(index=3, records=bytes(HEADER_SIZE))]
    frame = build_frame(version, build_request([TopicProduceData(name="topic", partition_data=data)]))[:kept] + noise
    parsed = decode_produce_request(memoryview(frame))
    if parsed is not None:
        assert_matches_codec(parsed, frame)


@given(versions, topic_lists(typical_sizes, max_partitions=6), st.integers(-(2**31), 2**31 - 1), st.data())
@settings(max_examples=100)
def test_response_encoding_matches_codec(
    version: int, topics: list[TopicProduceData], correlation_id: int, data: Any
) -> None:
    parsed = decode_produce_request(memoryview(build_frame(version, build_request(topics))))
    assert parsed is not None
    count = sum(len(topic.partition_data) for topic in topics)
    result_strategy = st.lists(st.tuples(int64s, int64s, int64s), min_size=count, max_size=count)
    results = [(base, base, append_time, start, False) for base, append_time, start in data.draw(result_strategy)]
    result_iter = iter(results)
    responses = []
    for topic in topics:
        partition_responses = []
        for partition in topic.partition_data:
            base_offset, _, append_time, log_start, _ = next(result_iter)
            partition_responses.append(
                PartitionProduceResponse(
                    index=partition.index,
                    base_offset=base_offset,
                    log_append_time_ms=append_time,
                    log_start_offset=log_start,
                )
            )
        responses.append(
            TopicProduceResponse(name=topic.name, topic_id=topic.topic_id, partition_responses=partition_responses)
        )
    body = encode_bytes(ProduceResponse(responses=responses), version)
    body = encode_response_header(ApiKey.PRODUCE, version, correlation_id) + body
    assert encode_produce_response(version, correlation_id, parsed[4], results) == struct.pack(">i", len(body)) + body
