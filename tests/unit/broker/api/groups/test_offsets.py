"""Tests for all versions of OffsetCommit and OffsetFetch."""

import asyncio
from typing import Any

import pytest

from odradek.protocol.errors import ErrorCode
from odradek.protocol.messages.offset_commit import (
    OffsetCommitRequest,
    OffsetCommitRequestPartition,
    OffsetCommitRequestTopic,
)
from odradek.protocol.messages.offset_fetch import (
    OffsetFetchRequest,
    OffsetFetchRequestGroup,
    OffsetFetchRequestTopic,
    OffsetFetchRequestTopics,
)
from tests.support.runner.waiting import settle
from tests.support.sim.groups import GroupRig, StorageDown
from tests.support.sim.members import join_request, sync_request

E = ErrorCode
UNKNOWN_ID = b"\xee" * 16


def commit_request(harness: GroupRig, topics: dict[str, dict[int, Any]], **fields: Any) -> OffsetCommitRequest:
    """Build a commit request from topic -> partition -> offset or (offset, metadata)."""

    def partition(index: int, value: Any) -> OffsetCommitRequestPartition:
        offset, metadata = value if isinstance(value, tuple) else (value, "m")
        return OffsetCommitRequestPartition(
            partition_index=index, committed_offset=offset, committed_leader_epoch=4, committed_metadata=metadata
        )

    return OffsetCommitRequest(
        **{"group_id": "g", **fields},
        topics=[
            OffsetCommitRequestTopic(
                name=name,
                topic_id=harness.topics[name].topic_id if name in harness.topics else UNKNOWN_ID,
                partitions=[partition(index, value) for index, value in partitions.items()],
            )
            for name, partitions in topics.items()
        ],
    )


def codes(response: Any) -> list[list[tuple[int, int]]]:
    return [[(p.partition_index, p.error_code) for p in topic.partitions] for topic in response.topics]


async def fetch(
    harness: GroupRig,
    version: int,
    topics: dict[str, list[int]] | None,
    *,
    group_id: str = "g",
    require_stable: bool = False,
) -> tuple[int, list[tuple[str, list[tuple[int, int, int, str, int]]]]]:
    """Return the group error and each topic's (partition, offset, epoch, metadata, error) tuples."""
    if version < 8:
        request_topics = None
        if topics is not None:
            request_topics = [
                OffsetFetchRequestTopic(name=name, partition_indexes=parts) for name, parts in topics.items()
            ]
        request = OffsetFetchRequest(group_id=group_id, topics=request_topics, require_stable=require_stable)
        response = await harness.call(request, version)
        error, response_topics = response.error_code, response.topics
    else:
        wanted = None
        if topics is not None:
            wanted = [
                OffsetFetchRequestTopics(
                    name=name,
                    topic_id=harness.topics[name].topic_id if name in harness.topics else UNKNOWN_ID,
                    partition_indexes=parts,
                )
                for name, parts in topics.items()
            ]
        group = OffsetFetchRequestGroup(group_id=group_id, topics=wanted)
        response = await harness.call(OffsetFetchRequest(groups=[group], require_stable=require_stable), version)
        assert [g.group_id for g in response.groups] == [group_id]
        error, response_topics = response.groups[0].error_code, response.groups[0].topics
    names = {topic.topic_id: topic.name for topic in harness.topics.values()} | {UNKNOWN_ID: "ghost"}
    return error, [
        (
            topic.name or names[topic.topic_id],
            [
                (p.partition_index, p.committed_offset, p.committed_leader_epoch, p.metadata, p.error_code)
                for p in topic.partitions
            ],
        )
        for topic in response_topics
    ]


@pytest.mark.parametrize("version", range(2, 11))
async def test_commit_stores_existing_partitions_and_preserves_order(version: int) -> None:
    harness = GroupRig()
    request = commit_request(harness, {"t": {5: 1, 0: 2, 2: 3}, "ghost": {0: 4}})
    response = await harness.call(request, version)
    missing = E.UNKNOWN_TOPIC_ID if version == 10 else E.UNKNOWN_TOPIC_OR_PARTITION
    assert codes(response) == [[(5, E.UNKNOWN_TOPIC_OR_PARTITION), (0, 0), (2, 0)], [(0, missing)]]
    assert [t.name for t in response.topics] == (["t", "ghost"] if version < 10 else ["", ""])
    assert await harness.committed("g") == {("t", 0): 2, ("t", 2): 3}
    assert "ghost" not in harness.topics


