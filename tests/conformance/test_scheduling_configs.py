"""Setting, describing, validating and deleting scheduled delivery configs with standard clients and tools."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import aiokafka.admin as aiokafka
import kafka.admin as kafka_python
import pytest
from aiokafka.admin.config_resource import ConfigResource, ConfigResourceType
from confluent_kafka import KafkaException
from confluent_kafka import admin as confluent
from kafka.errors import InvalidConfigurationError

from odradek.protocol.errors import ErrorCode
from tests.support.brokers.process import BrokerProcess, broker_class, is_reference_run
from tests.support.clients.admin import (
    BROKER,
    DEFAULT_SOURCE,
    SET,
    STATIC_BROKER_SOURCE,
    TOPIC,
    TOPIC_SOURCE,
    alter_configs,
    incremental_alter_configs,
)
from tests.support.clients.raw_client import RawClient
from tests.support.clients.tool_host import KafkaTools, ToolHost

pytestmark = pytest.mark.skipif(is_reference_run(), reason="Apache Kafka has no scheduled delivery configs")

MODE, MAX_DELAY, MONOTONIC = "delivery.mode", "delivery.max.delay.ms", "delivery.schedule.monotonic"
UNCERTAINTY = "odradek.log.delivery.clock.uncertainty.ms"
BOOLEAN, STRING, LONG = 1, 2, 5
UNSUPPORTED_ERROR = "delivery.mode=scheduled is unsupported"
COMPACTED_ERROR = f"{UNSUPPORTED_ERROR} for compacted topics"
LOG_APPEND_TIME_ERROR = f"{UNSUPPORTED_ERROR} with message.timestamp.type=LogAppendTime"


@pytest.fixture(scope="module")
def dedicated_broker(tmp_path_factory: pytest.TempPathFactory) -> Iterator[BrokerProcess]:
    """A separate broker, because these tests change its defaults."""
    broker = broker_class()(tmp_path_factory.mktemp("scheduling"), {UNCERTAINTY: "100"})
    broker.start()
    yield broker
    broker.close()
    assert not broker.logged_errors()


@pytest.fixture
def client(dedicated_broker: BrokerProcess) -> Iterator[RawClient]:
    with dedicated_broker.connect() as client:
        yield client


@pytest.fixture
def scheduled(client: RawClient, unique: str) -> Iterator[str]:
    """A scheduled topic with default configs, deleted afterwards so that it cannot affect other tests."""
    client.create_topic(unique, **{MODE: "scheduled"})
    yield unique
    client.delete_topic(unique)


def describe(client: RawClient, kind: int, name: str, *keys: str) -> dict[str, Any]:
    resource = {"resource_type": kind, "resource_name": name, "configuration_keys": list(keys)}
    request_fields = {"resources": [resource], "include_synonyms": True, "include_documentation": True}
    [result] = client.request("describe_configs", 4, **request_fields).results
    assert result.error_code == ErrorCode.NONE
    return {row.name: row for row in result.configs}


def try_set_config(
    client: RawClient, kind: int, name: str, key: str, value: str, **options: Any
) -> tuple[int, str | None]:
    """Set one config with IncrementalAlterConfigs; return the error code and message."""
    result = incremental_alter_configs(client, name, [(key, SET, value)], resource_type=kind, **options)
    return result.error_code, result.error_message


def try_replace_configs(client: RawClient, kind: int, name: str, **values: str) -> tuple[int, str | None]:
    """Replace all configs with AlterConfigs; return the error code and message."""
    result = alter_configs(client, name, values, resource_type=kind)
    return result.error_code, result.error_message


def test_configs_are_described_with_type_documentation_and_source(client: RawClient, scheduled: str) -> None:
    rows = describe(client, TOPIC, scheduled, MODE, MAX_DELAY, MONOTONIC)
    assert {name: (row.value, row.config_type, row.config_source) for name, row in rows.items()} == {
        MODE: ("scheduled", STRING, TOPIC_SOURCE),
        MAX_DELAY: ("604800000", LONG, DEFAULT_SOURCE),
        MONOTONIC: ("false", BOOLEAN, DEFAULT_SOURCE),
    }
    assert [(synonym.name, synonym.value, synonym.source) for synonym in rows[MODE].synonyms] == [
        (MODE, "scheduled", TOPIC_SOURCE)
    ]
    assert all(row.documentation and not row.read_only and not row.is_sensitive for row in rows.values())
    [row] = describe(client, BROKER, "1", UNCERTAINTY).values()
    assert (row.value, row.config_type, row.config_source, row.read_only) == ("100", LONG, STATIC_BROKER_SOURCE, True)
    assert row.documentation
    assert [(synonym.value, synonym.source) for synonym in row.synonyms] == [
        ("100", STATIC_BROKER_SOURCE),
        ("250", DEFAULT_SOURCE),
    ]
    code, message = try_set_config(client, BROKER, "1", UNCERTAINTY, "50")
    assert code == ErrorCode.INVALID_REQUEST
    assert message == f"Cannot update these configs dynamically: [{UNCERTAINTY}]"


@pytest.mark.parametrize("broker", ["1", ""])
@pytest.mark.parametrize(
    ("key", "topic_key", "bad", "good", "reason"),
    [
        ("log.cleanup.policy", "cleanup.policy", "compact", "delete", COMPACTED_ERROR),
        ("log.message.timestamp.type", "message.timestamp.type", "LogAppendTime", "CreateTime", LOG_APPEND_TIME_ERROR),
    ],
)
def test_conflicting_configs_are_rejected_at_topic_and_broker_level(
    client: RawClient, unique: str, broker: str, key: str, topic_key: str, bad: str, good: str, reason: str
) -> None:
    def is_rejected(response: tuple[int, str | None]) -> bool:
        code, message = response
        return code == ErrorCode.INVALID_CONFIG and reason in (message or "")

    client.create_topic(unique, **{MODE: "scheduled"})
    assert is_rejected(try_set_config(client, TOPIC, unique, topic_key, bad))
    assert is_rejected(try_set_config(client, TOPIC, unique, topic_key, bad, validate_only=True))
    assert is_rejected(try_replace_configs(client, TOPIC, unique, **{MODE: "scheduled", topic_key: bad}))
    assert is_rejected(try_set_config(client, BROKER, broker, key, bad))
    assert is_rejected(try_set_config(client, BROKER, broker, key, bad, validate_only=True))
    assert is_rejected(try_replace_configs(client, BROKER, broker, **{key: bad}))
    # A topic override permits the conflicting broker default, but then cannot be removed.
    assert try_set_config(client, TOPIC, unique, topic_key, good)[0] == ErrorCode.NONE
    assert try_set_config(client, BROKER, broker, key, bad)[0] == ErrorCode.NONE
    try:
        assert is_rejected(try_replace_configs(client, TOPIC, unique, **{MODE: "scheduled"}))
        assert is_rejected(try_create_topic(client, f"{unique}-b", {MODE: "scheduled"}))
        assert is_rejected(try_create_topic(client, f"{unique}-b", {MODE: "scheduled"}, validate_only=True))
        assert try_create_topic(client, f"{unique}-b", {MODE: "scheduled", topic_key: good}, validate_only=True)[0] == 0
    finally:
        assert try_replace_configs(client, BROKER, broker)[0] == ErrorCode.NONE
    client.delete_topic(unique)


def try_create_topic(
    client: RawClient, name: str, configs: dict[str, str], *, validate_only: bool = False
) -> tuple[int, str | None]:
    rows = [{"name": key, "value": value} for key, value in configs.items()]
    topic = {"name": name, "num_partitions": 1, "replication_factor": 1, "assignments": [], "configs": rows}
    response = client.request("create_topics", 7, topics=[topic], timeout_ms=10_000, validate_only=validate_only)
    [result] = response.topics
    return result.error_code, result.error_message


@pytest.mark.parametrize(
    ("values", "message"),
    [
        (
            {MODE: "later"},
            "Invalid value later for configuration delivery.mode: String must be one of: immediate, scheduled",
        ),
        (
            {MAX_DELAY: "-2"},
            "Invalid value -2 for configuration delivery.max.delay.ms: Value must be at least -1",
        ),
        (
            {MONOTONIC: "1"},
            "Invalid value 1 for configuration delivery.schedule.monotonic: Expected value to be either true or false",
        ),
    ],
)
def test_invalid_values_are_rejected_with_kafka_error_messages(
    client: RawClient, unique: str, values: dict[str, str], message: str
) -> None:
    assert try_create_topic(client, unique, values) == (ErrorCode.INVALID_CONFIG, message)


def test_kafka_python_creates_alters_and_resets(
    dedicated_broker: BrokerProcess, client: RawClient, unique: str
) -> None:
    admin = kafka_python.KafkaAdminClient(bootstrap_servers=dedicated_broker.bootstrap)
    try:
        topic = kafka_python.NewTopic(unique, 1, 1, topic_configs={MODE: "scheduled", MAX_DELAY: "1000"})
        admin.create_topics([topic], validate_only=True)
        admin.create_topics([topic])
        bad = kafka_python.NewTopic(f"{unique}-b", 1, 1, topic_configs={MODE: "scheduled", "cleanup.policy": "compact"})
        with pytest.raises(InvalidConfigurationError, match="for compacted topics"):
            admin.create_topics([bad])
        admin.alter_configs([kafka_python.ConfigResource("TOPIC", unique, configs={MONOTONIC: "true"})])
        rows = describe(client, TOPIC, unique, MODE, MAX_DELAY, MONOTONIC)
        assert [rows[key].value for key in (MODE, MAX_DELAY, MONOTONIC)] == ["scheduled", "1000", "true"]
        admin.reset_configs([kafka_python.ConfigResource("TOPIC", unique, configs=[MODE, MAX_DELAY])])
        assert describe(client, TOPIC, unique, MODE)[MODE].value == "immediate"
    finally:
        admin.close()


@pytest.fixture
def librdkafka(dedicated_broker: BrokerProcess) -> confluent.AdminClient:
    return confluent.AdminClient({"bootstrap.servers": dedicated_broker.bootstrap})


def test_librdkafka_creates_alters_and_receives_error_message(
    librdkafka: confluent.AdminClient, client: RawClient, unique: str
) -> None:
    [future] = librdkafka.create_topics([confluent.NewTopic(unique, 1, 1, config={MODE: "scheduled"})]).values()
    future.result(timeout=20)
    operation = confluent.AlterConfigOpType.SET

    def alter(key: str, value: str) -> None:
        entry = confluent.ConfigEntry(key, value, incremental_operation=operation)
        resource = confluent.ConfigResource("topic", unique, incremental_configs=[entry])
        [future] = librdkafka.incremental_alter_configs([resource]).values()
        future.result(timeout=20)

    alter(MAX_DELAY, "-1")
    assert describe(client, TOPIC, unique, MAX_DELAY)[MAX_DELAY].value == "-1"
    with pytest.raises(KafkaException) as exc_info:
        alter("message.timestamp.type", "LogAppendTime")
    assert exc_info.value.args[0].name() == "INVALID_CONFIG"
    assert LOG_APPEND_TIME_ERROR in exc_info.value.args[0].str()
    client.delete_topic(unique)


async def test_aiokafka_creates_and_describes(dedicated_broker: BrokerProcess, unique: str) -> None:
    admin = aiokafka.AIOKafkaAdminClient(bootstrap_servers=dedicated_broker.bootstrap)
    await admin.start()
    keys = {MODE: "scheduled", MAX_DELAY: "7200000", MONOTONIC: "true"}
    await admin.create_topics([aiokafka.NewTopic(unique, 1, 1, topic_configs=keys)])
    [response] = await admin.describe_configs([ConfigResource(ConfigResourceType.TOPIC, unique)])
    [resource] = response.resources
    assert keys.items() <= {entry[0]: entry[1] for entry in resource[4]}.items()
    await admin.delete_topics([unique])
    await admin.close()


@pytest.mark.jvm
def test_kafka_configs_tool_sets_configs_that_kafka_topics_tool_rejects(
    dedicated_broker: BrokerProcess, tool_host: ToolHost, unique: str
) -> None:
    tools = KafkaTools(tool_host, dedicated_broker.bootstrap)
    scheduled = f"{MODE}=scheduled"
    error_output = tools.run_expecting_error("kafka-topics", "--create", "--topic", unique, "--config", scheduled)
    assert f"Unknown topic config name: {MODE}" in error_output
    tools.run("kafka-topics", "--create", "--topic", unique)
    topic = ("kafka-configs", "--entity-type", "topics", "--entity-name", unique)
    tools.run(*topic, "--alter", "--add-config", f"{scheduled},{MAX_DELAY}=5000")
    assert f"Configs: {MAX_DELAY}=5000,{scheduled}" in tools.run("kafka-topics", "--describe", "--topic", unique)
    assert f"synonyms={{DYNAMIC_TOPIC_CONFIG:{scheduled}}}" in tools.run(*topic, "--describe")
    assert COMPACTED_ERROR in tools.run_expecting_error(*topic, "--alter", "--add-config", "cleanup.policy=compact")
    defaults = ("kafka-configs", "--broker-defaults", "--alter", "--add-config", "log.cleanup.policy=compact")
    assert f"Topic {unique} would inherit a conflicting config: {COMPACTED_ERROR}" in tools.run_expecting_error(
        *defaults
    )
    tools.run(*topic, "--alter", "--delete-config", f"{MODE},{MAX_DELAY}")
    assert MODE not in tools.run(*topic, "--describe")
