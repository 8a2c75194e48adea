"""Startup with corrupt checkpoints, unrelated or leftover files and lock files, and restarts under load."""

import os
import shutil
import threading
from pathlib import Path

import pytest
from confluent_kafka import Producer

from tests.integration.conftest import address, check_health
from tests.support.brokers.process import BrokerProcess
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.faults.disk import START, fetch_record_values, newest_file, partition_dir, start
from tests.support.formats import batches

ROOT_CHECKPOINTS = [
    "recovery-point-offset-checkpoint",
    "log-start-offset-checkpoint",
    "replication-offset-checkpoint",
    "cleaner-offset-checkpoint",
]
CHECKPOINT_CORRUPTIONS = {
    "empty": "",
    "garbage": "garbage",
    "version 9": "9\n0\n",
    "count too large": "0\n5\n{topic} 0 0\n",
    "vanished topic": "0\n1\nvanished 0 3\n",
    "beyond the end": "0\n1\n{topic} 0 999999\n",
}


def _read_checkpoint(path: Path) -> list[str]:
    version, count, *rows = path.read_text().splitlines()
    assert version == "0"
    assert int(count) == len(rows)
    return rows


@pytest.mark.sampled(one_in=3)
@pytest.mark.parametrize("damage", CHECKPOINT_CORRUPTIONS)
def test_corrupt_checkpoints_are_rebuilt(broker: BrokerProcess, make_name, damage: str, is_reference: bool) -> None:
    """Apply the same corruption to every checkpoint file, then restart."""
    if is_reference and damage in ("garbage", "version 9", "count too large"):
        pytest.skip("Apache Kafka takes a directory with an unreadable checkpoint offline")
    topic = make_name("checkpoint")
    with RawClient(address(broker)) as client:
        client.create_topic(topic, segment_ms="3", retention_ms="-1")
        for number in range(10):
            client.append(topic, batches.from_values(f"{number}", timestamp=START + number * 5))
    assert broker.stop() in (0, 143)
    text = CHECKPOINT_CORRUPTIONS[damage].format(topic=topic)
    for name in ROOT_CHECKPOINTS:
        if damage == "beyond the end" and name.startswith("log-start"):
            continue
        (broker.data_directory / name).write_text(text)
    epochs = partition_dir(broker, topic) / "leader-epoch-checkpoint"
    epochs.write_text({"vanished topic": "0\n0\n", "beyond the end": "0\n1\n0 999999\n"}.get(damage, text))
    with start(broker, topic) as client:
        assert (client.start_offset(topic), client.end_offset(topic)) == (0, 10)
        assert fetch_record_values(client, topic) == [b"%d" % number for number in range(10)]
        assert client.append(topic, batches.from_values("next", timestamp=START + 50)) == 10
    broker.stop()
    for name in ROOT_CHECKPOINTS[:3]:
        assert (
            f"{topic} 0" in {row.rpartition(" ")[0] for row in _read_checkpoint(broker.data_directory / name)}
            or "start" in name
        )
    offsets = dict(row.rsplit(" ", 1) for row in _read_checkpoint(broker.data_directory / ROOT_CHECKPOINTS[0]))
    assert offsets[f"{topic} 0"] == "11"
    assert _read_checkpoint(epochs)[-1].split()[0].isdigit()
    broker.start()


def test_unrelated_files_and_dangling_links_are_untouched(broker: BrokerProcess, make_name) -> None:
    topic, deleted_topic = make_name("foreign"), make_name("to-delete")
    with RawClient(address(broker)) as client:
        for name in (topic, deleted_topic):
            client.create_topic(name)
            client.append(name, batches.from_values("kept"))
    broker.stop()
    directory = broker.data_directory
    (directory / "README").write_text("hello")
    (directory / "x.log").write_text("not a log")
    (directory / "dangling").symlink_to("/nonexistent")
    with start(broker, topic, deleted_topic) as client:
        assert fetch_record_values(client, topic) == [b"kept"]
        client.delete_topic(deleted_topic)
    broker.stop()
    assert (directory / "README").read_text() == "hello"
    assert (directory / "x.log").read_text() == "not a log"
    assert os.readlink(directory / "dangling") == "/nonexistent"
    for name in ("README", "x.log", "dangling"):
        (directory / name).unlink()
    broker.start()