@pytest.mark.parametrize("version", range(1, 11))
async def test_fetch_returns_committed_offsets(version: int) -> None:
    harness = GroupRig()
    await harness.call(commit_request(harness, {"u": {0: 7}, "t": {1: (8, "\u00fcn\u00ef"), 0: (9, None)}}), 6)
    epoch = 4 if version >= 5 else -1
    requested = {"t": [2, 1, 0], "u": [0]}
    expected = [
        ("t", [(2, -1, -1, "", 0), (1, 8, epoch, "\u00fcn\u00ef", 0), (0, 9, epoch, "", 0)]),
        ("u", [(0, 7, epoch, "m", 0)]),
    ]
    assert await fetch(harness, version, requested) == (0, expected)
    no_offsets = [("t", [(p, -1, -1, "", 0) for p in (2, 1, 0)]), ("u", [(0, -1, -1, "", 0)])]
    assert await fetch(harness, version, requested, group_id="never-seen") == (0, no_offsets)
    if version >= 2:
        all_offsets = [
            ("t", [(0, 9, epoch, "", 0), (1, 8, epoch, "\u00fcn\u00ef", 0)]),
            ("u", [(0, 7, epoch, "m", 0)]),
        ]
        assert await fetch(harness, version, None) == (0, all_offsets)
        assert await fetch(harness, version, None, group_id="never-seen") == (0, [])


async def test_unknown_topic_id_is_error_but_unknown_name_is_not() -> None:
    harness = GroupRig()
    await harness.commit("g", 5)
    assert await fetch(harness, 10, {"ghost": [0], "t": [0]}) == (
        0,
        [("t", [(0, 5, 0, "m", 0)]), ("ghost", [(0, -1, -1, "", E.UNKNOWN_TOPIC_ID)])],
    )
    assert await fetch(harness, 9, {"ghost": [0]}) == (0, [("ghost", [(0, -1, -1, "", 0)])])


async def test_batched_fetch_deduplicates_groups_in_order() -> None:
    harness = GroupRig()
    await harness.commit("a", 1)
    await harness.commit("b", 2)
    request = OffsetFetchRequest(
        groups=[OffsetFetchRequestGroup(group_id=name, topics=None) for name in ("b", "none", "a", "b", "b")]
    )
    response = await harness.call(request, 8)
    assert [(g.group_id, g.error_code, len(g.topics)) for g in response.groups] == [
        ("b", 0, 1),
        ("none", 0, 0),
        ("a", 0, 1),
    ]


@pytest.mark.parametrize("version", [2, 9, 10])
async def test_metadata_that_is_too_long_fails_its_partition_only(version: int) -> None:
    harness = GroupRig(offset_metadata_max_bytes=4096)
    request = commit_request(harness, {"t": {0: (1, "m" * 4096), 1: (2, "m" * 4097), 2: (3, None)}})
    response = await harness.call(request, version)
    assert codes(response) == [[(0, 0), (1, E.OFFSET_METADATA_TOO_LARGE), (2, 0)]]
    assert await harness.committed("g") == {("t", 0): 1, ("t", 2): 3}
    stored = await harness.restarted().committed("g")
    assert stored == {("t", 0): 1, ("t", 2): 3}


async def test_metadata_limit_counts_utf16_units() -> None:
    harness = GroupRig(offset_metadata_max_bytes=4)
    assert await harness.commit("g", 1, metadata="\u00fc" * 4) == [E.NONE]
    assert await harness.commit("g", 1, metadata="\U0001f600" * 3) == [E.OFFSET_METADATA_TOO_LARGE]


