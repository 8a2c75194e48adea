"""Resolution of each LogConfig field, checked against a list that is independent of the key definitions."""

from __future__ import annotations

from dataclasses import fields
from typing import Any, NamedTuple

import pytest

from odradek.config.errors import InvalidConfig
from odradek.config.keys import BROKER_KEYS, TOPIC_KEYS
from odradek.config.resolver import ConfigResolver
from odradek.config.sources import SourcedValue
from odradek.config.validation import validate_broker_configs, validate_topic_configs
from odradek.config.views import LogConfig, build_log_config

LONG_MAX = 2**63 - 1
INT_MAX = 2**31 - 1
DAY_MS = 86_400_000
HOUR_MS = 3_600_000
MINUTE_MS = 60_000


class FieldCase(NamedTuple):
    """A LogConfig field with its topic key, broker keys in precedence order, default and sample values."""

    field: str
    topic_key: str | None
    broker_keys: tuple[tuple[str, int], ...]
    """(name, factor to the field's unit)"""
    default: Any
    samples: tuple[str, str, str, str]
    """Four valid values, one per config layer."""
    invalid_values: tuple[str, ...] = ()


def numeric_field(
    field: str, topic_key: str, broker_keys: Any, default: int, *invalid_values: Any, base: int = 2_000_000
) -> FieldCase:
    """Describe a numeric field whose sample values are just above `base`."""
    keys = ((broker_keys, 1),) if isinstance(broker_keys, str) else broker_keys
    samples = tuple(str(base + step) for step in (1, 2, 3, 4))
    return FieldCase(field, topic_key, keys, default, samples, tuple(str(value) for value in invalid_values))  # type: ignore[arg-type]


def boolean_field(field: str, topic_key: str | None, *broker_keys: str, default: bool = False) -> FieldCase:
    texts = ("false", "TRUE", "false", " True ") if not default else ("true", "False", "true", "false")
    return FieldCase(field, topic_key, tuple((key, 1) for key in broker_keys), default, texts, ("yes", "", "1"))


