"""Altering and describing configs with stock admin clients, on a dedicated broker."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any

import confluent_kafka.admin as confluent
import kafka.admin as kafka_python
import pytest
from confluent_kafka import KafkaException

from tests.support.brokers.process import BrokerProcess, broker_class
from tests.support.clients import tool_host
from tests.support.clients.raw_client import eventually

TOPIC_SOURCE, BROKER_SOURCE, CLUSTER_DEFAULT_SOURCE, STATIC_SOURCE, BUILT_IN_SOURCE = 1, 2, 3, 4, 5


@pytest.fixture(scope="module")
def dedicated_broker(tmp_path_factory: pytest.TempPathFactory) -> Iterator[BrokerProcess]:
    broker = broker_class()(tmp_path_factory.mktemp("configs"), {"log.retention.hours": "48"})
    broker.start()
    yield broker
    broker.close()
    assert not broker.logged_errors()


@pytest.fixture
def topic(dedicated_broker: BrokerProcess, unique: str) -> str:
    with dedicated_broker.connect() as client:
        client.create_topic(unique)
    return unique


# confluent-kafka


@pytest.fixture
def librdkafka(dedicated_broker: BrokerProcess) -> confluent.AdminClient:
    return confluent.AdminClient({"bootstrap.servers": dedicated_broker.bootstrap})


def entry(name: str, operation: confluent.AlterConfigOpType, value: str | None = None) -> confluent.ConfigEntry:
    return confluent.ConfigEntry(name, value, incremental_operation=operation)


def alter_configs(admin: confluent.AdminClient, kind: str, name: str, *entries: confluent.ConfigEntry) -> None:
    resource = confluent.ConfigResource(kind, name, incremental_configs=list(entries))
    for future in admin.incremental_alter_configs([resource]).values():
        future.result(timeout=20)


def describe_config(admin: confluent.AdminClient, kind: str, name: str, key: str) -> tuple[Any, int]:
    [future] = admin.describe_configs([confluent.ConfigResource(kind, name)]).values()
    config_entry = future.result(timeout=20)[key]
    return config_entry.value, config_entry.source


def test_librdkafka_incremental_alter_configs(librdkafka: confluent.AdminClient, topic: str) -> None:
    op = confluent.AlterConfigOpType
    alter_configs(
        librdkafka,
        "topic",
        topic,
        entry("retention.ms", op.SET, "1000"),
        entry("cleanup.policy", op.APPEND, "compact"),
    )
    assert describe_config(librdkafka, "topic", topic, "retention.ms") == ("1000", TOPIC_SOURCE)
    assert describe_config(librdkafka, "topic", topic, "cleanup.policy") == ("delete,compact", TOPIC_SOURCE)
    alter_configs(
        librdkafka, "topic", topic, entry("retention.ms", op.DELETE), entry("cleanup.policy", op.SUBTRACT, "delete")
    )
    assert describe_config(librdkafka, "topic", topic, "retention.ms")[0] == str(48 * 3_600_000)
    assert describe_config(librdkafka, "topic", topic, "cleanup.policy") == ("compact", TOPIC_SOURCE)


@pytest.mark.filterwarnings("ignore:alter_configs has been deprecated")
def test_librdkafka_alter_configs_replaces_all_overrides(librdkafka: confluent.AdminClient, topic: str) -> None:
    for configs in ({"flush.ms": "100", "compression.type": "gzip"}, {"compression.type": "gzip"}):
        resource = confluent.ConfigResource("topic", topic, set_config=configs)
        [future] = librdkafka.alter_configs([resource]).values()
        future.result(timeout=20)
    assert describe_config(librdkafka, "topic", topic, "flush.ms") == (str(2**63 - 1), BUILT_IN_SOURCE)
    assert describe_config(librdkafka, "topic", topic, "compression.type") == ("gzip", TOPIC_SOURCE)


def test_librdkafka_receives_config_validation_errors(librdkafka: confluent.AdminClient, topic: str) -> None:
    with pytest.raises(KafkaException) as exc_info:
        alter_configs(librdkafka, "topic", topic, entry("segment.ms", confluent.AlterConfigOpType.SET, "0"))
    assert exc_info.value.args[0].name() == "INVALID_CONFIG"
    assert "Value must be at least 1" in exc_info.value.args[0].str()
    with pytest.raises(KafkaException) as exc_info:
        alter_configs(librdkafka, "broker", "1", entry("log.retention.hours", confluent.AlterConfigOpType.SET, "1"))
    assert exc_info.value.args[0].name() == "INVALID_REQUEST"


# kafka-python


@pytest.fixture
def python_admin(dedicated_broker: BrokerProcess) -> Iterator[kafka_python.KafkaAdminClient]:
    admin = kafka_python.KafkaAdminClient(bootstrap_servers=dedicated_broker.bootstrap)
    yield admin
    admin.close()


@pytest.mark.parametrize("incremental", [True, False])
def test_kafka_python_alters_and_resets_topic_config(
    python_admin: kafka_python.KafkaAdminClient, topic: str, incremental: bool
) -> None:
    def overrides() -> dict[str, Any]:
        """Return the override, if any. The client omits default values."""
        entries = python_admin.describe_configs([kafka_python.ConfigResource("TOPIC", topic)])["topic"][topic]
        return {key: row["value"] for key, row in entries.items() if key == "max.message.bytes"}

    resource = kafka_python.ConfigResource("TOPIC", topic, configs={"max.message.bytes": "5000"})
    python_admin.alter_configs([resource], incremental=incremental)
    assert {key: int(value) for key, value in overrides().items()} == {"max.message.bytes": 5000}
    python_admin.reset_configs([kafka_python.ConfigResource("TOPIC", topic, configs=["max.message.bytes"])])
    assert overrides() == {}


# Java


def run_kafka_configs(broker: BrokerProcess, *arguments: str) -> str:
    return tool_host.run("kafka-configs", "--bootstrap-server", broker.bootstrap, *arguments)


def run_kafka_configs_expecting_error(broker: BrokerProcess, *arguments: str) -> str:
    result = tool_host.run_unchecked("kafka-configs", "--bootstrap-server", broker.bootstrap, *arguments)
    assert result.code != 0
    return result.text


def parse_config_line(output: str, key: str) -> tuple[str, list[str]]:
    """Return a key's value and its synonyms as the tool prints them."""
    line = next(line for line in output.splitlines() if line.strip().startswith(f"{key}="))
    value, synonyms = re.match(r"\s*[\w.]+=(.*?) sensitive=\w+ synonyms=\{(.*)\}", line).groups()  # type: ignore[union-attr]
    return value, synonyms.split(", ") if synonyms else []