@pytest.mark.parametrize("version", range(2, 11))
async def test_commits_from_non_members(version: int) -> None:
    harness = GroupRig()

    async def code(**fields: Any) -> int:
        response = await harness.call(commit_request(harness, {"t": {0: fields.pop("offset", 1)}}, **fields), version)
        return codes(response)[0][0][1]

    unknown = E.GROUP_ID_NOT_FOUND if version >= 9 else E.ILLEGAL_GENERATION
    assert await code(generation_id_or_member_epoch=5, member_id="x") == unknown
    assert await harness.committed("g") == {}
    assert await code(offset=3) == E.NONE
    assert await harness.committed("g") == {("t", 0): 3}
    assert await code(group_id="", offset=4) == E.NONE, "OffsetCommit accepts an empty group id"


@pytest.mark.parametrize("version", [2, 8, 10])
async def test_commits_to_a_group_with_members(version: int) -> None:
    harness = GroupRig()

    async def code(**fields: Any) -> int:
        offset = fields.pop("offset")
        response = await harness.call(commit_request(harness, {"t": {0: offset}}, **fields), version)
        return codes(response)[0][0][1]

    request = harness.start(join_request(), 3)
    await harness.time.advance(0)
    member_id = (await request).member_id
    member_fields = {"member_id": member_id, "generation_id_or_member_epoch": 1}
    assert await code(offset=1, **member_fields) == E.REBALANCE_IN_PROGRESS, "joined, but not yet synced"
    await harness.call(sync_request(1, member_id, {}), 5)
    assert await code(offset=2) == E.UNKNOWN_MEMBER_ID
    assert await code(offset=3, **{**member_fields, "generation_id_or_member_epoch": 0}) == E.ILLEGAL_GENERATION
    assert await code(offset=4, **{**member_fields, "member_id": "x"}) == E.UNKNOWN_MEMBER_ID
    assert await harness.committed("g") == {}
    assert await code(offset=5, **member_fields) == E.NONE
    assert await harness.committed("g") == {("t", 0): 5}


async def test_a_fenced_static_member_cannot_commit() -> None:
    harness = GroupRig()
    request = harness.start(join_request(instance_id="inst"), 9)
    await harness.time.advance(0)
    old = await request
    await harness.call(sync_request(1, old.member_id, {}, instance_id="inst"), 5)
    await harness.call(join_request(instance_id="inst"), 9)
    response = await harness.call(
        commit_request(
            harness,
            {"t": {0: 1}},
            member_id=old.member_id,
            group_instance_id="inst",
            generation_id_or_member_epoch=1,
        ),
        8,
    )
    assert codes(response) == [[(0, E.FENCED_INSTANCE_ID)]]


async def test_commit_is_acknowledged_only_after_write() -> None:
    harness = GroupRig()
    harness.log.stall = asyncio.Event()
    commit = asyncio.ensure_future(harness.commit("g", 42))
    await settle()
    assert not commit.done()
    assert await harness.committed("g") == {}
    assert await harness.restarted().committed("g") == {}
    harness.log.stall.set()
    assert await commit == [E.NONE]
    assert await harness.restarted().committed("g") == {("t", 0): 42}


async def test_require_stable_waits_for_commits_that_are_being_written() -> None:
    harness = GroupRig()
    harness.log.stall = asyncio.Event()
    commit = asyncio.ensure_future(harness.commit("g", 42))
    await settle()
    stable = asyncio.ensure_future(fetch(harness, 7, {"t": [0]}, require_stable=True))
    assert (await fetch(harness, 7, {"t": [0]}))[1] == [("t", [(0, -1, -1, "", 0)])]
    await settle()
    assert not stable.done()
    harness.log.stall.set()
    assert await stable == (0, [("t", [(0, 42, 0, "m", 0)])])
    assert await commit == [E.NONE]


async def test_concurrent_commits_are_batched_into_two_writes() -> None:
    harness = GroupRig(partition_count=1)
    harness.log.is_slow = True
    results = await asyncio.gather(*(harness.commit(f"g{n}", n) for n in range(200)))
    assert results == [[E.NONE]] * 200
    assert harness.log.batch_count() == 2
    restarted = harness.restarted()
    assert [await restarted.committed(f"g{n}") for n in range(200)] == [{("t", 0): n} for n in range(200)]


