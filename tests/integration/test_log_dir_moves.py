"""Log directory moves under load, DescribeLogDirs and invalid move requests."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.integration.conftest import REFERENCE_PROPERTIES, address, check_health
from tests.support.brokers.log_dirs import (
    INVALID_TOPIC_EXCEPTION,
    LOG_DIR_NOT_FOUND,
    UNKNOWN_TOPIC_OR_PARTITION,
    ReplicaInfo,
    alter,
    checkpointed_offsets,
    create_in,
    describe,
    future_log_in,
    log_dirs,
    logs_in,
    move,
    new_directories,
    partition_dir_names,
    replica_locations,
    set_move_throttle,
    stored_size,
    wait_for_leaders,
    wait_until_only_in,
)
from tests.support.brokers.process import BrokerFactory, BrokerProcess, is_reference_run
from tests.support.clients.admin import delete_records, set_configs
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.clients.traffic import traffic
from tests.support.faults.disk import newest_file
from tests.support.formats import batches
from tests.support.formats.batches import Record

PROPERTIES = {
    "odradek.deleted.topic.retention.ms": "0",
    "log.initial.task.delay.ms": "0",
    "log.retention.check.interval.ms": "200",
    "log.retention.ms": "-1",
    "log.cleaner.backoff.ms": "100",
    "log.cleaner.dedupe.buffer.size": "4194304",
    "log.segment.delete.delay.ms": "500",
    "log.flush.offset.checkpoint.interval.ms": "500",
    "log.flush.start.offset.checkpoint.interval.ms": "500",
    "replica.high.watermark.checkpoint.interval.ms": "500",
    "replica.fetch.backoff.ms": "100",
    "offsets.topic.num.partitions": "1",
}
KIB, MIB = 1 << 10, 1 << 20
PARTITION_MIB = 33
# Kafka allows an initial burst of ten seconds' quota.
SLOW_BYTES_PER_SECOND = MIB // 4
REQUEST_TIMED_OUT = 7
RECOVERY_CHECKPOINT, LOG_START_CHECKPOINT, HIGH_WATERMARK_CHECKPOINT, CLEANER_CHECKPOINT = (
    "recovery-point-offset-checkpoint",
    "log-start-offset-checkpoint",
    "replication-offset-checkpoint",
    "cleaner-offset-checkpoint",
)


def start_broker(broker_factory: BrokerFactory, *directories: Path, is_pure: bool = False) -> BrokerProcess:
    """Start a broker. With pure Python, the ownership check sees every class."""
    reference = REFERENCE_PROPERTIES if is_reference_run() else {}
    environment = {"ODRADEK_PURE": "1"} if is_pure else {}
    return broker_factory({**PROPERTIES, **reference, **log_dirs(*directories)}, environment=environment)


def fill(client: RawClient, topic: str, partition: int, mebibytes: int) -> None:
    """Append batches of about 1 MiB, each with 1024 records."""
    batch = batches.build([Record(b"%04d" % number + bytes(1000)) for number in range(KIB)])
    for _ in range(mebibytes):
        client.append(topic, batch, partition)


def keep_directory_non_empty(client: RawClient, directory: Path) -> None:
    """Add a topic when testing Kafka, which does not rewrite the checkpoints of an empty directory."""
    if is_reference_run():
        create_in(client, "stays", directory)


def wait_for_copy_progress(client: RawClient, directory: Path, topic: str) -> list[int]:
    """Wait until a future log's lag decreases, and return the observed lags."""
    lags: list[int] = []

    def has_decreased() -> bool:
        found = future_log_in(client, directory, topic)
        assert found is not None, "the move completed before its progress could be observed"
        lags.append(found.lag)
        return found.lag < lags[0] - KIB // 2

    eventually(has_decreased, what="the future log's lag to decrease")
    return lags


