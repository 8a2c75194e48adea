"""A reader reaches the end offset although the last offsets of a partition have no readable records."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing

import pytest
from confluent_kafka import Consumer, KafkaError, TopicPartition

from odradek.protocol.messages.alter_mirror import MirrorOperation
from tests.support.brokers.mirrors import MirrorAdmin
from tests.support.brokers.process import BrokerProcess, is_reference_run
from tests.support.clients import cli
from tests.support.clients.raw_client import eventually
from tests.support.clients.transactional_producer import RawProducer, wait_for_markers
from tests.support.faults.corruption import batch_positions, flip_bits
from tests.support.faults.disk import (
    accept_loss,
    fetch_record_values,
    newest_file,
    partition_dir,
    start,
    wait_until_cleaned,
)
from tests.support.formats import batches
from tests.support.harnesses.clocks import now_ms

pytestmark = pytest.mark.skipif(is_reference_run(), reason="Kafka truncates a damaged log")

TAILS = ("marker", "aborted", "open", "pending", "compacted", "damaged", "damaged-open", "damaged-pending")
"""The topics, which are named after what follows their only readable record."""


def damage_batches(broker: BrokerProcess, topic: str, *indexes: int) -> None:
    path = newest_file(partition_dir(broker, topic), ".log")
    positions = batch_positions(path.read_bytes())
    for index in indexes:
        flip_bits(path, positions[index] + batches.HEADER_SIZE)


@pytest.fixture(scope="module")
def broker(tmp_path_factory: pytest.TempPathFactory) -> Iterator[BrokerProcess]:
    properties = {"log.retention.ms": "-1", "log.cleaner.backoff.ms": "50", "log.initial.task.delay.ms": "0"}
    with closing(BrokerProcess(tmp_path_factory.mktemp("broker"), properties)) as broker:
        with start(broker) as client:
            for topic in TAILS:
                configs = {"delivery_mode": "scheduled"} if topic.endswith("pending") else {}
                client.create_topic(topic, **({} if topic == "compacted" else {"cleanup_policy": "delete", **configs}))
                client.append(topic, batches.build([batches.Record(b"kept", b"a", timestamp=now_ms() - 60_000)]))
                for _ in range(2 if topic.startswith("damaged") else 0):
                    client.append(topic, batches.from_values("lost", "lost", timestamp=now_ms() - 60_000))
                if topic.endswith("pending"):
                    client.append(topic, batches.from_values("pending", timestamp=now_ms() + 3_600_000))
                elif topic.endswith(("marker", "aborted", "open")):
                    producer = RawProducer(client, topic, timeout_ms=900_000).init()
                    assert producer.add_partitions(topic, 0) == [0]
                    if topic != "marker":
                        producer.send(topic, "uncommitted")
                    if not topic.endswith("open"):
                        assert producer.finish(commit=topic == "marker") == 0
                        wait_for_markers(client, topic)
            client.append("compacted", batches.build([batches.Record(None, b"deleted")]))
        broker.stop()
        broker.properties |= {"log.cleanup.policy": "compact", "log.cleaner.delete.retention.ms": "0"}
        (partition_dir(broker, "compacted") / f"{2:020}.log").touch()  # the cleaner skips the active segment
        broker.start()
        wait_until_cleaned(broker, "compacted", 2)  # only the second pass removes a tombstone
        broker.stop()
        (broker.data_directory / "cleaner-offset-checkpoint").unlink()
        for topic in TAILS:
            if topic.startswith("damaged"):
                damage_batches(broker, topic, 1, 2)
        with start(broker, *TAILS) as client:
            eventually(lambda: not batches.parse_records(client.fetch("compacted", 1).records))
            for topic in TAILS:
                if topic.startswith("damaged"):
                    accept_loss(broker, topic)
        yield broker


@pytest.mark.parametrize("options", [(), ("--last", "1"), ("--group", "readers")], ids=["all", "last", "group"])
@pytest.mark.parametrize("topic", TAILS)
def test_consume_exits_at_the_end(broker: BrokerProcess, topic: str, options: tuple[str, ...]) -> None:
    command = [sys.executable, "-m", "odradek", "consume", topic, "--exit-at-end", *options]
    command += ["--isolation-level", "read_committed", "--bootstrap-server", broker.bootstrap]
    result = subprocess.run(command, capture_output=True, text=True, timeout=30, check=False)
    assert (result.returncode, result.stdout) == (0, "kept\n"), result.stderr


def test_librdkafka_reports_the_end_of_a_damaged_partition(broker: BrokerProcess) -> None:
    config = {"bootstrap.servers": broker.bootstrap, "group.id": "g", "enable.partition.eof": True, "check.crcs": True}
    with closing(Consumer(config)) as consumer:
        consumer.assign([TopicPartition("damaged", 0, 0)])
        record, end = consumer.consume(2, timeout=30)
    assert (record.value(), end.error().code(), end.offset()) == (b"kept", KafkaError._PARTITION_EOF, 5)


@pytest.mark.parametrize("is_copied_first", [False, True])
def test_mirror_of_a_damaged_partition_is_promoted_once_the_loss_is_accepted(
    tmp_path_factory: pytest.TempPathFactory, is_copied_first: bool
) -> None:
    destination = BrokerProcess(tmp_path_factory.mktemp("destination"))
    source = BrokerProcess(tmp_path_factory.mktemp("source"), {"log.retention.ms": "-1"})
    with closing(destination), closing(source):
        destination.start()
        with start(source) as client:
            client.create_topic("t", retention_ms="-1")
        mirror = MirrorAdmin(destination.bootstrap, "m").create(source.bootstrap, "t", {"mirror.groups.include": ""})
        mirror.wait_until_copied("t", 0)
        if not is_copied_first:
            mirror.alter(MirrorOperation.PAUSE)
            mirror.wait_for("t", state="PAUSED")
        with source.connect() as client:
            client.append("t", batches.from_values("a"))
            client.append("t", batches.from_values("b", "c"))
        if is_copied_first:
            mirror.wait_until_copied("t", 3)
            mirror.alter(MirrorOperation.PAUSE)
        source.stop()
        damage_batches(source, "t", 1)
        start(source, "t").close()
        mirror.alter(MirrorOperation.RESUME)
        assert mirror.wait_for("t", state="FAILED").end_offset == (3 if is_copied_first else 1)
        accept_loss(source, "t")
        mirror.alter(MirrorOperation.RESUME)
        mirror.wait_until_copied("t", 3)
        mirror.alter(MirrorOperation.PROMOTE)
        mirror.wait_for("t", state="STOPPED")
        with destination.connect() as client:
            assert fetch_record_values(client, "t") == ([b"a", b"b", b"c"] if is_copied_first else [b"a"])
        assert "lost.offsets" not in cli.run("configs", "describe", "--topic=t", bootstrap=destination.bootstrap)
    assert all("mirror diverged" in line for line in destination.logged_errors())
