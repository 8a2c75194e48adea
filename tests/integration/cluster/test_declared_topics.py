"""Topics that are declared at startup, in cluster mode."""

from __future__ import annotations

from odradek.testing import EmbeddedBroker, Record, Topic
from tests.support.brokers.cluster import ClusterFactory


def test_first_broker_of_a_cluster_creates_usable_topics(cluster_factory: ClusterFactory) -> None:
    cluster = cluster_factory(size=0)
    with EmbeddedBroker(cluster.properties, topics=[Topic("a", 2)], in_process=True) as broker:
        assert broker.produce("a", Record("v", partition=1)) == broker.read("a")
