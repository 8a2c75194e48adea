"""Offset commit and fetch, group deletion, durability and commit validation."""

from collections.abc import Callable

import pytest

from tests.integration.conftest import address
from tests.support.brokers.process import BrokerProcess
from tests.support.clients.groups import RawClassicMember, describe, find_coordinator, list_group_states
from tests.support.clients.offsets import commit, fetch_committed
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.formats import batches

PROPERTIES = {"offsets.topic.num.partitions": "5"}
NO_COMMIT = (-1, -1, "")


def _commit_rows(client: RawClient, version: int, group: str, topics: dict[str, list[dict]]) -> dict[str, list[tuple]]:
    """Commit as a simple consumer and return (partition, error) pairs by topic, in response order."""
    find_coordinator(client, group)
    rows = [{"name": name, "partitions": partitions} for name, partitions in topics.items()]
    response = client.request(
        "offset_commit", version, group_id=group, generation_id_or_member_epoch=-1, member_id="", topics=rows
    )
    assert len(response.topics) == len({row.name for row in response.topics})
    return {row.name: [(part.partition_index, part.error_code) for part in row.partitions] for row in response.topics}


def _row(partition: int, offset: int, metadata: str | None = "", epoch: int | None = None) -> dict:
    row = {"partition_index": partition, "committed_offset": offset, "committed_metadata": metadata}
    return row if epoch is None else row | {"committed_leader_epoch": epoch}


def _fetch(client: RawClient, version: int, group: str, topics: dict[str, list[int]] | None, stable: bool = False):
    """Send OffsetFetch in the given version's format and return the topic results."""
    find_coordinator(client, group)
    requested = None if topics is None else [{"name": n, "partition_indexes": p} for n, p in topics.items()]
    options = {"require_stable": stable} if version >= 7 else {}
    if version < 8:
        response = client.request("offset_fetch", version, group_id=group, topics=requested, **options)
        assert version < 2 or response.error_code == 0
        return response.topics
    response = client.request("offset_fetch", version, groups=[{"group_id": group, "topics": requested}], **options)
    assert [row.group_id for row in response.groups] == [group]
    assert response.groups[0].error_code == 0
    return response.groups[0].topics


def _as_dict(topics) -> dict[tuple[str, int], tuple[int, int, str]]:
    return {
        (row.name, part.partition_index): (
            part.committed_offset,
            getattr(part, "committed_leader_epoch", -1),
            part.metadata,
            part.error_code,
        )
        for row in topics
        for part in row.partitions
    }


def test_commit_metadata_is_stored_unless_too_large(broker: BrokerProcess, client: RawClient, make_name) -> None:
    topic, group = make_name(), make_name("group")
    client.create_topic(topic, 4)
    rows = [_row(0, 1, "m" * 4096), _row(1, 2, "m" * 4097), _row(2, 3, None), _row(3, 4, "ünï")]
    assert _commit_rows(client, 8, group, {topic: rows})[topic] == [(0, 0), (1, 12), (2, 0), (3, 0)]
    expected = {
        (topic, 0): (1, -1, "m" * 4096, 0),
        (topic, 1): (-1, -1, "", 0),
        (topic, 2): (3, -1, "", 0),
        (topic, 3): (4, -1, "ünï", 0),
    }
    assert _as_dict(_fetch(client, 7, group, {topic: [0, 1, 2, 3]}, stable=True)) == expected
    del expected[topic, 1]
    assert _as_dict(_fetch(client, 7, group, None, stable=True)) == expected
    broker.restart()
    with RawClient(address(broker)) as new_client:
        assert _as_dict(_fetch(new_client, 7, group, None, stable=True)) == expected


@pytest.mark.parametrize("version", [2, 5, 8, 9])
def test_commit_for_unknown_partitions(client: RawClient, make_name, version: int) -> None:
    topic, missing_topic, group = make_name(), make_name("ghost"), make_name("group")
    client.create_topic(topic, 3)
    rows = {topic: [_row(5, 1), _row(0, 2), _row(2, 3)], missing_topic: [_row(0, 4)]}
    results = _commit_rows(client, version, group, rows)
    assert results.keys() == {topic, missing_topic}
    assert sorted(results[topic]) == [(0, 0), (2, 0), (5, 3)]
    assert results[missing_topic] == [(0, 3)]
    requested = {topic: [5, 0, 2], missing_topic: [0]}
    for fetch_version in client.supported_versions("offset_fetch", 1, 2, 5, 6, 7, 8, 9):
        found = _fetch(client, fetch_version, group, requested)
        assert [(row.name, [part.partition_index for part in row.partitions]) for row in found] == list(
            requested.items()
        )
        offsets = [part.committed_offset for row in found for part in row.partitions]
        assert offsets == [-1, 2, 3, -1]
        assert all(part.error_code == 0 for row in found for part in row.partitions)
    stored = _as_dict(_fetch(client, 7, group, None))
    assert stored.keys() == {(topic, 0), (topic, 2)}
    assert missing_topic not in client.topic_names()


