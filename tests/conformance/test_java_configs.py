"""Kafka's ConfigCommand: describing, altering and validating configs for every entity type."""

from __future__ import annotations

from pathlib import Path

import pytest

from odradek.config.keys import GROUP_KEYS
from tests.support.clients.tool_host import KafkaTools

pytestmark = pytest.mark.jvm

CONFIGS = "kafka-configs"
BACKOFF = "log.cleaner.backoff.ms"
QUOTAS = {"producer_byte_rate": 1024.0, "consumer_byte_rate": 2048.0, "request_percentage": 50.0}
QUOTAS |= {"controller_mutation_rate": 2.0}


class Entity:
    """A config entity, identified by its command-line options."""

    def __init__(self, tools: KafkaTools, *entity_args: str) -> None:
        self.tools = tools
        self.entity_args = entity_args

    def add(self, **values: object) -> str:
        pairs = ",".join(f"{key.replace('__', '.')}={value}" for key, value in values.items())
        return self.tools.run(CONFIGS, *self.entity_args, "--alter", "--add-config", pairs)

    def delete(self, *keys: str) -> str:
        return self.tools.run(CONFIGS, *self.entity_args, "--alter", "--delete-config", ",".join(keys))

    def describe(self, *options: str) -> dict[str, str]:
        """Return each config's output line by key."""
        lines = self.tools.run(CONFIGS, *self.entity_args, "--describe", *options).splitlines()
        return dict(line.strip().split("=", 1) for line in lines if line.startswith("  "))

    def add_expecting_error(self, pair: str) -> str:
        return self.tools.run_expecting_error(CONFIGS, *self.entity_args, "--alter", "--add-config", pair)


def test_topics(tools: KafkaTools, unique: str, tmp_path: Path) -> None:
    tools.run("kafka-topics", "--create", "--topic", unique)
    topic = Entity(tools, "--entity-type", "topics", "--entity-name", unique)
    assert topic.describe() == {}
    assert topic.add(retention__ms=1_000_000, cleanup__policy="[compact,delete]").strip() == (
        f"Completed updating config for topic {unique}."
    )
    assert topic.describe() == {
        "cleanup.policy": "compact,delete sensitive=false "
        "synonyms={DYNAMIC_TOPIC_CONFIG:cleanup.policy=compact,delete, DEFAULT_CONFIG:log.cleanup.policy=delete}",
        "retention.ms": "1000000 sensitive=false synonyms={DYNAMIC_TOPIC_CONFIG:retention.ms=1000000}",
    }
    all_configs = topic.describe("--all")
    assert all_configs["segment.bytes"] == (
        "1073741824 sensitive=false synonyms={DEFAULT_CONFIG:log.segment.bytes=1073741824}"
    )
    assert len(all_configs) > 25
    topic.delete("retention.ms", "cleanup.policy")
    assert topic.describe() == {}

    config_file = tmp_path / "add.properties"
    config_file.write_text("retention.ms=5000\nsegment.bytes=1048576\n")
    tools.run(CONFIGS, *topic.entity_args, "--alter", "--add-config-file", str(config_file))
    assert topic.describe().keys() == {"retention.ms", "segment.bytes"}
    assert f"Dynamic configs for topic {unique} are:" in tools.run(CONFIGS, "--entity-type", "topics", "--describe")
    assert "Unknown topic config name: no.such.key" in topic.add_expecting_error("no.such.key=1")
    assert "retention.ms" in topic.add_expecting_error("retention.ms=-2")
    missing = tools.run(CONFIGS, "--topic", f"{unique}-missing", "--describe")
    assert f"The topic '{unique}-missing' doesn't exist and doesn't have dynamic config." in missing


