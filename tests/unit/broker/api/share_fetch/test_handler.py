"""Share fetches on real logs with an in-memory persister: waiting, locks, failures and limits."""

from __future__ import annotations

import asyncio
import dataclasses
from collections.abc import AsyncIterator
from typing import Any

import pytest

from odradek.broker.api.fetch.handler import FetchApi
from odradek.broker.api.fetch.list_offsets import ListOffsetsApi
from odradek.broker.api.fetch.sessions import FetchSessionCache
from odradek.broker.api.leader_hints import LeaderHints
from odradek.broker.api.share_fetch import reader
from odradek.broker.api.share_fetch.handler import MAX_FETCH_READS, MAX_FETCH_RECORDS, ShareFetchApi
from odradek.broker.api.share_fetch.sessions import MAX_SESSION_PARTITIONS, ShareSessionCache
from odradek.broker.coordinator.share.state import ARCHIVING, MAX_WRITE_BATCHES, SharePartitionKey, ShareState
from odradek.broker.metadata.features import SHARE_VERSION
from odradek.broker.network.prefetch import ExecutorPageLoader
from odradek.broker.partition.purgatory import DelayedOperation
from odradek.broker.runtime import slicing
from odradek.broker.runtime.instruments import ShareStats
from odradek.broker.runtime.resource_limit import ResourceLimit
from odradek.broker.runtime.scheduler import Scheduler
from odradek.broker.runtime.tasks import TaskOwner
from odradek.broker.share.in_flight import (
    ACCEPT,
    MAX_EXCESS_LOCKS,
    MAX_STEP_RANGES,
    REJECT,
    RELEASE,
    RENEW,
    ShareError,
)
from odradek.broker.share.partition import (
    MAX_DEAD_LETTER_BACKOFF_S,
    RETRY_BACKOFF_S,
    DeadLetterError,
    RangeLimit,
    ShareServices,
)
from odradek.config.share_groups import DeadLetterQueue, ShareGroupConfig
from odradek.config.views import LogConfig
from odradek.protocol.api_keys import ApiKey
from odradek.protocol.errors import ErrorCode
from odradek.protocol.messages.share_acknowledge import (
    AcknowledgementBatch,
    AcknowledgePartition,
    AcknowledgeTopic,
    ShareAcknowledgeRequest,
)
from odradek.protocol.messages.share_fetch import ForgottenTopic, ShareFetchRequest
from odradek.storage.types import AppendOrigin
from tests.support.formats import batches
from tests.support.harnesses.clocks import NOW_MS, advance_loop_time
from tests.support.harnesses.fake_persister import FakePersister
from tests.support.harnesses.partition_host import NODE_ID, OTHER_ID, PartitionHost, request_context, topic_id_for
from tests.support.runner.waiting import settle

TOPIC_ID = topic_id_for("jobs")
KEY = SharePartitionKey("workers", TOPIC_ID, 0)


