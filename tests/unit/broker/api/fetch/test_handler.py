"""Tests for Fetch against real logs: limits, isolation, errors, sessions and long polls."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from itertools import count
from typing import Any

import pytest

from odradek.broker.api.fetch.handler import DelayedFetch, FetchApi
from odradek.broker.api.fetch.sessions import FetchSessionCache
from odradek.broker.api.leader_hints import LeaderHints
from odradek.broker.partition.partition import Partition
from odradek.broker.quota.clients import ClientQuotas, RequestQuotas
from odradek.broker.quota.rates import QuotaWindows
from odradek.broker.runtime.waiting import resolve
from odradek.config.views import LogConfig
from odradek.protocol.api_codec import ApiCodec
from odradek.protocol.api_keys import ApiKey
from odradek.protocol.codec.serde import decode, encode_bytes
from odradek.protocol.errors import ErrorCode
from odradek.protocol.headers import encode_response_header
from odradek.protocol.messages.fetch import (
    FetchPartition,
    FetchRequest,
    FetchResponse,
    FetchTopic,
    ForgottenTopic,
    PartitionData,
)
from odradek.protocol.records.builder import build_batch
from odradek.storage.errors import StorageFailure
from odradek.storage.segment.region import FileRegion, Region
from tests.support.harnesses.clocks import NOW_MS
from tests.support.harnesses.handlers import await_operation
from tests.support.harnesses.partition_host import NODE_ID, OTHER_ID, PartitionHost, request_context, topic_id_for
from tests.support.runner.waiting import settle, wait_until

TOPIC_NAME_VERSION = 12
TOPIC_ID_VERSION = 13
MAX_BYTES = 1 << 20


def batch(value: bytes = b"v", **options: Any) -> bytearray:
    return build_batch([(b"k", value)], **{"timestamp": NOW_MS, **options})


BATCH_BYTES = len(batch())


class Consumer:
    """Calls the Fetch handler directly, without a socket."""

    def __init__(self, hosted: PartitionHost) -> None:
        self.hosted = hosted
        ids = count(1)
        self.sessions = FetchSessionCache(4, lambda: next(ids), lambda: 0.0)
        self.api = FetchApi(hosted.manager, hosted.image, self.sessions, LeaderHints(hosted.image), MAX_BYTES)

    async def fetch(
        self,
        *requested: tuple[str, int, int],
        version: int = TOPIC_NAME_VERSION,
        max_wait_ms: int = 0,
        min_bytes: int = 1,
        max_bytes: int = MAX_BYTES,
        partition_max_bytes: int = MAX_BYTES,
        session: tuple[int, int] = (0, -1),
        forget: tuple[str, ...] = (),
        isolation_level: int = 0,
        request_quotas: RequestQuotas | None = None,
        **partition: Any,
    ) -> FetchResponse:
        """Send a Fetch request for the given (topic, partition, offset) tuples."""
        topics = [
            FetchTopic(
                topic=name,
                topic_id=topic_id_for(name),
                partitions=[
                    FetchPartition(
                        partition=index, fetch_offset=offset, partition_max_bytes=partition_max_bytes, **partition
                    )
                ],
            )
            for name, index, offset in requested
        ]
        request = FetchRequest(
            max_wait_ms=max_wait_ms,
            min_bytes=min_bytes,
            max_bytes=max_bytes,
            isolation_level=isolation_level,
            session_id=session[0],
            session_epoch=session[1],
            topics=topics,
            forgotten_topics_data=[ForgottenTopic(topic=name, partitions=[0]) for name in forget],
        )
        result = await resolve(self.begin(request, version, request_quotas))
        if isinstance(result, DelayedFetch):
            result = await await_operation(result)
        return to_message(result, version)

    def begin(self, request: FetchRequest, version: int, request_quotas: RequestQuotas | None = None) -> Any:
        """Return the handler's response or delayed operation."""
        context = request_context(ApiKey.FETCH, version)
        context.request_quotas = request_quotas
        return self.api.fetch(decode(FetchRequest, version, encode_bytes(request, version)), context)

    async def fetch_partition(self, *requested: tuple[str, int, int], **options: Any) -> PartitionData:
        response = await self.fetch(*requested, **options)
        (data,) = partition_responses(response)
        return data


