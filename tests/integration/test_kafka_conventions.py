"""Settings, directories and requests that are unusual, but that work with Apache Kafka."""

from __future__ import annotations

import asyncio
import socket
import struct
from pathlib import Path

import pytest

from odradek.broker.server.broker import Broker
from odradek.broker.tools.cli import main
from odradek.config.builders import build_group_coordinator_config
from odradek.config.loader import load_config
from odradek.storage.checkpoints.metadata_files import MetaProperties, read_meta_properties, write_meta_properties
from odradek.storage.env.posix import PosixFileSystem
from tests.integration.conftest import address
from tests.support.brokers.process import BrokerProcess, is_reference_run
from tests.support.clients import groups
from tests.support.clients.consumer_groups import RawConsumerMember
from tests.support.clients.metrics_scraper import scrape
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.formats import batches
from tests.support.formats.batches import Record

pytestmark = pytest.mark.skipif(is_reference_run(), reason="uses Odradek's configs, log and tools")

PADDED_ID = "b2RyYWRlay1leGFtcGxlMQ=="
PROPERTIES = {
    "odradek.cluster.id": PADDED_ID,
    "odradek.log.page.cache.budget.bytes": str(16 << 20),
    "default.replication.factor": "3",
    "offsets.topic.num.partitions": "1",
    "offsets.retention.check.interval.ms": "100",
}
OFFSETS = "__consumer_offsets"


def test_padded_cluster_id_is_reported(client: RawClient) -> None:
    assert client.metadata([]).cluster_id == PADDED_ID


def test_meta_properties_use_java_escapes(tmp_path: Path) -> None:
    fs, path = PosixFileSystem(), str(tmp_path)
    (tmp_path / "meta.properties").write_text("#\nnode.id=1\ncluster.id=" + PADDED_ID.replace("=", r"\="))
    assert read_meta_properties(fs, path).cluster_id == PADDED_ID
    write_meta_properties(fs, path, properties := MetaProperties(" é \\:\U0001f600 ", 1, None))
    assert read_meta_properties(fs, path) == properties


def test_java_spellings_of_config_values_are_accepted() -> None:
    assignor = "group.consumer.assignors=org.apache.kafka.coordinator.group.assignor.RangeAssignor"
    resolver = load_config(None, {}, [assignor, "log.cleaner.min.cleanable.ratio=0.25d"]).resolver
    assert build_group_coordinator_config(resolver).consumer.assignors == ("range",)
    assert resolver.get("log.cleaner.min.cleanable.ratio") == 0.25


def test_failed_auto_creation_logs_its_cause_once(broker: BrokerProcess, client: RawClient) -> None:
    assert [client.metadata([name], create=True).topics[0].error_code for name in "ab"] == [3, 3]
    [line] = [line for line in broker.log_text().splitlines() if "auto-create" in line]
    assert "WARNING" in line and "default.replication.factor=3" in line


def test_page_cache_gauge_shows_configured_budget(broker: BrokerProcess) -> None:
    assert list(scrape(broker)["odradek_log_page_cache_budget_bytes"].values()) == [16 << 20]


def test_sasl_requests_get_illegal_sasl_state(client: RawClient) -> None:
    assert client.request("sasl_handshake", 1, mechanism="PLAIN").error_code == 34
    assert client.request("sasl_authenticate", 2, auth_bytes=b"").error_code == 34


