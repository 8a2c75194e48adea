"""Copying records from one Odradek broker to another."""

import time
from collections.abc import Callable, Iterator

import pytest

from odradek.protocol.messages.alter_mirror import MirrorOperation
from tests.support.brokers.mirrors import MirrorAdmin
from tests.support.brokers.process import BrokerProcess, is_reference_run
from tests.support.clients.admin import delete_records
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.clients.transactional_producer import RawProducer, committed_records, stable_offset, wait_for_markers
from tests.support.formats import batches
from tests.support.harnesses.clocks import now_ms

pytestmark = pytest.mark.skipif(is_reference_run(), reason="Apache Kafka has no mirrors")

StartMirror = Callable[..., MirrorAdmin]


@pytest.fixture(scope="module")
def source_broker(tmp_path_factory: pytest.TempPathFactory) -> Iterator[BrokerProcess]:
    process = BrokerProcess(tmp_path_factory.mktemp("source"))
    process.start()
    yield process
    process.close()


@pytest.fixture
def source(source_broker: BrokerProcess) -> Iterator[RawClient]:
    with source_broker.connect() as connection:
        yield connection


@pytest.fixture
def topic(make_name: Callable[[], str]) -> str:
    return make_name()


@pytest.fixture
def start_mirror(broker: BrokerProcess, source_broker: BrokerProcess, topic: str) -> StartMirror:
    return lambda configs={}: MirrorAdmin(broker.bootstrap, topic).create(source_broker.bootstrap, topic, configs)


def test_batches_and_transactions_are_identical(
    source: RawClient, client: RawClient, topic: str, start_mirror: StartMirror
) -> None:
    source.create_topic(topic, 2)
    for size in [100] * 150 + [900_000] * 6:
        source.append(topic, batches.of_size(size), 1)
    mirror, producer = start_mirror(), RawProducer(source, topic).init()
    for value in ("aborted", "committed"):
        producer.add_partitions(topic, 0)
        offset = producer.send(topic, value)
        mirror.wait_until_copied(topic, offset + 1)
        assert stable_offset(client, topic) == offset
        producer.finish(commit=value == "committed")
        mirror.wait_until_copied(topic, wait_for_markers(source, topic))
    mirror.wait_until_copied(topic, 156, 1)
    for partition in (0, 1):
        assert client.fetch_all(topic, partition) == source.fetch_all(topic, partition)
    assert [record.value for record in committed_records(client, topic)] == [b"committed"]


def test_start_offsets_and_the_log_start_offset(
    source: RawClient, client: RawClient, topic: str, start_mirror: StartMirror
) -> None:
    source.create_topic(topic, 2)
    for partition in (0, 0, 1, 1):
        source.append(topic, batches.from_values("a", "b", "c"), partition)
    delete_records(source, topic, 6, 1)
    mirror = start_mirror({"mirror.start.offset": "4"})
    for partition, start_offset in enumerate((4, 6)):  # within a batch, and the end of an empty log
        mirror.wait_until_copied(topic, 6, partition)
        eventually(lambda: client.start_offset(topic, partition) == start_offset)  # noqa: B023
        source.append(topic, batches.from_values("d"), partition)
        mirror.wait_until_copied(topic, 7, partition)
        assert client.fetch_all(topic, partition, start_offset) == source.fetch_all(topic, partition, start_offset)
    delete_records(source, topic, 7)
    eventually(lambda: client.start_offset(topic) == 7)


def test_pending_scheduled_records_are_copied_but_hidden(
    source: RawClient, client: RawClient, topic: str, start_mirror: StartMirror
) -> None:
    source.create_topic(topic, delivery_mode="scheduled")
    source.append(topic, batches.from_values("later", timestamp=now_ms() + 3_600_000))
    start_mirror().wait_until_copied(topic, 1)
    assert not client.fetch(topic, 0).records


def test_the_rate_is_limited_and_a_pause_keeps_the_lag(
    source: RawClient, topic: str, start_mirror: StartMirror
) -> None:
    source.create_topic(topic)
    for _ in range(200):
        source.append(topic, batches.of_size(1_000))
    started_s, mirror = time.monotonic(), start_mirror({"mirror.max.bytes.per.second": "4000"})
    mirror.wait_for(topic, lambda status: status.end_offset >= 2)
    mirror.alter(MirrorOperation.PAUSE)
    status = mirror.wait_for(topic, state="PAUSED")
    assert status.end_offset <= 1 + 4 * (time.monotonic() - started_s)
    assert status.lag_records == 200 - status.end_offset
    mirror.alter(MirrorOperation.ALTER, configs={"mirror.max.bytes.per.second": "0"})
    assert mirror.wait_for(topic, lambda later: later.lag_ms > status.lag_ms + 300).end_offset == status.end_offset
    mirror.alter(MirrorOperation.RESUME)
    mirror.wait_until_copied(topic, 200)


@pytest.mark.slow
def test_copying_resumes_after_either_broker_is_killed(
    broker: BrokerProcess, source_broker: BrokerProcess, source: RawClient, topic: str, start_mirror: StartMirror
) -> None:
    source.create_topic(topic)
    source.append(topic, batches.from_values("first"))
    mirror = start_mirror()
    mirror.wait_until_copied(topic, 1)
    for victim in (source_broker, broker):
        victim.kill()
        if victim is source_broker:
            mirror.wait_for(topic, lambda status: status.error, lag_records=0, state="MIRRORING")
        victim.start()
        with source_broker.connect() as origin, broker.connect() as copy:
            mirror.wait_until_copied(topic, origin.append(topic, batches.from_values("next")) + 1)
            assert copy.fetch_all(topic) == origin.fetch_all(topic)
