"""The disk budget: the order in which it frees space, the data that it protects, and moves between directories."""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest
from confluent_kafka import Producer

from tests.support.brokers.cluster import ClusterFactory
from tests.support.brokers.log_dirs import create_in, log_dirs, move, new_directories, wait_until_only_in
from tests.support.brokers.process import BrokerFactory, BrokerProcess
from tests.support.brokers.tiered import tiered_properties
from tests.support.clients import admin
from tests.support.clients.admin import BROKER, SET, incremental_alter_configs, set_configs
from tests.support.clients.offsets import commit
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.clients.wire import Struct
from tests.support.formats import batches
from tests.support.formats.batches import Record

MIB, HOUR_MS = 1 << 20, 3_600_000
BUDGET_BYTES, RECORDS_PER_MIB = 32 * MIB, 4
BUDGET = {"odradek.log.dir.max.bytes": str(BUDGET_BYTES), "offsets.topic.num.partitions": "1"}
JOURNAL_MIB = 1.5
"""Reserved in the budget, although the batches of `write` are too large for the journal."""
INVALID_REQUEST, KAFKA_STORAGE_ERROR = 42, 56


@pytest.fixture
def broker(broker_factory: BrokerFactory) -> BrokerProcess:
    return broker_factory(BUDGET)


@pytest.fixture
def client(broker: BrokerProcess) -> Iterator[RawClient]:
    with broker.connect() as connection:
        yield connection


