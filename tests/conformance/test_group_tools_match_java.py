"""`odradek groups` and `consume` match the output of Kafka's tools against either broker."""

from __future__ import annotations

import re
import shlex
import time
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path

import pytest
from confluent_kafka import Producer

from odradek.broker.client.client import ClusterClient
from odradek.broker.client.cluster import TopicPartition
from odradek.broker.client.groups import commit_offsets
from tests.support.brokers.pair import BrokerPair
from tests.support.brokers.process import BrokerProcess
from tests.support.clients import cli
from tests.support.clients.group_members import CommittingMember, wait_until_stable
from tests.support.clients.raw_client import RawClient
from tests.support.clients.tool_host import CommandResult, KafkaTools, ToolHost

pytestmark = pytest.mark.jvm

SCRIPTS = {"groups": "kafka-consumer-groups", "consume": "kafka-console-consumer"}
# Timestamps must be recent because retention is enabled.
FIRST_MS = int(time.time()) * 1000 - 3_600_000
RESET_DATETIME = datetime.fromtimestamp(FIRST_MS / 1000 + 1.5, UTC).strftime("%Y-%m-%dT%H:%M:%S.500")
"""Between the second and third record, in UTC. With a +01:00 suffix it is one hour earlier."""
RECORDS_PER_PARTITION = 5
PARTITIONS = 3

# `<t>` is the topic. A leading `.` in a group name expands to the test's unique prefix.
READ_ONLY_COMMANDS = """
groups --list
groups --list --state
groups --list --state empty
groups --list --state stable,nonsense
groups --list --type
groups --list --type classic --state
groups --list --type nonsense
groups --describe --group .simple
groups --describe --group .simple --verbose
groups --describe --group .simple --state
groups --describe --group .simple --members
groups --describe --group .none
groups --describe --group .none --state
groups --describe --group .classic
groups --describe --group .classic --verbose
groups --describe --group .classic --members
groups --describe --group .classic --members --verbose
groups --describe --group .classic --state --verbose
groups --describe --group .consumer
groups --describe --group .consumer --offsets --verbose
groups --describe --group .consumer --members
groups --describe --group .consumer --members --verbose
groups --describe --group .consumer --state
groups --describe --group .consumer --state --verbose
groups --describe --all-groups --state
groups --describe --group .simple --group .classic --offsets
groups --describe
groups --describe --group .simple --members --state
groups --describe --group .simple --topic <t>
groups --list --group .simple
groups --list --describe
groups --list --members
groups --group .simple
groups --validate-regex t.*
groups --reset-offsets --group .simple --topic <t> --to-earliest --dry-run
groups --reset-offsets --group .simple --topic <t>:0,2 --to-latest --dry-run
groups --reset-offsets --group .simple --all-topics --to-earliest --dry-run
groups --reset-offsets --group .simple --all-topics --shift-by 1 --dry-run
groups --reset-offsets --group .simple --all-topics --shift-by -100 --dry-run
groups --reset-offsets --group .simple --topic <t> --shift-by 1 --dry-run
groups --reset-offsets --group .simple --topic <t> --to-current --dry-run
groups --reset-offsets --group .simple --topic <t> --to-offset 3 --dry-run
groups --reset-offsets --group .simple --topic <t> --to-offset 99 --dry-run
groups --reset-offsets --group .simple --topic <t> --to-datetime <time> --dry-run
groups --reset-offsets --group .simple --topic <t> --to-datetime <time>+01:00 --dry-run
groups --reset-offsets --group .simple --topic <t> --to-datetime 2090-01-01T00:00:00.000Z --dry-run
groups --reset-offsets --group .simple --topic <t> --to-datetime yesterday --dry-run
groups --reset-offsets --group .simple --topic <t> --by-duration P20000D --dry-run
groups --reset-offsets --group .simple --topic <t> --by-duration long --dry-run
groups --reset-offsets --group .simple --topic <t> --to-latest --export --dry-run
groups --reset-offsets --group .simple --group .none --topic <t> --to-latest --export --dry-run
groups --reset-offsets --group .classic --topic <t> --to-latest --dry-run
groups --reset-offsets --group .consumer --topic <t> --to-latest --dry-run
groups --reset-offsets --group .none --topic <t> --to-latest --dry-run
groups --reset-offsets --group .simple --topic <t>-none --to-latest --dry-run
groups --reset-offsets --group .simple --topic <t>:9 --to-latest --dry-run
groups --reset-offsets --group .simple --topic <t>:x --to-latest --dry-run
groups --reset-offsets --group .simple --to-latest --dry-run
groups --reset-offsets --group .simple --topic <t> --dry-run
groups --reset-offsets --group .simple --topic <t> --to-latest --to-earliest --dry-run
groups --reset-offsets --group .simple --topic <t> --to-latest --dry-run --execute
groups --reset-offsets --group .simple --from-file <plan> --dry-run
groups --reset-offsets --group .simple --group .other --from-file <plans> --dry-run
groups --reset-offsets --group .simple --from-file <plan>-none --dry-run
groups --delete-offsets --group .classic --topic <t>
groups --delete-offsets --group .none --topic <t>
groups --delete-offsets --group .simple
groups --delete --group .classic
groups --delete --group .none
groups --delete --group .simple --topic <t>
"""
MUTATING_COMMANDS = """
groups --reset-offsets --group .new --topic <t>:1 --to-earliest --execute
groups --describe --group .new
groups --reset-offsets --group .new --topic <t> --to-latest --execute
groups --reset-offsets --group .new --from-file <plan> --execute
groups --describe --group .new
groups --delete-offsets --group .new --topic <t>:0
groups --delete-offsets --group .new --topic <t>
groups --describe --group .new
groups --reset-offsets --group .new --topic <t> --to-latest --execute
groups --delete --group .new --group .none
groups --reset-offsets --group .new --topic <t> --to-latest --execute
groups --delete --group .new
groups --list
"""
F = "--formatter-property "
P = f"{F}print."
CONSUME_COMMANDS = f"""
consume --topic <t> --partition 1 --offset earliest --max-messages 3
consume --topic <t> --partition 1 --offset 2 --max-messages 3 {P}key=true {P}timestamp=true {P}offset=true
consume --topic <t> --partition 1 --offset 2 --max-messages 3 {P}partition=true {P}headers=true {P}value=false
consume --topic <t> --partition 0 --from-beginning --max-messages 2 {P}headers=true {P}delivery=true
consume --topic <t> --partition 0 --offset 0 --max-messages 2 {F}key.separator=| {F}line.separator=;
consume --topic <t> --partition 0 --offset 0 --max-messages 5 {P}key=true {F}null.literal=nothing
consume --topic <t> --from-beginning --max-messages 15
consume --include <t>.* --from-beginning --max-messages 15
consume --topic <t> --partition 0 --offset latest --timeout-ms 500
consume --topic <t> --partition 9 --timeout-ms 500
consume --topic <t> --from-beginning --max-messages 15 --group .reader
groups --describe --group .reader
consume --topic <t> --from-beginning --timeout-ms 3000 --group .reader
consume --topic <t> --partition 0 --offset x
consume --topic <t> --partition 0 --group .x
consume --partition 0
consume --topic <t> --partition 0 --from-beginning --offset earliest
consume --topic <t> --isolation-level nonsense
"""


