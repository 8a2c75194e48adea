"""Classic group protocol and offset management."""

import re
import time
from collections.abc import Callable, Iterator

import pytest
from confluent_kafka import Consumer, KafkaError, KafkaException

from tests.integration.conftest import address
from tests.support.brokers.process import BrokerProcess
from tests.support.clients import tool_host
from tests.support.clients.groups import RawClassicMember, describe, find_coordinator, list_group_states
from tests.support.clients.offsets import commit, fetch_committed
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.formats import batches
from tests.support.runner.line_process import LineProcess

PROPERTIES = {"offsets.topic.num.partitions": "5"}
UUID = r"[0-9A-Za-z_-]{22}|[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}"
Connect = Callable[..., RawClient]


@pytest.fixture
def group(client: RawClient, make_name) -> str:
    """Return a group id whose coordinator is ready."""
    name = make_name("group")
    find_coordinator(client, name)
    return name


def _create_two_member_group(connect: Connect, group: str, **options: int) -> tuple[RawClassicMember, RawClassicMember]:
    """Start two members; the first is the leader."""
    first, second = RawClassicMember(connect(), group, **options), RawClassicMember(connect(), group, **options)
    first.become_stable()
    second.start_join()
    eventually(lambda: first.heartbeat() == 27, what="rebalance")
    first.send_join()
    assert (first.receive_join().error_code, second.receive_join().error_code) == (0, 0)
    second.send_sync()
    first.sync({first.member_id: b"1", second.member_id: b"2"})
    assert second.receive_sync().assignment == b"2"
    return first, second


@pytest.mark.parametrize("version", range(4, 10))
def test_first_join_returns_member_id_required(connect: Connect, group: str, version: int) -> None:
    member = RawClassicMember(connect(client_id="cid"), group)
    rejected = member.try_join(version)
    assert rejected.error_code == 79
    assert re.fullmatch(rf"cid-({UUID})", rejected.member_id)
    member.member_id = rejected.member_id
    response = member.try_join(version)
    assert (response.error_code, response.member_id, response.leader) == (0, rejected.member_id, rejected.member_id)
    assert response.generation_id == 1
    if version >= 7:
        assert response.protocol_type == "consumer"


@pytest.mark.parametrize("version", range(4))
def test_join_before_v4_succeeds_without_member_id(connect: Connect, group: str, version: int) -> None:
    response = RawClassicMember(connect(client_id="cid"), group).try_join(version)
    assert response.error_code == 0
    assert re.fullmatch(rf"cid-({UUID})", response.member_id)
    assert [row.member_id for row in response.members] == [response.member_id]


def test_invalid_membership_requests_are_rejected(client: RawClient, group: str) -> None:
    assert RawClassicMember(client, group, session_timeout_ms=1000).try_join().error_code == 26
    assert RawClassicMember(client, "").try_join().error_code == 24
    assert RawClassicMember(client, group, member_id="unknown").try_join().error_code == 25
    unknown = RawClassicMember(client, group, member_id="unknown", generation=1)
    assert (unknown.heartbeat(), unknown.try_sync().error_code, unknown.leave()) == (25, 25, 25)
    nameless = RawClassicMember(client, "", member_id="unknown", generation=1)
    assert (nameless.heartbeat(), nameless.try_sync().error_code, nameless.leave()) == (24, 24, 24)


def test_initial_rebalance_delay_batches_joins(broker_factory) -> None:
    broker = broker_factory({"group.initial.rebalance.delay.ms": "3000"})
    with (
        RawClient(address(broker)) as client,
        RawClient(address(broker)) as first_client,
        RawClient(address(broker)) as second_client,
    ):
        find_coordinator(client, "together")
        members = [RawClassicMember(first_client, "together"), RawClassicMember(second_client, "together")]
        started = time.monotonic()
        for member in members:
            member.start_join()
        assert [member.receive_join().error_code for member in members] == [0, 0]
        assert 2.9 <= time.monotonic() - started < 10
        assert [member.generation for member in members] == [1, 1]


