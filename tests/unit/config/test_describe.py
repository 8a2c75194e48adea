"""DescribeConfigs entries."""

from __future__ import annotations

from odradek.config.describe import describe_broker, describe_broker_defaults, describe_group, describe_topic
from odradek.config.keys import BROKER_KEYS, TOPIC_KEYS
from odradek.config.keys.security import AUTHORIZER_KEYS
from odradek.config.loader import load_config
from odradek.config.resolver import ConfigResolver, ConfigSource

EMPTY = ConfigResolver({})


def test_topic_description_has_every_key_once():
    entries = describe_topic(EMPTY, {"retention.ms": "1000"})
    assert [entry.name for entry in entries] == [
        name for name, config_key in TOPIC_KEYS.items() if not config_key.internal
    ]
    by_name = {entry.name: entry for entry in entries}
    assert by_name["retention.ms"].value == "1000"
    assert by_name["retention.ms"].source is ConfigSource.DYNAMIC_TOPIC
    assert {entry.source for entry in entries if entry.name != "retention.ms"} == {ConfigSource.DEFAULT}
    assert not any(entry.read_only or entry.is_sensitive for entry in entries)
    assert by_name["retention.ms"].type_code == 5 and by_name["cleanup.policy"].type_code == 7
    assert by_name["retention.ms"].documentation


def test_name_filter_skips_unknown_keys():
    entries = describe_topic(EMPTY, {}, ["retention.ms", "cleanup.policy", "no.such"])
    assert {entry.name for entry in entries} == {"retention.ms", "cleanup.policy"}
    assert len(describe_topic(EMPTY, {}, [])) == len(describe_topic(EMPTY, {}))


def test_internal_topic_key_shows_only_once_set():
    assert describe_topic(EMPTY, {}, ["internal.segment.bytes"]) == []
    assert describe_topic(EMPTY, {"internal.segment.bytes": "99"}, ["internal.segment.bytes"])[0].value == "99"


def test_broker_description():
    overrides = ["ssl.key.password=secret", "strange.key=v", "listener.name.a.ssl.key.password=s", "num.partitions=4"]
    entries = {entry.name: entry for entry in describe_broker(load_config(None, {}, overrides).resolver)}
    assert {name for name, config_key in BROKER_KEYS.items() if not config_key.internal} - AUTHORIZER_KEYS <= set(
        entries
    )
    assert entries["num.partitions"].value == "4" and entries["num.partitions"].read_only
    assert entries["num.partitions"].source is ConfigSource.STATIC_BROKER
    assert not entries["log.retention.ms"].read_only and entries["log.retention.ms"].value is None
    assert entries["listener.name.a.ssl.key.password"].read_only and not entries["ssl.key.password"].read_only
    for secret in ("ssl.key.password", "strange.key", "listener.name.a.ssl.key.password"):
        assert entries[secret].is_sensitive and entries[secret].value is None
        assert all(synonym.text is None for synonym in entries[secret].synonyms)
    assert entries["strange.key"].type_code == 0 and entries["strange.key"].documentation is None


def test_broker_defaults_list_only_that_layer():
    resolver = ConfigResolver({}, {"log.retention.ms": "1"}, {"log.retention.ms": "2", "log.segment.bytes": "1048576"})
    entries = {entry.name: entry for entry in describe_broker_defaults(resolver)}
    assert {name: entry.value for name, entry in entries.items()} == {
        "log.retention.ms": "2",
        "log.segment.bytes": "1048576",
    }
    assert {entry.source for entry in entries.values()} == {ConfigSource.DYNAMIC_DEFAULT_BROKER}
    assert describe_broker_defaults(EMPTY) == []


def test_group_description_reports_sources_and_synonyms():
    resolver = load_config(None, {}, ["group.consumer.session.timeout.ms=50000"]).resolver
    overrides = {"consumer.heartbeat.interval.ms": "6000", "share.isolation.level": "read_committed"}
    entries = {entry.name: entry for entry in describe_group(resolver, overrides)}

    def summarize(name):
        entry = entries[name]
        return entry.value, entry.source, [(synonym.name, synonym.text, synonym.source) for synonym in entry.synonyms]

    group_source, static, default = ConfigSource.GROUP, ConfigSource.STATIC_BROKER, ConfigSource.DEFAULT
    inherited = "group.consumer.session.timeout.ms"
    assert summarize("consumer.session.timeout.ms") == (
        *("50000", static),
        [(inherited, "50000", static), (inherited, "45000", default)],
    )
    assert summarize("consumer.heartbeat.interval.ms") == (
        *("6000", group_source),
        [
            ("consumer.heartbeat.interval.ms", "6000", group_source),
            ("group.consumer.heartbeat.interval.ms", "5000", default),
        ],
    )
    assert summarize("share.isolation.level") == (
        *("read_committed", group_source),
        [
            ("share.isolation.level", "read_committed", group_source),
            ("share.isolation.level", "read_uncommitted", default),
        ],
    )
    assert summarize("share.auto.offset.reset") == ("latest", default, [("share.auto.offset.reset", "latest", default)])