DISK_BUDGET = (
    FieldCase("dir_max_bytes", None, (("odradek.log.dir.max.bytes", 1),), -1, ("1000000000",) * 4, ("0", "1000")),
    FieldCase("dir_max_percent", None, (("odradek.log.dir.max.percent", 1),), -1, ("80",) * 4, ("0", "101")),
)
JOURNAL = boolean_field("journal_enable", "journal.enable", "odradek.log.journal.enable", default=True)
FIELD_CASES = (
    JOURNAL,
    *DISK_BUDGET,
    numeric_field("segment_bytes", "segment.bytes", "log.segment.bytes", 1_073_741_824, 1_048_575, INT_MAX + 1),
    numeric_field(
        "segment_ms", "segment.ms", (("log.roll.ms", 1), ("log.roll.hours", HOUR_MS)), 7 * DAY_MS, 0, LONG_MAX + 1
    ),
    numeric_field(
        "segment_jitter_ms",
        "segment.jitter.ms",
        (("log.roll.jitter.ms", 1), ("log.roll.jitter.hours", HOUR_MS)),
        0,
        -1,
    ),
    numeric_field("segment_index_bytes", "segment.index.bytes", "log.index.size.max.bytes", 10_485_760, 3),
    numeric_field("index_interval_bytes", "index.interval.bytes", "log.index.interval.bytes", 4096, -1),
    numeric_field("file_delete_delay_ms", "file.delete.delay.ms", "log.segment.delete.delay.ms", 60_000, -1),
    boolean_field("preallocate", "preallocate", "log.preallocate"),
    numeric_field("flush_messages", "flush.messages", "log.flush.interval.messages", LONG_MAX, 0),
    numeric_field(
        "flush_ms",
        "flush.ms",
        (("log.flush.interval.ms", 1), ("log.flush.scheduler.interval.ms", 1)),
        LONG_MAX,
        -1,
    ),
    numeric_field(
        "retention_ms",
        "retention.ms",
        (("log.retention.ms", 1), ("log.retention.minutes", MINUTE_MS), ("log.retention.hours", HOUR_MS)),
        7 * DAY_MS,
        -2,
    ),
    numeric_field("retention_bytes", "retention.bytes", "log.retention.bytes", -1, "1.5"),
    numeric_field("max_message_bytes", "max.message.bytes", "message.max.bytes", 1_048_588, -1, INT_MAX + 1),
    numeric_field(
        "max_decompressed_message_bytes",
        "max.decompressed.message.bytes",
        "max.decompressed.message.bytes",
        2_147_483_639,
        0,
    ),
    FieldCase(
        "compression_type",
        "compression.type",
        (("compression.type", 1),),
        "producer",
        ("gzip", "lz4", "zstd", "uncompressed"),
        ("none", "GZIP", ""),
    ),
    FieldCase(
        "compression_gzip_level",
        "compression.gzip.level",
        (("compression.gzip.level", 1),),
        -1,
        ("1", "2", "8", "9"),
        ("0", "10", "-2"),
    ),
    FieldCase(
        "compression_lz4_level",
        "compression.lz4.level",
        (("compression.lz4.level", 1),),
        9,
        ("1", "2", "16", "17"),
        ("0", "18"),
    ),
    FieldCase(
        "compression_zstd_level",
        "compression.zstd.level",
        (("compression.zstd.level", 1),),
        3,
        ("-131072", "0", "1", "22"),
        ("-131073", "23"),
    ),
    FieldCase(
        "message_timestamp_type",
        "message.timestamp.type",
        (("log.message.timestamp.type", 1),),
        "CreateTime",
        ("LogAppendTime", "CreateTime", "LogAppendTime", "CreateTime"),
        ("createtime", ""),
    ),
    numeric_field(
        "message_timestamp_before_max_ms",
        "message.timestamp.before.max.ms",
        "log.message.timestamp.before.max.ms",
        LONG_MAX,
        -1,
    ),
    numeric_field(
        "message_timestamp_after_max_ms",
        "message.timestamp.after.max.ms",
        "log.message.timestamp.after.max.ms",
        HOUR_MS,
        -1,
    ),
    FieldCase(
        "cleanup_policy",
        "cleanup.policy",
        (("log.cleanup.policy", 1),),
        frozenset({"delete"}),
        ("compact", "", "delete,compact", " compact , delete "),
        ("COMPACT", "delete,", "none"),
    ),
    numeric_field("min_compaction_lag_ms", "min.compaction.lag.ms", "log.cleaner.min.compaction.lag.ms", 0, -1),
    numeric_field("max_compaction_lag_ms", "max.compaction.lag.ms", "log.cleaner.max.compaction.lag.ms", LONG_MAX, 0),
    FieldCase(
        "min_cleanable_dirty_ratio",
        "min.cleanable.dirty.ratio",
        (("log.cleaner.min.cleanable.ratio", 1),),
        0.5,
        ("0", "1", "0.25", "1e-3"),
        ("-0.1", "1.1", "NaN", "half"),
    ),
    numeric_field("delete_retention_ms", "delete.retention.ms", "log.cleaner.delete.retention.ms", DAY_MS, -1),
    numeric_field("min_insync_replicas", "min.insync.replicas", "min.insync.replicas", 1, 0),
    boolean_field("unclean_leader_election_enable", "unclean.leader.election.enable", "unclean.leader.election.enable"),
    boolean_field("retention_strict", "retention.strict", "odradek.log.retention.strict"),
    boolean_field("remote_storage_enable", "remote.storage.enable"),
    boolean_field("remote_log_copy_disable", "remote.log.copy.disable"),
    boolean_field("remote_log_delete_on_disable", "remote.log.delete.on.disable"),
    numeric_field("local_retention_ms", "local.retention.ms", "log.local.retention.ms", -2, -3),
    numeric_field("local_retention_bytes", "local.retention.bytes", "log.local.retention.bytes", -2, -3),
    numeric_field("remote_copy_lag_ms", "remote.copy.lag.ms", "log.remote.copy.lag.ms", 0, -2),
    numeric_field("remote_copy_lag_bytes", "remote.copy.lag.bytes", "log.remote.copy.lag.bytes", -1, -2),
    FieldCase("delivery_mode", "delivery.mode", (), "immediate", ("scheduled",) * 4, ("later", "")),
    numeric_field("delivery_max_delay_ms", "delivery.max.delay.ms", (), 7 * DAY_MS, -2),
    boolean_field("delivery_schedule_monotonic", "delivery.schedule.monotonic"),
    boolean_field("key_schema_validation", "confluent.key.schema.validation"),
    boolean_field("value_schema_validation", "confluent.value.schema.validation"),
    FieldCase("lost_offsets_accepted", "lost.offsets.accepted", (), frozenset(), ("0:1-2,1:5-5",) * 4, ("*", "0:1")),
    FieldCase("mirror_name", "mirror.name", (), "", ("m",) * 4),
    numeric_field("mirror_promotion_epoch", "mirror.promotion.epoch", (), 0, -1),
    # Static broker configs.
    FieldCase(
        "delivery_clock_uncertainty_ms", None, (("odradek.log.delivery.clock.uncertainty.ms", 1),), 250, ("1",) * 4
    ),
    FieldCase("read_buffer_cap_bytes", None, (("odradek.log.read.buffer.cap.bytes", 1),), 4_194_304, ("1",) * 4),
    FieldCase("read_ahead_max_bytes", None, (("odradek.log.read.ahead.max.bytes", 1),), 4_194_304, ("0",) * 4),
    FieldCase(
        "timestamp_scan_window_bytes", None, (("odradek.log.timestamp.scan.window.bytes", 1),), 65_536, ("1",) * 4
    ),
    FieldCase(
        "max_decompressed_batch_bytes", None, (("odradek.log.max.decompressed.batch.bytes", 1),), 67_108_864, ("1",) * 4
    ),
    FieldCase("max_request_bytes", None, (("socket.request.max.bytes", 1),), 104_857_600, ("1000",) * 4),
    FieldCase("tail_cache_bytes", None, (("odradek.log.tail.cache.bytes", 1),), 8_388_608, ("0",) * 4),
    FieldCase("writeback_window_bytes", None, (("odradek.log.writeback.window.bytes", 1),), 8_388_608, ("0",) * 4),
    FieldCase("page_cache_budget_bytes", None, (("odradek.log.page.cache.budget.bytes", 1),), None, ("0",) * 4),
    FieldCase("quarantine_bytes", None, (("odradek.log.quarantine.bytes", 1),), 268_435_456, ("1", "2", "3", "4")),
    boolean_field("flush_on_append", None, "odradek.log.flush.on.append"),
    boolean_field("retention_enable", None, "odradek.log.retention.enable", default=True),
    boolean_field("validate_on_open", None, "odradek.log.validate.on.open", default=True),
)
WITH_TOPIC_KEY = [source for source in FIELD_CASES if source.topic_key is not None]
INHERITED = [source for source in WITH_TOPIC_KEY if source.broker_keys]
BROKER_ONLY = [source for source in FIELD_CASES if source.topic_key is None and source not in DISK_BUDGET]


