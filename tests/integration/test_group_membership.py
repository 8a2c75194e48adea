"""JoinGroup validation, the initial rebalance delay, static members and DescribeGroups."""

import threading
import time
from collections.abc import Callable

import pytest

from tests.integration.conftest import address
from tests.support.brokers.process import BrokerProcess
from tests.support.clients.groups import RawClassicMember, describe, find_coordinator, list_group_states, subscription
from tests.support.clients.raw_client import RawClient, eventually

JOIN_VERSIONS = range(10)


@pytest.mark.parametrize("version", JOIN_VERSIONS)
def test_join_group_validation(client: RawClient, connect: Callable[..., RawClient], make_name, version: int) -> None:
    group = make_name("group")
    find_coordinator(client, group)

    def join_error(name: str = group, **fields: object) -> int:
        return RawClassicMember(client, name, **fields).try_join(version).error_code  # type: ignore[arg-type]

    assert join_error("") == 24
    assert join_error(protocols=()) == 23
    assert join_error(protocol_type="") == 23
    assert join_error(session_timeout_ms=5999) == 26
    assert join_error(session_timeout_ms=1800001) == 26
    assert join_error(member_id="made-up") == 25

    first = RawClassicMember(connect(), group, [("range", b"1"), ("rr", b"1")])
    if version >= 4:
        response = first.try_join(version)
        assert response.error_code == 79
        assert response.member_id.startswith("raw-")
        assert response.generation_id == -1
        first.member_id = response.member_id
    first.send_join(version)
    assert first.receive_join(version).error_code == 0
    assert first.sync({first.member_id: b"all"}) == b"all"

    second = RawClassicMember(connect(), group, [("rr", b"2")])
    second.start_join(version)
    eventually(lambda: first.heartbeat() == 27, what="rebalance")
    first.send_join(version)
    responses = [first.receive_join(version), second.receive_join(version)]
    assert [response.error_code for response in responses] == [0, 0]
    assert {response.protocol_name for response in responses} == {"rr"}
    assert first.generation == second.generation == 2
    assert {row.member_id: row.metadata for row in responses[0].members} == {
        first.member_id: b"1",
        second.member_id: b"2",
    }
    assert responses[1].members == []
    second.send_sync()
    assert first.sync({first.member_id: b"one", second.member_id: b"two"}) == b"one"
    assert second.receive_sync().assignment == b"two"

    assert join_error(protocols=[("range", b"3")]) == 23
    assert join_error(protocols=[("rr", b"4")], protocol_type="connect") == 23
    assert [first.heartbeat(), second.heartbeat()] == [0, 0]
    assert describe(client, group).group_state == "Stable"
    assert [first.leave(), second.leave()] == [0, 0]


@pytest.mark.slow
def test_initial_delay_applies_to_group_that_became_empty(broker_factory) -> None:
    broker = broker_factory({"group.initial.rebalance.delay.ms": "2000", "offsets.topic.num.partitions": "1"})
    group = "again"
    with (
        RawClient(address(broker)) as client,
        RawClient(address(broker)) as first_client,
        RawClient(address(broker)) as second_client,
    ):
        find_coordinator(client, group)
        previous_member = RawClassicMember(client, group)
        previous_member.become_stable()
        previous_generation = previous_member.generation
        assert previous_member.leave() == 0
        assert describe(client, group).group_state == "Empty"
        members = [RawClassicMember(first_client, group), RawClassicMember(second_client, group)]
        started = time.monotonic()
        members[0].start_join()
        members[1].start_join()
        responses = [member.receive_join() for member in members]
        assert time.monotonic() - started >= 1.9
        assert [response.error_code for response in responses] == [0, 0]
        assert {member.generation for member in members} == {members[0].generation}
        assert members[0].generation > previous_generation
        leader = members[0] if responses[0].leader == members[0].member_id else members[1]
        follower = members[1] if leader is members[0] else members[0]
        listing = responses[members.index(leader)].members
        assert {row.member_id for row in listing} == {member.member_id for member in members}
        follower.send_sync()
        leader.sync({member.member_id: b"part" for member in members})
        assert follower.receive_sync().error_code == 0
        for _ in range(5):  # no further rebalance within five seconds
            time.sleep(1)
            assert [member.heartbeat() for member in members] == [0, 0]


def _create_two_static_members(
    connect: Callable[..., RawClient], group: str
) -> tuple[RawClassicMember, RawClassicMember]:
    """Bring up static members a (leader) and b and give them assignments."""
    a = RawClassicMember(connect(), group, instance="a", session_timeout_ms=20000)
    b = RawClassicMember(connect(), group, instance="b", session_timeout_ms=20000)
    a.join()
    a.sync({a.member_id: b"alone"})
    b.start_join()
    eventually(lambda: a.heartbeat() == 27, what="rebalance")
    a.send_join()
    assert a.receive_join().error_code == 0
    assert b.receive_join().error_code == 0
    b.send_sync()
    assert a.sync({a.member_id: b"for a", b.member_id: b"for b"}) == b"for a"
    assert b.receive_sync().assignment == b"for b"
    return a, b


def test_restarted_static_member_keeps_assignment(client: RawClient, connect, make_name) -> None:
    group = make_name("static")
    find_coordinator(client, group)
    a, b = _create_two_static_members(connect, group)
    for member in (b, a):  # the leader last
        old_id, generation = member.member_id, member.generation
        member.client.close()
        member.client, member.member_id = connect(), ""
        response = member.join()
        assert member.member_id not in ("", old_id)
        assert member.member_id.startswith(f"{member.instance}-")
        assert member.generation == generation
        assert response.members == []
        assert member.sync() == f"for {member.instance}".encode()
        assert (a.heartbeat(), b.heartbeat()) == (0, 0)
    assert {row.group_instance_id for row in describe(client, group).members} == {"a", "b"}