def test_join_without_common_protocol_is_rejected(client: RawClient, connect: Connect, group: str) -> None:
    member = RawClassicMember(connect(), group)
    member.become_stable()
    assert RawClassicMember(client, group, [("zzz", b"")]).try_join().error_code == 23
    assert member.heartbeat() == 0


def test_heartbeat_during_rebalance_extends_session(connect: Connect, group: str) -> None:
    member = RawClassicMember(connect(), group, session_timeout_ms=6000)
    member.become_stable()
    waiting = RawClassicMember(connect(), group)
    waiting.start_join()
    for _ in range(8):  # longer than the session
        assert member.heartbeat() == 27
        time.sleep(1)
    member.send_join()
    assert (member.receive_join().error_code, waiting.receive_join().error_code) == (0, 0)


def test_invalid_sync_is_rejected(client: RawClient, connect: Connect, group: str) -> None:
    member = RawClassicMember(connect(), group)
    member.become_stable()
    generation = member.generation
    member.generation -= 1
    assert member.try_sync().error_code == 22
    member.generation = generation
    member.protocol = None
    assert member.try_sync(version=5).error_code == 23
    member.protocol = "other"
    assert member.try_sync(version=5).error_code == 23
    member.protocol = "range"
    assert member.sync(version=5) == b"assignment"


def test_unassigned_member_gets_empty_assignment(connect: Connect, group: str) -> None:
    first, second = RawClassicMember(connect(), group), RawClassicMember(connect(), group)
    first.become_stable()
    second.start_join()
    eventually(lambda: first.heartbeat() == 27)
    first.send_join()
    assert (first.receive_join().error_code, second.receive_join().error_code) == (0, 0)
    second.send_sync()
    first.sync({first.member_id: b"all"})
    assert second.receive_sync().assignment == b""


def test_dead_member_is_removed_after_session_timeout(client: RawClient, connect: Connect, group: str) -> None:
    began = time.monotonic()
    first, second = _create_two_member_group(connect, group, session_timeout_ms=6000)
    second.client.close()
    silent_since = time.monotonic()
    while (code := first.heartbeat()) == 0:
        time.sleep(0.1)
    assert code == 27
    assert time.monotonic() - began >= 6.0 and time.monotonic() - silent_since < 20
    generation = first.generation
    first.join()
    assert first.generation == generation + 1
    assert {row.member_id for row in describe(client, group).members} == {first.member_id}


STATIC_CONSUMER_SCRIPT = """
import sys
from confluent_kafka import Consumer
report = lambda error: print("error", error.code(), flush=True)
consumer = Consumer({"bootstrap.servers": sys.argv[1], "group.id": sys.argv[2], "group.instance.id": sys.argv[4],
                     "session.timeout.ms": 20000, "heartbeat.interval.ms": 500, "error_cb": report})
assigned = lambda consumer, parts: print("assigned", sorted(part.partition for part in parts), flush=True)
lost = lambda consumer, parts: print("revoked", flush=True)
consumer.subscribe([sys.argv[3]], on_assign=assigned, on_revoke=lost)
while True:
    message = consumer.poll(0.2)
    if message is not None and message.error():
        report(message.error())
"""


class StaticClient(LineProcess):
    """A static confluent-kafka consumer running in a subprocess."""

    def __init__(self, broker: BrokerProcess, group: str, topic: str, instance: str):
        self.output: list[str] = []
        super().__init__(self.output.append, "-c", STATIC_CONSUMER_SCRIPT, broker.bootstrap, group, topic, instance)


@pytest.fixture
def static_client(broker: BrokerProcess, group: str) -> Iterator[Callable[[str, str], StaticClient]]:
    """Yield a factory for static members, which are killed at teardown."""
    started: list[StaticClient] = []

    def start(topic: str, instance: str) -> StaticClient:
        started.append(StaticClient(broker, group, topic, instance))
        return started[-1]

    yield start
    for process in started:
        process.kill()


