"""Kafka's tools for leader elections, features, the quorum, client metrics, ACLs, offsets and Streams resets."""

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest

from tests.support.brokers.process import BrokerFactory, BrokerProcess, is_cluster_run
from tests.support.clients.raw_client import eventually
from tests.support.clients.tool_host import KafkaTools, ToolHost
from tests.support.clients.transactional_producer import RawProducer
from tests.support.formats import batches

pytestmark = pytest.mark.jvm


@pytest.fixture
def topic(shared_broker: BrokerProcess, unique: str) -> str:
    """A two-partition topic. Partition 0 has three records; the second has the largest timestamp."""
    with shared_broker.connect() as client:
        client.create_topic(unique, 2)
        for timestamp in (1_000, 3_000, 2_000):
            client.append(unique, batches.from_values("x", timestamp=timestamp))
    return unique


@pytest.mark.parametrize("election", ["preferred", "unclean"])
def test_leader_election_from_file_and_for_all_partitions(
    tools: KafkaTools, topic: str, tmp_path: Path, election: str
) -> None:
    elect = ("kafka-leader-election", "--election-type", election)
    json_file = tmp_path / "partitions.json"
    json_file.write_text(json.dumps({"partitions": [{"topic": topic, "partition": number} for number in (0, 1)]}))
    output = tools.run(*elect, "--path-to-json-file", str(json_file))
    header, _, names = output.strip().partition(" for partitions ")
    assert header == "Valid replica already elected" and set(names.split(", ")) == {f"{topic}-0", f"{topic}-1"}
    assert tools.run(*elect, "--all-topic-partitions").strip() == ""
    error = tools.run_expecting_error(*elect, "--topic", f"{topic}-missing", "--partition", "0")
    assert "UnknownTopicOrPartitionException" in error and f"{topic}-missing-0" in error


def test_feature_upgrade_downgrade_and_disable(broker_factory: BrokerFactory, tool_host: ToolHost) -> None:
    tools = KafkaTools(tool_host, broker_factory().bootstrap)

    def finalized(feature: str) -> str:
        match = re.search(
            rf"^Feature: {re.escape(feature)}\s.*FinalizedVersionLevel: (\S+)",
            tools.run("kafka-features", "describe"),
            re.MULTILINE,
        )
        assert match is not None
        return match[1]

    def change(action: str, feature: str, *options: str) -> str:
        return tools.run("kafka-features", action, "--feature", feature, *options).strip()

    assert change("downgrade", "transaction.version=1", "--dry-run") == "transaction.version can be downgraded to 1."
    assert finalized("transaction.version") == "2"
    assert change("downgrade", "transaction.version=1") == "transaction.version was downgraded to 1."
    eventually(lambda: finalized("transaction.version") == "1")
    assert change("upgrade", "transaction.version=2", "--dry-run") == "transaction.version can be upgraded to 2."
    assert finalized("transaction.version") == "1"
    assert change("upgrade", "transaction.version=2") == "transaction.version was upgraded to 2."
    eventually(lambda: finalized("transaction.version") == "2")
    assert change("disable", "group.version", "--dry-run") == "group.version can be disabled."
    assert finalized("group.version") == "1"
    assert change("disable", "group.version") == "group.version was disabled."
    eventually(lambda: finalized("group.version") == "0")
    assert change("upgrade", "group.version=1") == "group.version was upgraded to 1."

    def change_expecting_error(action: str, feature: str) -> str:
        return tools.run_expecting_error("kafka-features", action, "--feature", feature)

    assert "only supports versions 0-1" in change_expecting_error("upgrade", "group.version=5")
    assert "does not support this feature" in change_expecting_error("upgrade", "no.such.version=1")
    assert "Could not disable metadata.version." in change_expecting_error("disable", "metadata.version")
    assert "transaction.version=2 has no dependencies." in tools.run(
        "kafka-features", "feature-dependencies", "--feature", "transaction.version=2"
    )


