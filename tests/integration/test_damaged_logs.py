"""A broker keeps, serves and reports what is left of damaged logs."""

import os
import re
import shutil
import subprocess
import sys
from contextlib import closing

import pytest

from odradek.storage.checkpoints.flush_state import read_flushed_offset
from odradek.storage.env.posix import PosixFileSystem
from odradek.storage.segment.names import FIRST_FLUSHES_FILE
from tests.support.brokers import log_dirs
from tests.support.brokers.process import BrokerProcess, KafkaProcess, is_reference_run
from tests.support.clients import cli
from tests.support.clients.offsets import commit, fetch_committed
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.clients.transactional_producer import RawProducer, wait_for_markers
from tests.support.faults.corruption import batch_positions, flip_bits, patch_batch
from tests.support.faults.disk import (
    accept_loss,
    checkpointed_offset,
    fetch_record_values,
    newest_file,
    partition_dir,
    start,
)
from tests.support.faults.injected_disk import InjectedDisk
from tests.support.formats import batches

pytestmark = pytest.mark.skipif(is_reference_run(), reason="Kafka does not report damage")

OFFSETS = "__consumer_offsets"
RECOVERY_POINTS = "recovery-point-offset-checkpoint"
CORRUPT_MESSAGE = 2
KAFKA_STORAGE_ERROR = 56
LEADER_NOT_AVAILABLE = 5
PREFERRED_LEADER_NOT_AVAILABLE = 80
ELIGIBLE_LEADERS_NOT_AVAILABLE = 83
PROPERTIES = {
    "offsets.topic.num.partitions": "1",
    "transaction.state.log.num.partitions": "1",
    "log.retention.ms": "-1",
    "log.cleaner.enable": "false",
    "log.initial.task.delay.ms": "0",
    "log.flush.offset.checkpoint.interval.ms": "50",
}


@pytest.fixture
def broker(tmp_path):
    """A broker that is not started yet and may log errors."""
    process = BrokerProcess(tmp_path, dict(PROPERTIES))
    yield process
    process.close()


def active_segment(broker, topic):
    path = newest_file(partition_dir(broker, topic), ".log")
    return path, batch_positions(path.read_bytes())


def seal(path):
    path.with_stem(f"{batches.parse(path.read_bytes())[-1].next_offset:020}").touch()


def assert_reported(broker, topic, detail):
    def is_reported():
        series = [line for line in broker.http_get("/metrics").splitlines() if line.startswith("odradek_log_damaged{")]
        return any(f'topic="{topic}"' in line and 'partition="0"' in line and detail in line for line in series)

    eventually(is_reported, what="the damage metric")
    status = broker.http_get("/status.json")
    assert f"{topic}-0 is damaged" in status and detail in status
    assert f"{topic}-0" in broker.http_get("/healthz")


@pytest.mark.parametrize("shutdown", ["stop", "kill"])
def test_flipped_bit_costs_one_batch(broker, shutdown):
    values = [b"%0100d" % number for number in range(1000)]
    with start(broker) as client:
        client.create_topic("t")
        for value in values:
            client.append("t", batches.from_values(value))
        for offset in range(10, 1001, 10):
            commit(client, "a", "t", offset)
        commit(client, "b", "t", 777)
    eventually(lambda: checkpointed_offset(broker, RECOVERY_POINTS, "t") == 1000, what="the recovery point")
    getattr(broker, shutdown)()
    path, positions = active_segment(broker, OFFSETS)
    flip_bits(path, positions[11] - 4)
    path, positions = active_segment(broker, "t")
    content = flip_bits(path, positions[101] - 50).read_bytes()
    with start(broker, "t") as client:
        assert client.fetch("t", 100).error_code == CORRUPT_MESSAGE
        accept_loss(broker, "t")
        assert fetch_record_values(client, "t") == values[:100] + values[101:]
        assert client.end_offset("t") == 1000
        client.append("t", batches.from_values("next"))
        assert batches.parse(client.fetch("t", 1000).records)[0].base_offset == 1000
        assert [fetch_committed(client, group, "t")[0] for group in "ab"] == [1000, 777]
    assert path.read_bytes() == content
    detail = f"path={path} position={positions[100]} bytes={positions[1]} offsets=100-100"
    assert any(detail in line for line in broker.logged_errors())
    assert_reported(broker, "t", detail)


