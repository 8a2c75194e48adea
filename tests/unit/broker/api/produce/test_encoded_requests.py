"""Tests for encoded Produce requests that the dispatcher completes without suspending."""

from __future__ import annotations

import struct
from collections.abc import AsyncIterator
from itertools import groupby
from pathlib import Path
from typing import Any

import pytest

from odradek.broker.api.dispatcher import RequestDispatcher
from odradek.broker.api.leader_hints import LeaderHints
from odradek.broker.api.produce.handler import ProduceApi
from odradek.broker.api.routes import build_handler_table
from odradek.broker.network.route import CloseConnection, RequestContext, Route
from odradek.broker.quota.clients import ClientQuotas
from odradek.broker.quota.rates import QuotaWindows
from odradek.broker.runtime.executors import Executors
from odradek.broker.runtime.instruments import BrokerStats
from odradek.config.views import LogConfig
from odradek.protocol.api_keys import ApiKey
from odradek.protocol.codec.serde import decode, encode_bytes
from odradek.protocol.errors import ErrorCode
from odradek.protocol.headers import encode_request_header, encode_response_header
from odradek.protocol.messages.produce import (
    PartitionProduceData,
    PartitionProduceResponse,
    ProduceRequest,
    ProduceResponse,
    TopicProduceData,
)
from odradek.protocol.records.batch import LOG_APPEND_TIME_BIT, parse_header, patch_timestamps
from odradek.protocol.records.builder import build_batch
from odradek.protocol.records.compression import CompressionType
from tests.support.harnesses.clocks import NOW_MS
from tests.support.harnesses.partition_host import LISTENER, NODE_ID, OTHER_ID, PartitionHost, topic_id_for
from tests.support.harnesses.transaction_verifier import ScriptedVerifier
from tests.support.runner.waiting import run_in_thread

CLIENT = "test"


class FakeConnection:
    """Passes encoded requests to a dispatcher backed by real partitions."""

    def __init__(self, hosted: PartitionHost) -> None:
        self.hosted = hosted
        self.stats = BrokerStats()
        self.quotas = ClientQuotas(QuotaWindows(), QuotaWindows(), lambda: 0)
        self.pools = Executors()
        verifier = ScriptedVerifier(hosted.manager)
        leaders, internal = LeaderHints(hosted.image), frozenset({"__internal"})
        self.api = ProduceApi(hosted.manager, hosted.image, leaders, self.pools, verifier, internal, hosted.clock)
        (route,) = build_handler_table([self.api]).values()
        routes = {
            ApiKey.PRODUCE: route,
            ApiKey.API_VERSIONS: Route(ApiKey.API_VERSIONS, 0, 4, self.api.produce, ()),
        }
        self.dispatcher = RequestDispatcher(routes, self.stats, self.quotas, lambda: 0, run_in_thread)
        self.context = RequestContext(1, LISTENER, "127.0.0.1")
        self.context.time_slice_end_ns = hosted.clock.monotonic_ns() + 1
        self.mutes: list[int] = []
        self.throttle_ms = 0  # from the last response
        self.correlation_id = 0

    def execute(self, *batches: tuple[str, int, bytes], version: int = 9, acks: int = 1) -> bytes:
        """Send batches in one request, grouped by topic, and return the response bytes."""
        self.correlation_id += 1
        topics = [
            TopicProduceData(
                name=name,
                topic_id=topic_id_for(name),
                partition_data=[PartitionProduceData(index=index, records=batch) for _, index, batch in topic_batches],
            )
            for name, topic_batches in groupby(batches, lambda batch: batch[0])
        ]
        request = ProduceRequest(acks=acks, timeout_ms=100, topic_data=topics)
        header = encode_request_header(ApiKey.PRODUCE, version, self.correlation_id, CLIENT)
        frame = bytearray(header + encode_bytes(request, version))
        buffers = self.dispatcher.execute(memoryview(frame), self.context)
        assert isinstance(buffers, list), "the handler suspended"
        if self.context.throttle_ms:
            self.mutes.append(self.context.throttle_ms)
        return b"".join(buffers)

    def send_all(
        self, *batches: tuple[str, int, bytes], version: int = 9, acks: int = 1
    ) -> list[PartitionProduceResponse]:
        """Send batches in one request and strictly decode the response."""
        result = self.execute(*batches, version=version, acks=acks)
        prefix = encode_response_header(ApiKey.PRODUCE, version, self.correlation_id)
        assert result[: 4 + len(prefix)] == struct.pack(">i", len(result) - 4) + prefix
        response = decode(ProduceResponse, version, result, 4 + len(prefix))
        assert encode_bytes(response, version) == result[4 + len(prefix) :]
        self.throttle_ms = response.throttle_time_ms
        return [partition for topic in response.responses for partition in topic.partition_responses]

    def send(
        self, batch: bytes, *, topic: str = "t", index: int = 0, version: int = 9, acks: int = 1
    ) -> PartitionProduceResponse:
        """Send one batch."""
        (partition,) = self.send_all((topic, index, batch), version=version, acks=acks)
        return partition


