"""A secured Odradek or Kafka node with the resources and users of the ACL matrix."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from odradek.config.keys.security import STANDARD_AUTHORIZER
from tests.support.brokers.process import BrokerProcess
from tests.support.checkers.acl_matrix import requests
from tests.support.checkers.acl_matrix.principals import ADMIN, PRINCIPALS
from tests.support.checkers.acl_matrix.requests import OTHER, SCRATCH, TOPIC, Request
from tests.support.clients import sasl, wire
from tests.support.clients.admin import SET, incremental_alter_configs
from tests.support.clients.consumer_groups import RawConsumerMember
from tests.support.clients.groups import RawClassicMember, find_coordinator
from tests.support.clients.offsets import commit
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.clients.streams_groups import IMMEDIATE_ASSIGNMENT, RawStreamsMember
from tests.support.clients.wire import Struct
from tests.support.formats import batches
from tests.support.runner.ports import free_port

PASSWORD = "password"
SESSION_TIMEOUT_MS = 1_800_000
AUTHORIZATION_ERRORS = frozenset({29, 30, 31, 53})

_IGNORED_FIELDS = frozenset(
    {"seen_tags", "throttle_time_ms", "error_message", "batch_index_error_message", "documentation", "api_keys"}
    | {"supported_features", "finalized_features", "finalized_features_epoch", "accepted_compression_types"}
    | {"replica_directory_id"}
)
_NODE_SPECIFIC_FIELDS = frozenset(
    {"port", "cluster_id", "log_dir", "total_bytes", "usable_bytes", "member_id"}
    | {"producer_id", "client_instance_id", "subscription_id"}
)
_QUORUM_FIELDS = frozenset(
    {"leader_epoch", "high_watermark", "log_end_offset", "last_fetch_timestamp", "last_caught_up_timestamp"}
)
"""Of these and the node-specific fields, only the presence of a value is compared."""


def secured_properties(broker: BrokerProcess, passwords: Mapping[str, str]) -> dict[str, str]:
    """Return properties with SASL on both listeners and an authorizer. The first user is a super user."""
    controller = f"{broker.host}:{free_port()}"
    return sasl.sasl_properties(passwords) | {
        "process.roles": "broker,controller",
        "listeners": f"PLAINTEXT://{broker.bootstrap},CONTROLLER://{controller}",
        "advertised.listeners": f"PLAINTEXT://{broker.bootstrap},CONTROLLER://{controller}",
        "controller.listener.names": "CONTROLLER",
        "controller.quorum.voters": f"1@{controller}",
        "listener.security.protocol.map": "PLAINTEXT:SASL_PLAINTEXT,CONTROLLER:SASL_PLAINTEXT",
        "sasl.mechanism.controller.protocol": "PLAIN",
        "listener.name.controller.plain.sasl.jaas.config": sasl.plain_jaas_config(passwords),
        "authorizer.class.name": STANDARD_AUTHORIZER,
        "super.users": f"User:{next(iter(passwords))}",
        "offsets.topic.num.partitions": "1",
        "transaction.state.log.num.partitions": "1",
        "share.coordinator.state.topic.num.partitions": "1",
    }


class MatrixNode:
    """Sends the requests of the matrix to one node and normalizes the responses."""

    def __init__(self, broker_type: type[BrokerProcess], directory: Path) -> None:
        self.broker = broker = broker_type(directory)
        broker.properties |= secured_properties(broker, dict.fromkeys((ADMIN, *PRINCIPALS), PASSWORD)) | {
            "default.replication.factor": "2",  # so that an authorized auto-creation fails and can be repeated
            "group.consumer.session.timeout.ms": str(SESSION_TIMEOUT_MS),
            "group.consumer.max.session.timeout.ms": str(SESSION_TIMEOUT_MS),
            "group.streams.session.timeout.ms": str(SESSION_TIMEOUT_MS),
            "group.streams.max.session.timeout.ms": str(SESSION_TIMEOUT_MS),
            **IMMEDIATE_ASSIGNMENT,
        }
        controller_port = int(broker.properties["controller.quorum.voters"].rpartition(":")[2])
        self._ports = {"broker": broker.port, "controller": controller_port}
        self._topic_ids = {SCRATCH: bytes(16)}

    def __enter__(self) -> MatrixNode:
        try:
            self.broker.start()
            self.admin = self.connect(ADMIN)
            self._create_resources()
            self._create_acls()
        except BaseException:
            self.broker.close()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self.admin.close()
        self.broker.close()
        assert not self.broker.logged_errors()

    def connect(self, user: str, listener: str = "broker") -> RawClient:
        return sasl.connect((self.broker.host, self._ports[listener]), user, PASSWORD)

    def _create_resources(self) -> None:
        admin = self.admin
        for topic in (TOPIC, OTHER):
            self._topic_ids[topic] = admin.create_topic(topic, 2)
            admin.append(topic, batches.from_values("confidential"))
            for group in (requests.EMPTY_GROUP, OTHER):
                commit(admin, group, topic, 1)
        find_coordinator(admin, requests.CLASSIC_GROUP)
        for group, topology in requests.STREAMS_TOPOLOGIES.items():
            streams_member = RawStreamsMember(admin, group, "member")
            # Kafka describes the derived partition counts only after the second heartbeat and a later write.
            assert streams_member.join(topology).member_epoch == streams_member.heartbeat().member_epoch == 2
        RawClassicMember(admin, requests.CLASSIC_GROUP, session_timeout_ms=SESSION_TIMEOUT_MS).become_stable()
        member = RawConsumerMember(admin, requests.CONSUMER_GROUP, "member")
        assert member.join(TOPIC).error_code == 0
        eventually(lambda: member.report_owned().error_code == 0 and member.assigned)
        assert member.report_owned().error_code == 0
        eventually(lambda: admin.request("find_coordinator", 1, key=OTHER, key_type=1).error_code == 0)
        for name in (requests.TRANSACTIONAL_ID, OTHER):
            values = {"transactional_id": name, "transaction_timeout_ms": 60_000}
            eventually(lambda values=values: admin.request("init_producer_id", 1, **values).error_code == 0)
        share_key = {"key_type": 2, "coordinator_keys": [requests.SHARE_PARTITION_KEY]}
        eventually(lambda: admin.request("find_coordinator", 6, **share_key).coordinators[0].error_code == 0)
        [summary] = self.list_requests("read_share_group_state_summary")
        eventually(lambda: list(iter_error_codes(self.send(admin, summary, 0))) == [3])
        alter, _ = self.list_requests("alter_share_group_offsets")
        eventually(lambda: sorted(iter_error_codes(self.send(admin, alter, 0))) == [0, 0, 0, 3])
        interval = [("interval.ms", SET, "5000")]
        assert incremental_alter_configs(admin, OTHER, interval, resource_type=requests.METRICS_CONFIG).error_code == 0
        credential = {"name": OTHER, "mechanism": 1, "iterations": 4096, "salt": b"s", "salted_password": b"p" * 32}
        assert admin.request("alter_user_scram_credentials", 0, upsertions=[credential]).results[0].error_code == 0
        entity, operation = {"entity_type": "user", "entity_name": OTHER}, {"key": "producer_byte_rate", "value": 1e9}
        entries = [{"entity": [entity], "ops": [operation]}]
        assert admin.request("alter_client_quotas", 1, entries=entries).entries[0].error_code == 0

    def _create_acls(self) -> None:
        """Create the ACLs and wait until both listeners enforce them, and so all earlier changes too."""
        creations = [acl | {"principal": f"User:{user}"} for user, acls in PRINCIPALS.items() for acl in acls]
        assert {row.error_code for row in self.admin.request("create_acls", 3, creations=creations).results} == {0}
        match_all = {"resource_type_filter": 1, "pattern_type_filter": 1, "operation": 1, "permission_type": 1}

        def has_all_acls(listener: str) -> bool:
            with self.connect(ADMIN, listener) as client:
                resources = client.request("describe_acls", 3, **match_all).resources
            return sum(len(resource.acls) for resource in resources) == len(creations)

        eventually(lambda: all(map(has_all_acls, self._ports)))

    def list_requests(self, api: str) -> list[Request]:
        all_requests = requests.build_requests(self._topic_ids, str(self.broker.data_directory))
        return [request for request in all_requests if request.api == api]

    def send(self, client: RawClient, request: Request, version: int) -> dict[str, Any]:
        """Send a request and return the comparable part of its response."""
        api = request.api
        if api == "delete_topics":
            self._create_scratch_topic()
            [request] = (other for other in self.list_requests(api) if other.title == request.title)
        response = client.request(api, version, **requests.prune(wire.request_schema(api, version), request.values))
        result = self._normalize(response, api)
        if api in ("create_topics", "delete_topics"):
            [deleted] = self.admin.request("delete_topics", 5, topic_names=[SCRATCH], **requests.TIMEOUT).responses
            result["scratch topic exists"] = deleted.error_code == 0
        return result

    def _create_scratch_topic(self) -> None:
        topic = {"name": SCRATCH, "num_partitions": 1, "replication_factor": 1}
        [created] = self.admin.request("create_topics", 7, topics=[topic], **requests.TIMEOUT).topics
        assert created.error_code == 0, created
        self._topic_ids[SCRATCH] = created.topic_id

    def _normalize(self, value: Any, api: str, field: str = "") -> Any:
        if isinstance(value, Struct):
            items = vars(value).items()
            return {name: self._normalize(item, api, name) for name, item in items if name not in _IGNORED_FIELDS}
        if field == "aborted_transactions":
            value = value or []
        if isinstance(value, list):
            if api == "create_topics" and field == "configs":
                value = [row for row in value if row.name == "cleanup.policy"]
            rows = [self._normalize(item, api) for item in value]
            if api.startswith(("list_", "metadata", "describe_topic_", "elect_")):
                rows = [row for row in rows if not isinstance(row, dict) or SCRATCH not in row.values()]
            return sorted(rows, key=json.dumps)
        if field in _NODE_SPECIFIC_FIELDS or (api == "describe_quorum" and field in _QUORUM_FIELDS):
            return value not in (None, "", -1, bytes(16))
        if field == "status_detail":
            return value.partition("; Creation failed")[0]  # the creation is asynchronous
        if field == "topic_id" and api == "alter_share_group_offsets":
            return None  # Kafka returns it even for a topic that the client may not read
        if field == "topic_id" and value not in (bytes(16), requests.MISSING_ID):
            return next((name for name in (TOPIC, OTHER) if self._topic_ids[name] == value), "another id")
        return value.hex() if isinstance(value, bytes) else value


def iter_error_codes(response: Any) -> Iterator[int]:
    """Yield every error code of a normalized response."""
    if isinstance(response, list):
        for item in response:
            yield from iter_error_codes(item)
    elif isinstance(response, dict):
        for name, item in response.items():
            yield from (item,) if name.endswith("error_code") and item is not None else iter_error_codes(item)
