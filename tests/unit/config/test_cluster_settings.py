"""Validation of the static config in cluster mode."""

from __future__ import annotations

import pytest

from odradek.config.builders import build_broker_config
from odradek.config.errors import InvalidConfig
from odradek.config.loader import load_config
from odradek.config.validation import validate_topic_configs

CLUSTER = ["odradek.cluster.postgres.url=postgresql://u:secret@db/d", "odradek.object.store.url=s3://bucket/prefix"]


@pytest.mark.parametrize(
    ("setting", "text"),
    [
        ("odradek.object.store.url=bucket", "odradek.object.store.url"),
        ("odradek.cluster.postgres.url=jdbc:postgresql://db/d?password=secret", "must be postgresql://"),
        ("odradek.cluster.postgres.url=postgresql://u:p@secret@db/d", "percent-encoded"),
        ("odradek.cluster.postgres.url=postgresql://u:1/secret@db/d", "percent-encoded"),
        ("process.roles=controller", "process.roles"),
    ],
)
def test_invalid_settings_are_rejected_without_the_password(setting: str, text: str) -> None:
    with pytest.raises(InvalidConfig, match=text) as raised:
        load_config(None, {}, [*CLUSTER, setting])
    assert "secret" not in str(raised.value)


def test_store_in_the_database_has_no_snapshots_and_a_short_deletion_delay() -> None:
    delay, interval = "odradek.cluster.object.deletion.delay.ms", "odradek.cluster.snapshot.interval.ms"
    resolver, warnings = load_config(None, {}, CLUSTER[:1])
    assert (resolver.get(delay), resolver.get(interval), list(warnings)) == (60_000, 0, [])
    resolver, warnings = load_config(None, {}, [CLUSTER[0], f"{delay}=5", f"{interval}=5"])
    assert (resolver.get(delay), resolver.get(interval)) == (5, 0)
    assert [warning.split()[0] for warning in warnings] == [interval]


def test_size_limit_is_ignored_with_a_bucket() -> None:
    [warning] = load_config(None, {}, [*CLUSTER, "odradek.cluster.postgres.max.bytes=1"]).warnings
    assert warning.startswith("odradek.cluster.postgres.max.bytes")


def test_settings_of_a_kafka_cluster_are_accepted() -> None:
    settings = [
        "process.roles=broker",
        "controller.quorum.voters=7@a:9093,8@b:9093",
        "metadata.log.dir=/metadata",
        "default.replication.factor=3",
        "remote.log.storage.system.enable=true",
    ]
    resolver, warnings = load_config(None, {}, [*CLUSTER, *settings])
    assert [warning.split()[0] for warning in warnings] == ["controller.quorum.voters", "metadata.log.dir"]
    config = build_broker_config(resolver)
    assert not config.is_tiering_enabled
    assert config.metadata_log_dir == config.log_dirs[0]


@pytest.mark.parametrize("location", ["u:p%40%2F@a:1,b:2/d", "u@db/d?password=p@/", "/d?host=/run/postgresql"])
def test_valid_urls_are_accepted(location: str) -> None:
    assert not load_config(None, {}, [*CLUSTER, f"odradek.cluster.postgres.url=postgresql://{location}"]).warnings


def test_an_imported_tiered_topic_can_be_altered() -> None:
    existing = {"remote.storage.enable": "true"}
    configs = {**existing, "retention.ms": "-1"}
    assert validate_topic_configs(configs, load_config(None, {}, CLUSTER).resolver, existing) == configs