@pytest.fixture
async def consumer(hosted: PartitionHost) -> Consumer:
    return Consumer(hosted)


def to_message(result: FetchResponse, version: int) -> FetchResponse:
    """Encode a response and decode it as a client would."""
    encoded = join_buffers(ApiCodec(ApiKey.FETCH, version).encode_response(result, 7, {}).buffers)
    prefix = (len(encoded) - 4).to_bytes(4, "big") + encode_response_header(ApiKey.FETCH, version, 7)
    assert encoded.startswith(prefix)
    return decode(FetchResponse, version, encoded, len(prefix))


def join_buffers(buffers: list[Any]) -> bytes:
    """Concatenate response buffers and release their regions."""
    encoded = b""
    for buffer in buffers:
        if isinstance(buffer, Region):
            encoded += buffer.read()
            buffer.release()
        else:
            encoded += buffer
    return encoded


def partition_responses(response: FetchResponse) -> list[PartitionData]:
    return [data for topic in response.responses for data in topic.partitions]


def offsets(data: PartitionData) -> list[int]:
    """Return the base offsets of the batches in a partition response."""
    records = data.records
    base_offsets, remaining = [], join_buffers([records]) if records else b""
    while remaining:
        base_offsets.append(int.from_bytes(remaining[:8], "big"))
        remaining = remaining[int.from_bytes(remaining[8:12], "big") + 12 :]
    return base_offsets


def create_partition(hosted: PartitionHost, name: str, batches: int, **options: Any) -> Partition:
    partition = hosted.create(name, **options)
    for _ in range(batches):
        partition.append(batch())
    return partition


# --- response contents ---


async def test_returns_batches_from_fetch_offset_with_log_offsets(consumer: Consumer) -> None:
    create_partition(consumer.hosted, "t", 5)
    data = await consumer.fetch_partition(("t", 0, 2))
    assert (data.error_code, data.high_watermark, data.last_stable_offset, data.log_start_offset) == (0, 5, 5, 0)
    assert data.aborted_transactions is None
    assert offsets(data) == [2, 3, 4]


async def test_size_limits_return_whole_batches_and_at_least_one(consumer: Consumer) -> None:
    create_partition(consumer.hosted, "t", 5)
    assert offsets(await consumer.fetch_partition(("t", 0, 0), partition_max_bytes=2 * BATCH_BYTES + 5)) == [0, 1]
    assert offsets(await consumer.fetch_partition(("t", 0, 0), max_bytes=3 * BATCH_BYTES)) == [0, 1, 2]
    assert offsets(await consumer.fetch_partition(("t", 0, 0), partition_max_bytes=1)) == [0]
    assert offsets(await consumer.fetch_partition(("t", 0, 0), max_bytes=0)) == [0]


async def test_only_the_first_partition_with_data_may_exceed_the_limits(consumer: Consumer) -> None:
    consumer.hosted.create("empty")
    create_partition(consumer.hosted, "a", 2)
    create_partition(consumer.hosted, "b", 2)
    response = await consumer.fetch(("empty", 0, 0), ("a", 0, 0), ("b", 0, 0), max_bytes=10)
    assert [offsets(data) for data in partition_responses(response)] == [[], [0], []]
    response = await consumer.fetch(("a", 0, 0), ("b", 0, 0), max_bytes=3 * BATCH_BYTES)
    assert [offsets(data) for data in partition_responses(response)] == [[0, 1], [0]]


