"""Tests for delayed fetches, and that skipping a session's idle partitions never changes a response."""

from __future__ import annotations

import asyncio
from itertools import count
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from odradek.broker.api.fetch.handler import PARTITIONS_PER_STEP
from odradek.broker.network.route import RequestContext
from odradek.broker.partition.partition import READ_COMMITTED, Partition
from odradek.broker.partition.purgatory import DelayedOperation
from odradek.broker.runtime.limits import FETCHED_PARTITION_BYTES
from odradek.broker.runtime.slicing import SLICE_NS
from odradek.config.views import LogConfig
from odradek.protocol.messages.fetch import FetchPartition, FetchRequest, FetchResponse, FetchTopic, ForgottenTopic
from odradek.storage.env.threads import SYSTEM_THREADS
from odradek.storage.segment.region import FileRegion
from tests.support.harnesses.clocks import NOW_MS
from tests.support.harnesses.partition_host import LISTENER, NODE_ID, OTHER_ID, PartitionHost, topic_id_for
from tests.support.harnesses.scheduled_topic import CLOCK_UNCERTAINTY_MS, SCHEDULED
from tests.support.runner.waiting import wait_until
from tests.unit.broker.api.fetch.test_handler import (
    BATCH_BYTES,
    Consumer,
    batch,
    offsets,
    partition_responses,
    to_message,
)
from tests.unit.broker.api.fetch.test_read_committed import begin_transaction, end_transaction

TOPICS = ("a", "b")
PARTITIONS = 2
MAX_BYTES = 4 * BATCH_BYTES
VERSION = 17
WIDE = range(3 * PARTITIONS_PER_STEP)


@pytest.fixture
def slow_reads(monkeypatch: pytest.MonkeyPatch) -> None:
    """End the time slice at every clock check."""
    monkeypatch.setattr(SYSTEM_THREADS, "monotonic_ns", count(0, SLICE_NS).__next__)


class Fetcher(Consumer):
    """A Fetch handler with its own session cache over shared logs."""

    def fetch_now(self, request: FetchRequest, version: int = VERSION) -> FetchResponse:
        return to_message(self.begin(request, version), version)


def fetch_topic(name: str, *rows: FetchPartition) -> FetchTopic:
    return FetchTopic(topic=name, topic_id=topic_id_for(name), partitions=list(rows))


def fetch_partition(partition: int, offset: int, **fields: Any) -> FetchPartition:
    return FetchPartition(partition=partition, fetch_offset=offset, **{"partition_max_bytes": MAX_BYTES, **fields})


