"""Typed configs and their defaults."""

from __future__ import annotations

import pytest

from odradek.config.builders import (
    build_broker_config,
    build_cleaner_config,
    build_connection_limits,
    build_group_coordinator_config,
    build_log_manager_config,
    build_network_config,
    build_quota_config,
)
from odradek.config.loader import load_config
from odradek.config.resolver import ConfigResolver, ConfigSource
from odradek.config.views import (
    BrokerConfig,
    CleanerConfig,
    GroupCoordinatorConfig,
    ListenerLimits,
    LogConfig,
    LogManagerConfig,
    QuotaConfig,
    build_log_config,
)

EMPTY = ConfigResolver({})


def test_view_defaults_match_key_defaults():
    assert build_log_config(EMPTY, {}) == LogConfig()
    assert build_log_manager_config(EMPTY) == LogManagerConfig()
    assert build_group_coordinator_config(EMPTY) == GroupCoordinatorConfig()
    assert build_cleaner_config(EMPTY) == CleanerConfig()
    broker = build_broker_config(EMPTY)
    assert broker == BrokerConfig(log_dirs=broker.log_dirs, metadata_log_dir=broker.metadata_log_dir)


def test_dedupe_buffer_shrinks_with_the_memory_unless_it_is_configured():
    configured = load_config(None, {}, [f"log.cleaner.dedupe.buffer.size={128 << 20}"]).resolver
    assert build_cleaner_config(EMPTY, 512 << 20).dedupe_buffer_size == 32 << 20
    assert build_cleaner_config(EMPTY, 64 << 30) == build_cleaner_config(configured, 512 << 20) == CleanerConfig()


def test_decompression_limit_shrinks_with_the_memory_unless_it_is_configured():
    configured = load_config(None, {}, [f"odradek.log.max.decompressed.batch.bytes={64 << 20}"]).resolver
    assert build_log_config(EMPTY, {}, 512 << 20).max_decompressed_size == 16 << 20
    assert build_log_config(EMPTY, {"max.message.bytes": str(8 << 20)}, 512 << 20).max_decompressed_size == 32 << 20
    assert build_log_config(EMPTY, {}, 64 << 30) == build_log_config(configured, {}, 512 << 20) == LogConfig()


@pytest.mark.parametrize(
    ("memory_mib", "broker_mib", "topic_key", "message_mib", "decompressed_mib", "is_capped"),
    [
        (512, 1, "max.message.bytes", 32, 32, True),
        (512, 1, "max.decompressed.message.bytes", 1, 32, True),
        (512, 50, "max.message.bytes", 50, 100, True),
        (2048, 1, "max.message.bytes", 1024, 100, False),
    ],
)
def test_only_broker_configs_allow_batches_that_are_too_large_for_the_memory(
    memory_mib, broker_mib, topic_key, message_mib, decompressed_mib, is_capped
):
    resolver = load_config(None, {}, [f"message.max.bytes={broker_mib << 20}"]).resolver
    config = build_log_config(resolver, {topic_key: str(1024 << 20)}, memory_mib << 20)
    assert (config.max_message_bytes, config.max_decompressed_size) == (message_mib << 20, decompressed_mib << 20)
    assert config.is_batch_size_capped is is_capped


def test_log_config_takes_overrides_and_broker_only_keys():
    resolver = load_config(
        None, {}, ["odradek.log.flush.on.append=true", "odradek.log.read.ahead.max.bytes=0"]
    ).resolver
    config = build_log_config(
        resolver, {"cleanup.policy": "compact, delete", "preallocate": "TRUE", "retention.ms": "5"}
    )
    assert config.cleanup_policy == {"compact", "delete"} and config.is_compact and config.is_delete
    assert config.preallocate and config.flush_on_append and config.read_ahead_max_bytes == 0
    assert config.retention_ms == 5
    assert config == build_log_config(
        resolver, {"cleanup.policy": "delete,compact", "preallocate": "true", "retention.ms": "5"}
    )


def test_empty_policy_keeps_everything():
    config = build_log_config(EMPTY, {"cleanup.policy": ""})
    assert not config.is_delete and not config.is_compact


def test_internal_segment_bytes_has_no_minimum():
    assert build_log_config(EMPTY, {"internal.segment.bytes": "100"}).segment_bytes == 100


def test_max_compaction_lag_caps_segment_age():
    lag = {"max.compaction.lag.ms": "1000"}
    assert build_log_config(EMPTY, {"cleanup.policy": "compact", **lag}).max_segment_ms == 1000
    assert build_log_config(EMPTY, lag).max_segment_ms == 604_800_000


def test_compression_levels():
    config = LogConfig(compression_gzip_level=4)
    levels = {codec: config.compression_level(codec) for codec in ("gzip", "lz4", "zstd", "snappy", "none")}
    assert levels == {"gzip": 4, "lz4": 9, "zstd": 3, "snappy": None, "none": None}


def test_timestamp_type():
    assert LogConfig(message_timestamp_type="LogAppendTime").is_log_append_time
    assert not LogConfig().is_log_append_time


def test_network_limits():
    overrides = [
        "max.connections.per.ip.overrides=10.0.0.1:5, host:7",
        "max.connections=3",
        "connections.max.idle.ms=-1",
    ]
    config = build_network_config(load_config(None, {}, overrides).resolver)
    assert config.limits.max_connections_per_ip_overrides == (("10.0.0.1", 5), ("host", 7))
    assert (config.limits.max_connections, config.connections_max_idle_ms) == (3, -1)


def test_listener_limits_default_to_broker_limits():
    overrides = [
        "max.connections=3",
        "max.connection.creation.rate=7",
        "listener.name.outer.max.connections=2",
        "listener.name.INNER.max.connection.creation.rate=9",
        "listener.name.inner.sasl.enabled.mechanisms=PLAIN",
    ]
    resolver = load_config(None, {}, overrides).resolver
    limits = build_connection_limits(resolver)
    assert limits.for_listener("OUTER") == ListenerLimits(2, 7)
    assert limits.for_listener("inner") == ListenerLimits(3, 9)
    assert limits.for_listener("other") == ListenerLimits(3, 7)
    updated = resolver.with_layers(
        {
            ConfigSource.DYNAMIC_BROKER: {"listener.name.outer.max.connections": "many"},
            ConfigSource.DYNAMIC_DEFAULT_BROKER: {"listener.name.outer.max.connection.creation.rate": "5"},
        }
    )
    assert build_connection_limits(updated).for_listener("outer") == ListenerLimits(2, 5)


def test_quota_windows():
    overrides = ["quota.window.num=5", "quota.window.size.seconds=2", "controller.quota.window.num=3"]
    assert build_quota_config(load_config(None, {}, overrides).resolver) == QuotaConfig(5, 2, 3, 1)


def test_metadata_directory_and_segment():
    overrides = ["metadata.log.dir=/meta/", "internal.metadata.log.segment.bytes=100", "log.dirs=/a"]
    config = build_broker_config(load_config(None, {}, overrides).resolver)
    assert (config.metadata_log_dir, config.metadata_log_segment_bytes) == ("/meta", 100)
