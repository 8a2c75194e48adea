"""Kafka's admin tools: user configs, leader election, features, quorum and client metrics."""

from __future__ import annotations

import re

import pytest

from tests.support.brokers.process import BrokerProcess
from tests.support.clients.tool_host import KafkaTools, ToolHost

pytestmark = pytest.mark.jvm


def test_users_have_credentials_and_quotas(tools: KafkaTools, unique: str) -> None:
    user = ("--entity-type", "users", "--entity-name", unique)
    tools.run("kafka-configs", *user, "--alter", "--add-config", "SCRAM-SHA-256=[iterations=8192,password=secret]")
    tools.run("kafka-configs", *user, "--alter", "--add-config", "producer_byte_rate=1024,request_percentage=50")

    def describe() -> str:
        return tools.run("kafka-configs", *user, "--describe")

    output = describe()
    assert "SCRAM-SHA-256=iterations=8192" in output and "secret" not in output
    assert "producer_byte_rate=1024.0" in output and "request_percentage=50.0" in output
    tools.run("kafka-configs", *user, "--alter", "--delete-config", "SCRAM-SHA-256")
    tools.run("kafka-configs", *user, "--alter", "--delete-config", "producer_byte_rate")
    output = describe()
    assert "SCRAM" not in output and "producer_byte_rate" not in output and "request_percentage" in output
    address = ("--entity-type", "ips", "--entity-name", "127.0.0.7")
    tools.run("kafka-configs", *address, "--alter", "--add-config", "connection_creation_rate=20")
    assert "connection_creation_rate=20.0" in tools.run("kafka-configs", *address, "--describe")
    tools.run("kafka-configs", *address, "--alter", "--delete-config", "connection_creation_rate")


def test_election_is_no_op_for_current_leaders(tools: KafkaTools, unique: str) -> None:
    tools.run("kafka-topics", "--create", "--topic", unique, "--partitions", "2")
    election = ("kafka-leader-election", "--election-type", "preferred")
    assert "Valid replica already elected for partitions" in tools.run(*election, "--topic", unique, "--partition", "0")
    tools.run(*election, "--all-topic-partitions")
    missing = tools.run_unchecked(*election, "--topic", unique, "--partition", "9")
    assert missing.code and f"{unique}-9" in missing.text


def test_features_are_described_and_set(tools: KafkaTools) -> None:
    name, level = "4.4-IV2", 33
    described = tools.run("kafka-features", "describe")
    assert re.search(
        rf"Feature: metadata\.version\s+SupportedMinVersion: 3\.3-IV3\s.*FinalizedVersionLevel: {name}\s", described
    )
    upgraded = tools.run("kafka-features", "upgrade", "--feature", f"metadata.version={level}")
    assert f"metadata.version was upgraded to {level}." in upgraded
    result = tools.run_unchecked("kafka-features", "downgrade", "--feature", "metadata.version=7")
    assert result.code and "metadata.version" in result.text


@pytest.mark.single_node("expects node 1 to be the only member of the quorum")
def test_describe_quorum(tools: KafkaTools) -> None:
    status = tools.run("kafka-metadata-quorum", "describe", "--status")
    assert re.search(r"^LeaderId:\s+1$", status, re.MULTILINE)
    assert re.search(r"^MaxFollowerLag:\s+0$", status, re.MULTILINE)
    assert re.search(r"^CurrentObservers:\s+\[\]$", status, re.MULTILINE)
    replication = tools.run("kafka-metadata-quorum", "describe", "--replication")
    assert len(replication.splitlines()) == 2 and replication.splitlines()[1].split()[-1] == "Leader"


def test_unknown_brokers_cannot_be_unregistered(tool_host: ToolHost, bootstrap: str) -> None:
    result = tool_host.run_unchecked("kafka-cluster", "unregister", "--bootstrap-server", bootstrap, "--id", "77")
    assert "Broker ID 77 is not currently registered" in result.text


def test_client_metrics_subscription_lifecycle(tools: KafkaTools, unique: str) -> None:
    subscription_args = ("--metrics", "org.apache.kafka.producer.,org.apache.kafka.consumer.", "--interval", "5000")
    match = ("--match", "client_software_name=apache-kafka-java")
    tools.run("kafka-client-metrics", "--alter", "--name", unique, *subscription_args, *match)
    described = tools.run("kafka-client-metrics", "--describe", "--name", unique)
    assert "interval.ms=5000" in described and "match=client_software_name=apache-kafka-java" in described
    assert unique in tools.run("kafka-client-metrics", "--list").split()
    tools.run("kafka-client-metrics", "--delete", "--name", unique)
    assert unique not in tools.run("kafka-client-metrics", "--list").split()


def test_java_consumer_pushes_subscribed_metrics(
    tools: KafkaTools, shared_broker: BrokerProcess, unique: str, is_reference: bool
) -> None:
    if is_reference:
        pytest.skip("Kafka needs a plugin to support client telemetry")
    tools.run("kafka-client-metrics", "--alter", "--name", unique, "--metrics", "*", "--interval", "100")
    try:
        tools.run("kafka-console-producer", "--topic", unique, stdin="a\nb\n")
        tools.run(
            *("kafka-console-consumer", "--topic", unique, "--from-beginning", "--timeout-ms", "3000"),
            *("--command-property", f"client.id={unique}"),
        )
        exported = "".join(node.http_get("/metrics") for node in shared_broker.nodes)
        pushed = [line for line in exported.splitlines() if line.startswith("odradek_client_metric{")]
        assert any(f'client_id="{unique}"' in line and "org.apache.kafka." in line for line in pushed), pushed
    finally:
        tools.run("kafka-client-metrics", "--delete", "--name", unique)
