"""ConsumerGroupCommand and GroupsCommand: every sub-command, for groups of the classic and of the consumer protocol."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path

import pytest
from confluent_kafka import Consumer, Producer, TopicPartition

from tests.support.brokers.process import BrokerProcess
from tests.support.clients.group_members import CommittingMember
from tests.support.clients.raw_client import eventually
from tests.support.clients.tool_host import KafkaTools

pytestmark = pytest.mark.jvm

GROUPS = "kafka-consumer-groups"
GROUP_PROTOCOLS = ["classic", "consumer"]
RECORDS_PER_PARTITION = 5
FIRST_TIMESTAMP_MS = 1_000_000
TIMESTAMP_STEP_MS = 1_000


def rows(output: str, group: str) -> list[list[str]]:
    """Return the sorted table rows for a group."""
    return sorted(line.split() for line in output.splitlines() if line.split()[:1] == [group])


@pytest.fixture
def topic(shared_broker: BrokerProcess, unique: str) -> str:
    """A topic with two partitions of five records each, one second apart."""
    with shared_broker.connect() as client:
        client.create_topic(unique, 2)
    producer = Producer({"bootstrap.servers": shared_broker.bootstrap, "log_level": 0})
    for number in range(RECORDS_PER_PARTITION):
        for partition in (0, 1):
            producer.produce(
                unique, str(number), partition=partition, timestamp=FIRST_TIMESTAMP_MS + number * TIMESTAMP_STEP_MS
            )
    assert producer.flush(30) == 0
    return unique


@pytest.fixture(params=GROUP_PROTOCOLS)
def active_group(request: pytest.FixtureRequest, bootstrap: str, topic: str) -> Iterator[tuple[str, str]]:
    """The id and protocol of a group whose only member has consumed all records."""
    group = f"{request.param}-{topic}"
    member = CommittingMember(bootstrap, group, [topic], request.param)
    eventually(lambda: len(member.consumed) == 2 * RECORDS_PER_PARTITION, what="everything read and committed")
    yield group, request.param
    member.stop()


@pytest.fixture(params=GROUP_PROTOCOLS)
def empty_group(request: pytest.FixtureRequest, bootstrap: str, topic: str) -> str:
    """A group whose member has consumed all records and left."""
    group = f"{request.param}-{topic}"
    member = CommittingMember(bootstrap, group, [topic], request.param)
    eventually(lambda: len(member.consumed) == 2 * RECORDS_PER_PARTITION, what="everything read and committed")
    member.stop()
    return group


@pytest.mark.sampled(one_in=2)
def test_list_and_describe_active_group(
    tools: KafkaTools, shared_broker: BrokerProcess, topic: str, active_group: tuple[str, str]
) -> None:
    group, protocol = active_group
    kind, other = protocol.capitalize(), next(kind for kind in GROUP_PROTOCOLS if kind != protocol)

    def list_groups(*options: str, tool: str = GROUPS) -> list[list[str]]:
        return rows(tools.run(tool, "--list", *options), group)

    assert list_groups() == [[group]]
    assert list_groups("--state") == list_groups("--state", "stable") == [[group, "Stable"]]
    assert list_groups("--state", "Empty,Dead") == []
    assert list_groups("--type") == list_groups("--type", protocol) == [[group, kind]]
    assert list_groups("--type", other) == []
    assert list_groups("--type", protocol, "--state", "Stable") == [[group, kind, "Stable"]]
    assert "Invalid state list 'asleep'" in tools.run_expecting_error(GROUPS, "--list", "--state", "asleep")
    assert (
        list_groups(tool="kafka-groups")
        == list_groups("--consumer", tool="kafka-groups")
        == [[group, kind, "consumer"]]
    )
    assert list_groups("--group-type", protocol, "--protocol", "consumer", tool="kafka-groups")
    assert list_groups("--group-type", other, tool="kafka-groups") == list_groups("--share", tool="kafka-groups") == []

    def describe(*options: str) -> list[list[str]]:
        return rows(tools.run(GROUPS, "--describe", "--group", group, *options), group)

    first, second = describe()
    member_id, host, client_id = first[6:]
    assert host == "/127.0.0.1" and client_id == f"client-of-{group}"
    assert [first[:6], second[:6]] == [[group, topic, number, "5", "5", "0"] for number in ("0", "1")]
    assert describe("--offsets", "--verbose")[0] == [group, topic, "0", "0", "5", "5", "0", *first[6:]]
    assert describe("--members") == [[group, member_id, host, client_id, "2"]]
    has_epochs = protocol == "consumer"
    [verbose] = describe("--members", "--verbose")
    epoch, assigned, target_epoch, target = verbose[5:]
    assert assigned == f"{topic}:0,1" and target == (assigned if has_epochs else "-")
    assert epoch == target_epoch and epoch.isdigit() == has_epochs
    [state] = describe("--state", "--verbose")
    assert state[2] == f"({shared_broker.coordinator_of(group).node_id})"
    assert state[3] == ("uniform" if has_epochs else "range") and state[4] == "Stable" and state[-1] == "1"
    assert state[5:7] == [epoch, epoch]
    all_groups = tools.run(GROUPS, "--describe", "--all-groups", "--state")
    assert rows(all_groups, group) == [[*state[:5], "1"]]


@pytest.mark.sampled(one_in=2)
def test_active_group_rejects_delete_and_reset(tools: KafkaTools, topic: str, active_group: tuple[str, str]) -> None:
    group, _ = active_group
    group_args = ("--group", group)
    assert "The group is not empty." in tools.run(GROUPS, "--delete", *group_args)
    assert tools.run(GROUPS, "--delete-offsets", *group_args, "--topic", topic).count("actively subscribed to it") == 2
    reset = tools.run(GROUPS, "--reset-offsets", *group_args, "--topic", topic, "--to-earliest", "--execute")
    assert f"the group '{group}' is inactive, but the current state is Stable" in reset
    table = rows(tools.run(GROUPS, "--describe", *group_args), group)
    assert [row[3] for row in table] == ["5", "5"]


@pytest.mark.sampled(one_in=2)
def test_offsets_are_reset_by_every_strategy(tools: KafkaTools, topic: str, empty_group: str, tmp_path: Path) -> None:
    group = empty_group

    def committed() -> dict[int, int]:
        table = rows(tools.run(GROUPS, "--describe", "--group", group), group)
        return {int(row[2]): int(row[3]) for row in table if row[3] != "-"}

    def reset(*options: str, topics: str = topic) -> dict[int, int]:
        arguments = ("--reset-offsets", "--group", group, "--topic", topics)
        return {int(row[2]): int(row[3]) for row in rows(tools.run(GROUPS, *arguments, *options), group)}

    assert reset("--to-earliest", "--dry-run") == reset("--to-earliest") == {0: 0, 1: 0}
    assert committed() == {0: 5, 1: 5}, "nothing happens without --execute"
    for options, topics, expected in (
        (("--to-earliest",), topic, {0: 0, 1: 0}),
        (("--to-latest",), topic, {0: 5, 1: 5}),
        (("--to-offset", "2"), f"{topic}:0", {0: 2, 1: 5}),
        (("--to-offset", "200"), f"{topic}:0", {0: 5, 1: 5}),
        (("--shift-by", "-1"), topic, {0: 4, 1: 4}),
        (("--shift-by", "100"), f"{topic}:1", {0: 4, 1: 5}),
        (("--shift-by", "-100"), f"{topic}:1", {0: 4, 1: 0}),
        (("--to-current",), topic, {0: 4, 1: 0}),
        (("--to-datetime", "1970-01-01T00:16:41.500"), f"{topic}:0,1", {0: 2, 1: 2}),
        (("--to-datetime", "1970-01-01T00:16:40.000Z"), f"{topic}:0", {0: 0, 1: 2}),
        (("--by-duration", "PT1H"), topic, {0: 5, 1: 5}),
    ):
        changed = reset(*options, "--execute", topics=topics)
        assert committed() == expected == {**expected, **changed}, options

    exported = tools.run(
        *(GROUPS, "--reset-offsets", "--group", group, "--all-topics", "--to-offset", "3", "--dry-run", "--export")
    )
    assert sorted(exported.split()) == [f"{topic},0,3", f"{topic},1,3"]
    plan = tmp_path / "plan.csv"
    plan.write_text(exported)
    tools.run(GROUPS, "--reset-offsets", "--group", group, "--from-file", str(plan), "--execute")
    assert committed() == {0: 3, 1: 3}
    assert (
        "does not host this topic-partition"
        in tools.run_unchecked(
            *(GROUPS, "--reset-offsets", "--group", group, "--topic", f"{topic}-missing", "--to-earliest", "--execute")
        ).text
    )
    assert committed() == {0: 3, 1: 3}


@pytest.mark.sampled(one_in=2)
def test_empty_group_describe_delete_offsets_and_delete(tools: KafkaTools, topic: str, empty_group: str) -> None:
    group = empty_group

    def run_tool(*options: str) -> str:
        return tools.run_unchecked(GROUPS, *options, "--group", group).text

    for mode in ("--members", "--offsets", "--state"):
        assert f"Consumer group '{group}' has no active members." in run_tool("--describe", mode)
    [state] = rows(run_tool("--describe", "--state"), group)
    assert state[-2:] == ["Empty", "0"]
    trimmed = run_tool("--delete-offsets", "--topic", f"{topic}:0")
    assert "Request succeeded" in trimmed and re.search(rf"^{topic}\s+0\s+Successful", trimmed, re.MULTILINE)
    assert [row[2] for row in rows(run_tool("--describe"), group)] == ["1"]
    assert "was successful" in run_tool("--delete")
    assert rows(tools.run(GROUPS, "--list"), group) == []
    assert f"Group {group} not found." in run_tool("--describe")
    assert "The group id does not exist." in run_tool("--delete")
    assert "The group id does not exist." in run_tool("--delete-offsets", "--topic", topic)


def test_reset_and_delete_multiple_groups(tools: KafkaTools, bootstrap: str, topic: str, tmp_path: Path) -> None:
    names = [f"{topic}-{number}" for number in range(2)]
    for name in names:
        tools.run(GROUPS, "--reset-offsets", "--group", name, "--topic", topic, "--to-latest", "--execute")
    group_args = tuple(option for name in names for option in ("--group", name))
    exported = tools.run(
        *(GROUPS, "--reset-offsets", *group_args, "--all-topics", "--to-earliest", "--dry-run", "--export")
    )
    assert sorted(exported.split()) == [f"{name},{topic},{number},0" for name in names for number in (0, 1)]
    plan = tmp_path / "plan.csv"
    plan.write_text(exported.replace(",0\n", ",1\n"))
    tools.run(GROUPS, "--reset-offsets", *group_args, "--from-file", str(plan), "--execute")
    planned = tools.run(
        *(GROUPS, "--reset-offsets", "--all-groups", "--topic", topic, "--to-current", "--dry-run", "--export")
    )
    assert {line for line in planned.split() if line.startswith(topic)} == {
        f"{name},{topic},{number},1" for name in names for number in (0, 1)
    }
    reader = Consumer({"bootstrap.servers": bootstrap, "group.id": names[0], "log_level": 0})
    assert [tp.offset for tp in reader.committed([TopicPartition(topic, number) for number in (0, 1)])] == [1, 1]
    reader.close()
    deleted = tools.run(GROUPS, "--delete", *group_args, "--group", f"{topic}-missing")
    assert f"Group '{topic}-missing' could not be deleted" in deleted
    assert all(f"'{name}'" in deleted.split("deleted successfully:")[1] for name in names)
    assert "is valid" in tools.run(GROUPS, "--validate-regex", "t.*[0-9]+")
