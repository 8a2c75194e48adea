"""Odradek's tools match the output and exit status of Kafka's tools against either broker.

Both run the same script with different resource names. `<t>` is a topic, `<n>` any other name and `<q>` a quota key.
"""

from __future__ import annotations

import json
import re
import shlex
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from odradek.protocol.records.batch import iter_batches
from odradek.protocol.records.record import Headers, iter_records
from tests.support.brokers.pair import BrokerPair
from tests.support.brokers.process import BrokerFactory, BrokerProcess, KafkaProcess
from tests.support.clients import cli
from tests.support.clients.raw_client import RawClient
from tests.support.clients.tool_host import CommandResult, KafkaTools, ToolHost

pytestmark = pytest.mark.jvm

SCRIPTS = {
    "topics": "kafka-topics",
    "configs": "kafka-configs",
    "acls": "kafka-acls",
    "get-offsets": "kafka-get-offsets",
    "log-dirs": "kafka-log-dirs",
    "api-versions": "kafka-broker-api-versions",
}

TOPICS = """
topics --create --topic <t> --partitions 2 --config retention.ms=3600000 --config cleanup.policy=compact
topics --create --topic <t>
topics --create --topic <t> --if-not-exists
topics --create --topic <t>-x --config fly=1
topics --create --topic <t>-x --replication-factor 30
topics --create --topic <t>-x --partitions 0
topics --create --topic <t>-x --replica-assignment 1,1 --partitions 2
topics --create --topic <t>-y --replica-assignment 1,1,1
topics --create
topics --list --topic <t>.*
topics --list --topic <t>-none
topics --list --partitions 3
topics --list --delete
topics --describe --topic <t>
topics --describe --topic <t>-none
topics --describe --topic <t>-none --if-exists
topics --describe --topic <t> --under-replicated-partitions
topics --describe --topic <t> --unavailable-partitions
topics --describe --topic <t> --at-min-isr-partitions
topics --describe --topic <t>-y --topics-with-overrides
topics --describe --topic <t> --topics-with-overrides
topics --describe --topic-id AAAAAAAAAAAAAAAAAAAAAQ
topics --alter --topic <t> --partitions 4
topics --alter --topic <t> --partitions 1
topics --alter --topic <t>-none --partitions 1 --if-exists
topics --alter --topic <t>
topics --alter --topic <t>-y --partitions 5 --replica-assignment 1,1,1,1,1
topics --describe --topic <t>-y
get-offsets --topic <t>,<t>-y
get-offsets --topic <t> --partitions 0,3 --time earliest
get-offsets --topic <t> --time -3
get-offsets --topic-partitions <t>:1-3,<t>-y:-1,<t>-y:4-
get-offsets --topic <t>-none
get-offsets --topic-partitions <t> --topic <t>
log-dirs --describe --topic-list <t>,<t>-y
log-dirs --describe --topic-list <t> --broker-list 1
log-dirs --describe --broker-list 7,1
log-dirs
topics --delete --topic <t>-none
topics --delete --topic <t>-none --if-exists
topics --delete --topic <t>.*
topics --list --topic <t>.*
"""
CONFIGS = """
topics --create --topic <t>
configs --describe --topic <t>
configs --alter --entity-type topics --entity-name <t> --add-config max.message.bytes=9,cleanup.policy=[compact,delete]
configs --describe --topic <t>
configs --describe --entity-type topics --entity-name <t> --all
configs --alter --topic <t> --delete-config max.message.bytes,cleanup.policy
configs --alter --topic <t> --delete-config max.message.bytes
configs --alter --topic <t> --add-config retention.ms=x
configs --alter --topic <t>-none --add-config retention.ms=1
configs --describe --topic <t>-none
configs --describe --broker 9
configs --describe --broker x
configs --describe --client-metrics <n>-none
configs --alter --client-metrics <n> --add-config interval.ms=1000,metrics=[a.b,c]
configs --describe --client-metrics <n>
configs --alter --client-metrics <n> --delete-config interval.ms,metrics
configs --alter --group <n> --add-config consumer.session.timeout.ms=50000
configs --describe --entity-type groups --entity-name <n>
configs --describe --group <n>-none
configs --describe
configs --alter --topic <t>
configs --alter --topic <t> --add-config x
configs --alter --entity-type topics --add-config x=y
configs --describe --entity-type topics --entity-default
configs --describe --topic <t> --broker 1
configs --describe --topic <t> --entity-type topics
configs --alter --topic <t> --add-config x=y --add-config-file /x
topics --delete --topic <t>
"""
# Kafka applies broker config changes some time after they appear in its metadata, so these commands run only against
# Odradek.
BROKER_CONFIGS = """
configs --alter --broker 1 --add-config log.cleaner.threads=2
configs --describe --broker 1
configs --describe --entity-type brokers
configs --alter --broker 1 --delete-config log.cleaner.threads
configs --alter --broker-defaults --add-config log.retention.ms=100000000
configs --describe --entity-type brokers --entity-default
configs --alter --entity-type brokers --entity-default --delete-config log.retention.ms
configs --describe --broker 1
configs --describe --entity-type brokers --entity-default
"""
QUOTAS = """
configs --alter --user <n> --add-config <q>=10485760,consumer_byte_rate=123456789012,request_percentage=1e-4
configs --describe --user <n>
configs --alter --user <n> --client c --add-config consumer_byte_rate=2048,request_percentage=50.5
configs --describe --user <n> --client c
configs --describe --entity-type users --entity-name <n> --entity-type clients
configs --alter --entity-type users --entity-default --entity-type clients --entity-name <n> --add-config <q>=5
configs --describe --entity-type users --entity-default --entity-type clients
configs --alter --entity-type users --entity-default --entity-type clients --entity-name <n> --delete-config <q>
configs --describe --user-defaults
configs --alter --user <n> --delete-config producer_byte_rate,consumer_byte_rate,request_percentage
configs --alter --user <n> --delete-config producer_byte_rate
configs --alter --user <n> --client c --delete-config consumer_byte_rate,request_percentage
configs --alter --user <n> --add-config producer_byte_rate=x
configs --alter --user <n> --add-config SCRAM-SHA-256=[iterations=1,password=x]
configs --alter --user <n> --add-config SCRAM-SHA-256=[iterations=8192,password=x],SCRAM-SHA-512=[password=y]
configs --describe --user <n>
configs --alter --user <n> --delete-config SCRAM-SHA-256,SCRAM-SHA-512
configs --alter --ip 127.0.0.9 --add-config connection_creation_rate=5000
configs --describe --entity-type ips
configs --alter --ip 127.0.0.9 --delete-config connection_creation_rate
configs --alter --entity-type users --entity-type clients --entity-name x --add-config producer_byte_rate=5
"""
ACLS = """
acls --add --allow-principal User:a --allow-principal User:b --operation Read --operation describeconfigs --topic <t>
acls --add --allow-principal User:a --operation Read --operation Write --topic <t> --topic <t>-2
acls --add --allow-principal User:* --deny-principal User:c --deny-host 10.0.0.1 --deny-host 10.0.0.2 --group <n>
acls --add --allow-principal User:p --allow-host 10.0.0.3 --producer --idempotent --topic <t> --transactional-id <n>
acls --add --allow-principal User:q --consumer --topic <t> --group <n> --resource-pattern-type PREFIXED
acls --add --allow-principal User:r --producer --consumer --topic <t>-3 --group <n>-3 --cluster
acls --add --allow-principal User:a --operation Alter --cluster
acls --add --allow-principal User:a --operation CreateTokens --user-principal User:<n>
acls --add --allow-principal User:a --operation Describe --delegation-token <n> --topic *
acls --list
acls --list --topic <t>
acls --list --topic <t> --group <n> --resource-pattern-type any
acls --list --topic <t>-2 --resource-pattern-type match
acls --list --cluster
acls --list --principal User:q
acls --list --principal User:none --topic <t>
acls --add --topic <t>
acls --add --allow-principal User:a
acls --add --allow-principal a --topic <t>
acls --add --allow-principal User:a --operation Write --group <n>
acls --add --allow-principal User:a --operation Fly --topic <t>
acls --add --allow-principal User:a --topic <t> --resource-pattern-type match
acls --add --allow-principal User:a --cluster --resource-pattern-type prefixed
acls --add --allow-principal User:a --producer --group <n>
acls --add --allow-principal User:a --producer --topic <t> --operation Read
acls --add --allow-principal User:a --idempotent --topic <t>
acls --add --allow-principal User:a --consumer --topic <t>
acls --add --allow-principal User:a --consumer --topic <t> --group <n> --cluster
acls --add --principal User:a --topic <t>
acls --list --allow-principal User:a
acls --list --add
acls --remove --force --allow-principal User:a --operation Read --topic <t>
acls --remove --force --allow-principal User:p --allow-host 10.0.0.3 --producer --idempotent --topic <t>
acls --remove --force --topic <t>-2 --resource-pattern-type match
acls --list
acls --remove --force --topic <t> --topic <t>-3 --group <n> --group <n>-3 --resource-pattern-type any
acls --remove --force --cluster --transactional-id <n> --user-principal User:<n> --delegation-token <n>
acls --list
"""

