"""A principal without ACLs can neither change nor see anything, and a revocation applies to open connections.

The requests are generated from the route tables and message schemas, so they cover new APIs and versions.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import fields, is_dataclass
from random import Random
from typing import Any

import pytest

from odradek.broker.api.controller_listener import build_controller_handler_table
from odradek.broker.api.routes import ROUTES
from odradek.broker.metadata.image import MetadataImage
from odradek.broker.security.acl import AclOperation, AclPermissionType, PatternType, ResourceType
from odradek.config.constants import ANONYMOUS_PRINCIPAL
from odradek.config.keys.security import STANDARD_AUTHORIZER
from odradek.protocol.api_keys import ApiKey
from odradek.protocol.codec.serde import decode, encode_bytes
from odradek.protocol.errors import ErrorCode
from odradek.protocol.headers import encode_request_header, encode_response_header
from odradek.protocol.messages import REQUESTS, RESPONSES
from odradek.protocol.messages.delete_topics import DeleteTopicState
from odradek.protocol.messages.metadata import MetadataRequestTopic
from odradek.protocol.messages.offset_fetch import OffsetFetchRequestGroup
from tests.fuzz.generator import TOPICS, MessageGenerator
from tests.support.brokers.process import BrokerProcess, is_reference_run
from tests.support.checkers.acl_matrix.node import AUTHORIZATION_ERRORS
from tests.support.clients import sasl
from tests.support.clients.admin import describe_configs
from tests.support.clients.consumer_groups import RawConsumerMember
from tests.support.clients.groups import RawClassicMember, find_coordinator
from tests.support.clients.offsets import commit
from tests.support.clients.raw_client import RawClient, eventually, fetch_row, fetch_values
from tests.support.formats import batches
from tests.support.runner.ports import free_port

pytestmark = [
    pytest.mark.skipif(is_reference_run(), reason="the ACL matrix compares enforcement with Kafka"),
]

ROUTES = {
    "broker": ROUTES,
    "controller": build_controller_handler_table(ROUTES, MetadataImage, 1),
}
OPEN_APIS = {
    ApiKey.API_VERSIONS,
    ApiKey.SASL_HANDSHAKE,
    ApiKey.SASL_AUTHENTICATE,
    ApiKey.GET_TELEMETRY_SUBSCRIPTIONS,
    ApiKey.PUSH_TELEMETRY,
    # On a plaintext listener, these are rejected before authorization.
    ApiKey.CREATE_DELEGATION_TOKEN,
    ApiKey.RENEW_DELEGATION_TOKEN,
    ApiKey.EXPIRE_DELEGATION_TOKEN,
    ApiKey.DESCRIBE_DELEGATION_TOKEN,
}
FILTER_ONLY_APIS = {ApiKey.LIST_GROUPS, ApiKey.LIST_TRANSACTIONS, ApiKey.DESCRIBE_CLUSTER, ApiKey.DESCRIBE_LOG_DIRS}
"""In at least one version, these APIs only omit data and return no authorization error."""
CLASSIC_GROUP, CONSUMER_GROUP, EMPTY_GROUP = GROUPS = ["classic-group", "consumer-group", "empty-group"]
TRANSACTIONAL_ID, RECORD_VALUE = "open-transaction", "confidential"
LONG_TIMEOUT_MS = 900_000
REQUESTS_PER_VERSION = 12
BROKER_LOGGER_RESOURCE = 8


class SecuredNode:
    """A node whose plaintext broker and controller listeners serve ANONYMOUS, and a super user's connection to it."""

    def __init__(self, broker: BrokerProcess) -> None:
        self.broker = broker
        self.ports = {"broker": broker.port, "controller": free_port(), "admin": free_port()}
        broker.properties |= {
            "process.roles": "broker,controller",
            "listeners": ",".join(f"{name.upper()}://{broker.host}:{port}" for name, port in self.ports.items()),
            "listener.security.protocol.map": "BROKER:PLAINTEXT,CONTROLLER:PLAINTEXT,ADMIN:SASL_PLAINTEXT",
            "inter.broker.listener.name": "BROKER",
            "controller.listener.names": "CONTROLLER",
            "controller.quorum.voters": f"1@{broker.host}:{self.ports['controller']}",
            "sasl.enabled.mechanisms": "PLAIN",
            "listener.name.admin.plain.sasl.jaas.config": sasl.plain_jaas_config({"admin": "password"}),
            "authorizer.class.name": STANDARD_AUTHORIZER,
            "super.users": "User:admin",
            "log.dirs": f"{broker.directory}/a,{broker.directory}/b",
            "offsets.topic.num.partitions": "1",
            "transaction.state.log.num.partitions": "1",
            "group.consumer.session.timeout.ms": str(LONG_TIMEOUT_MS),
            "group.consumer.max.session.timeout.ms": str(LONG_TIMEOUT_MS),
        }
        broker.start()
        self.admin = sasl.connect((broker.host, self.ports["admin"]), "admin", "password")
        self.topic_ids = [self.admin.create_topic(name, 2) for name in TOPICS]
        self._create_groups()
        self.producer = self._begin_transaction()

    def connect(self, listener: str = "broker") -> RawClient:
        return RawClient((self.broker.host, self.ports[listener]))

    def _create_groups(self) -> None:
        for topic in TOPICS:
            self.admin.append(topic, batches.from_values(RECORD_VALUE))
            commit(self.admin, EMPTY_GROUP, topic, 1)
        find_coordinator(self.admin, CLASSIC_GROUP)
        self.classic_member = RawClassicMember(self.admin, CLASSIC_GROUP, session_timeout_ms=LONG_TIMEOUT_MS)
        self.classic_member.become_stable(TOPICS[0].encode())
        self.consumer = RawConsumerMember(self.admin, CONSUMER_GROUP, "consumer-member")
        assert not self.consumer.join(*TOPICS).error_code
        eventually(lambda: not self.consumer.report_owned().error_code and self.consumer.assigned)
        assert not self.consumer.report_owned().error_code

    def _begin_transaction(self) -> Any:
        def init_producer_id() -> Any:
            values = {"transactional_id": TRANSACTIONAL_ID, "transaction_timeout_ms": LONG_TIMEOUT_MS}
            response = self.admin.request("init_producer_id", 1, **values)
            return None if response.error_code else response

        eventually(lambda: not self.admin.request("find_coordinator", 1, key=TRANSACTIONAL_ID, key_type=1).error_code)
        producer = eventually(init_producer_id)
        ids = {"producer_id": producer.producer_id, "producer_epoch": producer.producer_epoch}
        batch = batches.from_values(RECORD_VALUE, attributes=batches.TRANSACTIONAL, base_sequence=0, **ids)
        self.admin.append(TOPICS[0], batch, 1, version=12, transactional_id=TRANSACTIONAL_ID)
        return producer

    def create_generator(self, seed: int) -> MessageGenerator:
        """Return a generator of requests that name this node's resources, members and producer."""
        generator = MessageGenerator(Random(seed), 0)
        generator.known = {
            "topic_id": self.topic_ids,
            "topic_names": TOPICS,
            "path": [str(path) for path in self.broker.log_directories],
            "member_id": ["", self.classic_member.member_id, self.consumer.member_id],
            "member_epoch": [-1, 0, 1, self.consumer.epoch],
            "producer_id": [-1, self.producer.producer_id],
            "producer_epoch": [-1, self.producer.producer_epoch],
            "coordinator_keys": [*GROUPS, TRANSACTIONAL_ID],
            **{key: [*GROUPS, "new-group"] for key in ("group_id", "group_ids", "groups", "groups_names")},
            **{key: [TRANSACTIONAL_ID, "new-transaction"] for key in ("transactional_id", "transactional_ids")},
        }
        return generator

    def read_state(self) -> list[Any]:
        """Return the offsets of all logs, which include the stored state, and the state that is only in memory."""
        admin = self.admin
        quorum = admin.request(
            "describe_quorum", 0, topics=[{"topic_name": "__cluster_metadata", "partitions": [{"partition_index": 0}]}]
        )
        return [
            quorum.topics[0].partitions[0].high_watermark,
            [
                (topic.name, admin.start_offset(topic.name, index), admin.end_offset(topic.name, index))
                for topic in admin.metadata(None).topics
                for index in range(len(topic.partitions))
            ],
            admin.request("list_groups", 5),
            admin.request("describe_groups", 5, groups=GROUPS),
            [directory.topics for directory in admin.request("describe_log_dirs", 1, topics=None).results],
            describe_configs(admin, "1", resource_type=BROKER_LOGGER_RESOURCE)["root"],
        ]


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SecuredNode]:
    broker = BrokerProcess(tmp_path_factory.mktemp("broker"))
    try:
        node = SecuredNode(broker)
        with node.admin:
            yield node
    finally:
        broker.close()
    assert not broker.logged_errors()


