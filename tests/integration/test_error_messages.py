"""Every error response with an error_message field explains the error."""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import Any

import pytest

from tests.support.brokers.process import is_reference_run
from tests.support.clients.groups import find_coordinator
from tests.support.clients.raw_client import RawClient, produce_values
from tests.support.clients.transactional_producer import find_transaction_coordinator
from tests.support.clients.wire import Struct
from tests.support.formats import batches

pytestmark = pytest.mark.skipif(is_reference_run(), reason="Kafka omits some error messages")

PROPERTIES = {"offsets.topic.num.partitions": "1", "transaction.state.log.num.partitions": "1"}
MIN_MESSAGE_WORDS = 3
UNKNOWN_TOPIC_ID = b"\x01" * 16

InvalidRequest = tuple[str, int, dict[str, Any]]


def create_topics(*rows: dict[str, Any]) -> InvalidRequest:
    defaults = {"num_partitions": 1, "replication_factor": 1, "configs": [], "assignments": []}
    return "create_topics", 7, {"topics": [defaults | row for row in rows], "timeout_ms": 5000}


def manual_assignment(*brokers: list[int], first: int = 0) -> dict[str, Any]:
    rows = [{"partition_index": number, "broker_ids": ids} for number, ids in enumerate(brokers, first)]
    return {"name": "new", "num_partitions": -1, "replication_factor": -1, "assignments": rows}


def create_partitions(name: str, count: int, *brokers: list[int]) -> InvalidRequest:
    rows = [{"broker_ids": ids} for ids in brokers]
    return "create_partitions", 3, {"topics": [{"name": name, "count": count, "assignments": rows or None}]}


def incremental_alter(kind: int, name: str, *rows: tuple[str, int, str | None]) -> InvalidRequest:
    configs = [{"name": key, "config_operation": operation, "value": value} for key, operation, value in rows]
    resource = {"resource_type": kind, "resource_name": name, "configs": configs}
    return "incremental_alter_configs", 1, {"resources": [resource]}


def alter_configs(kind: int, name: str, *rows: tuple[str, str | None]) -> InvalidRequest:
    resource = {"resource_type": kind, "resource_name": name}
    return "alter_configs", 2, {"resources": [resource | {"configs": [{"name": k, "value": v} for k, v in rows]}]}


def describe_configs(kind: int, name: str) -> InvalidRequest:
    return "describe_configs", 4, {"resources": [{"resource_type": kind, "resource_name": name}]}


def election(kind: int, topic: str, partition: int) -> InvalidRequest:
    rows = [{"topic": topic, "partitions": [partition]}]
    return "elect_leaders", 2, {"election_type": kind, "topic_partitions": rows, "timeout_ms": 5000}


def reassignment(topic: str, partition: int, *replicas: int) -> InvalidRequest:
    row = {"name": topic, "partitions": [{"partition_index": partition, "replicas": list(replicas)}]}
    return "alter_partition_reassignments", 1, {"topics": [row], "timeout_ms": 5000}


def quota(entity: dict[str, str], key: str, value: float) -> InvalidRequest:
    row = {
        "entity": [{"entity_type": kind, "entity_name": name} for kind, name in entity.items()],
        "ops": [{"key": key, "value": value, "remove": False}],
    }
    return "alter_client_quotas", 1, {"entries": [row], "validate_only": False}


def quota_filter(*components: tuple[str, int, str | None]) -> InvalidRequest:
    rows = [{"entity_type": kind, "match_type": match_type, "match": name} for kind, match_type, name in components]
    return "describe_client_quotas", 1, {"components": rows, "strict": False}


def upsert_credential(*, times: int = 1, **fields: Any) -> InvalidRequest:
    row = {"name": "a", "mechanism": 1, "iterations": 8192, "salt": b"s", "salted_password": b"p" * 32}
    return "alter_user_scram_credentials", 0, {"deletions": [], "upsertions": [row | fields] * times}


def feature(name: str, level: int, kind: int) -> InvalidRequest:
    row = {"feature": name, "max_version_level": level, "upgrade_type": kind}
    return "update_features", 2, {"feature_updates": [row], "timeout_ms": 5000, "validate_only": True}


def produce(
    batch: bytes | None, topic: str = "t", partition: int = 0, *, acks: int = -1, **named: str
) -> InvalidRequest:
    return "produce", 12, produce_values(topic, {partition: batch}, acks, named.get("transactional_id"))


def heartbeat(**fields: Any) -> InvalidRequest:
    defaults = {"group_id": "g", "member_id": "m", "member_epoch": 0, "instance_id": None, "rack_id": None}
    defaults |= {"rebalance_timeout_ms": 1000, "subscribed_topic_names": ["t"], "subscribed_topic_regex": None}
    return "consumer_group_heartbeat", 1, defaults | {"server_assignor": None, "topic_partitions": []} | fields


