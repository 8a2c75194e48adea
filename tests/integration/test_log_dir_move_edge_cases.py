"""Repeated and concurrent log directory moves, and moves of partitions with special configs."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.integration.conftest import REFERENCE_PROPERTIES, address, check_health
from tests.support.brokers.log_dirs import (
    alter,
    checkpointed_offsets,
    create_in,
    describe,
    log_dirs,
    logs_in,
    move,
    new_directories,
    partition_dir_names,
    replica_locations,
    wait_for_leaders,
    wait_until_only_in,
)
from tests.support.brokers.process import BrokerFactory, BrokerProcess, is_reference_run
from tests.support.clients.offsets import commit, fetch_committed
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.clients.traffic import traffic
from tests.support.faults.disk import IdempotentProducer
from tests.support.formats import batches
from tests.support.formats.batches import Record

PROPERTIES = {
    "log.initial.task.delay.ms": "0",
    "log.retention.ms": "-1",
    "log.segment.delete.delay.ms": "100",
    "log.flush.offset.checkpoint.interval.ms": "500",
    "replica.high.watermark.checkpoint.interval.ms": "500",
    "replica.fetch.backoff.ms": "100",
    "log.cleaner.dedupe.buffer.size": "4194304",
    "offsets.topic.num.partitions": "1",
}
MIB = 1 << 20
OFFSETS = "__consumer_offsets"
START = 1_700_000_000_000


def start_broker(broker_factory: BrokerFactory, *directories: Path) -> BrokerProcess:
    reference = REFERENCE_PROPERTIES if is_reference_run() else {}
    return broker_factory({**PROPERTIES, **reference, **log_dirs(*directories)})


@pytest.mark.sampled(one_in=4)
@pytest.mark.parametrize(
    "configs",
    [
        {"preallocate": "true", "segment_bytes": str(MIB)},
        {"flush_messages": "1"},
        {"segment_bytes": str(MIB)},
        {"message_timestamp_type": "LogAppendTime", "compression_type": "gzip"},
    ],
    ids=["preallocated", "flushed on every append", "many segments", "recompressed"],
)
def test_repeated_moves_under_load(broker_factory: BrokerFactory, tmp_path: Path, configs: dict[str, str]) -> None:
    a, b = new_directories(tmp_path, 2)
    broker = start_broker(broker_factory, a, b)
    with RawClient(address(broker)) as client:
        create_in(client, "t", a, **configs)
        with traffic(broker, "t") as workload:
            for destination in (b, a, b, a, b):
                assert move(client, destination, "t") == 0
                wait_until_only_in(client, destination, "t")
                workload.wait_for_more(100)
        data = client.fetch_all("t")
        eventually(lambda: not partition_dir_names(a, "t"), what="the source log to be deleted")
    broker.restart()
    wait_for_leaders(broker, "t")
    with RawClient(address(broker)) as client:
        assert client.fetch_all("t") == data
    assert partition_dir_names(b, "t") == ["t-0"]
    check_health(broker)


def test_move_preserves_indexes_epochs_and_producer_state(broker_factory: BrokerFactory, tmp_path: Path) -> None:
    a, b = new_directories(tmp_path, 2)
    broker = start_broker(broker_factory, a, b)
    with RawClient(address(broker)) as client:
        create_in(client, "t", a, index_interval_bytes="100", segment_ms="50000")
        producer = IdempotentProducer(client, "t")
        for number in range(10):
            assert producer.send(client, number * 5, 5) == (0, number * 15)
            for late in (1, 2):
                records = [Record(b"plain", timestamp=START + number * 10_000 + late * 100 + at) for at in range(5)]
                client.append("t", batches.build(records))
        for _ in range(2):
            before = {at: client.list_offset("t", at).offset for at in range(START, START + 100_000, 777)}
            epochs = _epoch_end(client)
            destination = b if list(replica_locations(client, "t")) == [str(a)] else a
            assert move(client, destination, "t") == 0
            wait_until_only_in(client, destination, "t")
            assert {at: client.list_offset("t", at).offset for at in before} == before
            assert _epoch_end(client) == epochs
            assert producer.send(client, 45, 5) == (0, 135), "a duplicate batch must be deduplicated"
            assert producer.send(client, 60, 5)[0] == 45, "a sequence gap must be rejected"


def _epoch_end(client: RawClient) -> tuple[int, int, int]:
    row = {"partition": 0, "current_leader_epoch": -1, "leader_epoch": 0}
    response = client.request("offset_for_leader_epoch", 4, replica_id=-1, topics=[{"topic": "t", "partitions": [row]}])
    [[found]] = [topic.partitions for topic in response.topics]
    return found.error_code, found.leader_epoch, found.end_offset


def test_delayed_fetch_completes_after_move(broker_factory: BrokerFactory, tmp_path: Path) -> None:
    a, b = new_directories(tmp_path, 2)
    broker = start_broker(broker_factory, a, b)
    with RawClient(address(broker)) as client, RawClient(address(broker)) as waiting:
        create_in(client, "t", a)
        client.append("t", batches.from_values("first"))
        row = {"partition": 0, "fetch_offset": 1, "partition_max_bytes": MIB}
        waiting.send(
            "fetch",
            11,
            replica_id=-1,
            max_wait_ms=20_000,
            min_bytes=1,
            max_bytes=MIB,
            topics=[{"topic": "t", "partitions": [row]}],
        )
        assert move(client, b, "t") == 0
        wait_until_only_in(client, b, "t")
        client.append("t", batches.from_values("second"))
        _, response = waiting.receive("fetch", 11)
        [[found]] = [topic.partitions for topic in response.responses]
        assert [record.value for record in batches.parse_records(found.records)] == [b"second"]


def test_concurrent_moves(broker_factory: BrokerFactory, tmp_path: Path) -> None:
    a, b, c = new_directories(tmp_path, 3)
    count = 24
    broker = start_broker(broker_factory, a, b, c)
    with RawClient(address(broker)) as client:
        create_in(client, "t", *[a] * count)
        for partition in range(count):
            client.append("t", batches.from_values(*[f"{partition}-{number}" for number in range(100)]), partition)
        assignments = [(b, {"t": range(0, count, 2)}), (c, {"t": range(1, count, 2)})]
        assert set(alter(client, assignments).values()) == {0}

        def all_moves_completed() -> bool:
            listed = {path: logs_in(result) for path, result in describe(client, {"t": range(count)}).items()}
            return not any(log.is_future for logs in listed.values() for log in logs.values()) and {
                path: sorted(partition for _, partition in logs) for path, logs in listed.items()
            } == {str(a): [], str(b): list(range(0, count, 2)), str(c): list(range(1, count, 2))}

        eventually(all_moves_completed, timeout_s=60, what="all moves to complete")
        for partition in range(count):
            stored = batches.parse_records(client.fetch_all("t", partition))
            assert [record.value for record in stored] == [b"%d-%d" % (partition, number) for number in range(100)]
        eventually(lambda: not list(a.glob("t-*")), what="the source logs to be deleted")
        if not is_reference_run():  # Kafka does not rewrite the checkpoints of an empty directory
            eventually(lambda: not any(checkpointed_offsets(a, "t", partition) for partition in range(count)))
    check_health(broker)


def test_offsets_topic_partition_moves(broker_factory: BrokerFactory, tmp_path: Path) -> None:
    a, b = new_directories(tmp_path, 2)
    broker = start_broker(broker_factory, a, b)
    with RawClient(address(broker)) as client:
        create_in(client, "t", a)
        commit(client, "before", "t", 1)
        [source_dir] = replica_locations(client, OFFSETS)
        destination = b if source_dir == str(a) else a
        with traffic(broker, "t", group="active-group") as workload:
            assert move(client, destination, OFFSETS) == 0
            commit(client, "during", "t", 2)
            wait_until_only_in(client, destination, OFFSETS)
            workload.wait_for_more()
            commit(client, "after", "t", 3)
        read = sum(map(len, workload.read.values()))
        reported = {
            group: fetch_committed(client, group, "t")[0] for group in ("before", "during", "after", "active-group")
        }
        assert reported == {"before": 1, "during": 2, "after": 3, "active-group": read}
    broker.kill()
    broker.start()
    wait_for_leaders(broker, OFFSETS)
    with RawClient(address(broker)) as client:
        assert {
            group: eventually(lambda group=group: fetch_committed(client, group, "t"))[0] for group in reported
        } == reported
        assert list(replica_locations(client, OFFSETS)) == [str(destination)]
        eventually(lambda: not partition_dir_names(Path(source_dir), OFFSETS))