@pytest.mark.parametrize("name", ["lost+found", "other", ".snapshot"])
def test_unrelated_directories_are_ignored_or_reported(broker: BrokerProcess, make_name, name: str) -> None:
    topic = make_name("foreign")
    with RawClient(address(broker)) as client:
        client.create_topic(topic)
        client.append(topic, batches.from_values("kept"))
    broker.stop()
    foreign = broker.data_directory / name
    foreign.mkdir(mode=0o700)
    (foreign / "inside").write_text("mine")
    broker.launch()
    try:
        broker.wait_ready()
    except Exception:
        assert broker.process is None, "the broker neither became ready nor exited"
        assert name in broker.log_text()
    else:
        with RawClient(address(broker)) as client:
            eventually(lambda: client.list_offset(topic, -1).error_code == 0)
            assert fetch_record_values(client, topic) == [b"kept"]
        broker.stop()
    assert (foreign / "inside").read_text() == "mine"
    assert foreign.stat().st_mode & 0o777 == 0o700
    shutil.rmtree(foreign)
    with start(broker, topic) as client:
        assert fetch_record_values(client, topic) == [b"kept"]


def _write_two_segments(client: RawClient, topic: str) -> None:
    client.create_topic(topic, segment_ms="1000000", retention_ms="-1")
    for number in range(20):
        shift = 2_000_000 if number >= 10 else 0
        client.append(topic, batches.from_values(f"{number}", timestamp=START + shift + number))


def _segment_files(directory: Path) -> list[Path]:
    return [directory / f"{0:020}{suffix}" for suffix in (".log", ".index", ".timeindex")]


