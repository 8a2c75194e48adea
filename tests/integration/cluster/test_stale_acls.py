"""A secured broker fails closed when it cannot read the current ACLs."""

from __future__ import annotations

from contextlib import ExitStack

import pytest

from odradek.testing import EmbeddedBroker
from tests.support.brokers.cluster import TIMEOUT_S, ClusterFactory
from tests.support.clients.raw_client import ConnectionClosed, RawClient, eventually
from tests.support.faults.proxies import TcpProxy
from tests.support.formats import batches

AUTHORIZER = {
    "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
    "allow.everyone.if.no.acl.found": "true",
}


def connect(broker: EmbeddedBroker) -> RawClient:
    host, port = broker.bootstrap_servers.rsplit(":", 1)
    return RawClient((host, int(port)))


def test_only_a_secured_broker_stops_serving_without_current_metadata(cluster_factory: ClusterFactory) -> None:
    cluster = cluster_factory({"odradek.cluster.metadata.max.staleness.ms": "3000"}, size=0)
    with ExitStack() as stack:
        proxy = stack.enter_context(TcpProxy(cluster.postgres.port))
        url = cluster.properties["odradek.cluster.postgres.url"].replace(
            f":{cluster.postgres.port}/", f":{proxy.port}/"
        )
        properties = cluster.properties | {"odradek.cluster.postgres.url": url}
        unsecured = stack.enter_context(EmbeddedBroker(properties | {"node.id": "1"}, in_process=True))
        with connect(unsecured) as bystander:
            bystander.create_topic("a")
            bystander.append("a", batches.from_values("record"))
            secured = stack.enter_context(EmbeddedBroker(properties | AUTHORIZER | {"node.id": "2"}, in_process=True))
            with connect(secured) as client:
                client.metadata([])
                proxy.reset(refuse=True)
                client.expect_close(timeout_s=TIMEOUT_S)
            with pytest.raises((OSError, ConnectionClosed)), connect(secured) as client:
                client.metadata([])
            assert len(batches.parse(bystander.fetch("a", 0).records)) == 1
        proxy.heal()

        def read_metadata() -> object:
            with connect(secured) as client:
                return client.topic("a")

        eventually(read_metadata, timeout_s=TIMEOUT_S)
