"""A log directory move interrupted on one broker implementation is completed by the other."""

from __future__ import annotations

import shutil
import uuid
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.support.brokers.log_dirs import (
    create_in,
    future_dir_names,
    future_log_in,
    move,
    partition_dir_names,
    replica_locations,
    set_move_throttle,
    wait_for_leaders,
    wait_until_only_in,
)
from tests.support.brokers.process import BrokerProcess, BrokerSwitcher, KafkaProcess
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.faults.disk import IdempotentProducer
from tests.support.formats import batches
from tests.support.formats.batches import Record
from tests.support.runner.sweeps import sized

pytestmark = pytest.mark.jvm

MIB = 1 << 20
SIZE_MIB = 8
# Kafka's throttle allows an initial burst of ten seconds' worth of data.
THROTTLE_BYTES_PER_S = MIB // 4
PROPERTIES = {
    "log.segment.bytes": str(MIB),
    "log.retention.ms": "-1",
    "log.initial.task.delay.ms": "0",
    "log.segment.delete.delay.ms": "500",
    "log.cleaner.dedupe.buffer.size": "4194304",
    "broker.session.timeout.ms": "3000",
    "broker.heartbeat.interval.ms": "200",
}
BROKER_TYPES = {"Kafka": KafkaProcess, "Odradek": BrokerProcess}


def connect(broker: BrokerProcess) -> RawClient:
    return RawClient((broker.host, broker.port))


def fill(client: RawClient, topic: str) -> IdempotentProducer:
    """Append 1 MiB batches interleaved with batches from an idempotent producer."""
    producer = IdempotentProducer(client, topic)
    batch = batches.build([Record(b"%04d" % number + bytes(1000)) for number in range(1024)])
    for number in range(SIZE_MIB):
        client.append(topic, batch)
        assert producer.send(client, number * 3, 3)[0] == 0
    return producer


def assert_move_completed(broker: BrokerProcess, data: bytes, producer: IdempotentProducer) -> None:
    """Assert that the data and producer state are intact and only one copy of the log remains."""
    dir_a, dir_b = broker.log_directories
    with connect(broker) as client:
        assert client.fetch_all("t") == data
        last = (SIZE_MIB - 1) * 3
        code, offset = producer.send(client, last, 3)
        assert (code, offset) == (0, SIZE_MIB * (1024 + 3) - 3), "a duplicate must return its original offset"
        assert client.fetch_all("t") == data
        assert list(replica_locations(client, "t")) == [str(dir_b)]
    eventually(lambda: not partition_dir_names(dir_a, "t"), what="the source is deleted")
    assert partition_dir_names(dir_b, "t") == ["t-0"]


def with_broker_pairs(*cases: object) -> list[tuple[object, ...]]:
    """Combine cases with the first and second broker. Without FULL=1, Kafka is always the first."""
    pairs = [("Kafka", "Odradek"), *sized([], full=[("Odradek", "Kafka"), ("Odradek", "Odradek")])]
    return [(*pair, case) for case in cases for pair in pairs]


@pytest.mark.sampled(one_in=2)
@pytest.mark.parametrize(("first", "second", "clean"), with_broker_pairs(True, False))
def test_interrupted_move_completes_after_broker_switch(
    switch_broker: BrokerSwitcher, first: str, second: str, clean: bool
) -> None:
    broker = switch_broker(BROKER_TYPES[first])
    dir_a, dir_b = broker.log_directories
    with connect(broker) as client:
        create_in(client, "t", dir_a)
        producer = fill(client, "t")
        set_move_throttle(client, THROTTLE_BYTES_PER_S)
        assert move(client, dir_b, "t") == 0
        eventually(
            lambda: (future_log := future_log_in(client, dir_b, "t")) and future_log.size > 0, what="the copy has begun"
        )
        client.append("t", batches.from_values("while it moves"))
        data = client.fetch_all("t")
    broker.stop() if clean else broker.kill()
    assert (partition_dir_names(dir_a, "t"), len(future_dir_names(dir_b, "t"))) == (["t-0"], 1)

    broker = switch_broker(BROKER_TYPES[second])
    wait_for_leaders(broker, "t")
    with connect(broker) as client:
        assert client.fetch_all("t") == data
        set_move_throttle(client, None)
        wait_until_only_in(client, dir_b, "t")
    assert_move_completed(broker, data, producer)
    broker.restart()
    wait_for_leaders(broker, "t")
    assert_move_completed(broker, data, producer)


def _crash_between_renames(dir_a: Path, dir_b: Path) -> None:
    """Simulate a crash after the old log was renamed for deletion, but before the future log was renamed."""
    (dir_b / "t-0").rename(dir_b / f"t-0.{uuid.uuid4().hex}-future")


def _crash_before_renames(dir_a: Path, dir_b: Path) -> None:
    """Simulate a crash before either log is renamed: the future log is complete and the metadata is updated."""
    shutil.copytree(dir_b / "t-0", dir_a / "t-0")
    _crash_between_renames(dir_a, dir_b)


@pytest.mark.full
@pytest.mark.parametrize(("first", "second", "state"), with_broker_pairs(_crash_between_renames, _crash_before_renames))
def test_interrupted_future_log_promotion_completes_after_broker_switch(
    switch_broker: BrokerSwitcher, first: str, second: str, state: Callable[[Path, Path], None]
) -> None:
    broker = switch_broker(BROKER_TYPES[first])
    dir_a, dir_b = broker.log_directories
    with connect(broker) as client:
        create_in(client, "t", dir_a)
        producer = fill(client, "t")
        assert move(client, dir_b, "t") == 0
        wait_until_only_in(client, dir_b, "t")
        data = client.fetch_all("t")
    eventually(lambda: not partition_dir_names(dir_a, "t"))
    broker.kill()
    state(dir_a, dir_b)

    broker = switch_broker(BROKER_TYPES[second])
    wait_for_leaders(broker, "t")
    with connect(broker) as client:
        wait_until_only_in(client, dir_b, "t")
    assert_move_completed(broker, data, producer)
