"""A backup restores every kind of state, and a damaged or hostile one restores nothing. Covers COPY-01."""

from __future__ import annotations

import io
import json
import random
import signal
import stat
import subprocess
import sys
import tarfile
import time
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest
from confluent_kafka.schema_registry import Schema, SchemaRegistryClient

from odradek.broker.background.backup.archive import CHECKSUMS, MANIFEST, ArchiveWriter, create_member
from odradek.broker.metadata.image import MetadataImage
from odradek.broker.metadata.schema_ids import SCHEMA_ID_GAP, count_skipped_ids
from odradek.broker.tools.restore.restorer import skip_leader_epochs, skip_used_ids
from tests.support.brokers.log_dirs import create_in, log_dirs, new_directories, replica_locations
from tests.support.brokers.process import BrokerFactory, BrokerProcess, BrokerStartupError
from tests.support.clients import cli
from tests.support.clients.admin import delete_records, describe_configs
from tests.support.clients.backups import BALLAST, back_up, fill_ballast, pause_backup, restore, try_backup
from tests.support.clients.metrics_scraper import scrape
from tests.support.clients.offsets import commit, fetch_committed
from tests.support.clients.raw_client import eventually
from tests.support.clients.share_queue import ACCEPT, ShareSessionClient, join_share_group, set_group_configs
from tests.support.clients.transactional_producer import RawProducer, wait_for_markers
from tests.support.clients.transactions import read_committed
from tests.support.faults import mounts
from tests.support.formats import batches
from tests.support.runner.prerequisites import skip_or_fail

FEW_PARTITIONS = dict.fromkeys(
    (
        "offsets.topic.num.partitions",
        "transaction.state.log.num.partitions",
        "share.coordinator.state.topic.num.partitions",
    ),
    "2",
)
PRODUCER_FENCED, INVALID_PRODUCER_EPOCH = 90, 47
LONGEST_NAME = "x" * 249

Members = dict[str, bytes]


def register(url: str, field: str) -> int:
    schema = {"type": "record", "name": "R", "fields": [{"name": field, "type": "int", "default": 0}]}
    with SchemaRegistryClient({"url": url}) as client:
        return client.register_schema("orders-value", Schema(json.dumps(schema), "AVRO"))


def read_last_backup_s(broker: BrokerProcess) -> float:
    [value] = scrape(broker)["odradek_last_backup_timestamp_seconds"].values()
    return value


def test_all_state_is_restored_and_no_id_is_reused(broker_factory: BrokerFactory, tmp_path: Path) -> None:
    original, path = broker_factory(FEW_PARTITIONS | {"node.id": "7"}, start=False), tmp_path / "backup.tar"
    registry_url = original.enable_schema_registry()
    original.start()
    with original.connect() as client:
        topic_id = client.create_topic("orders", segment_ms="1", max_message_bytes="12345")
        for number in range(6):
            client.append("orders", batches.from_values(str(number), timestamp=1_700_000_000_000 + 1000 * number))
        assert delete_records(client, "orders", 2).error_code == 0
        client.create_topic(LONGEST_NAME)
        client.append(LONGEST_NAME, batches.from_values("long"))
        commit(client, "billing", "orders", 4, metadata="note")
        set_group_configs(original, "workers", auto_offset_reset="earliest")
        join_share_group(client, "workers", "orders")
        with ShareSessionClient(original, "workers", "orders") as session:
            assert session.fetch().acquired[0][0] == 2
            assert session.acknowledge((2, 2, ACCEPT)) == 0
        first_schema_id = register(registry_url, "a")
        stored = client.fetch_all("orders", offset=2)
        back_up(original, path)

        client.append("orders", batches.from_values("lost"))
        used_schema_id, used_producer_id = register(registry_url, "b"), client.producer_id()
    original.restart()
    with original.connect() as client:
        used_epoch = client.topic("orders").partitions[0].leader_epoch
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    assert path.stat().st_size < 100_000  # the sparse indexes of each active segment have 20 MB
    manifest = cli.run_json("backup", "verify", str(path))
    [orders] = [each for each in manifest["partitions"] if each["topic"] == "orders"]
    assert (orders["startOffset"], orders["endOffset"], manifest["groups"]) == (2, 6, ["billing", "workers"])

    copy = broker_factory(FEW_PARTITIONS | {"node.id": "7"}, start=False)
    registry_url = copy.enable_schema_registry()
    assert "orders (4 offsets)" in restore(path, copy)  # the retention warning
    cli.run("verify", str(copy.data_directory))
    copy.start()
    with copy.connect() as client:
        assert client.topic("orders").topic_id == topic_id
        assert (client.start_offset("orders"), client.fetch_all("orders", offset=2)) == (2, stored)
        assert client.list_offset("orders", 1_700_000_003_000).offset == 3
        assert client.end_offset(LONGEST_NAME) == 1
        assert describe_configs(client, "orders", "max.message.bytes")["max.message.bytes"][0] == "12345"
        assert fetch_committed(client, "billing", "orders") == (4, -1, "note")
        with ShareSessionClient(copy, "workers", "orders") as session:
            assert eventually(lambda: session.fetch().acquired)[0][0] == 3
        assert client.producer_id() > used_producer_id + 1_000_000
        assert client.topic("orders").partitions[0].leader_epoch > used_epoch + 100_000
        assert client.append("orders", batches.from_values("new")) == 6
    assert register(registry_url, "a") == first_schema_id and register(registry_url, "c") > used_schema_id + 90_000
    assert " WARNING " not in copy.log_text()