async def test_nothing_beyond_the_high_watermark_is_returned(consumer: Consumer) -> None:
    partition = create_partition(consumer.hosted, "t", 2)
    consumer.hosted.set_leader("t", NODE_ID, epoch=1, isr=(NODE_ID, OTHER_ID))
    partition.append(batch())
    assert partition.log.log_end_offset == 3
    assert offsets(await consumer.fetch_partition(("t", 0, 0))) == [0, 1]
    assert offsets(await consumer.fetch_partition(("t", 0, 2))) == []


async def test_read_committed_response_has_aborted_transaction_list(consumer: Consumer) -> None:
    create_partition(consumer.hosted, "t", 1)
    data = await consumer.fetch_partition(("t", 0, 0), isolation_level=1)
    assert data.aborted_transactions == []
    assert offsets(data) == [0]


# --- errors ---


@pytest.mark.parametrize("offset", [-1, 3])
async def test_an_offset_outside_the_log_is_out_of_range(consumer: Consumer, offset: int) -> None:
    create_partition(consumer.hosted, "t", 2)
    data = await consumer.fetch_partition(("t", 0, offset), max_wait_ms=60_000)
    assert data.error_code == ErrorCode.OFFSET_OUT_OF_RANGE
    assert (data.high_watermark, data.records) == (-1, b"")


async def test_partition_error_completes_fetch_immediately(consumer: Consumer) -> None:
    create_partition(consumer.hosted, "t", 1)
    response = await consumer.fetch(("t", 0, 0), ("u", 0, 0), max_wait_ms=60_000, min_bytes=10_000)
    data, missing = partition_responses(response)
    assert offsets(data) == [0]
    assert missing.error_code == ErrorCode.UNKNOWN_TOPIC_OR_PARTITION


async def test_topic_ids_are_used_from_v13(consumer: Consumer) -> None:
    create_partition(consumer.hosted, "t", 1)
    assert offsets(await consumer.fetch_partition(("t", 0, 0), version=TOPIC_ID_VERSION)) == [0]
    assert (
        await consumer.fetch_partition(("u", 0, 0), version=TOPIC_ID_VERSION)
    ).error_code == ErrorCode.UNKNOWN_TOPIC_ID


@pytest.mark.parametrize(
    ("epoch", "code"), [(1, ErrorCode.FENCED_LEADER_EPOCH), (2, ErrorCode.NONE), (3, ErrorCode.UNKNOWN_LEADER_EPOCH)]
)
async def test_current_leader_epoch_is_validated(consumer: Consumer, epoch: int, code: ErrorCode) -> None:
    create_partition(consumer.hosted, "t", 1, epoch=2)
    data = await consumer.fetch_partition(("t", 0, 0), current_leader_epoch=epoch)
    assert data.error_code == code
    offsets(data)


async def test_not_leader_error_includes_leader_hint(consumer: Consumer) -> None:
    consumer.hosted.create("t", leader=OTHER_ID, epoch=4, replicas=(NODE_ID, OTHER_ID))
    response = await consumer.fetch(("t", 0, 0), version=16)
    (data,) = partition_responses(response)
    assert data.error_code == ErrorCode.NOT_LEADER_OR_FOLLOWER
    assert (data.current_leader.leader_id, data.current_leader.leader_epoch) == (OTHER_ID, 4)
    assert [(node.node_id, node.host, node.port) for node in response.node_endpoints] == [(OTHER_ID, "host2", 9002)]
    (data,) = partition_responses(await consumer.fetch(("t", 0, 0), version=15))
    assert data.current_leader.leader_id == -1  # this version has no addresses


