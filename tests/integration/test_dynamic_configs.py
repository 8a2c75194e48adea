"""Dynamic topic, broker and cluster-wide configs apply immediately and survive a restart."""

from __future__ import annotations

from pathlib import Path

import pytest

from odradek.broker.metadata.controller.configs import ConfigRecord
from odradek.broker.metadata.log import MetadataLog, Voter
from odradek.config.views import LogConfig
from odradek.storage.env.clock import SystemClock
from odradek.storage.env.posix import PosixFileSystem
from odradek.storage.log.partition_log import PartitionLog
from odradek.storage.types import TopicPartition
from tests.integration.conftest import address
from tests.support.brokers.process import BrokerProcess
from tests.support.clients.admin import BROKER, DELETE, SET, TOPIC, describe_configs, incremental_alter_configs
from tests.support.clients.raw_client import ConnectionClosed, RawClient, eventually
from tests.support.faults.disk import partition_dir
from tests.support.formats import batches
from tests.support.sim.rng import SeededRng

MESSAGE_TOO_LARGE = 10
CODEC_MASK, GZIP = 0x07, 1


@pytest.mark.parametrize("name", ["1", ""])
def test_broker_limit_applies_to_topics_without_override(broker: BrokerProcess, make_name, name: str) -> None:
    with RawClient(address(broker)) as client:
        inheriting, overriding = make_name(), make_name()
        client.create_topic(inheriting)
        client.create_topic(overriding, max_message_bytes="100000")
        batch = batches.from_values("x" * 1_000)

        def code(topic: str) -> int:
            return client.produce(topic, batch).error_code

        assert (code(inheriting), code(overriding)) == (0, 0)
        assert (
            incremental_alter_configs(
                client, name, [("message.max.bytes", SET, "500")], resource_type=BROKER
            ).error_code
            == 0
        )
        eventually(lambda: code(inheriting) == MESSAGE_TOO_LARGE, what="the size limit to apply")
        assert code(overriding) == 0
        assert (
            incremental_alter_configs(
                client, name, [("message.max.bytes", DELETE, None)], resource_type=BROKER
            ).error_code
            == 0
        )
        eventually(lambda: code(inheriting) == 0, what="the size limit to be removed")


def test_cluster_wide_codec_applies_to_next_append(broker: BrokerProcess, client: RawClient, make_name) -> None:
    topic = make_name()
    client.create_topic(topic)

    def stored_codec() -> int:
        offset = client.append(topic, batches.from_values("x" * 300))
        stored = client.fetch_all(topic, offset=offset)
        return int.from_bytes(stored[21:23], "big") & CODEC_MASK

    assert stored_codec() == 0
    assert (
        incremental_alter_configs(client, "", [("compression.type", SET, "gzip")], resource_type=BROKER).error_code == 0
    )
    eventually(lambda: stored_codec() == GZIP, what="gzip compression to apply")
    assert (
        incremental_alter_configs(client, "", [("compression.type", DELETE, None)], resource_type=BROKER).error_code
        == 0
    )
    eventually(lambda: stored_codec() == 0, what="the compression override to be removed")


def test_a_smaller_segment_size_rolls_at_the_next_append(broker: BrokerProcess, client: RawClient, make_name) -> None:
    topic = make_name()
    client.create_topic(topic)
    for _ in range(3):
        client.append(topic, batches.from_values("x" * 100))
    assert incremental_alter_configs(client, topic, [("internal.segment.bytes", SET, "300")]).error_code == 0

    def has_rolled() -> bool:
        client.append(topic, batches.from_values("x" * 100))
        return len(list(partition_dir(broker, topic).glob("*.log"))) > 1

    eventually(has_rolled, what="a second segment")


def test_topic_index_size_survives_restart(broker_factory) -> None:
    broker = broker_factory()
    with RawClient(address(broker)) as client:
        client.create_topic("small", segment_index_bytes="300")
        client.append("small", batches.from_values("x"))
    directory = partition_dir(broker, "small")

    def sizes() -> list[int]:
        return [next(directory.glob(f"*{suffix}")).stat().st_size for suffix in (".index", ".timeindex")]

    assert sizes() == [296, 300]
    broker.restart()
    assert sizes() == [296, 300]