def test_records_that_follow_the_cut_are_not_copied(broker_factory: BrokerFactory, tmp_path: Path) -> None:
    broker, path = broker_factory(), tmp_path / "backup.tar"
    with broker.connect() as client:
        client.create_topic(BALLAST)
        fill_ballast(client)
        client.create_topic("t")
        client.append("t", batches.from_values("before"))
        stored = client.fetch("t", 0).records
        with pause_backup(broker) as backup:
            client.append("t", batches.from_values("after"))
            backup.finish(path)
    assert read_members(path.read_bytes())[SEGMENT] == stored


def test_two_restores_of_a_restored_broker_get_different_ids() -> None:
    def restore_at(image: MetadataImage, time_s: int) -> MetadataImage:
        _, record = skip_used_ids(image, time_s * 1000)
        return replace(image, configs={(record.resource_type, record.resource_name): {record.name: record.value}})

    start_s = 1_800_000_000
    first = restore_at(MetadataImage(cluster_id="c"), start_s)
    base, second, third = map(
        count_skipped_ids, (first, *(restore_at(first, start_s + age_s) for age_s in (3600, 7200)))
    )
    assert base + SCHEMA_ID_GAP <= second and second + 3600 <= third
    epoch = skip_leader_epochs(0, start_s * 1000)
    assert (
        epoch < skip_leader_epochs(epoch, (start_s + 3600) * 1000) < skip_leader_epochs(epoch, (start_s + 3660) * 1000)
    )


@pytest.mark.parametrize("version", [3, 5], ids=["same epoch", "new epoch for each transaction"])
def test_open_transaction_is_aborted_and_its_producer_fenced(
    broker_factory: BrokerFactory, tmp_path: Path, version: int
) -> None:
    original, copy = broker_factory(FEW_PARTITIONS), broker_factory(FEW_PARTITIONS, start=False)
    with original.connect() as client:
        client.create_topic("t")
        commit(client, "g", "t", 0)
        busy, idle = RawProducer(client, "busy", timeout_ms=900_000).init(), RawProducer(client, "idle").init()
        for producer, value, is_committed in ((idle, "kept", True), (busy, "aborted", False), (busy, "open", None)):
            assert producer.add_partitions("t", 0) == [0]
            producer.send("t", value)
            if is_committed is not None:
                assert producer.finish(commit=is_committed, version=version) == 0
        assert busy.add_group("g") == 0 and busy.commit_offsets("g", [("t", 0, 1)]) == [0]
        back_up(original, tmp_path / "backup.tar")
    assert "aborted the open transactions of busy\n" in restore(tmp_path / "backup.tar", copy)
    copy.start()
    with copy.connect() as client:
        wait_for_markers(client, "t")
        assert fetch_committed(client, "g", "t")[0] == 0
        busy.client = idle.client = client
        assert busy.finish(commit=True, version=version) in (PRODUCER_FENCED, INVALID_PRODUCER_EPOCH)
        assert idle.add_partitions("t", 0) == [PRODUCER_FENCED]
        old_id = busy.producer_id
        assert busy.init().producer_id != old_id and busy.add_partitions("t", 0) == [0]
        busy.send("t", "next")
        assert busy.finish(commit=True) == 0
        wait_for_markers(client, "t")
        assert [record.value for record in read_committed(client, "t")] == [b"kept", b"next"]


def test_directories_are_kept_or_merged(broker_factory: BrokerFactory, tmp_path: Path) -> None:
    old, new, path = new_directories(tmp_path / "old", 2), new_directories(tmp_path / "new", 3), tmp_path / "backup.tar"
    original = broker_factory(log_dirs(*old))
    with original.connect() as client:
        create_in(client, "t", old[1], old[0], preallocate="true")
        for partition in (0, 1):
            client.append("t", batches.from_values("a", "b"), partition)
    cordon = ("--alter", "--broker", "1", "--add-config", f"cordoned.log.dirs={old[1]}")
    cli.run("configs", *cordon, bootstrap=original.bootstrap)
    back_up(original, path)
    for properties in (log_dirs(*new[:2]) | {"metadata.log.dir": str(new[2])}, {}):
        restore(path, copy := broker_factory(properties, start=False))
        copy.start()
        with copy.connect() as client:
            assert [client.end_offset("t", partition) for partition in (0, 1)] == [2, 2]
            assert list(replica_locations(client, "t", 0)) == [str(copy.log_directories[-1])]