def single_record_batch(value: bytes = b"v", **options: Any) -> bytes:
    return bytes(build_batch([(b"k", value)], timestamp=NOW_MS, **options))


@pytest.fixture
async def connection(tmp_path: Path) -> AsyncIterator[FakeConnection]:
    hosted = PartitionHost(tmp_path)
    hosted.create("t", 3)
    connection = FakeConnection(hosted)
    yield connection
    connection.pools.close()


@pytest.mark.parametrize("version", range(3, 14))
def test_batches_are_appended_in_order_across_partitions(connection: FakeConnection, version: int) -> None:
    connection.hosted.create("u")
    for i in range(3):
        results = connection.send_all(
            *(("t", index, single_record_batch(b"%d" % i)) for index in (2, 0, 1)),
            ("u", 0, single_record_batch()),
            version=version,
        )
        assert [(a.index, a.error_code, a.base_offset) for a in results] == [(index, 0, i) for index in (2, 0, 1, 0)]
        assert {(a.log_append_time_ms, a.log_start_offset) for a in results} == {(-1, 0 if version >= 5 else -1)}
    assert connection.stats.for_api("produce").received_bytes > 0
    assert sum(connection.stats.for_api("produce").latency.counts) == 3


def test_two_batches_for_one_partition_get_offsets_in_their_order(connection: FakeConnection) -> None:
    results = connection.send_all(
        ("t", 0, single_record_batch()), ("t", 1, single_record_batch()), ("t", 0, single_record_batch())
    )
    assert [result.base_offset for result in results] == [0, 0, 1]


@pytest.mark.parametrize("version", [3, 9, 13])
def test_rejected_batch_does_not_affect_other_batches(connection: FakeConnection, version: int) -> None:
    corrupt = bytearray(single_record_batch())
    corrupt[-1] ^= 1
    results = connection.send_all(
        ("t", 0, single_record_batch()), ("t", 1, bytes(corrupt)), ("t", 2, single_record_batch()), version=version
    )
    assert [(a.index, a.error_code, a.base_offset) for a in results] == [
        (0, ErrorCode.NONE, 0),
        (1, ErrorCode.CORRUPT_MESSAGE, -1),
        (2, ErrorCode.NONE, 0),
    ]
    assert [connection.hosted.manager.get("t", index).log.log_end_offset for index in range(3)] == [1, 0, 1]


def test_excessive_delivery_delay_fails_only_its_partition(connection: FakeConnection) -> None:
    connection.hosted.configure("t", LogConfig(delivery_mode="scheduled", delivery_max_delay_ms=1000))
    at_limit, over_limit = (bytes(build_batch([(b"k", b"v")], timestamp=NOW_MS + ms)) for ms in (1000, 1001))
    results = connection.send_all(("t", 0, at_limit), ("t", 1, over_limit), ("t", 2, at_limit), version=9)
    assert [result.error_code for result in results] == [0, ErrorCode.INVALID_TIMESTAMP, 0]
    assert "delivery.max.delay.ms" in (results[1].error_message or "") and not results[1].record_errors
    assert [connection.hosted.manager.get("t", index).log.log_end_offset for index in range(3)] == [1, 0, 1]
    assert len(connection.hosted.delivery_scheduler) == 3


def test_unknown_topic_does_not_affect_other_batches(connection: FakeConnection) -> None:
    results = connection.send_all(
        ("t", 0, single_record_batch()), ("unknown", 0, single_record_batch()), ("t", 1, single_record_batch())
    )
    assert [result.error_code for result in results] == [0, ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, 0]
    assert [connection.hosted.manager.get("t", index).log.log_end_offset for index in range(2)] == [1, 1]


def test_leader_hint_is_set_only_for_not_leader_partition(connection: FakeConnection) -> None:
    connection.hosted.create("u", leader=OTHER_ID, epoch=5, isr=(OTHER_ID,), replicas=(NODE_ID, OTHER_ID))
    accepted, rejected = connection.send_all(
        ("t", 0, single_record_batch()), ("u", 0, single_record_batch()), version=12
    )
    assert (accepted.error_code, accepted.current_leader.leader_id) == (ErrorCode.NONE, -1)
    assert (rejected.error_code, rejected.current_leader.leader_id) == (ErrorCode.NOT_LEADER_OR_FOLLOWER, OTHER_ID)


