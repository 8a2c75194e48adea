"""Apache Kafka's command-line tools for topics, records and offsets work with the broker."""

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest

from tests.support.brokers.process import BrokerProcess
from tests.support.clients.tool_host import KafkaTools

pytestmark = pytest.mark.jvm

# APIs that these tools require, named as in kafka-broker-api-versions output.
NEEDED_APIS = {
    *("Produce", "Fetch", "ListOffsets", "Metadata", "ApiVersions", "InitProducerId", "OffsetForLeaderEpoch"),
    *("FindCoordinator", "JoinGroup", "SyncGroup", "Heartbeat", "LeaveGroup", "DescribeGroups", "ListGroups"),
    *("OffsetCommit", "OffsetFetch", "CreateTopics", "DeleteTopics", "CreatePartitions", "DeleteRecords"),
    *("DescribeConfigs", "AlterConfigs", "IncrementalAlterConfigs"),
    *("DescribeCluster", "DescribeTopicPartitions"),
}


def fill(tools: KafkaTools, broker: BrokerProcess, topic: str, count: int) -> None:
    with broker.connect() as client:
        client.create_topic(topic)
    lines = "".join(f"line {number}\n" for number in range(count))
    tools.run("kafka-console-producer", "--topic", topic, stdin=lines)


def test_create_describe_and_delete_topic(tools: KafkaTools, shared_broker: BrokerProcess, unique: str) -> None:
    created = tools.run(
        *("kafka-topics", "--create", "--topic", unique, "--partitions", "3"),
        *("--config", "retention.ms=3600000"),
    )
    assert created.strip() == f"Created topic {unique}."

    summary, *partitions = tools.run("kafka-topics", "--describe", "--topic", unique).splitlines()
    assert re.search(
        rf"Topic: {unique}\s+TopicId: [-\w]{{22}}\s+PartitionCount: 3\s+ReplicationFactor: 1\s", summary
    ), summary
    assert "retention.ms=3600000" in summary
    matches = [
        re.search(r"Partition: (\d+)\s+Leader: (\d+)\s+Replicas: (\d+)\s+Isr: (\d+)", line) for line in partitions
    ]
    leaders = [str(shared_broker.leader_of(unique, number).node_id) for number in range(3)]
    assert [row.groups() for row in matches if row] == [(str(number), *[leaders[number]] * 3) for number in range(3)]

    tools.run("kafka-topics", "--delete", "--topic", unique)
    assert unique not in tools.run("kafka-topics", "--list").split()


def test_console_round_trip_then_describe_and_reset_offsets(
    tools: KafkaTools, shared_broker: BrokerProcess, unique: str
) -> None:
    group = f"group-{unique}"
    fill(tools, shared_broker, unique, 20)
    read = tools.run(
        *("kafka-console-consumer", "--topic", unique, "--group", group),
        *("--from-beginning", "--max-messages", "15", "--timeout-ms", "20000"),
    )
    assert read.splitlines() == [f"line {number}" for number in range(15)]

    def describe_group() -> list[str]:
        lines = tools.run("kafka-consumer-groups", "--describe", "--group", group).splitlines()
        row = next(line for line in lines if line.startswith(group))
        return row.split()[:6]

    assert describe_group() == [group, unique, "0", "15", "20", "5"]
    assert group in tools.run("kafka-consumer-groups", "--list").split()

    reset = ("kafka-consumer-groups", "--reset-offsets", "--group", group, "--topic", unique)
    tools.run(*reset, "--to-earliest", "--execute")
    assert describe_group() == [group, unique, "0", "0", "20", "20"]
    tools.run(*reset, "--shift-by", "7", "--execute")
    assert describe_group() == [group, unique, "0", "7", "20", "13"]


def test_perf_tools_transfer_all_records(tools: KafkaTools, unique: str) -> None:
    sent = tools.run(
        *("kafka-producer-perf-test", "--topic", unique),
        *("--num-records", "20000", "--record-size", "200", "--throughput", "-1"),
    )
    assert "20000 records sent" in sent
    header, row = tools.run(
        *("kafka-consumer-perf-test", "--topic", unique, "--num-records", "20000", "--timeout", "20000")
    ).splitlines()[-2:]
    columns = dict(zip(header.split(", "), row.split(", "), strict=True))
    count = columns.get("data.consumed.in.nMsg") or columns["nMsg"]
    assert int(count) == 20000


def test_get_offsets_earliest_latest_and_max_timestamp(
    tools: KafkaTools, shared_broker: BrokerProcess, unique: str
) -> None:
    fill(tools, shared_broker, unique, 12)

    def offset(time: str) -> str:
        return tools.run("kafka-get-offsets", "--topic", unique, "--time", time).strip()

    assert offset("latest") == f"{unique}:0:12"
    assert offset("earliest") == f"{unique}:0:0"
    assert re.fullmatch(rf"{unique}:0:\d+", offset("max-timestamp"))


def test_delete_records_from_offset_file(
    tools: KafkaTools, shared_broker: BrokerProcess, unique: str, tmp_path: Path
) -> None:
    fill(tools, shared_broker, unique, 12)
    offsets_file = tmp_path / "offsets.json"

    def delete(offset: int, partition: int = 0) -> str:
        entry = {"topic": unique, "partition": partition, "offset": offset}
        offsets_file.write_text(json.dumps({"version": 1, "partitions": [entry]}))
        return tools.run("kafka-delete-records", "--offset-json-file", str(offsets_file))

    def earliest() -> str:
        return tools.run("kafka-get-offsets", "--topic", unique, "--time", "earliest").strip()

    assert f"partition: {unique}-0\tlow_watermark: 5" in delete(5)
    assert earliest() == f"{unique}:0:5"
    assert "low_watermark: 5" in delete(3)
    assert "OffsetOutOfRangeException" in delete(13)
    assert "low_watermark: 12" in delete(-1)
    assert earliest() == f"{unique}:0:12"


def test_required_apis_are_advertised_and_usable(tools: KafkaTools) -> None:
    output = tools.run("kafka-broker-api-versions")
    assert "UNKNOWN" not in output
    usable = set(re.findall(r"^\s*(\w+)\(\d+\): \d+(?: to \d+)? \[usable: \d+\]", output, re.MULTILINE))
    assert usable >= NEEDED_APIS