TOPIC, BROKER, LOGGER, METRICS, GROUP = 2, 4, 8, 16, 32
SET, APPEND = 0, 2
ENTITY = {"user": "a"}
make_batch = batches.from_values
IDEMPOTENT = {"producer_id": 77, "producer_epoch": 0}
TRANSACTIONAL = IDEMPOTENT | {"base_sequence": 0, "attributes": batches.TRANSACTIONAL}
ACL = {"resource_type": 2, "resource_name": "t", "resource_pattern_type": 3, "principal": "User:a", "host": "*"}
ACL |= {"operation": 3, "permission_type": 3}
MATCH_ALL_ACLS = {"resource_type_filter": 1, "resource_name_filter": None, "pattern_type_filter": 1}
MATCH_ALL_ACLS |= {"principal_filter": None, "host_filter": None, "operation": 1, "permission_type": 1}

INVALID_REQUESTS: list[InvalidRequest] = [
    *(create_topics({"name": name}) for name in ("", "a/b", ".", "x" * 250, "c_d", "t", "__cluster_metadata")),
    *(create_topics({"name": "new", "num_partitions": count}) for count in (0, -5)),
    *(create_topics({"name": "new", "replication_factor": count}) for count in (0, 3)),
    *(
        create_topics({"name": "new", "configs": [{"name": key, "value": value}]})
        for key, value in (("no.such", "1"), ("retention.ms", "abc"), ("retention.ms", None), ("cleanup.policy", "x"))
    ),
    *(
        create_topics(row)
        for row in (
            manual_assignment([1], first=1),
            manual_assignment([]),
            manual_assignment([99]),
            manual_assignment([1, 1]),
        )
    ),
    create_topics(manual_assignment([1]) | {"replication_factor": 1}),
    create_topics({"name": "twice"}, {"name": "twice"}),
    *(
        ("delete_topics", 6, {"topics": rows, "timeout_ms": 5000})
        for rows in (
            [{"name": "nope"}],
            [{"name": None, "topic_id": UNKNOWN_TOPIC_ID}],
            [{"name": None}],
            [{"name": "t", "topic_id": UNKNOWN_TOPIC_ID}],
            [{"name": "nope"}, {"name": "nope"}],
        )
    ),
    *(create_partitions("t", count) for count in (2, 1, -1, 20_000_000)),
    create_partitions("nope", 3),
    *(create_partitions("t", 3, ids) for ids in ([], [99], [1, 1])),
    create_partitions("t", 4, [1]),
    *(
        incremental_alter(TOPIC, "t", row)
        for row in (("retention.ms", SET, "x"), ("no.such", SET, "1"), ("retention.ms", 9, "1"))
    ),
    *(incremental_alter(TOPIC, "t", row) for row in (("retention.ms", APPEND, "1"), ("retention.ms", SET, None))),
    incremental_alter(TOPIC, "t", ("retention.ms", SET, "1"), ("retention.ms", SET, "1")),
    *(incremental_alter(TOPIC, name, ("retention.ms", SET, "1")) for name in ("nope", "", "a/b")),
    *(incremental_alter(BROKER, name, ("log.retention.ms", SET, "1000")) for name in ("99", "abc")),
    incremental_alter(BROKER, "1", ("node.id", SET, "2")),
    incremental_alter(BROKER, "1", ("log.cleaner.threads", SET, "0")),
    incremental_alter(BROKER, "", ("listeners", SET, "x")),
    *(incremental_alter(LOGGER, name, ("root", SET, "NONSENSE")) for name in ("1", "99")),
    *(incremental_alter(METRICS, name, ("interval.ms", SET, "1")) for name in ("m", "")),
    *(incremental_alter(METRICS, "m", (key, SET, "x")) for key in ("match", "nope")),
    *(incremental_alter(GROUP, name, ("consumer.session.timeout.ms", SET, "1")) for name in ("g", "")),
    incremental_alter(GROUP, "g", ("nope", SET, "1")),
    incremental_alter(77, "x", ("a", SET, "1")),
    *(alter_configs(kind, name) for kind, name in ((TOPIC, "nope"), (TOPIC, "a/b"), (BROKER, "99"), (77, "x"))),
    alter_configs(TOPIC, "t", ("retention.ms", "abc")),
    alter_configs(TOPIC, "t", ("retention.ms", "1"), ("retention.ms", "2")),
    *(describe_configs(TOPIC, name) for name in ("nope", "a/b", "")),
    *(describe_configs(BROKER, name) for name in ("99", "abc")),
    *(describe_configs(kind, "") for kind in (LOGGER, METRICS, GROUP, 77)),
    *(election(0, topic, partition) for topic, partition in (("t", 0), ("t", 9), ("nope", 0))),
    election(7, "t", 0),
    *(reassignment("t", 0, *replicas) for replicas in ((99,), (), (1, 1), (-1,))),
    reassignment("nope", 0, 1),
    reassignment("t", 9, 1),
    ("create_acls", 3, {"creations": [ACL]}),
    ("delete_acls", 3, {"filters": [MATCH_ALL_ACLS]}),
    ("describe_acls", 3, MATCH_ALL_ACLS),
    *(quota(ENTITY, key, 1.0) for key in ("nope", "connection_creation_rate")),
    *(quota(ENTITY, "producer_byte_rate", value) for value in (-1.0, 0.5, math.nan)),
    *(quota(entity, "producer_byte_rate", 1.0) for entity in ({}, {"planet": "a"}, {"user": ""}, {"ip": "1.2.3.4"})),
    *(
        quota(entity, "connection_creation_rate", 1.0)
        for entity in ({"ip": "nowhere.invalid"}, {"ip": "1.2.3.4", "user": "a"})
    ),
    *(
        quota_filter((kind, match_type, name))
        for kind, match_type, name in (
            ("planet", 0, "a"),
            ("user", 7, "a"),
            ("user", 0, None),
            ("user", 1, "x"),
            ("user", 2, "x"),
            ("", 0, "a"),
        )
    ),
    quota_filter(("user", 0, "a"), ("user", 0, "b")),
    quota_filter(("ip", 0, "1.2.3.4"), ("user", 0, "a")),
    *(upsert_credential(iterations=count) for count in (1, 1_000_000)),
    upsert_credential(mechanism=9),
    upsert_credential(name=""),
    upsert_credential(times=2),
    ("alter_user_scram_credentials", 0, {"deletions": [{"name": "nope", "mechanism": 1}], "upsertions": []}),
    *(("describe_user_scram_credentials", 0, {"users": [{"name": "x"}] * times}) for times in (1, 2)),
    *(
        feature(name, level, 1)
        for name, level in (("metadata.version", 99), ("nope", 1), ("", 1), ("group.version", 9))
    ),
    *(feature("metadata.version", 10, kind) for kind in (1, 2, 7)),
    *(("unregister_broker", 0, {"broker_id": number}) for number in (1, 99, -1)),
    *(
        ("describe_quorum", 2, {"topics": [{"topic_name": name, "partitions": [{"partition_index": 5}]}]})
        for name in ("t", "__cluster_metadata")
    ),
    *(("describe_cluster", 2, {"endpoint_type": kind, "include_fenced_brokers": False}) for kind in (2, 9)),
    ("describe_groups", 6, {"groups": ["nope"]}),
    *(("consumer_group_describe", 1, {"group_ids": [name]}) for name in ("nope", "")),
    *(("find_coordinator", 2, {"key": "x", "key_type": kind}) for kind in (2, 7)),
    *(("find_coordinator", 6, {"coordinator_keys": ["x"], "key_type": kind}) for kind in (2, 7)),
    *(
        ("describe_producers", 0, {"topics": [{"name": name, "partition_indexes": [number]}]})
        for name, number in (("nope", 0), ("t", 9), ("a/b", 0))
    ),
    *(heartbeat(member_id=member, member_epoch=epoch) for member, epoch in (("", 0), ("m", 5), ("m", -1), ("m", -3))),
    heartbeat(member_epoch=-2),
    heartbeat(group_id=""),
    heartbeat(server_assignor="foo"),
    heartbeat(subscribed_topic_names=None),
    heartbeat(subscribed_topic_names=None, subscribed_topic_regex="("),
    heartbeat(topic_partitions=None),
    heartbeat(rebalance_timeout_ms=-1),
    heartbeat(instance_id=""),
    heartbeat(rack_id=""),
    *(produce(make_batch("x"), topic, number) for topic, number in (("nope", 0), ("t", 9), ("__consumer_offsets", 0))),
    produce(make_batch("x"), acks=2),
    *(produce(batch) for batch in (None, b"", make_batch("x") * 2)),
    *(produce(make_batch("x", **{field: 5})) for field in ("magic", "crc", "base_offset", "count")),
    produce(make_batch("x", attributes=batches.CONTROL)),
    produce(make_batch("x", timestamp=4_102_444_800_000)),
    produce(make_batch("x" * 2_000_000)),
    produce(make_batch("x", **TRANSACTIONAL)),
    produce(make_batch("x", **TRANSACTIONAL), transactional_id="unknown-id"),
]


def iter_errors(node: Any) -> Iterator[tuple[int, str | None]]:
    """Yield (code, message) for each error in a response that has a message field."""
    if isinstance(node, list):
        for entry in node:
            yield from iter_errors(entry)
    elif isinstance(node, Struct):
        fields = vars(node)
        if fields.get("error_code") and "error_message" in fields:
            yield fields["error_code"], fields["error_message"]
        for value in fields.values():
            yield from iter_errors(value)


@pytest.fixture
def prepared_client(client: RawClient) -> RawClient:
    if "t" not in client.topic_names():
        client.create_topic("t", 2)
        client.create_topic("c.d")
    find_coordinator(client, "g")
    find_transaction_coordinator(client, "unknown-id")
    return client


def test_error_responses_include_message(prepared_client: RawClient) -> None:
    missing_messages = []
    for api, version, values in INVALID_REQUESTS:
        found = list(iter_errors(prepared_client.request(api, version, **values)))
        assert found, f"request was not rejected: {api} {values}"
        missing_messages += [
            (api, values, code, text) for code, text in found if len((text or "").split()) < MIN_MESSAGE_WORDS
        ]
    assert missing_messages == []