topics = st.sampled_from((*TOPICS, "absent"))
rows = st.builds(
    fetch_partition,
    st.integers(0, PARTITIONS),
    st.sampled_from([0, 0, 1, 1, 2, 3, 12]),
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
        + ["delete records", "lose leadership", "regain leadership", "bump epoch", "recreate"]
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
    elif action == "bump epoch":
        hosted.set_leader(name, NODE_ID, partition.leader_epoch + 1)
    elif action == "recreate":
        hosted.delete(name)
        hosted.create(name, PARTITIONS, incarnation=producer_id + 2)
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


@given(st.lists(requests | changes, min_size=5, max_size=40), st.sampled_from([7, 9, 11, 12, 13, VERSION]))
@settings(max_examples=50, deadline=None)
def test_skipping_idle_partitions_does_not_change_responses(
    tmp_path_factory: pytest.TempPathFactory, steps: list[Any], version: int
) -> None:
    asyncio.run(compare_with_full_scan(tmp_path_factory.mktemp("logs"), steps, version))


async def compare_with_full_scan(path: Path, steps: list[Any], version: int) -> None:
    hosted = PartitionHost(path)
    for name in TOPICS:
        hosted.create(name, PARTITIONS).append(batch())
    caught_up = [
        fetch_topic(name, fetch_partition(0, 1, current_leader_epoch=0), fetch_partition(1, 0)) for name in TOPICS
    ]
    fetcher, reference = Fetcher(hosted), Fetcher(hosted)
    for epoch, step in enumerate([FetchRequest(topics=caught_up), *steps]):
        if isinstance(step, tuple):
            apply_action(hosted, *step, producer_id=epoch)
        request = FetchRequest() if isinstance(step, tuple) else step
        request.session_id, request.session_epoch = 1, epoch
        for session in reference.sessions._sessions.values():
            for partitions in session.topics.values():
                for cached in partitions.values():
                    cached.wake(None)
        assert fetcher.fetch_now(request, version) == reference.fetch_now(request, version)
    hosted.executors.close()
    hosted.logs.close(clean=False)


class PendingFetch:
    """Starts a delayed fetch and records its outcome."""

    def __init__(self, fetcher: Fetcher, request: FetchRequest) -> None:
        operation = fetcher.begin(request, VERSION)
        assert isinstance(operation, DelayedOperation)
        self.operation = operation
        self.responses: list[FetchResponse] = []
        self.failures: list[Exception] = []
        operation.set_callbacks(lambda result: self.responses.append(to_message(result, VERSION)), self.failures.append)


def incremental_request(epoch: int, *topics: FetchTopic, max_wait_ms: int = 60_000, min_bytes: int = 1) -> FetchRequest:
    return FetchRequest(
        max_wait_ms=max_wait_ms, min_bytes=min_bytes, session_id=1, session_epoch=epoch, topics=list(topics)
    )


def create_fetcher_with_session(hosted: PartitionHost, *topics: FetchTopic) -> Fetcher:
    fetcher = Fetcher(hosted)
    fetcher.fetch_now(FetchRequest(session_epoch=0, topics=list(topics)), VERSION)
    return fetcher


def assert_no_pending_fetch(partition: Partition) -> None:
    """Sessions keep watching a partition between requests, but only until its next change."""
    assert all(waiter._session.fetch is None for waiter in partition.waiters)  # type: ignore[attr-defined]
    partition.wake_waiters()
    assert not partition.waiters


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
    assert pending_fetch.responses == [reference.fetch_now(incremental_request(1, max_wait_ms=0), VERSION)]
    assert_no_pending_fetch(partition)


@pytest.mark.parametrize(
    ("batch_counts", "segment_batches", "partition_limit", "min_batches", "is_delayed"),
    [
        pytest.param([3], 100, 2.5, 2.5, False, id="partition limit"),
        pytest.param([2], 100, 2.5, 2.5, True, id="log end"),
        pytest.param([4], 100, 2.5, 3, True, id="partition limit below min_bytes"),
        pytest.param([2, 2], 100, 1.5, 3, False, id="sum of partition limits"),
        pytest.param([3, 1], 100, 10, 10, False, id="response limit"),
        pytest.param([3, 0], 100, 10, 10, True, id="empty partition"),
        pytest.param([3], 2, 10, 3, False, id="segment end"),
    ],
)
async def test_min_bytes_counts_records_that_do_not_fit_the_response(
    hosted, batch_counts, segment_batches, partition_limit, min_batches, is_delayed
):
    row = fetch_partition(0, 0, partition_max_bytes=int(partition_limit * BATCH_BYTES) + 1)
    requested = []
    for name, batch_count in zip(TOPICS, batch_counts, strict=False):
        partition = hosted.create(name, config=LogConfig(segment_bytes=segment_batches * BATCH_BYTES))
        for _ in range(batch_count):
            partition.append(batch())
        requested.append(fetch_topic(name, row))
    request = FetchRequest(
        max_wait_ms=60_000, min_bytes=int(min_batches * BATCH_BYTES), max_bytes=MAX_BYTES - 1, topics=requested
    )
    result = Fetcher(hosted).begin(request, VERSION)
    assert isinstance(result, DelayedOperation) == is_delayed
    if is_delayed:
        responses = []
        result.set_callbacks(responses.append, responses.append)
        partition.wake_waiters()
        await asyncio.sleep(0)
        assert not responses, "a reread counts no bytes twice"
        result.cancel()
    else:
        assert partition_responses(to_message(result, VERSION))[0].records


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
    assert pending_fetch.responses == [reference.fetch_now(incremental_request(1, max_wait_ms=0), VERSION)]


@pytest.mark.parametrize("action", ["deleted", "recreated", "leader changed", "records deleted"])
async def test_partition_error_completes_delayed_fetch(hosted: PartitionHost, action: str) -> None:
    partition = hosted.create("a")
    for _ in range(2):
        partition.append(batch())
    fetcher, reference = (
        create_fetcher_with_session(hosted, fetch_topic("a", fetch_partition(0, 0))) for _ in range(2)
    )
    for item in (fetcher, reference):
        item.fetch_now(incremental_request(1, fetch_topic("a", fetch_partition(0, 2)), max_wait_ms=0), VERSION)
    pending_fetch = PendingFetch(
        fetcher, incremental_request(2, fetch_topic("a", fetch_partition(0, 2)), min_bytes=2 * BATCH_BYTES)
    )
    if action == "leader changed":
        hosted.set_leader("a", OTHER_ID, 1)
    elif action == "records deleted":
        partition.append(batch())
        partition.delete_records(3)
    else:
        hosted.delete("a")
        if action != "deleted":
            hosted.create("a", incarnation=2)
    await asyncio.sleep(0)
    assert pending_fetch.responses == [
        reference.fetch_now(incremental_request(2, fetch_topic("a", fetch_partition(0, 2)), max_wait_ms=0), VERSION)
    ]
    assert_no_pending_fetch(partition)


async def test_expired_fetch_returns_available_data(hosted: PartitionHost) -> None:
    partition = hosted.create("a")
    fetcher, reference = (
        create_fetcher_with_session(hosted, fetch_topic("a", fetch_partition(0, 0))) for _ in range(2)
    )
    pending_fetch = PendingFetch(fetcher, incremental_request(1, min_bytes=2 * BATCH_BYTES, max_wait_ms=1))
    partition.append(batch())
    await wait_until(lambda: pending_fetch.responses, timeout_s=5)
    assert pending_fetch.responses == [reference.fetch_now(incremental_request(1, max_wait_ms=0), VERSION)]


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
    result = fetchers[2].fetch_now(incremental_request(1, max_wait_ms=0), VERSION)
    assert [pending_fetch.responses for pending_fetch in pending_fetches] == [[result], [result]]
    assert_no_pending_fetch(partition)


@pytest.mark.pure
@pytest.mark.parametrize("is_delayed", [False, True])
async def test_unexpected_error_fails_request_and_releases_regions(
    hosted: PartitionHost, monkeypatch: pytest.MonkeyPatch, is_delayed: bool
) -> None:
    partition, fetcher = hosted.create("a"), Fetcher(hosted)
    released: list[FileRegion] = []
    release = FileRegion.release
    monkeypatch.setattr(FileRegion, "release", lambda region: (released.append(region), release(region)))
    monkeypatch.setattr(type(partition.log.transactions), "collect_aborted_for_fetch", lambda *_: 1 / 0)
    fetch = asyncio.ensure_future(fetcher.fetch(("a", 0, 0), max_wait_ms=60_000, isolation_level=READ_COMMITTED))
    if is_delayed:
        await wait_until(lambda: bool(partition.waiters))
    partition.append(batch())
    with pytest.raises(ZeroDivisionError):
        await asyncio.wait_for(fetch, 5)
    assert len(released) == 1 and not partition.waiters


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


async def test_idle_partitions_are_counted_but_not_read(hosted: PartitionHost) -> None:
    partition = hosted.create("a", 3)
    fetcher = create_fetcher_with_session(hosted, fetch_topic("a", *(fetch_partition(index, 0) for index in range(3))))
    partition.append(batch())
    assert [cached.params.partition for cached in fetcher.sessions._sessions[1].active] == [0]
    fetcher.fetch_now(incremental_request(1))
    assert (partition.stats.fetch_requests, partition.stats.bytes_out) == (6, BATCH_BYTES)


async def test_partitions_that_change_during_the_wait_keep_session_order(hosted: PartitionHost) -> None:
    partitions = [hosted.create(name) for name in TOPICS]
    fetcher = create_fetcher_with_session(hosted, *(fetch_topic(name, fetch_partition(0, 0)) for name in TOPICS))
    pending_fetch = PendingFetch(fetcher, incremental_request(1, min_bytes=2 * BATCH_BYTES))
    for partition in reversed(partitions):
        partition.append(batch())
        await asyncio.sleep(0)
    assert [topic.topic_id for topic in pending_fetch.responses[0].responses] == list(map(topic_id_for, TOPICS))


async def test_closing_a_session_lets_its_delayed_fetch_complete(hosted: PartitionHost) -> None:
    partition, idle = (hosted.create(name) for name in TOPICS)
    fetcher = create_fetcher_with_session(hosted, *(fetch_topic(name, fetch_partition(0, 0)) for name in TOPICS))
    pending_fetch = PendingFetch(fetcher, incremental_request(1))
    fetcher.fetch_now(FetchRequest(session_id=1, session_epoch=-1))
    partition.append(batch())
    await asyncio.sleep(0)
    assert [offsets(data) for data in partition_responses(pending_fetch.responses[0])] == [[0]]
    assert not partition.waiters and not idle.waiters


async def start_wide_fetch(consumer: Consumer, **fields: Any) -> asyncio.Future[FetchResponse]:
    """Run the first time slice of a fetch from the topic "wide"."""
    handler = asyncio.ensure_future(consumer.fetch(*(("wide", index, 0) for index in WIDE), **fields))
    await asyncio.sleep(0)
    assert not handler.done()
    return handler


@pytest.mark.usefixtures("slow_reads")
async def test_wide_fetch_is_spread_over_iterations(hosted: PartitionHost) -> None:
    handler = await start_wide_fetch(Fetcher(hosted))
    assert [data.partition_index for data in partition_responses(await handler)] == list(WIDE)


@pytest.mark.usefixtures("slow_reads")
async def test_append_between_iterations_of_a_wide_fetch_is_not_lost(hosted: PartitionHost) -> None:
    partition = hosted.create("wide", len(WIDE))
    handler = await start_wide_fetch(Fetcher(hosted), max_wait_ms=60_000, min_bytes=1)
    partition.append(batch())
    assert offsets(partition_responses(await asyncio.wait_for(handler, 5))[0]) == [0]


@pytest.mark.usefixtures("slow_reads")
async def test_cancelled_wide_fetch_stops_watching(hosted: PartitionHost) -> None:
    partition = hosted.create("wide")
    handler = await start_wide_fetch(Fetcher(hosted))
    assert partition.waiters
    handler.cancel()
    await asyncio.wait([handler])
    assert not partition.waiters


async def test_sessionless_fetch_does_not_wait_above_the_partition_limit(hosted: PartitionHost) -> None:
    hosted.create("a")
    fetcher = Fetcher(hosted)
    fetcher.api.waiting_memory.resize(2 * FETCHED_PARTITION_BYTES)
    request = FetchRequest(max_wait_ms=60_000, min_bytes=1, topics=[fetch_topic("a", fetch_partition(0, 0))])
    for _ in range(2):
        waiting = fetcher.begin(request, VERSION)
        assert isinstance(waiting, DelayedOperation)
        assert not isinstance(fetcher.begin(request, VERSION), DelayedOperation)
        waiting.cancel()


async def test_responses_shrink_so_that_many_slow_consumers_fit(hosted: PartitionHost) -> None:
    api, context = Fetcher(hosted).api, RequestContext(1, LISTENER, "10.0.0.1")
    api.response_memory.resize(32 << 20)
    for _ in range(200):
        api.response_memory.add(api.limit_response_bytes(1 << 20, context), context.tenant)
    assert api.response_memory.available() > 0
    context.principal = "User:neighbour"
    assert api.limit_response_bytes(500_000, context) == 500_000
