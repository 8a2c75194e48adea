"""ShareFetch and ShareAcknowledge match Kafka, for valid and invalid requests."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from tests.support.brokers.pair import BrokerPair
from tests.support.brokers.process import BrokerProcess
from tests.support.clients.admin import delete_records
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.clients.share_queue import (
    ACCEPT,
    GAP,
    REJECT,
    RELEASE,
    RENEW,
    ShareQueue,
    ShareResult,
    ShareSessionClient,
)
from tests.support.clients.transactional_producer import RawProducer, wait_for_markers

pytestmark = pytest.mark.jvm

Script = Callable[[ShareQueue], Iterator[Any]]
SCRIPTS: dict[str, tuple[Script, dict[str, object]]] = {}
RENEWAL = {"is_renew_ack": True, "max_wait_ms": 0, "min_bytes": 0, "max_bytes": 0, "max_records": 0}
INVALID_ACKNOWLEDGEMENTS = [
    [(5, 4, ACCEPT)],
    [(5, 9, ACCEPT), (0, 4, ACCEPT)],
    [(0, 5, ACCEPT), (4, 9, ACCEPT)],
    [(0, 5, ACCEPT), (5, 9, ACCEPT)],
    [(0, 4)],
    [(0, 4, ACCEPT, ACCEPT)],
    [(0, 1, ACCEPT, ACCEPT, ACCEPT)],
    [(0, 4, -1)],
    [(0, 4, 5)],
    [(0, 1, ACCEPT, RENEW)],
    [(-2, 4, ACCEPT)],
    [(0, 4, ACCEPT), (10, 14, ACCEPT)],
    [(5, 14, ACCEPT)],
    [(15, 25, ACCEPT)],
    [(0, 4, REJECT), (20, 20, ACCEPT)],
    [(1000, 2**62, ACCEPT)],
]


def script(**group_configs: object) -> Callable[[Script], None]:
    return lambda function: SCRIPTS.update({function.__name__: (function, group_configs)})


@script()
def sessions(queue: ShareQueue) -> Iterator[Any]:
    for version in (1, 2):
        consumer = queue.consumer(f"v{version}", version)
        for fields in (
            *({"share_session_epoch": epoch} for epoch in (1, -1, -2)),
            *({"member_id": member_id} for member_id in (None, "", "m" * 37)),
            {"group_id": None},
        ):
            yield consumer.poll(**fields), consumer.acknowledge(**fields)
        yield consumer.acknowledge(), consumer.poll((0, 0, ACCEPT))
        yield consumer.poll(), consumer.response.acquisition_lock_timeout_ms
        for epoch in (2, -2):
            yield consumer.poll(share_session_epoch=epoch), consumer.acknowledge(share_session_epoch=epoch)
        yield consumer.acknowledge(), consumer.poll(), consumer.poll(topics=[]), consumer.acknowledge(topics=[])
        consumer.epoch = 0
        yield consumer.poll(), consumer.poll(), consumer.poll(share_session_epoch=-1), consumer.poll()
        consumer.epoch = 0
        yield consumer.poll(), consumer.acknowledge(share_session_epoch=-1), consumer.acknowledge()


@script()
def unknown_partitions(queue: ShareQueue) -> Iterator[Any]:
    for partition in (1, -1):
        consumer = queue.consumer(str(partition))
        consumer.partition = partition
        yield consumer.poll(), consumer.poll(topics=[]), consumer.poll((0, 0, ACCEPT))
        yield consumer.acknowledge((0, 0, ACCEPT)), consumer.acknowledge((1, 0, ACCEPT))
    consumer.topic_id = b"\1" * 16  # Kafka fails a whole ShareFetch with UNKNOWN_SERVER_ERROR for this
    yield consumer.acknowledge((0, 0, ACCEPT)), consumer.acknowledge((1, 0, ACCEPT))
    consumer = queue.consumer()
    consumer.group += "-unknown"
    yield consumer.poll(max_wait_ms=500), consumer.acknowledge((0, 0, ACCEPT))


@script()
def invalid_acknowledgements(queue: ShareQueue) -> Iterator[Any]:
    queue.append(10, 10)
    for_a, for_b = queue.consumer("a"), queue.consumer("b")
    yield for_a.fetch(max_records=10), for_b.fetch()
    for for_a.version in (1, 2):
        for rows in INVALID_ACKNOWLEDGEMENTS:
            yield rows, for_a.acknowledge(*rows), for_a.poll(*rows, max_wait_ms=0)
    yield for_a.acknowledge((2, 9, ACCEPT)), for_a.acknowledge((2, 9, ACCEPT)), for_a.acknowledge((0, 1, GAP))
    yield for_a.acknowledge((0, 9, RELEASE)), for_b.acknowledge((5, 19, ACCEPT)), for_b.acknowledge((20, 20, ACCEPT))


@script()
def acknowledge_types(queue: ShareQueue) -> Iterator[Any]:
    queue.append(5, 5)
    first, second = queue.consumer("a", 1), queue.consumer("b")
    yield first.fetch(), first.received_offsets(), second.poll()
    yield first.acknowledge((0, 4, ACCEPT, RELEASE, REJECT, GAP, RELEASE), (5, 6, RELEASE), (8, 9, REJECT))
    yield second.fetch(), second.received_offsets(), first.acknowledge((1, 1, ACCEPT))
    queue.append(3)
    yield first.fetch((7, 7, ACCEPT)), second.poll((1, 1, ACCEPT), (4, 6, ACCEPT)), first.poll((10, 12, ACCEPT))


@script()
def fetch_limits(queue: ShareQueue) -> Iterator[Any]:
    queue.append(*[10] * 20)
    consumer = queue.consumer()
    for fields in ({"max_records": 1}, {"max_records": 10}, {"max_records": 11}, {"max_bytes": 1}, {"max_bytes": 400}):
        yield consumer.fetch(**fields), consumer.received_offsets()
    for batch_size in (1, 15):
        consumer.fetch(max_records=30, batch_size=batch_size)
        yield [vars(entry) for entry in consumer.response.responses[0].partitions[0].acquired_records]
    yield consumer.fetch(max_records=0), consumer.fetch(max_bytes=0), consumer.poll(min_bytes=100_000, max_records=10)
    for max_records in (1, 4, 7, 25):
        yield consumer.fetch(max_records=max_records, share_acquire_mode=1), consumer.received_offsets()
    yield consumer.acknowledge((177, 177, ACCEPT)), consumer.acknowledge((10, 19, RELEASE))
    yield consumer.fetch(max_records=3, share_acquire_mode=1), consumer.fetch(max_records=1), consumer.fetch()


@script(partition_max_record_locks=100)
def lock_limit(queue: ShareQueue) -> Iterator[Any]:
    queue.append(*[30] * 10)
    first, second = queue.consumer("a"), queue.consumer("b")
    yield first.fetch(), second.poll(), first.acknowledge((1, 118, ACCEPT)), second.poll()
    yield first.acknowledge((119, 119, RELEASE)), second.fetch(), second.poll()
    third = queue.consumer("c")
    third.send_fetch(share_acquire_mode=1)
    yield first.acknowledge((0, 0, ACCEPT)), third.receive()


@script()
def delivery_limit(queue: ShareQueue) -> Iterator[Any]:
    queue.append(8)
    consumer = queue.consumer()
    result = consumer.fetch()
    while result.acquired:
        yield result, consumer.acknowledge(*((first, last, RELEASE) for first, last, _ in result.acquired))
        result = consumer.poll(max_wait_ms=200)


@script()
def closed_sessions(queue: ShareQueue) -> Iterator[Any]:
    queue.append(10)
    first, second, third = queue.consumer("a"), queue.consumer("b"), queue.consumer("c")
    yield first.fetch(), second.poll(), third.poll(), first.acknowledge((0, 1, ACCEPT), share_session_epoch=-1)
    # Kafka releases the records in the background, and does not always wake a waiting fetch afterwards.
    yield eventually(lambda: second.poll().acquired)
    second.client.close()
    yield eventually(lambda: third.poll().acquired)
    third.epoch = 0
    yield third.poll(), third.poll((2, 3, ACCEPT), share_session_epoch=-1)


@script(record_lock_duration_ms=1000, delivery_count_limit=2)
def lock_expiry(queue: ShareQueue) -> Iterator[Any]:
    queue.append(4)
    first, second = queue.consumer("a"), queue.consumer("b")
    yield first.fetch(), first.response.acquisition_lock_timeout_ms, second.fetch(), first.acknowledge((0, 3, ACCEPT))
    yield first.poll(max_wait_ms=1500), second.acknowledge((0, 3, ACCEPT))


@script()
def renewal(queue: ShareQueue) -> Iterator[Any]:
    queue.append(4, 4)
    first, second = queue.consumer("a"), queue.consumer("b")
    yield first.fetch(max_records=4), second.fetch(**RENEWAL), second.fetch((0, 3, RENEW), **RENEWAL)
    for field in ("max_wait_ms", "min_bytes", "max_bytes", "max_records"):
        yield first.fetch((0, 3, RENEW), **RENEWAL | {field: 1})
    yield first.fetch((0, 3, RENEW), **RENEWAL), first.acknowledge((0, 1, ACCEPT, RENEW), is_renew_ack=True)
    yield first.response.acquisition_lock_timeout_ms, first.acknowledge((1, 3, ACCEPT), is_renew_ack=True)


@script(renew_acknowledge_enable="false")
def disabled_renewal(queue: ShareQueue) -> Iterator[Any]:
    queue.append(4)
    consumer = queue.consumer()
    yield consumer.fetch(), consumer.acknowledge((0, 3, RENEW), is_renew_ack=True)
    yield consumer.fetch((0, 1, ACCEPT, RENEW), **RENEWAL), consumer.acknowledge((0, 3, ACCEPT), is_renew_ack=True)


def _fetch_twice(consumer: ShareSessionClient, **fields: int) -> ShareResult:
    """Repeat the fetch if it is empty, as Kafka's is when it finds only aborted or deleted records."""
    result = consumer.fetch(**fields)
    return result if result.acquired else consumer.fetch(**fields)


