"""Completeness and consistency of the config key definitions."""

from __future__ import annotations

import pytest

from odradek.config.definition import ConfigType
from odradek.config.keys import BROKER_KEYS, GROUP_KEYS, TOPIC_KEYS, build_key_table, find_broker_key
from odradek.config.keys.helpers import INT, broker_key

ALL_KEYS = [*BROKER_KEYS.values(), *TOPIC_KEYS.values(), *GROUP_KEYS.values()]


@pytest.mark.parametrize("config_key", ALL_KEYS, ids=lambda config_key: f"{config_key.scope}:{config_key.name}")
def test_key_is_documented_and_default_is_valid(config_key):
    assert config_key.doc.endswith(".") and len(config_key.doc) > 20 and "\n" not in config_key.doc
    if config_key.default_text is not None and config_key.name != "remote.log.metadata.manager.listener.name":
        assert config_key.parse(config_key.default_text) == config_key.default
    assert not config_key.is_sensitive or config_key.default is None


def test_duplicate_key_is_rejected():
    config_key = broker_key("some.key", INT, 1, None, "A key.")
    again = broker_key("some.key", INT, 2, None, "The same key.")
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
    """Only the first synonym is dynamic; the others, and the switch for the journal, require a restart."""
    for name in ("log.retention.hours", "log.retention.minutes", "log.roll.hours", "log.roll.jitter.hours"):
        assert BROKER_KEYS[name].is_read_only
    assert BROKER_KEYS["log.flush.scheduler.interval.ms"].is_read_only
    for config_key in TOPIC_KEYS.values():
        if config_key.synonyms:
            first = BROKER_KEYS[config_key.synonyms[0].name]
            assert first.is_read_only == (config_key.name == "journal.enable"), first.name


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
