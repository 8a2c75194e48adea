"""Validation of the static config in cluster mode."""

from __future__ import annotations

from pathlib import Path

import pytest

from odradek.config.builders import build_broker_config, build_cluster_config
from odradek.config.errors import InvalidConfig
from odradek.config.loader import load_config
from odradek.config.validation import validate_topic_configs

CLUSTER = ["odradek.cluster.postgres.url=postgresql://u:secret@db/d", "odradek.object.store.url=s3://bucket/prefix"]


@pytest.mark.parametrize(
    ("setting", "text"),
    [
        ("odradek.object.store.url=", "requires odradek.object.store.url"),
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


@pytest.mark.parametrize("suffix", ["interval.ms", "bytes"])
def test_checkpoint_keys_are_deprecated_synonyms_of_offload_keys(suffix: str, tmp_path: Path) -> None:
    old, new = f"odradek.cluster.checkpoint.{suffix}", f"odradek.cluster.offload.{suffix}"
    path = tmp_path / "server.properties"
    path.write_text(f"{old}=5000")
    for resolver, (warning,) in (
        load_config(str(path), {}, CLUSTER),
        load_config(None, {"KAFKA_" + old.upper().replace(".", "_"): "5000"}, CLUSTER),
        load_config(None, {}, [*CLUSTER, f"{new}=5000", f"{old}=7000"]),
    ):
        assert getattr(build_cluster_config(resolver), "offload_" + suffix.replace(".", "_")) == 5000
        assert old in warning and new in warning and "deprecated" in warning
    assert not load_config(None, {}, [*CLUSTER, f"{new}=5000"]).warnings
    with pytest.raises(InvalidConfig, match=old):
        load_config(None, {}, [*CLUSTER, f"{old}=0"])