@pytest.mark.skipif(not socket.has_dualstack_ipv6(), reason="needs IPv6")
@pytest.mark.parametrize("host", ["", "0.0.0.0"])
@pytest.mark.parametrize("loopback", ["::1", "::ffff:127.0.0.1", "127.0.0.1"])
async def test_wildcard_listener_is_dual_stack(tmp_path: Path, monkeypatch, host: str, loopback: str) -> None:
    has_ipv6, bind = ":" in loopback, socket.socket.bind

    def bind_loopback_only(sock: socket.socket, requested: tuple[str, int]) -> None:
        assert requested[0] == ("::" if has_ipv6 else host)
        bind(sock, (loopback, 0))

    monkeypatch.setattr(socket.socket, "bind", bind_loopback_only)
    monkeypatch.setattr(socket, "has_dualstack_ipv6", lambda: has_ipv6)
    overrides = [f"log.dirs={tmp_path}", f"listeners=PLAINTEXT://{host}:0", "odradek.http.listener="]
    # An IPv4 client is admitted only if its address is unmapped.
    overrides += ["max.connections.per.ip=0", "max.connections.per.ip.overrides=127.0.0.1:1,::1:1"]
    overrides += ["advertised.listeners=PLAINTEXT://localhost:0"]
    broker = Broker(load_config(None, {}, overrides).resolver, open_files_limit=1024)
    await broker.start()
    try:
        with RawClient((loopback.removeprefix("::ffff:"), broker.listeners[0].port)) as client:
            assert await asyncio.to_thread(client.versions)
    finally:
        await broker.stop()


def test_folder_without_log_is_left_alone(broker_factory) -> None:
    broker = broker_factory({}, start=False)
    for name in ("backup-2024", "notes-0"):
        (broker.data_directory / name).mkdir(parents=True)
        (broker.data_directory / name / "mine.txt").touch()
    broker.start()
    with RawClient(address(broker)) as client:
        client.create_topic("notes")
        client.delete_topic("notes")
    broker.stop()
    assert [path.name for path in (broker.data_directory / "backup-2024").iterdir()] == ["mine.txt"]
    assert any("WARNING" in line and "backup-2024" in line for line in broker.log_text().splitlines())
    assert list(broker.data_directory.glob("notes-0*-stray/mine.txt")), "must not be deleted with the topic"
    assert main(["verify", str(broker.data_directory)]) == 0


def test_requests_store_nothing_that_verify_rejects(broker: BrokerProcess, connect) -> None:
    client = connect(client_id="__admin_client")
    client.create_topic("odd")
    for producer_id, epoch in ((-1, 0), (-2, 0), (5, -1)):
        topics = [{"name": "odd", "partition_indexes": [0]}]
        marker = {
            "producer_id": producer_id,
            "producer_epoch": epoch,
            "transaction_result": False,
            "coordinator_epoch": 0,
            "topics": topics,
        }
        assert (
            client.request("write_txn_markers", 1, markers=[marker]).markers[0].topics[0].partitions[0].error_code == 87
        )
    groups.find_coordinator(client, "g")
    for key in (b"\0", b"\0\1\0\x09short", b"\0\2\0\1g"):
        assert client.produce(OFFSETS, batches.build([Record(b"junk", key)])).error_code == 87
    for timestamp, code in ((2000, 0), (2**60, 32)):
        flagged = batches.from_values("v", timestamp=timestamp, attributes=8, max_timestamp=1000)
        assert client.produce("odd", flagged).error_code == code
    records = [Record(b"v", timestamp=1)] * 2
    parts = [batches.encode_record(record, index, 1) for index, record in enumerate(records)]
    skippable_frame = struct.pack("<II", 0x184D2A5F, 1) + b"x"
    for codec, suffix in ((batches.SNAPPY, b""), (batches.ZSTD, skippable_frame)):
        section = b"".join(batches.compress(codec, part) + suffix for part in parts)
        client.append("odd", batches.build(records, codec=codec, section=section))
    broker.stop()
    assert main(["verify", str(broker.data_directory)]) == 0


def test_share_group_reserves_its_id(broker: BrokerProcess, connect) -> None:
    client = connect(client_id="__admin_client")
    client.create_topic("in")
    groups.find_coordinator(client, "g")
    client.append(OFFSETS, batches.build([Record(b"\0\0\1\1\1\0", b"\0\x0f\0\5share")]))  # no share-partitions
    broker.restart()
    client = connect()
    eventually(lambda: RawConsumerMember(client, "share", "m").join("in").error_code == 69)
    assert groups.RawClassicMember(client, "share").try_join().error_code == 23
    assert groups.RawClassicMember(client, "share").commit("in", 1, version=9) == 69
    assert client.request("delete_groups", 2, groups_names=["share"]).results[0].error_code == 0