def test_static_client_restarts_without_rebalance(client: RawClient, static_client, make_name) -> None:
    topic = make_name()
    client.create_topic(topic, 2)
    a = static_client(topic, "a")
    eventually(lambda: a.output == ["assigned [0, 1]"])
    b = static_client(topic, "b")
    eventually(lambda: b.output and len(a.output) == 3)
    before = list(b.output)
    a.kill()
    restarted = static_client(topic, "a")
    eventually(lambda: restarted.output)
    assert restarted.output == [a.output[-1]]
    assert b.output == before


def test_duplicate_instance_id_fences_first_client(client, static_client, make_name) -> None:
    topic = make_name()
    client.create_topic(topic, 2)
    old = static_client(topic, "a")
    eventually(lambda: old.output)
    new = static_client(topic, "a")
    eventually(lambda: new.output == ["assigned [0, 1]"])
    fatal = f"error {KafkaError._FATAL}"  # How librdkafka reports a fenced static member.
    eventually(lambda: fatal in old.output, what="the first consumer to be fenced")
    assert fatal not in new.output


def _consumer(broker: BrokerProcess, group: str, **config: object) -> Consumer:
    settings = {"bootstrap.servers": broker.bootstrap, "group.id": group, "auto.offset.reset": "earliest"}
    return Consumer(settings | config)


def _parse_table(output: str) -> list[dict[str, str]]:
    head, *rows = [line.split() for line in output.splitlines() if line.strip() and "has no active" not in line]
    return [dict(zip(head, row, strict=False)) for row in rows]


@pytest.mark.jvm
def test_consumer_groups_tool_describes_active_group(
    broker: BrokerProcess, client: RawClient, group: str, make_name
) -> None:
    topic = make_name()
    client.create_topic(topic)
    client.append(topic, batches.from_values("a", "b", "c"))
    consumer = _consumer(broker, group)
    consumer.subscribe([topic])
    eventually(lambda: consumer.poll(1))
    consumer.commit(asynchronous=False)
    common = ("--bootstrap-server", broker.bootstrap, "--group", group, "--describe")
    [offsets] = _parse_table(tool_host.run("kafka-consumer-groups", *common))
    assert (offsets["TOPIC"], offsets["CURRENT-OFFSET"], offsets["LOG-END-OFFSET"], offsets["LAG"]) == (
        topic,
        "1",
        "3",
        "2",
    )
    [state] = _parse_table(tool_host.run("kafka-consumer-groups", *common, "--state"))
    assert "Stable" in state.values()
    assert broker.bootstrap in state.values()
    [member] = _parse_table(tool_host.run("kafka-consumer-groups", *common, "--members"))
    assert member["GROUP"] == group
    consumer.close()


@pytest.mark.jvm
def test_offset_reset_requires_empty_group(
    broker: BrokerProcess, client: RawClient, connect: Connect, group: str, make_name
) -> None:
    topic = make_name()
    client.create_topic(topic)
    client.append(topic, batches.from_values("a", "b", "c"))
    member = RawClassicMember(connect(), group, session_timeout_ms=120_000)
    member.become_stable()
    assert member.commit(topic, 2) == 0
    reset = ("--bootstrap-server", broker.bootstrap, "--group", group, "--topic", topic, "--reset-offsets")
    arguments = (*reset, "--to-earliest", "--execute")
    done = tool_host.run_unchecked("kafka-consumer-groups", *arguments)
    assert fetch_committed(client, group, topic)[0] == 2, done.out
    assert member.leave() == 0
    tool_host.run("kafka-consumer-groups", *arguments)
    assert fetch_committed(client, group, topic)[0] == 0


def test_delete_groups_rejects_active_and_unknown_groups(client: RawClient, connect: Connect, group: str) -> None:
    member = RawClassicMember(connect(), group)
    member.become_stable()
    for version in client.supported_versions("delete_groups"):
        response = client.request("delete_groups", version, groups_names=[group, "never-seen", ""])
        assert {row.group_id: row.error_code for row in response.results} == {group: 68, "never-seen": 69, "": 69}
    row = describe(client, "", 5)
    assert (row.error_code, row.group_state) == (0, "Dead")
    assert member.heartbeat() == 0