@pytest.mark.parametrize("listener", ROUTES)
def test_every_served_route_declares_its_permissions(node: SecuredNode, listener: str) -> None:
    with node.connect(listener) as client:
        versions = client.served_versions() if ApiKey.PUSH_TELEMETRY in ROUTES[listener] else client.versions()
    assert versions == {key: (row.min_version, row.max_version) for key, row in ROUTES[listener].items()}
    assert {key for key, route in ROUTES[listener].items() if not route.permissions} <= OPEN_APIS


@pytest.mark.parametrize(
    ("listener", "key"),
    [pytest.param(listener, key, id=f"{listener}-{key.name}") for listener, table in ROUTES.items() for key in table],
)
def test_principal_without_acls_changes_and_sees_nothing(node: SecuredNode, listener: str, key: ApiKey) -> None:
    route, generator = ROUTES[listener][key], node.create_generator(key)
    secrets = [*(text.encode() for text in (*TOPICS, *GROUPS, TRANSACTIONAL_ID, RECORD_VALUE)), *node.topic_ids]
    state = node.read_state()
    with node.connect(listener) as client:
        for version in range(route.min_accepted_version, route.max_version + 1):
            messages = [generator.message(REQUESTS[key], version, 0) for _ in range(REQUESTS_PER_VERSION)]
            codes: set[int] = set()
            for message in (*messages, *build_special_requests(key, version, node.topic_ids[0])):
                request = encode_request_header(key, version, 1, "test") + encode_bytes(message, version)
                client.socket.sendall(len(request).to_bytes(4) + request)
                response = client.receive_frame()
                decoded = decode(RESPONSES[key], version, response, len(encode_response_header(key, version, 1)))
                assert not [secret for secret in secrets if secret in response and secret not in request], decoded
                codes.update(iter_error_codes(decoded))
            assert key in OPEN_APIS | FILTER_ONLY_APIS or codes & AUTHORIZATION_ERRORS, version
    assert node.read_state() == state


