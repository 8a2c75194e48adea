"""Tests that the Fetch fast path matches the general path byte for byte and waits without a task."""

from __future__ import annotations

import asyncio
from itertools import count
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from odradek.broker.api.fetch.fast_path import DelayedFetch
from odradek.broker.api.fetch.handler import FetchApi
from odradek.broker.api.fetch.sessions import FetchSessionCache
from odradek.broker.api.leader_hints import LeaderHints
from odradek.broker.network.route import FALLBACK
from odradek.broker.partition.partition import READ_COMMITTED
from odradek.broker.partition.purgatory import DelayedOperation
from odradek.config.views import LogConfig
from odradek.protocol.api_keys import ApiKey
from odradek.protocol.codec.serde import decode, encode, encode_bytes
from odradek.protocol.headers import SIZE_PREFIX_BYTES, encode_request_header, encode_response_header, pack_size_into
from odradek.protocol.messages.fetch import FetchPartition, FetchRequest, FetchTopic, ForgottenTopic
from tests.support.partition_host import NODE_ID, NOW_MS, OTHER_ID, PartitionHost, request_context, topic_id_for
from tests.support.scheduled_topic import CLOCK_UNCERTAINTY_MS, SCHEDULED
from tests.unit.broker.api.fetch.test_handler import BATCH_BYTES, batch, join_buffers
from tests.unit.broker.api.fetch.test_read_committed import begin_transaction, end_transaction

TOPICS = ("a", "b")
PARTITIONS = 2
MAX_BYTES = 4 * BATCH_BYTES
VERSION = 17


class Fetcher:
    """A Fetch handler with its own session cache over shared logs."""

    def __init__(self, hosted: PartitionHost) -> None:
        ids = count(1)
        self.sessions = FetchSessionCache(4, lambda: next(ids), lambda: 0.0)
        self.api = FetchApi(hosted.manager, hosted.image, self.sessions, LeaderHints(hosted.image), MAX_BYTES)
        self.fast_path_count = 0

    def fetch_general(self, request: FetchRequest, version: int) -> bytes:
        sent = decode(FetchRequest, version, encode_bytes(request, version))
        coro = self.api.fetch(sent, request_context(ApiKey.FETCH, version))
        with pytest.raises(StopIteration) as stop_info:
            coro.send(None)
        return encode_response(stop_info.value.value, version)

    def fetch_fast(self, request: FetchRequest, version: int) -> bytes:
        outcome = self.begin(request, version)
        if outcome is FALLBACK:
            return self.fetch_general(request, version)
        assert isinstance(outcome, list)
        self.fast_path_count += 1
        return join_buffers(outcome)

    def begin(self, request: FetchRequest, version: int) -> Any:
        fast_path = self.api.routes()[0].fast_path
        assert fast_path is not None
        requested = fast_path.parse(
            memoryview(encode_request_header(ApiKey.FETCH, version, 7, "c") + encode_bytes(request, version))
        )
        return fast_path.serve(requested, request_context(ApiKey.FETCH, version)) if requested is not None else FALLBACK


def encode_response(result: Any, version: int) -> bytes:
    """Convert response buffers or a response object to the bytes that the dispatcher would send."""
    if isinstance(result, list):
        return join_buffers(result)
    buffers: list[Any] = encode(
        result, version, bytes(SIZE_PREFIX_BYTES) + encode_response_header(ApiKey.FETCH, version, 7)
    )
    pack_size_into(buffers[0], 0, sum(map(len, buffers)) - SIZE_PREFIX_BYTES)
    return join_buffers(buffers)


def fetch_topic(name: str, *rows: FetchPartition) -> FetchTopic:
    return FetchTopic(topic=name, topic_id=topic_id_for(name), partitions=list(rows))


def fetch_partition(partition: int, offset: int, **fields: Any) -> FetchPartition:
    return FetchPartition(partition=partition, fetch_offset=offset, **{"partition_max_bytes": MAX_BYTES, **fields})