def test_consume_prints_the_records_before_undetected_damage(broker):
    with start(broker) as client:
        client.create_topic("t")
        for value in "abc":
            client.append("t", batches.from_values(value))
        path, positions = active_segment(broker, "t")
        flip_bits(path, positions[2] - 2)
        result = cli.run_unchecked("consume", "--topic", "t", "--from-beginning", bootstrap=broker.bootstrap)
    assert (result.code, result.out) == (1, "a\n")
    assert "offset 1" in result.err


@pytest.mark.parametrize("has_valid_crc", [False, True])
def test_damaged_group_name_in_a_sealed_segment_is_reported(broker, has_valid_crc):
    with start(broker) as client:
        client.create_topic("t")
        for offset in (1, 2):
            commit(client, "readers", "t", offset)
    broker.stop()
    path, _ = active_segment(broker, OFFSETS)
    seal(path)
    position = path.read_bytes().index(b"readers") - 1
    patch_batch(path, 0, position, b"\x7f") if has_valid_crc else flip_bits(path, position, 0x40)
    with start(broker) as client:
        assert_reported(broker, OFFSETS, "coordinator" if has_valid_crc else "offsets=0-0")
        assert has_valid_crc or fetch_committed(client, "readers", "t")[0] == 2


@pytest.mark.parametrize("is_index_deleted", [False, True])
def test_aborted_records_and_offsets_stay_hidden(broker, is_index_deleted):
    with start(broker) as client:
        client.create_topic("t")
        commit(client, "aborted", "t", 1)
        producer = RawProducer(client, "p").init()
        for name in ("aborted", "committed"):
            producer.add_partitions("t", 0)
            producer.send("t", name * 10_000)
            producer.add_group(name)
            assert producer.commit_offsets(name, [("t", 0, 9)]) == [0]
            assert producer.finish(commit=name == "committed") == 0
            wait_for_markers(client, "t")
            wait_for_markers(client, OFFSETS)
    broker.stop()
    path, positions = active_segment(broker, OFFSETS)
    content = path.read_bytes()
    path.write_bytes(content[: positions[2]] + b"\xff" * 78 + content[positions[3] :])
    path, _ = active_segment(broker, "t")
    seal(path)
    path.with_suffix(".txnindex").unlink() if is_index_deleted else flip_bits(path.with_suffix(".txnindex"), 9)
    broker.properties["odradek.log.scrub.bytes.per.second"] = "0"
    with start(broker, "t") as client:
        assert [fetch_committed(client, group, "t")[0] for group in ("aborted", "committed")] == [1, 9]
        result = client.fetch("t", 0, isolation=1, max_wait_ms=60_000)
        assert [(txn.producer_id, txn.first_offset) for txn in result.aborted_transactions] == [
            (batches.parse(result.records)[0].producer_id, 0)
        ]


def test_damage_affects_only_its_partition(broker):
    with start(broker) as client:
        for topic in ("no-end", "sealed", "wrong-id"):
            client.create_topic(topic)
            for value in "ab":
                client.append(topic, batches.from_values(value))
    broker.stop()
    for path in [*broker.data_directory.glob("*-checkpoint"), *partition_dir(broker, "no-end").glob("*.snapshot")]:
        path.unlink()
    (partition_dir(broker, "no-end") / "flushed-offset").unlink(missing_ok=True)
    active_segment(broker, "no-end")[0].write_bytes(b"\xff" * 100)
    seal(flip_bits(active_segment(broker, "sealed")[0], 67))
    path = partition_dir(broker, "wrong-id") / "partition.metadata"
    text = path.read_text()
    path.write_text(text[:-5] + ("A" if text[-5] != "A" else "B") + text[-4:])
    start(broker).close()
    broker.stop()
    with start(broker, "sealed", "wrong-id") as client:
        assert_reported(broker, "no-end", "offsets=0-unknown")
        assert client.fetch("no-end", 0).error_code == KAFKA_STORAGE_ERROR
        (offline,) = client.topic("no-end").partitions
        assert (offline.error_code, offline.leader_id, offline.offline_replicas) == (LEADER_NOT_AVAILABLE, -1, [1])
        command = [sys.executable, "-m", "odradek", "topics", "--bootstrap-server", broker.bootstrap, "--describe"]
        output = subprocess.check_output([*command, "--unavailable-partitions"], text=True)
        assert "no-end" in output and "sealed" not in output
        assert_reported(broker, "sealed", "offsets=0-0")
        accept_loss(broker, "sealed")
        assert fetch_record_values(client, "sealed") == [b"b"]
        assert (fetch_record_values(client, "wrong-id"), path.read_text()) == ([b"a", b"b"], text)
        client.request("delete_topics", 4, topic_names=["no-end"], timeout_ms=10_000)
        client.create_topic("no-end")
        assert client.end_offset("no-end") == 0