def test_commit_v10_uses_topic_ids(client: RawClient, make_name) -> None:
    topic, group = make_name(), make_name("group")
    topic_id = client.create_topic(topic, 3)
    find_coordinator(client, group)
    unknown_topic_id = b"\x01" * 16
    rows = [
        {"topic_id": topic_id, "partitions": [_row(5, 1), _row(0, 2), _row(2, 3)]},
        {"topic_id": unknown_topic_id, "partitions": [_row(0, 4)]},
    ]
    response = client.request(
        "offset_commit", 10, group_id=group, generation_id_or_member_epoch=-1, member_id="", topics=rows
    )
    found = {
        row.topic_id: sorted((part.partition_index, part.error_code) for part in row.partitions)
        for row in response.topics
    }
    assert found == {topic_id: [(0, 0), (2, 0), (5, 3)], unknown_topic_id: [(0, 100)]}
    requested = [
        {"topic_id": topic_id, "partition_indexes": [5, 0, 2]},
        {"topic_id": unknown_topic_id, "partition_indexes": [0]},
    ]
    response = client.request("offset_fetch", 10, groups=[{"group_id": group, "topics": requested}])
    rows_by_id = {row.topic_id: row.partitions for row in response.groups[0].topics}
    assert [part.committed_offset for part in rows_by_id[topic_id]] == [-1, 2, 3]
    assert [(part.error_code, part.committed_offset) for part in rows_by_id[unknown_topic_id]] == [(100, -1)]


def test_offset_fetch_versions_agree(client: RawClient, make_name) -> None:
    topic_a, topic_b, group, unknown_group = (
        make_name("one"),
        make_name("two"),
        make_name("group"),
        make_name("stranger"),
    )
    for topic in (topic_a, topic_b):
        client.create_topic(topic, 2)
    rows = {topic: [_row(0, 7, "meta", epoch=0)] for topic in (topic_a, topic_b)}
    assert _commit_rows(client, 8, group, rows) == {topic_a: [(0, 0)], topic_b: [(0, 0)]}
    for version in client.supported_versions("offset_fetch", 1, 2, 3, 4, 5, 6, 7, 8, 9):
        epoch = 0 if version >= 5 else -1
        expected = {(topic, 0): (7, epoch, "meta", 0) for topic in (topic_a, topic_b)}
        if version >= 2:
            assert _as_dict(_fetch(client, version, group, None)) == expected
        named = _as_dict(_fetch(client, version, group, {topic_a: [0, 1], topic_b: [0, 1]}))
        assert named == expected | {(topic, 1): (-1, -1, "", 0) for topic in (topic_a, topic_b)}
        assert _as_dict(_fetch(client, version, unknown_group, {topic_a: [0]})) == {(topic_a, 0): (-1, -1, "", 0)}
    for version in client.supported_versions("offset_fetch", 8, 9):
        groups = [{"group_id": name, "topics": None} for name in (group, unknown_group)]
        response = client.request("offset_fetch", version, groups=groups)
        found = {row.group_id: row for row in response.groups}
        assert len(response.groups) == 2
        assert found.keys() == {group, unknown_group}
        assert _as_dict(found[group].topics) == {(topic, 0): (7, 0, "meta", 0) for topic in (topic_a, topic_b)}
        assert (found[unknown_group].error_code, found[unknown_group].topics) == (0, [])


def _delete(client: RawClient, *groups: str) -> dict[str, int]:
    for group in groups:
        find_coordinator(client, group)
    response = client.request("delete_groups", 1, groups_names=list(groups))
    return {row.group_id: row.error_code for row in response.results}


def _check_dead(client: RawClient, *groups: str) -> None:
    for group in groups:
        find_coordinator(client, group)
        for version in client.supported_versions("describe_groups", 0, 4, 5, 6):
            row = describe(client, group, version)
            assert (row.error_code, row.group_state) == (69 if version >= 6 else 0, "Dead")
            assert (row.protocol_type, row.members) == ("", [])
        assert group not in list_group_states(client)


def test_group_deletion_is_durable_and_unknown_groups_are_dead(
    broker: BrokerProcess, client: RawClient, connect, make_name
) -> None:
    topic = make_name()
    client.create_topic(topic)
    only_offsets, live, emptied, missing_group = (make_name(name) for name in ("offsets", "live", "emptied", "nope"))
    commit(client, only_offsets, topic, 5)
    find_coordinator(client, live)
    active_member = RawClassicMember(connect(), live)
    active_member.become_stable()
    leaving_member = RawClassicMember(connect(), emptied)
    leaving_member.become_stable()
    assert leaving_member.leave() == 0
    codes = _delete(client, only_offsets, live, emptied, missing_group)
    assert codes == {only_offsets: 0, live: 68, emptied: 0, missing_group: 69}
    _check_dead(client, only_offsets, emptied, missing_group)
    assert describe(client, live).group_state == "Stable"
    assert active_member.heartbeat() == 0
    assert active_member.leave() == 0
    for stop in (broker.stop, broker.kill):
        stop()
        broker.start()
        with RawClient(address(broker)) as new_client:
            _check_dead(new_client, only_offsets, emptied, missing_group)
            assert fetch_committed(new_client, only_offsets, topic) == NO_COMMIT
            assert describe(new_client, live).group_state == "Empty"
            assert _delete(new_client, only_offsets, emptied, missing_group) == {
                only_offsets: 69,
                emptied: 69,
                missing_group: 69,
            }


