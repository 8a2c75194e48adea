"""A Kafka Streams application stays exactly-once when it or a broker is killed."""

from __future__ import annotations

import shutil
import signal
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import pytest
from confluent_kafka import Producer

from tests.support.brokers.cluster import PRODUCTION_PROPERTIES, ClusterFactory
from tests.support.brokers.process import BrokerFactory
from tests.support.clients.counting_streams import (
    PARTITIONS,
    TIMEOUT_S,
    Application,
    Results,
    assert_exact,
    count_processed,
    read_results,
    wait_until_processed,
)
from tests.support.clients.feeder import Feeder
from tests.support.clients.raw_client import eventually
from tests.support.clients.tool_host import KafkaTools, ToolHost
from tests.support.clients.transactional_producer import wait_for_markers
from tests.support.formats import batches
from tests.support.services.seaweedfs import S3Location

pytestmark = pytest.mark.jvm

COUNT = 6_000


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Callable[..., Application]]:
    """Return a function that starts the application. All instances share one state directory."""
    with ExitStack() as running:
        yield lambda broker, name, *settings: running.enter_context(Application(tmp_path, broker, name, *settings))


def test_sums_are_exact_after_application_and_broker_kills(
    broker_factory: BrokerFactory,
    start: Callable[..., Application],
    tool_host: ToolHost,
    unique: str,
) -> None:
    broker = broker_factory()
    with broker.connect() as client:
        client.create_topic(f"{unique}-in", PARTITIONS)
        client.create_topic(f"{unique}-out", PARTITIONS)

    def feed(numbers: range) -> None:
        with broker.connect() as client:
            for partition in range(PARTITIONS):
                client.append(f"{unique}-in", batches.from_values(*map(str, numbers[partition::PARTITIONS])), partition)

    def results() -> Results:
        return read_results(broker.connect(), unique)

    def processed_count() -> int:
        return count_processed(results())

    feed(range(COUNT // 2))
    first = start(broker, unique)
    eventually(lambda: processed_count() > COUNT // 6, timeout_s=TIMEOUT_S, interval_s=0.2, what="the first sums")
    first.process.send_signal(signal.SIGKILL)
    second = start(broker, unique)
    feed(range(COUNT // 2, COUNT))
    eventually(
        lambda: processed_count() > COUNT // 2,
        timeout_s=TIMEOUT_S,
        interval_s=0.2,
        what="output from the restarted application",
    )
    broker.kill()
    broker.start()
    eventually(
        lambda: processed_count() >= COUNT, timeout_s=TIMEOUT_S, interval_s=0.2, what="all records to be processed"
    )

    tools = KafkaTools(tool_host, broker.bootstrap)

    def is_stable() -> bool:
        state = tools.run("kafka-consumer-groups", "--describe", "--group", unique, "--state")
        [row] = [line.split() for line in state.splitlines() if line.startswith(unique)]
        assert row[3:] == ["stream", "Stable", "1"]
        return True

    eventually(is_stable, timeout_s=TIMEOUT_S, interval_s=0.2, what="the rebalance after the restart")
    second.process.send_signal(signal.SIGTERM)
    assert second.process.wait(TIMEOUT_S) in (0, 128 + signal.SIGTERM, -signal.SIGTERM), second.text()

    assert_exact(results(), COUNT)
    with broker.connect() as client:
        for topic in (f"{unique}-out", f"{unique}-sums-changelog", f"{unique}-digits-repartition"):
            for partition in range(PARTITIONS):
                wait_for_markers(client, topic, partition)
    changelog = tools.run("kafka-configs", "--topic", f"{unique}-sums-changelog", "--describe")
    assert "cleanup.policy=compact " in changelog
    repartition = tools.run("kafka-configs", "--topic", f"{unique}-digits-repartition", "--describe")
    assert "cleanup.policy=delete " in repartition and "retention.ms=-1 " in repartition


@pytest.mark.full
def test_sums_are_exact_while_cluster_brokers_are_killed(
    cluster_factory: ClusterFactory, s3_location: S3Location, start: Callable[..., Application], tmp_path: Path
) -> None:
    cluster = cluster_factory(PRODUCTION_PROPERTIES, s3=s3_location)
    for topic in ("app-in", "app-out"):
        cluster.create_topic(topic, PARTITIONS, replication_factor=3)
    producer = Producer({"bootstrap.servers": cluster.bootstrap, "enable.idempotence": True, "log_level": 0})
    settings = ("replication.factor=3", "topic.min.insync.replicas=2")

    def feed(number: int) -> None:
        producer.produce("app-in", str(number), partition=number // 10 % PARTITIONS)

    wait_for = partial(wait_until_processed, cluster.connect_routing, "app")
    application = start(cluster, "app", *settings)
    with Feeder(feed) as feeder:
        wait_for(100)
        cluster.kill_each(lambda: wait_for(feeder.count + 100))
        # Without its local state, the application depends on the changelog having survived.
        application.process.terminate()
        application.process.wait(TIMEOUT_S)
        shutil.rmtree(tmp_path / "state")
        start(cluster, "app", *settings)
        wait_for(feeder.count + 100)
    assert producer.flush(TIMEOUT_S) == 0
    assert_exact(wait_for(feeder.count), feeder.count)
    assert all(len(partition.replica_nodes) == 3 for partition in cluster.partitions("app-sums-changelog"))