class ToolEnvironment:
    """A broker with a topic, groups of each kind, and the two sets of tools."""

    def __init__(self, broker: BrokerProcess, tool_host: ToolHost, directory: Path, name: str) -> None:
        self.broker = broker
        self._tools = KafkaTools(tool_host, broker.bootstrap)
        self._name = name
        self._topic = f"{name}t"
        self._plan, self._plans = directory / "plan", directory / "plans"
        self._plan.write_text(f"{self._topic},0,2\n{self._topic},1,77\n")
        self._plans.write_text(f'"{name}simple","{self._topic}",0,2\n{name}other,{self._topic},1,3\n')
        self._populate_topic()
        with ClusterClient(broker.bootstrap) as client:
            offsets = {TopicPartition(self._topic, 0): 2, TopicPartition(self._topic, 2): 7}
            commit_offsets(client, f"{name}simple", offsets)
        kinds = [("classic", ""), ("classic", "named"), ("consumer", "")]
        self.members = [
            CommittingMember(broker.bootstrap, f"{name}{kind}", [self._topic], kind, instance)
            for kind, instance in kinds
        ]
        for kind, members in (("classic", 2), ("consumer", 1)):
            group = f"{name}{kind}"
            wait_until_stable(broker.bootstrap, group, members=members, committed=PARTITIONS * RECORDS_PER_PARTITION)

    def _populate_topic(self) -> None:
        with RawClient((self.broker.host, self.broker.port)) as client:
            client.create_topic(self._topic, PARTITIONS)
        producer = Producer({"bootstrap.servers": self.broker.bootstrap})
        for number in range(PARTITIONS * RECORDS_PER_PARTITION):
            index, partition = divmod(number, PARTITIONS)
            producer.produce(
                self._topic,
                value=None if index == 1 else f"value {number}",
                key=f"key {number}" if index % 2 else None,
                headers=[("a", b"b"), ("c", None)] if index else None,
                partition=partition,
                timestamp=FIRST_MS + index * 1000,
            )
        assert producer.flush(30) == 0

    def run_command(self, line: str, side: str) -> CommandResult:
        """Run a command line with the Odradek tools or the Java tools."""
        placeholders = (
            ("<t>", self._topic),
            ("<plan>", self._plan),
            ("<plans>", self._plans),
            ("<time>", RESET_DATETIME),
        )
        for placeholder, value in placeholders:
            line = line.replace(placeholder, str(value))
        # The Odradek and Java tools use separate groups for commands that modify a group.
        line = re.sub(r"(--group )\.(new|reader)", rf"\1{self._name}{side}\2", line)
        line = re.sub(r"(--group )\.", rf"\1{self._name}", line)
        tool, *arguments = shlex.split(line.replace(";", "\\;").replace("|", "\\|"))
        if side == "java":
            result = self._tools.run_unchecked(SCRIPTS[tool], *arguments)
        else:
            result = cli.run_unchecked(tool, *arguments, bootstrap=self.broker.bootstrap)
        return CommandResult(result.code, result.out.replace(f"{self._name}{side}", f"{self._name}side"), result.err)

    def close(self) -> None:
        """Stop the group members."""
        for member in self.members:
            member.stop()