@pytest.mark.single_node("expects node 1 to be the only member of the quorum")
def test_describe_quorum_human_readable(tools: KafkaTools) -> None:
    header, row = tools.run("kafka-metadata-quorum", "describe", "--replication", "--human-readable").splitlines()
    assert header.split()[:4] == ["NodeId", "DirectoryId", "LogEndOffset", "Lag"]
    assert re.fullmatch(r"1\s+\S{22}\s+\d+\s+0\s+\d+ ms ago\s+\d+ ms ago\s+Leader\s*", row)
    status = tools.run("kafka-metadata-quorum", "describe", "--status")
    [voters] = re.findall(r"^CurrentVoters:\s+(\[.*\])$", status, re.MULTILINE)
    [voter] = json.loads(voters)
    assert voter["id"] == 1 and voter["endpoints"][0].startswith("CONTROLLER://")
    assert "One of --status or --replication" in tools.run_expecting_error("kafka-metadata-quorum", "describe")


def test_client_metrics_generate_name(tools: KafkaTools, unique: str) -> None:
    metrics = "kafka-client-metrics"
    altered = tools.run(metrics, "--alter", "--generate-name", "--metrics", "a.", "--interval", "1000")
    match = re.search(r"Altered client metrics config for (\S{22})\.", altered)
    assert match is not None
    name = match[1]
    try:
        assert name in tools.run(metrics, "--list").split()
        described = tools.run(metrics, "--describe")
        assert f"Client metrics configs for {name} are:\n  interval.ms=1000\n  match=\n  metrics=a." in described
        assert "interval must be between 100 and 3600000" in tools.run_expecting_error(
            metrics, "--alter", "--name", name, "--interval", "10"
        )
    finally:
        tools.run(metrics, "--delete", "--name", name)
    assert f"The client metric resource {unique} doesn't exist" in tools.run(metrics, "--describe", "--name", unique)


@pytest.mark.parametrize("action", ["--list", "--add", "--remove"])
def test_acls_require_authorizer(tools: KafkaTools, unique: str, action: str) -> None:
    acl_args = () if action == "--list" else ("--allow-principal", "User:a", "--operation", "READ", "--topic", unique)
    force = ("--force",) if action == "--remove" else ()
    assert "No Authorizer is configured" in tools.run_expecting_error("kafka-acls", action, *acl_args, *force)


def test_get_offsets_supports_every_time_spec(tools: KafkaTools, shared_broker: BrokerProcess, topic: str) -> None:
    def offsets(*options: str) -> dict[str, int]:
        lines = tools.run("kafka-get-offsets", *options).split()
        return {partition: int(offset) for partition, offset in (line.rsplit(":", 1) for line in lines)}

    def offsets_at(time: str | int) -> dict[str, int]:
        return offsets("--topic", topic, "--time", str(time))

    first, second = f"{topic}:0", f"{topic}:1"
    assert offsets_at("latest") == offsets_at(-1) == {first: 3, second: 0}
    assert offsets_at("earliest") == offsets_at(-2) == {first: 0, second: 0}
    assert offsets_at("max-timestamp") == offsets_at(-3) == {first: 1}, "an empty partition has no greatest timestamp"
    if not is_cluster_run():  # there, every topic is tiered, and these offsets move with each offload
        assert offsets_at("earliest-local") == offsets_at(-4) == {first: 0, second: 0}
        assert offsets_at("latest-tiered") == offsets_at(-5) == {}
        assert offsets_at("earliest-pending-upload") == offsets_at(-6) == {}
    assert offsets_at(1_001) == offsets_at(3_000) == {first: 1} and offsets_at(3_001) == {}
    assert offsets("--topic-partitions", f"{topic}:0") == offsets("--topic", topic, "--partitions", "0") == {first: 3}
    assert offsets("--topic-partitions", f"{topic[:-1]}.:1-") == {second: 0}
    assert offsets_at(-1).items() <= offsets("--exclude-internal-topics").items()
    assert not any(partition.startswith("__") for partition in offsets("--exclude-internal-topics"))
    with shared_broker.connect() as client:
        RawProducer(client, topic).init()
    assert any(partition.startswith("__transaction_state:") for partition in offsets("--topic", "__.*"))


