"""Concurrent topic administration never stops a broker, even during failovers.

ADMINISTRATION_SECONDS sets the minimum duration of each phase.
"""

from __future__ import annotations

import itertools
import os
import threading
import time
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.support.brokers.cluster import TIMEOUT_S, ClusterFactory
from tests.support.clients.admin import set_configs
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.formats import batches

PHASE_S = float(os.environ.get("ADMINISTRATION_SECONDS", "0"))
MIN_ROUNDS = 5
STABLE_NODE = 1
"""Receives the admin requests, so that every one of them must succeed."""


def create_and_delete_topic(client: RawClient, number: int) -> None:
    name = f"short-lived-{number}"
    topic = {"name": name, "num_partitions": 60, "replication_factor": 1}
    assert client.request("create_topics", 7, topics=[topic], timeout_ms=30_000).topics[0].error_code == 0
    assert client.request("delete_topics", 6, topics=[{"name": name}], timeout_ms=30_000).responses[0].error_code == 0


def change_retention(client: RawClient, number: int) -> None:
    set_configs(client, "large", retention_ms=str(10**13 + number))


@pytest.mark.timeout(300 + 2 * PHASE_S)
def test_brokers_survive_topic_creation_during_config_changes(cluster_factory: ClusterFactory) -> None:
    cluster = cluster_factory(size=2, start=False)
    cluster.add(environment={"ODRADEK_PURE": "1"}, start=False)  # so that the ownership check sees every class
    cluster.start()
    cluster.create_topic("large", 900)
    with cluster.connect_to_leader("large") as client:
        client.append("large", batches.from_values(b"kept", timestamp=time.time_ns() // 10**6))
    rounds, is_done = Counter[object](), threading.Event()

    def repeat(operation: Callable[[RawClient, int], None]) -> None:
        with cluster.connect(STABLE_NODE, timeout_s=TIMEOUT_S) as client:
            while not is_done.is_set():
                operation(client, rounds[operation])
                rounds[operation] += 1

    def wait_for_rounds() -> None:
        target = rounds + Counter(dict.fromkeys(operations, MIN_ROUNDS))
        eventually(lambda: rounds >= target or any(client.done() for client in clients), timeout_s=2 * TIMEOUT_S)
        for broker in cluster.running.values():
            assert broker.process is not None and broker.process.poll() is None, broker.log_tail()
        assert not [client.result() for client in clients if client.done()]

    def fail_over() -> None:
        node_id = next(victims)
        cluster.kill(node_id)
        eventually(lambda: node_id not in cluster.leaders("large"), timeout_s=TIMEOUT_S)
        cluster.start(node_id)
        wait_for_rounds()

    operations, victims = (create_and_delete_topic, change_retention), itertools.cycle((2, 3))
    with ThreadPoolExecutor() as pool:
        clients = [pool.submit(repeat, operation) for operation in operations]
        try:
            for step in (wait_for_rounds, fail_over):
                deadline = time.monotonic() + PHASE_S
                step()
                while time.monotonic() < deadline:
                    step()
        finally:
            is_done.set()
    for client in clients:
        client.result()
    print("rounds:", *rounds.values())
    with cluster.connect_routing() as client:  # leaders are still moving back to the restarted broker
        assert b"kept" in eventually(lambda: client.fetch("large", 0).records, timeout_s=TIMEOUT_S)
