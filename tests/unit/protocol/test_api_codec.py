"""Response frames are encoded in bounded steps, and records do not count towards the limits of a request."""

from typing import Any

import pytest

from odradek.protocol.api_codec import ApiCodec
from odradek.protocol.api_keys import ApiKey
from odradek.protocol.codec.interpreter import encode_interpreted
from odradek.protocol.codec.lazy import lazy_map
from odradek.protocol.codec.serde import encode_bytes
from odradek.protocol.codec.writer import STEP_BYTES
from odradek.protocol.errors import MessageTooLarge
from odradek.protocol.headers import encode_response_frame
from odradek.protocol.messages.fetch import FetchableTopicResponse, FetchResponse, PartitionData
from odradek.protocol.messages.offset_fetch import (
    OffsetFetchResponse,
    OffsetFetchResponsePartition,
    OffsetFetchResponseTopic,
)
from odradek.protocol.messages.produce import PartitionProduceData, ProduceRequest, TopicProduceData
from odradek.storage.segment.region import MemoryRegion


def lazy(items: list[Any]) -> Any:
    return lazy_map(lambda item: item, items)


def offsets(count: int, outer: Any = list, inner: Any = list) -> OffsetFetchResponse:
    rows = [OffsetFetchResponsePartition(index, metadata="m" * 3000, error_code=3) for index in range(count)]
    topics = [OffsetFetchResponseTopic(f"t{index}", inner(rows)) for index in range(count)]
    return OffsetFetchResponse(topics=outer(topics), error_code=16)


def test_ordinary_response_needs_no_steps() -> None:
    assert ApiCodec(ApiKey.OFFSET_FETCH, 7).encode_response(offsets(2), 1, {}).is_complete


@pytest.mark.parametrize("version", [5, 7])
@pytest.mark.parametrize("outer", [list, tuple, lazy])
@pytest.mark.parametrize("inner", [list, lazy])
def test_large_response_grows_in_bounded_steps(version: int, outer: Any, inner: Any) -> None:
    errors: dict[int, int] = {}
    writer = ApiCodec(ApiKey.OFFSET_FETCH, version).encode_response(offsets(12, outer, inner), 9, errors)
    size = 0
    while not writer.is_complete:
        assert writer.size - size < 2 * STEP_BYTES
        size = writer.size
        writer.step()
    assert 0 <= len(writer.buffers[0]) - size < STEP_BYTES
    body = encode_interpreted(offsets(12), version)
    assert writer.buffers == encode_response_frame(body, ApiKey.OFFSET_FETCH, version, 9)
    assert errors == {3: 144, 16: 1}


def test_discarded_response_counts_all_errors() -> None:
    errors: dict[int, int] = {}
    writer = ApiCodec(ApiKey.OFFSET_FETCH, 7).encode_response(offsets(12), 9, errors)
    writer.discard()
    assert errors == {3: 144, 16: 1}
    assert writer.size < STEP_BYTES


def test_response_with_regions_is_encoded_in_one_step() -> None:
    region = MemoryRegion(b"abc", 0)
    partitions = [*map(PartitionData, range(2000)), PartitionData(records=region)]
    response = FetchResponse(responses=[FetchableTopicResponse(partitions=partitions)])
    head, records, tail = ApiCodec(ApiKey.FETCH, 12).encode_response(response, 1, {}).buffers
    assert records is region
    assert int.from_bytes(head[:4]) == len(head[4:]) + len(region) + len(tail)


def test_long_strings_count_as_elements_but_records_do_not() -> None:
    def decode(name: str) -> ProduceRequest:
        topic = TopicProduceData(name, partition_data=[PartitionProduceData(records=bytes(10_000))])
        return ApiCodec(ApiKey.PRODUCE, 9).request_decoder.decode(
            memoryview(encode_bytes(ProduceRequest(topic_data=[topic]), 9)), 0, 2
        )

    assert len(decode("t" * 249).topic_data[0].partition_data[0].records) == 10_000
    with pytest.raises(MessageTooLarge):
        decode("t" * 256)
