"""The state that ordinary applications accumulate over days and months, created without pauses."""

from __future__ import annotations

import struct
import time
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import closing
from itertools import cycle

import pytest
from confluent_kafka import Producer
from kafka import KafkaProducer

from odradek.broker.coordinator.runtime.internal_topics import partition_for
from odradek.protocol.codec.serde import decode, encode_bytes
from odradek.protocol.errors import ErrorCode
from odradek.protocol.messages.init_producer_id import InitProducerIdRequest, InitProducerIdResponse
from odradek.protocol.messages.produce import ProduceResponse
from odradek.storage.segment.names import TRANSACTION_STATE_TOPIC
from tests.support.brokers.process import BrokerFactory, BrokerProcess
from tests.support.clients import wire
from tests.support.clients.metrics_scraper import count_expired_ids
from tests.support.clients.raw_client import RawClient, connections, eventually, produce_values
from tests.support.clients.routing_client import RoutingClient
from tests.support.clients.stock.librdkafka import read_to_end
from tests.support.clients.transactional_producer import (
    find_transaction_coordinator,
    wait_for_markers,
)
from tests.support.formats import batches
from tests.support.runner.sweeps import sized

pytestmark = pytest.mark.timeout(sized(300, full=1800))

HOUR_MS = 3_600_000
TIMEOUT_S = 60
PIPELINE_DEPTH = 20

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


def send_pipelined(
    broker: BrokerProcess, api: str, version: int, bodies: Sequence[bytes], connection_count: int = 50
) -> Iterator[bytes]:
    """Send encoded requests of a non-flexible version, and yield the response bodies in the same order."""
    pending: deque[RawClient] = deque()
    with connections((broker.host, broker.port), connection_count, timeout_s=TIMEOUT_S) as clients:
        for index, body in enumerate(bodies):
            client = clients[index % connection_count]
            client.socket.sendall(client.frame(api, version, body=body)[1])
            pending.append(client)
            if len(pending) == connection_count * PIPELINE_DEPTH:
                yield pending.popleft().receive_frame()[4:]
        for client in pending:
            yield client.receive_frame()[4:]


def init_producers(broker: BrokerProcess, transactional_ids: Sequence[str | None]) -> list[int]:
    """Return a producer id for each entry. Even a retriable error fails the test."""
    bodies = [
        encode_bytes(InitProducerIdRequest(transactional_id=key, transaction_timeout_ms=60_000), 1)
        for key in transactional_ids
    ]
    responses = [
        decode(InitProducerIdResponse, 1, body) for body in send_pipelined(broker, "init_producer_id", 1, bodies)
    ]
    assert {response.error_code for response in responses} == {ErrorCode.NONE}
    return [response.producer_id for response in responses]


def produce(broker: BrokerProcess, topic: str, records: Sequence[bytes], connection_count: int) -> None:
    """Write each batch with its own request to an empty partition."""
    prefix = wire.encode_struct(wire.request_schema("produce", 3), produce_values(topic, {0: b""}))[:-4]
    bodies = [prefix + struct.pack(">i", len(batch)) + batch for batch in records]
    for body in send_pipelined(broker, "produce", 3, bodies, connection_count):
        assert decode(ProduceResponse, 3, body).responses[0].partition_responses[0].error_code == ErrorCode.NONE
    with broker.connect() as client:
        assert client.end_offset(topic) == len(records)


def create_topic(nodes: Nodes, topic: str, **configs: str) -> BrokerProcess:
    """Create a topic with one partition, and return its leader."""
    with RoutingClient((nodes[1].host, nodes[1].port)) as client:
        client.create_topic(topic, **configs)
        return nodes[client.find_leader(topic).node_id]


def test_a_week_of_flink_checkpoints_with_new_transactional_ids(nodes: Nodes) -> None:
    checkpoint_count = sized(500, full=7 * 24 * 360)  # one every 10 seconds
    ids = [f"orders-sink-{subtask}-{checkpoint}" for checkpoint in range(checkpoint_count) for subtask in range(4)]
    producer_ids = set()
    for node_id, broker in nodes.items():
        with broker.connect() as client:
            find_transaction_coordinator(client, ids[0])
            eventually(lambda: client.request("list_transactions", 0).error_code == 0, what="loaded coordinator")
            leaders = {row.partition_index: row.leader_id for row in client.topic(TRANSACTION_STATE_TOPIC).partitions}
            own_ids = [key for key in ids if leaders[partition_for(key, len(leaders))] == node_id]
            producer_ids.update(init_producers(broker, own_ids))
            listed = client.request("list_transactions", 0).transaction_states
            assert {row.transactional_id for row in listed} == set(own_ids)
    assert len(producer_ids) == len(ids)


def test_a_day_of_producers_that_write_one_record_each(nodes: Nodes) -> None:
    producer_count = sized(2_000, full=2 * 24 * 3600)
    leader, now_ms = create_topic(nodes, "events"), int(time.time() * 1000)
    records = [
        batches.from_values("event", timestamp=now_ms, producer_id=producer_id, producer_epoch=0, base_sequence=0)
        for producer_id in init_producers(leader, [None] * producer_count)
    ]
    produce(leader, "events", records, connection_count=50)
    with leader.connect() as client:
        assert client.append("events", records[0]) < producer_count, "the first producer's retry was written again"


def test_a_hundred_days_of_hourly_segments(nodes: Nodes) -> None:
    count, interval_ms = sized(100, full=2_400), HOUR_MS + 1_000
    leader = create_topic(nodes, "hourly", segment_ms=str(HOUR_MS), retention_ms=str(365 * 24 * HOUR_MS))
    start_ms = int(time.time() * 1000) - count * interval_ms
    records = [batches.from_values("reading", timestamp=start_ms + index * interval_ms) for index in range(count)]
    produce(leader, "hourly", records, connection_count=1)
    assert len(list(leader.data_directory.glob("hourly-0/*.log"))) == count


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