def test_interrupted_compaction_and_deletion_are_recovered(broker: BrokerProcess, make_name) -> None:
    cleaned, swap, swap_only = (make_name(f"my.topic-{name}") for name in ("cleaned", "swap", "swap-only"))
    topics = (cleaned, swap, swap_only)
    with RawClient(address(broker)) as client:
        for topic in topics:
            _write_two_segments(client, topic)
    broker.stop()
    log, index, _ = _segment_files(partition_dir(broker, cleaned))
    Path(f"{log}.cleaned").write_bytes(log.read_bytes()[: log.stat().st_size // 2])
    shutil.copy(index, f"{index}.cleaned")
    shutil.copy(log, f"{log}.deleted")
    for topic in (swap, swap_only):
        for file in _segment_files(partition_dir(broker, topic)):
            shutil.copy(file, f"{file}.swap")
            if topic == swap_only:
                file.unlink()
    deleted_dir = broker.data_directory / f"my.topic-1-0.{'0123456789abcdef' * 2}-delete"
    shutil.copytree(partition_dir(broker, cleaned), deleted_dir)
    broker.properties["log.segment.delete.delay.ms"] = "1000"
    broker.properties["file.delete.delay.ms"] = "1000"
    with start(broker, *topics) as client:
        for topic in topics:
            assert (client.start_offset(topic), client.end_offset(topic)) == (0, 20)
            assert fetch_record_values(client, topic) == [b"%d" % number for number in range(20)], topic
            assert client.list_offset(topic, START + 5).offset == 5
        assert not any(name == "my.topic-1" for name in client.topic_names())
        for topic in topics:
            eventually(
                lambda topic=topic: not _leftover_files(partition_dir(broker, topic)),
                what="leftover files to be removed",
            )
        eventually(lambda: not deleted_dir.exists(), what="the -delete directory to be removed")
    del broker.properties["log.segment.delete.delay.ms"], broker.properties["file.delete.delay.ms"]


def _leftover_files(directory: Path) -> list[Path]:
    return [file for file in directory.iterdir() if file.suffix in (".cleaned", ".swap", ".deleted")]


def test_second_process_fails_on_locked_directory(broker: BrokerProcess, broker_factory, is_reference: bool) -> None:
    second: BrokerProcess = broker_factory(start=False)
    second.data_directory = broker.data_directory
    second.properties["log.dirs"] = str(broker.data_directory)
    # The shared broker may remove the directories of other tests' deleted topics, and its journal, at any time.
    transient = ("-delete", ".tmp", ".journal")
    names = {file.name for file in broker.data_directory.iterdir() if not file.name.endswith(transient)}
    second.launch()
    assert second.wait(timeout_s=15) != 0
    assert str(broker.data_directory) in second.log_text()
    second.log_path.write_text("")  # discard the expected errors
    if is_reference:
        broker.kill()  # the second controller wrote to the shared metadata log before failing on the lock
        return
    check_health(broker)
    assert names <= {file.name for file in broker.data_directory.iterdir()}


def test_stale_lock_file_is_ignored(broker: BrokerProcess) -> None:
    broker.kill()
    assert (broker.data_directory / ".lock").exists()
    broker.start()
    eventually(lambda: check_health(broker) or True)


RECORDS = 20_000


def _restart_three_times(broker: BrokerProcess, acknowledged: list[int], *, kill: bool) -> None:
    for wave in (1, 2, 3):
        eventually(lambda wave=wave: len(acknowledged) > wave * RECORDS // 5, timeout_s=60, what="progress")
        broker.kill() if kill else broker.stop()
        broker.start()


@pytest.mark.timeout(400)
@pytest.mark.parametrize("kill", [True, False], ids=["SIGKILL", "SIGTERM"])
def test_idempotent_producer_survives_restarts(broker: BrokerProcess, make_name, kill: bool) -> None:
    topic = make_name("busy")
    with RawClient(address(broker)) as client:
        client.create_topic(topic, 3)
    fatal: list[object] = []
    config = {"bootstrap.servers": broker.bootstrap, "enable.idempotence": True, "linger.ms": 1, "acks": "all"}
    producer = Producer(
        config | {"batch.num.messages": 50, "error_cb": lambda e: fatal.append(e) if e.fatal() else None}
    )
    acknowledged: list[int] = []
    failed: list[object] = []

    def on_delivery(error, message) -> None:
        if error is None:
            acknowledged.append(int(message.value()))
        else:
            failed.append(error)

    restarter = threading.Thread(target=_restart_three_times, args=(broker, acknowledged), kwargs={"kill": kill})
    restarter.start()
    for number in range(RECORDS):
        # Limit the queue so that the producer is still writing at every restart.
        while len(producer) > 500:
            producer.poll(0.05)
        producer.produce(topic, b"%d" % number, partition=number % 3, on_delivery=on_delivery)
        producer.poll(0)
    assert producer.flush(120) == 0
    restarter.join(120)
    assert not restarter.is_alive()
    assert (failed, fatal) == ([], [])
    assert len(acknowledged) == RECORDS
    with RawClient(address(broker)) as client:
        client.wait_for_topic(topic, 3)
        for partition in range(3):
            stored = [int(record.value or b"") for record in batches.parse_records(client.fetch_all(topic, partition))]
            assert stored == list(range(partition, RECORDS, 3))


def test_clean_shutdown_marker_is_written_and_removed(broker: BrokerProcess) -> None:
    marker = broker.data_directory / ".kafka_cleanshutdown"
    assert not marker.exists()
    assert broker.stop() in (0, 143)
    assert marker.exists()
    broker.start()
    assert not marker.exists()


def test_segment_is_named_after_base_offset(broker: BrokerProcess, make_name) -> None:
    """A rolled segment is named by its first offset in twenty digits."""
    topic = make_name("named")
    with RawClient(address(broker)) as client:
        _write_two_segments(client, topic)
    assert newest_file(partition_dir(broker, topic), ".log").name == f"{10:020}.log"