def append_config_records(metadata_directory: Path, *records: ConfigRecord) -> None:
    """Append config records to a stopped broker's metadata log, bypassing validation."""
    fs, clock = PosixFileSystem(), SystemClock()
    tp = TopicPartition("__cluster_metadata", 0)
    log = PartitionLog.open(fs, clock, SeededRng(1), str(metadata_directory), tp, LogConfig())
    cluster_log = MetadataLog(fs, clock, log, Voter(1, bytes(16)), "any")
    cluster_log.load()
    cluster_log.append(records)
    cluster_log.close()


def test_invalid_stored_configs_are_ignored_with_warning(broker_factory, is_reference: bool) -> None:
    if is_reference:
        pytest.skip("this test cannot write to Apache Kafka's metadata log")
    broker = broker_factory({"log.retention.hours": "3"})
    with RawClient(address(broker)) as client:
        client.create_topic("t", flush_messages="7")
    broker.stop()
    append_config_records(
        broker.data_directory / "__cluster_metadata-0",
        ConfigRecord(resource_type=TOPIC, resource_name="t", name="flush.messages", value="often"),
        ConfigRecord(resource_type=TOPIC, resource_name="t", name="once.was.a.key", value="1"),
        ConfigRecord(resource_type=BROKER, resource_name="1", name="log.retention.ms", value="soon"),
        ConfigRecord(resource_type=BROKER, resource_name="", name="log.segment.bytes", value="3"),
        ConfigRecord(resource_type=BROKER, resource_name="", name="num.partitions", value="9"),
    )
    broker.start()
    for text in ("often", "soon", "log.segment.bytes", "num.partitions"):
        assert any("WARNING" in line and text in line for line in broker.log_text().splitlines()), text
    with RawClient(address(broker)) as client:
        found = describe_configs(client, "t", "flush.messages", "retention.ms", "segment.bytes")
        assert {key: value for key, (value, _) in found.items()} == {
            "flush.messages": str(2**63 - 1),
            "retention.ms": str(3 * 3_600_000),
            "segment.bytes": "1073741824",
        }
        client.append("t", batches.from_values("still served"))
        # Invalid broker configs do not block updates. Invalid topic configs do until they are fixed.
        assert (
            incremental_alter_configs(client, "", [("log.retention.ms", SET, "9")], resource_type=BROKER).error_code
            == 0
        )
        assert describe_configs(client, "t", "retention.ms")["retention.ms"][0] == "9"
        assert incremental_alter_configs(client, "t", [("segment.ms", SET, "5")]).error_code == 40
        assert incremental_alter_configs(client, "t", [("flush.messages", SET, "3")]).error_code == 0
        repaired = [("flush.messages", SET, "2"), ("once.was.a.key", DELETE, None)]
        assert incremental_alter_configs(client, "t", repaired).error_code == 0
        assert describe_configs(client, "t", "flush.messages")["flush.messages"][0] == "2"


def test_max_connections_is_dynamic_and_survives_restart(broker_factory, is_reference: bool) -> None:
    if is_reference:
        pytest.skip("Apache Kafka counts its internal connections and cannot shut down under this limit")
    broker = broker_factory()

    def can_connect() -> bool:
        try:
            with RawClient(address(broker)) as probe:
                probe.versions()
        except (OSError, ConnectionClosed):
            return False
        return True

    with RawClient(address(broker)) as client:
        assert can_connect()
        assert (
            incremental_alter_configs(client, "1", [("max.connections", SET, "1")], resource_type=BROKER).error_code
            == 0
        )
        eventually(lambda: not can_connect(), what="the connection limit to apply")
    broker.restart()

    def try_remove_limit() -> bool:
        """Remove the limit. May fail until the broker notices that the previous connection closed."""
        try:
            with RawClient(address(broker)) as client:
                client.versions()
                assert not can_connect()
                return (
                    incremental_alter_configs(
                        client, "1", [("max.connections", DELETE, None)], resource_type=BROKER
                    ).error_code
                    == 0
                )
        except ConnectionClosed:
            return False

    eventually(try_remove_limit, what="the only connection slot to become free")
    with RawClient(address(broker)):
        eventually(can_connect, what="the connection limit to be removed")
