"""The state that ordinary applications accumulate over days and months, created without pauses."""

from __future__ import annotations

import time
from contextlib import closing
from itertools import cycle

import pytest
from confluent_kafka import Producer
from kafka import KafkaProducer

from tests.support.brokers.process import BrokerFactory, BrokerProcess
from tests.support.clients import long_running
from tests.support.clients.metrics_scraper import count_expired_ids
from tests.support.clients.routing_client import RoutingClient
from tests.support.clients.stock.librdkafka import read_to_end
from tests.support.clients.transactional_producer import (
    wait_for_markers,
)
from tests.support.runner.sweeps import sized

pytestmark = pytest.mark.timeout(sized(300, full=1800))

TIMEOUT_S = 60

Nodes = dict[int, BrokerProcess]


@pytest.fixture(scope="module", params=["one-node", pytest.param("three-nodes", marks=pytest.mark.external)])
def nodes(request: pytest.FixtureRequest) -> Nodes:
    """Brokers with the default budgets, by node id. Leaders do not move, so requests need no routing."""
    if request.param == "one-node":
        broker = request.getfixturevalue("module_broker")
        broker.start()
        return {1: broker}
    properties = {
        "transaction.state.log.num.partitions": "50",
        "odradek.cluster.session.timeout.ms": "30000",
        "auto.leader.rebalance.enable": "false",
    }
    return request.getfixturevalue("module_cluster_factory")(properties).brokers


def create_topic(nodes: Nodes, topic: str, **configs: str) -> BrokerProcess:
    """Create a topic with one partition, and return its leader."""
    with RoutingClient((nodes[1].host, nodes[1].port)) as client:
        client.create_topic(topic, **configs)
        return nodes[client.find_leader(topic).node_id]


def test_a_week_of_flink_checkpoints_with_new_transactional_ids(nodes: Nodes) -> None:
    long_running.run_flink_checkpoints(list(nodes.values()), sized(500, full=long_running.CHECKPOINTS_PER_WEEK))


def test_a_day_of_producers_that_write_one_record_each(nodes: Nodes) -> None:
    leader = create_topic(nodes, "events")
    long_running.run_short_lived_producers(leader, "events", sized(2_000, full=long_running.PRODUCERS_PER_DAY))


def test_a_hundred_days_of_hourly_segments(nodes: Nodes) -> None:
    leader = create_topic(nodes, "hourly", **long_running.HOURLY_SEGMENTS)
    long_running.write_hourly_records(leader, "hourly", sized(100, full=long_running.HOURS_PER_HUNDRED_DAYS))


def write_with_librdkafka(bootstrap: str, topic: str, value: bytes, transactional_id: str) -> None:
    producer = Producer({"bootstrap.servers": bootstrap, "transactional.id": transactional_id})
    producer.list_topics(topic, TIMEOUT_S)  # otherwise the client waits for its periodic metadata scan
    producer.init_transactions(TIMEOUT_S)
    producer.begin_transaction()
    producer.produce(topic, value)
    producer.commit_transaction(TIMEOUT_S)


def write_with_kafka_python(bootstrap: str, topic: str, value: bytes, transactional_id: str) -> None:
    with closing(KafkaProducer(bootstrap_servers=bootstrap, transactional_id=transactional_id)) as producer:
        producer.init_transactions()
        producer.begin_transaction()
        producer.send(topic, value).get(TIMEOUT_S)
        producer.commit_transaction()


def test_stock_clients_churn_ids_through_a_small_budget(broker_factory: BrokerFactory) -> None:
    # The budget holds the ids of about 30 tasks. At most 10 tasks start within the minimum idle time.
    task_count, task_interval_s = sized(60, full=300), 0.2
    broker = broker_factory(
        {
            "odradek.state.memory.bytes": "55000",
            "odradek.state.min.idle.ms": "2000",
            "transaction.state.log.num.partitions": "1",
        }
    )
    with broker.connect() as client:
        client.create_topic("tasks")
        values = [b"%d" % index for index in range(task_count)]
        for value, write in zip(values, cycle((write_with_librdkafka, write_with_kafka_python))):
            next_start_s = time.monotonic() + task_interval_s
            write(broker.bootstrap, "tasks", value, f"task-{value.decode()}")
            time.sleep(max(0, next_start_s - time.monotonic()))
        wait_for_markers(client, "tasks")
    for kind in ("transactional ids", "producer ids"):
        assert count_expired_ids(broker, kind) >= task_count // 4
    assert [record.value for record in read_to_end(broker.bootstrap, "tasks")[0]] == values