@pytest.mark.parametrize("with_member", [False, True], ids=["no member", "live member"])
def test_topic_deletion_removes_offsets(client: RawClient, connect, make_name, with_member: bool) -> None:
    old, other, group = make_name("old"), make_name("other"), make_name("group")
    for topic in (old, other):
        client.create_topic(topic)
    find_coordinator(client, group)
    member = RawClassicMember(connect(), group)
    if with_member:
        member.become_stable()
        assert (member.commit(old, 500), member.commit(other, 3)) == (0, 0)
    else:
        commit(client, group, old, 500)
        commit(client, group, other, 3)
    client.delete_topic(old)
    eventually(lambda: fetch_committed(client, group, old) == NO_COMMIT, what="the committed offset to be deleted")
    assert fetch_committed(client, group, other)[0] == 3
    assert describe(client, group).group_state == ("Stable" if with_member else "Empty")
    client.create_topic(old)
    assert fetch_committed(client, group, old) == NO_COMMIT
    client.append(old, batches.from_values("first"))
    assert client.start_offset(old) == 0
    if with_member:
        assert member.heartbeat() == 0


def test_committed_offsets_survive_restarts(broker: BrokerProcess, client: RawClient, make_name) -> None:
    topic, rounds = make_name(), 500
    groups = [make_name("group") for _ in range(5)]
    client.create_topic(topic, 20)
    for partition in range(20):
        client.append(topic, batches.from_values(*["x"] * 2 * rounds), partition)
    for number in range(rounds):
        for group in groups if number else []:
            rows = [_row(partition, number + partition, epoch=0) for partition in range(20)]
            client.send(
                "offset_commit",
                8,
                group_id=group,
                generation_id_or_member_epoch=-1,
                member_id="",
                topics=[{"name": topic, "partitions": rows}],
            )
        for group in groups:
            if number:
                response = client.receive("offset_commit", 8)[1]
                assert {part.error_code for part in response.topics[0].partitions} == {0}
            else:
                find_coordinator(client, group)
    last = rounds - 1
    for stop in (broker.stop, broker.kill, broker.kill):
        stop()
        broker.start()
        with RawClient(address(broker)) as new_client:
            for group in groups:
                found = _as_dict(_fetch(new_client, 7, group, None, stable=True))
                assert found == {(topic, partition): (last + partition, 0, "", 0) for partition in range(20)}
                # One more commit, so that the next kill comes right after an acknowledged one.
            last += 100
            new_client.wait_for_topic(topic, 20)
            for group in groups:
                rows = [_row(partition, last + partition, epoch=0) for partition in range(20)]
                assert {code for _, code in _commit_rows(new_client, 8, group, {topic: rows})[topic]} == {0}
            assert {list_group_states(new_client)[group] for group in groups} == {"Empty"}
    with RawClient(address(broker)) as new_client:
        for group in groups:
            assert _as_dict(_fetch(new_client, 7, group, None))[topic, 19][0] == last + 19


@pytest.mark.parametrize("version", [2, 6, 8, 9])
def test_commit_with_wrong_generation_or_member(client: RawClient, connect: Callable, make_name, version: int) -> None:
    topic, unknown, group = make_name(), make_name("unknown"), make_name("group")
    client.create_topic(topic)
    for name in (unknown, group):
        find_coordinator(client, name)

    non_member = RawClassicMember(client, unknown, member_id="x", generation=5)
    assert non_member.commit(topic, 1, version) == (69 if version >= 9 else 22)
    assert unknown not in list_group_states(client)
    non_member.member_id, non_member.generation = "", -1
    assert non_member.commit(topic, 2, version) == 0
    assert fetch_committed(client, unknown, topic)[0] == 2
    assert list_group_states(client)[unknown] == "Empty"

    member = RawClassicMember(connect(), group)
    member.become_stable()
    assert member.commit(topic, 10, version) == 0
    simple = {"member_id": "", "generation_id_or_member_epoch": -1}
    assert member.commit(topic, 11, version, **simple) == 25
    assert member.commit(topic, 12, version, generation_id_or_member_epoch=member.generation - 1) == 22
    assert member.commit(topic, 13, version, member_id="unknown-id") == 25
    assert fetch_committed(client, group, topic)[0] == 10
    member.join()
    assert member.commit(topic, 14, version) == 27
    assert fetch_committed(client, group, topic)[0] == 10
    member.sync({member.member_id: b"again"})
    assert member.commit(topic, 15, version) == 0
    assert fetch_committed(client, group, topic)[0] == 15