topics = st.sampled_from((*TOPICS, "absent"))
rows = st.builds(
    fetch_partition,
    st.integers(0, PARTITIONS),
    st.integers(0, 12),
    current_leader_epoch=st.sampled_from([-1, -1, -1, 0, 1]),
    last_fetched_epoch=st.sampled_from([-1, -1, -1, -1, 0, 5]),
    partition_max_bytes=st.sampled_from([0, 1, BATCH_BYTES, 3 * BATCH_BYTES, MAX_BYTES]),
)
requests = st.builds(
    FetchRequest,
    max_wait_ms=st.just(0),
    min_bytes=st.integers(0, 2),
    max_bytes=st.sampled_from([0, 1, 2 * BATCH_BYTES, MAX_BYTES]),
    isolation_level=st.sampled_from([0, READ_COMMITTED]),
    session_epoch=st.sampled_from([-1, 0, 1, 1, 1]),  # 1 is replaced by the next expected epoch
    topics=st.lists(
        st.builds(lambda name, requested: fetch_topic(name, *requested), topics, st.lists(rows, max_size=3)), max_size=3
    ),
    forgotten_topics_data=st.lists(
        st.builds(
            lambda name, index: ForgottenTopic(topic=name, topic_id=topic_id_for(name), partitions=[index]),
            topics,
            st.integers(0, PARTITIONS),
        ),
        max_size=1,
    ),
)
changes = st.tuples(
    st.sampled_from(
        ["append"] * 5
        + ["append scheduled", "advance clock", "toggle delivery mode"] * 2
        + ["abort", "commit"]
        + ["delete records", "lose leadership", "regain leadership"]
    ),
    st.sampled_from(TOPICS),
    st.integers(0, PARTITIONS - 1),
)


def apply_action(hosted: PartitionHost, action: str, name: str, index: int, producer_id: int) -> None:
    partition = hosted.manager.find((name, index))
    assert partition is not None
    if action == "lose leadership":
        hosted.set_leader(name, OTHER_ID, partition.leader_epoch)
    elif action == "regain leadership":
        hosted.set_leader(name, NODE_ID, partition.leader_epoch)
    elif action == "advance clock":
        hosted.timers.advance_ms(CLOCK_UNCERTAINTY_MS)
    elif action == "toggle delivery mode":
        hosted.configure(name, LogConfig() if partition.log.config.is_scheduled else SCHEDULED)
    elif partition.is_leader and action.startswith("append"):
        partition.append(
            batch(timestamp=hosted.clock.wall_ms if action == "append scheduled" else NOW_MS - CLOCK_UNCERTAINTY_MS)
        )
    elif partition.is_leader and action == "delete records":
        partition.delete_records(min(partition.log.log_start_offset + 1, partition.log.high_watermark))
    elif partition.is_leader:
        begin_transaction(partition, producer_id)
        end_transaction(partition, producer_id, commit=action == "commit")


@given(
    st.lists(st.one_of(requests, requests, changes), min_size=5, max_size=40),
    st.sampled_from([4, 6, 7, 9, 11, 12, 13, VERSION]),
)
@settings(max_examples=50, deadline=None)
def test_fast_and_general_paths_return_identical_responses(
    tmp_path_factory: pytest.TempPathFactory, steps: list[Any], version: int
) -> None:
    asyncio.run(compare_paths(tmp_path_factory.mktemp("logs"), steps, version))


