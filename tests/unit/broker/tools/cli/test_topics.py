"""Topic and partition filters, and command behaviour against old or failing brokers."""

from __future__ import annotations

import json

import pytest

from odradek.broker.tools.cli.errors import CommandError
from odradek.broker.tools.cli.topic_filter import TopicFilter
from odradek.protocol.api_keys import VERSIONS, ApiKey
from odradek.protocol.errors import ErrorCode
from odradek.protocol.messages.create_topics import CreatableTopicResult, CreateTopicsResponse
from odradek.protocol.messages.describe_configs import (
    DescribeConfigsResourceResult,
    DescribeConfigsResponse,
    DescribeConfigsResult,
)
from odradek.protocol.messages.describe_log_dirs import DescribeLogDirsResponse, DescribeLogDirsResult
from odradek.protocol.messages.list_offsets import (
    ListOffsetsPartitionResponse,
    ListOffsetsResponse,
    ListOffsetsTopicResponse,
)
from odradek.protocol.messages.list_partition_reassignments import (
    ListPartitionReassignmentsResponse,
    OngoingPartitionReassignment,
    OngoingTopicReassignment,
)
from odradek.protocol.messages.metadata import MetadataResponseBroker, MetadataResponsePartition, MetadataResponseTopic
from tests.support.brokers.scripted_broker import ScriptedBroker
from tests.support.clients import cli


@pytest.mark.parametrize(
    ("text", "names"),
    [
        (None, ["a", "ab", "b.c"]),
        ("a", ["a"]),
        ("a.*", ["a", "ab"]),
        ("a, b.c", ["a", "b.c"]),
        ("'a'", ["a"]),
    ],
)
def test_filter_matches_entire_name(text, names):
    topic_filter = TopicFilter(text)
    assert [name for name in ("a", "ab", "b.c") if topic_filter.matches(name)] == names


@pytest.mark.parametrize(
    ("text", "names"),
    [
        ("a.b", ["a.b"]),
        ("a.b,c.*", ["a.b", "c-d"]),
        ("c.d|a.b", ["a.b"]),
        ("(a.b)", ["a.b", "a-b"]),
        ("a[.-]b", ["a.b", "a-b"]),
    ],
)
def test_topic_name_in_a_filter_is_literal(text, names):
    assert list(filter(TopicFilter(text).matches, ("a.b", "a-b", "c-d"))) == names


def test_invalid_regex_is_rejected():
    with pytest.raises(CommandError, match="is not a regular expression"):
        TopicFilter("(")


def topic(name, *partitions, **values):
    rows = [
        MetadataResponsePartition(partition_index=index, leader_id=leader, replica_nodes=replicas, isr_nodes=isr)
        for index, (leader, replicas, isr) in enumerate(partitions)
    ]
    return MetadataResponseTopic(name=name, partitions=rows, **values)


@pytest.fixture
def legacy_broker():
    """A broker without DescribeTopicPartitions, with an unhealthy topic under reassignment."""
    versions = {
        key: (row.min_version, row.max_version)
        for key, row in VERSIONS.items()
        if key != ApiKey.DESCRIBE_TOPIC_PARTITIONS
    }
    with ScriptedBroker(versions=versions) as peer:
        rows = [topic("t", (1, [1, 2], [1]), (-1, [1, 2], [2]), (1, [1, 2, 3], [1, 2]), topic_id=bytes(16))]
        peer.handlers[ApiKey.METADATA] = lambda _: peer.metadata(rows)
        configs = [
            DescribeConfigsResourceResult(name="min.insync.replicas", value="2", config_source=1),
            DescribeConfigsResourceResult(name="retention.ms", value="5", config_source=5),
        ]
        peer.handlers[ApiKey.DESCRIBE_CONFIGS] = lambda _: DescribeConfigsResponse(
            results=[DescribeConfigsResult(resource_type=2, resource_name="t", configs=configs)]
        )
        reassignment = OngoingPartitionReassignment(partition_index=2, replicas=[1, 2, 3], adding_replicas=[3])
        peer.handlers[ApiKey.LIST_PARTITION_REASSIGNMENTS] = lambda _: ListPartitionReassignmentsResponse(
            topics=[OngoingTopicReassignment(name="t", partitions=[reassignment])]
        )
        yield peer


def describe_topics(legacy_broker, *arguments):
    return cli.run("topics", "--describe", *arguments, bootstrap=legacy_broker.address).splitlines()


def test_describe_falls_back_to_metadata(legacy_broker):
    summary, *rows = describe_topics(legacy_broker)
    assert summary == "Topic: t\tPartitionCount: 3\tReplicationFactor: 2\tConfigs: min.insync.replicas=2"
    elr_columns = "\tElr: N/A\tLastKnownElr: N/A"
    assert rows == [
        f"\tTopic: t\tPartition: 0\tLeader: 1\tReplicas: 1,2\tIsr: 1{elr_columns}",
        f"\tTopic: t\tPartition: 1\tLeader: none\tReplicas: 1,2\tIsr: 2{elr_columns}",
        f"\tTopic: t\tPartition: 2\tLeader: 1\tReplicas: 1,2,3\tIsr: 1,2"
        f"\tAdding Replicas: 3\tRemoving Replicas: {elr_columns}",
    ]


@pytest.mark.parametrize(
    ("report", "partitions"),
    [
        ("--under-replicated-partitions", [0, 1]),  # adding replicas are not counted
        ("--unavailable-partitions", [1]),
        ("--under-min-isr-partitions", [0, 1]),
        ("--at-min-isr-partitions", [2]),
    ],
)
def test_partition_filters_select_matching_partitions(legacy_broker, report, partitions):
    assert [
        int(line.split("Partition: ")[1].split("\t")[0]) for line in describe_topics(legacy_broker, report)
    ] == partitions