def test_duplicate_instance_id_fences_first_member(client: RawClient, connect, make_name) -> None:
    topic, group = make_name(), make_name("static")
    client.create_topic(topic)
    find_coordinator(client, group)
    a, b = _create_two_static_members(connect, group)
    newer = RawClassicMember(connect(), group, instance="a", session_timeout_ms=20000)
    newer.join()
    assert newer.sync() == b"for a"
    assert a.heartbeat() == 82
    assert a.commit(topic, 5) == 82
    assert a.try_sync().error_code == 82
    assert a.try_join().error_code == 82
    assert (newer.heartbeat(), b.heartbeat()) == (0, 0)
    assert newer.commit(topic, 6) == 0
    assert sorted(row.member_id for row in describe(client, group).members) == sorted([newer.member_id, b.member_id])


def test_admin_removes_static_member(client: RawClient, connect, make_name) -> None:
    group = make_name("static")
    find_coordinator(client, group)
    _, b = _create_two_static_members(connect, group)
    rows = [{"member_id": "", "group_instance_id": "a"}, {"member_id": "", "group_instance_id": "ghost"}]
    response = client.request("leave_group", 4, group_id=group, members=rows)
    assert response.error_code == 0
    assert [(row.group_instance_id, row.error_code) for row in response.members] == [("a", 0), ("ghost", 25)]
    assert b.heartbeat() == 27
    b.join()
    b.sync({b.member_id: b"everything"})
    rejoined = RawClassicMember(connect(), group, instance="a", session_timeout_ms=20000)
    rejoined.start_join()
    eventually(lambda: b.heartbeat() == 27, what="rebalance")
    b.send_join()
    assert (b.receive_join().error_code, rejoined.receive_join().error_code) == (0, 0)


def test_static_members_survive_broker_restart(broker: BrokerProcess, client: RawClient, connect, make_name) -> None:
    group = make_name("static")
    find_coordinator(client, group)
    members = _create_two_static_members(connect, group)
    generation = members[0].generation
    broker.restart()
    with RawClient(address(broker)) as new_client, RawClient(address(broker)) as second_client:
        find_coordinator(new_client, group)
        for member, connection in zip(members, (new_client, second_client), strict=True):
            member.client = connection
        codes = {member.heartbeat() for member in members}
        if codes == {0}:
            assert {row.group_instance_id for row in describe(new_client, group).members} == {"a", "b"}
            return
        assert codes <= {22, 25}
        for member in members:
            member.member_id = ""
            member.start_join()
        for member in members:
            assert member.receive_join().error_code == 0
        assert members[0].generation == members[1].generation <= generation + 1


@pytest.mark.parametrize("version", range(7))
def test_describe_groups(client: RawClient, connect, make_name, version: int) -> None:
    topic, group, simple = make_name(), make_name("group"), make_name("simple")
    client.create_topic(topic)
    find_coordinator(client, group)
    metadata, assignment = subscription(topic, user_data=bytes(range(256))), bytes(reversed(range(256)))
    member = RawClassicMember(connect(client_id="cid"), group, [("first", metadata), ("second", subscription())])
    member.become_stable(assignment)
    row = describe(client, group, version)
    assert (row.error_code, row.group_state, row.protocol_type, row.protocol_data) == (0, "Stable", "consumer", "first")
    [found] = row.members
    assert (found.member_id, found.client_id, found.client_host) == (member.member_id, "cid", "/127.0.0.1")
    assert (found.member_metadata, found.member_assignment) == (metadata, assignment)
    if version >= 3:
        assert row.authorized_operations == -2147483648
    if version >= 4:
        assert found.group_instance_id is None

    waiting = RawClassicMember(connect(client_id="cid"), group, [("first", subscription())])
    waiting.start_join()
    eventually(lambda: describe(client, group, version).group_state == "PreparingRebalance", what="rebalance")
    row = describe(client, group, version)
    assert member.member_id in {found.member_id for found in row.members}
    assert len(row.members) == 2
    assert row.protocol_data == ""
    # Member metadata is returned only in the Stable state. The previous assignment is still returned.
    described = {found.member_id: (found.member_metadata, found.member_assignment) for found in row.members}
    assert described == {member.member_id: (b"", assignment), waiting.member_id: (b"", b"")}
    member.send_join()
    assert (member.receive_join().error_code, waiting.receive_join().error_code) == (0, 0)
    assert describe(client, group, version).group_state == "CompletingRebalance"

    RawClassicMember(client, simple).commit(topic, 1)
    row = describe(client, simple, version)
    assert (row.error_code, row.group_state, row.protocol_type, row.members) == (0, "Empty", "", [])
    assert list_group_states(client)[simple] == "Empty"
    if version >= 3:
        [row] = client.request("describe_groups", version, groups=[group], include_authorized_operations=True).groups
        assert row.authorized_operations == 3400


def test_pending_join_does_not_block_other_connections(client: RawClient, connect, make_name) -> None:

    group = make_name("group")
    find_coordinator(client, group)
    member = RawClassicMember(connect(), group)
    member.become_stable()
    waiting = RawClassicMember(connect(), group)
    waiting.start_join()
    done = threading.Event()
    threading.Thread(target=lambda: (client.metadata([]), done.set())).start()
    assert done.wait(2)
    eventually(lambda: member.heartbeat() == 27)
    assert member.leave() == 0
    assert waiting.receive_join().error_code == 0
