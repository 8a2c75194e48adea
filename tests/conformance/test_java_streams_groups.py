"""Kafka Streams with group.protocol=streams (KIP-1071) stays exactly-once while instances and brokers are killed."""

from __future__ import annotations

import shutil
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import pytest

from tests.support.brokers.cluster import PRODUCTION_PROPERTIES, Cluster, ClusterFactory
from tests.support.brokers.process import BrokerFactory, BrokerProcess
from tests.support.clients.counting_streams import (
    JOIN_TOPIC_SUFFIXES,
    PARTITIONS,
    TIMEOUT_S,
    Application,
    Query,
    assert_exact,
    feed_joins,
    wait_until_processed,
)
from tests.support.clients.groups import find_coordinator
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.clients.streams_groups import RawStreamsMember, subtopology, topology
from tests.support.clients.tool_host import KafkaTools
from tests.support.formats import batches
from tests.support.runner.sweeps import sized
from tests.support.services.seaweedfs import S3Location

pytestmark = pytest.mark.jvm

NAME = "app"
INSTANCE_COUNT = sized(2, full=3)
ROUNDS = sized(1, full=3)
PROPERTIES = {
    "group.streams.num.standby.replicas": "1",
    "group.streams.initial.rebalance.delay.ms": "500",
    "group.streams.heartbeat.interval.ms": "300",
    "group.streams.min.heartbeat.interval.ms": "300",
    "group.streams.session.timeout.ms": "5000",
    "group.streams.min.session.timeout.ms": "5000",
    # The open transaction of a killed instance blocks the others until it is aborted.
    "transaction.abort.timed.out.transaction.cleanup.interval.ms": "500",
}


class Instances(ExitStack):
    """The instances of the application with joins. The port of each one's query endpoint is its number."""

    def __init__(self, directory: Path, brokers: BrokerProcess | Cluster, *settings: str) -> None:
        super().__init__()
        self._directory = directory
        self._brokers = brokers
        self._settings = ("group.protocol=streams", "joins=true", "transaction.timeout.ms=6000", *settings)
        self._running: dict[int, Application] = {}

    def start(self, number: int) -> None:
        settings = (*self._settings, f"application.server=localhost:{number}")
        application = Application(self._directory / f"instance-{number}", self._brokers, NAME, *settings)
        self._running[number] = self.enter_context(application)

    def kill(self, number: int, *, wipe: bool) -> None:
        self._running.pop(number).kill()
        if wipe:
            shutil.rmtree(self._directory / f"instance-{number}" / "state")

    def wait_for_queries(self, sums: dict[str, str] | None = None) -> None:
        """Wait until all instances agree on the active and standby host of each key, and only those have its sum."""

        def agree() -> bool:
            views = {str(number): application.read_queries() for number, application in self._running.items()}
            assert all(views.values()), views
            for digit, (active, standby, _) in enumerate(next(iter(views.values()))):
                assert active != standby and {active, standby} <= views.keys(), views
                for number, view in views.items():
                    value = sums[str(digit)] if sums else view[digit].value
                    assert view[digit] == Query(active, standby, value if number in (active, standby) else "null"), (
                        views
                    )
            return True

        eventually(agree, timeout_s=TIMEOUT_S, interval_s=0.2, what="consistent interactive queries")


def run_with_kills(
    instances: Instances,
    bootstrap: str,
    connect: Callable[[], RawClient],
    kill_brokers: Callable[[Callable[[], object]], object],
) -> None:
    """Kill instances and brokers under load. `kill_brokers` gets a function that waits for progress."""
    wait_for = partial(wait_until_processed, connect, NAME)
    with instances:
        with feed_joins(bootstrap, NAME) as feeder:

            def wait_for_progress() -> None:
                wait_for(feeder.count + 50)

            for number in range(1, INSTANCE_COUNT + 1):
                instances.start(number)
            for round_number in range(ROUNDS):
                instances.wait_for_queries()
                wait_for_progress()
                victim = round_number % INSTANCE_COUNT + 1
                instances.kill(victim, wipe=round_number % 2 == 0)
                wait_for_progress()
                instances.start(victim)
                kill_brokers(wait_for_progress)
        results = wait_for(feeder.count)
        instances.wait_for_queries(dict(results))
    assert_exact(wait_for(feeder.count), feeder.count)


