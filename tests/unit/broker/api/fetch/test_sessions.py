"""Tests for fetch sessions (KIP-227): epochs, incremental updates, change detection and eviction."""

from __future__ import annotations

from itertools import count

import pytest

from odradek.broker.api.fetch.results import create_result
from odradek.broker.api.fetch.sessions import (
    EVICTABLE_AFTER_IDLE_MS,
    MAX_EPOCH,
    MAX_UNKNOWN_PARTITIONS,
    FetchSession,
    FetchSessionCache,
)
from odradek.broker.runtime.limits import ResourceLimits
from odradek.protocol.codec.serde import decode, encode_bytes
from odradek.protocol.errors import ErrorCode
from odradek.protocol.messages.fetch import FetchPartition, FetchRequest, FetchTopic, ForgottenTopic, PartitionData
from tests.support.harnesses.clocks import ManualClock

TOPIC_NAME_VERSION = 12
TOPIC_ID_VERSION = 13


def request(
    *partitions: tuple[str, int], session_id: int = 0, epoch: int = 0, forget: tuple[tuple[str, int], ...] = ()
) -> FetchRequest:
    return FetchRequest(
        session_id=session_id,
        session_epoch=epoch,
        topics=[FetchTopic(topic=topic, partitions=[FetchPartition(partition=index)]) for topic, index in partitions],
        forgotten_topics_data=[ForgottenTopic(topic=topic, partitions=[index]) for topic, index in forget],
    )


def new_cache(slots: int = 10, clock: ManualClock | None = None) -> FetchSessionCache:
    ids = count(100)
    return FetchSessionCache(slots, lambda: next(ids), (clock or ManualClock()).now_ms)


def resolve(
    cache: FetchSessionCache, message: FetchRequest, version: int = TOPIC_NAME_VERSION
) -> FetchSession | ErrorCode:
    return cache.resolve(decode(FetchRequest, version, encode_bytes(message, version)), version, "User:alice")


def create_session(cache: FetchSessionCache, *partitions: tuple[str, int]) -> FetchSession:
    session = resolve(cache, request(*partitions))
    assert isinstance(session, FetchSession)
    cache.try_add(session)
    return session


def read_order(session: FetchSession) -> list[object]:
    return [cached.topic for cached in sorted(session.active, key=lambda cached: cached.order)]


def result(**fields: int | bytes) -> PartitionData:
    partition_result = create_result(0)
    for name, value in fields.items():
        setattr(partition_result, name, value)
    return partition_result


def test_epochs_are_sequential_and_wrap_to_one() -> None:
    cache = new_cache()
    session = create_session(cache, ("a", 0))
    for epoch in (1, 2):
        assert resolve(cache, request(session_id=session.id, epoch=epoch)) is session
    assert resolve(cache, request(session_id=session.id, epoch=2)) is ErrorCode.INVALID_FETCH_SESSION_EPOCH
    assert resolve(cache, request(session_id=session.id, epoch=3)) is session
    session.epoch = MAX_EPOCH
    assert resolve(cache, request(session_id=session.id, epoch=MAX_EPOCH)) is session
    assert session.epoch == 1


def test_unknown_session_and_topic_id_mismatch_are_rejected() -> None:
    cache = new_cache()
    assert resolve(cache, request(session_id=5, epoch=1)) is ErrorCode.FETCH_SESSION_ID_NOT_FOUND
    incremental = request(session_id=create_session(cache, ("a", 0)).id, epoch=1)
    assert resolve(cache, incremental, TOPIC_ID_VERSION) is ErrorCode.FETCH_SESSION_TOPIC_ID_ERROR


def test_final_epoch_closes_session() -> None:
    cache = new_cache()
    session_id = create_session(cache, ("a", 0)).id
    resolve(cache, request(("a", 0), session_id=session_id, epoch=-1))
    assert resolve(cache, request(session_id=session_id, epoch=1)) is ErrorCode.FETCH_SESSION_ID_NOT_FOUND