ToolRunner = Callable[..., CommandResult]
MUTATING_ACTIONS = {"--create", "--alter", "--delete", "--add", "--remove"}


def run_script(
    run_tool: ToolRunner, script: str, name: str, await_metadata: Callable[[str], object]
) -> list[tuple[str, CommandResult]]:
    """Run a script and return normalized results, waiting for each change to become visible."""
    results = []
    for line in script.strip().splitlines():
        command_line = line.replace("<t>", f"{name}t").replace("<n>", f"{name}n").replace("<q>", "producer_byte_rate")
        result = run_tool(*shlex.split(command_line))
        results.append(
            (line, CommandResult(result.code, normalize_output(result.out, name), normalize_output(result.err, name)))
        )
        if not result.code and MUTATING_ACTIONS & set(line.split()):
            await_metadata(f"settled-{name}-{len(results)}")
    return results


def normalize_output(text: str, name: str) -> str:
    """Replace run-specific names with placeholders and sort lists that Java prints in hash order."""
    text = re.sub(r"TopicId: \S+", "TopicId: <id>", text.replace(f"{name}t", "<t>").replace(f"{name}n", "<n>"))
    text = re.sub(r"(?<=Configs: )\S+", lambda match: ",".join(sorted(match[0].split(","))), text)
    text = re.sub(r"(?<= are )\S+=.*", lambda match: ", ".join(sorted(match[0].split(", "))), text)
    if "ResourcePattern(" in text:
        return sort_acls(text)
    return re.sub(r'\{"brokers".*\}', lambda match: sort_log_dirs_json(json.loads(match[0])), text)