def iter_error_codes(value: Any) -> Iterator[int]:
    if isinstance(value, list):
        for item in value:
            yield from iter_error_codes(item)
    elif is_dataclass(value):
        for field in fields(value):
            item = getattr(value, field.name)
            yield from (item,) if field.name.endswith("error_code") else iter_error_codes(item)


def build_special_requests(key: ApiKey, version: int, topic_id: bytes) -> Iterator[Any]:
    """Yield what the generator does not: requests without filters, and topics with only a name or only an id."""
    if key is ApiKey.OFFSET_FETCH and version >= 2:
        group = {"group_id": EMPTY_GROUP, "topics": None}
        yield REQUESTS[key](**group) if version < 8 else REQUESTS[key](groups=[OffsetFetchRequestGroup(**group)])
    elif key is ApiKey.METADATA:
        yield REQUESTS[key](topics=None if version else [])
        yield REQUESTS[key](topics=[MetadataRequestTopic(name=name) for name in (TOPICS[0], "new-topic")])
        if version >= 12:
            yield REQUESTS[key](topics=[MetadataRequestTopic(name=None, topic_id=topic_id)])
    elif key is ApiKey.DELETE_TOPICS and version >= 6:
        yield REQUESTS[key](topics=[DeleteTopicState(name=TOPICS[1]), DeleteTopicState(name=None, topic_id=topic_id)])
    elif key is ApiKey.DESCRIBE_LOG_DIRS:
        yield REQUESTS[key](topics=None)
    elif key.name.startswith("LIST_") or key is ApiKey.DESCRIBE_TOPIC_PARTITIONS:
        yield REQUESTS[key]()


def test_revocation_applies_to_open_connections(node: SecuredNode) -> None:
    topic, denied = "revoked", ErrorCode.TOPIC_AUTHORIZATION_FAILED
    node.admin.create_topic(topic)
    acl = {
        "resource_type": ResourceType.TOPIC,
        "resource_name": topic,
        "resource_pattern_type": PatternType.LITERAL,
        "principal": ANONYMOUS_PRINCIPAL,
        "host": node.broker.host,
        "operation": AclOperation.ALL,
        "permission_type": AclPermissionType.ALLOW,
    }
    assert not node.admin.request("create_acls", 3, creations=[acl]).results[0].error_code
    with node.connect() as client, node.connect() as consumer:
        assert client.topic_names() == {topic}
        client.append(topic, batches.from_values("before"))
        topics = [{"topic": topic, "partitions": [fetch_row(0, 1)]}]
        session_id = consumer.request("fetch", 12, **fetch_values(topics, version=12, session_epoch=0)).session_id
        incremental = fetch_values([], version=12, max_wait_ms=LONG_TIMEOUT_MS, session_id=session_id, session_epoch=1)
        consumer.send("fetch", 12, **incremental)
        match_all = {"resource_type_filter": 1, "pattern_type_filter": 1, "operation": 1, "permission_type": 1}
        [deleted] = node.admin.request("delete_acls", 3, filters=[match_all]).filter_results
        assert len(deleted.matching_acls) == 1
        node.admin.append(topic, batches.from_values("after"))
        [partition] = consumer.receive("fetch", 12)[1].responses[0].partitions
        assert (partition.error_code, partition.records) == (denied, b"")
        assert client.topic_names() == set()
        assert client.produce(topic, batches.from_values("denied")).error_code == denied
    assert node.admin.end_offset(topic) == 2
