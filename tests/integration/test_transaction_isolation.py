"""read_committed isolation and the format of transaction markers."""

from __future__ import annotations

import random
import struct
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager

import pytest

from tests.integration.conftest import address
from tests.support.brokers.process import BrokerProcess
from tests.support.clients.consumers import ConsumerSpec, RecordingConsumer, StockConsumer
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.clients.stock import PYTHON_CLIENTS
from tests.support.clients.transactional_producer import RawProducer, stable_offset, wait_for_markers
from tests.support.formats import batches
from tests.support.formats.segment_files import stored_batches

PROPERTIES = {"transaction.state.log.num.partitions": "1", "offsets.topic.num.partitions": "1"}
TRANSACTIONS = 30
PAUSE_S = 0.1

ConsumedRecords = list[tuple[int, str]]
"""Offset and value of each record, in the order received."""


@contextmanager
def reading(bootstrap: str, topic: str, group: str) -> Iterator[list[RecordingConsumer]]:
    """Read committed records with librdkafka and aiokafka during the block."""
    with ExitStack() as stack:
        readers = []
        for name in ("librdkafka", "aiokafka"):
            spec = ConsumerSpec(topic, 1, group=f"{group}-{name}", read_committed=True)
            readers.append(StockConsumer(PYTHON_CLIENTS[name], bootstrap, spec))
            stack.callback(readers[-1].stop)
        yield readers


def run_transactions(
    broker: BrokerProcess, topic: str, transactional_id: str, rng: random.Random, committed: ConsumedRecords
) -> None:
    """Run half of the transactions, keeping each open briefly, and record the committed values."""
    with RawClient(address(broker)) as client:
        producer = RawProducer(client, transactional_id).init()
        for number in range(TRANSACTIONS // 2):
            producer.add_partitions(topic, 0)
            values = [f"{transactional_id}-{number}-{index}" for index in range(rng.randint(1, 3))]
            sent = [(producer.send(topic, value), value) for value in values]
            time.sleep(PAUSE_S)
            is_commit = rng.random() < 0.6
            eventually(lambda is_commit=is_commit: producer.end(commit=is_commit) == 0, what="end of the transaction")
            if is_commit:
                committed += sent


def test_consumers_receive_exactly_the_committed_records(
    broker: BrokerProcess, client: RawClient, make_name: Callable[..., str], rng: random.Random
) -> None:
    topic = make_name()
    client.create_topic(topic)
    expected: ConsumedRecords = []

    def wait_for(readers: list[RecordingConsumer]) -> None:
        eventually(
            lambda: all(len(entry.received) >= len(expected) for entry in readers),
            what="all committed records to be consumed",
        )

    with reading(broker.bootstrap, topic, f"{topic}-live") as live:
        threads = [
            threading.Thread(
                target=run_transactions, args=(broker, topic, make_name("txn"), random.Random(rng.random()), expected)
            )
            for _ in range(2)
        ]
        for thread in threads:
            thread.start()
        number = 0
        while any(thread.is_alive() for thread in threads):
            expected.append((client.append(topic, batches.from_values(f"plain-{number}")), f"plain-{number}"))
            number += 1
            time.sleep(PAUSE_S / 4)
        wait_for_markers(client, topic)
        wait_for(live)
    with reading(broker.bootstrap, topic, f"{topic}-later") as late_readers:
        wait_for(late_readers)
    expected.sort()
    for reader in (*live, *late_readers):
        assert [(record.offset, record.value) for record in reader.received] == expected


@pytest.mark.parametrize("version", range(4, 18))
def test_fetch_stops_at_last_stable_offset(client: RawClient, make_name: Callable[..., str], version: int) -> None:
    if not client.supports("fetch", version):
        pytest.skip(f"Fetch v{version} is not supported")
    topic = make_name()
    client.create_topic(topic)
    first, second = (RawProducer(client, make_name("txn")).init() for _ in range(2))

    def fetched(offset: int = 0) -> tuple[int, list[int], list[tuple[int, int]]]:
        row = client.fetch(topic, offset, version=version, isolation=1)
        assert row.error_code == 0
        assert row.high_watermark == client.end_offset(topic)
        found = [batch.base_offset for batch in batches.parse(row.records)]
        return (
            row.last_stable_offset,
            found,
            [(entry.producer_id, entry.first_offset) for entry in row.aborted_transactions],
        )

    # A current timestamp keeps this batch in the same segment as the transactional ones.
    plain = batches.from_values("plain", timestamp=int(time.time() * 1000))
    client.append(topic, plain)
    for producer in (first, second):
        producer.add_partitions(topic, 0)
    first.send(topic, "a")  # at 1
    second.send(topic, "b")  # at 2
    client.append(topic, plain)  # at 3
    assert fetched() == (1, [0], [])
    assert first.end(commit=False) == 0  # the marker is at 4
    eventually(lambda: stable_offset(client, topic) == 2, what="the first transaction to be aborted")
    assert fetched() == (2, [0, 1], [(first.producer_id, 1)])
    assert second.end(commit=False) == 0  # the marker is at 5
    assert wait_for_markers(client, topic) == 6
    assert fetched() == (6, [0, 1, 2, 3, 4, 5], [(first.producer_id, 1), (second.producer_id, 2)])
    assert fetched(5) == (6, [5], [(second.producer_id, 2)])
    first.add_partitions(topic, 0)
    first.sequences[topic, 0] = 1
    first.send(topic, "c")  # at 6
    assert fetched(6) == (6, [], [])
    assert first.end(commit=True) == 0
    assert wait_for_markers(client, topic) == 8
    assert fetched(6) == (8, [6, 7], [])


@pytest.mark.parametrize("version", [3, 5])
def test_marker_is_single_record_control_batch(
    broker: BrokerProcess, client: RawClient, make_name: Callable[..., str], version: int
) -> None:
    topic = make_name()
    client.create_topic(topic)
    producer = RawProducer(client, make_name("txn")).init()
    epochs = []
    for is_commit in (True, False):
        producer.add_partitions(topic, 0)
        producer.send(topic, "x", "y")
        epochs.append(producer.epoch + (version >= 5))  # v5 bumps the epoch with each transaction.
        assert producer.end(commit=is_commit, version=version) == 0
        wait_for_markers(client, topic)
    on_the_wire = batches.parse(client.fetch_all(topic))
    on_disk = stored_batches(broker.data_directory, topic)
    assert [batch.raw for batch in on_the_wire] == [batch.raw for batch in on_disk]
    assert [(batch.base_offset, batch.next_offset) for batch in on_disk] == [(0, 2), (2, 3), (3, 5), (5, 6)]
    [partition] = client.topic("__transaction_state").partitions
    for batch, epoch, kind in zip(on_disk[1::2], epochs, (1, 0), strict=True):
        assert batch.attributes == batches.TRANSACTIONAL | batches.CONTROL
        assert (batch.producer_id, batch.producer_epoch, batch.base_sequence) == (producer.producer_id, epoch, -1)
        assert batch.has_valid_crc
        [record] = batch.records()
        assert record.key == struct.pack(">hh", 0, kind)
        assert record.value == struct.pack(">hi", 0, partition.leader_epoch)
        assert not record.headers