def test_delete_records_in_multiple_partitions(tools: KafkaTools, topic: str, tmp_path: Path) -> None:
    json_file = tmp_path / "offsets.json"
    entries = [{"topic": topic, "partition": number, "offset": offset} for number, offset in ((0, 2), (1, -1))]
    json_file.write_text(json.dumps({"version": 1, "partitions": entries}))
    output = tools.run("kafka-delete-records", "--offset-json-file", str(json_file))
    assert f"partition: {topic}-0\tlow_watermark: 2" in output
    assert f"partition: {topic}-1\tlow_watermark: 0" in output
    assert tools.run("kafka-get-offsets", "--topic", topic, "--time", "earliest").split() == [
        f"{topic}:0:2",
        f"{topic}:1:0",
    ]
    json_file.write_text(json.dumps({"version": 1, "partitions": [entries[0], entries[0]]}))
    assert (
        "duplicate topic partitions"
        in tools.run_unchecked("kafka-delete-records", "--offset-json-file", str(json_file)).text
    )


def test_console_tools_round_trip_keys_and_headers(tools: KafkaTools, topic: str) -> None:
    tools.run(
        *("kafka-console-producer", "--topic", topic, "--reader-property", "parse.key=true"),
        *("--reader-property", "parse.headers=true", "--reader-property", "null.marker=NULL"),
        *("--command-property", "compression.type=zstd", "--command-property", "enable.idempotence=true"),
        stdin="a:1,b:2\tkey\tvalue\nNULL\tkey\tNULL\n",
    )
    output = tools.run(
        *(
            "kafka-console-consumer",
            "--topic",
            topic,
            "--from-beginning",
            "--max-messages",
            "5",
            "--timeout-ms",
            "20000",
        ),
        *("--isolation-level", "read_committed", "--command-property", "group.protocol=consumer"),
        *(f"--formatter-property=print.{field}=true" for field in ("key", "headers", "timestamp", "offset")),
        "--formatter-property=null.literal=NULL",
    )
    lines = sorted(output.splitlines())
    assert len(lines) == 5
    assert [line for line in lines if line.startswith("CreateTime:1000\t")] == [
        "CreateTime:1000\tOffset:0\tNO_HEADERS\tNULL\tx"
    ]
    described = [line.split("\t")[2:] for line in lines if "key" in line]
    assert sorted(described) == [["NO_HEADERS", "key", "NULL"], ["a:1,b:2", "key", "value"]]


def test_end_to_end_latency_tool(tools: KafkaTools, unique: str) -> None:
    measured = tools.run(
        *("kafka-e2e-latency", "--topic", unique, "--num-records", "100", "--producer-acks", "all"),
        *(
            "--record-size",
            "30",
            "--record-key-size",
            "3",
            "--num-headers",
            "1",
            "--record-header-key-size",
            "5",
            "--record-header-size",
            "5",
        ),
    )
    match = re.search(r"Avg latency: ([\d.]+) ms", measured)
    assert match is not None and float(match[1]) > 0


def test_streams_application_reset(tools: KafkaTools, topic: str) -> None:
    group, changelog = f"app-{topic}", f"app-{topic}-store-changelog"
    groups = ("kafka-consumer-groups", "--group", group)
    tools.run(*groups, "--reset-offsets", "--topic", topic, "--to-latest", "--execute")
    tools.run("kafka-topics", "--create", "--topic", changelog)
    reset = ("kafka-streams-application-reset", "--application-id", group, "--input-topics", topic)
    planned = tools.run(*reset, "--dry-run")
    assert f"Topic: {topic} Partition: 0 Offset: 0" in planned and changelog in planned
    assert changelog in tools.run("kafka-topics", "--list").split()
    tools.run(*reset)
    assert changelog not in tools.run("kafka-topics", "--list").split()
    described = tools.run(*groups, "--describe")
    assert sorted(line.split()[2:4] for line in described.splitlines() if line.startswith(group)) == [
        ["0", "0"],
        ["1", "0"],
    ]
