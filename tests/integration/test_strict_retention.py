"""Strict retention on a single broker, with tiered storage and in a cluster. No periodic check runs in these tests."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from confluent_kafka import Consumer, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, AlterConfigOpType, ConfigEntry, ConfigResource
from kafka import KafkaAdminClient

from odradek.testing import EmbeddedBroker, EmbeddedCluster, EmbeddedKafka, Record
from tests.support.clients.raw_client import eventually

TIMEOUT_S = 60
HOUR_MS = 3_600_000
DAY_MS = 24 * HOUR_MS
MIB = 1 << 20
TIERED = {"remote.storage.enable": True}
CONFIG = {"odradek.log.retention.strict": True, "log.initial.task.delay.ms": DAY_MS, "log.segment.delete.delay.ms": 0}


@pytest.fixture(scope="module", params=["broker", pytest.param("cluster", marks=pytest.mark.external)])
def embedded(request: pytest.FixtureRequest) -> Iterator[EmbeddedKafka]:
    if request.param == "broker":
        instance = EmbeddedBroker({**CONFIG, "remote.log.manager.task.interval.ms": DAY_MS}, tiered=True)
    else:
        instance = EmbeddedCluster(CONFIG, size=2, postgres_url=request.getfixturevalue("postgres").url())
    with instance:
        yield instance
        assert " ERROR " not in instance.log_text and "cannot be met" not in instance.log_text


def write(embedded: EmbeddedKafka, topic: str) -> int:
    """Append a record with a new key and the broker's time, and return that time."""
    now_ms = embedded.now_ms
    embedded.produce(topic, Record(b"v", key=str(now_ms), timestamp_ms=now_ms))
    return now_ms


def count_records(embedded: EmbeddedKafka, topic: str) -> int:
    with closing(Consumer({"bootstrap.servers": embedded.bootstrap_servers, "group.id": topic})) as consumer:
        start, end = consumer.get_watermark_offsets(TopicPartition(topic, 0), TIMEOUT_S)
    return end - start


def reopen(embedded: EmbeddedKafka, topic: str) -> None:
    embedded.move_leader(topic) if isinstance(embedded, EmbeddedCluster) else embedded.restart()


def measure_local_log(embedded: EmbeddedBroker, topic: str) -> int:
    try:
        return sum(path.stat().st_size for path in Path(embedded.data_dir, f"{topic}-0").glob("*.log*"))
    except FileNotFoundError:
        return measure_local_log(embedded, topic)


@pytest.mark.parametrize(
    ("retention_ms", "config"),
    [
        pytest.param(5_000, {}, id="five seconds"),
        pytest.param(HOUR_MS, {}, id="an hour"),
        pytest.param(DAY_MS, {}, id="a day"),
        pytest.param(DAY_MS, {"cleanup.policy": "compact,delete"}, id="compacted"),
        pytest.param(DAY_MS, {**TIERED, "local.retention.ms": 1}, id="remote"),
        pytest.param(DAY_MS, {**TIERED, "remote.log.copy.disable": True}, id="not uploaded"),
    ],
)
def test_time_limit(embedded: EmbeddedKafka, unique: str, retention_ms: int, config: dict):
    embedded.create_topic(unique, config={"retention.ms": retention_ms, "segment.ms": DAY_MS, **config})
    written = []
    for step in range(20):
        written.append(write(embedded, unique))
        if step == 8 and ("local.retention.ms" in config or isinstance(embedded, EmbeddedCluster)):
            reopen(embedded, unique)
        if step == 9 and "cleanup.policy" in config:
            embedded.run_compaction(unique)
        step_ms = retention_ms * 0.09
        overdue_ms = embedded.now_ms + step_ms - 1.1 * retention_ms - 1_000
        embedded.advance_clock(step_ms / 1000)
        kept = [record.timestamp_ms for record in embedded.read(unique)]
        assert all(each > overdue_ms for each in kept)
        assert {each for each in written if each >= embedded.now_ms - retention_ms} <= set(kept)
    embedded.advance_clock(retention_ms / 1000)
    assert count_records(embedded, unique) == 0
    if isinstance(embedded, EmbeddedBroker):
        eventually(lambda: measure_local_log(embedded, unique) == 0)


@pytest.mark.parametrize("config", [{}, TIERED], ids=["local", "tiered"])
def test_size_limit(embedded: EmbeddedKafka, unique: str, config: dict):
    embedded.create_topic(unique, config={"retention.bytes": MIB, "retention.ms": -1, **config})
    producer = Producer({"bootstrap.servers": embedded.bootstrap_servers, "batch.size": 100_000})
    errors = []
    for _ in range(500):
        producer.produce(unique, bytes(10_000), on_delivery=lambda error, _: errors.append(error))
    assert producer.flush(TIMEOUT_S) == 0 and not any(errors)
    eventually(lambda: count_records(embedded, unique) * 10_000 <= 1.1 * MIB + 100_000)
    assert count_records(embedded, unique) * 10_100 >= MIB
    if isinstance(embedded, EmbeddedBroker):
        eventually(lambda: measure_local_log(embedded, unique) <= 1.1 * MIB + 100_000)


def test_idle_partition_expires_on_the_real_clock_after_a_dynamic_change(embedded: EmbeddedKafka, unique: str):
    embedded.create_topic(unique, config={"retention.ms": 1, "retention.strict": False})
    write(embedded, unique)
    embedded.advance_clock(60)
    assert count_records(embedded, unique) == 1
    change = ConfigEntry("retention.strict", None, incremental_operation=AlterConfigOpType.DELETE)
    admin = AdminClient({"bootstrap.servers": embedded.bootstrap_servers})
    [future] = admin.incremental_alter_configs([ConfigResource("topic", unique, incremental_configs=[change])]).values()
    future.result()
    eventually(lambda: count_records(embedded, unique) == 0)
    write(embedded, unique)
    eventually(lambda: count_records(embedded, unique) == 0)


def test_deadlines_survive_a_crash(embedded: EmbeddedKafka, unique: str):
    embedded.create_topic(unique, config={"retention.ms": HOUR_MS})
    for _ in range(2):
        write(embedded, unique)
        embedded.advance_clock(1200)
    if isinstance(embedded, EmbeddedCluster):
        embedded.kill_broker(node_id := embedded.leader(unique))
        embedded.start_broker(node_id)
    else:
        embedded.kill()
        embedded.start()
    embedded.advance_clock(1201)
    assert len(embedded.read(unique)) == 1


def test_deadlines_survive_a_move_between_directories(tmp_path: Path):
    directories = [tmp_path / "a", tmp_path / "b"]
    config = {**CONFIG, "log.dirs": ",".join(map(str, directories)), "log.retention.ms": HOUR_MS, "node.id": 1}
    with EmbeddedBroker(config, topics=["t"], in_process=True) as broker:
        for _ in range(2):
            write(broker, "t")
            broker.advance_clock(1201)
        [destination] = [each for each in directories if not (each / "t-0").exists()]
        with closing(KafkaAdminClient(bootstrap_servers=broker.bootstrap_servers)) as admin:
            admin.alter_replica_log_dirs({("t", 0, 1): str(destination)})
        eventually((destination / "t-0").exists)
        write(broker, "t")
        for expected in (2, 1, 0):
            broker.advance_clock(1201)
            assert len(broker.read("t")) == expected