def test_partition_moves_under_load(broker_factory: BrokerFactory, tmp_path: Path) -> None:
    a, b = new_directories(tmp_path, 2)
    broker = start_broker(broker_factory, a, b)
    with RawClient(address(broker)) as client:
        create_in(client, "t", a, a, a)
        for partition in range(3):
            fill(client, "t", partition, PARTITION_MIB)
        set_move_throttle(client, MIB)
        with traffic(broker, "t", 3) as workload:
            assert move(client, b, "t") == 0
            assert move(client, b, "t") == 0
            eventually(lambda: future_log_in(client, b, "t"))
            assert not replica_locations(client, "t")[str(a)].is_future
            wait_for_copy_progress(client, b, "t")
            workload.wait_for_more()

            assert move(client, a, "t") == 0
            wait_until_only_in(client, a, "t")
            assert partition_dir_names(a, "t") == ["t-0"]
            eventually(lambda: not partition_dir_names(b, "t"), what="the cancelled future log to be deleted")
            workload.wait_for_more()

            assert [move(client, b, "t"), move(client, b, "t")] == [0, 0]
            wait_for_copy_progress(client, b, "t")
            set_move_throttle(client, None)
            wait_until_only_in(client, b, "t")
            assert move(client, b, "t") == 0
            workload.wait_for_more()
            assert replica_locations(client, "t", 1).keys() == replica_locations(client, "t", 2).keys() == {str(a)}
        eventually(lambda: not partition_dir_names(a, "t"), what="the source log to be deleted")
        assert partition_dir_names(b, "t") == ["t-0"]
        eventually(lambda: not checkpointed_offsets(a, "t"), what="the source checkpoint entries to be removed")
        eventually(
            lambda: {RECOVERY_CHECKPOINT, HIGH_WATERMARK_CHECKPOINT} <= checkpointed_offsets(b, "t").keys(),
            what="checkpoint entries in the destination",
        )
        before = [(client.end_offset("t", partition), client.fetch_all("t", partition)) for partition in range(3)]
    broker.restart()
    wait_for_leaders(broker, "t", 3)
    with RawClient(address(broker)) as client:
        for partition, (end, data) in enumerate(before):
            assert client.end_offset("t", partition) == end
            assert client.fetch_all("t", partition) == data
        assert not replica_locations(client, "t")[str(b)].is_future
        assert list(replica_locations(client, "t")) == [str(b)]
        client.append("t", batches.from_values("on B"))
    assert (partition_dir_names(a, "t"), partition_dir_names(b, "t")) == ([], ["t-0"])
    check_health(broker)


COMPACT = {"cleanup_policy": "compact", "min_cleanable_dirty_ratio": "0.01", "segment_ms": "1"}


def _roll(client: RawClient, topic: str, after: int) -> None:
    """Append a record whose timestamp triggers a segment roll."""
    client.append(topic, batches.build([Record(b"roll", b"roll", timestamp=1_700_000_000_000 + after)]))


def test_compaction_continues_after_move(broker_factory: BrokerFactory, tmp_path: Path) -> None:
    a, b = new_directories(tmp_path, 2)
    broker = start_broker(broker_factory, a, b, is_pure=True)
    newest_values: dict[bytes, bytes] = {}

    def write(client: RawClient, round_number: int) -> None:
        for number in range(40):
            key, value = b"key-%d" % (number % 7), b"%d-%d" % (round_number, number)
            timestamp = 1_700_000_000_000 + round_number * 100_000 + number
            client.append("c", batches.build([Record(value, key, timestamp=timestamp)]))
            newest_values[key] = value
        _roll(client, "c", round_number * 100_000 + 90_000)

    with RawClient(address(broker)) as client:
        create_in(client, "c", a, **COMPACT)
        keep_directory_non_empty(client, a)
        write(client, 1)
        cleaned = int(newest_file(a / "c-0", ".log").stem)
        eventually(
            lambda: checkpointed_offsets(a, "c").get(CLEANER_CHECKPOINT, 0) >= cleaned,
            what="compaction in the source directory",
        )
        set_move_throttle(client, 0)
        assert move(client, b, "c") == 0
        assert eventually(lambda: future_log_in(client, b, "c"))
        write(client, 2)
        set_move_throttle(client, None)
        wait_until_only_in(client, b, "c")
        eventually(lambda: not checkpointed_offsets(a, "c"), what="the source checkpoint entries to be removed")
        eventually(
            lambda: checkpointed_offsets(b, "c").get(CLEANER_CHECKPOINT, 0) >= cleaned,
            what="a cleaner checkpoint entry in the destination",
        )
        write(client, 3)
        cleaned = int(newest_file(b / "c-0", ".log").stem)
        eventually(
            lambda: checkpointed_offsets(b, "c").get(CLEANER_CHECKPOINT, 0) >= cleaned,
            what="compaction in the destination directory",
        )
        stored = batches.parse_records(client.fetch_all("c"))
        assert {record.key: record.value for record in stored} == newest_values | {b"roll": b"roll"}
        assert len(stored) < 20, "compaction must remove most records"
    broker.restart()
    wait_for_leaders(broker, "c")
    with RawClient(address(broker)) as client:
        assert batches.parse_records(client.fetch_all("c")) == stored
    eventually(lambda: not partition_dir_names(a, "c"), what="the source log to be deleted")
    assert partition_dir_names(b, "c") == ["c-0"]