def by_field(source: FieldCase) -> str:
    return source.field


def parse_sample(source: FieldCase, text: str) -> Any:
    """Read a sample without the code under test."""
    text = text.strip()
    if isinstance(source.default, bool):
        return text.lower() == "true"
    if isinstance(source.default, frozenset):
        return frozenset(part.strip() for part in text.split(",") if part.strip())
    if isinstance(source.default, float):
        return float(text)
    return int(text) if isinstance(source.default, int | None) else text


def resolver(
    static: dict[str, str] | None = None, broker: dict[str, str] | None = None, default: dict[str, str] | None = None
) -> ConfigResolver:
    return ConfigResolver({name: SourcedValue(text, "test") for name, text in (static or {}).items()}, broker, default)


def resolve_field(source: FieldCase, values: ConfigResolver, overrides: dict[str, str] | None = None) -> Any:
    return getattr(build_log_config(values, overrides or {}), source.field)


def test_cases_cover_every_field_and_topic_key() -> None:
    assert [source.field for source in FIELD_CASES if source.field not in {f.name for f in fields(LogConfig)}] == []
    derived = {"is_cache", "is_batch_size_capped", "max_decompressed_size"}
    assert {source.field for source in FIELD_CASES} == {field.name for field in fields(LogConfig)} - derived
    # These have no LogConfig field: replica throttles, dead letters, and the test-only override of segment.bytes.
    others = {
        "errors.deadletterqueue.group.enable",
        "follower.replication.throttled.replicas",
        "leader.replication.throttled.replicas",
        "internal.segment.bytes",
    }
    assert {source.topic_key for source in WITH_TOPIC_KEY} == set(TOPIC_KEYS) - others