@pytest.mark.linux
@pytest.mark.parametrize("tail", [b"torn", b""], ids=["quarantine", "indexes"])
def test_recovery_that_lacks_space_completes_without_a_restart(broker, tmp_path, tail):
    disk = InjectedDisk(tmp_path / "disk")
    disk.attach(broker)
    broker.data_directory = disk.path / "data"
    broker.properties |= {"log.dirs": str(broker.data_directory), "metadata.log.dir": str(tmp_path / "metadata")}
    with start(broker) as client:
        client.create_topic("t")
        client.append("t", batches.from_values("a"))
        commit(client, "g", "t", 1)
    broker.kill()
    for topic in ("t", OFFSETS):
        with active_segment(broker, topic)[0].open("ab") as file:
            file.write(tail)
    disk.fill()
    with start(broker) as client:
        assert client.fetch("t", 0).error_code == KAFKA_STORAGE_ERROR
        disk.free()
        eventually(lambda: client.fetch("t", 0).error_code == 0, what="the recovery")
        client.append("t", batches.from_values("b"))
        assert (fetch_record_values(client, "t"), fetch_committed(client, "g", "t")[0]) == ([b"a", b"b"], 1)
    assert b"".join(path.read_bytes() for path in partition_dir(broker, "t").glob("quarantine/*")) == tail
    assert "is damaged" not in broker.http_get("/status.json")


@pytest.mark.full
@pytest.mark.jvm
def test_kafka_ignores_the_quarantine(broker, tmp_path):
    broker.properties["odradek.log.journal.enable"] = "false"  # the journal would repair the damaged batch
    with start(broker) as client:
        client.create_topic("t")
        for value in "abc":
            client.append("t", batches.from_values(value))
    broker.kill()
    flip_bits(active_segment(broker, "t")[0], 67)
    for topic in ("t", "__cluster_metadata"):
        with active_segment(broker, topic)[0].open("ab") as file:
            file.write(b"torn")
    start(broker, "t").close()
    broker.stop()
    files = set(broker.data_directory.glob("*/quarantine/*"))
    assert len(files) == 3  # two tails and a damage marker
    (broker.data_directory / FIRST_FLUSHES_FILE).write_text("\nt 0 3\n")  # as after a crash
    with closing(KafkaProcess(tmp_path)) as kafka:
        kafka.start()
        with RawClient((kafka.host, kafka.port)) as client:
            client.wait_for_topic("t", 1)
            assert client.append("t", batches.from_values("d")) == 3
            records = batches.parse_records(client.fetch_all("t", offset=1))
    assert [record.value for record in records] == [b"b", b"c", b"d"]
    assert set(broker.data_directory.glob("*/quarantine/*")) == files


def test_partition_that_is_emptied_before_its_first_flush_is_restored_from_the_journal(broker):
    broker.properties["log.flush.offset.checkpoint.interval.ms"] = "3600000"
    with start(broker) as client:
        client.create_topic("t")
        client.append("t", batches.from_values("a", "b"))
    broker.kill()
    shutil.rmtree(directory := partition_dir(broker, "t"))
    directory.mkdir()
    with start(broker, "t") as client:
        assert [record.value for record in batches.parse_records(client.fetch_all("t"))] == [b"a", b"b"]


def test_partition_that_is_emptied_before_its_first_checkpoint_stays_offline_until_repaired(broker):
    broker.properties |= {"log.flush.interval.messages": "1", "log.flush.offset.checkpoint.interval.ms": "3600000"}
    with start(broker) as client:
        client.create_topic("t", **{"journal.enable": "false"})
        client.append("t", batches.from_values("a", "b"))
    broker.kill()
    directory = partition_dir(broker, "t")
    shutil.rmtree(directory)
    directory.mkdir()
    with start(broker) as client:
        assert "t-0" in broker.http_get("/healthz")
        for election_type, error_code in enumerate((PREFERRED_LEADER_NOT_AVAILABLE, ELIGIBLE_LEADERS_NOT_AVAILABLE)):
            response = client.request(
                "elect_leaders", 2, election_type=election_type, topic_partitions=None, timeout_ms=15_000
            )
            (topic,) = response.replica_election_results
            assert [result.error_code for result in topic.partition_result] == [error_code]
    broker.stop()
    assert cli.run_unchecked("repair", "--execute", str(broker.data_directory)).code == 0
    with start(broker, "t") as client:
        assert client.append("t", batches.from_values("c")) == 2