def test_acks_0_has_no_response_and_closes_connection_on_error(connection: FakeConnection) -> None:
    assert connection.execute(("t", 0, single_record_batch()), ("t", 1, single_record_batch()), acks=0) == b""
    connection.hosted.set_leader("t", leader=2, epoch=5)
    with pytest.raises(CloseConnection):
        connection.execute(("t", 0, single_record_batch()), acks=0)
    assert connection.hosted.manager.get("t", 0).log.log_end_offset == 1


def test_invalid_batches_are_rejected_without_appending(connection: FakeConnection) -> None:
    corrupt = bytearray(single_record_batch())
    corrupt[-1] ^= 1
    assert connection.send(bytes(corrupt)).error_code == ErrorCode.CORRUPT_MESSAGE
    assert connection.send(b"short").error_code == ErrorCode.INVALID_RECORD
    assert connection.send(single_record_batch(base_offset=5)).error_code == ErrorCode.INVALID_RECORD
    assert (
        connection.send(single_record_batch(is_transactional=True)).error_code
        == ErrorCode.TRANSACTIONAL_ID_AUTHORIZATION_FAILED
    )
    assert connection.send(single_record_batch()).base_offset == 0


@pytest.mark.parametrize("timestamp_type", ["CreateTime", "LogAppendTime"])
@pytest.mark.parametrize("attributes", [0, LOG_APPEND_TIME_BIT], ids=["CreateTime batch", "LogAppendTime batch"])
@pytest.mark.parametrize(
    ("size", "epoch", "sequence", "expected"),
    [
        (2000, 1, 1, ErrorCode.RECORD_LIST_TOO_LARGE),
        (1, 1, 7, ErrorCode.OUT_OF_ORDER_SEQUENCE_NUMBER),
        (1, 0, 1, ErrorCode.INVALID_PRODUCER_EPOCH),
        (1, 1, 1, ErrorCode.NONE),
    ],
)
def test_validation_error_takes_precedence_over_append_error(
    connection: FakeConnection,
    timestamp_type: str,
    attributes: int,
    size: int,
    epoch: int,
    sequence: int,
    expected: ErrorCode,
) -> None:
    connection.hosted.configure("t", LogConfig(message_timestamp_type=timestamp_type, segment_bytes=1000))
    connection.send(single_record_batch(producer_id=5, producer_epoch=1, base_sequence=0))
    batch = bytearray(single_record_batch(b"v" * size, producer_id=5, producer_epoch=epoch, base_sequence=sequence))
    patch_timestamps(batch, 0, parse_header(batch), attributes, NOW_MS)
    is_invalid = attributes and timestamp_type == "LogAppendTime"
    assert connection.send(bytes(batch)).error_code == (ErrorCode.INVALID_TIMESTAMP if is_invalid else expected)


def test_deleted_missing_and_recreated_topics_are_detected(connection: FakeConnection) -> None:
    assert connection.send(single_record_batch(), version=13).error_code == ErrorCode.NONE
    assert (
        connection.send(single_record_batch(), index=7, version=13).error_code == ErrorCode.UNKNOWN_TOPIC_OR_PARTITION
    )
    connection.hosted.delete("t")
    assert connection.send(single_record_batch(), version=13).error_code == ErrorCode.UNKNOWN_TOPIC_ID
    connection.hosted.create("t", incarnation=2)
    assert connection.send(single_record_batch(), version=13).error_code == ErrorCode.UNKNOWN_TOPIC_ID
    assert connection.hosted.manager.get("t", 0).log.log_end_offset == 0


def test_leadership_loss_is_detected(connection: FakeConnection) -> None:
    assert connection.send(single_record_batch()).error_code == ErrorCode.NONE
    connection.hosted.set_leader("t", leader=2, epoch=5)
    assert connection.send(single_record_batch()).error_code == ErrorCode.NOT_LEADER_OR_FOLLOWER


def test_config_changes_apply_to_next_request(connection: FakeConnection) -> None:
    connection.hosted.configure("t", LogConfig(max_message_bytes=50))
    assert connection.send(single_record_batch()).error_code == ErrorCode.MESSAGE_TOO_LARGE
    connection.hosted.configure("t", LogConfig(message_timestamp_type="LogAppendTime"))
    assert connection.send(single_record_batch()).log_append_time_ms == NOW_MS
    connection.hosted.configure("t", LogConfig(compression_type="zstd"))
    result = connection.send(single_record_batch())
    assert (result.error_code, result.log_append_time_ms) == (ErrorCode.NONE, -1)
    assert stored_codec(connection, result.base_offset) == CompressionType.ZSTD
    connection.hosted.configure("t", LogConfig(cleanup_policy=frozenset({"compact"})))
    keyless = bytes(build_batch([(None, b"v")], timestamp=NOW_MS))
    assert connection.send(keyless).error_code == ErrorCode.INVALID_RECORD
    connection.hosted.configure("t", LogConfig(message_timestamp_after_max_ms=0))
    future_batch = bytes(build_batch([(b"k", b"v")], timestamp=NOW_MS + 1))
    assert connection.send(future_batch).error_code == ErrorCode.INVALID_TIMESTAMP
    assert connection.send(single_record_batch()).error_code == ErrorCode.NONE