def sort_acls(text: str) -> str:
    """Sort the entries of each resource, and the resources."""
    text = re.sub(r"(\t\(principal=.*\n)+", lambda match: "".join(sorted(match[0].splitlines(keepends=True))), text)
    return "".join(sorted(re.split(r"^(?=Acl |Adding |Current )", text, flags=re.MULTILINE)))


def sort_log_dirs_json(output: Any) -> str:
    for broker in output["brokers"]:
        for directory in broker["logDirs"]:
            directory["partitions"].sort(key=lambda row: row["partition"])
    return json.dumps(output, sort_keys=True)


def results_match(ours: CommandResult, java: CommandResult) -> bool:
    """Require equal exit statuses, plus equal output on success or a one-line error on failure."""
    if ours.code != java.code:
        return False
    if java.code == 0:
        return ours.out == java.out
    return ours.err.startswith("odradek: ") and ours.err.count("\n") == 1


def differences(broker: BrokerProcess, tool_host: ToolHost, script: str, name: str) -> list[str]:
    """Run a script with both sets of tools and return the mismatches."""
    tools = KafkaTools(tool_host, broker.bootstrap)
    with RawClient((broker.host, broker.port)) as client:
        # Kafka responds before a change is visible. Creating a topic acts as a metadata log barrier.
        await_metadata = client.create_topic if isinstance(broker, KafkaProcess) else str
        java = run_script(
            lambda tool, *args: tools.run_unchecked(SCRIPTS[tool], *args), script, f"{name}j", await_metadata
        )
        ours = run_script(
            lambda tool, *args: cli.run_unchecked(tool, *args, bootstrap=broker.bootstrap),
            script,
            f"{name}o",
            await_metadata,
        )
    return [
        f"{line}\n  ours: {our_result}\n  java: {java_result.code} {java_result.out!r} {java_result.err[:300]!r}"
        for (line, our_result), (_, java_result) in zip(ours, java, strict=True)
        if not results_match(our_result, java_result)
    ]


