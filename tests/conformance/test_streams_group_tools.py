"""`odradek streams-groups` matches Kafka's tool against either broker, and deletes only an application's own topics."""

from __future__ import annotations

import json
import re
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.brokers.pair import BrokerPair
from tests.support.brokers.process import BrokerProcess
from tests.support.clients import cli
from tests.support.clients.offsets import commit
from tests.support.clients.raw_client import eventually
from tests.support.clients.routing_client import RoutingClient
from tests.support.clients.streams_application import COMMITTED, PARTITIONS, RECORDS, StreamsApplication
from tests.support.clients.tool_host import CommandResult, ToolHost
from tests.support.runner.sweeps import sized

SCRIPTS = {"streams-groups": "kafka-streams-groups", "groups": "kafka-consumer-groups"}
# <g> is the group, and the prefix of its topics.
RUNNING_COMMANDS = """
streams-groups --list
streams-groups --list --state
streams-groups --list --state stable,notready
streams-groups --list --state empty
streams-groups --list --state PreparingRebalance
streams-groups --list --group <g>
streams-groups --describe
streams-groups --describe --group <g>
streams-groups --describe --group <g> --offsets --verbose
streams-groups --describe --group <g> --members
streams-groups --describe --group <g> --members --verbose
streams-groups --describe --group <g> --state
streams-groups --describe --group <g> --state --verbose
streams-groups --describe --group <g> --state --members
streams-groups --describe --group <g>-none
streams-groups --reset-offsets --group <g> --all-input-topics --to-earliest --execute
streams-groups --delete-offsets --group <g> --input-topic <g>-input
streams-groups --delete --group <g> --delete-all-internal-topics
groups --list --type
groups --describe --group <g>
groups --describe --group <g> --state
groups --reset-offsets --group <g> --all-topics --to-earliest --dry-run
groups --reset-offsets --group <g> --all-topics --to-earliest --execute
groups --delete --group <g>
"""
STOPPED_COMMANDS = """
streams-groups --list --state empty
streams-groups --reset-offsets --group <g> --all-input-topics --to-latest
streams-groups --reset-offsets --group <g> --to-latest --dry-run
streams-groups --reset-offsets --group <g> --all-input-topics --to-latest --dry-run
streams-groups --reset-offsets --group <g> --all-input-topics --to-current --export --dry-run
streams-groups --reset-offsets --group <g> --input-topic <g>-input:0 --shift-by -1 --dry-run
streams-groups --reset-offsets --group <g> --input-topic <g>-counts-changelog --to-latest --dry-run
streams-groups --reset-offsets --group <g> --all-input-topics --to-latest --dry-run --delete-all-internal-topics
streams-groups --reset-offsets --group <g> --all-input-topics --to-offset 4 --execute
groups --reset-offsets --group <g> --all-topics --to-current --dry-run
streams-groups --delete-offsets --group <g> --all-input-topics
streams-groups --delete-offsets --group <g> --input-topic <g>-words-repartition:0
streams-groups --delete --group <g>-none
streams-groups --delete --group <g> --delete-all-internal-topics
streams-groups --list
"""


def summarize(result: CommandResult, group: str) -> list[str] | None:
    """Return the output with a placeholder for the group, or None for an error. Java prints in hash order."""
    if result.code or "\nError: " in result.out:
        return None
    return sorted(line.replace(group, "<g>") for line in result.out.splitlines() if line)


@pytest.mark.jvm
@pytest.mark.parametrize("broker_name", ["ours", *sized([], full=["kafka"])])
def test_output_matches_kafkas_tool(pair: BrokerPair, tool_host: ToolHost, unique: str, broker_name: str) -> None:
    broker = getattr(pair, broker_name)

    def run(line: str, group: str, *, is_java: bool) -> list[str] | None:
        name, *arguments = line.replace("<g>", group).split()
        if is_java:
            result = tool_host.run_unchecked(SCRIPTS[name], "--bootstrap-server", broker.bootstrap, *arguments)
        else:
            result = cli.run_unchecked(name, *arguments, bootstrap=broker.bootstrap)
        lines = summarize(result, group)
        if lines is not None and "--list" in line:  # other tests have groups too, which also change the widths
            return [" ".join(each.split()) for each in lines if each.startswith(("<g>", "GROUP"))]
        if lines is not None and "-offsets" in line:  # Kafka's columns have other widths than for consumer groups
            return sorted(" ".join(each.split()) for each in lines)
        return lines

    with RoutingClient((broker.host, broker.port)) as client:
        java, ours = (StreamsApplication(client, broker.bootstrap, f"{unique}-{name}") for name in "jo")
        java.start(member_count=2)
        for line in RUNNING_COMMANDS.strip().splitlines():
            java.heartbeat()
            assert run(line, java.group, is_java=False) == run(line, java.group, is_java=True), line
        java.stop()
        ours.start().stop()
        for line in STOPPED_COMMANDS.strip().splitlines():
            assert run(line, ours.group, is_java=False) == run(line, java.group, is_java=True), line
    eventually(lambda: list_topics(broker, unique) == {java.source, ours.source})


@pytest.mark.jvm
def test_dump_of_the_records_matches_kafkas_tool(
    pair: BrokerPair, tool_host: ToolHost, unique: str, tmp_path: Path
) -> None:
    with RoutingClient((pair.kafka.host, pair.kafka.port)) as client:
        StreamsApplication(client, pair.kafka.bootstrap, unique).start(member_count=2).stop()
    newest = max(pair.kafka.directory.glob("**/__consumer_offsets-0/*.log"))
    arguments = ("--offsets-decoder", "--files", str(shutil.copy(newest, tmp_path)))
    outputs = cli.run_unchecked("dump-log", *arguments), tool_host.run_unchecked("kafka-dump-log", *arguments)
    ours, java = ([line for line in each.out.splitlines() if unique in line] for each in outputs)
    assert ours == java
    assert {int(code) for code in re.findall(r'"type":"(\d+)"', "".join(ours))} >= {17, 19, 20, 21, 22, 23}