async def compare_paths(path: Path, steps: list[Any], version: int) -> None:
    hosted = PartitionHost(path)
    for name in TOPICS:
        hosted.create(name, PARTITIONS)
        hosted.manager.find((name, 0)).append(batch())  # type: ignore[union-attr]
    general, fast = Fetcher(hosted), Fetcher(hosted)
    epoch = 0
    for number, step in enumerate(steps):
        if isinstance(step, tuple):
            apply_action(hosted, *step, producer_id=number)
            continue
        if version < 7:
            step.session_epoch = -1
        elif step.session_epoch == 0:
            epoch = 1
        step.session_id = len(general.sessions) and 1 if step.session_epoch == 1 else 0
        if step.session_epoch == 1:
            step.session_id, step.session_epoch = max(general.sessions._sessions, default=9), epoch
            epoch += 1
        assert fast.fetch_fast(step, version) == general.fetch_general(step, version)
        reported = [
            [
                (key, item.high_watermark, item.log_start_offset, item.had_error)
                for key, item in session.partitions.items()
            ]
            for fetcher in (fast, general)
            for session in fetcher.sessions._sessions.values()
        ]
        assert reported[: len(reported) // 2] == reported[len(reported) // 2 :]
    hosted.executors.close()
    hosted.logs.close(clean=False)


async def test_typical_consumer_requests_use_fast_path(hosted: PartitionHost) -> None:
    hosted.create("a").append(batch())
    fetcher = Fetcher(hosted)
    for isolation_level in (0, READ_COMMITTED):
        fetcher.fetch_fast(
            FetchRequest(isolation_level=isolation_level, topics=[fetch_topic("a", fetch_partition(0, 0))]), VERSION
        )
    assert fetcher.fast_path_count == 2
    fetcher.fetch_fast(FetchRequest(session_epoch=0, topics=[fetch_topic("a", fetch_partition(0, 0))]), VERSION)
    fetcher.fetch_fast(
        FetchRequest(session_id=1, session_epoch=1, topics=[fetch_topic("a", fetch_partition(0, 1))]), VERSION
    )
    fetcher.fetch_fast(FetchRequest(session_id=1, session_epoch=2), VERSION)
    assert fetcher.fast_path_count == 4


class PendingFetch:
    """Starts a delayed fetch and records its outcome."""

    def __init__(self, fetcher: Fetcher, request: FetchRequest) -> None:
        operation = fetcher.begin(request, VERSION)
        assert isinstance(operation, DelayedOperation)
        self.operation = operation
        self.responses: list[bytes] = []
        self.failures: list[Exception] = []
        operation.set_callbacks(
            lambda result: self.responses.append(encode_response(result, VERSION)), self.failures.append
        )


def incremental_request(epoch: int, *topics: FetchTopic, max_wait_ms: int = 60_000, min_bytes: int = 1) -> FetchRequest:
    return FetchRequest(
        max_wait_ms=max_wait_ms, min_bytes=min_bytes, session_id=1, session_epoch=epoch, topics=list(topics)
    )


def create_fetcher_with_session(hosted: PartitionHost, *topics: FetchTopic) -> Fetcher:
    fetcher = Fetcher(hosted)
    fetcher.fetch_general(FetchRequest(session_epoch=0, topics=list(topics)), VERSION)
    return fetcher


async def test_appends_in_one_loop_iteration_produce_one_response(hosted: PartitionHost) -> None:
    partition = hosted.create("a")
    fetcher, reference = (
        create_fetcher_with_session(hosted, fetch_topic("a", fetch_partition(0, 0))) for _ in range(2)
    )
    pending_fetch = PendingFetch(fetcher, incremental_request(1))
    partition.append(batch())
    partition.append(batch())
    assert not pending_fetch.responses
    await asyncio.sleep(0)
    assert pending_fetch.responses == [reference.fetch_general(incremental_request(1, max_wait_ms=0), VERSION)]
    assert not partition.waiters


async def test_delayed_fetch_waits_for_min_bytes(hosted: PartitionHost) -> None:
    partition = hosted.create("a")
    fetcher, reference = (
        create_fetcher_with_session(hosted, fetch_topic("a", fetch_partition(0, 0))) for _ in range(2)
    )
    pending_fetch = PendingFetch(fetcher, incremental_request(1, min_bytes=2 * BATCH_BYTES))
    partition.append(batch())
    await asyncio.sleep(0)
    assert not pending_fetch.responses
    partition.append(batch())
    await asyncio.sleep(0)
    assert pending_fetch.responses == [reference.fetch_general(incremental_request(1, max_wait_ms=0), VERSION)]


@pytest.mark.parametrize("action", ["deleted", "recreated", "leader changed", "records deleted"])
async def test_partition_error_completes_delayed_fetch_on_general_path(hosted: PartitionHost, action: str) -> None:
    partition = hosted.create("a")
    for _ in range(2):
        partition.append(batch())
    fetcher, reference = (
        create_fetcher_with_session(hosted, fetch_topic("a", fetch_partition(0, 0))) for _ in range(2)
    )
    for item in (fetcher, reference):
        item.fetch_general(incremental_request(1, fetch_topic("a", fetch_partition(0, 2)), max_wait_ms=0), VERSION)
    pending_fetch = PendingFetch(
        fetcher, incremental_request(2, fetch_topic("a", fetch_partition(0, 2)), min_bytes=2 * BATCH_BYTES)
    )
    if action == "leader changed":
        hosted.set_leader("a", OTHER_ID, 1)
        partition.wake_waiters()
    elif action == "records deleted":
        partition.append(batch())
        partition.delete_records(3)
    else:
        hosted.delete("a")
        if action != "deleted":
            hosted.create("a", incarnation=2)
    await asyncio.sleep(0)
    assert pending_fetch.responses == [
        reference.fetch_general(incremental_request(2, fetch_topic("a", fetch_partition(0, 2)), max_wait_ms=0), VERSION)
    ]
    assert not partition.waiters


async def test_expired_fetch_returns_available_data(hosted: PartitionHost) -> None:
    partition = hosted.create("a")
    fetcher, reference = (
        create_fetcher_with_session(hosted, fetch_topic("a", fetch_partition(0, 0))) for _ in range(2)
    )
    pending_fetch = PendingFetch(fetcher, incremental_request(1, min_bytes=2 * BATCH_BYTES, max_wait_ms=1))
    partition.append(batch())
    async with asyncio.timeout(5):
        while not pending_fetch.responses:  # noqa: ASYNC110 - there is no event to wait on
            await asyncio.sleep(0)
    assert pending_fetch.responses == [reference.fetch_general(incremental_request(1, max_wait_ms=0), VERSION)]


async def test_expiry_includes_append_from_same_loop_iteration(hosted: PartitionHost) -> None:
    partition = hosted.create("a")
    fetchers = [create_fetcher_with_session(hosted, fetch_topic("a", fetch_partition(0, 0))) for _ in range(3)]
    pending_fetches = [
        PendingFetch(fetchers[0], incremental_request(1)),
        PendingFetch(fetchers[1], incremental_request(1, min_bytes=2 * BATCH_BYTES)),
    ]
    partition.append(batch())
    for pending_fetch in pending_fetches:
        pending_fetch.operation.expire()
    await asyncio.sleep(0)
    result = fetchers[2].fetch_general(incremental_request(1, max_wait_ms=0), VERSION)
    assert [pending_fetch.responses for pending_fetch in pending_fetches] == [[result], [result]]
    assert not partition.waiters


async def test_encoding_error_fails_delayed_fetch(hosted: PartitionHost) -> None:
    partition = hosted.create("a")
    pending_fetch = PendingFetch(
        create_fetcher_with_session(hosted, fetch_topic("a", fetch_partition(0, 0))), incremental_request(1)
    )
    assert isinstance(pending_fetch.operation, DelayedFetch)
    pending_fetch.operation._context.correlation_id = 1 << 31
    partition.append(batch())
    await asyncio.sleep(0)
    assert len(pending_fetch.failures) == 1 and not pending_fetch.responses and not partition.waiters


async def test_cancel_removes_waiter_without_callbacks(hosted: PartitionHost) -> None:
    partition = hosted.create("a")
    fetcher = create_fetcher_with_session(hosted, fetch_topic("a", fetch_partition(0, 0)))
    pending_fetch = PendingFetch(fetcher, incremental_request(1, min_bytes=2 * BATCH_BYTES))
    partition.append(batch())
    await asyncio.sleep(0)
    partition.append(batch())
    pending_fetch.operation.cancel()
    await asyncio.sleep(0)
    assert not pending_fetch.responses and not pending_fetch.failures and not partition.waiters