def test_retention_and_delete_records_work_during_and_after_move(broker_factory: BrokerFactory, tmp_path: Path) -> None:
    a, b = new_directories(tmp_path, 2)
    broker = start_broker(broker_factory, a, b, is_pure=True)
    with RawClient(address(broker)) as client:
        create_in(client, "r", a, segment_bytes=str(MIB))
        keep_directory_non_empty(client, a)
        fill(client, "r", 0, 12)
        set_move_throttle(client, SLOW_BYTES_PER_SECOND)
        assert move(client, b, "r") == 0
        assert eventually(lambda: future_log_in(client, b, "r")).lag > 0
        # Advance the log start offset past the copied data, into the middle of a batch. Kafka also waits for the future
        # log, so its request may time out.
        start = 10 * KIB + 500
        assert delete_records(client, "r", start, timeout_ms=500).error_code in (0, REQUEST_TIMED_OUT)
        assert client.start_offset("r") == start
        set_move_throttle(client, None)
        wait_until_only_in(client, b, "r")
        assert client.start_offset("r") == start
        eventually(
            lambda: checkpointed_offsets(b, "r").get(LOG_START_CHECKPOINT) == start,
            what="the log start offset to be checkpointed in the destination",
        )
        stored = batches.parse_records(client.fetch_all("r", offset=start))
        assert [record.offset for record in stored if record.offset >= start] == list(range(start, 12 * KIB))
        set_configs(client, "r", retention_bytes=str(MIB))
        fill(client, "r", 0, 3)
        eventually(lambda: client.start_offset("r") > 12 * KIB, what="retention in the destination directory")
        start, end = client.start_offset("r"), client.end_offset("r")
        eventually(
            lambda: not checkpointed_offsets(a, "r") and not partition_dir_names(a, "r"),
            what="the source log and its checkpoint entries to be deleted",
        )
    broker.restart()
    wait_for_leaders(broker, "r")
    with RawClient(address(broker)) as client:
        assert (client.start_offset("r"), client.end_offset("r")) == (start, end)
    assert (partition_dir_names(a, "r"), partition_dir_names(b, "r")) == ([], ["r-0"])


@pytest.mark.parametrize("clean", [True, False], ids=["SIGTERM", "SIGKILL"])
def test_move_resumes_after_restart(broker_factory: BrokerFactory, tmp_path: Path, clean: bool) -> None:
    a, b = new_directories(tmp_path, 2)
    broker = start_broker(broker_factory, a, b)
    with RawClient(address(broker)) as client:
        create_in(client, "t", a)
        fill(client, "t", 0, 8)
        set_move_throttle(client, SLOW_BYTES_PER_SECOND)
        assert move(client, b, "t") == 0
        assert eventually(lambda: future_log_in(client, b, "t")).lag > 0
        data = client.fetch_all("t")
    broker.stop() if clean else broker.kill()
    assert [name.rpartition("-")[2] for name in partition_dir_names(b, "t")] == ["future"]
    broker.start()
    wait_for_leaders(broker, "t")
    with RawClient(address(broker)) as client:
        set_move_throttle(client, None)
        wait_until_only_in(client, b, "t")
        assert client.fetch_all("t") == data
        eventually(lambda: not partition_dir_names(a, "t"))
        assert partition_dir_names(b, "t") == ["t-0"]


def test_move_is_redirected_to_third_directory(broker_factory: BrokerFactory, tmp_path: Path) -> None:
    a, b, c = new_directories(tmp_path, 3)
    broker = start_broker(broker_factory, a, b, c)
    with RawClient(address(broker)) as client:
        create_in(client, "t", a)
        fill(client, "t", 0, 8)
        set_move_throttle(client, SLOW_BYTES_PER_SECOND)
        assert move(client, b, "t") == 0
        assert eventually(lambda: future_log_in(client, b, "t"))
        assert move(client, c, "t") == 0
        assert eventually(lambda: future_log_in(client, c, "t"))
        assert replica_locations(client, "t").keys() == {str(a), str(c)}
        set_move_throttle(client, None)
        wait_until_only_in(client, c, "t")
        eventually(
            lambda: not partition_dir_names(a, "t") and not partition_dir_names(b, "t"),
            what="the source log and the first future log to be deleted",
        )
        assert partition_dir_names(c, "t") == ["t-0"]


def test_topic_is_deleted_during_move(broker_factory: BrokerFactory, tmp_path: Path) -> None:
    a, b = new_directories(tmp_path, 2)
    broker = start_broker(broker_factory, a, b)
    with RawClient(address(broker)) as client:
        create_in(client, "t", a)
        fill(client, "t", 0, 8)
        set_move_throttle(client, SLOW_BYTES_PER_SECOND)
        assert move(client, b, "t") == 0
        assert eventually(lambda: future_log_in(client, b, "t"))
        client.delete_topic("t")
        eventually(
            lambda: not partition_dir_names(a, "t") and not partition_dir_names(b, "t"),
            what="the current and future logs to be deleted",
        )
        assert not replica_locations(client, "t")
        client.create_topic("t")
        assert client.end_offset("t") == 0
        [replica] = replica_locations(client, "t").values()
        assert replica == ReplicaInfo(0, 0, False)
    check_health(broker)


