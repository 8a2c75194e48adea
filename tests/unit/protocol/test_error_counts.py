"""Extraction of error codes from responses."""

from __future__ import annotations

from collections import Counter

from odradek.protocol.api_codec import ApiCodec
from odradek.protocol.api_keys import ApiKey
from odradek.protocol.codec.lazy import ConstantArray
from odradek.protocol.codec.schema import field_specs
from odradek.protocol.codec.serde import encode_bytes, encode_incrementally
from odradek.protocol.codec.writer import MAX_ERROR_SAMPLES
from odradek.protocol.messages import RESPONSES
from odradek.protocol.messages.metadata import MetadataResponse, MetadataResponsePartition, MetadataResponseTopic
from odradek.protocol.messages.offset_commit import (
    OffsetCommitResponse,
    OffsetCommitResponsePartition,
    OffsetCommitResponseTopic,
)
from odradek.protocol.messages.offset_fetch import (
    OffsetFetchResponse,
    OffsetFetchResponseGroup,
    OffsetFetchResponsePartitions,
    OffsetFetchResponseTopics,
)


def collect_errors(response: object) -> list[int]:
    counts, out = Counter(), bytearray()
    list(encode_incrementally(response, response.MAX_VERSION, out, counts))
    assert out == encode_bytes(response, response.MAX_VERSION)
    return list(counts.elements())


def test_nested_non_zero_codes_are_collected() -> None:
    topic = MetadataResponseTopic(
        error_code=3,
        name="t",
        partitions=[MetadataResponsePartition(error_code=code) for code in (0, 5, 5)],
    )
    assert collect_errors(MetadataResponse(topics=[topic, MetadataResponseTopic(name="u")])) == [3, 5, 5]
    rows = [OffsetCommitResponsePartition(partition_index=index, error_code=25 * index) for index in range(3)]
    assert collect_errors(OffsetCommitResponse(topics=[OffsetCommitResponseTopic(name="t", partitions=rows)])) == [
        25,
        50,
    ]


def test_collector_compiles_for_every_response_type() -> None:
    for response_type in (RESPONSES[key] for key in RESPONSES):
        response = response_type()
        assert collect_errors(response) == []
        if "error_code" in field_specs(response_type):
            response.error_code = 42
            assert collect_errors(response) == [42], response_type


def test_samples_name_topic_and_group_and_are_bounded() -> None:
    partitions = [OffsetFetchResponsePartitions(error_code=3)] * 2
    topics = [OffsetFetchResponseTopics(name=f"t{index}", partitions=partitions) for index in range(100)]
    groups = [
        OffsetFetchResponseGroup(group_id="a", error_code=30),
        OffsetFetchResponseGroup(group_id="b", topics=topics),
    ]
    samples = ApiCodec(ApiKey.OFFSET_FETCH, 8).encode_response(OffsetFetchResponse(groups=groups), 1, {}).error_samples
    assert list(samples) == [(30, "", "a"), *((3, f"t{index}", "b") for index in range(MAX_ERROR_SAMPLES - 1))]


def test_constant_array_is_encoded_once_per_version() -> None:
    partitions = [MetadataResponsePartition(partition_index=index, replica_nodes=[1]) for index in range(5)]
    plain, constant = (
        MetadataResponse(topics=[MetadataResponseTopic(name="t", partitions=array)])
        for array in (partitions, ConstantArray(partitions))
    )
    for version in (12, 12, 4, 4, 12):
        assert encode_bytes(constant, version) == encode_bytes(plain, version)
    expected = encode_bytes(plain, 12)
    partitions[0].leader_id = 7
    assert encode_bytes(constant, 12) == expected != encode_bytes(plain, 12)
