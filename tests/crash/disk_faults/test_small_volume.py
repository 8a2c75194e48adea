"""The disk budget and strict retention keep a small volume from filling, with default segment sizes and delays."""

from __future__ import annotations

import math
import shutil
import threading
from collections import Counter, defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from confluent_kafka import Consumer, KafkaError, Message, Producer, TopicPartition

from tests.support.brokers.log_dirs import (
    KAFKA_STORAGE_ERROR,
    create_in,
    future_log_in,
    log_dirs,
    move,
    set_move_throttle,
    wait_for_leaders,
    wait_until_only_in,
)
from tests.support.brokers.process import BrokerFactory, BrokerProcess, BrokerStartupError, KafkaProcess
from tests.support.clients.admin import BROKER, SET, incremental_alter_configs
from tests.support.clients.offsets import commit, fetch_committed
from tests.support.clients.raw_client import eventually
from tests.support.faults.mounts import MIB, LoopDisk, mounted
from tests.support.formats import batches
from tests.support.runner.sweeps import sized

VOLUME_MIB, INODES = 256, 16_384
RECORDS_PER_MIB = 32
KEY_COUNT = 4 * RECORDS_PER_MIB
IDLE_COUNT = 3 * RECORDS_PER_MIB
"""Too much for the budget to spare."""
MAX_PERCENT = "odradek.log.dir.max.percent"
DEFAULT_DELAYS = {"log.initial.task.delay.ms": "30000"}
TIMEOUT_S = 120