def test_describe_log_dirs(broker_factory: BrokerFactory, tmp_path: Path) -> None:
    a, b, empty = new_directories(tmp_path, 3)
    broker = start_broker(broker_factory, a, b, empty)
    with RawClient(address(broker)) as client:
        create_in(client, "first", a, b)
        create_in(client, "second", b, segment_bytes=str(MIB))
        for number in range(5):
            client.append("first", batches.of_size(1000 + number), number % 2)
        fill(client, "second", 0, 3)
        everything = {
            str(a): {("first", 0): ReplicaInfo(stored_size(a, "first-0"), 0, False)},
            str(b): {
                ("first", 1): ReplicaInfo(stored_size(b, "first-1"), 0, False),
                ("second", 0): ReplicaInfo(stored_size(b, "second-0"), 0, False),
            },
            str(empty): {},
        }
        assert everything[str(a)]["first", 0].size == 1000 + 1002 + 1004
        assert len(list((b / "second-0").glob("*.log"))) > 1

        for version in client.supported_versions("describe_log_dirs", 1, 2, 3, 4):

            def listed(topics, version=version) -> dict[str, dict[tuple[str, int], ReplicaInfo]]:
                response = describe(client, topics, version=version)
                assert all(result.error_code == 0 for result in response.values())
                return {path: logs_in(result) for path, result in response.items()}

            assert listed(None) == everything
            assert listed({"first": [1]}) == {
                str(a): {},
                str(b): {("first", 1): everything[str(b)]["first", 1]},
                str(empty): {},
            }
            for nothing in ({"nowhere": [0]}, {"first": [7]}, {"first": []}, {}):
                assert listed(nothing) == {str(a): {}, str(b): {}, str(empty): {}}, nothing
            if version >= 4:
                assert all(
                    result.total_bytes >= result.usable_bytes > 0
                    for result in describe(client, version=version).values()
                )


LONG_TOPIC_NAME = "n" * 249


def test_invalid_moves_are_rejected(broker_factory: BrokerFactory, tmp_path: Path) -> None:
    a, b = new_directories(tmp_path, 2)
    broker = start_broker(broker_factory, a, b)
    with RawClient(address(broker)) as client:
        create_in(client, "t", a)
        client.append("t", batches.from_values("here"))
        before = replica_locations(client, "t")
        for unknown_dir in (tmp_path / "nowhere", "disk-1", "./disk-1", f"{b}/", ""):
            assert move(client, unknown_dir, "t") == LOG_DIR_NOT_FOUND, unknown_dir
        assert move(client, a, "t") == 0
        assert move(client, b, "unknown") == UNKNOWN_TOPIC_OR_PARTITION
        assert move(client, b, "t", 1) == UNKNOWN_TOPIC_OR_PARTITION
        mixed = alter(client, [(b, {"unknown": [0, 3]}), (a, {"t": [0]}), ("/nowhere", {"t": [1]})], version=1)
        assert mixed == {("unknown", 0): 3, ("unknown", 3): 3, ("t", 0): 0, ("t", 1): 57}
        assert replica_locations(client, "t") == before
        assert partition_dir_names(b, "t") == []

        client.create_topic(LONG_TOPIC_NAME)
        client.append(LONG_TOPIC_NAME, batches.from_values("long"))
        [source_dir] = replica_locations(client, LONG_TOPIC_NAME)
        current_dir, other_dir = (a, b) if source_dir == str(a) else (b, a)
        assert move(client, other_dir, LONG_TOPIC_NAME) == INVALID_TOPIC_EXCEPTION
        assert move(client, current_dir, LONG_TOPIC_NAME) == INVALID_TOPIC_EXCEPTION
        assert list(replica_locations(client, LONG_TOPIC_NAME)) == [source_dir]
        client.append(LONG_TOPIC_NAME, batches.from_values("still"))
        client.delete_topic(LONG_TOPIC_NAME)
        # The directory name may be truncated when it is marked for deletion.
        eventually(lambda: not list(tmp_path.glob("disk-?/nnn*")), what="the partition directory to be deleted")
        client.create_topic(LONG_TOPIC_NAME)
        assert client.append(LONG_TOPIC_NAME, batches.from_values("again")) == 0
    broker.restart()
    wait_for_leaders(broker, LONG_TOPIC_NAME)
    with RawClient(address(broker)) as client:
        assert client.end_offset(LONG_TOPIC_NAME) == 1
        assert len(list(tmp_path.glob("disk-?/nnn*"))) == 1
    check_health(broker)