def test_create_retries_not_controller_and_prints_broker_error():
    results = [
        CreatableTopicResult(name="t", error_code=ErrorCode.NOT_CONTROLLER),
        CreatableTopicResult(name="t", error_code=ErrorCode.POLICY_VIOLATION, error_message="Not on a Friday."),
    ]
    responses = iter(results)
    with ScriptedBroker({ApiKey.CREATE_TOPICS: lambda _: CreateTopicsResponse(topics=[next(responses)])}) as peer:
        message = cli.run_expecting_error(
            "topics", "--create", "--topic", "t", "--config", "a=b=c", bootstrap=peer.address
        )
        assert message == "Not on a Friday."
        [config] = peer.requests(ApiKey.CREATE_TOPICS)[0].message.topics[0].configs
        assert (config.name, config.value) == ("a", "b=c")


@pytest.mark.parametrize(
    ("arguments", "partitions"),
    [
        ([], ["t:0", "t:1", "t:10", "t:11", "t:2", "t:3", "t:4", "t:5", "t:6", "t:7", "t:8", "t:9"]),
        (["--partitions", "1,11"], ["t:1", "t:11"]),
        (["--topic-partitions", "t:2-4"], ["t:2", "t:3"]),
        (["--topic-partitions", "t:-2,:11,u:5"], ["t:0", "t:1", "t:11"]),
        (["--topic-partitions", "t:10-"], ["t:10", "t:11"]),
    ],
)
def test_get_offsets_filters_and_sorts_lexicographically(arguments, partitions):
    def respond(request):
        rows = [
            ListOffsetsPartitionResponse(partition_index=row.partition_index, offset=7)
            for row in request.topics[0].partitions
        ]
        return ListOffsetsResponse(topics=[ListOffsetsTopicResponse(name="t", partitions=rows)])

    with ScriptedBroker({ApiKey.LIST_OFFSETS: respond}) as peer:
        peer.handlers[ApiKey.METADATA] = lambda _: peer.metadata([topic("t", *[(1, [1], [1])] * 12)])
        lines = cli.run("get-offsets", *arguments, bootstrap=peer.address).splitlines()
    assert lines == [f"{partition}:7" for partition in partitions]


def test_get_offsets_skips_failed_partition_with_warning():
    def respond(request):
        rows = [
            ListOffsetsPartitionResponse(
                partition_index=row.partition_index,
                error_code=ErrorCode.UNSUPPORTED_FOR_MESSAGE_FORMAT if row.partition_index else 0,
                offset=7,
            )
            for row in request.topics[0].partitions
        ]
        return ListOffsetsResponse(topics=[ListOffsetsTopicResponse(name="t", partitions=rows)])

    with ScriptedBroker({ApiKey.LIST_OFFSETS: respond}) as peer:
        peer.handlers[ApiKey.METADATA] = lambda _: peer.metadata([topic("t", (1, [1], [1]), (1, [1], [1]))])
        result = cli.run_unchecked("get-offsets", bootstrap=peer.address)
    assert (result.code, result.out) == (0, "t:0:7\n")
    assert result.err.startswith("Skip getting offsets for topic-partition t-1 due to error: ")


@pytest.mark.parametrize("leader", [-1, 1], ids=["no-leader", "storage-error"])
@pytest.mark.parametrize("command_line", ["get-offsets", "consume --topic t --timeout-ms 0"])
def test_offline_partition_is_not_retried(command_line: str, leader: int):
    row = ListOffsetsPartitionResponse(partition_index=0, error_code=ErrorCode.KAFKA_STORAGE_ERROR)
    response = ListOffsetsResponse(topics=[ListOffsetsTopicResponse(name="t", partitions=[row])])
    with ScriptedBroker({ApiKey.LIST_OFFSETS: lambda _: response}) as peer:
        peer.handlers[ApiKey.METADATA] = lambda _: peer.metadata([topic("t", (leader, [1], [1]))])
        result = cli.run_unchecked(*command_line.split(), bootstrap=peer.address)
    assert (result.code, result.out) == (0, "")
    assert len(peer.requests(ApiKey.METADATA)) == 2, "one to list the partitions and one to find their leaders"


def test_log_dirs_reports_java_exception_name():
    results = [DescribeLogDirsResult(error_code=ErrorCode.KAFKA_STORAGE_ERROR, log_dir="/d")]
    with ScriptedBroker({ApiKey.DESCRIBE_LOG_DIRS: lambda _: DescribeLogDirsResponse(results=results)}) as peer:
        output = json.loads(cli.run("log-dirs", "--describe", "--json", bootstrap=peer.address))
    [directory] = output["brokers"][0]["logDirs"]
    assert directory["error"] == "org.apache.kafka.common.errors.KafkaStorageException"


def test_api_versions_continues_after_unreachable_broker():
    with ScriptedBroker() as peer:
        response = peer.metadata()
        response.brokers.append(MetadataResponseBroker(node_id=2, host="127.0.0.1", port=1, rack="r"))
        peer.handlers[ApiKey.METADATA] = lambda _: response
        result = cli.run_unchecked("api-versions", bootstrap=peer.address)
    assert result.code == 1
    assert f"{peer.address} (id: 1 rack: null isFenced: false) -> (" in result.out
    assert "127.0.0.1:1 (id: 2 rack: r isFenced: false) -> ERROR: cannot connect to 127.0.0.1:1" in result.out