def _transactions(queue: ShareQueue) -> Iterator[Any]:
    producer, consumer = RawProducer(queue.client, queue.name).init(), queue.consumer()
    for commit in (False, True, False, False, True):
        producer.add_partitions(queue.name, 0)
        producer.send(queue.name, "a", "b")
        queue.append(1)
        producer.finish(commit=commit)
        wait_for_markers(queue.client, queue.name)
    producer.add_partitions(queue.name, 0)
    producer.send(queue.name, "open")
    yield _fetch_twice(consumer, max_records=2), consumer.fetch(), consumer.poll()


SCRIPTS["read_committed"] = _transactions, {"isolation_level": "read_committed"}
SCRIPTS["read_uncommitted"] = _transactions, {}


@script()
def deleted_records(queue: ShareQueue) -> Iterator[Any]:
    queue.append(10, 10, 10)
    consumer = queue.consumer()
    yield consumer.fetch(max_records=10)
    delete_records(queue.client, queue.name, 20)  # within a batch, Kafka would deliver its deleted records too
    yield _fetch_twice(consumer)
    yield consumer.acknowledge((0, 9, RELEASE)), consumer.acknowledge((20, 29, ACCEPT)), consumer.poll()


@script(auto_offset_reset="by_duration:PT1H")
def reset_by_duration(queue: ShareQueue) -> Iterator[Any]:
    queue.append(3)
    queue.append(4, timestamp=int(time.time() * 1000))
    yield queue.consumer().fetch()


@pytest.mark.parametrize("name", SCRIPTS)
def test_responses_match_kafka(pair: BrokerPair, unique: str, name: str) -> None:
    steps, group_configs = SCRIPTS[name]

    def run(broker: BrokerProcess, client: RawClient) -> list[Any]:
        with ShareQueue(broker, unique, **group_configs) as queue:
            return list(steps(queue))

    assert pair.assert_same(run)
