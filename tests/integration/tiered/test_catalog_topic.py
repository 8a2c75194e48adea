"""Neither clients nor broker defaults can harm `__remote_log_metadata`."""

from __future__ import annotations

import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

from odradek.broker.metadata.topic_names import REMOTE_LOG_METADATA as CATALOG
from odradek.protocol.errors import ErrorCode
from tests.support.brokers import log_dirs
from tests.support.brokers.process import BrokerFactory, BrokerProcess
from tests.support.brokers.tiered import (
    TIERED_TOPIC,
    create_tiered_topic,
    fill_segments,
    remote_base_offsets,
    remote_objects,
    tiered_properties,
    wait_until_remote_only,
)
from tests.support.clients import admin, cli
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.faults.injected_disk import InjectedDisk
from tests.support.formats import batches


def test_clients_cannot_change_the_catalog(client: RawClient) -> None:
    topic = {"name": CATALOG, "num_partitions": 50, "replication_factor": 1}
    topic["configs"] = [{"name": "retention.ms", "value": "1"}]
    assert client.request("create_topics", 7, topics=[topic], timeout_ms=15000).topics[0].num_partitions == 1
    assert admin.describe_configs(client, CATALOG, "retention.ms") == {"retention.ms": ("-1", admin.TOPIC_SOURCE)}
    topic_id = client.wait_for_topic(CATALOG, 1)
    assert not client.topic(CATALOG).is_internal  # as in Kafka

    for client_id in ("test", "__admin_client"):
        with RawClient(client.address, client_id=client_id) as producer:
            assert producer.produce(CATALOG, batches.from_values("a")).error_code == ErrorCode.INVALID_TOPIC_EXCEPTION
    assert admin.delete_records(client, CATALOG, -1).error_code == ErrorCode.INVALID_TOPIC_EXCEPTION
    growth = [{"name": CATALOG, "count": 2, "assignments": None}]
    results = [
        *client.request("delete_topics", 6, topics=[{"name": CATALOG}], timeout_ms=15000).responses,
        *client.request("delete_topics", 6, topics=[{"name": None, "topic_id": topic_id}], timeout_ms=15000).responses,
        *client.request("create_partitions", 3, topics=growth, timeout_ms=15000).results,
        admin.alter_configs(client, CATALOG, {}),
        admin.incremental_alter_configs(client, CATALOG, [("retention.ms", admin.DELETE, None)]),
        admin.incremental_alter_configs(client, CATALOG, [("retention.bytes", admin.SET, "1")]),
        admin.incremental_alter_configs(client, CATALOG, [("cleanup.policy", admin.APPEND, "compact")]),
        admin.incremental_alter_configs(client, CATALOG, [("remote.storage.enable", admin.SET, "true")]),
    ]
    assert {result.error_code for result in results} == {ErrorCode.POLICY_VIOLATION}
    admin.set_configs(client, CATALOG, retention_ms="-1", file_delete_delay_ms="0")


def test_topic_can_be_deleted_without_tiered_storage(broker_factory: BrokerFactory) -> None:
    broker = broker_factory({})
    with RawClient((broker.host, broker.port)) as client:
        client.create_topic(CATALOG)
        client.delete_topic(CATALOG)


def read_all(broker: BrokerProcess, topic: str) -> list[int]:
    with RawClient((broker.host, broker.port)) as client:
        return [batch.base_offset for batch in batches.parse(client.fetch_all(topic))]