def test_offset_fetch_does_not_create_group(client: RawClient, make_name) -> None:
    topic, group = make_name(), make_name("never")
    client.create_topic(topic)
    assert fetch_committed(client, group, topic) == (-1, -1, "")
    assert group not in list_group_states(client)


def test_oversized_metadata_fails_only_its_partition(client: RawClient, group: str, make_name) -> None:
    topic = make_name()
    client.create_topic(topic, 2)
    rows = [
        {"partition_index": 0, "committed_offset": 1, "committed_metadata": "x" * 5000},
        {"partition_index": 1, "committed_offset": 2, "committed_metadata": "short"},
    ]
    response = client.request(
        "offset_commit",
        8,
        group_id=group,
        generation_id_or_member_epoch=-1,
        member_id="",
        topics=[{"name": topic, "partitions": rows}],
    )
    assert [(row.partition_index, row.error_code) for row in response.topics[0].partitions] == [(0, 12), (1, 0)]
    expected = [{"name": topic, "partition_indexes": [0, 1]}]
    [found] = client.request("offset_fetch", 7, group_id=group, topics=expected).topics
    assert [(row.committed_offset, row.metadata) for row in found.partitions] == [(-1, ""), (2, "short")]


@pytest.mark.parametrize(("version", "code"), [(8, 22), (9, 69)])
def test_commit_with_generation_for_unknown_group_is_rejected(
    client: RawClient, group: str, make_name, version: int, code: int
) -> None:
    topic = make_name()
    client.create_topic(topic)
    assert RawClassicMember(client, group, member_id="x", generation=3).commit(topic, 1, version) == code


def test_commit_survives_broker_kill(broker: BrokerProcess, client: RawClient, group: str, make_name) -> None:
    topic = make_name()
    client.create_topic(topic)
    client.append(topic, batches.from_values(*["x"] * 42))
    commit(client, group, topic, 42, epoch=0, metadata="why not")
    broker.kill()
    broker.start()
    with RawClient(address(broker)) as new_client:
        assert fetch_committed(new_client, group, topic) == (42, 0, "why not")


def test_unknown_group_is_described_as_dead(client: RawClient, group: str) -> None:
    old, new = describe(client, group, 5), describe(client, group, 6)
    assert (old.error_code, old.group_state, old.members) == (0, "Dead", [])
    assert (new.error_code, new.group_state) == (69, "Dead")
    assert group in new.error_message


def test_non_member_commit_to_active_group_is_rejected(
    client: RawClient, connect: Connect, group: str, make_name
) -> None:
    topic = make_name()
    client.create_topic(topic)
    member = RawClassicMember(connect(), group)
    member.become_stable()
    assert RawClassicMember(client, group).commit(topic, 5) == 25
    assert fetch_committed(client, group, topic)[0] == -1


def test_join_to_full_group_is_rejected(broker_factory) -> None:
    broker = broker_factory({"group.max.size": "1"})
    with RawClient(address(broker)) as client, RawClient(address(broker)) as other:
        find_coordinator(client, "small")
        member = RawClassicMember(client, "small")
        member.become_stable()
        late = RawClassicMember(other, "small").try_join()
        if late.error_code == 79:
            late = RawClassicMember(other, "small", member_id=late.member_id).try_join()
        assert late.error_code == 81
        assert member.heartbeat() == 0


def test_missing_offset_applies_auto_offset_reset(broker: BrokerProcess, client: RawClient, make_name) -> None:
    topic = make_name()
    client.create_topic(topic)
    client.append(topic, batches.from_values("a"))
    consumer = _consumer(broker, make_name("error"), **{"auto.offset.reset": "error"})
    consumer.subscribe([topic])

    def poll_fails() -> bool:
        try:
            message = consumer.poll(1)
        except KafkaException:
            return True
        return message is not None and message.error() is not None

    eventually(poll_fails, what="an offset reset error")
    consumer.close()
