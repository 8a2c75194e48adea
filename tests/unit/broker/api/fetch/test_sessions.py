"""Tests for fetch sessions (KIP-227): epochs, incremental updates, change detection and eviction."""

from __future__ import annotations

from itertools import count

import pytest

from odradek.broker.api.fetch.sessions import (
    EVICTABLE_AFTER_IDLE_MS,
    MAX_EPOCH,
    CachedPartition,
    FetchContext,
    FetchSessionCache,
)
from odradek.protocol.errors import ErrorCode
from odradek.protocol.messages.fetch import FetchPartition, FetchRequest, FetchTopic, ForgottenTopic, PartitionData

TOPIC_NAME_VERSION = 12
TOPIC_ID_VERSION = 13


class Clock:
    def __init__(self) -> None:
        self.now_ms = 0.0

    def __call__(self) -> float:
        return self.now_ms


def request(
    *partitions: tuple[str, int], session_id: int = 0, epoch: int = 0, forget: tuple[tuple[str, int], ...] = ()
) -> FetchRequest:
    return FetchRequest(
        session_id=session_id,
        session_epoch=epoch,
        topics=[FetchTopic(topic=topic, partitions=[FetchPartition(partition=index)]) for topic, index in partitions],
        forgotten_topics_data=[ForgottenTopic(topic=topic, partitions=[index]) for topic, index in forget],
    )


def new_cache(slots: int = 10, clock: Clock | None = None) -> FetchSessionCache:
    ids = count(100)
    return FetchSessionCache(slots, lambda: next(ids), clock or Clock())


def create_session(cache: FetchSessionCache, *partitions: tuple[str, int], version: int = TOPIC_NAME_VERSION) -> int:
    fetch_context = cache.new_context(request(*partitions), version)
    session = cache.create(fetch_context.partitions, version)
    assert session is not None
    return session.id


def get_error(fetch_context: FetchContext) -> ErrorCode:
    assert fetch_context.session is None and not fetch_context.partitions
    return fetch_context.error


def test_only_initial_epoch_requests_a_session() -> None:
    cache = new_cache()
    assert cache.new_context(request(("a", 0)), TOPIC_NAME_VERSION).should_create_session
    assert not cache.new_context(request(("a", 0), epoch=-1), TOPIC_NAME_VERSION).should_create_session
    assert len(cache) == 0


def test_epochs_are_sequential_and_wrap_to_one() -> None:
    cache = new_cache()
    session_id = create_session(cache, ("a", 0))
    for epoch in (1, 2):
        assert cache.new_context(request(session_id=session_id, epoch=epoch), TOPIC_NAME_VERSION).session is not None
    assert get_error(cache.new_context(request(session_id=session_id, epoch=2), TOPIC_NAME_VERSION)) is (
        ErrorCode.INVALID_FETCH_SESSION_EPOCH
    )
    session = cache.new_context(request(session_id=session_id, epoch=3), TOPIC_NAME_VERSION).session
    assert session is not None
    session.epoch = MAX_EPOCH
    assert cache.new_context(request(session_id=session_id, epoch=MAX_EPOCH), TOPIC_NAME_VERSION).session is session
    assert session.epoch == 1


def test_unknown_session_and_topic_id_mismatch_are_rejected() -> None:
    cache = new_cache()
    assert (
        get_error(cache.new_context(request(session_id=5, epoch=1), TOPIC_NAME_VERSION))
        is ErrorCode.FETCH_SESSION_ID_NOT_FOUND
    )
    session_id = create_session(cache, ("a", 0))
    assert get_error(cache.new_context(request(session_id=session_id, epoch=1), TOPIC_ID_VERSION)) is (
        ErrorCode.FETCH_SESSION_TOPIC_ID_ERROR
    )


def test_final_epoch_closes_session() -> None:
    cache = new_cache()
    session_id = create_session(cache, ("a", 0))
    cache.new_context(request(("a", 0), session_id=session_id, epoch=-1), TOPIC_NAME_VERSION)
    assert get_error(cache.new_context(request(session_id=session_id, epoch=1), TOPIC_NAME_VERSION)) is (
        ErrorCode.FETCH_SESSION_ID_NOT_FOUND
    )


def test_an_incremental_request_adds_changes_and_forgets_partitions() -> None:
    cache = new_cache()
    session_id = create_session(cache, ("a", 0), ("b", 0))
    changes = request(("c", 0), session_id=session_id, epoch=1, forget=(("a", 0),))
    changes.topics.append(FetchTopic(topic="b", partitions=[FetchPartition(partition=0, fetch_offset=7)]))
    fetch_context = cache.new_context(changes, TOPIC_NAME_VERSION)
    assert list(fetch_context.partitions) == [("b", 0), ("c", 0)]
    assert fetch_context.partitions["b", 0].fetch_offset == 7


def test_forgetting_the_last_partition_ends_the_session() -> None:
    cache = new_cache()
    session_id = create_session(cache, ("a", 0))
    fetch_context = cache.new_context(request(session_id=session_id, epoch=1, forget=(("a", 0),)), TOPIC_NAME_VERSION)
    assert fetch_context.session is None and not fetch_context.should_create_session and not fetch_context.error
    assert len(cache) == 0


def test_a_partition_that_returned_data_is_served_last_next_time() -> None:
    cache = new_cache()
    session_id = create_session(cache, ("a", 0), ("b", 0), ("c", 0))
    session = cache.new_context(request(session_id=session_id, epoch=1), TOPIC_NAME_VERSION).session
    assert session is not None
    session.move_to_end([("a", 0)])
    assert list(session.partitions) == [("b", 0), ("c", 0), ("a", 0)]


def test_must_respond_on_records_errors_and_offset_changes() -> None:
    cached = CachedPartition(("a", 0), (0, -1, 0, -1, 1))

    def data(**fields: object) -> PartitionData:
        return PartitionData(high_watermark=5, log_start_offset=0, records=b"", preferred_read_replica=-1, **fields)  # type: ignore[arg-type]

    def must_respond(reported: PartitionData) -> bool:
        result = cached.must_include_in_response(reported, update_cache=False)
        assert cached.must_include_in_response(reported, update_cache=True) is result, (
            "update_cache=False must have no side effects"
        )
        return result

    assert must_respond(data())
    assert not must_respond(data())
    moved = data()
    moved.high_watermark = 6
    assert must_respond(moved)
    assert must_respond(data())
    with_records = data()
    with_records.records = b"x"
    assert must_respond(with_records)
    failed = data(error_code=3)
    assert must_respond(failed) and must_respond(failed)
    assert must_respond(data())
    assert not must_respond(data())


@pytest.mark.parametrize(
    ("idle_ms", "new_session_size", "is_created"),
    [(0, 1, False), (0, 2, True), (EVICTABLE_AFTER_IDLE_MS + 1, 1, True)],
)
def test_full_cache_evicts_smaller_or_idle_session(idle_ms: int, new_session_size: int, is_created: bool) -> None:
    clock = Clock()
    cache = new_cache(slots=1, clock=clock)
    create_session(cache, ("a", 0))
    clock.now_ms += idle_ms
    partitions = tuple((f"t{i}", 0) for i in range(new_session_size))
    created = cache.create(cache.new_context(request(*partitions), TOPIC_NAME_VERSION).partitions, TOPIC_NAME_VERSION)
    assert (created is not None) is is_created
    assert len(cache) == 1
    assert cache.evicted_count == int(is_created)
