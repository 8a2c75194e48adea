"""Rendering of the config reference and the effective config."""

from __future__ import annotations

from odradek.config.docs import UNIMPLEMENTED_KEYS, find_implemented_keys, render_effective, render_reference
from odradek.config.keys import BROKER_KEYS, GROUP_KEYS, TOPIC_KEYS
from odradek.config.keys.helpers import IGNORED
from odradek.config.loader import load_config


def test_reference_has_each_key():
    text = render_reference() + render_reference(implemented=False)
    for config_key in [*BROKER_KEYS.values(), *TOPIC_KEYS.values(), *GROUP_KEYS.values()]:
        description = "" if config_key.doc == IGNORED else config_key.doc
        anchor = f"{config_key.scope}-{config_key.name}".removeprefix("broker-")
        assert text.count(f'<a id="{anchor}">') == 1
        assert f"(#{anchor}) — {description}" in text


def test_no_implemented_key_is_described_as_ignored():
    keys = [*BROKER_KEYS.values(), *TOPIC_KEYS.values(), *GROUP_KEYS.values()]
    assert not {(key.scope, key.name) for key in keys if key.doc == IGNORED} & find_implemented_keys()


def test_keys_without_effect_are_listed_separately():
    used = find_implemented_keys()
    assert ("broker", "log.roll.hours") in used and ("topic", "segment.ms") in used
    assert ("broker", "log.retention.minutes") in used and ("topic", "remote.storage.enable") in used
    assert ("topic", "unclean.leader.election.enable") not in used
    assert ("broker", "sasl.kerberos.service.name") not in used
    working, no_effect = render_reference(), render_reference(implemented=False)
    assert "**`sasl.kerberos.service.name`**" in no_effect and "**`sasl.kerberos.service.name`**" not in working
    assert "**`socket.request.max.bytes`**" in working and "**`socket.request.max.bytes`**" not in no_effect


def test_odradek_keys_are_implemented_or_marked_unimplemented():
    known = {name for _, name in find_implemented_keys()} | UNIMPLEMENTED_KEYS["broker"]
    assert {name for name in BROKER_KEYS if name.startswith("odradek.")} <= known


def test_effective_config_shows_origins_and_hides_secrets():
    overrides = ["ssl.key.password=hunter2", "sasl.jsas.config=hunter3", "listener.name.a.ssl.key.password=hunter4"]
    resolver = load_config(None, {"KAFKA_NUM_PARTITIONS": "3"}, overrides).resolver
    lines = render_effective(resolver).splitlines()
    assert "num.partitions=3  # environment KAFKA_NUM_PARTITIONS" in lines
    assert "log.dirs=./data  # built-in default" in lines
    assert "log.retention.hours=168  # default" in lines
    assert "ssl.key.password=[hidden]  # --override" in lines
    assert "sasl.jsas.config=[hidden]  # --override, unknown key" in lines
    assert "listener.name.a.ssl.key.password=[hidden]  # --override" in lines
    assert "hunter" not in "".join(lines)
    names = [line.partition("=")[0] for line in lines]
    assert names == sorted(set(names))