async def test_truncated_epoch_returns_diverging_epoch(consumer: Consumer) -> None:
    create_partition(consumer.hosted, "t", 2, epoch=1)
    consumer.hosted.set_leader("t", NODE_ID, epoch=5)
    consumer.hosted.manager.get("t", 0).append(batch())
    data = await consumer.fetch_partition(("t", 0, 3), last_fetched_epoch=3, max_wait_ms=60_000)
    assert (data.diverging_epoch.epoch, data.diverging_epoch.end_offset) == (1, 2)
    assert data.records == b""
    non_diverging = await consumer.fetch_partition(("t", 0, 2), last_fetched_epoch=1)
    assert non_diverging.diverging_epoch.epoch == -1
    assert offsets(non_diverging) == [2]


@pytest.mark.pure
@pytest.mark.parametrize(("version", "code"), [(5, 6), (6, 56), (12, 56)])
async def test_read_failure_takes_log_directory_offline(
    consumer: Consumer, monkeypatch: pytest.MonkeyPatch, version: int, code: int
) -> None:
    partition = create_partition(consumer.hosted, "t", 1)

    def raise_storage_failure(*_: object, **__: object) -> None:
        raise StorageFailure("I/O error", partition.log.path)

    monkeypatch.setattr(type(partition.log), "read", raise_storage_failure)
    for _ in range(2):  # the second time the partition is known to be offline
        assert (await consumer.fetch_partition(("t", 0, 0), version=version)).error_code == code
    assert consumer.hosted.manager.offline_count == 1


# --- waiting ---


async def test_a_fetch_without_data_waits_for_an_append(consumer: Consumer) -> None:
    partition = consumer.hosted.create("t")
    waiting = asyncio.ensure_future(consumer.fetch_partition(("t", 0, 0), max_wait_ms=60_000))
    await wait_until(lambda: bool(partition.waiters))
    partition.append(batch())
    data = await asyncio.wait_for(waiting, 5)
    assert offsets(data) == [0]
    assert data.high_watermark == 1
    assert not partition.waiters


async def test_a_fetch_that_could_not_pin_a_file_is_served_once_files_are_free(consumer: Consumer) -> None:
    partition, pinned_files = consumer.hosted.create("t"), consumer.api.pinned_files
    partition.append(batch())
    pinned_files.resize(10)
    pinned_files.add(10, "greedy")
    waiting = asyncio.ensure_future(consumer.fetch_partition(("t", 0, 0), max_wait_ms=60_000))
    await wait_until(lambda: bool(partition.waiters))
    pinned_files.add(-10, "greedy")
    consumer.api.release_pinned_files()
    assert offsets(await asyncio.wait_for(waiting, 5)) == [0]


async def test_min_bytes_is_summed_across_partitions(consumer: Consumer) -> None:
    first, second = consumer.hosted.create("a"), consumer.hosted.create("b")
    waiting = asyncio.ensure_future(
        consumer.fetch(("a", 0, 0), ("b", 0, 0), max_wait_ms=60_000, min_bytes=2 * BATCH_BYTES)
    )
    await wait_until(lambda: bool(first.waiters))
    first.append(batch())
    await settle(5)
    assert not waiting.done()
    second.append(batch())
    response = await asyncio.wait_for(waiting, 5)
    assert [offsets(data) for data in partition_responses(response)] == [[0], [0]]


async def test_expired_fetch_returns_available_data(consumer: Consumer) -> None:
    create_partition(consumer.hosted, "t", 1)
    data = await asyncio.wait_for(consumer.fetch_partition(("t", 0, 0), max_wait_ms=20, min_bytes=10_000), 5)
    assert offsets(data) == [0]
    assert offsets(await asyncio.wait_for(consumer.fetch_partition(("t", 0, 1), max_wait_ms=20), 5)) == []


async def test_stop_completes_delayed_fetches_and_disables_waiting(consumer: Consumer) -> None:
    partition = create_partition(consumer.hosted, "t", 1)
    waiting = asyncio.ensure_future(consumer.fetch_partition(("t", 0, 0), max_wait_ms=60_000, min_bytes=10_000))
    await wait_until(lambda: bool(partition.waiters))
    consumer.api.stop()
    assert offsets(await asyncio.wait_for(waiting, 5)) == [0]
    assert offsets(await asyncio.wait_for(consumer.fetch_partition(("t", 0, 1), max_wait_ms=60_000), 5)) == []