@pytest.mark.parametrize("source", FIELD_CASES, ids=by_field)
def test_default_value(source: FieldCase) -> None:
    assert resolve_field(source, resolver()) == source.default == getattr(LogConfig(), source.field)


@pytest.mark.parametrize("source", INHERITED, ids=by_field)
def test_higher_layer_takes_precedence(source: FieldCase) -> None:
    topic, broker, default, static = source.samples
    name = source.broker_keys[0][0]
    layers: dict[str, dict[str, str]] = {}
    for layer, text in (("static", static), ("default", default), ("broker", broker)):
        layers[layer] = {name: text}
        assert resolve_field(source, resolver(**layers)) == parse_sample(source, text), layer
    assert source.topic_key is not None
    assert resolve_field(source, resolver(**layers), {source.topic_key: topic}) == parse_sample(source, topic)


@pytest.mark.parametrize("source", WITH_TOPIC_KEY, ids=by_field)
def test_topic_override_is_applied(source: FieldCase) -> None:
    for text in source.samples:
        assert source.topic_key is not None
        stored = {source.topic_key: text}
        if source.field != "remote_storage_enable":
            stored = validate_topic_configs(stored, resolver())
        assert resolve_field(source, resolver(), stored) == parse_sample(source, text)


@pytest.mark.parametrize("source", WITH_TOPIC_KEY, ids=by_field)
def test_invalid_topic_override_is_rejected(source: FieldCase) -> None:
    for text in source.invalid_values:
        with pytest.raises(InvalidConfig):
            validate_topic_configs({source.topic_key or "": text}, resolver())


@pytest.mark.parametrize("source", [each for each in WITH_TOPIC_KEY if each.invalid_values], ids=by_field)
def test_invalid_stored_override_falls_back_to_inherited_value(source: FieldCase, caplog: Any) -> None:
    unreadable = source.invalid_values[0]
    static = {name: source.samples[3] for name, _ in source.broker_keys[:1]}
    expected = parse_sample(source, source.samples[3]) if static else source.default
    assert resolve_field(source, resolver(static), {source.topic_key or "": unreadable}) == expected
    assert source.topic_key in caplog.text


@pytest.mark.parametrize("source", INHERITED, ids=by_field)
def test_invalid_dynamic_value_falls_back_to_lower_layer(source: FieldCase, caplog: Any) -> None:
    name = source.broker_keys[0][0]
    values = resolver({name: source.samples[3]}, {name: "not a value"}, {name: "nor this"})
    assert resolve_field(source, values) == parse_sample(source, source.samples[3])
    assert name in caplog.text


@pytest.mark.parametrize("source", [one for one in INHERITED if len(one.broker_keys) > 1], ids=by_field)
def test_synonym_precedence_and_unit_conversion(source: FieldCase) -> None:
    configured: dict[str, str] = {}
    for step, (name, factor) in enumerate(reversed(source.broker_keys), start=5):
        configured[name] = str(step)
        for layer in ("static", "default", "broker"):
            assert resolve_field(source, resolver(**{layer: dict(configured)})) == step * factor