@pytest.fixture(scope="module", params=["ours", "kafka"])
def tool_env(
    pair: BrokerPair, tool_host: ToolHost, tmp_path_factory: pytest.TempPathFactory, request: pytest.FixtureRequest
) -> Iterator[ToolEnvironment]:
    directory = tmp_path_factory.mktemp("plans")
    env = ToolEnvironment(getattr(pair, request.param), tool_host, directory, f"s{directory.name[-1]}x{request.param}-")
    yield env
    env.close()  # if setup fails, its threads exit with the process


def describe_mismatch(line: str, ours: CommandResult, java: CommandResult) -> str:
    """Describe how two results differ, ignoring line order because Java prints in hash order."""
    is_error = java.code != 0 or "\nError: " in java.out
    if is_error != (ours.code != 0):
        return f"{line}: status {ours.code}\n{ours.text}\n{java.text[:500]}"
    if java.code or "Executing consumer group command failed" in java.out:
        is_one_line = ours.err.splitlines()[0].startswith("odradek: ")
        return "" if is_one_line and not ours.out else f"{line}: {ours.text}"
    if not is_error and sorted(normalize_lines(ours.out)) != sorted(normalize_lines(java.out)):
        return f"{line}:\n{ours.out}\n{java.out}\n{ours.err}"
    if line.startswith("consume") and summary_lines(ours) != summary_lines(java):
        return f"{line}: {ours.err}\n{java.err}"
    return ""


def normalize_lines(text: str) -> list[str]:
    """Split output into lines and sort the name lists within each line."""
    return [
        re.sub(r"(?<=\()'.*'(?=\))", lambda match: str(sorted(match[0].split(", "))), line) for line in text.split("\n")
    ]


def summary_lines(result: CommandResult) -> list[str]:
    return [line for line in result.err.splitlines() if line.startswith("Processed")]


@pytest.mark.sampled(one_in=3)
@pytest.mark.parametrize(
    "script", [READ_ONLY_COMMANDS, MUTATING_COMMANDS, CONSUME_COMMANDS], ids=["read-only", "mutating", "consume"]
)
def test_output_matches_java_tools(tool_env: ToolEnvironment, script: str) -> None:
    lines = script.strip().splitlines()
    java = [tool_env.run_command(line, "java") for line in lines]
    ours = [tool_env.run_command(line, "ours") for line in lines]
    mismatches = [describe_mismatch(*runs) for runs in zip(lines, ours, java, strict=True)]
    for index, line in enumerate(lines if script is READ_ONLY_COMMANDS else ()):
        for _ in range(2):  # the brokers are shared, so a member from another test may have expired between the runs
            if mismatches[index]:
                mismatches[index] = describe_mismatch(line, *(tool_env.run_command(line, s) for s in ("ours", "java")))
    assert not any(mismatches), "\n".join(filter(None, mismatches))