@pytest.mark.sampled(one_in=3)
@pytest.mark.parametrize("script", [TOPICS, CONFIGS, QUOTAS], ids=["topics", "configs", "quotas"])
@pytest.mark.parametrize("broker_name", ["ours", "kafka"])
def test_output_matches_java_tools(
    script: str, broker_name: str, pair: BrokerPair, tool_host: ToolHost, unique: str
) -> None:
    mismatches = differences(getattr(pair, broker_name), tool_host, script, unique)
    assert not mismatches, "\n".join(mismatches)


def test_broker_config_output_matches_java_tool(pair: BrokerPair, tool_host: ToolHost, unique: str) -> None:
    mismatches = differences(pair.ours, tool_host, BROKER_CONFIGS, unique)
    assert not mismatches, "\n".join(mismatches)


def test_acls_output_matches_java_tool(broker_factory: BrokerFactory, tool_host: ToolHost, unique: str) -> None:
    authorizer = "org.apache.kafka.metadata.authorizer.StandardAuthorizer"
    broker = broker_factory({"authorizer.class.name": authorizer, "super.users": "User:ANONYMOUS"})
    mismatches = differences(broker, tool_host, ACLS, unique)
    assert not mismatches, "\n".join(mismatches)


# Errors whose message comes from the broker or that users are likely to search for.
FAILING_COMMANDS = """
topics --create --topic <t>
topics --create --topic <t>-x --config fly=1
topics --create --topic <t>-x --replication-factor 30
topics --alter --topic <t> --partitions 1
topics --delete --topic <t>-none
topics --create
topics --list --partitions 3
get-offsets --topic <t>-none
log-dirs --describe --broker-list 7
configs --alter --topic <t> --add-config retention.ms=x
configs --alter --topic <t>-none --add-config retention.ms=1
configs --alter --user <n> --delete-config producer_byte_rate
configs --alter --topic <t>
configs --describe --topic <t> --broker 1
"""


def test_error_messages_match_java_tools(pair: BrokerPair, tool_host: ToolHost, unique: str) -> None:
    bootstrap = pair.ours.bootstrap
    cli.run("topics", "--create", "--topic", f"{unique}t", bootstrap=bootstrap)
    tools = KafkaTools(tool_host, bootstrap)
    java = run_script(lambda tool, *args: tools.run_unchecked(SCRIPTS[tool], *args), FAILING_COMMANDS, unique, str)
    ours = run_script(
        lambda tool, *args: cli.run_unchecked(tool, *args, bootstrap=bootstrap), FAILING_COMMANDS, unique, str
    )
    for (line, our_result), (_, java_result) in zip(ours, java, strict=True):
        reason = re.sub(r" \(see `odradek.*", "", our_result.err).removeprefix("odradek: ").strip()
        assert reason and reason in java_result.text, (line, reason, java_result.text[:300])