def test_brokers_and_their_defaults(tools: KafkaTools) -> None:
    broker, defaults = Entity(tools, "--broker", "1"), Entity(tools, "--broker-defaults")
    broker.add(log__cleaner__backoff__ms=20_000)
    defaults.add(log__cleaner__backoff__ms=30_000)
    try:
        assert broker.describe()[BACKOFF] == (
            f"20000 sensitive=false synonyms={{DYNAMIC_BROKER_CONFIG:{BACKOFF}=20000, "
            f"DYNAMIC_DEFAULT_BROKER_CONFIG:{BACKOFF}=30000, DEFAULT_CONFIG:{BACKOFF}=15000}}"
        )
        assert defaults.describe()[BACKOFF] == (
            f"30000 sensitive=false synonyms={{DYNAMIC_DEFAULT_BROKER_CONFIG:{BACKOFF}=30000}}"
        )
        listed = tools.run(CONFIGS, "--entity-type", "brokers", "--describe")
        assert "Dynamic configs for broker 1 are:" in listed
        assert "Default configs for brokers in the cluster are:" in listed
        broker.delete(BACKOFF)
        assert BACKOFF not in broker.describe() or broker.describe()[BACKOFF].startswith("30000 ")
        all_configs = broker.describe("--all")
        assert all_configs[BACKOFF].startswith("30000 ") and all_configs["node.id"].startswith("1 ")
    finally:
        defaults.delete(BACKOFF)
    assert BACKOFF not in defaults.describe()
    assert "Not a number of type LONG" in broker.add_expecting_error(f"{BACKOFF}=soon")
    assert "Cannot update these configs dynamically: [node.id]" in broker.add_expecting_error("node.id=7")
    assert "The broker '77' doesn't exist" in tools.run(CONFIGS, "--broker", "77", "--describe")


@pytest.mark.parametrize("kind", ["client", "user"])
def test_clients_and_users_and_their_defaults(tools: KafkaTools, unique: str, kind: str) -> None:
    label = {"client": "client-id", "user": "user-principal"}[kind]
    entity, defaults = Entity(tools, f"--{kind}", unique), Entity(tools, f"--{kind}-defaults")

    def describe(*entity_args: str) -> list[str]:
        return sorted(tools.run(CONFIGS, *entity_args, "--describe").splitlines())

    entity.add(**QUOTAS)
    [line] = describe(*entity.entity_args)
    header, _, tail = line.partition(" are ")
    assert header == f"Quota configs for {label} '{unique}'"
    assert dict(pair.split("=") for pair in tail.split(", ")) == {key: str(value) for key, value in QUOTAS.items()}
    defaults.add(producer_byte_rate=99)
    default_line = f"Quota configs for the default {label} are producer_byte_rate=99.0"
    assert describe(*defaults.entity_args) == [default_line]
    assert {line, default_line} <= set(describe("--entity-type", f"{kind}s"))
    defaults.delete("producer_byte_rate")
    entity.delete(*QUOTAS)
    assert describe(*defaults.entity_args) == describe(*entity.entity_args) == []
    assert "many" in entity.add_expecting_error("producer_byte_rate=many")
    assert "Unexpected config names: no_such_rate" in entity.add_expecting_error("no_such_rate=1")


def test_users_with_clients(tools: KafkaTools, unique: str) -> None:
    user_client = Entity(tools, "--user", unique, "--client", f"{unique}-c")
    defaults = Entity(tools, "--user-defaults", "--client-defaults")
    user_client.add(producer_byte_rate=10)
    defaults.add(producer_byte_rate=11)
    user_client_line = (
        f"Quota configs for user-principal '{unique}', client-id '{unique}-c' are producer_byte_rate=10.0"
    )
    defaults_line = "Quota configs for the default user-principal, the default client-id are producer_byte_rate=11.0"
    try:
        kinds = ("--entity-type", "users", "--entity-type", "clients")
        assert {user_client_line, defaults_line} <= set(tools.run(CONFIGS, *kinds, "--describe").splitlines())
        user_args = ("--entity-type", "users", "--entity-name", unique, "--entity-type", "clients")
        assert tools.run(CONFIGS, *user_args, "--describe").splitlines() == [user_client_line]
    finally:
        defaults.delete("producer_byte_rate")
        user_client.delete("producer_byte_rate")
    assert tools.run(CONFIGS, *user_client.entity_args, "--describe") == ""


