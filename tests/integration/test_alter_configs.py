"""Altering configs, retention units and a zero file delete delay."""

import os

import pytest

from tests.integration.conftest import address
from tests.support.brokers.process import BrokerProcess
from tests.support.clients.admin import (
    DEFAULT_SOURCE,
    DELETE,
    SET,
    STATIC_BROKER_SOURCE,
    TOPIC_SOURCE,
    alter_configs,
    describe_configs,
    incremental_alter_configs,
)
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.faults.disk import START, partition_dir
from tests.support.formats import batches
from tests.support.formats.batches import Record

INVALID_CONFIG, INVALID_REQUEST = 40, 42


def test_alter_and_incremental_alter_topic_configs(broker: BrokerProcess, client: RawClient, make_name) -> None:
    topic = make_name()
    client.create_topic(topic, compression_type="gzip", flush_ms="100")
    keys = ("compression.type", "flush.ms", "cleanup.policy", "retention.ms")

    def has_overrides(**expected: tuple[str, int]) -> bool:
        """Return whether these are the only overrides. Changes may apply shortly after the response."""
        found = describe_configs(client, topic, *keys)
        overrides = {key.replace(".", "_"): row for key, row in found.items() if row[1] == TOPIC_SOURCE}
        return overrides == expected

    assert alter_configs(client, topic, {"compression.type": "gzip"}).error_code == 0
    gzip = ("gzip", TOPIC_SOURCE)
    eventually(lambda: has_overrides(compression_type=gzip), what="AlterConfigs to replace all overrides")
    assert describe_configs(client, topic, "flush.ms")["flush.ms"] == (str(2**63 - 1), DEFAULT_SOURCE)

    assert incremental_alter_configs(client, topic, [("cleanup.policy", SET, "delete")]).error_code == 0
    eventually(
        lambda: has_overrides(compression_type=gzip, cleanup_policy=("delete", TOPIC_SOURCE)),
        what="an override equal to the default",
    )
    assert incremental_alter_configs(client, topic, [("cleanup.policy", DELETE, None)]).error_code == 0
    eventually(lambda: has_overrides(compression_type=gzip), what="the override to be removed")
    assert describe_configs(client, topic, "cleanup.policy")["cleanup.policy"] == ("delete", DEFAULT_SOURCE)

    assert incremental_alter_configs(client, topic, [("retention.ms", SET, "abc")]).error_code == INVALID_CONFIG
    two = [("retention.ms", SET, "abc"), ("flush.ms", SET, "5")]
    assert incremental_alter_configs(client, topic, two).error_code == INVALID_CONFIG
    twice = [("retention.ms", SET, "1000"), ("retention.ms", SET, "2000")]
    assert incremental_alter_configs(client, topic, twice).error_code in (INVALID_CONFIG, INVALID_REQUEST)
    dry_run = incremental_alter_configs(client, topic, [("retention.ms", SET, "9000000")], validate_only=True)
    assert dry_run.error_code == 0
    assert incremental_alter_configs(client, topic, [("flush.ms", SET, "777")]).error_code == 0
    after = {"compression_type": gzip, "flush_ms": ("777", TOPIC_SOURCE)}
    eventually(lambda: has_overrides(**after), what="the flush.ms override to apply")

    # The new codec applies to later appends without a restart.
    assert incremental_alter_configs(client, topic, [("compression.type", SET, "lz4")]).error_code == 0
    after["compression_type"] = ("lz4", TOPIC_SOURCE)
    eventually(lambda: has_overrides(**after), what="the lz4 override to apply")
    client.append(topic, batches.from_values("v"))
    [stored] = batches.parse(client.fetch_all(topic))
    assert stored.codec == batches.LZ4

    broker.restart()
    with RawClient(address(broker)) as new_client:
        new_client.wait_for_topic(topic, 1)
        found = describe_configs(new_client, topic, *keys)
        overrides = {key for key, row in found.items() if row[1] == TOPIC_SOURCE}
        assert overrides == {"compression.type", "flush.ms"}
        assert found["flush.ms"] == ("777", TOPIC_SOURCE)


HOURS, MINUTES, MS = "log.retention.hours", "log.retention.minutes", "log.retention.ms"
UNITS = {
    "hours": ({HOURS: "1", "log.roll.hours": "2"}, "3600000", "7200000"),
    "minutes before hours": ({HOURS: "168", MINUTES: "10", "log.roll.hours": "3"}, "600000", "10800000"),
    "ms before minutes": (
        {HOURS: "168", MINUTES: "10", MS: "60000", "log.roll.hours": "168", "log.roll.ms": "5000"},
        "60000",
        "5000",
    ),
    "unlimited": ({MS: "-1", "log.roll.ms": "7000"}, "-1", "7000"),
}


@pytest.mark.parametrize("units", UNITS)
def test_retention_units_and_precedence(broker_factory, units: str) -> None:
    properties, retention, roll = UNITS[units]
    broker: BrokerProcess = broker_factory(properties)
    with RawClient(address(broker)) as client:
        client.create_topic("plain")
        client.create_topic("own", retention_ms="1234567", segment_ms="7654321")
        inheriting, overriding = (
            describe_configs(client, topic, "retention.ms", "segment.ms") for topic in ("plain", "own")
        )
        assert (inheriting["retention.ms"][0], inheriting["segment.ms"][0]) == (retention, roll)
        assert {source for _, source in inheriting.values()} <= {STATIC_BROKER_SOURCE, DEFAULT_SOURCE}
        assert overriding == {"retention.ms": ("1234567", TOPIC_SOURCE), "segment.ms": ("7654321", TOPIC_SOURCE)}


def test_zero_segment_delete_delay(broker_factory) -> None:
    properties = {
        "log.segment.delete.delay.ms": "0",
        "log.retention.check.interval.ms": "500",
        "log.initial.task.delay.ms": "100",
        "odradek.deleted.topic.retention.ms": "0",
    }
    broker: BrokerProcess = broker_factory(properties)
    with RawClient(address(broker)) as client:
        for number in range(3):
            deleted_topic = f"to-delete-{number}"
            client.create_topic(deleted_topic, 2)
            client.append(deleted_topic, batches.from_values("v"), 1)
            client.delete_topic(deleted_topic)

        def remaining_directories() -> list[str]:
            return [name for name in os.listdir(broker.data_directory) if name.startswith("to-delete")]

        eventually(lambda: not remaining_directories(), what="the deleted topics' directories to be removed")

        client.create_topic("aged", segment_ms="1", retention_ms="1000")
        for number in range(20):
            client.append("aged", batches.build([Record(b"v", timestamp=START + number * 10)]))
        eventually(lambda: client.start_offset("aged") == 20, what="all records to expire")
        eventually(
            lambda: len(list(partition_dir(broker, "aged").glob("0*"))) < 5,
            what="the expired segment files to be removed",
        )
        assert not list(partition_dir(broker, "aged").glob("*.deleted"))

        client.create_topic("rolling", segment_ms="1", retention_ms="-1")
        for number in range(100):
            assert client.append("rolling", batches.build([Record(b"v", timestamp=START + number // 2 * 10)])) == number
        logs = sorted(int(path.stem) for path in partition_dir(broker, "rolling").glob("*.log"))
        assert logs == list(range(0, 100, 2))
    assert broker.stop() in (0, 143)