def list_topics(broker: BrokerProcess, prefix: str) -> set[str]:
    return {name for name in cli.run("topics", "--list", bootstrap=broker.bootstrap).split() if name.startswith(prefix)}


@pytest.fixture
def application(shared_broker: BrokerProcess, unique: str) -> Iterator[StreamsApplication]:
    """An application that declares the topic of another one as its changelog."""
    with RoutingClient((shared_broker.host, shared_broker.port)) as client:
        yield StreamsApplication(client, shared_broker.bootstrap, f"{unique}-a", changelog=f"{unique}-b-changelog")


def test_inspecting_and_resetting_an_application(
    application: StreamsApplication, shared_broker: BrokerProcess, unique: str
) -> None:
    def run(*arguments: str) -> CommandResult:
        return cli.run_unchecked("streams-groups", "--group", app.group, *arguments, bootstrap=app.bootstrap)

    def describe(*arguments: str) -> dict[str, list[dict[str, object]]]:
        return json.loads(run("--describe", "--json", *arguments).out)

    def read_lags() -> list[object]:
        return [row["lag"] for row in describe()["offsets"] if row["topic"] == app.source]

    app = application
    app.join()
    assert describe("--state")["state"] == "NotReady"
    assert [app.group, "0", "source", app.source, "missing"] in map(
        str.split, run("--describe", "--topology").out.split("\n")
    )
    app.create_source()
    app.stabilize()
    assert [row["partitions"] for row in describe("--topology")["topics"]] == [PARTITIONS] * 4
    assert describe("--members")["members"][0]["tasks"]["active"] == {"0": [0, 1], "1": [0, 1]}
    assert read_lags() == [RECORDS - COMMITTED, RECORDS]

    reset = ("--reset-offsets", "--input-topic", app.source, "--to-offset", "1", "--execute")
    assert run(*reset, "--delete-all-internal-topics").code == 1
    app.stop()
    assert run(*reset, "--delete-internal-topic", app.source).code == 1
    assert read_lags() == [RECORDS - COMMITTED]
    eventually(lambda: list_topics(shared_broker, unique) == {app.source, app.repartition, app.changelog})

    result = run(*reset, "--delete-all-internal-topics")
    assert result.code == 0 and app.changelog in result.err
    assert read_lags() == [RECORDS - 1] * PARTITIONS
    eventually(lambda: list_topics(shared_broker, unique) == {app.source, app.changelog})
    assert run(*reset, "--delete-internal-topic", app.changelog, "--delete-internal-topic", app.repartition).code == 0
    eventually(lambda: list_topics(shared_broker, unique) == {app.source})


@pytest.mark.parametrize(
    ("suffix", "is_kept"),
    [("counts-changelog", True), ("KTABLE-FK-JOIN-SUBSCRIPTION-RESPONSE-0000000014-topic", True), ("changelog", False)],
)
def test_topic_is_kept_if_an_application_with_a_longer_id_could_have_named_it(
    application: StreamsApplication, shared_broker: BrokerProcess, unique: str, suffix: str, is_kept: bool
) -> None:
    app, other_id = application, f"{application.group}-v2"
    app.changelog = f"{other_id}-{suffix}"
    app.start().stop()
    with RoutingClient((shared_broker.host, shared_broker.port)) as client:
        commit(client, other_id, app.source, 0)
    arguments = ("--group", app.group, "--delete", "--delete-all-internal-topics")
    result = cli.run_unchecked("streams-groups", *arguments, bootstrap=app.bootstrap)
    assert result.code == 0 and (app.changelog in result.err) is is_kept
    eventually(lambda: list_topics(shared_broker, unique) == {app.source, *[app.changelog] * is_kept})


def test_replacing_the_topology_keeps_the_offsets(application: StreamsApplication, tmp_path: Path) -> None:
    """The steps of "Change the topology" in docs/how-to/kafka-streams.md."""

    def run(name: str, *arguments: str) -> str:
        return cli.run(name, "--group", app.group, *arguments, bootstrap=app.bootstrap)

    app, saved = application, tmp_path / "offsets.csv"
    app.start().stop()
    offsets = json.loads(run("streams-groups", "--describe", "--json"))
    saved.write_text(run("groups", "--reset-offsets", "--all-topics", "--to-current", "--dry-run", "--export"))
    run("streams-groups", "--delete")
    run("groups", "--reset-offsets", "--from-file", str(saved), "--execute")
    app.changelog += "-2"
    app.join()
    app.stop()
    assert offsets["offsets"] and json.loads(run("streams-groups", "--describe", "--json")) == offsets


def test_other_group_types_are_left_alone(bootstrap: str, unique: str) -> None:
    cli.run("topics", "--create", "--topic", unique, bootstrap=bootstrap)
    reset = ("--reset-offsets", "--to-earliest", "--execute", "--group", unique)
    cli.run("groups", *reset, "--topic", unique, bootstrap=bootstrap)
    for arguments in (
        (*reset, "--input-topic", unique),
        ("--delete-offsets", "--group", unique, "--input-topic", unique),
        ("--delete", "--group", unique),
    ):
        assert cli.run_unchecked("streams-groups", *arguments, bootstrap=bootstrap).code == 1
    assert cli.run_json("groups", "--describe", "--group", unique, bootstrap=bootstrap)["offsets"]
