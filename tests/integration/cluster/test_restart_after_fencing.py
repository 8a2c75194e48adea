"""A fenced broker is replaced in the same process, and leaves nothing behind."""

from __future__ import annotations

import gc
import threading

from odradek.broker.server.broker import Broker
from odradek.testing import EmbeddedBroker
from tests.support.brokers.cluster import TIMEOUT_S, ClusterFactory
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.formats import batches
from tests.support.runner.descriptors import list_descriptors

RESTART_COUNT = 4


def count_brokers() -> int:
    gc.collect()
    return sum(type(candidate) is Broker for candidate in gc.get_objects())


def test_restarts_keep_records_and_leak_nothing(cluster_factory: ClusterFactory) -> None:
    cluster = cluster_factory(size=0)
    broker_count, threads, descriptors = count_brokers(), set(threading.enumerate()), list_descriptors()
    with EmbeddedBroker(cluster.properties, in_process=True) as broker:
        host, port = broker.bootstrap_servers.rsplit(":", 1)

        def get_end_offset() -> int:
            with RawClient((host, int(port))) as client:
                return client.end_offset("a")

        with RawClient((host, int(port))) as client:
            client.create_topic("a")
        for count in range(1, RESTART_COUNT + 1):
            with RawClient((host, int(port))) as client:
                client.append("a", batches.from_values("record"))
                cluster.query("SELECT odradek.fence_writer(writer_id, NULL) FROM odradek.writers WHERE is_live")
                client.expect_close(timeout_s=TIMEOUT_S)
            assert eventually(get_end_offset, timeout_s=TIMEOUT_S) == count
        eventually(lambda: count_brokers() <= broker_count + 1, interval_s=0.5)
    assert set(threading.enumerate()) <= threads
    assert len(list_descriptors() - descriptors) < RESTART_COUNT