@pytest.mark.jvm
def test_kafka_configs_alters_describes_and_deletes_at_every_level(dedicated_broker: BrokerProcess, topic: str) -> None:
    topic_args = ("--entity-type", "topics", "--entity-name", topic)
    # Any node may describe the topic, with its own configs among the synonyms.
    nodes = [("--entity-type", "brokers", "--entity-name", str(node.node_id)) for node in dedicated_broker.nodes]
    broker_args = nodes[0]
    default_args = ("--entity-type", "brokers", "--entity-default")
    for entity, key, value in (
        (default_args, "log.retention.ms", "3000"),
        *((node, "log.retention.ms", "2000") for node in nodes),
        (topic_args, "retention.ms", "1000"),
    ):
        assert "Completed updating" in run_kafka_configs(
            dedicated_broker, *entity, "--alter", "--add-config", f"{key}={value}"
        )
    assert parse_config_line(run_kafka_configs(dedicated_broker, *topic_args, "--describe"), "retention.ms") == (
        "1000",
        [
            "DYNAMIC_TOPIC_CONFIG:retention.ms=1000",
            "DYNAMIC_BROKER_CONFIG:log.retention.ms=2000",
            "DYNAMIC_DEFAULT_BROKER_CONFIG:log.retention.ms=3000",
            "STATIC_BROKER_CONFIG:log.retention.hours=48",
            "DEFAULT_CONFIG:log.retention.hours=168",
        ],
    )
    assert (
        parse_config_line(run_kafka_configs(dedicated_broker, *broker_args, "--describe"), "log.retention.ms")[0]
        == "2000"
    )
    assert (
        parse_config_line(run_kafka_configs(dedicated_broker, *default_args, "--describe"), "log.retention.ms")[0]
        == "3000"
    )
    for entity, key in (
        (topic_args, "retention.ms"),
        *((node, "log.retention.ms") for node in nodes),
        (default_args, "log.retention.ms"),
    ):
        run_kafka_configs(dedicated_broker, *entity, "--alter", "--delete-config", key)
    assert "retention.ms" not in run_kafka_configs(dedicated_broker, *topic_args, "--describe")
    all_configs = run_kafka_configs(dedicated_broker, *topic_args, "--describe", "--all")
    assert parse_config_line(all_configs, "retention.ms")[0] == str(48 * 3_600_000)
    assert "Cannot update these configs dynamically" in run_kafka_configs_expecting_error(
        dedicated_broker, *broker_args, "--alter", "--add-config", "num.partitions=5"
    )


def test_dynamic_broker_config_applies_live_and_survives_restart(
    dedicated_broker: BrokerProcess, librdkafka: confluent.AdminClient, topic: str
) -> None:
    op = confluent.AlterConfigOpType

    def has_config_value(value: str, source: int) -> bool:
        """Polled because a broker may respond before applying the change, as Kafka does."""
        return describe_config(librdkafka, "topic", topic, "max.message.bytes") == (value, source)

    for node in dedicated_broker.nodes:
        alter_configs(librdkafka, "broker", str(node.node_id), entry("message.max.bytes", op.SET, "2222"))
    eventually(lambda: has_config_value("2222", BROKER_SOURCE))
    dedicated_broker.restart()
    eventually(lambda: has_config_value("2222", BROKER_SOURCE))
    for node in dedicated_broker.nodes:
        alter_configs(librdkafka, "broker", str(node.node_id), entry("message.max.bytes", op.DELETE))
    eventually(lambda: has_config_value("1048588", BUILT_IN_SOURCE))
