"""AlterPartitionReassignments and ListPartitionReassignments match a single-node Kafka."""

from __future__ import annotations

from typing import Any

import pytest

from tests.support.brokers.pair import BrokerPair
from tests.support.brokers.process import BrokerProcess
from tests.support.clients.raw_client import RawClient
from tests.support.clients.wire import Struct

pytestmark = pytest.mark.jvm


def _summarize_alter(response: Struct) -> Any:
    rows = [
        (topic.name, row.partition_index, row.error_code, row.error_message)
        for topic in response.responses
        for row in topic.partitions
    ]
    return response.error_code, response.error_message, rows


def _summarize_list(response: Struct) -> Any:
    rows = [
        (topic.name, row.partition_index, row.replicas, row.adding_replicas, row.removing_replicas)
        for topic in response.topics
        for row in topic.partitions
    ]
    return response.error_code, response.error_message, rows


@pytest.mark.parametrize("version", [0, 1])
def test_reassignments(pair: BrokerPair, unique: str, version: int) -> None:
    cases: dict[str, tuple[str, int, list[int] | None]] = {
        "unchanged replicas": (unique, 0, [1]),
        "to another broker": (unique, 0, [2]),
        "additional replica": (unique, 0, [1, 2]),
        "empty replica list": (unique, 0, []),
        "duplicate replica": (unique, 0, [1, 1]),
        "a negative broker": (unique, 0, [-1]),
        "cancel without a reassignment": (unique, 0, None),
        "unknown partition": (unique, 7, [1]),
        "cancel of an unknown partition": (unique, 7, None),
        "unknown topic": (f"{unique}-unknown", 0, [1]),
        "cancel of an unknown topic": (f"{unique}-unknown", 0, None),
        "empty name": ("", 0, [1]),
    }

    def run(broker: BrokerProcess, client: RawClient) -> Any:
        client.create_topic(unique, 2)
        observed: dict[str, Any] = {}
        for name, (topic, partition, replicas) in cases.items():
            row = {"name": topic, "partitions": [{"partition_index": partition, "replicas": replicas}]}
            observed[name] = _summarize_alter(
                client.request("alter_partition_reassignments", version, topics=[row], timeout_ms=15000)
            )
        rows = [
            {"name": topic, "partitions": [{"partition_index": partition, "replicas": replicas}]}
            for topic, partition, replicas in cases.values()
        ]
        several = client.request("alter_partition_reassignments", version, topics=[rows[0], rows[9]], timeout_ms=15000)
        observed["several"] = _summarize_alter(several)
        nothing = client.request("alter_partition_reassignments", version, topics=[], timeout_ms=15000)
        observed["nothing"] = _summarize_alter(nothing)
        observed["replicas"] = [row.replica_nodes for row in client.topic(unique).partitions]
        return observed

    pair.assert_same(run)


def test_list_reassignments_is_empty(pair: BrokerPair, unique: str) -> None:
    def run(broker: BrokerProcess, client: RawClient) -> Any:
        client.create_topic(unique, 2)
        requested: dict[str, Any] = {
            "all": None,
            "none": [],
            "one": [{"name": unique, "partition_indexes": [0, 1]}],
            "unknown partition": [{"name": unique, "partition_indexes": [7]}],
            "unknown topic": [{"name": f"{unique}-unknown", "partition_indexes": [0]}],
            "no partition": [{"name": unique, "partition_indexes": []}],
        }
        return {
            name: _summarize_list(client.request("list_partition_reassignments", 0, topics=topics, timeout_ms=15000))
            for name, topics in requested.items()
        }

    pair.assert_same(run)