def test_catalog_survives_hostile_defaults_and_a_move(broker_factory: BrokerFactory, tmp_path: Path) -> None:
    directories = log_dirs.new_directories(tmp_path, 2)
    defaults = {
        "log.retention.ms": "1",
        "log.retention.bytes": "1",
        "log.cleanup.policy": "compact,delete",
        "message.max.bytes": "100",
        "log.message.timestamp.type": "LogAppendTime",
        "log.message.timestamp.before.max.ms": "0",
        "compression.type": "gzip",
        "log.roll.ms": "1",
    }
    broker = broker_factory(tiered_properties(tmp_path / "store") | log_dirs.log_dirs(*directories) | defaults)
    own_configs = {"retention_ms": "-1", "retention_bytes": "-1", "cleanup_policy": "delete", "segment_ms": "3600000"}
    with RawClient((broker.host, broker.port)) as client:
        create_tiered_topic(client, "t", max_message_bytes="1000000", compression_type="producer", **own_configs)
        assert CATALOG not in client.topic_names()
        wait_until_remote_only(broker, "t", fill_segments(client, "t", 2))
        [target] = [path for path in directories if str(path) not in log_dirs.replica_locations(client, CATALOG)]
        assert log_dirs.move(client, target, CATALOG) == 0
        log_dirs.wait_until_only_in(client, target, CATALOG)
        wait_until_remote_only(broker, "t", fill_segments(client, "t", 2) - 1)
    broker.restart()
    assert read_all(broker, "t") == list(range(10))


def test_copying_resumes_after_the_disk_of_the_catalog_was_full(broker_factory: BrokerFactory, tmp_path: Path) -> None:
    disk, [other] = InjectedDisk(tmp_path / "disk"), log_dirs.new_directories(tmp_path, 1)
    broker = broker_factory(tiered_properties(tmp_path / "store") | log_dirs.log_dirs(other, disk.path), start=False)
    disk.attach(broker)
    broker.start()
    with RawClient((broker.host, broker.port)) as client:
        log_dirs.create_in(client, CATALOG, disk.path)
        log_dirs.create_in(client, "t", other, **TIERED_TOPIC)
        wait_until_remote_only(broker, "t", fill_segments(client, "t", 1))
        disk.fill()
        fill_segments(client, "t", 2)
        eventually(lambda: "log directory full" in broker.log_text())
        assert (read_all(broker, "t"), remote_base_offsets(broker, "t")) == (list(range(8)), [0])
        disk.free()
        wait_until_remote_only(broker, "t", 6)
    broker.restart()
    assert read_all(broker, "t") == list(range(8))


def flip_bit(directory: Path) -> None:
    [path] = directory.glob("*.log")
    data = bytearray(path.read_bytes())
    data[100] ^= 1
    path.write_bytes(data)


def empty_directory(directory: Path) -> None:
    """Leave no trace of the records."""
    shutil.rmtree(directory)
    for name in ("first-flushes", "recovery-point-offset-checkpoint", "replication-offset-checkpoint"):
        (directory.parent / name).unlink(missing_ok=True)


@pytest.mark.parametrize(
    "damage", [empty_directory, *(pytest.param(damage, marks=pytest.mark.full) for damage in (flip_bit, shutil.rmtree))]
)
def test_damaged_catalog_gives_errors_until_it_is_rebuilt(
    request: pytest.FixtureRequest, tmp_path: Path, damage: Callable[[Path], None]
) -> None:
    broker = BrokerProcess(tmp_path / "broker", tiered_properties(tmp_path / "store"))  # it logs errors
    request.addfinalizer(broker.close)
    broker.start()
    with RawClient((broker.host, broker.port)) as client:
        create_tiered_topic(client, "t")
        wait_until_remote_only(broker, "t", fill_segments(client, "t", 2))
    assert broker.stop() == 0
    objects = remote_objects(broker, "t")
    damage(broker.data_directory / f"{CATALOG}-0")
    for _ in range(2):  # a repair fills the gap with placeholders, which must not pass for a complete catalog
        broker.start()
        with RawClient((broker.host, broker.port)) as client:
            assert client.fetch("t", 0).error_code not in (ErrorCode.NONE, ErrorCode.OFFSET_OUT_OF_RANGE)
            assert (client.start_offset("t"), client.fetch("t", 4).error_code) == (0, ErrorCode.NONE)
        assert broker.stop() == 0
        assert any("catalog" in line or CATALOG in line for line in broker.logged_errors())
        cli.run_unchecked("repair", "--execute", "--jobs", "1", str(broker.data_directory))
    assert remote_objects(broker, "t") == objects
    cli.run("restore", str(broker.properties_path), "--catalog-only")
    broker.start()
    assert read_all(broker, "t") == list(range(5))
    with RawClient((broker.host, broker.port)) as client:
        wait_until_remote_only(broker, "t", fill_segments(client, "t", 1) - 1)