@pytest.mark.full
@pytest.mark.timeout(300 + 200 * ROUNDS)
def test_joins_are_exact_on_one_node(broker_factory: BrokerFactory, tmp_path: Path) -> None:
    broker = broker_factory(PROPERTIES)
    with broker.connect() as client:
        for suffix in JOIN_TOPIC_SUFFIXES:
            client.create_topic(f"{NAME}-{suffix}", PARTITIONS)

    def kill_broker(wait_for_progress: Callable[[], object]) -> None:
        broker.kill()
        broker.start()
        wait_for_progress()

    run_with_kills(Instances(tmp_path, broker), broker.bootstrap, broker.connect, kill_broker)


@pytest.mark.full
@pytest.mark.timeout(300 + 200 * ROUNDS)
def test_joins_are_exact_on_three_nodes(
    cluster_factory: ClusterFactory, s3_location: S3Location, tmp_path: Path
) -> None:
    cluster = cluster_factory(PRODUCTION_PROPERTIES | PROPERTIES, s3=s3_location)
    for suffix in JOIN_TOPIC_SUFFIXES:
        cluster.create_topic(f"{NAME}-{suffix}", PARTITIONS, replication_factor=3)

    def kill_coordinator(wait_for_progress: Callable[[], object]) -> None:
        with cluster.connect_routing() as client:
            node_id = client.find_coordinator(NAME, 0).node_id
        cluster.kill(node_id, wipe=True)
        wait_for_progress()
        cluster.start(node_id)

    instances = Instances(tmp_path, cluster, "replication.factor=3", "topic.min.insync.replicas=2")
    run_with_kills(
        instances, cluster.bootstrap, cluster.connect_routing, sized(kill_coordinator, full=cluster.kill_each)
    )
    assert all(len(partition.replica_nodes) == 3 for partition in cluster.partitions(f"{NAME}-sums-changelog"))


def test_kafka_streams_groups(tools: KafkaTools, shared_broker: BrokerProcess, unique: str) -> None:
    source, changelog = f"{unique}-in", f"{unique}-store-changelog"

    def run(*arguments: str) -> str:
        if member.epoch > 0:  # all commands together may take longer than its session
            assert member.report_owned().error_code == 0
        return tools.run_unchecked("kafka-streams-groups", *arguments).text

    def rows(*arguments: str) -> list[list[str]]:
        return [line.split()[1:] for line in run(*arguments).splitlines() if line.startswith(unique)]

    def offsets() -> list[tuple[str, ...]]:
        """Return the partition, offset and lag of each row."""
        described = rows("--describe", "--group", unique, "--offsets", "--verbose")
        return sorted((row[1], row[2], row[-1]) for row in described if row[0] == source)

    with shared_broker.connect() as client:
        client.create_topic(source, 2)
        client.append(source, batches.from_values(*"abcde"))
        find_coordinator(client, unique)
        member = RawStreamsMember(client, unique, "member")
        assert member.join(topology(subtopology("0", source, changelogs=[changelog]))).error_code == 0
        eventually(lambda: member.report_owned().error_code == 0 and member.active, interval_s=0.1)
        partitions = [{"partition_index": 0, "committed_offset": 3}]
        sender = {"group_id": unique, "member_id": "member", "generation_id_or_member_epoch": member.epoch}
        client.request("offset_commit", 9, **sender, topics=[{"name": source, "partitions": partitions}])

        assert rows("--list") == [[]]
        assert rows("--list", "--state", "Stable") == [["Stable"]]
        assert rows("--list", "--state", "Empty") == []
        assert [row[-3:] for row in rows("--describe", "--group", unique, "--state")] == [["sticky", "Stable", "1"]]
        members = rows("--describe", "--group", unique, "--members")
        assert members == [["member", "process-member", "raw", "ACTIVE:", "0:[0,1];"]]
        assert offsets() == [("0", "3", "2"), ("1", "-", "0")]

        reset = ("--reset-offsets", "--group", unique, "--input-topic", f"{source}:0", "--to-offset", "1", "--execute")
        delete_offsets = ("--delete-offsets", "--group", unique, "--input-topic", source)
        delete = ("--delete", "--group", unique, "--delete-all-internal-topics")
        assert "inactive" in run(*reset)
        assert "actively subscribed" in run(*delete_offsets)
        assert "could not be deleted" in run(*delete)
        assert offsets()[0] == ("0", "3", "2")

        assert member.leave().error_code == 0
        assert rows(*reset) == [[source, "0", "1"]]
        assert client.request("offset_fetch", 7, group_id=unique).topics[0].partitions[0].committed_offset == 1
        assert "Successful" in run(*delete_offsets)
        assert client.request("offset_fetch", 7, group_id=unique).topics == []
        assert "was successful" in run(*delete)
        assert rows("--list") == []
        eventually(lambda: changelog not in client.topic_names(), what="the deletion of the changelog")
        assert source in client.topic_names()