def build_value(number: int) -> bytes:
    return number.to_bytes(8) * (MIB // RECORDS_PER_MIB // 8)


def build_key(number: int) -> bytes:
    """The first keys are never overwritten, so that a compacted log needs its oldest segment."""
    return b"%d" % (number if number < KEY_COUNT else KEY_COUNT + number % KEY_COUNT)


class Writer:
    """An idempotent producer that numbers the records of each partition, so that each number must equal its offset."""

    def __init__(self, broker: BrokerProcess) -> None:
        self.counts: Counter[tuple[str, int]] = Counter()
        self._errors: list[KafkaError] = []
        config = {"enable.idempotence": True, "reconnect.backoff.max.ms": 200, "log_level": 2}
        self._producer = Producer({"bootstrap.servers": broker.bootstrap, "on_delivery": self._on_delivery, **config})

    def _on_delivery(self, error: KafkaError | None, message: Message) -> None:
        if error is not None:
            self._errors.append(error)

    def write(self, topic: str, partition: int = 0, count: int = RECORDS_PER_MIB) -> None:
        for number in range(self.counts[topic, partition], self.counts[topic, partition] + count):
            self._producer.produce(topic, build_value(number), build_key(number), partition)
        self.counts[topic, partition] += count
        while len(self._producer) > 16 * RECORDS_PER_MIB:
            assert self._producer.poll(TIMEOUT_S)

    def flush(self) -> None:
        assert (self._producer.flush(TIMEOUT_S), self._errors) == (0, [])


def read_offsets(broker: BrokerProcess, writer: Writer) -> dict[tuple[str, int], list[int]]:
    """Return the offsets of all readable records, after checking their content and the end of each log."""
    config = {"group.id": "reader", "enable.auto.commit": False, "enable.partition.eof": True, "check.crcs": True}
    config |= {"auto.offset.reset": "earliest", "fetch.queue.backoff.ms": 10, "log_level": 2}
    offsets, end_offsets = defaultdict(list), {}
    with Consumer({"bootstrap.servers": broker.bootstrap, **config}) as consumer:
        consumer.assign([TopicPartition(*partition, 0) for partition in writer.counts])
        while len(end_offsets) < len(writer.counts):
            message = consumer.poll(TIMEOUT_S)
            partition, offset = (message.topic(), message.partition()), message.offset()
            if message.error():
                assert message.error().code() == KafkaError._PARTITION_EOF
                end_offsets[partition] = offset
            else:
                assert (message.key(), message.value()) == (build_key(offset), build_value(offset)), partition
                offsets[partition].append(offset)
    assert end_offsets == writer.counts
    return offsets


@contextmanager
def never_full(broker: BrokerProcess, *volumes: LoopDisk) -> Iterator[None]:
    """Sample the free space during the block. The log shows the rejections that a producer's retries would hide."""
    samples, is_done = [], threading.Event()

    def sample() -> None:
        while not is_done.wait(0.005):
            samples.extend(volume.free_bytes() for volume in volumes)

    thread = threading.Thread(target=sample)
    thread.start()
    try:
        yield
    finally:
        is_done.set()
        thread.join()
    assert min(samples) > 4 * MIB
    lines = broker.log_text(all_runs=True).splitlines()
    assert not [line for line in lines if "rejecting produce" in line or "log directory full" in line]


@pytest.fixture
def volume(tmp_path: Path) -> Iterator[LoopDisk]:
    with mounted(tmp_path / "volume", size_bytes=VOLUME_MIB * MIB, inodes=INODES) as disk:
        yield disk


@pytest.fixture
def second_volume(tmp_path: Path) -> Iterator[LoopDisk]:
    with mounted(tmp_path / "second", size_bytes=VOLUME_MIB * MIB, inodes=INODES) as disk:
        yield disk


def check_logs(broker: BrokerProcess, writer: Writer) -> None:
    offsets = read_offsets(broker, writer)
    for (topic, index), count in writer.counts.items():
        found = offsets[topic, index]
        if topic == "compacted":
            assert set(found) >= {*range(KEY_COUNT), *range(count - KEY_COUNT, count)}
        else:
            assert found == list(range(0 if topic == "unlimited" else count - len(found), count)), (topic, index)
    assert all(offsets["busy", index] for index in range(4))
    assert offsets["idle", 0] == [IDLE_COUNT]
    assert sum(map(len, offsets.values())) > VOLUME_MIB * RECORDS_PER_MIB, "half of both volumes holds records"
    with broker.connect() as client:
        assert fetch_committed(client, "group", "unlimited")[0] == 7


@pytest.mark.full
@pytest.mark.jvm
@pytest.mark.timeout(1200)
def test_the_budget_holds_across_kills_and_moves(
    volume: LoopDisk, second_volume: LoopDisk, broker_factory: BrokerFactory, tmp_path: Path
) -> None:
    """The first volume receives three times its size, or ten times with FULL=1."""
    first, second = volume.path / "logs", second_volume.path / "logs"
    broker = broker_factory(log_dirs(first, second) | DEFAULT_DELAYS | {MAX_PERCENT: "90"})
    with broker.connect() as client:
        create_in(client, "busy", first, first, first, second)
        create_in(client, "quiet", *[first] * 8)
        create_in(client, "compacted", first, first, cleanup_policy="compact")
        create_in(client, "idle", first)
        create_in(client, "unlimited", first, retention_ms="-1")
        commit(client, "group", "unlimited", 7)
    writer = Writer(broker)

    def write_a_quarter() -> None:
        for number in range(VOLUME_MIB * sized(3, full=10) // 4 // 10):  # averages 10 MiB to the first volume
            for index, size_mib in enumerate((2, 6, 3, 2)):
                writer.write("busy", index, size_mib * RECORDS_PER_MIB)
            writer.write("compacted", number % 2)
            writer.write("quiet", number % 8, count=1)
            writer.write("unlimited", count=1)

    with never_full(broker, volume, second_volume):
        writer.write("unlimited", count=7)  # recovery moves a committed offset back to the log end
        writer.flush()
        writer.write("idle", count=IDLE_COUNT)
        for _ in range(2):
            write_a_quarter()
            broker.kill()  # with requests in flight
            broker.start()
        with broker.connect() as client:
            set_move_throttle(client, MIB)
            assert [move(client, second, topic) for topic in ("busy", "compacted")] == [0, 0]
            eventually(lambda: future_log_in(client, second, "busy").size)
        broker.kill()
        broker.start()
        with broker.connect() as client:
            set_move_throttle(client, None)
            write_a_quarter()
            for topic in ("busy", "compacted"):
                wait_until_only_in(client, second, topic)
        write_a_quarter()
        writer.write("idle", count=1)  # the budget has deleted the producer's previous batch
        writer.flush()
    broker.properties[MAX_PERCENT] = "-1"  # nothing may be deleted while the logs are being read
    broker.restart()
    check_logs(broker, writer)
    broker.stop()

    kafka = KafkaProcess(tmp_path / "kafka", log_dirs(first, second))
    try:
        kafka.start()
        for topic, count in Counter(topic for topic, _ in writer.counts).items():
            wait_for_leaders(kafka, topic, count)
        check_logs(kafka, writer)
    finally:
        kafka.close()


@pytest.mark.sampled(one_in=2)
@pytest.mark.parametrize(("key", "value"), [(MAX_PERCENT, "90"), ("odradek.log.retention.strict", "true")])
def test_retention_bytes_protects_the_volume(
    broker_factory: BrokerFactory, tmp_path: Path, key: str, value: str
) -> None:
    with mounted(tmp_path / "volume", size_bytes=200 * MIB, inodes=INODES) as disk:
        properties = {"log.retention.bytes": str(10 * MIB), "num.partitions": "3", key: value}
        broker = broker_factory(log_dirs(disk.path / "logs") | DEFAULT_DELAYS | properties)
        writer = Writer(broker)
        with never_full(broker, disk):
            writer.write("other")
            for number in range(300):
                writer.write("busy", number % 3)
            writer.write("other")
            writer.flush()
        offsets = read_offsets(broker, writer)
        assert offsets["other", 0] == list(range(2 * RECORDS_PER_MIB))
        for index in range(3):
            assert offsets["busy", index][-10 * RECORDS_PER_MIB] == 90 * RECORDS_PER_MIB
        broker.stop()


@pytest.mark.sampled(one_in=2)
@pytest.mark.parametrize("dir_count", [1, 3])
def test_writes_continue_when_other_files_use_part_of_the_volume(
    volume: LoopDisk, broker_factory: BrokerFactory, dir_count: int
) -> None:
    """Covers PROD-04."""
    volume.fill(leave_bytes=volume.free_bytes() * 7 // 10)
    available_bytes, paths = volume.free_bytes(), [volume.path / f"logs{index}" for index in range(dir_count)]
    broker = broker_factory(log_dirs(*paths) | DEFAULT_DELAYS | {MAX_PERCENT: "80"})
    with broker.connect() as client:
        create_in(client, "busy", *paths)
    writer = Writer(broker)
    with never_full(broker, volume):
        for number in range(VOLUME_MIB):
            writer.write("busy", number % dir_count)
        writer.flush()
    assert volume.free_bytes() < available_bytes // 2


def test_budget_follows_other_files_that_grow_and_shrink(volume: LoopDisk, broker_factory: BrokerFactory) -> None:
    broker = broker_factory(log_dirs(volume.path / "logs") | DEFAULT_DELAYS | {MAX_PERCENT: "80"})
    writer = Writer(broker)
    writer.write("events", count=150 * RECORDS_PER_MIB)
    writer.flush()
    with broker.connect() as client:
        assert client.start_offset("events") == 0
        volume.fill(leave_bytes=2 * MIB)
        eventually(lambda: volume.free_bytes() > 30 * MIB, timeout_s=TIMEOUT_S, what="a deletion without an append")
        writer.write("events")
        writer.flush()
        volume.free()
        writer.write("events", count=60 * RECORDS_PER_MIB)
        writer.flush()
        assert client.end_offset("events") - client.start_offset("events") > 130 * RECORDS_PER_MIB


def test_new_budget_names_the_partition_that_it_empties_and_spares_a_tiny_topic(
    volume: LoopDisk, broker_factory: BrokerFactory
) -> None:
    """Covers PROD-06. The volume has no space to split a segment."""
    broker = broker_factory(log_dirs(volume.path / "logs") | {"num.partitions": "3"})
    writer = Writer(broker)
    writer.write("tiny", count=3)
    for index in range(3):
        writer.flush()
        writer.write("large", index, 60 * RECORDS_PER_MIB)
    writer.flush()
    assert "lose all their records: large-0." in broker.http_get("/disks?budget=80%25")
    with broker.connect() as client:
        assert not incremental_alter_configs(client, "", [(MAX_PERCENT, SET, "80")], resource_type=BROKER).error_code
    eventually(lambda: "emptied partitions count=1 partitions=['large-0']" in broker.log_text(), timeout_s=TIMEOUT_S)
    assert set(read_offsets(broker, writer)) == {("tiny", 0), ("large", 1), ("large", 2)}


def test_a_small_log_is_kept_when_another_program_fills_the_volume(
    disk: LoopDisk, broker_factory: BrokerFactory
) -> None:
    broker = broker_factory(log_dirs(disk.path / "logs") | {MAX_PERCENT: "90"})
    writer = Writer(broker)
    writer.write("events", count=16 * RECORDS_PER_MIB)
    writer.flush()
    with broker.connect() as client:
        client.create_topic("probe")
        disk.fill(leave_bytes=12 * MIB)  # enough for several checks
        eventually(lambda: client.produce("probe", batches.of_size(MIB // 2)).error_code == KAFKA_STORAGE_ERROR)
    broker.kill()
    broker.start()
    eventually(lambda: "disk budget dir=" in broker.log_text(), what="a check on the full volume")
    disk.free()
    writer.write("events")
    writer.flush()
    assert read_offsets(broker, writer)["events", 0] == list(range(17 * RECORDS_PER_MIB))


def test_a_small_percentage_is_rejected_with_the_minimum(disk: LoopDisk, broker_factory: BrokerFactory) -> None:
    minimum = math.ceil(100 * 32 * MIB / shutil.disk_usage(disk.path).total)
    broker = broker_factory(log_dirs(disk.path / "logs") | {MAX_PERCENT: str(minimum - 1)}, start=False)
    with pytest.raises(BrokerStartupError, match=f"{MAX_PERCENT}.*at least {minimum},"):
        broker.start()
    assert "Traceback" not in broker.log_text()
    broker.log_path.unlink()
    broker.properties[MAX_PERCENT] = str(minimum)
    broker.start()
    with broker.connect() as client:
        for node in ("", "1"):
            rejected, accepted = (
                incremental_alter_configs(client, node, [(MAX_PERCENT, SET, str(percent))], resource_type=BROKER)
                for percent in (minimum - 1, minimum)
            )
            assert rejected.error_code and f"at least {minimum}," in rejected.error_message
            assert not accepted.error_code
