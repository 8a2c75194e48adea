"""Precedence of config layers and synonyms."""

from __future__ import annotations

import pytest

from odradek.config.errors import InvalidConfig
from odradek.config.resolver import ConfigResolver, ConfigSource
from odradek.config.sources import SourcedValue
from odradek.config.views import build_log_config


def resolver(static=None, dynamic_broker=None, dynamic_default=None):
    configured = {name: SourcedValue(text, "test") for name, text in (static or {}).items()}
    return ConfigResolver(configured, dynamic_broker, dynamic_default)


def list_synonyms(effective):
    return [(synonym.name, synonym.text, int(synonym.source)) for synonym in effective.synonyms]


@pytest.mark.parametrize(
    ("static", "retention_ms"),
    [
        ({}, 604_800_000),
        ({"log.retention.hours": "1"}, 3_600_000),
        ({"log.retention.hours": "168", "log.retention.minutes": "10"}, 600_000),
        ({"log.retention.hours": "168", "log.retention.minutes": "10", "log.retention.ms": "60000"}, 60_000),
        ({"log.retention.ms": "-1"}, -1),
        ({"log.retention.ms": "-7"}, -1),
        ({"log.retention.hours": "-1"}, -1),
    ],
)
def test_retention_units(static, retention_ms):
    assert resolver(static).resolve("retention.ms", {}).text == str(retention_ms)
    assert build_log_config(resolver(static), {}).retention_ms == retention_ms


@pytest.mark.parametrize(
    ("static", "segment_ms"),
    [({"log.roll.hours": "1"}, 3_600_000), ({"log.roll.hours": "1", "log.roll.ms": "5"}, 5), ({}, 604_800_000)],
)
def test_roll_units(static, segment_ms):
    assert build_log_config(resolver(static), {}).segment_ms == segment_ms


def test_flush_interval_falls_back_to_scheduler_interval():
    assert build_log_config(resolver({"log.flush.scheduler.interval.ms": "9"}), {}).flush_ms == 9
    both = {"log.flush.scheduler.interval.ms": "9", "log.flush.interval.ms": "8"}
    assert build_log_config(resolver(both), {}).flush_ms == 8


def test_topic_override_wins_over_everything():
    values = resolver({"log.retention.ms": "1"}, {"log.retention.ms": "2"}, {"log.retention.ms": "3"})
    assert values.resolve("retention.ms", {"retention.ms": "4"}).value == 4
    assert values.resolve("retention.ms", {}).value == 2


def test_layer_takes_precedence_over_synonym_order():
    """Hours in a higher layer win over milliseconds in a lower one."""
    values = resolver({"log.retention.ms": "1"}, None, {"log.retention.hours": "1"})
    assert values.resolve("retention.ms", {}).value == 3_600_000


def test_synonyms_include_every_layer():
    values = resolver({"log.retention.hours": "2", "log.retention.minutes": "30"}, {"log.retention.ms": "99"})
    effective = values.resolve("retention.ms", {"retention.ms": "5"})
    assert effective.source is ConfigSource.DYNAMIC_TOPIC
    assert list_synonyms(effective) == [
        ("retention.ms", "5", 1),
        ("log.retention.ms", "99", 2),
        ("log.retention.minutes", "30", 4),
        ("log.retention.hours", "2", 4),
        ("log.retention.hours", "168", 5),
    ]


def test_source_comes_from_first_synonym():
    assert resolver({"log.retention.ms": "1"}).resolve("retention.ms", {}).source is ConfigSource.STATIC_BROKER
    # As in Kafka, coarser units take effect but are not listed as synonyms unless the ms key is set.
    coarse = resolver({"log.retention.hours": "1"}).resolve("retention.ms", {})
    assert (coarse.value, coarse.source, coarse.synonyms) == (3_600_000, ConfigSource.DEFAULT, ())
    assert resolver().resolve("retention.ms", {}).source is ConfigSource.DEFAULT
    assert resolver().resolve("remote.storage.enable", {}).source is ConfigSource.DEFAULT


def test_override_equal_to_the_default_is_still_an_override():
    effective = resolver().resolve("cleanup.policy", {"cleanup.policy": "delete"})
    assert effective.source is ConfigSource.DYNAMIC_TOPIC


def test_same_name_resolves_separately_for_broker_and_topic():
    values = resolver({"compression.type": "zstd"})
    assert values.resolve("compression.type").text == "zstd"
    assert values.resolve("compression.type", {"compression.type": "gzip"}).text == "gzip"
    assert values.get("compression.type") == "zstd"


def test_synonyms_start_at_described_key():
    values = resolver({"log.retention.ms": "1", "log.retention.hours": "2"})
    assert list_synonyms(values.resolve("log.retention.hours")) == [
        ("log.retention.hours", "2", 4),
        ("log.retention.hours", "168", 5),
    ]
    assert list_synonyms(values.resolve("log.retention.ms"))[0] == ("log.retention.ms", "1", 4)
    assert values.resolve("log.retention.minutes").text is None


def test_listener_key_falls_back_to_unprefixed_key():
    values = resolver({"ssl.client.auth": "required", "listener.name.a.ssl.client.auth": "requested"})
    effective = values.resolve("listener.name.a.ssl.client.auth")
    assert (effective.text, effective.source) == ("requested", ConfigSource.STATIC_BROKER)
    assert [synonym.name for synonym in effective.synonyms][:2] == [
        "listener.name.a.ssl.client.auth",
        "ssl.client.auth",
    ]


def test_invalid_stored_value_falls_back_to_lower_layer(caplog):
    values = resolver({"log.retention.ms": "7"}, {"log.retention.ms": "abc"})
    assert values.resolve("retention.ms", {"retention.ms": "xyz"}).value == 7
    assert build_log_config(values, {"retention.ms": "xyz"}).retention_ms == 7
    assert "xyz" in caplog.text and "abc" in caplog.text


def test_invalid_static_value_raises():
    with pytest.raises(InvalidConfig, match=r"num\.partitions"):
        resolver({"num.partitions": "many"}).get("num.partitions")


def test_with_layers_preserves_static_layer():
    values = resolver({"num.partitions": "3", "log.retention.ms": "1"}).with_layers(
        {ConfigSource.DYNAMIC_BROKER: {"log.retention.ms": "2"}}
    )
    assert (values.get("num.partitions"), values.get("log.retention.ms")) == (3, 2)
    assert values.is_set("num.partitions") and not values.is_set("log.dir")