def stored_codec(connection: FakeConnection, offset: int) -> int:
    """Return the codec of the batch at an offset."""
    log = connection.hosted.manager.get("t", 0).log
    found = log.read(offset, max_bytes=1, max_offset=log.log_end_offset, min_one_batch=True)
    assert found.region is not None
    codec = parse_header(found.region.read()).codec
    found.region.release()
    return codec


def test_min_isr_change_applies_to_next_request(connection: FakeConnection) -> None:
    connection.hosted.create("u", replicas=(NODE_ID, OTHER_ID), isr=(NODE_ID,))
    connection.hosted.configure("u", LogConfig(min_insync_replicas=2))
    assert connection.send(single_record_batch(), topic="u", acks=-1).error_code == ErrorCode.NOT_ENOUGH_REPLICAS
    assert connection.send(single_record_batch(), topic="u", acks=1).error_code == ErrorCode.NONE
    connection.hosted.configure("u", LogConfig())
    assert connection.send(single_record_batch(), topic="u", acks=-1).error_code == ErrorCode.NONE


def test_duplicate_returns_original_offset(connection: FakeConnection) -> None:
    batches = [single_record_batch(producer_id=7, producer_epoch=0, base_sequence=i) for i in range(4)]
    assert [connection.send(batch).base_offset for batch in batches] == [0, 1, 2, 3]
    assert connection.send(batches[3]).base_offset == 3
    assert connection.send(single_record_batch(producer_id=7, producer_epoch=0, base_sequence=9)).error_code == (
        ErrorCode.OUT_OF_ORDER_SEQUENCE_NUMBER
    )


def test_internal_topic_does_not_affect_other_batches(connection: FakeConnection) -> None:
    connection.hosted.create("__internal")
    results = connection.send_all(("t", 0, single_record_batch()), ("__internal", 0, single_record_batch()))
    assert [result.error_code for result in results] == [ErrorCode.NONE, ErrorCode.INVALID_TOPIC_EXCEPTION]


@pytest.mark.parametrize("version", range(3, 14))
def test_produce_quota_is_enforced(connection: FakeConnection, version: int) -> None:
    assert [connection.send(single_record_batch(), version=version).base_offset for _ in range(2)] == [0, 1]
    size = connection.stats.for_api("produce").received_bytes // 2
    connection.quotas.update_quotas({(("client-id", CLIENT),): {"producer_byte_rate": size / 10}})
    connection.context.client_id = "another request of the connection"
    results = [
        (connection.send(single_record_batch(), version=version).base_offset, connection.throttle_ms) for _ in range(3)
    ]
    assert results == [(2, 0), (3, 10_000), (4, 20_000)]
    assert connection.mutes == [10_000, 20_000]
    connection.quotas.update_quotas({})
    connection.send(single_record_batch(), version=version)
    assert connection.throttle_ms == 0


@pytest.mark.parametrize(
    "codec", [CompressionType.GZIP, CompressionType.SNAPPY, CompressionType.LZ4, CompressionType.ZSTD]
)
@pytest.mark.parametrize("timestamp_type", ["CreateTime", "LogAppendTime"])
def test_compressed_batches_are_decompressed_inline(
    connection: FakeConnection, codec: CompressionType, timestamp_type: str
) -> None:
    connection.hosted.configure("t", LogConfig(message_timestamp_type=timestamp_type))
    expected_append_time_ms = -1 if timestamp_type == "CreateTime" else NOW_MS
    batch = bytes(build_batch([(b"k", bytes(range(256)) * 4)] * 30, timestamp=NOW_MS, codec=codec))
    results = connection.send_all(*(("t", index, batch) for index in range(3)))
    assert [(a.error_code, a.base_offset, a.log_append_time_ms) for a in results] == [
        (0, 0, expected_append_time_ms)
    ] * 3
    assert stored_codec(connection, 0) == codec


def test_invalid_compressed_batch_fails_only_its_partition(connection: FakeConnection) -> None:
    connection.hosted.configure("t", LogConfig(cleanup_policy=frozenset({"compact"})))
    keyless = bytes(build_batch([(None, b"v")] * 9, timestamp=NOW_MS, codec=CompressionType.LZ4))
    good, bad = connection.send_all(("t", 0, single_record_batch(codec=CompressionType.LZ4)), ("t", 1, keyless))
    assert (good.error_code, bad.error_code) == (ErrorCode.NONE, ErrorCode.INVALID_RECORD)
    assert len(bad.record_errors) == 9