async def test_min_bytes_is_capped_at_max_bytes(consumer: Consumer) -> None:
    create_partition(consumer.hosted, "t", 3)
    data = await consumer.fetch_partition(("t", 0, 0), max_wait_ms=60_000, min_bytes=1 << 30, max_bytes=2 * BATCH_BYTES)
    assert offsets(data) == [0, 1]


async def test_deleting_the_topic_ends_the_wait_with_an_error(consumer: Consumer) -> None:
    partition = consumer.hosted.create("t")
    waiting = asyncio.ensure_future(consumer.fetch_partition(("t", 0, 0), max_wait_ms=60_000))
    await wait_until(lambda: bool(partition.waiters))
    consumer.hosted.delete("t")
    assert (await asyncio.wait_for(waiting, 5)).error_code == ErrorCode.UNKNOWN_TOPIC_OR_PARTITION


@pytest.mark.pure
async def test_cancelled_fetch_releases_waiter_and_regions(consumer: Consumer, monkeypatch: pytest.MonkeyPatch) -> None:
    partition = create_partition(consumer.hosted, "t", 1)
    released: list[FileRegion] = []
    release = FileRegion.release
    monkeypatch.setattr(FileRegion, "release", lambda region: (released.append(region), release(region)))
    waiting = asyncio.ensure_future(consumer.fetch_partition(("t", 0, 0), max_wait_ms=60_000, min_bytes=10_000))
    await wait_until(lambda: bool(partition.waiters))
    assert not released
    waiting.cancel()
    await asyncio.wait([waiting])
    assert waiting.cancelled()
    assert not partition.waiters
    assert len(released) == 1


# --- sessions ---


async def test_incremental_response_includes_only_changed_partitions(consumer: Consumer) -> None:
    first = create_partition(consumer.hosted, "a", 1)
    create_partition(consumer.hosted, "b", 1)
    response = await consumer.fetch(("a", 0, 1), ("b", 0, 1), session=(0, 0))
    session_id = response.session_id
    assert session_id and len(partition_responses(response)) == 2
    unchanged = await consumer.fetch(session=(session_id, 1))
    assert (unchanged.session_id, unchanged.responses) == (session_id, [])
    first.append(batch())
    changed = await consumer.fetch(session=(session_id, 2))
    assert [topic.topic for topic in changed.responses] == ["a"]
    assert offsets(partition_responses(changed)[0]) == [1]


async def test_sessionless_fetch_creates_no_session(consumer: Consumer) -> None:
    create_partition(consumer.hosted, "t", 1)
    response = await consumer.fetch(("t", 0, 1), session=(0, -1))
    assert response.session_id == 0
    assert len(consumer.sessions) == 0


async def test_unknown_session_returns_top_level_error(consumer: Consumer) -> None:
    response = await consumer.fetch(("t", 0, 0), session=(77, 1))
    assert (response.error_code, response.responses) == (ErrorCode.FETCH_SESSION_ID_NOT_FOUND, [])


@pytest.mark.parametrize("wakes_up", [True, False])
async def test_delayed_fetch_with_stale_epoch_returns_invalid_session_epoch(consumer: Consumer, wakes_up: bool) -> None:
    partition = consumer.hosted.create("t")
    session_id = (await consumer.fetch(("t", 0, 0), session=(0, 0))).session_id
    waiting = asyncio.ensure_future(consumer.fetch(session=(session_id, 1), max_wait_ms=60_000 if wakes_up else 20))
    await wait_until(lambda: all(session.fetch for session in consumer.sessions._sessions.values()))
    await consumer.fetch(session=(session_id, 2), forget=("t",))
    if wakes_up:
        partition.append(batch())
    response = await asyncio.wait_for(waiting, 5)
    assert (response.error_code, response.responses) == (ErrorCode.INVALID_FETCH_SESSION_EPOCH, [])


