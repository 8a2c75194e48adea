"""Validation and normalization of topic configs."""

from __future__ import annotations

import pytest

from odradek.config.errors import InvalidConfig
from odradek.config.loader import load_config
from odradek.config.resolver import ConfigResolver
from odradek.config.sources import SourcedValue
from odradek.config.validation import normalize_topic_configs, validate_topic_configs

EMPTY = ConfigResolver({})
TIERED = ConfigResolver({"remote.log.storage.system.enable": SourcedValue("true", "test")})
REMOTE_STORAGE_ENABLE = "remote.storage.enable"
COPY_DISABLE = "remote.log.copy.disable"
DELETE_ON_DISABLE = "remote.log.delete.on.disable"


@pytest.mark.parametrize(
    ("overrides", "message"),
    [
        ({"no.such.key": "1"}, "Unknown topic config name: no.such.key"),
        ({"log.retention.ms": "1"}, "Unknown topic config name: log.retention.ms"),
        ({"retention.ms": "abc"}, "Invalid value abc for configuration retention.ms: Not a number of type LONG"),
        ({"retention.ms": None}, "Null value not supported for topic configs: retention.ms"),
        (
            {"retention.ms": None, "no.such": "1", "x": None},
            "Null value not supported for topic configs: retention.ms,x",
        ),
        (
            {"cleanup.policy": "foo"},
            "Invalid value foo for configuration cleanup.policy: String must be one of: compact, delete",
        ),
        (
            {"min.compaction.lag.ms": "5", "max.compaction.lag.ms": "4"},
            "conflict topic config setting min.compaction.lag.ms (5) > max.compaction.lag.ms (4)",
        ),
        (
            {"remote.storage.enable": "true"},
            "Tiered Storage functionality is disabled in the broker. "
            "Topic cannot be configured with remote log storage. "
            "Restart the broker with remote.log.storage.system.enable=true and odradek.object.store.url.",
        ),
    ],
)
def test_invalid_overrides_are_rejected(overrides, message):
    with pytest.raises(InvalidConfig) as exc_info:
        validate_topic_configs(overrides, EMPTY)
    assert exc_info.value.message == message


def test_oversized_value_is_rejected():
    replicas = ",".join(["0:1"] * 8192)
    validate_topic_configs({"leader.replication.throttled.replicas": replicas}, EMPTY)
    with pytest.raises(InvalidConfig, match="32767 bytes"):
        validate_topic_configs({"leader.replication.throttled.replicas": replicas + ",0:1"}, EMPTY)


def test_compaction_lag_check_uses_inherited_values():
    resolver = load_config(None, {}, ["log.cleaner.max.compaction.lag.ms=10"]).resolver
    validate_topic_configs({"min.compaction.lag.ms": "11"}, EMPTY)
    with pytest.raises(InvalidConfig, match="conflict topic config"):
        validate_topic_configs({"min.compaction.lag.ms": "11"}, resolver)


def test_accepted_overrides_are_stored_trimmed():
    configured = {"preallocate": " TRUE ", "retention.ms": " 5", "cleanup.policy": "compact"}
    assert normalize_topic_configs(configured) == {
        "preallocate": "true",
        "retention.ms": "5",
        "cleanup.policy": "compact",
    }
    assert validate_topic_configs({}, EMPTY) == {}


def validation_error(overrides, resolver=TIERED, existing=None):
    with pytest.raises(InvalidConfig) as exc_info:
        validate_topic_configs(overrides, resolver, existing)
    return exc_info.value.message


@pytest.mark.parametrize(
    ("text", "stored"),
    [
        ("", ""),
        (" ", ""),
        ("delete", "delete"),
        (" compact , delete ", "compact,delete"),
        ("delete,compact", "delete,compact"),
        ("compact,compact", "compact"),
    ],
)
def test_valid_cleanup_policies(text, stored):
    assert validate_topic_configs({"cleanup.policy": text}, EMPTY) == {"cleanup.policy": stored}


@pytest.mark.parametrize("text", ["COMPACT", "none", "delete,foo", ",", "delete,", "compact,,delete"])
def test_invalid_cleanup_policies(text):
    with pytest.raises(InvalidConfig):
        validate_topic_configs({"cleanup.policy": text}, EMPTY)


