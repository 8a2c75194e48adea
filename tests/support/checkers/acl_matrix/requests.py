"""Requests for every API, on existing and missing resources, by name and by id.

A request lists the fields of all versions, and `prune` drops those that a version lacks. Requests are repeatable: they
change only `SCRATCH` resources, partition 1 of `TOPIC`, or state that no other request reads.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

from tests.support.clients import wire
from tests.support.clients.groups import subscription
from tests.support.clients.streams_groups import owned_tasks, subtopology, topology
from tests.support.formats import batches

PREFIX = "app-"
TOPIC, CLASSIC_GROUP, CONSUMER_GROUP, EMPTY_GROUP = "app-topic", "app-classic", "app-consumer", "app-empty"
TRANSACTIONAL_ID, MISSING, SCRATCH = "app-txn", "app-missing", "app-scratch"
SHARE_GROUP = "app-share"
OTHER = "other"
"""An existing topic, group and transactional id, which only wildcard ACLs match."""
STREAMS_GROUP, OTHER_STREAMS_GROUP = "app-streams", "app-streams-other"
STREAMS_TOPOLOGIES = {
    STREAMS_GROUP: topology(subtopology("0", TOPIC, changelogs=[MISSING])),
    OTHER_STREAMS_GROUP: topology(subtopology("0", TOPIC, changelogs=[OTHER])),
}
"""Every heartbeat of the first group tries to create its changelog, which fails even if it is authorized."""
MISSING_ID = b"\x01" * 16
SHARE_PARTITION_KEY = f"{SCRATCH}:{'A' * 22}:0"
UNKNOWN_PRODUCER = {"producer_id": 999_999, "producer_epoch": 0}
TIMEOUT = {"timeout_ms": 15_000}
TOPIC_CONFIG, BROKER_CONFIG, LOGGER_CONFIG, METRICS_CONFIG, GROUP_CONFIG = 2, 4, 8, 16, 32


class Request(NamedTuple):
    """A request and the versions that can express it."""

    api: str
    title: str
    values: dict[str, Any]
    versions: range = range(100)


def prune(schema: type, values: Mapping[str, Any]) -> dict[str, Any]:
    """Return the values that a schema version has fields for."""
    pruned = {}
    for field in wire.schema_fields(schema):
        if field.name in values:
            value = values[field.name]
            if field.struct is not None and value is not None:
                value = [prune(field.struct, row) for row in value] if field.is_array else prune(field.struct, value)
            pruned[field.name] = value
    return pruned


def build_requests(topic_ids: Mapping[str, bytes], log_dir: str) -> list[Request]:
    """Return all requests, given the ids of the existing topics and a log directory."""
    ids = {TOPIC: topic_ids[TOPIC], MISSING: MISSING_ID, OTHER: topic_ids[OTHER]}
    topics = [{"name": name, "topic": name, "topic_id": topic_id} for name, topic_id in ids.items()]
    return [
        *_data_requests(topics),
        *_group_requests(topics),
        *_streams_group_requests(),
        *_transaction_requests(topics),
        *_share_state_requests(),
        *_topic_admin_requests(topics, topic_ids[SCRATCH]),
        *_config_requests(),
        *_cluster_requests(topics, log_dir),
    ]


def _with(topics: list[dict[str, Any]], **fields: Any) -> list[dict[str, Any]]:
    return [topic | fields for topic in topics]


def _data_requests(topics: list[dict[str, Any]]) -> Iterator[Request]:
    def produce(records: bytes, transactional_id: str | None) -> dict[str, Any]:
        data = _with(topics, partition_data=[{"index": 1, "records": records}])
        return {"transactional_id": transactional_id, "acks": -1, "topic_data": data, **TIMEOUT}

    transactional = batches.from_values("v", attributes=batches.TRANSACTIONAL, base_sequence=0, **UNKNOWN_PRODUCER)
    yield Request("produce", "plain", produce(batches.from_values("v"), None))
    yield Request("produce", "transactional", produce(transactional, TRANSACTIONAL_ID))
    partitions = [{"partition": 0, "partition_index": 0, "partition_max_bytes": 1000, "timestamp": -1}]
    read = {"topics": _with(topics, partitions=partitions), "max_bytes": 10_000, **TIMEOUT}
    for api in ("fetch", "list_offsets", "offset_for_leader_epoch"):
        yield Request(api, "consumer", read | {"replica_id": -1})
    follower = read | {"replica_id": 2, "replica_state": {"replica_id": 2, "replica_epoch": 1}}
    yield Request("fetch", "follower", follower, range(9))
    with_epoch = _with(topics, partitions=[partitions[0] | {"current_leader_epoch": 0}])
    yield Request("fetch", "follower with epoch", follower | {"topics": with_epoch}, range(9, 100))
    operations = {"include_topic_authorized_operations": True, "include_cluster_authorized_operations": True}
    options = operations | {"allow_auto_topic_creation": False}
    names = [{"name": topic["name"]} for topic in topics]
    ids = [{"name": None, "topic_id": topic["topic_id"]} for topic in topics]
    yield Request("metadata", "all", options | {"topics": None}, range(1, 100))
    yield Request("metadata", "all in v0", {"topics": []}, range(1))
    yield Request("metadata", "by name", options | {"topics": names}, range(4, 100))
    yield Request("metadata", "by id", options | {"topics": ids}, range(12, 100))
    yield Request("metadata", "auto-create", {"topics": names, "allow_auto_topic_creation": True})
    for title, selected in (("all", []), ("by name", names)):
        yield Request("describe_topic_partitions", title, {"topics": selected, "response_partition_limit": 100})
    for group in (MISSING, OTHER):  # with max_records=0, so that no share group state is needed
        session = {"group_id": group, "member_id": "member", "max_bytes": 0}
        for topic in _with(topics, partitions=partitions):
            if topic["topic_id"] != MISSING_ID:  # Kafka fails the whole request with UNKNOWN_SERVER_ERROR
                yield Request("share_fetch", f"{group} {topic['name']}", session | {"topics": [topic]})
        yield Request("share_acknowledge", group, session | {"member_id": "stranger", "share_session_epoch": 1})
    yield Request("describe_producers", "", {"topics": _with(topics, partition_indexes=[0])})


def _group_requests(topics: list[dict[str, Any]]) -> Iterator[Request]:
    groups = [CLASSIC_GROUP, CONSUMER_GROUP, MISSING, OTHER]
    stranger = {"member_id": "stranger", "generation_id": 5}
    for group in (CLASSIC_GROUP, MISSING, OTHER):
        protocols = [{"name": "range", "metadata": subscription()}]
        member = stranger | {"group_id": group, "protocol_type": "consumer", "members": [stranger]}
        member |= {"protocols": protocols, "session_timeout_ms": 30_000, "rebalance_timeout_ms": 30_000}
        for api in ("join_group", "heartbeat", "leave_group"):
            yield Request(api, group, member)
        yield Request("sync_group", group, member | {"protocol_name": "range"})
    for key_type, key in ((0, CLASSIC_GROUP), (0, MISSING), (1, TRANSACTIONAL_ID), (1, MISSING)):
        values = {"key_type": key_type, "key": key, "coordinator_keys": [key, OTHER]}
        yield Request("find_coordinator", f"{key_type} {key}", values, range(key_type, 100))
    offsets = _with(topics, partitions=[{"partition_index": 1, "committed_offset": 1}], partition_indexes=[0])
    for group, generation in ((SCRATCH, -1), (MISSING, 5)):
        commit = {"group_id": group, "generation_id_or_member_epoch": generation, "retention_time_ms": -1}
        yield Request("offset_commit", group, commit | {"topics": offsets})
    for group in (EMPTY_GROUP, MISSING):
        for title, selected, first_version in ((group, offsets, 0), (f"{group} all", None, 2)):
            fetch = {"group_id": group, "topics": selected}
            values = fetch | {"groups": [fetch, fetch | {"group_id": OTHER}]}
            yield Request("offset_fetch", title, values, range(first_version, 100))
        yield Request("offset_delete", group, {"group_id": group, "topics": offsets})
    for api in ("describe_groups", "consumer_group_describe"):
        yield Request(api, "", {"groups": groups, "group_ids": groups, "include_authorized_operations": True})
    yield Request("list_groups", "", {})
    yield Request("delete_groups", "", {"groups_names": [CLASSIC_GROUP, CONSUMER_GROUP, MISSING]})
    for group, names in ((CONSUMER_GROUP, None), (CONSUMER_GROUP, [TOPIC]), (MISSING, [MISSING]), (MISSING, [OTHER])):
        values = stranger | {"group_id": group, "member_epoch": 5, "subscribed_topic_names": names}
        yield Request("consumer_group_heartbeat", f"{group} {names}", values)
        yield Request("share_group_heartbeat", f"{group} {names}", values)
    named = [{"topic_name": name, "partitions": [0]} for name in (TOPIC, MISSING, OTHER)]
    for title, selected in (("all", None), ("by name", named)):
        wanted = [{"group_id": group, "topics": selected} for group in (SHARE_GROUP, OTHER)]
        yield Request("describe_share_group_offsets", title, {"groups": wanted})
    for group in (SHARE_GROUP, OTHER):
        starts = _with(named, partitions=[{"partition_index": 0, "start_offset": 0}])
        yield Request("alter_share_group_offsets", group, {"group_id": group, "topics": starts})
        yield Request("delete_share_group_offsets", group, {"group_id": group, "topics": named})
    values = {"group_ids": [SHARE_GROUP, *groups], "include_authorized_operations": True}
    yield Request("share_group_describe", "", values)


def _streams_group_requests() -> Iterator[Request]:
    join = {"member_id": "member", "rebalance_timeout_ms": 60_000, "process_id": "process-member", **owned_tasks()}
    for group, parts in STREAMS_TOPOLOGIES.items():
        yield Request("streams_group_heartbeat", f"{group} rejoin", join | {"group_id": group, "topology": parts})
    for group in (*STREAMS_TOPOLOGIES, MISSING, OTHER):
        member = {"group_id": group, "member_id": "member", "member_epoch": 2}
        yield Request("streams_group_heartbeat", group, member)
        yield Request("streams_group_topology_description_update", group, member)
    for role in ("source_topics", "repartition_sinks", "repartition_sources", "changelogs"):
        for name in (OTHER, "__consumer_offsets", "invalid name"):  # rejected at the latest as a topology update
            values = join | {"group_id": STREAMS_GROUP, "topology": topology(subtopology("1", **{role: [name]}))}
            yield Request("streams_group_heartbeat", f"{role} {name}", values)
    values = {"group_ids": [*STREAMS_TOPOLOGIES, CONSUMER_GROUP, MISSING, OTHER], "include_authorized_operations": True}
    yield Request("streams_group_describe", "", values | {"include_topology_description": True})


def _transaction_requests(topics: list[dict[str, Any]]) -> Iterator[Request]:
    for name in (None, SCRATCH):
        yield Request("init_producer_id", str(name), {"transactional_id": name, "transaction_timeout_ms": 60_000})
    for name in (TRANSACTIONAL_ID, MISSING):
        producer = UNKNOWN_PRODUCER | {"transactional_id": name, "group_id": SCRATCH}
        for title, selected in ((f"{name} existing", topics[:1]), (f"{name} mixed", topics)):
            transaction = producer | {"topics": _with(selected, partitions=[1])}
            legacy = {f"v3_and_below_{field}": value for field, value in transaction.items()}
            yield Request("add_partitions_to_txn", title, legacy | {"transactions": [transaction]})
        yield Request("add_offsets_to_txn", name, producer)
        yield Request("end_txn", name, producer)
        offsets = _with(topics, partitions=[{"partition_index": 1, "committed_offset": 1}])
        yield Request("txn_offset_commit", name, producer | {"topics": offsets})
    marker = {"producer_id": 888_888, "producer_epoch": 0, "topics": _with(topics, partition_indexes=[1])}
    yield Request("write_txn_markers", "", {"markers": [marker]})
    yield Request("describe_transactions", "", {"transactional_ids": [TRANSACTIONAL_ID, MISSING, OTHER]})
    yield Request("list_transactions", "", {})


def _share_state_requests() -> Iterator[Request]:
    yield Request(
        "find_coordinator", "share", {"key_type": 2, "coordinator_keys": [SHARE_PARTITION_KEY, MISSING]}, range(6, 100)
    )
    values = {"group_id": SCRATCH, "topics": [{"topic_id": MISSING_ID, "partitions": [{"partition": 0}]}]}
    for operation in ("initialize", "read", "write", "delete"):
        yield Request(f"{operation}_share_group_state", "", values)
    yield Request("read_share_group_state_summary", "", values)


def _topic_admin_requests(topics: list[dict[str, Any]], scratch_id: bytes) -> Iterator[Request]:
    names = (SCRATCH, TOPIC, OTHER, "__cluster_metadata", "twice", "twice")
    new_topics = [{"name": name, "num_partitions": 1, "replication_factor": 1} for name in names]
    yield Request("create_topics", "", {"topics": new_topics, **TIMEOUT})
    names = (SCRATCH, MISSING, "other-missing", "twice", "twice")
    by_name = {"topic_names": names, "topics": [{"name": name} for name in names]}
    yield Request("delete_topics", "by name", by_name | TIMEOUT)
    by_id = [{"name": None, "topic_id": topic_id} for topic_id in (scratch_id, MISSING_ID)]
    yield Request("delete_topics", "by id", {"topics": by_id, **TIMEOUT}, range(6, 100))
    grown = _with([*topics, {"name": "twice"}, {"name": "twice"}], count=3, assignments=None)
    yield Request("create_partitions", "", {"topics": grown, "validate_only": True, **TIMEOUT})
    yield Request("delete_records", "", {"topics": _with(topics, partitions=[{"partition_index": 1}]), **TIMEOUT})


def _config_requests() -> Iterator[Request]:
    def resources(rows: list[tuple[int, str, str, str | None]]) -> dict[str, Any]:
        return {
            "resources": [
                {"resource_type": resource_type, "resource_name": name}
                | {"configuration_keys": [key], "configs": [{"name": key, "value": value}]}
                for resource_type, name, key, value in rows
            ]
        }

    described = [
        *((TOPIC_CONFIG, name, "cleanup.policy", "") for name in (TOPIC, MISSING, OTHER)),
        *((GROUP_CONFIG, name, "consumer.heartbeat.interval.ms", "") for name in (CONSUMER_GROUP, MISSING, OTHER)),
        *((BROKER_CONFIG, name, key, "") for name, key in (("1", "super.users"), ("", "num.io.threads"), ("2", ""))),
        (LOGGER_CONFIG, "1", "no.such.logger", ""),
        (METRICS_CONFIG, OTHER, "interval.ms", ""),
    ]
    yield Request("describe_configs", "", resources(described) | {"include_synonyms": True})
    altered = [
        *((TOPIC_CONFIG, name, "segment.jitter.ms", "1") for name in (TOPIC, MISSING, OTHER)),
        *((GROUP_CONFIG, name, "share.heartbeat.interval.ms", "6000") for name in (SCRATCH, OTHER)),
        (BROKER_CONFIG, "1", "log.cleaner.backoff.ms", "10000"),
        (METRICS_CONFIG, OTHER, "interval.ms", "5000"),
        (LOGGER_CONFIG, "1", "no.such.logger", "INFO"),
    ]
    yield Request("alter_configs", "", resources(altered))
    cluster_default = (BROKER_CONFIG, "", "log.cleaner.backoff.ms", "10000")
    yield Request("incremental_alter_configs", "", resources([*altered, cluster_default]))
    yield Request("list_config_resources", "", {"resource_types": [TOPIC_CONFIG, METRICS_CONFIG]})


def _cluster_requests(topics: list[dict[str, Any]], log_dir: str) -> Iterator[Request]:
    partitions = _with(topics, partitions=[0], partition_indexes=[0])
    for title, selected in (("all", None), ("none", []), ("by name", partitions)):
        yield Request("elect_leaders", title, {"topic_partitions": selected, **TIMEOUT})
        yield Request("list_partition_reassignments", title, {"topics": selected, **TIMEOUT})
    yield Request("describe_log_dirs", "", {"topics": partitions})
    yield Request("alter_replica_log_dirs", "", {"dirs": [{"path": log_dir, "topics": partitions[::2]}]})
    reassigned = _with(topics, partitions=[{"partition_index": 0, "replicas": [1]}])
    for title, selected in (("none", []), ("by name", reassigned)):
        yield Request("alter_partition_reassignments", title, {"topics": selected, **TIMEOUT})
    for endpoint_type in (1, 2):
        values = {"endpoint_type": endpoint_type, "include_cluster_authorized_operations": True}
        yield Request("describe_cluster", str(endpoint_type), values, range(endpoint_type - 1, 100))
    quorum = {"topic_name": "__cluster_metadata", "partitions": [{"partition_index": 0}]}
    yield Request("describe_quorum", "", {"topics": [quorum]})
    update = {"feature": "no.such.feature", "max_version_level": 1}
    yield Request("update_features", "", {"feature_updates": [update], **TIMEOUT})
    yield Request("unregister_broker", "", {"broker_id": 2})
    yield Request("unregister_controller", "", {"controller_id": 2})

    acl = {"resource_type": 2, "resource_name": SCRATCH, "resource_pattern_type": 3, "principal": f"User:{SCRATCH}"}
    yield Request("create_acls", "", {"creations": [acl | {"host": "*", "operation": 3, "permission_type": 3}]})
    match_all = {"resource_type_filter": 1, "pattern_type_filter": 1, "operation": 1, "permission_type": 1}
    yield Request("describe_acls", "", match_all | {"principal_filter": "User:all"})
    yield Request("delete_acls", "", {"filters": [match_all | {"principal_filter": f"User:{MISSING}"}]})
    credential = {"name": SCRATCH, "mechanism": 1, "iterations": 4096, "salt": b"s", "salted_password": b"p" * 32}
    values = {"upsertions": [credential], "deletions": [{"name": MISSING, "mechanism": 1}]}
    yield Request("alter_user_scram_credentials", "", values)
    yield Request("describe_user_scram_credentials", "", {"users": [{"name": OTHER}, {"name": MISSING}]})
    quota = {
        "entity": [{"entity_type": "user", "entity_name": SCRATCH}],
        "ops": [{"key": "producer_byte_rate", "value": 1e9}],
    }
    yield Request("alter_client_quotas", "", {"entries": [quota]})
    yield Request("describe_client_quotas", "", {"components": [{"entity_type": "user", "match": OTHER}]})

    yield Request("api_versions", "", {"client_software_name": "test", "client_software_version": "1"})
    other_node = {"client_software_name": "test", "client_software_version": "1", "cluster_id": "other", "node_id": 2}
    yield Request("api_versions", "another node", other_node, range(5, 100))
    yield Request("create_delegation_token", "own", {})
    for owner in (SCRATCH, OTHER):
        values = {"owner_principal_type": "User", "owner_principal_name": owner}
        yield Request("create_delegation_token", owner, values, range(3, 100))
    for operation in ("renew", "expire", "describe"):
        yield Request(f"{operation}_delegation_token", "", {})
    listeners = [{"name": "CONTROLLER", "host": "localhost", "port": 1}]
    for api in ("add_raft_voter", "remove_raft_voter"):
        yield Request(api, "", {"voter_id": 2, "voter_directory_id": MISSING_ID, "listeners": listeners})
    yield Request("get_telemetry_subscriptions", "", {})
    yield Request("push_telemetry", "", {"client_instance_id": bytes(16)})