async def test_partitions_that_returned_data_are_served_last_the_next_time(consumer: Consumer) -> None:
    for name in ("a", "b"):
        create_partition(consumer.hosted, name, 3, config=LogConfig())
    session_id = (await consumer.fetch(("a", 0, 0), ("b", 0, 0), session=(0, 0), max_bytes=1)).session_id
    response = await consumer.fetch(session=(session_id, 1), max_bytes=1)
    assert [topic.topic for topic in response.responses] == ["b"]


# --- quotas ---


class FetchQuota:
    """Creates request meters for a client with a fetch byte rate quota."""

    def __init__(self, bytes_per_second: float) -> None:
        self.quotas = ClientQuotas(QuotaWindows(), QuotaWindows(), lambda: 0)
        self.quotas.update_quotas({(("client-id", None),): {"consumer_byte_rate": bytes_per_second}})

    def request_quotas(self) -> RequestQuotas:
        return self.quotas.create_request_quotas("User:ann", "app", 0, 0)

    def total(self) -> float:
        return self.quotas.fetch.get_or_create_sensor("ann", "app", 0).stat.total  # type: ignore[union-attr]


async def test_fetch_size_is_capped_at_quota_burst(consumer: Consumer) -> None:
    create_partition(consumer.hosted, "t", 5)
    quota = FetchQuota((3 * BATCH_BYTES) / 10)
    async with asyncio.timeout(10):  # min_bytes is capped too
        response = await consumer.fetch(
            ("t", 0, 0), min_bytes=1000, max_wait_ms=60_000, request_quotas=quota.request_quotas()
        )
    assert [offsets(data) for data in partition_responses(response)] == [[0, 1, 2]]


async def test_the_size_of_the_whole_response_is_counted(consumer: Consumer) -> None:
    create_partition(consumer.hosted, "t", 2)
    quota = FetchQuota(1000)
    response = await consumer.fetch(("t", 0, 0), request_quotas=quota.request_quotas())
    empty_response_size = len(encode_bytes(replace(response, responses=[]), TOPIC_NAME_VERSION)) + 4
    assert quota.total() > 2 * BATCH_BYTES + empty_response_size
    offsets(partition_responses(response)[0])


async def test_throttled_fetch_returns_empty_response(consumer: Consumer) -> None:
    partition = create_partition(consumer.hosted, "t", 9)
    quota = FetchQuota(BATCH_BYTES)
    assert offsets(partition_responses(await consumer.fetch(("t", 0, 0), request_quotas=quota.request_quotas()))[0])
    counted = quota.total()
    request_quotas = quota.request_quotas()
    response = await consumer.fetch(("t", 0, 0), session=(0, 0), request_quotas=request_quotas)
    assert (response.responses, response.session_id, response.error_code) == ([], 0, 0)
    assert request_quotas.record_and_get_throttle_ms() > 0 and quota.total() == counted
    assert len(consumer.sessions) == 0
    assert partition.log.log_end_offset == 9


async def test_throttled_fetch_does_not_update_session_state(consumer: Consumer) -> None:
    create_partition(consumer.hosted, "t", 9)
    quota = FetchQuota(BATCH_BYTES)
    response = await consumer.fetch(("t", 0, 9), session=(0, 0))
    session = response.session_id
    consumer.hosted.manager.get("t", 0).append(batch())
    assert offsets(partition_responses(await consumer.fetch(("t", 0, 2), request_quotas=quota.request_quotas()))[0])
    throttled = await consumer.fetch(session=(session, 1), request_quotas=quota.request_quotas())
    assert (throttled.session_id, throttled.responses) == (session, [])
    (data,) = partition_responses(await consumer.fetch(session=(session, 2)))
    assert (data.high_watermark, offsets(data)) == (10, [9])