@pytest.mark.parametrize(
    "overrides",
    [
        {},
        {"cleanup.policy": ""},
        {"retention.ms": "1000", "local.retention.ms": "1000"},
        {"retention.ms": "-1", "local.retention.ms": "-1"},
        {"retention.ms": "-1", "local.retention.ms": "5"},
        {"retention.bytes": "-5", "local.retention.bytes": "-1"},
        {"local.retention.bytes": "2000"},
        {COPY_DISABLE: "true"},
        {COPY_DISABLE: "true", "retention.ms": "6", "local.retention.ms": "6"},
    ],
)
def test_valid_tiered_storage_configs(overrides):
    assert validate_topic_configs({REMOTE_STORAGE_ENABLE: "true", **overrides}, TIERED)[REMOTE_STORAGE_ENABLE] == "true"


@pytest.mark.parametrize(
    ("overrides", "expected_text"),
    [
        ({"cleanup.policy": "compact"}, "Remote log storage only supports topics with cleanup.policy=delete"),
        ({"cleanup.policy": "compact,delete"}, "Remote log storage only supports topics with cleanup.policy=delete"),
        (
            {"retention.ms": "1000", "local.retention.ms": "2000"},
            "Invalid value 2000 for configuration local.retention.ms: "
            "Value must not be more than retention.ms property value: 1000",
        ),
        (
            {"retention.ms": "1000", "local.retention.ms": "-1"},
            "Invalid value -1 for configuration local.retention.ms: "
            "Value must not be -1 as retention.ms value is set as 1000.",
        ),
        ({"retention.ms": "0", "local.retention.ms": "1"}, "Value must not be more than retention.ms"),
        ({"local.retention.ms": "604800001"}, "Value must not be more than retention.ms property value: 604800000"),
        ({"retention.bytes": "10", "local.retention.bytes": "11"}, "Value must not be more than retention.bytes"),
        ({"retention.bytes": "10", "local.retention.bytes": "-1"}, "Value must not be -1 as retention.bytes"),
        (
            {COPY_DISABLE: "true", "retention.ms": "6", "local.retention.ms": "5"},
            "the `local.retention.ms` and `retention.ms` must be set to the identical value",
        ),
        (
            {COPY_DISABLE: "true", "retention.bytes": "6", "local.retention.bytes": "5", "local.retention.ms": "5"},
            "the `local.retention.bytes` and `retention.bytes` must be set to the identical value",
        ),
        ({"retention.ms": "5", "remote.copy.lag.ms": "6"}, "must not exceed local.retention.ms (effective value: 5)"),
        ({"local.retention.bytes": "5", "remote.copy.lag.bytes": "6"}, "must not exceed local.retention.bytes"),
        ({"local.retention.ms": "-3"}, "Value must be at least -2"),
    ],
)
def test_invalid_tiered_storage_configs(overrides, expected_text):
    assert expected_text in validation_error({REMOTE_STORAGE_ENABLE: "true", **overrides})


def test_tiered_storage_keys_are_only_validated_individually_when_disabled():
    assert "disabled in the broker" in validation_error({REMOTE_STORAGE_ENABLE: "true"}, EMPTY)
    overrides = {"local.retention.ms": "99999999999999", COPY_DISABLE: "true", "cleanup.policy": "compact"}
    assert validate_topic_configs(overrides, EMPTY) == overrides
    assert "at least -2" in validation_error({"local.retention.bytes": "-3"}, EMPTY)


def test_disabling_tiered_storage_requires_deleting_remote_data():
    before = {REMOTE_STORAGE_ENABLE: "true"}
    for overrides in ({}, {REMOTE_STORAGE_ENABLE: "false"}):
        assert "without deleting remote data" in validation_error(overrides, TIERED, before)
        assert "without deleting remote data" in validation_error(overrides, EMPTY, before)
        disabled = {**overrides, DELETE_ON_DISABLE: "true"}
        assert validate_topic_configs(disabled, TIERED, before) == disabled
    assert validate_topic_configs(before, TIERED, before) == before
