"""A changed password ends its sessions on every broker, but not those between the brokers."""

from __future__ import annotations

import hashlib
from contextlib import ExitStack

import pytest

from odradek.broker.client.peers import PEER_CLIENT_ID_PREFIX
from tests.support.brokers.cluster import ClusterFactory
from tests.support.clients.raw_client import RawClient
from tests.support.clients.sasl import connect

pytestmark = pytest.mark.external

MECHANISM, OTHER_MECHANISM = "SCRAM-SHA-256", "SCRAM-SHA-512"
MODULE = "org.apache.kafka.common.security.scram.ScramLoginModule"
PROPERTIES = {
    "listener.security.protocol.map": "PLAINTEXT:SASL_PLAINTEXT",
    "inter.broker.listener.name": "PLAINTEXT",
    "sasl.enabled.mechanisms": f"{MECHANISM},{OTHER_MECHANISM}",
    "sasl.mechanism.inter.broker.protocol": MECHANISM,
    "listener.name.plaintext.scram-sha-256.sasl.jaas.config": f'{MODULE} required username="admin" password="old";',
    "odradek.add.scram": f"{MECHANISM}=[name=admin,password=old] {MECHANISM}=[name=app,password=old] "
    f"{OTHER_MECHANISM}=[name=app,password=other]",
    "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
    "super.users": "User:admin;User:app",
}


def set_password(client: RawClient, user: str) -> None:
    salted = hashlib.pbkdf2_hmac("sha256", b"new", b"salt", 4096)
    upsertion = {"name": user, "mechanism": 1, "iterations": 4096, "salt": b"salt", "salted_password": salted}
    response = client.request("alter_user_scram_credentials", 0, upsertions=[upsertion], deletions=[])
    assert [result.error_code for result in response.results] == [0]


def test_a_changed_password_closes_its_connections_on_every_broker(cluster_factory: ClusterFactory) -> None:
    brokers = list(cluster_factory(PROPERTIES, size=2, start=False).brokers.values())
    for broker in brokers:
        broker.start()
    with ExitStack() as stack:

        def connect_to_all(user: str, password: str, mechanism: str = MECHANISM, **options: str) -> list[RawClient]:
            addresses = [(broker.host, broker.port) for broker in brokers]
            clients = [stack.enter_context(connect(each, user, password, mechanism, **options)) for each in addresses]
            assert all(client.metadata([]).brokers for client in clients)
            return clients

        as_peer = {"client_id": f"{PEER_CLIENT_ID_PREFIX}1"}
        admins, peers = connect_to_all("admin", "old"), connect_to_all("admin", "old", **as_peer)
        leaked = connect_to_all("app", "old") + connect_to_all("app", "old", **as_peer)
        unaffected = connect_to_all("app", "other", OTHER_MECHANISM)

        set_password(admins[0], "app")
        for client in leaked:
            client.expect_close()
        set_password(admins[1], "admin")
        for client in admins:
            client.expect_close()
        assert all(client.metadata([]).brokers for client in peers + unaffected)
        connect_to_all("app", "new")