@pytest.mark.parametrize("move_count", [1, 2])
def test_log_that_is_removed_after_a_move_keeps_its_offsets(broker, tmp_path, move_count):
    directories = [tmp_path / "first", tmp_path / "second"]
    broker.properties |= {"log.dirs": ",".join(map(str, directories)), "log.flush.interval.messages": "1"}
    with start(broker) as client:
        log_dirs.create_in(client, "t", directories[0])
        for destination in directories[::-1][:move_count]:
            for value in "ab":
                client.append("t", batches.from_values(value))
            assert log_dirs.move(client, destination, "t") == 0
            log_dirs.wait_until_only_in(client, destination, "t")
    broker.kill()
    shutil.rmtree(destination / "t-0")
    assert cli.run_unchecked("verify", "--jobs", "1", *map(str, directories)).code == 1
    with start(broker) as client:
        assert client.produce("t", batches.from_values("c")).error_code == KAFKA_STORAGE_ERROR
    broker.kill()
    for copy in tmp_path.glob("*/t-0.*-delete"):
        shutil.rmtree(copy)
    cli.run("repair", "--execute", "--jobs", "1", *map(str, directories))
    with start(broker, "t") as client:
        assert client.append("t", batches.from_values("c")) == 2 * move_count


@pytest.mark.parametrize("is_disk_lost", [False, True])
def test_source_of_a_move_is_kept_and_can_replace_the_lost_log(broker, tmp_path, is_disk_lost):
    source, destination = tmp_path / "first", tmp_path / "second"
    repair = ("repair", "--execute", "--jobs", "1", str(source), str(destination))
    broker.properties |= {
        "log.dirs": f"{source},{destination}",
        "log.flush.interval.messages": "1",
        "log.flush.offset.checkpoint.interval.ms": "3600000",
        "replica.high.watermark.checkpoint.interval.ms": "50",
    }
    with start(broker) as client:
        log_dirs.create_in(client, "t", source)
        client.append("t", batches.from_values("a"))
        assert log_dirs.move(client, destination, "t") == 0
        log_dirs.wait_until_only_in(client, destination, "t")
        client.append("t", batches.from_values("b"))
        checkpoint = destination / "replication-offset-checkpoint"
        eventually(lambda: checkpoint.exists() and "t 0 2" in checkpoint.read_text(), what="the checkpoint")
    broker.kill()
    shutil.rmtree(destination if is_disk_lost else destination / "t-0")
    for _ in range(2):
        assert is_disk_lost or cli.run_unchecked(*repair).code == 1
        with start(broker) as client:
            assert client.produce("t", batches.from_values("c")).error_code
        broker.stop()
    ((copy, target),) = re.findall(r"copy=(\S+) target=(\S+)", broker.log_text())
    os.rename(copy, target)
    cli.run(*repair)
    with start(broker, "t") as client:
        assert client.append("t", batches.from_values("c")) == (1 if is_disk_lost else 2)
        assert fetch_record_values(client, "t") == [b"a", b"c"]


def test_without_a_journal_abort_markers_are_flushed_before_the_next_transaction_starts(broker):
    broker.properties["odradek.log.journal.enable"] = "false"
    broker.properties["log.flush.offset.checkpoint.interval.ms"] = "3600000"
    with start(broker) as client:
        client.create_topic("t")
        producer = RawProducer(client, "p").init()
        producer.add_partitions("t", 0)
        producer.send("t", "aborted")
        producer.add_group("g")
        assert producer.commit_offsets("g", [("t", 0, 9)]) == [0]
        assert producer.finish(commit=False) == 0
        producer.add_partitions("t", 0)
        producer.send("t", "next")
        for topic in ("t", OFFSETS):
            assert read_flushed_offset(PosixFileSystem(), str(partition_dir(broker, topic))).offset == 2
