"""Sequence number validation for idempotent producers."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator

import pytest

from tests.integration.conftest import address
from tests.support.brokers.process import BrokerProcess
from tests.support.clients.admin import delete_records
from tests.support.clients.raw_client import RawClient
from tests.support.clients.wire import Struct
from tests.support.formats import batches

OUT_OF_ORDER = 45
RECORDS_PER_BATCH = 5
MAX_SEQUENCE = 2**31 - 1


class IdempotentProducer:
    """A non-transactional producer with explicit sequence numbers."""

    def __init__(self, client: RawClient, topic: str, *, count: int = 1) -> None:
        self.client, self.topic, self.count = client, topic, count
        self.producer_id, self.epoch = client.producer_id(), 0

    def send(self, sequence: int, *, count: int | None = None) -> Struct:
        values = [f"{self.producer_id}-{sequence}-{index}" for index in range(count or self.count)]
        batch = batches.from_values(
            *values,
            producer_id=self.producer_id,
            producer_epoch=self.epoch,
            base_sequence=sequence,
            timestamp=int(time.time() * 1000),  # An old timestamp would expire the producer state.
        )
        return self.client.produce(self.topic, batch)

    def send_all(self, *sequences: int, **options: int) -> list[int]:
        """Send batches, assert that they succeed and return their offsets."""
        responses = [self.send(sequence, **options) for sequence in sequences]
        assert [response.error_code for response in responses] == [0] * len(responses)
        return [response.base_offset for response in responses]


@pytest.fixture
def topic(client: RawClient, make_name: Callable[..., str]) -> Iterator[str]:
    name = make_name()
    client.create_topic(name)
    yield name


@pytest.mark.parametrize("is_killed", [False, True], ids=["without restart", "after a kill"])
def test_last_five_batches_are_deduplicated_and_gaps_rejected(
    broker: BrokerProcess, client: RawClient, topic: str, is_killed: bool, is_reference: bool
) -> None:
    producer = IdempotentProducer(client, topic, count=RECORDS_PER_BATCH)
    offsets = producer.send_all(0, 5, 10, 15, 20, 25)
    assert offsets == [0, 5, 10, 15, 20, 25]
    if is_killed:
        broker.kill()
        broker.start()
    with RawClient(address(broker)) as new_client:
        producer.client = new_client
        new_client.wait_for_topic(topic, 1)
        for sequence in (25,) if is_killed and is_reference else (25, 5):  # Kafka recovers only the last batch.
            assert producer.send_all(sequence) == [sequence], "a duplicate must return its original offset"
        for rejected in (0, 40):  # Too old to deduplicate, and a gap.
            assert producer.send(rejected).error_code == OUT_OF_ORDER
        assert new_client.end_offset(topic) == 30
        assert producer.send_all(30) == [30]


@pytest.mark.parametrize("is_killed", [False, True], ids=["without restart", "after a kill"])
def test_sequence_wraps_around(
    broker: BrokerProcess, client: RawClient, topic: str, is_killed: bool, is_reference: bool
) -> None:
    producer = IdempotentProducer(client, topic)
    assert producer.send_all(MAX_SEQUENCE - 1, count=4) == [0]  # the last sequence wraps around to 1
    assert producer.send_all(2, count=4) == [4]
    if is_killed:
        broker.kill()
        broker.start()
    with RawClient(address(broker)) as new_client:
        producer.client = new_client
        new_client.wait_for_topic(topic, 1)
        if not (is_killed and is_reference):
            assert producer.send_all(MAX_SEQUENCE - 1, count=4) == [0]
        assert producer.send_all(2, count=4) == [4]
        assert producer.send(7).error_code == OUT_OF_ORDER
        assert new_client.end_offset(topic) == 8
        assert producer.send_all(6) == [8]


def test_recreated_topic_has_no_producer_state(client: RawClient, topic: str) -> None:
    producer = IdempotentProducer(client, topic)
    producer.send_all(*range(8))
    client.delete_topic(topic)
    client.create_topic(topic)
    assert producer.send_all(8, 9) == [0, 1]
    assert producer.send_all(8) == [0], "a duplicate must return its original offset"
    assert producer.send(12).error_code == OUT_OF_ORDER
    assert client.end_offset(topic) == 2


def test_unknown_producer_can_start_at_any_sequence(client: RawClient, topic: str) -> None:
    producer = IdempotentProducer(client, topic)
    assert producer.send_all(100, 101) == [0, 1]
    assert delete_records(client, topic, -1).low_watermark == 2
    assert producer.send_all(102) == [2]
    producer.epoch = 1
    assert producer.send(3).error_code == OUT_OF_ORDER, "a new epoch begins at 0"
    assert client.end_offset(topic) == 3
    assert producer.send_all(0) == [3]
