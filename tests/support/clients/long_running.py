"""The state that ordinary applications accumulate over days and months, created without pauses."""

from __future__ import annotations

import struct
import time
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import ExitStack

from odradek.broker.coordinator.runtime.internal_topics import partition_for
from odradek.protocol.codec.serde import decode, encode_bytes
from odradek.protocol.errors import ErrorCode
from odradek.protocol.messages.init_producer_id import InitProducerIdRequest, InitProducerIdResponse
from odradek.protocol.messages.produce import ProduceResponse
from odradek.storage.segment.names import TRANSACTION_STATE_TOPIC
from tests.support.brokers.process import BrokerProcess
from tests.support.clients import wire
from tests.support.clients.raw_client import RawClient, eventually, produce_values
from tests.support.clients.transactional_producer import (
    find_transaction_coordinator,
)
from tests.support.formats import batches

HOUR_MS = 3_600_000
TIMEOUT_S = 60
PIPELINE_DEPTH = 20
CHECKPOINTS_PER_WEEK = 7 * 24 * 360
PRODUCERS_PER_DAY = 2 * 24 * 3600
HOURS_PER_HUNDRED_DAYS = 2_400
HOURLY_SEGMENTS = {"segment_ms": str(HOUR_MS), "retention_ms": str(365 * 24 * HOUR_MS)}


def send_pipelined(
    broker: BrokerProcess, api: str, version: int, bodies: Sequence[bytes], connection_count: int = 50
) -> Iterator[bytes]:
    """Send encoded requests of a non-flexible version, and yield the response bodies in the same order."""
    pending: deque[RawClient] = deque()
    with ExitStack() as stack:
        clients = [stack.enter_context(broker.connect()) for _ in range(connection_count)]
        for client in clients:
            client.socket.settimeout(TIMEOUT_S)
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


def run_flink_checkpoints(nodes: Sequence[BrokerProcess], checkpoint_count: int) -> None:
    """Create a transactional id for each checkpoint of four subtasks, as Flink's Kafka sink does."""
    ids = [f"orders-sink-{subtask}-{checkpoint}" for checkpoint in range(checkpoint_count) for subtask in range(4)]
    producer_ids = set()
    for broker in nodes:
        with broker.connect() as client:
            find_transaction_coordinator(client, ids[0])
            eventually(lambda: client.request("list_transactions", 0).error_code == 0, what="loaded coordinator")
            leaders = {row.partition_index: row.leader_id for row in client.topic(TRANSACTION_STATE_TOPIC).partitions}
            own_ids = [key for key in ids if leaders[partition_for(key, len(leaders))] == broker.node_id]
            producer_ids.update(init_producers(broker, own_ids))
            listed = client.request("list_transactions", 0).transaction_states
            assert {row.transactional_id for row in listed} == set(own_ids)
    assert len(producer_ids) == len(ids)


def run_short_lived_producers(leader: BrokerProcess, topic: str, producer_count: int) -> None:
    """Produce records to an empty topic, using a new producer id for each record."""
    now_ms = int(time.time() * 1000)
    records = [
        batches.from_values("event", timestamp=now_ms, producer_id=producer_id, producer_epoch=0, base_sequence=0)
        for producer_id in init_producers(leader, [None] * producer_count)
    ]
    produce(leader, topic, records, connection_count=50)
    with leader.connect() as client:
        assert client.append(topic, records[0]) < producer_count, "the first producer's retry was written again"


def write_hourly_records(leader: BrokerProcess, topic: str, count: int) -> None:
    """Assert that each record gets its own segment in an empty topic with the configs HOURLY_SEGMENTS."""
    interval_ms = HOUR_MS + 1_000
    start_ms = int(time.time() * 1000) - count * interval_ms
    records = [batches.from_values("reading", timestamp=start_ms + index * interval_ms) for index in range(count)]
    produce(leader, topic, records, connection_count=1)
    assert len(list(leader.data_directory.glob(f"{topic}-0/*.log"))) == count
