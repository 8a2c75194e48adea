"""The share coordinator's APIs respond like Kafka's."""

from __future__ import annotations

from typing import Any

import pytest

from tests.support.brokers.pair import BrokerPair
from tests.support.brokers.process import BrokerProcess
from tests.support.clients.admin import describe_configs
from tests.support.clients.raw_client import RawClient
from tests.support.clients.share_state import STATE_TOPIC, call_state_api, find_share_coordinator, state_batches

pytestmark = pytest.mark.jvm

OPERATIONS = ("read", "write", "summary", "delete", "initialize")


def write(state_epoch: int, leader_epoch: int, start_offset: int, *rows: tuple[int, int, int, int]) -> Any:
    fields = {"state_epoch": state_epoch, "leader_epoch": leader_epoch, "start_offset": start_offset}
    return "write", fields | {"delivery_complete_count": len(rows), "state_batches": state_batches(*rows)}


STEPS = [
    *((operation, {}) for operation in OPERATIONS[:4]),
    ("initialize", {"state_epoch": 3, "start_offset": -1}),
    ("initialize", {"state_epoch": 2, "start_offset": 5}),
    ("initialize", {"state_epoch": 3, "start_offset": 5}),
    write(3, 0, 5, (5, 20, 0, 1)),
    write(3, 0, 5, (8, 9, 2, 1), (10, 12, 2, 1), (30, 31, 4, 2)),
    write(3, 0, -1, (7, 14, 0, 2), (13, 25, 4, 1)),
    write(-1, 0, 9),
    write(3, -1, 9),
    ("read", {"leader_epoch": -1}),
    ("initialize", {"state_epoch": -1, "start_offset": 0}),
    write(3, 0, 9, (0, 10, 2, 3), (40, 41, 3, 1)),
    write(3, 0, 9, (40, 40, 4, 1)),
    write(3, 0, 8, (41, 41, 0, 1), (8, 8, 0, 1), (50, 50, 3, 2)),
    write(2, 0, 9),
    write(4, 7, 10),
    ("read", {"leader_epoch": 2}),
    ("read", {"leader_epoch": 1}),
    write(3, 1, 11),
    write(3, 2, 40),
    ("initialize", {"state_epoch": 4, "start_offset": 0}),
    write(4, 1, 1),
    write(3, 2, 1),
    ("delete", {}),
    ("initialize", {"state_epoch": 1, "start_offset": 2}),
    write(1, 0, 3),
]


def summarize(result: Any) -> dict[str, Any]:
    return vars(result) | {"error_message": result.error_message is not None}


def test_state_transitions(pair: BrokerPair, unique: str) -> None:
    def run(broker: BrokerProcess, client: RawClient) -> list[Any]:
        topic_id, results = client.create_topic(unique), []

        def call(operation: str, fields: dict[str, Any]) -> dict[str, Any]:
            return summarize(call_state_api(client, operation, unique, topic_id, **fields))

        for step in STEPS:
            result, summary = call(*step), call("summary", {})
            results.append((step, result, summary, call("read", {"leader_epoch": summary["leader_epoch"]})))
        return results

    pair.assert_same(run)


def test_invalid_requests(pair: BrokerPair, unique: str) -> None:
    def run(broker: BrokerProcess, client: RawClient) -> dict[Any, Any]:
        topic_id = client.create_topic(unique)
        find_share_coordinator(client, unique, topic_id)
        results: dict[Any, Any] = {
            (operation, index): summarize(call_state_api(client, operation, unique, *partition))
            for operation in OPERATIONS
            for index, partition in enumerate([(topic_id, -1), (topic_id, 1), (b"\7" * 16, 0)])
        }
        for api in ("read", "write", "delete", "initialize"):
            for group, partitions in (("", [{"partition": 0}]), (unique, [])):
                topics = [{"topic_id": topic_id, "partitions": partitions}]
                response = client.request(f"{api}_share_group_state", 0, group_id=group, topics=topics)
                results[api, group] = len(response.results)
        keys = ["g", "g:x:0", f":{'A' * 22}:0", f"g:{'A' * 22}:x", f"a:b:{'A' * 22}:-1"]
        for version in (5, 6):
            response = client.request("find_coordinator", version, key_type=2, coordinator_keys=keys)
            results[version] = [row.error_code for row in response.coordinators]
        results["config"] = describe_configs(client, STATE_TOPIC, "cleanup.policy", "retention.ms", "segment.bytes")
        return results

    pair.assert_same(run)
