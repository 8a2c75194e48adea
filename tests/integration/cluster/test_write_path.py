"""The write path from a stock producer to a successor's replay, with both inline and object commits."""

from __future__ import annotations

import itertools
import threading
from concurrent.futures import ThreadPoolExecutor

from confluent_kafka import Producer

from tests.support.brokers.cluster import TIMEOUT_S, ClusterFactory
from tests.support.clients.raw_client import eventually


def test_a_rolling_restart_does_not_duplicate_records_without_idempotence(cluster_factory: ClusterFactory) -> None:
    cluster = cluster_factory(
        {"odradek.cluster.wal.inline.bytes.per.second": "50000", "odradek.cluster.offload.bytes": "300000"}, size=2
    )
    cluster.create_topic("t", 4, replication_factor=2)
    producer = Producer({"bootstrap.servers": cluster.bootstrap, "enable.idempotence": False, "acks": 1})
    acknowledged: dict[tuple[int, int], bytes] = {}
    should_stop = threading.Event()

    def on_delivery(error: object, message: object) -> None:
        assert error is None
        acknowledged[message.partition(), message.offset()] = message.value()

    def produce() -> int:
        for count in itertools.count(1):
            producer.produce("t", b"%01000d" % count, partition=count % 4, on_delivery=on_delivery)
            producer.poll(0)
            if should_stop.wait(0.002):
                break
        assert producer.flush(TIMEOUT_S) == 0
        return count

    with ThreadPoolExecutor(1) as executor:
        produced = executor.submit(produce)
        try:
            eventually(lambda: any(key.startswith("wal/") for key in cluster.object_keys()), timeout_s=TIMEOUT_S)
            for node_id in (1, 2):
                cluster.restart(node_id)
        finally:
            should_stop.set()
    assert len(acknowledged) == produced.result()

    cluster.kill(wipe=True)
    cluster.start()
    stored = [((index, r.offset), r.value) for index in range(4) for r in cluster.read_records("t", index)]
    assert stored == sorted(acknowledged.items())