@pytest.mark.parametrize(
    "arguments",
    [
        "describe",
        "upgrade --release-version 4.4 --dry-run",
        "downgrade --feature share.version=1 --feature group.version=0 --dry-run",
        "disable --feature streams.version --dry-run",
    ],
)
def test_features_output_matches_java_tool(pair: BrokerPair, tool_host: ToolHost, arguments: str) -> None:
    java = KafkaTools(tool_host, pair.ours.bootstrap).run("kafka-features", *arguments.split())
    assert cli.run("features", *arguments.split(), bootstrap=pair.ours.bootstrap) == java


def test_quorum_status_matches_java_tool(pair: BrokerPair, tool_host: ToolHost) -> None:
    """Both tools also accept a listener's URL as the address."""
    for broker in pair.brokers:
        bootstrap = f"PLAINTEXT://{broker.bootstrap}"
        ours = cli.run("metadata-quorum", "describe", "--status", bootstrap=bootstrap).splitlines()
        java = KafkaTools(tool_host, bootstrap).run("kafka-metadata-quorum", "describe", "--status").splitlines()
        assert ours[:3] == java[:3]
        assert {line.split()[0] for line in ours} <= {line.split()[0] for line in java}


def test_api_versions_output_matches_java_tool(pair: BrokerPair, tool_host: ToolHost) -> None:
    for broker in pair.brokers:
        ours = cli.run("api-versions", bootstrap=broker.bootstrap).splitlines()
        java = KafkaTools(tool_host, broker.bootstrap).run("kafka-broker-api-versions").splitlines()
        assert ours[0] == java[0] and ours[-1] == java[-1] == ")"
        offered = [{row.split(" [")[0].rstrip(",") for row in rows[1:-1]} for rows in (ours, java)]
        assert offered[0] == offered[1]


LINES = """\
a:1,b:-\tkey-1\tvalue 1
-\tkey-2\t-
-\t-\tvalue 3
c:x:y\tkey-4\t
-\tkey-5\tü\t€
"""
READER_OPTIONS = ("--property", "parse.key=true", "--property", "parse.headers=true", "--property", "null.marker=-")


def test_produce_matches_java_records_and_partitioning(
    pair: BrokerPair, tool_host: ToolHost, unique: str, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    lines = LINES + "".join(f"-\tkey-{number}\t{number}\n" for number in range(100, 140))
    path = tmp_path / "lines"
    path.write_text(lines, encoding="utf-8")
    for broker in pair.brokers:
        for name in (f"{unique}j", f"{unique}o"):
            cli.run("topics", "--create", "--topic", name, "--partitions", "5", bootstrap=broker.bootstrap)
        KafkaTools(tool_host, broker.bootstrap).run(
            "kafka-console-producer",
            "--topic",
            f"{unique}j",
            *READER_OPTIONS,
            "--compression-codec",
            "lz4",
            stdin=lines,
        )
        with path.open() as file:
            monkeypatch.setattr("sys.stdin", file)
            cli.run(
                "produce", "--topic", f"{unique}o", *READER_OPTIONS, "--compression-codec", bootstrap=broker.bootstrap
            )
        with RawClient((broker.host, broker.port)) as client:
            java, ours = (
                {partition: records(client, f"{unique}{suffix}", partition) for partition in range(5)}
                for suffix in "jo"
            )
        assert sum(map(len, ours.values())) == 45
        keyless = (None, b"value 3", ())
        for by_partition in (java, ours):  # a record without a key goes to a random partition
            [keyless_partition] = [partition for partition, rows in by_partition.items() if keyless in rows]
            by_partition[keyless_partition].remove(keyless)
        assert ours == java


def records(client: RawClient, topic: str, partition: int) -> list[tuple[bytes | None, bytes | None, Headers]]:
    data = client.fetch_all(topic, partition)
    return [
        (record.key, record.value, record.headers)
        for position, _ in iter_batches(data)
        for record in iter_records(data, position)
    ]