async def test_failed_write_returns_error_and_stores_nothing() -> None:
    harness = GroupRig()
    await harness.commit("g", 1)
    harness.log.failure = StorageDown()
    response = await harness.call(commit_request(harness, {"t": {0: 2, 9: 2}}), 8)
    assert codes(response) == [[(0, E.NOT_COORDINATOR), (9, E.UNKNOWN_TOPIC_OR_PARTITION)]]
    assert await harness.committed("g") == {("t", 0): 1}
    harness.log.failure = None
    assert await harness.commit("g", 3) == [E.NONE]


async def test_latest_commit_survives_restarts() -> None:
    harness = GroupRig()
    for round_number in range(50):
        for group in ("g1", "g2"):
            await harness.commit(group, round_number, partition=round_number % 3)
    for _ in range(2):
        harness = harness.restarted()
        for group in ("g1", "g2"):
            assert await harness.committed(group) == {("t", 0): 48, ("t", 1): 49, ("t", 2): 47}


async def test_deleting_a_topic_deletes_its_offsets_and_keeps_the_group() -> None:
    harness = GroupRig()
    await harness.commit("g", 500)
    await harness.commit("g", 3, topic="u")
    await harness.commit("h", 1)
    harness.delete_topic("t")
    await settle()
    harness.add_topic("t", 3)
    for current in (harness, harness.restarted()):
        assert await current.committed("g") == {("u", 0): 3}
        assert await current.committed("h") == {}


@pytest.mark.parametrize("version", [1, 7, 9, 10])
async def test_recreated_topic_does_not_inherit_offsets(version: int) -> None:
    harness = GroupRig()
    await harness.commit("g", 500)
    old_id = harness.topics["t"].topic_id
    harness.topics["other"] = harness.topics.pop("u")
    assert harness.add_topic("t", 3) != old_id
    assert await fetch(harness, version, {"t": [0]}) == (0, [("t", [(0, -1, -1, "", 0)])])


async def test_group_error_location_depends_on_version() -> None:
    harness = GroupRig(partition_count=1)
    for n in range(2500):
        await harness.commit("filler", n, partition=n % 3)
    restarted = harness.restarted()
    loading = E.COORDINATOR_LOAD_IN_PROGRESS
    assert await fetch(restarted, 1, {"t": [0]}) == (0, [("t", [(0, -1, -1, "", loading)])])
    for version in (2, 7, 8, 10):
        error, topics = await fetch(restarted, version, {"t": [0]})
        assert (error, topics) == (loading, [])
    response = await restarted.call(commit_request(restarted, {"t": {0: 1}}), 8)
    assert codes(response) == [[(0, loading)]]


async def test_without_an_offsets_topic_a_commit_creates_it_and_a_fetch_finds_nothing() -> None:
    harness = GroupRig(is_started=False)
    assert await fetch(harness, 8, {"t": [0]}) == (0, [("t", [(0, -1, -1, "", 0)])])
    assert await fetch(harness, 8, None) == (0, [])
    response = await harness.call(
        commit_request(harness, {"t": {0: 1}}, generation_id_or_member_epoch=3, member_id="x"), 9
    )
    assert codes(response) == [[(0, E.GROUP_ID_NOT_FOUND)]]
    assert harness.created == []
    assert await harness.commit("g", 5) == [E.NONE]
    assert harness.created == ["__consumer_offsets"]
    assert await harness.committed("g") == {("t", 0): 5}


@pytest.mark.parametrize("topics", [None, []])
async def test_only_a_fetch_of_all_topics_is_a_listing(topics: Any) -> None:
    is_listing = GroupRig().routes[OffsetFetchRequest.API_KEY].is_listing
    assert callable(is_listing)
    assert is_listing(OffsetFetchRequest(topics=topics)) == (topics is None)
    groups = [OffsetFetchRequestGroup(topics=[]), OffsetFetchRequestGroup(topics=topics)]
    assert is_listing(OffsetFetchRequest(groups=groups)) == (topics is None)