def test_backup_needs_access_to_records(broker_factory: BrokerFactory, tmp_path: Path) -> None:
    result = try_backup(broker_factory({"odradek.http.data.access": "disabled"}), tmp_path / "backup.tar")
    assert result.returncode == 1 and "odradek.http.data.access" in result.stderr


def test_time_of_the_last_stored_backup_survives_a_restart(broker_factory: BrokerFactory, tmp_path: Path) -> None:
    broker = broker_factory()
    assert read_last_backup_s(broker) == 0 and 'id="last-backup">never<' in broker.http_get("/broker")
    back_up(broker, tmp_path / "backup.tar")
    time_ms = cli.run_json("backup", "verify", str(tmp_path / "backup.tar"))["timeMs"]
    with pytest.raises(AssertionError, match="cannot write /dev/full"):
        back_up(broker, Path("/dev/full" if Path("/dev/full").exists() else "/dev/full/absent"))
    broker.kill()
    broker.start()
    assert read_last_backup_s(broker) == time_ms / 1000
    assert time.strftime("%Y-%m-%d %H:%M:%S", time.gmtime(time_ms // 1000)) in broker.http_get("/broker")


# --- damaged and hostile archives


@pytest.fixture(scope="module")
def archive(tmp_path_factory: pytest.TempPathFactory) -> bytes:
    broker = BrokerProcess(tmp_path_factory.mktemp("original"))
    broker.start()
    try:
        with broker.connect() as client:
            client.create_topic("t", 2)
            client.append("t", batches.from_values("a", "b"))
        back_up(broker, broker.directory / "backup.tar")
    finally:
        broker.close()
    return (broker.directory / "backup.tar").read_bytes()


def test_any_truncation_or_changed_byte_is_reported(archive: bytes, tmp_path: Path, rng: random.Random) -> None:
    path = tmp_path / "backup.tar"
    damaged = [archive[:size] for size in (*range(0, len(archive), 512), len(archive) - 1)] + [archive + b"\0"]
    for position in range(rng.randrange(23), len(archive), 23):
        damaged.append(
            archive[:position] + bytes([archive[position] ^ 1 << rng.randrange(8)]) + archive[position + 1 :]
        )
    for data in damaged:
        path.write_bytes(data)
        assert "backup" in cli.run_expecting_error("backup", "verify", str(path))


def read_members(archive: bytes) -> Members:
    with tarfile.open(fileobj=io.BytesIO(archive)) as tar:
        return {each.name: tar.extractfile(each).read() for each in tar if each.name != CHECKSUMS}


def forge(members: Members) -> bytes:
    """Return an archive with correct checksums."""
    writer = ArchiveWriter()
    return b"".join([*writer.encode(create_member(*item) for item in members.items()), *writer.finish()])


def edit_manifest(old: bytes, new: bytes) -> Callable[[Members], bytes]:
    return lambda members: forge(members | {MANIFEST: members[MANIFEST].replace(old, new)})


def add_link(members: Members) -> bytes:
    header = tarfile.TarInfo("t-0/leader-epoch-checkpoint")
    header.type, header.linkname = tarfile.SYMTYPE, "../../escaped"
    return b"".join([*ArchiveWriter().encode(create_member(*item) for item in members.items()), header.tobuf()])


SEGMENT = "t-0/00000000000000000000.log"
ATTACKS: dict[str, Callable[[Members], bytes]] = {
    "truncated": lambda members: forge(members)[:-2500],
    "parent directory": lambda members: forge(members | {"../escaped": b"x"}),
    "parent of a log": lambda members: forge(members | {"t-0/../../escaped": b"x"}),
    "absolute path": lambda members: forge(members | {"/escaped": b"x"}),
    "control file": lambda members: forge(members | {".restore-in-progress": b""}),
    "symbolic link": add_link,
    "topic name": edit_manifest(b'"topic": "t"', b'"topic": "../escaped"'),
    "unknown topic": edit_manifest(b'"partition": 1', b'"partition": 2'),
    "cluster id": edit_manifest(b'"cluster_id": "', b'"cluster_id": "\\n'),
    "node id": edit_manifest(b'"node_id": 1', b'"node_id": -5'),
    "later format": edit_manifest(b'"format_version": 1', b'"format_version": 2'),
    "missing segment": lambda members: forge({name: data for name, data in members.items() if name != SEGMENT}),
    "invalid metadata": lambda members: forge(members | {"metadata.checkpoint": b"x" * 100}),
}


@pytest.mark.parametrize("attack", ATTACKS)
def test_hostile_archive_restores_nothing(archive: bytes, tmp_path: Path, attack: str) -> None:
    path, broker = tmp_path / "backup.tar", BrokerProcess(tmp_path / "broker")
    members = read_members(archive)
    path.write_bytes(ATTACKS[attack](members))
    cli.run_expecting_error("backup", "restore", str(path), "--to", str(broker.data_directory))
    assert not list(tmp_path.rglob("escaped*")) and not Path("/escaped").exists()
    assert not broker.data_directory.exists()
    path.write_bytes(archive)
    restore(path, broker)
    assert (broker.data_directory / SEGMENT).read_bytes() == members[SEGMENT]


def test_restore_needs_an_empty_destination(archive: bytes, tmp_path: Path) -> None:
    (path := tmp_path / "backup.tar").write_bytes(archive)
    assert "not empty" in cli.run_expecting_error("backup", "restore", str(path), "--to", str(tmp_path))
    assert list(tmp_path.iterdir()) == [path]
    cli.run("backup", "restore", str(path), "--to", str(tmp_path / "data"))
    assert stat.S_IMODE((tmp_path / "data").stat().st_mode) == 0o700
    assert "not empty" in cli.run_expecting_error("backup", "restore", str(path), "--to", str(tmp_path / "data"))


@pytest.mark.parametrize("signum", [signal.SIGINT, signal.SIGTERM, signal.SIGKILL], ids=lambda each: each.name)
def test_interrupted_restore_removes_only_its_own_files(archive: bytes, tmp_path: Path, signum: signal.Signals) -> None:
    """SAVE-05. A killed restore cannot clean up, so the next one does, and no broker starts in between."""
    volume, path = tmp_path / "disks" / "volume", tmp_path / "backup.tar"
    (volume / "lost+found").mkdir(parents=True)
    (volume / "lost+found" / "file").touch()
    existing = set(volume.parent.rglob("*"))
    broker = BrokerProcess(tmp_path / "broker", log_dirs(volume, volume.parent / "new" / "data"))
    command = [sys.executable, "-m", "odradek", "backup", "restore", "-", "--to", broker.properties["log.dirs"]]
    allow_sigint = partial(signal.signal, signal.SIGINT, signal.SIG_DFL)  # a background job ignores it
    with subprocess.Popen(command, stdin=subprocess.PIPE, preexec_fn=allow_sigint) as process:
        process.stdin.write(archive[:-1])
        process.stdin.flush()
        eventually((volume / SEGMENT).exists)
        process.send_signal(signum)
        assert process.wait(30)
    if signum == signal.SIGKILL:
        with pytest.raises(BrokerStartupError, match="restore"):
            broker.start()
    else:
        assert set(volume.parent.rglob("*")) == existing
    path.write_bytes(archive)
    restore(path, broker)


@pytest.mark.external
def test_restore_that_does_not_fit_leaves_the_disk_as_it_was(broker_factory: BrokerFactory, tmp_path: Path) -> None:
    """SAVE-05. Each directory would fit by itself."""
    if reason := mounts.unavailable_reason():
        skip_or_fail(reason)
    directories, path = new_directories(tmp_path / "old", 2), tmp_path / "backup.tar"
    broker = broker_factory(log_dirs(*directories))
    with broker.connect() as client:
        create_in(client, "t", *directories, preallocate="true")
        for partition in [0, 1] * 10:
            client.append("t", batches.of_size(1_000_000), partition)
    back_up(broker, path)
    with mounts.mounted(tmp_path / "disk", inodes=64) as disk:
        arguments = ("backup", "restore", str(path), "--to", f"{disk.path}/a,{disk.path}/b")
        disk.fill(leave_bytes=36_000_000)
        existing = set(disk.path.iterdir())
        assert "needs 41 MB" in cli.run_expecting_error(*arguments)
        assert set(disk.path.iterdir()) == existing

        disk.free()
        disk.exhaust_inodes()  # the check does not foresee this
        existing = set(disk.path.iterdir())
        for name in list(disk.path.glob(".filler-names/*")):
            name.unlink()
            if (result := cli.run_unchecked(*arguments)).code == 0:
                break
            assert "No space left" in result.err and set(disk.path.iterdir()) == existing
        assert result.code == 0


@pytest.mark.parametrize(
    "command", ["restore", "serve", "config", "topics --list --bootstrap-server localhost:1 --command-config"]
)
def test_backup_in_place_of_a_config_names_the_right_command(archive: bytes, tmp_path: Path, command: str) -> None:
    """SAVE-08."""
    (path := tmp_path / "backup.tar").write_bytes(archive)
    result = cli.run_unchecked(*command.split(), str(path))
    assert result.code and result.err.count("\n") == 1 and "odradek backup restore" in result.err