@pytest.mark.parametrize("source", [each for each in INHERITED if each is not JOURNAL], ids=by_field)
def test_only_primary_synonym_is_dynamic(source: FieldCase) -> None:
    first, *others = (name for name, _ in source.broker_keys)
    for is_default in (False, True):
        for text in source.samples:
            current = resolver({"log.local.retention.ms": "-2"})
            if source.field.startswith("local_retention"):
                current = resolver({"log.retention.ms": "-1"})
            assert first in validate_broker_configs({first: text}, current, is_default=is_default)
        for name in others:
            with pytest.raises(InvalidConfig, match="Cannot update these configs dynamically"):
                validate_broker_configs({name: "5"}, resolver(), is_default=is_default)


@pytest.mark.parametrize("source", DISK_BUDGET, ids=by_field)
def test_disk_budget_is_dynamic(source: FieldCase) -> None:
    [(name, _)] = source.broker_keys
    stored = validate_broker_configs({name: source.samples[0]}, resolver(), is_default=True)
    assert resolve_field(source, resolver(default=stored)) == int(source.samples[0])
    for text in source.invalid_values:
        with pytest.raises(InvalidConfig, match=name):
            validate_broker_configs({name: text}, resolver(), is_default=True)


@pytest.mark.parametrize("source", [*BROKER_ONLY, JOURNAL], ids=by_field)
def test_broker_only_fields_are_static(source: FieldCase) -> None:
    [(name, _)] = source.broker_keys
    for text in source.samples:
        assert resolve_field(source, resolver({name: text})) == parse_sample(source, text)
    assert BROKER_KEYS[name].is_read_only
    with pytest.raises(InvalidConfig, match="Cannot update these configs dynamically"):
        validate_broker_configs({name: source.samples[0]}, resolver(), is_default=False)
    with pytest.raises(InvalidConfig, match="Unknown topic config name"):
        validate_topic_configs({name: source.samples[0]}, resolver())


@pytest.mark.parametrize("text", ["-1", "-2", "-9223372036854775808"])
@pytest.mark.parametrize("layer", ["static", "default", "broker"])
def test_any_negative_broker_retention_is_unlimited(layer: str, text: str) -> None:
    assert build_log_config(resolver(**{layer: {"log.retention.ms": text}}), {}).retention_ms == -1


def test_internal_segment_bytes_overrides_segment_bytes() -> None:
    overrides = validate_topic_configs({"segment.bytes": "2000000", "internal.segment.bytes": "14"}, resolver())
    assert build_log_config(resolver(), overrides).segment_bytes == 14


def test_log_configs_compare_by_value() -> None:
    first, second = (build_log_config(resolver({"log.roll.hours": "1"}), {"flush.ms": "5"}) for _ in range(2))
    assert first == second and hash(first) == hash(second)
    assert build_log_config(resolver(), {"segment.ms": "3600000", "flush.ms": "5"}) == first


@pytest.mark.parametrize(
    ("is_clustered", "broker_mib", "topic_mib", "expected_mib"),
    [(False, 1, 99, 99), (True, 1, 99, 16), (True, 1, 8, 8), (True, 50, 99, 50), (True, 50, 20, 20)],
)
def test_only_the_broker_config_can_allow_very_large_batches_in_a_cluster(
    is_clustered: bool, broker_mib: int, topic_mib: int, expected_mib: int
) -> None:
    static = {"message.max.bytes": str(broker_mib << 20)}
    if is_clustered:
        static["odradek.cluster.postgres.url"] = "postgresql://localhost/odradek"
    config = build_log_config(resolver(static), {"max.message.bytes": str(topic_mib << 20)})
    assert config.max_message_bytes == expected_mib << 20
    assert config.max_decompressed_size == min(max(4 * topic_mib, 64), 100) << 20
