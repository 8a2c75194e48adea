"""Completeness and consistency of the config key definitions."""

from __future__ import annotations

import pytest

from odradek.config.definition import ConfigType
from odradek.config.keys import BROKER_KEYS, GROUP_KEYS, TOPIC_KEYS, build_key_table, find_broker_key
from odradek.config.keys.helpers import INT, broker_key

ALL_KEYS = [*BROKER_KEYS.values(), *TOPIC_KEYS.values(), *GROUP_KEYS.values()]

VISIBLE_BROKER_DEFAULTS = {
    "message.max.bytes": "1048588",
    "fetch.max.bytes": "57671680",
    "socket.request.max.bytes": "104857600",
    "num.partitions": "1",
    "default.replication.factor": "1",
    "min.insync.replicas": "1",
    "auto.create.topics.enable": "true",
    "delete.topic.enable": "true",
    "log.retention.hours": "168",
    "log.segment.bytes": "1073741824",
    "log.retention.check.interval.ms": "300000",
    "log.cleanup.policy": "delete",
    "log.message.timestamp.type": "CreateTime",
    "log.message.timestamp.after.max.ms": "3600000",
    "request.timeout.ms": "30000",
    "connections.max.idle.ms": "600000",
    "offsets.topic.num.partitions": "50",
    "transaction.state.log.num.partitions": "50",
    "offsets.retention.minutes": "10080",
    "offset.metadata.max.bytes": "4096",
    "group.initial.rebalance.delay.ms": "3000",
    "group.min.session.timeout.ms": "6000",
    "group.max.session.timeout.ms": "1800000",
    "group.consumer.session.timeout.ms": "45000",
    "group.consumer.heartbeat.interval.ms": "5000",
    "transaction.max.timeout.ms": "900000",
    "producer.id.expiration.ms": "86400000",
    "log.dir": "/tmp/kafka-logs",
    "log.cleaner.io.max.bytes.per.second": "1.7976931348623157E308",
}

VISIBLE_TOPIC_DEFAULTS = {
    "cleanup.policy": "delete",
    "compression.type": "producer",
    "compression.gzip.level": "-1",
    "compression.lz4.level": "9",
    "compression.zstd.level": "3",
    "delete.retention.ms": "86400000",
    "file.delete.delay.ms": "60000",
    "flush.messages": "9223372036854775807",
    "flush.ms": "9223372036854775807",
    "index.interval.bytes": "4096",
    "max.compaction.lag.ms": "9223372036854775807",
    "min.compaction.lag.ms": "0",
    "max.message.bytes": "1048588",
    "message.timestamp.type": "CreateTime",
    "message.timestamp.before.max.ms": "9223372036854775807",
    "message.timestamp.after.max.ms": "3600000",
    "min.cleanable.dirty.ratio": "0.5",
    "min.insync.replicas": "1",
    "preallocate": "false",
    "retention.bytes": "-1",
    "retention.ms": "604800000",
    "segment.bytes": "1073741824",
    "segment.index.bytes": "10485760",
    "segment.jitter.ms": "0",
    "segment.ms": "604800000",
    "unclean.leader.election.enable": "false",
    "leader.replication.throttled.replicas": "",
    "follower.replication.throttled.replicas": "",
    "remote.storage.enable": "false",
    "remote.log.copy.disable": "false",
    "remote.log.delete.on.disable": "false",
    "local.retention.bytes": "-2",
    "local.retention.ms": "-2",
}


def test_defaults_match_kafka():
    assert {name: BROKER_KEYS[name].default_text for name in VISIBLE_BROKER_DEFAULTS} == VISIBLE_BROKER_DEFAULTS
    assert {name: TOPIC_KEYS[name].default_text for name in VISIBLE_TOPIC_DEFAULTS} == VISIBLE_TOPIC_DEFAULTS


def test_keys_removed_in_kafka_4_are_unknown():
    assert not {"message.format.version", "message.downconversion.enable"} & set(TOPIC_KEYS)
    assert "zookeeper.connect" not in BROKER_KEYS


@pytest.mark.parametrize("config_key", ALL_KEYS, ids=lambda config_key: f"{config_key.scope}:{config_key.name}")
def test_key_is_documented_and_default_is_valid(config_key):
    assert config_key.doc.endswith(".") and len(config_key.doc) > 20 and "\n" not in config_key.doc
    if config_key.default_text is not None and config_key.name != "remote.log.metadata.manager.listener.name":
        assert config_key.parse(config_key.default_text) == config_key.default
    assert not config_key.is_sensitive or config_key.default is None


def test_duplicate_key_is_rejected():
    config_key = broker_key("some.key", INT, 1, None, "low", "A key.")
    again = broker_key("some.key", INT, 2, None, "low", "The same key.")
    with pytest.raises(ValueError, match=r"some\.key appears twice"):
        build_key_table(((config_key,), (again,)))


def test_topic_and_group_defaults_agree_with_their_synonyms():
    for config_key in [*TOPIC_KEYS.values(), *GROUP_KEYS.values()]:
        inherited = [
            synonym.convert(BROKER_KEYS[synonym.name].default)
            for synonym in config_key.synonyms
            if BROKER_KEYS[synonym.name].default is not None
        ]
        assert not inherited or config_key.default in (inherited[0], None), config_key.name


def test_secondary_synonyms_are_read_only():
    """Only the first synonym is dynamic; the others require a restart."""
    for name in ("log.retention.hours", "log.retention.minutes", "log.roll.hours", "log.roll.jitter.hours"):
        assert BROKER_KEYS[name].is_read_only
    assert BROKER_KEYS["log.flush.scheduler.interval.ms"].is_read_only
    for config_key in TOPIC_KEYS.values():
        if config_key.synonyms:
            first = BROKER_KEYS[config_key.synonyms[0].name]
            assert not first.is_read_only, first.name


def test_extension_keys_use_odradek_prefix():
    extension_keys = {name for name in BROKER_KEYS if name.startswith("odradek.")}
    assert {"odradek.http.listener", "odradek.shutdown.timeout.ms", "odradek.log.flush.on.append"} <= extension_keys


@pytest.mark.parametrize(
    ("name", "base"),
    [
        ("listener.name.internal.ssl.keystore.password", "ssl.keystore.password"),
        ("listener.name.internal.scram-sha-256.sasl.jaas.config", "sasl.jaas.config"),
        ("ssl.keystore.password", "ssl.keystore.password"),
    ],
)
def test_listener_prefixed_name_resolves_to_base_key(name, base):
    config_key = find_broker_key(name)
    assert config_key is not None and config_key.name == base and config_key.type is ConfigType.PASSWORD


def test_unknown_key_has_no_definition():
    assert find_broker_key("no.such.key") is None
    assert find_broker_key("listener.name.internal.no.such.key") is None
