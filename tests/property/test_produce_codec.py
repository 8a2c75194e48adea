"""The specialised Produce codec agrees with the declared codec on valid and malformed input."""

from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from odradek.protocol.api_keys import ApiKey
from odradek.protocol.codec.serde import decode, encode_bytes
from odradek.protocol.errors import ProtocolError
from odradek.protocol.fast.produce import collect_produce_error_codes, decode_produce_request, encode_produce_response
from odradek.protocol.headers import encode_response_frame
from odradek.protocol.messages.produce import (
    PartitionProduceData,
    PartitionProduceResponse,
    ProduceRequest,
    ProduceResponse,
    TopicProduceData,
    TopicProduceResponse,
)

pytestmark = pytest.mark.parametrize("version", range(3, 14))

int32s = st.integers(-(2**31), 2**31 - 1)
int64s = st.integers(-1, 2**63 - 1)
names = st.text(max_size=20) | st.sampled_from([126, 127, 500, 32767]).map(lambda size: "n" * size)
batch_sizes = st.integers(0, 600) | st.sampled_from([126, 127, 16382, 16383, (1 << 21) - 2, (1 << 21) - 1])
partitions = st.builds(
    PartitionProduceData, index=int32s, records=st.none() | st.binary() | st.builds(bytes, batch_sizes)
)
topics = st.builds(
    TopicProduceData,
    name=names,
    topic_id=st.binary(min_size=16, max_size=16),
    partition_data=st.lists(partitions, max_size=4),
)
requests = st.builds(
    ProduceRequest,
    transactional_id=st.none() | names,
    acks=st.integers(-(2**15), 2**15 - 1),
    timeout_ms=int32s,
    topic_data=st.lists(topics, max_size=3),
)

HEADER = b"header"
REPLACEMENTS = [
    bytes.fromhex(text)
    for text in (
        *("", "00", "01", "02", "7f", "80", "ff", "fffe", "ffff", "7fffffff", "80000000", "fffffffe", "ffffffff"),
        *("8000", "8100", "8180808000", "ffffffff0f", "ffffffff1f", "818080808000"),  # padded and oversized varints
        *("01 05 01 aa", "02 01 00 02 00", "02 02 00 01 00", "02 01 00 01 00", "01 05 7f"),  # tagged fields
    )
]


def encode_sample(version: int, *records: bytes | None) -> bytes:
    data = [PartitionProduceData(index=index, records=batch) for index, batch in enumerate(records)]
    topic = TopicProduceData(name="tópic", topic_id=bytes(range(16)), partition_data=data)
    return encode_bytes(ProduceRequest(transactional_id="id", acks=-1, timeout_ms=9, topic_data=[topic] * 2), version)


def assert_decoders_agree(body: bytes, version: int) -> bool:
    """Assert that both codecs reject the body or decode the same fields, and return whether it is valid."""
    frame = memoryview(HEADER + body)
    try:
        request = decode(ProduceRequest, version, frame, len(HEADER))
    except ProtocolError:
        with pytest.raises(ProtocolError):
            decode_produce_request(frame, len(HEADER), version)
        return False
    call = decode_produce_request(frame, len(HEADER), version)
    assert (call.transactional_id, call.acks, call.timeout_ms) == (
        request.transactional_id,
        request.acks,
        request.timeout_ms,
    )
    assert call.batches == [batch for topic in call.topics for batch in topic.batches]
    for topic, expected in zip(call.topics, request.topic_data, strict=True):
        assert (topic.name, topic.topic_id) == (expected.name, expected.topic_id if version >= 13 else None)
        assert [(batch.topic_name, batch.topic_id, batch.index, batch.records) for batch in topic.batches] == [
            (topic.name, topic.topic_id, data.index, data.records) for data in expected.partition_data
        ]
    assert all(batch.records is None or batch.records.obj is frame.obj for batch in call.batches), "records were copied"
    return True


@given(message=requests)
@settings(max_examples=15)
def test_valid_request(version: int, message: ProduceRequest) -> None:
    assert assert_decoders_agree(encode_bytes(message, version), version)


def test_many_partitions(version: int) -> None:
    for count in (126, 127, 128, 300):
        assert assert_decoders_agree(encode_sample(version, *map(bytes, range(count))), version)


def test_fields_at_every_alignment_to_the_read_window(version: int) -> None:
    for size in range(500):
        assert assert_decoders_agree(encode_sample(version, bytes(size), b"next"), version)


def test_truncation_and_corruption_at_every_position(version: int) -> None:
    body = encode_sample(version, b"abc", None)
    for position in range(len(body)):
        assert not assert_decoders_agree(body[:position], version)
        for replacement in REPLACEMENTS:
            for removed in {0, 1, len(replacement)}:
                assert_decoders_agree(body[:position] + replacement + body[position + removed :], version)


@given(noise=st.binary(max_size=200), kept=st.integers(0, 100), padding=st.sampled_from([0, 70_000]))
@settings(max_examples=30)
def test_random_suffix(version: int, noise: bytes, kept: int, padding: int) -> None:
    assert_decoders_agree(encode_sample(version, b"abc")[:kept] + noise + bytes(padding), version)


@given(message=requests, correlation_id=int32s, throttle_ms=int32s, may_fail=st.booleans(), data=st.data())
@settings(max_examples=15)
def test_response(
    version: int, message: ProduceRequest, correlation_id: int, throttle_ms: int, may_fail: bool, data: Any
) -> None:
    call = decode_produce_request(memoryview(encode_bytes(message, version)), 0, version)
    call.throttle_time_ms = throttle_ms
    expected = ProduceResponse(responses=[], throttle_time_ms=throttle_ms)
    expected_codes = []
    for topic, sent in zip(call.topics, message.topic_data, strict=True):
        results = [PartitionProduceResponse(index=batch.index) for batch in topic.batches]
        for batch, result in zip(topic.batches, results, strict=True):
            batch.base_offset = result.base_offset = data.draw(int64s)
            batch.log_append_time_ms = result.log_append_time_ms = data.draw(int64s)
            batch.log_start_offset = result.log_start_offset = data.draw(int64s)
            if may_fail and data.draw(st.booleans()):
                result.error_code, result.error_message, result.base_offset = (
                    data.draw(st.integers(1, 100)),
                    "failed",
                    -1,
                )
                batch.error = result
                expected_codes.append(result.error_code)
        expected.responses.append(
            TopicProduceResponse(name=sent.name, topic_id=sent.topic_id, partition_responses=results)
        )
    encoded = b"".join(encode_produce_response(call, version, correlation_id))
    assert encoded == b"".join(encode_response_frame(expected, ApiKey.PRODUCE, version, correlation_id))
    codes: list[int] = []
    collect_produce_error_codes(call, codes)
    assert codes == expected_codes