@pytest.fixture(autouse=True)
def long_time_slices(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the number of event loop iterations independent of the machine's speed."""
    monkeypatch.setattr(slicing, "SLICE_NS", 10**15)


@pytest.fixture(autouse=True)
def _assume_cached_pages(monkeypatch: pytest.MonkeyPatch) -> None:
    """On macOS, every fetch would otherwise wait for an executor to load its batch headers."""
    monkeypatch.setattr(reader, "is_resident", lambda *_: True)


async def advance_and_settle(seconds: float = 0) -> None:
    advance_loop_time(seconds)
    await settle()


class FakeDeadLetterQueues:
    """Writes one dead letter at a time, unless `is_failing`."""

    def __init__(self) -> None:
        self.queue: DeadLetterQueue | None = None
        self.is_failing = False
        self.offsets: list[int] = []

    def is_enabled(self, group_id: str) -> bool:
        return self.queue is not None

    def find_queue(self, group_id: str) -> DeadLetterQueue | None:
        return self.queue

    async def write(self, source: Any, queue: DeadLetterQueue, letters: Any) -> int:
        if self.is_failing:
            raise DeadLetterError("failing")
        self.offsets.append(letters[0].offsets[0])
        return 1


class Queue:
    """The handler, a topic, and the session epochs of the members."""

    def __init__(self, hosted: PartitionHost, partition_count: int = 2) -> None:
        self.hosted, self.persister, self.stats = hosted, FakePersister(), ShareStats()
        self.tasks, self.partition_limit = TaskOwner("test"), ResourceLimit(maximum=100)
        self.config = ShareGroupConfig(max_share_sessions=3)
        self.epochs: dict[str, int] = {}
        self.principal = "User:ann"
        self.dead_letters = FakeDeadLetterQueues()
        hosted.create("jobs", partition_count)
        self.persister.states = {KEY._replace(partition=i): ShareState(start_offset=0) for i in range(partition_count)}

        def image() -> Any:
            return dataclasses.replace(hosted.image(), features={SHARE_VERSION: 1})

        find_offset = ListOffsetsApi(hosted.manager, hosted.executors).find_offset
        self.range_limit = ResourceLimit()
        services = ShareServices(
            self.persister,
            find_offset,
            self.tasks,
            Scheduler(),
            hosted.clock.now_ms,
            self.stats,
            RangeLimit(self.range_limit),
            self.dead_letters,
        )
        self.api = ShareFetchApi(
            fetch=FetchApi(hosted.manager, image, FetchSessionCache(0, int, float), LeaderHints(image), 1 << 26),
            services=services,
            sessions=ShareSessionCache(
                services=services,
                config=lambda: self.config,
                session_limit=ResourceLimit(),
                partition_limit=self.partition_limit,
                watch_connection=lambda *_: True,
            ),
            config=lambda: self.config,
            page_loader=ExecutorPageLoader(hosted.executors, self.tasks, 0, pytest.fail),
            executors=hosted.executors,
        )

    def append(self, count: int, partition: int = 0, timestamp: int = NOW_MS) -> None:
        batch = batches.from_values(*["v"] * count, timestamp=timestamp)
        self.hosted.manager.get("jobs", partition).append(bytearray(batch))

    def _request(self, member: str, rows: Any, partitions: Any = (0,)) -> dict[str, Any]:
        epoch = self.epochs.get(member, 0)
        self.epochs[member] = epoch + 1
        acknowledgements = [AcknowledgementBatch(first, last, types) for first, last, *types in rows]
        topic = AcknowledgeTopic(TOPIC_ID, [AcknowledgePartition(index, acknowledgements) for index in partitions])
        return {"group_id": KEY.group_id, "member_id": member, "share_session_epoch": epoch, "topics": [topic]}

    async def fetch(self, member: str, *rows: Any, partitions: Any = (0,), **fields: Any) -> Any:
        """Return {partition: acquired ranges or error code}, or the top-level error code."""
        limits = {"min_bytes": 1, "max_records": 500, "batch_size": 500}
        request = ShareFetchRequest(**self._request(member, rows, partitions) | limits | fields)
        context = request_context(ApiKey.SHARE_FETCH, 2)
        context.principal = self.principal
        response = await self.api.share_fetch(request, context)
        if isinstance(response, DelayedOperation):
            operation, future = response, asyncio.get_running_loop().create_future()
            operation.set_callbacks(future.set_result, future.set_exception)
            try:
                response = await future
            finally:
                operation.cancel()
        results = {}
        for row in (row for topic in response.responses for row in topic.partitions):
            if row.acquired_records:
                row.records.release()
            if row.acquired_records or row.error_code:
                acquired = [(r.first_offset, r.last_offset, r.delivery_count) for r in row.acquired_records]
                results[row.partition_index] = row.error_code or acquired
        return response.error_code or results

    async def start_fetch(self, member: str, *rows: Any, **fields: Any) -> asyncio.Task[Any]:
        task = self.tasks.spawn("fetch", self.fetch(member, *rows, **{"max_wait_ms": 100_000} | fields))
        await advance_and_settle()
        return task

    async def acknowledge(self, member: str, *rows: Any, **fields: Any) -> int:
        request = ShareAcknowledgeRequest(**self._request(member, rows) | fields)
        response = await self.api.share_acknowledge(request, request_context(ApiKey.SHARE_ACKNOWLEDGE, 2))
        return response.error_code or response.responses[0].partitions[0].error_code


@pytest.fixture
async def queue(hosted: PartitionHost, request: pytest.FixtureRequest) -> AsyncIterator[Queue]:
    queue = Queue(hosted, getattr(request, "param", 2))
    yield queue
    queue.api.stop()
    await queue.tasks.close()
    assert (queue.stats.session_count, queue.stats.partition_count, queue.partition_limit.used) == (0, 0, 0)
    assert queue.range_limit.used == 0
    assert not queue.stats.pending_dead_letters and not queue.stats.blocked_dead_letters


async def test_waiting_fetches_are_served_in_order_and_a_cancelled_one_acquires_nothing(queue: Queue) -> None:
    first, second = await queue.start_fetch("a"), await queue.start_fetch("b", max_records=1)
    first.cancel()
    await advance_and_settle()
    for _ in range(2):
        queue.append(2)
    assert await queue.fetch("c", max_wait_ms=100_000) == {0: [(2, 3, 1)]}
    assert second.result() == {0: [(0, 1, 1)]}


async def test_a_fetch_that_needs_more_bytes_does_not_hold_back_others(queue: Queue) -> None:
    large, small = await queue.start_fetch("a", min_bytes=500), await queue.start_fetch("b")
    queue.append(1)
    await advance_and_settle()
    assert small.result() == {0: [(0, 0, 1)]} and not large.done()
    queue.append(100)
    assert await large == {0: [(1, 100, 1)]}


async def test_a_fetch_that_could_not_pin_a_file_is_served_once_files_are_free(queue: Queue) -> None:
    pinned_files = queue.api.fetch.pinned_files
    queue.append(1)
    pinned_files.resize(10)
    pinned_files.add(10, "greedy")
    waiting = await queue.start_fetch("a")
    assert not waiting.done()
    pinned_files.add(-10, "greedy")
    queue.api.fetch.release_pinned_files()
    await advance_and_settle()
    assert waiting.result() == {0: [(0, 0, 1)]}


async def test_max_records_spans_the_partitions_and_each_gets_its_turn(queue: Queue) -> None:
    for partition in (0, 0, 1, 1):
        queue.append(5, partition)
    results = [await queue.fetch("a", partitions=(0, 1), max_records=5) for _ in range(2)]
    assert results == [{0: [(0, 4, 1)]}, {1: [(0, 4, 1)]}]


async def test_locks_expire_unless_they_are_renewed(queue: Queue) -> None:
    queue.append(4)
    await queue.fetch("a")
    waiting = await queue.start_fetch("b")
    await advance_and_settle(20)
    assert await queue.acknowledge("a", (0, 1, RENEW), is_renew_ack=True) == 0
    await advance_and_settle(11)
    assert waiting.result() == {0: [(2, 3, 2)]}
    await advance_and_settle(20)
    assert await queue.fetch("b") == {0: [(0, 1, 2)]}
    assert (queue.stats.expired_locks, queue.stats.redelivered_records, queue.stats.acquired_records) == (4, 4, 8)


async def test_acknowledgements_wait_for_their_write_and_share_the_next_one(queue: Queue) -> None:
    queue.append(3)
    await queue.fetch("a")
    queue.persister.gate.clear()
    pending = [asyncio.ensure_future(queue.acknowledge("a", (offset, offset, ACCEPT))) for offset in (0, 0, 1, 2)]
    await advance_and_settle()
    assert not any(task.done() for task in pending)
    queue.persister.gate.set()
    assert await asyncio.gather(*pending) == [0] * 4
    assert [update.start_offset for _, update in queue.persister.writes] == [1, 3]


async def test_a_fragmented_acknowledgement_is_stored_in_several_writes(queue: Queue) -> None:
    count = MAX_WRITE_BATCHES + 2
    queue.append(count)
    await queue.fetch("a")
    assert await queue.acknowledge("a", (0, count - 1, *[RELEASE, ACCEPT] * (count // 2))) == 0
    assert [len(update.batches) for _, update in queue.persister.writes] == [MAX_WRITE_BATCHES, 2]
    assert len(queue.persister.states[KEY].batches) == count


async def test_a_fetch_acquires_a_limited_number_of_ranges_and_batches(queue: Queue) -> None:
    count = 2 * MAX_STEP_RANGES + 2
    queue.append(count)
    await queue.fetch("a")
    await queue.acknowledge("a", (0, count - 1, *[RELEASE, ACCEPT] * (count // 2)))
    for _ in range(MAX_STEP_RANGES + 1):
        queue.append(1, partition=1)
    for partition in (1, 0):
        acquired = await queue.fetch("b", partitions=(0, 1), max_records=1 << 20, batch_size=1)
        assert {index: len(ranges) for index, ranges in acquired.items()} == {1 - partition: MAX_STEP_RANGES}


async def test_a_failed_write_is_repeated_and_keeps_the_locks(queue: Queue) -> None:
    queue.append(4)
    await queue.fetch("a")
    queue.persister.error = ErrorCode.NOT_COORDINATOR
    assert await queue.acknowledge("a", (0, 1, ACCEPT, RELEASE)) == ErrorCode.COORDINATOR_NOT_AVAILABLE
    repeated = asyncio.ensure_future(queue.acknowledge("a", (0, 0, ACCEPT)))
    waiting = await queue.start_fetch("b")
    await advance_and_settle(RETRY_BACKOFF_S + 0.01)
    assert repeated.result() == ErrorCode.COORDINATOR_NOT_AVAILABLE and not waiting.done()
    queue.persister.error = None
    await advance_and_settle(RETRY_BACKOFF_S + 0.01)
    assert waiting.result() == {0: [(1, 1, 2)]}
    assert await queue.acknowledge("a", (2, 3, ACCEPT)) == 0
    assert queue.persister.states[KEY][2:4] == (1, 2)


async def test_an_unavailable_coordinator_delays_the_fetch_without_an_error(queue: Queue) -> None:
    queue.append(1)
    queue.persister.error = ErrorCode.COORDINATOR_LOAD_IN_PROGRESS
    waiting = await queue.start_fetch("a", max_wait_ms=500)
    assert not waiting.done()
    await advance_and_settle(1)
    queue.persister.error = None
    assert (waiting.result(), await queue.fetch("a")) == ({}, {0: [(0, 0, 1)]})


@pytest.mark.parametrize("closes_session", [False, True])
async def test_altered_offsets_take_effect(queue: Queue, closes_session: bool) -> None:
    queue.append(10)
    await queue.fetch("a")
    if closes_session:
        await queue.acknowledge("a", (0, 9, ACCEPT), share_session_epoch=-1)
    await queue.persister.initialize({KEY: 7}, state_epoch=5)
    if not closes_session:
        assert await queue.acknowledge("a", (0, 9, ACCEPT)) == ErrorCode.NOT_LEADER_OR_FOLLOWER
    assert await queue.fetch("b") == {0: [(7, 9, 1)]}


@pytest.mark.parametrize("state", [ShareState(state_epoch=5, start_offset=0), ShareState()], ids=["reset", "recreated"])
async def test_an_idle_session_does_not_hide_a_change_of_the_stored_state(queue: Queue, state: ShareState) -> None:
    queue.config = queue.config._replace(defaults=queue.config.defaults._replace(auto_offset_reset="earliest"))
    queue.append(10)
    await queue.fetch("a")
    await queue.acknowledge("a", (0, 9, ACCEPT))
    queue.persister.states[KEY] = state
    assert await queue.fetch("b", max_wait_ms=1000) == {0: [(0, 9, 1)]}


@pytest.mark.parametrize("error", [None, ErrorCode.NOT_COORDINATOR])
async def test_a_new_session_keeps_the_locks_of_others(queue: Queue, error: ErrorCode | None) -> None:
    queue.append(10)
    await queue.fetch("a")
    await queue.acknowledge("a", (0, 4, ACCEPT))
    queue.persister.error = error
    assert await queue.fetch("b") == {}
    queue.persister.error = None
    assert await queue.acknowledge("a", (5, 9, ACCEPT)) == 0


async def test_the_latest_offset_is_stored_before_any_acknowledgement(queue: Queue) -> None:
    queue.persister.states[KEY] = ShareState()
    queue.append(3)
    waiting = await queue.start_fetch("a")
    assert queue.persister.states[KEY].start_offset == 3
    queue.append(1)
    assert await waiting == {0: [(3, 3, 1)]}


async def test_a_new_leader_epoch_starts_from_the_stored_state(queue: Queue) -> None:
    queue.append(6)
    await queue.fetch("a")
    await queue.acknowledge("a", (2, 3, ACCEPT, RELEASE))
    await queue.fetch("a")
    waiting = await queue.start_fetch("b")
    queue.hosted.set_leader("jobs", OTHER_ID, 1)
    assert await waiting == {0: ErrorCode.NOT_LEADER_OR_FOLLOWER}
    assert await queue.acknowledge("a", (0, 0, ACCEPT)) == ErrorCode.NOT_LEADER_OR_FOLLOWER
    queue.hosted.set_leader("jobs", NODE_ID, 2)
    assert await queue.fetch("b") == {0: [(0, 1, 1), (3, 3, 2), (4, 5, 1)]}


async def test_deleting_the_topic_ends_the_wait(queue: Queue) -> None:
    waiting = await queue.start_fetch("a")
    queue.hosted.delete("jobs")
    assert await waiting == {0: ErrorCode.UNKNOWN_TOPIC_OR_PARTITION}


async def test_a_scheduled_record_is_delivered_when_it_is_due(queue: Queue) -> None:
    queue.hosted.configure("jobs", LogConfig(delivery_mode="scheduled"))
    queue.append(2, timestamp=NOW_MS + 5_000)
    waiting = await queue.start_fetch("a")
    assert not waiting.done()
    queue.hosted.timers.advance_ms(10_000)
    assert await waiting == {0: [(0, 1, 1)]}


@pytest.mark.pure
async def test_headers_that_are_not_cached_are_loaded_first(queue: Queue, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reader, "read_resident", lambda *_: None)
    monkeypatch.setattr(reader, "is_resident", lambda *_: False)
    queue.append(2)
    assert await queue.fetch("a") == {}
    assert await queue.fetch("a", max_wait_ms=100_000) == {0: [(0, 1, 1)]}


async def test_a_member_whose_locks_hold_back_a_backlog_gets_an_early_response(queue: Queue) -> None:
    queue.append(2000)
    queue.append(1)
    await queue.fetch("a")
    holder, other = await queue.start_fetch("a"), await queue.start_fetch("b")
    await advance_and_settle(1)
    assert holder.result() == {} and not other.done()
    await queue.acknowledge("a", (0, 1999, ACCEPT))
    assert await other == {0: [(2000, 2000, 1)]}


async def test_a_huge_batch_is_acquired_in_parts(queue: Queue) -> None:
    end = queue.config.defaults.partition_max_record_locks + MAX_EXCESS_LOCKS
    queue.append(end + 5)
    assert await queue.fetch("a") == {0: [(0, end - 1, 1)]}
    assert await queue.fetch("a", (0, end - 1, ACCEPT)) == {0: [(end, end + 4, 1)]}


@pytest.mark.parametrize("codec", [batches.NONE, batches.GZIP])
@pytest.mark.parametrize(
    ("kept", "start_offset", "first"), [((), 0, 10), ((0,), 2, 10), ((0, 7), 2, 7), ((0, 2), 2, 2)]
)
async def test_offsets_are_not_acquired_without_a_record(
    queue: Queue, codec: int, kept: tuple[int, ...], start_offset: int, first: int
) -> None:
    section = b"".join(batches.encode_record(batches.Record(), offset, 0) for offset in kept)
    fields = {"count": len(kept), "last_offset_delta": 9, "partition_leader_epoch": 0}
    compacted = batches.build([], codec=codec, section=batches.compress(codec, section), **fields)
    queue.hosted.manager.get("jobs", 0).log.append(compacted, leader_epoch=0, origin=AppendOrigin.REPLICATION)
    queue.append(1)
    queue.persister.states[KEY] = ShareState(start_offset=start_offset)
    assert await queue.fetch("a", max_records=1, share_acquire_mode=1, max_wait_ms=100_000) == {0: [(first, first, 1)]}
    assert queue.persister.states[KEY].start_offset == first


MANY = MAX_FETCH_READS + 6


@pytest.mark.parametrize("queue", [MANY], indirect=True)
async def test_many_partitions_are_loaded_read_and_released_in_steps(
    queue: Queue, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(slicing, "SLICE_NS", 0)
    for partition in range(MANY):
        queue.append(1, partition)
    fetch = asyncio.ensure_future(queue.fetch("a", partitions=range(MANY), min_bytes=1 << 20, max_wait_ms=100_000))
    await asyncio.sleep(0)
    assert 0 < queue.stats.partition_count < MANY
    assert len(await fetch) == MAX_FETCH_READS
    assert len(await queue.fetch("a")) == MANY - MAX_FETCH_READS
    await queue.acknowledge("a", share_session_epoch=-1)
    assert 0 < queue.stats.partition_count < MANY
    await settle(MANY)
    assert (queue.stats.partition_count, len(queue.persister.writes)) == (0, MANY)


@pytest.mark.parametrize("queue", [MANY], indirect=True)
async def test_a_session_can_end_and_return_between_steps(queue: Queue, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(slicing, "SLICE_NS", 0)
    fetch = asyncio.ensure_future(queue.fetch("a", partitions=range(MANY)))
    await asyncio.sleep(0)
    await queue.acknowledge("a", share_session_epoch=-1)
    await advance_and_settle()
    assert (await fetch, queue.stats.partition_count) == ({}, 0)
    await queue.fetch("b", partitions=range(MANY))
    await queue.acknowledge("b", share_session_epoch=-1)
    queue.append(1, MANY - 1)
    assert await queue.fetch("b", partitions=[MANY - 1], share_session_epoch=0) == {MANY - 1: [(0, 0, 1)]}
    await settle(MANY)
    assert not queue.persister.writes  # the end of the first session has not released the new lock


async def test_max_records_is_capped(queue: Queue) -> None:
    queue.append(MAX_FETCH_RECORDS)
    queue.append(1, partition=1)
    assert await queue.fetch("a", partitions=(0, 1), max_records=1 << 30) == {0: [(0, MAX_FETCH_RECORDS - 1, 1)]}


@pytest.mark.parametrize("epoch", [0, 1], ids=["new session", "same session"])
async def test_a_session_has_only_one_waiting_fetch(queue: Queue, epoch: int) -> None:
    first = await queue.start_fetch("a")
    second = await queue.start_fetch("a", share_session_epoch=epoch)
    assert first.result() == {}
    queue.append(1)
    assert await second == {0: [(0, 0, 1)]}


async def test_a_fetch_does_not_wait_with_results_for_partitions_outside_its_session(queue: Queue) -> None:
    await queue.fetch("a")
    forgotten = [ForgottenTopic(TOPIC_ID, list(range(1, 50)))]
    assert (await queue.start_fetch("a", (0, 0, ACCEPT), partitions=range(50), forgotten_topics_data=forgotten)).done()


@pytest.mark.parametrize("queue", [3], indirect=True)
async def test_eviction_at_the_range_limit_spares_a_small_share_partition(queue: Queue) -> None:
    queue.range_limit.resize(12)
    for partition in (0, *(1, 2) * 6):
        queue.append(1, partition)
    for partition in range(3):
        await queue.fetch("a" if partition == 0 else "b", partitions=(partition,), batch_size=1)
    assert queue.range_limit.hit_count
    assert await queue.acknowledge("a", (0, 0, ACCEPT)) == 0


async def test_eviction_at_the_range_limit_discards_locks_and_keeps_acknowledgements(queue: Queue) -> None:
    queue.range_limit.resize(10)
    for partition in (0, 1) * 6:
        queue.append(1, partition)
    await queue.fetch("a", batch_size=1)
    assert await queue.acknowledge("a", (0, 0, ACCEPT)) == 0
    await queue.fetch("b", partitions=(1,), batch_size=1)
    assert queue.range_limit.used <= 10 and queue.range_limit.hit_count == 1
    assert await queue.acknowledge("a", (1, 1, ACCEPT)) != 0
    assert await queue.fetch("a") == {0: [(1, 5, 1)]}


async def test_a_session_ends_if_all_of_its_partitions_are_denied(
    queue: Queue, monkeypatch: pytest.MonkeyPatch
) -> None:
    def deny(*_: object) -> str:
        raise ShareError(ErrorCode.TOPIC_AUTHORIZATION_FAILED)

    monkeypatch.setattr(queue.api, "resolve_topic", deny)
    assert await queue.fetch("a") == {0: ErrorCode.TOPIC_AUTHORIZATION_FAILED}
    assert (queue.stats.session_count, queue.partition_limit.used) == (0, 0)


async def test_sessions_and_their_partitions_are_limited(queue: Queue) -> None:
    assert await queue.fetch("x", partitions=range(101)) == ErrorCode.SHARE_SESSION_LIMIT_REACHED
    assert await queue.fetch("y", partitions=range(MAX_SESSION_PARTITIONS + 1)) == ErrorCode.INVALID_REQUEST
    assert [await queue.fetch(member) for member in "abc"] == [{}] * 3
    rejected = await queue.start_fetch("d", max_wait_ms=500)
    assert not rejected.done()
    await advance_and_settle(1)
    assert rejected.result() == ErrorCode.SHARE_SESSION_LIMIT_REACHED


@pytest.mark.parametrize("queue", [100], indirect=True)
@pytest.mark.parametrize("partition_counts", [(1, 1, 1), (90, 10)], ids=["sessions", "partitions"])
async def test_a_principal_cannot_lock_out_another(queue: Queue, partition_counts: tuple[int, ...]) -> None:
    for member, count in enumerate(partition_counts):
        await queue.fetch(str(member), partitions=range(count))
    assert await queue.fetch("a") == ErrorCode.SHARE_SESSION_LIMIT_REACHED
    queue.principal = "User:bob"
    queue.append(1)
    assert await queue.fetch("b") == {0: [(0, 0, 1)]}
    assert queue.stats.session_count <= queue.config.max_share_sessions


async def test_a_dead_letter_is_written_only_after_its_state_is_stored(queue: Queue) -> None:
    queue.dead_letters.queue = DeadLetterQueue("dlq.jobs", False)
    queue.append(3)
    await queue.fetch("a")
    queue.persister.error = ErrorCode.COORDINATOR_NOT_AVAILABLE
    assert await queue.acknowledge("a", (0, 2, REJECT, ACCEPT, REJECT)) == ErrorCode.COORDINATOR_NOT_AVAILABLE
    await advance_and_settle(RETRY_BACKOFF_S)
    assert not queue.dead_letters.offsets
    queue.persister.error = None
    for _ in range(2):
        await advance_and_settle(RETRY_BACKOFF_S)
    assert (queue.dead_letters.offsets, queue.persister.states[KEY].start_offset) == ([0, 2], 3)


@pytest.mark.parametrize("event", ["repair", "reload", "disable", "reset"])
async def test_a_failing_dead_letter_stays_pending_after_the_last_session(queue: Queue, event: str) -> None:
    dead_letters, states = queue.dead_letters, queue.persister.states
    dead_letters.queue, dead_letters.is_failing = DeadLetterQueue("dlq.jobs", False), True
    queue.append(2)
    await queue.fetch("a")
    assert await queue.acknowledge("a", (0, 1, REJECT), share_session_epoch=-1) == 0
    for _ in range(10):
        await advance_and_settle(MAX_DEAD_LETTER_BACKOFF_S)
    assert states[KEY].batches == [(0, 1, ARCHIVING, 1)]
    assert (queue.stats.pending_dead_letters, len(queue.stats.blocked_dead_letters)) == (2, 1)
    dead_letters.is_failing = False
    if event == "reload":
        queue.api.stop()
        assert await queue.fetch("b") == {}
        await queue.acknowledge("b", share_session_epoch=-1)
    elif event == "disable":
        dead_letters.queue = None
    elif event == "reset":
        await queue.persister.initialize({KEY: 1}, state_epoch=1)
    await advance_and_settle(MAX_DEAD_LETTER_BACKOFF_S)
    assert dead_letters.offsets == ([0, 1] if event in ("repair", "reload") else [])
    assert (states[KEY].start_offset, queue.stats.partition_count) == (1 if event == "reset" else 2, 0)


async def test_deleted_records_behind_a_pending_dead_letter_are_skipped(queue: Queue) -> None:
    queue.dead_letters.queue, queue.dead_letters.is_failing = DeadLetterQueue("dlq.jobs", False), True
    queue.append(3)
    await queue.fetch("a")
    await queue.acknowledge("a", (0, 0, REJECT))
    queue.append(2)
    queue.hosted.manager.get("jobs", 0).delete_records(4)
    assert await queue.fetch("b") == {0: [(4, 4, 1)]}
    assert await queue.acknowledge("a", (1, 2, RELEASE)) == 0
    assert await queue.fetch("a") == {}
    assert queue.persister.states[KEY][2:4] == (0, 3)  # the start offset and the delivery complete count