def build_batch(age_ms: int = 0, key: int = 0) -> bytes:
    timestamp = int(time.time() * 1000) - age_ms
    return batches.build([Record(bytes(MIB // RECORDS_PER_MIB), b"%d" % key, timestamp=timestamp)])


def write(client: RawClient, topic: str, size_mib: int, age_ms: int = 0) -> None:
    """Append records with distinct keys. No append may fail."""
    for key in range(size_mib * RECORDS_PER_MIB):
        client.append(topic, build_batch(age_ms, key))


def write_with_retries(client: RawClient, topic: str, size_mib: int) -> None:
    for _ in range(size_mib * RECORDS_PER_MIB):
        eventually(lambda: client.produce(topic, build_batch()).error_code == 0, timeout_s=60)


def fill(client: RawClient, topic: str, age_ms: int = 0) -> Struct:
    """Append until the broker rejects a batch, and return that response."""

    def try_append() -> Struct | None:
        result = client.produce(topic, build_batch(age_ms))
        return result if result.error_code else None

    results = (try_append() for _ in range(40 * RECORDS_PER_MIB))
    return next(filter(None, results), None) or eventually(try_append)  # a split lets producers exceed the budget


def set_broker_config(client: RawClient, name: str, value: int) -> Struct:
    return incremental_alter_configs(client, "", [(f"odradek.log.dir.{name}", SET, str(value))], resource_type=BROKER)


def measure_allocated_bytes(directory: Path) -> int:
    size_bytes = 0
    for path in (*directory.glob("*/*"), *directory.glob("*.journal")):
        with suppress(FileNotFoundError):
            size_bytes += path.stat().st_blocks * 512
    return size_bytes


def get_retained_mib(client: RawClient, topic: str) -> float:
    return (client.end_offset(topic) - client.start_offset(topic)) / RECORDS_PER_MIB


@pytest.mark.parametrize("preallocate", ["false", "true"])
def test_deletes_the_oldest_records_of_all_topics(broker: BrokerProcess, client: RawClient, preallocate: str) -> None:
    (broker.data_directory / "backup.tar").write_bytes(bytes(BUDGET_BYTES))  # does not count
    for topic in ("quiet", "future", "busy"):
        client.create_topic(topic, preallocate=preallocate)
    write(client, "quiet", 1)
    write(client, "future", 8, age_ms=-HOUR_MS // 2)
    for _ in range(64):
        write(client, "busy", 1)
        assert measure_allocated_bytes(broker.data_directory) <= BUDGET_BYTES
    assert get_retained_mib(client, "quiet") == 0
    assert get_retained_mib(client, "future") < 1
    assert get_retained_mib(client, "busy") > 20


def test_frees_deleted_files_and_expired_records_first(broker: BrokerProcess, client: RawClient) -> None:
    client.create_topic("oldest")
    client.create_topic("deleted", file_delete_delay_ms=str(HOUR_MS))
    client.create_topic("expired", retention_ms="1000")
    client.create_topic("busy")
    write(client, "oldest", 4, age_ms=2 * HOUR_MS)
    write(client, "deleted", 10)
    keep_nothing = [("odradek.deleted.topic.retention.ms", admin.SET, "0")]
    assert not admin.incremental_alter_configs(client, "", keep_nothing, resource_type=admin.BROKER).error_code
    client.delete_topic("deleted")
    write(client, "expired", 10, age_ms=HOUR_MS)
    assert list(broker.data_directory.glob("*-delete"))
    write(client, "busy", 10)
    assert not list(broker.data_directory.glob("*-delete"))
    assert get_retained_mib(client, "expired") == 10
    write(client, "busy", 10)
    assert [get_retained_mib(client, topic) for topic in ("expired", "oldest", "busy")] == [0, 4, 20]


def test_keeps_protected_data(broker: BrokerProcess, client: RawClient) -> None:
    protected = {
        "__internal": {},
        "compacted": {"cleanup_policy": "compact"},
        "windowed": {"cleanup_policy": "compact,delete"},
        "unlimited": {"retention_ms": "-1"},
        "longest": {"retention_ms": str(2**63 - 1)},
        "scheduled": {"delivery_mode": "scheduled"},
        "transactional": {},
    }
    for topic, configs in (protected | {"busy": {}}).items():
        client.create_topic(topic, **configs)
    producer = Producer({"bootstrap.servers": broker.bootstrap, "transactional.id": "id"})
    producer.init_transactions(30)
    producer.begin_transaction()
    producer.produce("transactional", b"open")
    assert producer.flush(30) == 0
    for topic in protected:
        write(client, topic, 2, age_ms=-HOUR_MS // 2 if topic == "scheduled" else HOUR_MS)
    write(client, "busy", 40)
    assert [topic for topic in (*protected, "busy") if client.start_offset(topic)] == ["busy"]
    producer.commit_transaction(30)
    write(client, "busy", 40)
    assert client.start_offset("transactional") > 0


@pytest.mark.parametrize("remedy", ["delete topic", "limit retention", "disable"])
def test_rejects_producers_while_nothing_can_be_deleted(broker: BrokerProcess, client: RawClient, remedy: str) -> None:
    client.create_topic("unlimited", retention_ms="-1")
    client.create_topic("other")
    assert fill(client, "unlimited").error_code == KAFKA_STORAGE_ERROR
    assert 0.9 * BUDGET_BYTES - JOURNAL_MIB * MIB < measure_allocated_bytes(broker.data_directory) <= BUDGET_BYTES
    spare_bytes = BUDGET_BYTES - measure_allocated_bytes(broker.data_directory)
    eventually(lambda: (broker.data_directory / ".lock").stat().st_blocks * 512 < spare_bytes)  # emergency space
    broker.restart()
    with broker.connect() as restarted:
        assert restarted.produce("other", build_batch()).error_code == KAFKA_STORAGE_ERROR
        assert "largest_partition=unlimited-0" in broker.log_text()
        commit(restarted, "group", "unlimited", 1)
        assert batches.parse(restarted.fetch("unlimited", 0).records)[0].base_offset == 0
        if remedy == "delete topic":
            restarted.delete_topic("unlimited")
        elif remedy == "limit retention":
            set_configs(restarted, "unlimited", retention_ms=str(HOUR_MS))
        else:
            assert set_broker_config(restarted, "max.bytes", -1).error_code == 0
        write_with_retries(restarted, "other", 8)


def test_journal_stays_within_the_budget(broker_factory: BrokerFactory) -> None:
    broker = broker_factory(BUDGET | {"message.max.bytes": "65536"})  # the margin for a batch could hide the journal
    batch = batches.build([Record(bytes(60_000))])
    with broker.connect() as client:
        client.create_topic("unlimited", retention_ms="-1")
        while not client.produce("unlimited", batch).error_code:
            assert measure_allocated_bytes(broker.data_directory) <= BUDGET_BYTES
    assert any(broker.data_directory.glob("*.journal"))
    assert measure_allocated_bytes(broker.data_directory) > 0.9 * BUDGET_BYTES


def test_new_budget_removes_a_larger_journal(broker_factory: BrokerFactory) -> None:
    broker = broker_factory()
    with broker.connect() as client:
        client.create_topic("t")
        for _ in range(200):
            client.append("t", batches.build([Record(bytes(100_000))]))
        assert measure_allocated_bytes(broker.data_directory) > BUDGET_BYTES
        assert set_broker_config(client, "max.bytes", BUDGET_BYTES).error_code == 0
        eventually(lambda: measure_allocated_bytes(broker.data_directory) <= BUDGET_BYTES)
        assert client.start_offset("t") == 0


@pytest.mark.parametrize("situation", ["running", "restarted", "budget set later", "split"])
def test_minimum_retention_counts_from_arrival(broker_factory: BrokerFactory, situation: str) -> None:
    """Covers PROD-07."""
    has_budget = situation in ("running", "restarted")
    broker = broker_factory((BUDGET if has_budget else {}) | {"odradek.log.dir.min.retention.ms": str(HOUR_MS)})
    with broker.connect() as client:
        client.create_topic("replayed")
        for number in reversed(range(20 if has_budget else 34)):
            write(client, "replayed", 1, age_ms=(number if situation == "split" else 2) * HOUR_MS)
    os.utime(broker.data_directory / "replayed-0/partition.metadata", (time.time() - 86_400,) * 2)  # an old topic
    if situation == "restarted":
        broker.restart()
    with broker.connect() as client:
        assert set_broker_config(client, "max.bytes", BUDGET_BYTES).error_code == 0
        assert fill(client, "replayed", age_ms=2 * HOUR_MS).error_code == KAFKA_STORAGE_ERROR
        assert client.start_offset("replayed") == 0


def test_deletes_only_records_that_arrived_before_the_minimum_retention(broker_factory: BrokerFactory) -> None:
    broker = broker_factory({"odradek.log.dir.min.retention.ms": str(HOUR_MS)})
    with broker.connect() as client:
        client.create_topic("old")
        client.create_topic("young")
        write(client, "old", 8, age_ms=-HOUR_MS // 2)
    broker.stop()
    for path in (broker.data_directory / "old-0").glob("*.log"):
        os.utime(path, (time.time() - 86_400,) * 2)
    broker.start()
    with broker.connect() as client:
        assert set_broker_config(client, "max.bytes", BUDGET_BYTES).error_code == 0
        assert fill(client, "young").error_code == KAFKA_STORAGE_ERROR
        assert (get_retained_mib(client, "old"), client.start_offset("young")) == (0, 0)


@pytest.mark.parametrize(("topic_count", "dirty_ratio"), [(1, "0.5"), (16, "0.99")])
def test_compacts_before_it_deletes_records(
    broker: BrokerProcess, client: RawClient, topic_count: int, dirty_ratio: str
) -> None:
    """Covers PROD-05."""
    client.create_topic("orders")
    write(client, "orders", 4)
    topics = [f"changelog{number}" for number in range(topic_count)]
    for topic in topics:
        client.create_topic(topic, cleanup_policy="compact", min_cleanable_dirty_ratio=dirty_ratio)
    for topic in 3 * topics:
        write(client, topic, 16 // topic_count)
    assert client.start_offset("orders") == 0


def test_compacts_transactional_records_from_before_a_restart(broker_factory: BrokerFactory) -> None:
    broker = broker_factory({"log.segment.bytes": str(2 * MIB)})
    with broker.connect() as client:
        client.create_topic("orders")
        client.create_topic("changelog", cleanup_policy="compact", min_cleanable_dirty_ratio="1")
        producer = Producer({"bootstrap.servers": broker.bootstrap, "transactional.id": "id"})
        producer.init_transactions(30)
        producer.begin_transaction()
        producer.produce("changelog", b"aborted", b"key")
        assert producer.flush(30) == 0
        producer.abort_transaction(30)
        write(client, "orders", 4)
        for _ in range(8):
            write(client, "changelog", 4)
    broker.properties |= BUDGET
    broker.restart()
    with broker.connect() as client:
        write(client, "orders", 1)
        assert client.start_offset("orders") == 0


def test_deletes_in_time_if_compaction_frees_nothing(broker: BrokerProcess, client: RawClient) -> None:
    client.create_topic("events")
    client.create_topic("changelog", cleanup_policy="compact")
    write(client, "events", 20)
    write(client, "changelog", 16)
    assert 6 < get_retained_mib(client, "events") < 14
    eventually(lambda: measure_allocated_bytes(broker.data_directory) <= BUDGET_BYTES)


def test_compacts_a_log_that_cannot_reach_its_dirty_ratio(client: RawClient) -> None:
    client.create_topic("compacted", cleanup_policy="compact", min_cleanable_dirty_ratio="1")
    write(client, "compacted", 16)
    write_with_retries(client, "compacted", 24)
    assert len({record.key for record in batches.parse_records(client.fetch_all("compacted"))}) == 16 * RECORDS_PER_MIB


def test_back_dated_records_count_from_their_arrival(client: RawClient) -> None:
    client.create_topic("live")
    client.create_topic("replayed")
    write(client, "live", 28)
    write(client, "replayed", 8, age_ms=HOUR_MS)
    assert client.start_offset("replayed") == 0 < client.start_offset("live")


def test_consumers_get_time_to_fetch_before_a_log_is_emptied(client: RawClient) -> None:
    client.create_topic("unlimited", retention_ms="-1")
    client.create_topic("displaced")
    write(client, "unlimited", 27)
    started_s = time.monotonic()
    write(client, "displaced", 1)
    fill(client, "unlimited")
    eventually(lambda: get_retained_mib(client, "displaced") == 0)
    assert time.monotonic() - started_s > 1.9  # a lower bound, which a slow machine cannot break


def test_compacts_large_segments_before_a_new_budget_deletes_records(broker_factory: BrokerFactory) -> None:
    with broker_factory().connect() as client:
        client.create_topic("events")
        client.create_topic("changelog", cleanup_policy="compact")
        write(client, "events", 4, age_ms=HOUR_MS)
        for _ in range(32):
            write(client, "changelog", 1)
        assert set_broker_config(client, "max.bytes", BUDGET_BYTES).error_code == 0
        write(client, "events", 1)
        assert client.start_offset("events") == 0


@pytest.mark.parametrize("change", ["enabled", "lowered", "changed during a split", "restarted during a split"])
def test_splits_large_segments_so_that_each_topic_keeps_its_newest_records(
    broker_factory: BrokerFactory, change: str
) -> None:
    initial = {"odradek.log.dir.max.bytes": str(2000 * MIB if change == "lowered" else -1)}
    broker, topics = (
        broker_factory(initial | {"log.cleaner.io.max.bytes.per.second": str(20 * MIB)}),
        ("first", "second"),
    )
    with broker.connect() as client:
        for topic in topics:
            client.create_topic(topic)
            for age_hours in reversed(range(20)):
                write(client, topic, 1, age_ms=age_hours * HOUR_MS)
        producer = Producer({"bootstrap.servers": broker.bootstrap, "transactional.id": "id"})
        producer.init_transactions(30)
        for topic in topics:  # the first transaction is aborted, and the second stays open
            producer.begin_transaction()
            producer.produce(topic, b"uncommitted")
            assert producer.flush(30) == 0
            if topic == "first":
                producer.abort_transaction(30)
        originals = {topic: client.fetch_all(topic) for topic in topics}
        assert set_broker_config(client, "max.bytes", BUDGET_BYTES).error_code == 0
        eventually(lambda: "splitting a segment" in broker.log_text())
        if change == "changed during a split":
            assert set_broker_config(client, "max.bytes", BUDGET_BYTES + 1).error_code == 0
    if change == "restarted during a split":
        broker.restart()
    eventually(lambda: measure_allocated_bytes(broker.data_directory) <= BUDGET_BYTES, timeout_s=60)
    with broker.connect() as client:
        eventually(lambda: sum(get_retained_mib(client, topic) for topic in topics) < 30)
        for topic in topics:
            kept = client.fetch_all(topic, offset=client.start_offset(topic))
            assert originals[topic].endswith(kept) and 12 * MIB < len(kept) < 16 * MIB
        (aborted,) = client.fetch("first", 20 * RECORDS_PER_MIB, isolation_level=1).aborted_transactions
        assert aborted.first_offset == 20 * RECORDS_PER_MIB


def test_is_dynamic_and_has_a_minimum(broker_factory: BrokerFactory) -> None:
    with broker_factory().connect() as client:
        client.create_topic("idle", segment_bytes=str(2 * MIB))
        write(client, "idle", 40)
        result = set_broker_config(client, "max.bytes", BUDGET_BYTES - 1)
        assert (result.error_code, f"at least {BUDGET_BYTES}" in result.error_message) == (INVALID_REQUEST, True)
        assert set_broker_config(client, "max.bytes", BUDGET_BYTES).error_code == 0
        eventually(lambda: 26 < get_retained_mib(client, "idle") + JOURNAL_MIB < 29)


def test_makes_room_for_a_move(broker_factory: BrokerFactory, tmp_path: Path) -> None:
    source, destination = new_directories(tmp_path, 2)
    with broker_factory(BUDGET | log_dirs(source, destination)).connect() as client:
        create_in(client, "resident", destination, retention_ms="-1")
        create_in(client, "moved", source, retention_ms="-1")
        write(client, "resident", 24)
        write(client, "moved", 20)
        assert move(client, destination, "moved") == KAFKA_STORAGE_ERROR
        set_configs(client, "resident", retention_ms=str(HOUR_MS))
        assert move(client, destination, "moved") == 0
        wait_until_only_in(client, destination, "moved")
        assert measure_allocated_bytes(destination) <= BUDGET_BYTES
        assert get_retained_mib(client, "moved") == 20
        # The copy has the small segments of its source, so it is not deleted as a whole.
        set_configs(client, "moved", retention_ms=str(HOUR_MS))
        write(client, "resident", 14)
        assert 0 < get_retained_mib(client, "moved") < 20


def test_evicts_local_copies_before_deleting_records(broker_factory: BrokerFactory, tmp_path: Path) -> None:
    broker = broker_factory(BUDGET | tiered_properties(tmp_path / "store"))
    with broker.connect() as client:
        client.create_topic("local", retention_ms=str(HOUR_MS))
        client.create_topic("not-uploaded", remote_storage_enable="true", remote_log_copy_disable="true")
        client.create_topic("tiered", remote_storage_enable="true")
        write(client, "local", 4)
        write(client, "not-uploaded", 4)
        for _ in range(6):
            write(client, "tiered", 8)
            offset = client.end_offset("tiered") - 4 * RECORDS_PER_MIB
            eventually(lambda offset=offset: client.list_offset("tiered", -5, version=9).offset >= offset)
        for topic, size_mib in {"local": 4, "not-uploaded": 4, "tiered": 48}.items():
            assert len(batches.parse(client.fetch_all(topic))) == size_mib * RECORDS_PER_MIB
        eventually(lambda: measure_allocated_bytes(broker.data_directory) <= BUDGET_BYTES)


def test_a_cluster_loses_no_records(cluster_factory: ClusterFactory) -> None:
    cluster = cluster_factory(BUDGET | {"odradek.cluster.offload.interval.ms": "600000"}, size=1)
    cluster.create_topic("busy")
    with cluster.connect_to_leader("busy") as client:
        write_with_retries(client, "busy", 48)
        assert client.list_offset("busy", -4, version=8).offset >= 16 * RECORDS_PER_MIB
        assert len(batches.parse(client.fetch_all("busy"))) == 48 * RECORDS_PER_MIB
