"""The controller listener serves admin requests but not client requests."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.support.brokers.process import BrokerFactory, BrokerProcess, is_reference_run
from tests.support.clients import cli, tool_host
from tests.support.clients.raw_client import ConnectionClosed, RawClient
from tests.support.runner.ports import free_port

MISMATCHED_ENDPOINT_TYPE = 114
BROKERS, CONTROLLERS = 1, 2


class CombinedNode:
    """A broker with the listeners of a combined node."""

    def __init__(self, broker_factory: BrokerFactory) -> None:
        self.port = free_port()
        self.broker: BrokerProcess = broker_factory(
            {
                "process.roles": "broker,controller",
                "controller.quorum.voters": f"1@127.0.0.1:{self.port}",
                "controller.listener.names": "CONTROLLER",
                "listener.security.protocol.map": "CONTROLLER:PLAINTEXT,PLAINTEXT:PLAINTEXT",
            },
            start=False,
        )
        listeners = self.broker.properties["listeners"]
        self.broker.properties["listeners"] = f"{listeners},CONTROLLER://127.0.0.1:{self.port}"
        self.broker.start()


@pytest.fixture
def combined(broker_factory: BrokerFactory) -> CombinedNode:
    if is_reference_run():
        pytest.skip("the Apache Kafka harness configures its own controller listener")
    return CombinedNode(broker_factory)


@pytest.fixture
def controller(combined: CombinedNode) -> Iterator[RawClient]:
    with RawClient((combined.broker.host, combined.port)) as client:
        yield client


def test_only_admin_apis_are_advertised(controller: RawClient) -> None:
    offered = {key.api_key for key in controller.request("api_versions", 0).api_keys}
    assert {18, 19, 20, 32, 37, 44, 55, 57, 60} <= offered
    assert not {0, 1, 2, 3, 10} & offered, "produce, fetch, list offsets, metadata, find coordinator"


def test_metadata_request_closes_connection(controller: RawClient) -> None:
    with pytest.raises(ConnectionClosed):
        controller.request("metadata", 9, topics=None)


def test_describe_cluster_lists_controllers(combined: CombinedNode, controller: RawClient) -> None:
    described = controller.request("describe_cluster", 1, endpoint_type=CONTROLLERS)
    assert [(entry.broker_id, entry.host, entry.port) for entry in described.brokers] == [
        (1, "127.0.0.1", combined.port)
    ]
    assert (described.controller_id, described.endpoint_type) == (1, CONTROLLERS)
    rejected = controller.request("describe_cluster", 1, endpoint_type=BROKERS)
    assert rejected.error_code == MISMATCHED_ENDPOINT_TYPE
    with RawClient((combined.broker.host, combined.broker.port)) as client:
        assert client.request("describe_cluster", 1, endpoint_type=BROKERS).cluster_id == described.cluster_id
        nodes = client.metadata([]).brokers
        assert [node.port for node in nodes] == [combined.broker.port]


def test_create_topics_through_controller(combined: CombinedNode, controller: RawClient) -> None:
    topics = [{"name": "t", "num_partitions": 2, "replication_factor": 1}]
    assert controller.request("create_topics", 7, topics=topics, timeout_ms=15_000).topics[0].error_code == 0
    with RawClient((combined.broker.host, combined.broker.port)) as client:
        client.wait_for_topic("t", 2)


def test_commands_work_with_bootstrap_controller(combined: CombinedNode) -> None:
    option = f"--bootstrap-controller=127.0.0.1:{combined.port}"
    cli.run("configs", option, "--alter", "--broker=1", "--add-config=message.max.bytes=12345")
    assert "message.max.bytes=12345" in cli.run("configs", option, "--describe", "--entity-type=brokers")
    assert "--bootstrap-server" in cli.run_expecting_error("configs", option, "--describe", "--entity-type=topics")
    assert "metadata.version" in cli.run("features", option, "describe")
    assert "only one" in cli.run_expecting_error("features", option, "--bootstrap-server=other:9092", "describe")
    assert "LeaderId" in cli.run("metadata-quorum", option, "describe", "--status")
    assert "authorizer" in cli.run_expecting_error("acls", option, "--list").lower()


@pytest.mark.jvm
@pytest.mark.parametrize(
    ("tool", "arguments", "expected"),
    [
        ("kafka-metadata-quorum", ("describe", "--status"), "LeaderId:               1"),
        ("kafka-features", ("describe",), "Feature: metadata.version"),
        ("kafka-configs", ("--describe", "--entity-type", "brokers", "--entity-name", "1"), "Dynamic configs for"),
        ("kafka-cluster", ("cluster-id",), "Cluster ID: "),
    ],
)
def test_kafka_tools_work_with_bootstrap_controller(
    combined: CombinedNode, tool: str, arguments: tuple[str, ...], expected: str
) -> None:
    bootstrap_options = ("--bootstrap-controller", f"127.0.0.1:{combined.port}")
    argv = (*arguments, *bootstrap_options) if tool == "kafka-cluster" else (*bootstrap_options, *arguments)
    result = tool_host.run_unchecked(tool, *argv)
    assert result.code == 0, result.text
    assert expected in result.out
