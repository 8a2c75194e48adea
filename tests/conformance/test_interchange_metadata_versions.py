"""Log directories keep their metadata.version when moved between Apache Kafka and Odradek.

Each broker writes the record versions for that metadata.version. From 4.3-IV0, broker registrations include cordoned
log directories, so Kafka's tools see the directories that Odradek cordons.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from odradek.broker.metadata.features import METADATA_VERSION_NAMES, default_levels
from tests.support.brokers.log_dirs import describe, log_dirs, new_directories, replica_locations, wait_for_leaders
from tests.support.brokers.process import BrokerProcess, BrokerSwitcher, KafkaProcess, PreviousKafkaProcess
from tests.support.clients import tool_host
from tests.support.clients.admin import BROKER, DELETE, SET, describe_configs, incremental_alter_configs
from tests.support.clients.offsets import commit, fetch_committed
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.clients.routing_client import RoutingClient
from tests.support.formats import batches

pytestmark = pytest.mark.jvm

PROPERTIES = {
    "offsets.topic.num.partitions": "1",
    "broker.session.timeout.ms": "3000",
    "broker.heartbeat.interval.ms": "200",
}
CORDONED = "cordoned.log.dirs"


class OdradekAtRelease42(BrokerProcess):
    def default_properties(self) -> dict[str, str]:
        return {**super().default_properties(), "odradek.release.version": "4.2"}


def connect(broker: BrokerProcess) -> RawClient:
    """Return a client that waits for leaders, because the short session timeout can fence a slow Kafka node."""
    return RoutingClient((broker.host, broker.port))


def finalized_levels(client: RawClient) -> dict[str, int]:
    response = client.request("api_versions", 4, client_software_name="test", client_software_version="1")
    return {feature.name: feature.max_version_level for feature in response.finalized_features}


def finalized_level(client: RawClient) -> int:
    return finalized_levels(client)["metadata.version"]


def snapshot_state(client: RawClient) -> dict[str, Any]:
    """Return the state that must be identical on both brokers."""
    return {
        "features": finalized_levels(client),
        "data": {topic: client.fetch_all(topic) for topic in ("topic-a", "topic-b")},
        "config": describe_configs(client, "topic-a", "retention.ms", "segment.bytes"),
        "group": fetch_committed(client, "group", "topic-a"),
    }


def cordon(client: RawClient, *paths: Path) -> None:
    value = ",".join(map(str, paths))
    change = (CORDONED, SET, value) if value else (CORDONED, DELETE, None)
    assert incremental_alter_configs(client, "1", [change], resource_type=BROKER).error_code == 0
    eventually(lambda: cordoned(client) == set(map(str, paths)))


def cordoned(client: RawClient) -> set[str]:
    return {path for path, log_dir in describe(client, version=5).items() if log_dir.is_cordoned}


def directory_id(path: Path) -> str:
    lines = (path / "meta.properties").read_text().splitlines()
    return dict(line.split("=", 1) for line in lines if "=" in line)["directory.id"]


def broker_registration_records(broker: BrokerProcess) -> Iterator[tuple[str, int, list[str] | None]]:
    """Yield (type, version, cordoned directories) of broker records, as read by kafka-dump-log."""
    log = broker.log_directories[0] / "__cluster_metadata-0" / "00000000000000000000.log"
    for line in tool_host.run("kafka-dump-log", "--cluster-metadata-decoder", "--files", str(log)).splitlines():
        _, found, payload = line.partition("payload: ")
        record = json.loads(payload) if found else {"type": ""}
        if record["type"] in ("REGISTER_BROKER_RECORD", "BROKER_REGISTRATION_CHANGE_RECORD"):
            yield record["type"].split("_")[-2], record["version"], record["data"].get("cordonedLogDirs")


@pytest.mark.full
@pytest.mark.parametrize(("kafka", "level"), [(KafkaProcess, 33), (PreviousKafkaProcess, 30)], ids=["4.4", "4.3"])
def test_round_trip_preserves_metadata_version(
    switch_broker: BrokerSwitcher, kafka: type[KafkaProcess], level: int
) -> None:
    broker = switch_broker(kafka)
    dir_a, dir_b = broker.log_directories
    with connect(broker) as client:
        client.create_topic("topic-a", retention_ms="-1", segment_bytes="2000000")
        client.append("topic-a", batches.from_values("by Kafka"))
        commit(client, "group", "topic-a", 1, metadata="m")
        assert finalized_level(client) == level
        cordon(client, dir_a)
    broker.stop()
    kafka_records = list(broker_registration_records(broker))

    broker = switch_broker(BrokerProcess)
    wait_for_leaders(broker, "topic-a")
    with connect(broker) as client:
        assert finalized_level(client) == level
        assert cordoned(client) == {str(dir_a)}
        client.create_topic("topic-b")
        assert list(replica_locations(client, "topic-b")) == [str(dir_b)]
        client.append("topic-b", batches.from_values("by Odradek"))
        client.append("topic-a", batches.from_values("by Odradek too"))
        cordon(client, dir_b)
        odradek_state = snapshot_state(client)
    broker.stop()
    all_records = list(broker_registration_records(broker))
    odradek_records = all_records[len(kafka_records) :]
    assert {(kind, version) for kind, version, _ in odradek_records} == {("BROKER", 4), ("CHANGE", 3)}
    ids = [
        None if cordoned_ids is None else [directory_id(dir_a)] == cordoned_ids
        for _, _, cordoned_ids in odradek_records
    ]
    assert ids == [None, None, True, False], "expected: register, unfence, cordon first, cordon second"
    assert odradek_records[-1][2] == [directory_id(dir_b)]

    broker = switch_broker(kafka)
    wait_for_leaders(broker, "topic-a")
    with connect(broker) as client:
        assert finalized_level(client) == level
        assert snapshot_state(client) == odradek_state
        assert cordoned(client) == {str(dir_b)}
    broker.stop()


@pytest.mark.sampled(one_in=2)
@pytest.mark.parametrize(
    ("odradek", "kafka", "level", "versions"),
    [
        (BrokerProcess, KafkaProcess, 33, {"BROKER": 4, "CHANGE": 3}),
        (OdradekAtRelease42, PreviousKafkaProcess, 29, {"BROKER": 3, "CHANGE": 2}),
    ],
    ids=["default", "4.2"],
)
def test_kafka_starts_on_directory_formatted_by_odradek(
    switch_broker: BrokerSwitcher,
    odradek: type[BrokerProcess],
    kafka: type[KafkaProcess],
    level: int,
    versions: dict[str, int],
) -> None:
    broker = switch_broker(odradek)
    with connect(broker) as client:
        client.create_topic("topic-a", retention_ms="-1")
        client.create_topic("topic-b")
        client.append("topic-b", batches.from_values("by Odradek"))
        commit(client, "group", "topic-a", 0)
        cordon(client, broker.log_directories[0])
        assert finalized_level(client) == level
        odradek_state = snapshot_state(client)
    broker.stop()
    assert {(kind, version) for kind, version, _ in broker_registration_records(broker)} == set(versions.items())
    broker = switch_broker(kafka)
    with connect(broker) as client:
        assert snapshot_state(client) == odradek_state


@pytest.mark.full
def test_directory_that_kafka_only_formatted_is_upgraded_online(switch_broker: BrokerSwitcher, tmp_path: Path) -> None:
    formatter = KafkaProcess(tmp_path / "formatter", log_dirs(*new_directories(tmp_path, 2)))
    formatter.release_version = "3.9"
    formatter.prepare()

    broker = switch_broker(BrokerProcess)
    with connect(broker) as client:
        assert finalized_levels(client) == {"metadata.version": 21}
        client.create_topic("topic-a")
        tool_host.run("kafka-features", "--bootstrap-server", broker.bootstrap, "upgrade", "--release-version", "4.4")
        assert finalized_levels(client) == default_levels(33)
        client.create_topic("topic-b")
        client.append("topic-b", batches.from_values("by Odradek"))
        commit(client, "group", "topic-a", 0)
        odradek_state = snapshot_state(client)
    broker.stop()

    broker = switch_broker(KafkaProcess)
    with connect(broker) as client:
        assert snapshot_state(client) == odradek_state


def test_release_versions_have_the_default_levels_of_kafka() -> None:
    for level, release in METADATA_VERSION_NAMES.items():
        output = tool_host.run("kafka-storage", "version-mapping", "--release-version", release)
        assert {name: int(value) for name, value in re.findall(r"(\S+)=(\d+)", output)} == default_levels(level)