def test_ips_and_their_defaults(tools: KafkaTools) -> None:
    entity, defaults = Entity(tools, "--ip", "127.0.0.9"), Entity(tools, "--ip-defaults")
    entity.add(connection_creation_rate=1007)
    defaults.add(connection_creation_rate=1008)
    try:
        assert set(tools.run(CONFIGS, "--entity-type", "ips", "--describe").splitlines()) >= {
            "Quota configs for ip '127.0.0.9' are connection_creation_rate=1007.0",
            "Quota configs for the default ip are connection_creation_rate=1008.0",
        }
    finally:
        entity.delete("connection_creation_rate")
        defaults.delete("connection_creation_rate")
    assert (
        tools.run(CONFIGS, *entity.entity_args, "--describe")
        == tools.run(CONFIGS, *defaults.entity_args, "--describe")
        == ""
    )
    wrong = Entity(tools, "--ip", "no address")
    assert "must be a valid IP or resolvable host" in wrong.add_expecting_error("connection_creation_rate=7")


def test_groups(tools: KafkaTools, unique: str) -> None:
    group = Entity(tools, "--group", unique)
    group.add(consumer__session__timeout__ms=50_000, share__isolation__level="read_committed")
    timeout, level = "consumer.session.timeout.ms", "share.isolation.level"
    overrides = {
        timeout: f"50000 sensitive=false synonyms={{DYNAMIC_GROUP_CONFIG:{timeout}=50000, "
        f"DEFAULT_CONFIG:group.{timeout}=45000}}",
        level: f"read_committed sensitive=false synonyms={{DYNAMIC_GROUP_CONFIG:{level}=read_committed, "
        f"DEFAULT_CONFIG:{level}=read_uncommitted}}",
    }
    assert group.describe() == overrides
    all_configs = group.describe("--all")
    assert all_configs.keys() == {name for name, key in GROUP_KEYS.items() if not key.internal}
    assert overrides.items() <= all_configs.items()
    assert all_configs["streams.num.standby.replicas"] == (
        "0 sensitive=false synonyms={DEFAULT_CONFIG:group.streams.num.standby.replicas=0}"
    )
    assert f"Dynamic configs for group {unique} are:" in tools.run(CONFIGS, "--entity-type", "groups", "--describe")
    group.delete(timeout, level)
    assert group.describe() == {}
    assert "must be in the range 45000 to 60000" in group.add_expecting_error(f"{timeout}=60001")


def test_client_metrics(tools: KafkaTools, unique: str) -> None:
    metrics = Entity(tools, "--client-metrics", unique)
    metrics.add(interval__ms=7000, metrics="[a.,b.]", match="[client_id=x]")
    described = metrics.describe()
    assert described["metrics"] == "a.,b. sensitive=false synonyms={DYNAMIC_CLIENT_METRICS_CONFIG:metrics=a.,b.}"
    assert {key: text.split()[0] for key, text in described.items()} == {
        "interval.ms": "7000",
        "match": "client_id=x",
        "metrics": "a.,b.",
    }
    assert f"client-metric {unique} are:" in tools.run(CONFIGS, "--entity-type", "client-metrics", "--describe")
    metrics.delete("interval.ms", "metrics", "match")
    assert unique not in tools.run(CONFIGS, "--entity-type", "client-metrics", "--describe")
    assert "Illegal client matching pattern" in metrics.add_expecting_error("match=[colour=red]")


def test_loggers(tools: KafkaTools) -> None:
    loggers = Entity(tools, "--broker-logger", "1")
    before = loggers.describe()["root"].split()[0]
    loggers.add(root="WARN")
    try:
        assert loggers.describe()["root"] == "WARN sensitive=false synonyms={}"
        # The tool validates logger names itself, without sending an alter request.
        assert "Invalid broker logger(s): no.such" in loggers.add_expecting_error("no.such=DEBUG")
        assert "Valid log levels are" in loggers.add_expecting_error("root=LOUD")
        error = tools.run_expecting_error(CONFIGS, *loggers.entity_args, "--alter", "--delete-config", "root")
        assert "Removing the log level of the root logger is not allowed" in error
    finally:
        loggers.add(root=before)
    assert loggers.describe()["root"].split()[0] == before
