"""Every broker shows a partition that its leader cannot open as offline, with the reason."""

from __future__ import annotations

from contextlib import closing

import pytest
from confluent_kafka import Consumer, TopicPartition

from tests.support.brokers.cluster import TIMEOUT_S, ClusterFactory
from tests.support.clients import cli, tool_host
from tests.support.clients.http_client import http_get
from tests.support.clients.raw_client import eventually, produce_values
from tests.support.formats import batches


@pytest.mark.jvm
def test_partition_with_a_lost_wal_object(cluster_factory: ClusterFactory) -> None:
    properties = {
        "odradek.cluster.wal.inline.bytes.per.second": "0",
        "odradek.cluster.offload.interval.ms": "3600000",
        "auto.leader.rebalance.enable": "false",
    }
    cluster = cluster_factory(properties, has_file_store=True)
    cluster.create_topic("a")
    with cluster.connect_to_leader("a") as client:
        client.request("produce", 11, **produce_values("a", {0: batches.from_values("x")}))
    [key] = [key for key in cluster.object_keys() if key.startswith("wal/")]
    path = cluster.store_directory / key
    content = path.read_bytes()
    path.unlink()
    cluster.kill(cluster.leader_of("a"))
    brokers, reason = list(cluster.running.values()), key

    def wait_for_offline_count(count: int) -> None:
        line = f'\nodradek_cluster_offline_partitions{{reason="open_failed"}} {count}'
        eventually(lambda: all(line in http_get(b.http_port, "/metrics").text for b in brokers), timeout_s=TIMEOUT_S)

    wait_for_offline_count(1)
    assert "_offlinepartitionscount 1" in http_get(brokers[0].http_port, "/metrics").text
    for broker in brokers:
        output = cli.run("topics", "--describe", "--unavailable-partitions", bootstrap=broker.bootstrap)
        assert "Leader: none" in output and "\tOffline: " in output and reason in output
        eventually(lambda: reason in http_get(broker.http_port, "/").text, timeout_s=TIMEOUT_S)  # noqa: B023
    assert "(1 without a leader)" in cli.run("cluster", "describe", bootstrap=brokers[0].bootstrap)
    # Kafka's client must skip the tagged field. Consumers use Metadata, and wait for the partition.
    options = "--bootstrap-server", brokers[0].bootstrap, "--describe", "--unavailable-partitions"
    assert "Leader: none" in tool_host.run("kafka-topics", *options)
    consumer = Consumer({"bootstrap.servers": brokers[0].bootstrap, "group.id": "g", "enable.auto.commit": False})
    with closing(consumer):
        consumer.assign([TopicPartition("a", 0, 0)])
        assert consumer.poll(0.5) is None
        path.write_bytes(content)
        assert consumer.poll(TIMEOUT_S).value() == b"x"
    wait_for_offline_count(0)
    for broker in brokers:
        assert broker.stop() == 0
        broker.log_path.unlink()  # the leader has logged errors