def test_an_incremental_request_adds_changes_and_forgets_partitions() -> None:
    cache = new_cache()
    session = create_session(cache, ("a", 0), ("b", 0))
    changes = request(("c", 0), session_id=session.id, epoch=1, forget=(("a", 0),))
    changes.topics.append(FetchTopic(topic="b", partitions=[FetchPartition(partition=0, fetch_offset=7)]))
    resolve(cache, changes)
    assert read_order(session) == ["b", "c"]
    assert session.topics["b"][0].params.fetch_offset == 7


def test_forgetting_the_last_partition_ends_the_session() -> None:
    cache = new_cache()
    session = create_session(cache, ("a", 0))
    assert resolve(cache, request(session_id=session.id, epoch=1, forget=(("a", 0),))) is session
    assert session.id == len(cache) == 0


def test_a_partition_that_returned_data_is_served_last_next_time() -> None:
    session = create_session(new_cache(), ("a", 0), ("b", 0), ("c", 0))
    session.record_response({session.topics["a"][0]: result(records=b"r")})
    assert read_order(session) == ["b", "c", "a"]


def test_must_respond_on_records_errors_and_offset_changes() -> None:
    session = create_session(new_cache(), ("a", 0))
    cached = session.topics["a"][0]

    def must_respond(**fields: int | bytes) -> bool:
        is_included = cached.must_respond(result(**fields))
        session.record_response({cached: result(**fields)})
        return is_included

    assert must_respond(high_watermark=5)
    assert not must_respond(high_watermark=5)
    assert must_respond(high_watermark=6)
    assert must_respond(high_watermark=6, log_start_offset=1)
    assert must_respond(high_watermark=5)
    assert must_respond(high_watermark=5, records=b"r")
    assert must_respond(error_code=3) and must_respond(error_code=3)
    assert must_respond(high_watermark=5)
    assert not must_respond(high_watermark=5)


@pytest.mark.parametrize(
    ("idle_ms", "new_session_size", "is_created"),
    [(0, 1, False), (0, 2, True), (EVICTABLE_AFTER_IDLE_MS + 1, 1, True)],
)
def test_full_cache_evicts_smaller_or_idle_session(idle_ms: int, new_session_size: int, is_created: bool) -> None:
    clock = ManualClock()
    cache = new_cache(slots=1, clock=clock)
    create_session(cache, ("a", 0))
    clock.wall_ms += idle_ms
    partitions = tuple((f"t{i}", 0) for i in range(new_session_size))
    assert create_session(cache, *partitions).is_cached is is_created
    assert len(cache) == 1
    assert cache.evicted_count == int(is_created)


def test_session_cannot_grow_through_unknown_partitions() -> None:
    cache = FetchSessionCache(10, count(1).__next__, ManualClock().now_ms, count_partitions=lambda: 1)
    for unknown in ([("b", index) for index in range(MAX_UNKNOWN_PARTITIONS + 1)], [("b" * 250, 0)]):
        session = create_session(cache, ("a", 0))
        assert resolve(cache, request(*unknown, session_id=session.id, epoch=1)) is ErrorCode.FETCH_SESSION_ID_NOT_FOUND
        assert not create_session(cache, ("a", 0), *unknown).is_cached
        assert cache.partition_count == 0


def test_partition_limit_evicts_only_idle_sessions() -> None:
    clock = ManualClock()
    limits = ResourceLimits()
    limits.fetch_sessions.resize(2)
    cache = FetchSessionCache(10, count(1).__next__, clock.now_ms, limits)
    first = create_session(cache, ("a", 0), ("a", 1))
    assert not create_session(cache, ("a", 0)).is_cached and first.is_cached
    clock.wall_ms += EVICTABLE_AFTER_IDLE_MS + 1
    assert create_session(cache, ("a", 0)).is_cached and not first.is_cached
