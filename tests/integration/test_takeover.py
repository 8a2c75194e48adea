"""Directories that the broker cannot serve faithfully are rejected unchanged, even if they need recovery."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import pytest

from odradek.broker.metadata.errors import MetadataError
from odradek.broker.metadata.image import MetadataImage
from odradek.broker.metadata.replay import replay_metadata
from odradek.broker.metadata.serde import build_control_batch, build_data_batch
from odradek.broker.metadata.snapshot import encode_snapshot
from odradek.broker.metadata.topic_names import REMOTE_LOG_METADATA
from odradek.broker.server.broker import Broker
from odradek.config.keys.security import STANDARD_AUTHORIZER
from odradek.config.loader import load_config
from odradek.protocol.records.batch import iter_batches
from odradek.protocol.records.builder import build_batch
from odradek.protocol.stored import cluster, raft, remote_log
from odradek.protocol.stored.framing import encode_metadata_record
from odradek.storage.env.posix import PosixFileSystem
from odradek.storage.errors import StorageError
from tests.integration.test_startup_failures import FIRST_LOG, METADATA, read_files
from tests.support.clients import cli

TOPIC_ID = bytes(range(16))
TOPIC = cluster.TopicRecord(name="t", topic_id=TOPIC_ID)
BOOTSTRAP_FILES = ["bootstrap.checkpoint", f"{METADATA}/{0:020}-{0:010}.checkpoint"]
META_PROPERTIES = "version=1\nnode.id=1\ncluster.id=kafka\n"


def feature(name: str, level: int) -> object:
    return cluster.FeatureLevelRecord(name=name, feature_level=level)


def records(*messages: object, offset: int = 1) -> bytearray:
    return build_data_batch(messages, metadata_version=30, base_offset=offset, epoch=1, timestamp_ms=1)


def control(message) -> bytearray:
    return build_control_batch([message], base_offset=1, epoch=1, timestamp_ms=1)


def write_crashed_node(root: Path, batch: bytes = b"", **quorum_state: object) -> None:
    """Write a directory in which recovery would truncate the log, rebuild indexes and delete a partial snapshot."""
    (root / METADATA).mkdir(parents=True)
    (root / "meta.properties").write_text(META_PROPERTIES)
    (root / METADATA / FIRST_LOG).write_bytes(records(feature("metadata.version", 30), offset=0) + batch + b"torn")
    (root / METADATA / f"{1:020}-{1:010}.checkpoint.part").touch()
    (root / METADATA / "quorum-state").write_text(json.dumps({"leaderId": 1, "leaderEpoch": 1, **quorum_state}))


async def start_and_stop(root: Path, *overrides: str) -> None:
    defaults = [f"log.dirs={root}", "listeners=PLAINTEXT://127.0.0.1:0", "odradek.http.listener="]
    broker = Broker(load_config(None, {}, [*defaults, *overrides]).resolver, open_files_limit=1024)
    await broker.start()
    assert await broker.stop() == 0


async def check_rejected(root: Path, reason: str, *overrides: str) -> None:
    before = read_files(root)
    with pytest.raises((MetadataError, StorageError), match=reason):
        await start_and_stop(root, *overrides)
    assert read_files(root) == before


def read_image(root: Path) -> MetadataImage:
    return replay_metadata(PosixFileSystem(), str(root / METADATA), "").image


UNSUPPORTED = {
    "nodes .1, 2, 3": control(raft.LeaderChangeMessage(voters=[raft.LeaderChangeVoter(voter_id=n) for n in (1, 2, 3)])),
    "nodes .1, 4": control(raft.VotersRecord(voters=[raft.VotersVoter(voter_id=n) for n in (1, 4)])),
    "kraft.version 2": control(raft.KRaftVersionRecord(k_raft_version=2)),
    "metadata.version 34": records(feature("metadata.version", 34)),
    "transaction.version 3": records(feature("transaction.version", 3)),
    "after Kafka 4.4": build_batch([(None, bytes([1, 99, 0, 0]))], base_offset=1, leader_epoch=1, timestamp=1),
    "ZooKeeper is unfinished": records(cluster.ZkMigrationStateRecord(zk_migration_state=1)),
}


@pytest.mark.parametrize("reason", UNSUPPORTED)
async def test_unsupported_metadata_cannot_be_allowed(tmp_path: Path, reason: str) -> None:
    write_crashed_node(tmp_path, UNSUPPORTED[reason])
    await check_rejected(tmp_path, reason, "odradek.allow.unsupported=other-brokers,tiered-storage")


@pytest.mark.parametrize("state", [{"currentVoters": [{"voterId": 1}, {"voterId": 2}]}, {"leaderId": 2}])
async def test_other_voters_in_quorum_state_are_rejected(tmp_path: Path, state: dict) -> None:
    write_crashed_node(tmp_path, **state)
    await check_rejected(tmp_path, "quorum of nodes")


@pytest.mark.parametrize(
    ("name", "record"),
    [
        ("other-brokers", cluster.RegisterBrokerRecord(broker_id=2)),
        ("other-brokers", cluster.PartitionRecord(topic_id=TOPIC_ID, partition_id=0, replicas=[1, 2], isr=[2])),
        (
            "tiered-storage",
            cluster.ConfigRecord(resource_type=2, resource_name="t", name="remote.storage.enable", value="True"),
        ),
    ],
)
async def test_unsupported_feature_must_be_allowed(tmp_path: Path, name: str, record: object) -> None:
    write_crashed_node(tmp_path, records(TOPIC, record))
    await check_rejected(tmp_path, f"add {name} to")
    await start_and_stop(tmp_path, f"odradek.allow.unsupported={name}")
    await check_rejected(tmp_path, f"add {name} to")


TIERED = cluster.ConfigRecord(resource_type=2, resource_name="t", name="remote.storage.enable", value="true")


def tiering(store: Path) -> tuple[str, str]:
    return "remote.log.storage.system.enable=true", f"odradek.object.store.url={store.as_uri()}"


async def test_tiered_topic_needs_both_settings(tmp_path: Path) -> None:
    root, (enable, url) = tmp_path / "data", tiering(tmp_path / "store")
    write_crashed_node(root, records(TOPIC, TIERED))
    await check_rejected(root, "unless you set remote.log.storage.system.enable", url)
    await start_and_stop(root, enable, url)
    await check_rejected(root, "unless you set remote.log.storage.system.enable")


@pytest.mark.parametrize("partition", [0, 1])
async def test_catalog_of_a_plugin_must_be_allowed_and_stays_unchanged(tmp_path: Path, partition: int) -> None:
    root, settings, catalog_id = tmp_path / "data", tiering(tmp_path / "store"), bytes(range(1, 17))
    catalog = [
        cluster.TopicRecord(name=REMOTE_LOG_METADATA, topic_id=catalog_id),
        *(
            cluster.PartitionRecord(topic_id=catalog_id, partition_id=index, replicas=[1], isr=[1], leader=1)
            for index in range(2)
        ),
    ]
    write_crashed_node(root, records(TOPIC, TIERED, *catalog))
    value = encode_metadata_record(remote_log.RemoteLogSegmentMetadataRecord(custom_metadata=b"plugin"))
    path = root / f"{REMOTE_LOG_METADATA}-{partition}" / FIRST_LOG
    path.parent.mkdir()
    path.write_bytes(batch := build_batch([(None, value)], leader_epoch=0, timestamp=1))
    await check_rejected(root, "segments that a plugin has stored")
    await check_rejected(root, "segments that a plugin has stored", *settings)
    await start_and_stop(root, *settings, "odradek.allow.unsupported=tiered-storage")
    assert b"".join(file.read_bytes() for file in root.glob(f"{REMOTE_LOG_METADATA}-*/*.log")) == batch


async def test_stored_acls_need_an_authorizer(tmp_path: Path) -> None:
    write_crashed_node(tmp_path, records(cluster.AccessControlEntryRecord(id=TOPIC_ID)))
    await check_rejected(tmp_path, "set authorizer.class.name")
    await start_and_stop(tmp_path, f"authorizer.class.name={STANDARD_AUTHORIZER}")
    await check_rejected(tmp_path, "set authorizer.class.name")


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("principal.builder.class", "com.example.Builder"),
        ("listener.name.plaintext.principal.builder.class", "com.example.Builder"),
        ("listener.name.plaintext.ssl.keystore.location", "${file:/secrets:key}"),
    ],
)
async def test_stored_security_config_is_not_ignored(tmp_path: Path, name: str, value: str) -> None:
    record = cluster.ConfigRecord(resource_type=4, resource_name="1", name=name, value=value)
    write_crashed_node(tmp_path, records(record))
    await check_rejected(tmp_path, f"odradek.ignore.dynamic.configs={name}")
    await start_and_stop(tmp_path, f"odradek.ignore.dynamic.configs={name}")


async def test_zookeeper_directory_without_partitions_is_rejected(tmp_path: Path) -> None:
    (tmp_path / "meta.properties").write_text("version=0\nbroker.id=1\ncluster.id=kafka\n")
    await check_rejected(tmp_path, "ZooKeeper")


async def test_dedicated_metadata_directory_keeps_its_identity(tmp_path: Path) -> None:
    write_crashed_node(tmp_path / "metadata")
    dirs = (f"log.dirs={tmp_path}/data", f"metadata.log.dir={tmp_path}/metadata")
    await start_and_stop(tmp_path / "data")
    await check_rejected(tmp_path, "belongs to cluster kafka", *dirs)
    shutil.rmtree(tmp_path / "data")
    await check_rejected(tmp_path, "belongs to node.id 1", *dirs, "node.id=2")
    await start_and_stop(tmp_path, *dirs)
    assert all("cluster.id=kafka" in (tmp_path / name / "meta.properties").read_text() for name in ("data", "metadata"))


@pytest.mark.parametrize("file", BOOTSTRAP_FILES)
@pytest.mark.parametrize("is_first_startup_interrupted", [False, True])
async def test_damaged_bootstrap_records_are_not_replaced_with_defaults(
    tmp_path: Path, file: str, is_first_startup_interrupted: bool
) -> None:
    def encode(*levels: object) -> bytes:
        initial = [*levels, cluster.UserScramCredentialRecord(name="alice", mechanism=1)]
        return encode_snapshot(iter(initial), metadata_version=29, epoch=0, last_timestamp_ms=0, now_ms=0)

    (tmp_path / file).parent.mkdir(exist_ok=True)
    (tmp_path / "meta.properties").write_text(META_PROPERTIES)
    if is_first_startup_interrupted:
        election = raft.LeaderChangeMessage(leader_id=1, voters=[raft.LeaderChangeVoter(voter_id=1)])
        batch = build_control_batch([election], base_offset=0, epoch=1, timestamp_ms=1)
        (tmp_path / METADATA).mkdir(exist_ok=True)
        (tmp_path / METADATA / FIRST_LOG).write_bytes(batch)
    intact = encode(feature("metadata.version", 29))
    truncated = [intact[: position + extra] for position, _ in iter_batches(intact) for extra in (0, 65)]
    if file == "bootstrap.checkpoint":  # only the snapshot may lack records
        truncated.append(encode_snapshot(iter(()), metadata_version=29, epoch=0, last_timestamp_ms=0, now_ms=0))
    for content in (*truncated, intact.replace(b"alice", b"alicE"), encode(), encode(feature("metadata.version", 0))):
        (tmp_path / file).write_bytes(content)
        assert cli.run_unchecked("verify", "--jobs", "1", str(tmp_path)).code == 1
        assert cli.run_unchecked("repair", "--execute", str(tmp_path)).code != 0
        assert (tmp_path / file).read_bytes() == content
        await check_rejected(tmp_path, file)
    (tmp_path / file).write_bytes(b"\1" + intact[1:])  # the CRC does not cover the base offset
    cli.run_unchecked("repair", "--execute", str(tmp_path))
    await start_and_stop(tmp_path)
    (tmp_path / file).write_bytes(b"")  # no longer needed
    await start_and_stop(tmp_path)
    assert list(read_image(tmp_path).access.credentials) == [("alice", 1)]


@pytest.mark.parametrize("file", BOOTSTRAP_FILES)
async def test_directory_that_kafka_only_formatted_keeps_its_bootstrap_records(tmp_path: Path, file: str) -> None:
    def format_directory(level: int) -> None:
        initial = [feature("metadata.version", level), cluster.UserScramCredentialRecord(name="alice", mechanism=1)]
        content = encode_snapshot(iter(initial), metadata_version=level, epoch=0, last_timestamp_ms=0, now_ms=0)
        (tmp_path / file).parent.mkdir(exist_ok=True)
        (tmp_path / file).write_bytes(content)
        (tmp_path / "meta.properties").write_text(META_PROPERTIES)

    format_directory(34)
    await check_rejected(tmp_path, "metadata.version 34")
    format_directory(19)
    await start_and_stop(tmp_path)
    (tmp_path / file).unlink()  # Kafka reads the records from the log
    image = read_image(tmp_path)
    assert (image.features, list(image.access.credentials)) == ({"metadata.version": 19}, [("alice", 1)])
    assert json.loads((tmp_path / METADATA / "quorum-state").read_text())["currentVoters"] == [{"voterId": 1}]


async def test_snapshot_keeps_the_state_of_unimplemented_features(tmp_path: Path) -> None:
    unused = [
        cluster.DelegationTokenRecord(token_id="token", renewers=["User:bob"]),
        cluster.RegisterControllerRecord(controller_id=1),
        cluster.ZkMigrationStateRecord(zk_migration_state=3),
    ]
    config = cluster.ConfigRecord(resource_type=64, resource_name="r", name="unknown", value="v")
    write_crashed_node(tmp_path, records(*unused, config, feature("streams.version", 1)))
    await start_and_stop(tmp_path, "metadata.log.max.record.bytes.between.snapshots=1")
    (tmp_path / METADATA / FIRST_LOG).unlink()
    image = read_image(tmp_path)
    assert list(image.uninterpreted_records.values()) == unused
    assert (image.configs, image.features["streams.version"]) == ({(64, "r"): {"unknown": "v"}}, 1)
