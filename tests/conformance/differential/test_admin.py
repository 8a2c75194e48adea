"""Hundreds of valid and invalid admin requests get the same responses and messages as from Kafka.

Known differences are listed here with their reasons. Kafka propagates metadata asynchronously, so read-only requests
are retried until it has caught up.
"""

from __future__ import annotations

import json
import time
from typing import Any

import pytest

from tests.conformance.admin.scenarios import SCENARIOS
from tests.conformance.admin.step import Step
from tests.support.brokers.pair import BrokerPair
from tests.support.brokers.process import BrokerProcess
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.clients.wire import Struct

pytestmark = pytest.mark.jvm

CATCH_UP_S = 3.0
READ_ONLY_API_PREFIXES = ("describe_", "list_", "offset_fetch")

# (scenario, step) -> reason why the responses differ.
KNOWN_DIFFERENCES = {
    ("client metrics", "unknown operation"): "Kafka returns UNKNOWN_SERVER_ERROR; Odradek returns INVALID_REQUEST",
    ("features", "kraft version down, v1"): "Odradek stores the voter set in the log, which requires kraft.version 1",
    ("features", "kraft version down, v2"): "Odradek stores the voter set in the log, which requires kraft.version 1",
}

# Same error code but a different message. Kafka's is empty, version-specific or misleading.
MESSAGE_DIFFERENCES = {
    "group configs": ("offset reset unknown",),
    "other configs": (
        *("describe an unknown topic", "describe an illegal topic", "describe no topic"),
        *("describe resource type 0", "describe resource type 99"),
    ),
    "features": (
        *(f"metadata version unchanged, v{version}" for version in (0, 1)),
        *("metadata version unchanged, safe downgrade, v1", "kraft version unchanged, v1", "duplicate feature, v1"),
        *("eligible leader replicas, v1", "share version down, v1", "streams version down, v1"),
    ),
    "quorum": (*(f"{what}, v2" for what in ("another partition", "another topic", "two partitions", "two topics")),),
    "voters": tuple(step.name for step in SCENARIOS["voters"]()),
    "quota validation": ("address and user", "duplicate key", "set and remove"),
    "topics": (
        *("create an illegal name", "create no name", "create a dot", "create a long name", "create factor 2"),
        "add partitions to unknown topic",
    ),
}

# Fields with broker-specific values, which are masked before comparison.
BROKER_SPECIFIC_NUMBERS = {
    "leader_epoch",
    "high_watermark",
    "log_end_offset",
    "last_fetch_timestamp_ms",
    "last_fetch_timestamp",
}
BROKER_SPECIFIC_NUMBERS |= {"last_caught_up_timestamp_ms", "last_caught_up_timestamp", "subscription_id", "port"}
BROKER_SPECIFIC_IDS = {"replica_directory_id", "topic_id"}


def test_scenarios_cover_at_least_300_requests() -> None:
    assert sum(len(build_steps()) for build_steps in SCENARIOS.values()) >= 300


def test_known_differences_name_existing_steps() -> None:
    names = {(title, step.name) for title, build_steps in SCENARIOS.items() for step in build_steps()}
    message_differences = {(title, name) for title, steps in MESSAGE_DIFFERENCES.items() for name in steps}
    assert {*KNOWN_DIFFERENCES, *message_differences} <= names


@pytest.mark.parametrize("title", SCENARIOS)
def test_admin_responses_match_kafka(pair: BrokerPair, unique: str, title: str) -> None:
    clients = [RawClient((broker.host, broker.port)) for broker in pair.brokers]
    for broker, client in zip(pair.brokers, clients, strict=True):
        _prepare(broker, client, unique)
    ours, kafka = clients
    differences = {}
    for step in SCENARIOS[title]():
        values = _fill_placeholders(step.values, unique)
        compare_messages = step.name not in MESSAGE_DIFFERENCES.get(title, ())
        our_response = _normalize(ours.request(step.api, step.version, **values), unique, compare_messages)
        kafka_response = _request_until_match(our_response, kafka, step, values, unique, compare_messages)
        if (title, step.name) in KNOWN_DIFFERENCES:
            assert our_response != kafka_response, f"listed in KNOWN_DIFFERENCES, but the responses match: {step.name}"
        elif our_response != kafka_response:
            differences[step.name] = (our_response, kafka_response)
    for client in clients:
        client.close()
    assert not differences, "responses differ (Odradek, Kafka):\n" + "\n".join(
        f"{name}: {rows}" for name, rows in differences.items()
    )


def _prepare(broker: BrokerProcess, client: RawClient, topic: str) -> None:
    """Create the test topic and the offsets topic, so that group requests work."""
    client.create_topic(topic, 2)
    query = {"key_type": 0, "coordinator_keys": [topic]}
    eventually(lambda: client.request("find_coordinator", 4, **query).coordinators[0].error_code == 0)
    eventually(lambda: client.request("describe_groups", 5, groups=[topic]).groups[0].error_code == 0)
    assert broker.process is not None


def _request_until_match(
    our_response: Any, client: RawClient, step: Step, values: dict[str, Any], unique: str, compare_messages: bool
) -> Any:
    deadline = time.monotonic() + CATCH_UP_S
    while True:
        kafka_response = _normalize(client.request(step.api, step.version, **values), unique, compare_messages)
        if (
            kafka_response == our_response
            or not step.api.startswith(READ_ONLY_API_PREFIXES)
            or time.monotonic() > deadline
        ):
            return kafka_response
        time.sleep(0.05)


def _fill_placeholders(value: Any, unique: str) -> Any:
    if isinstance(value, str):
        return value.replace("{t}", unique)
    if isinstance(value, list):
        return [_fill_placeholders(item, unique) for item in value]
    if isinstance(value, dict):
        return {key: _fill_placeholders(item, unique) for key, item in value.items()}
    return value


def _normalize(value: Any, unique: str, compare_messages: bool) -> Any:
    """Normalize a response: sort lists, mask broker-specific values and treat empty messages as null."""
    if isinstance(value, Struct):
        return {
            name: _normalize_field(name, item, unique, compare_messages)
            for name, item in vars(value).items()
            if name not in ("seen_tags", "throttle_time_ms")
        }
    if isinstance(value, list | tuple):
        rows = [
            _normalize(item, unique, compare_messages) for item in value if not _belongs_to_other_test(item, unique)
        ]
        return sorted(rows, key=lambda row: json.dumps(row, sort_keys=True))
    return value.hex() if isinstance(value, bytes) else value


def _normalize_field(name: str, value: Any, unique: str, compare_messages: bool) -> Any:
    if name == "error_message":
        return (value or None) if compare_messages else None
    if name in BROKER_SPECIFIC_NUMBERS:
        return value > 0 if name != "subscription_id" else bool(value)
    if name == "client_instance_id":
        return value == bytes(16)
    return None if name in BROKER_SPECIFIC_IDS else _normalize(value, unique, compare_messages)


def _belongs_to_other_test(row: Any, unique: str) -> bool:
    """Return whether a listed resource was created by another test."""
    if not isinstance(row, Struct):
        return False
    name = getattr(row, "resource_name", getattr(row, "topic", None))
    kind = getattr(row, "resource_type", 16)
    return (
        isinstance(name, str)
        and unique not in name
        and kind in (2, 16, 32)
        and not name.startswith("a b")
        and bool(name)
    )
