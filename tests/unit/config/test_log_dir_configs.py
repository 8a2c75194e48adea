"""Configs for moving replicas between log directories, and for cordoned log directories."""

from __future__ import annotations

import logging

import pytest

from odradek.config.builders import build_alter_log_dirs_config, cordoned_log_dirs
from odradek.config.constants import LONG_MAX
from odradek.config.describe import describe_broker
from odradek.config.errors import InvalidConfig
from odradek.config.loader import load_config
from odradek.config.resolver import ConfigResolver, ConfigSource
from odradek.config.sources import SourcedValue
from odradek.config.validation import filter_valid_configs, validate_broker_configs
from odradek.config.views import AlterLogDirsConfig

RATE, RATE_ALIAS = "replica.alter.log.dirs.io.max.bytes.per.second", "intra.broker.throttled.rate"
THREADS, THREADS_ALIAS = "num.replica.alter.log.dirs.threads", "num.replica.alter.movelog.dirs.threads"
CORDONED = "cordoned.log.dirs"
DIRS = {"log.dirs": "/d1,/d2"}


def resolver(static=None, broker_layer=None, default_layer=None):
    configured = {name: SourcedValue(text, "test") for name, text in {**DIRS, **(static or {})}.items()}
    return ConfigResolver(configured, broker_layer, default_layer)


def test_moves_default_to_one_thread_per_directory_and_no_throttle():
    assert build_alter_log_dirs_config(resolver()) == AlterLogDirsConfig(threads=2, max_bytes_per_second=LONG_MAX)


@pytest.mark.parametrize(
    ("static", "threads"),
    [({THREADS: "5"}, 5), ({THREADS_ALIAS: "4"}, 4), ({THREADS_ALIAS: "4", THREADS: "5"}, 5), ({THREADS: "0"}, 1)],
)
def test_thread_count_key_takes_precedence_over_alias(static, threads):
    assert build_alter_log_dirs_config(resolver(static)).threads == threads


@pytest.mark.parametrize(
    ("broker_layer", "default_layer", "rate"),
    [
        ({RATE: "5"}, {RATE: "6"}, 5),
        ({}, {RATE: "6"}, 6),
        ({RATE_ALIAS: "7"}, {}, 7),
        ({}, {RATE_ALIAS: "8"}, 8),
        ({RATE_ALIAS: "7", RATE: "5"}, {}, 5),
        ({RATE_ALIAS: "7"}, {RATE: "6"}, 7),
        ({RATE: "0"}, {}, 0),
    ],
)
def test_move_throttle_precedence(broker_layer, default_layer, rate):
    assert build_alter_log_dirs_config(resolver({}, broker_layer, default_layer)).max_bytes_per_second == rate


def test_described_throttle_lists_alias_as_synonym():
    [entry] = describe_broker(resolver({}, {RATE_ALIAS: "7", RATE: "5"}, {RATE_ALIAS: "9"}), [RATE])
    assert (entry.value, entry.source, entry.read_only) == ("5", ConfigSource.DYNAMIC_BROKER, False)
    assert [(synonym.name, synonym.text) for synonym in entry.synonyms] == [
        (RATE, "5"),
        (RATE_ALIAS, "7"),
        (RATE_ALIAS, "9"),
    ]
    [other] = describe_broker(resolver({}, {RATE_ALIAS: "7"}), [RATE, RATE_ALIAS])
    assert (other.name, other.value) == (RATE_ALIAS, "7")
    assert [(synonym.name, synonym.text) for synonym in other.synonyms] == [(RATE_ALIAS, "7")]


def test_internal_keys_are_not_described_unless_set():
    names = {entry.name for entry in describe_broker(resolver())}
    assert THREADS in names
    assert not names & {RATE, RATE_ALIAS, THREADS_ALIAS}


def test_static_throttles_are_ignored_with_warning():
    loaded = load_config(None, {}, [f"{RATE}=5", f"{RATE_ALIAS}=6", "leader.replication.throttled.rate=7"])
    assert build_alter_log_dirs_config(loaded.resolver).max_bytes_per_second == LONG_MAX
    assert [line.split(" ")[0] for line in loaded.warnings] == [RATE, RATE_ALIAS, "leader.replication.throttled.rate"]


@pytest.mark.parametrize("name", [RATE, RATE_ALIAS, "leader.replication.throttled.rate"])
@pytest.mark.parametrize("is_default", [True, False])
def test_throttles_can_be_set_per_broker_and_cluster_wide(name, is_default):
    assert validate_broker_configs({name: "5"}, resolver(), is_default=is_default) == {name: "5"}
    with pytest.raises(InvalidConfig, match=f"Invalid value -1 for configuration {name}: Value must be at least 0"):
        validate_broker_configs({name: "-1"}, resolver(), is_default=is_default)


EMPTY_VALUE = "Configuration 'cordoned.log.dirs' values must not be empty."
WILDCARD_WITH_OTHER_VALUES = "requirement failed: When cordoned.log.dirs is set to *, it must not contain other values"
MISSING = "requirement failed: All entries in cordoned.log.dirs must be present in log.dirs or log.dir. Missing entries"
INVALID_CORDONED_DIRS = [
    ("/d1,", EMPTY_VALUE),
    (",", EMPTY_VALUE),
    ("*,/d1", WILDCARD_WITH_OTHER_VALUES),
    ("/nope", f"{MISSING} : /nope"),
    ("/d1/", f"{MISSING} : /d1/"),
    ("/nope,/d1,/nada", f"{MISSING} : /nope, /nada"),
]


@pytest.mark.parametrize(("text", "message"), INVALID_CORDONED_DIRS)
def test_invalid_dynamic_cordoned_dirs_are_rejected(text, message):
    with pytest.raises(InvalidConfig) as exc_info:
        validate_broker_configs({CORDONED: text}, resolver(), is_default=False)
    assert exc_info.value.message == message


@pytest.mark.parametrize(("text", "message"), INVALID_CORDONED_DIRS)
def test_invalid_static_cordoned_dirs_are_rejected(text, message):
    with pytest.raises(InvalidConfig) as exc_info:
        load_config(None, {}, ["log.dirs=/d1,/d2", f"{CORDONED}={text}"])
    assert message in exc_info.value.message


@pytest.mark.parametrize(
    ("text", "stored", "cordoned"),
    [
        ("/d1", "/d1", {"/d1"}),
        (" /d1 ", "/d1", {"/d1"}),
        ("/d2, /d1", "/d2,/d1", {"/d1", "/d2"}),
        ("*", "*", {"/d1", "/d2"}),
        ("", "", set()),
        (" ", "", set()),
    ],
)
def test_valid_cordoned_dirs_are_normalized(text, stored, cordoned):
    values = validate_broker_configs({CORDONED: text}, resolver(), is_default=False)
    assert values == {CORDONED: stored}
    assert cordoned_log_dirs(resolver({}, values)) == cordoned


def test_cordoned_dirs_match_literally_and_resolve_to_absolute_paths():
    dirs = {"log.dirs": "/x/../d1,/d2/"}
    assert cordoned_log_dirs(load_config(None, {}, [f"log.dirs={dirs['log.dirs']}", f"{CORDONED}=/d2/"]).resolver) == {
        "/d2"
    }
    assert cordoned_log_dirs(resolver({**dirs, CORDONED: "*"})) == {"/d1", "/d2"}


def test_cordoned_dirs_fall_back_to_log_dir():
    loaded = load_config(None, {}, ["log.dir=/a", f"{CORDONED}=/a"])
    assert cordoned_log_dirs(loaded.resolver) == {"/a"}


def test_empty_dynamic_value_overrides_static_wildcard():
    assert cordoned_log_dirs(resolver({CORDONED: "*"})) == {"/d1", "/d2"}
    assert cordoned_log_dirs(resolver({CORDONED: "*"}, {CORDONED: ""})) == set()


def test_cordoned_dirs_require_broker_id():
    with pytest.raises(InvalidConfig, match="broker id must be specified"):
        validate_broker_configs({CORDONED: "/d1"}, resolver(), is_default=True)


def test_stale_cordoned_dir_does_not_block_other_updates(caplog):
    stale = {CORDONED: "/gone"}
    with caplog.at_level(logging.WARNING):
        assert filter_valid_configs(stale, is_default=False) == stale
    current = resolver({}, stale)
    assert validate_broker_configs({**stale, "background.threads": "11"}, current, is_default=False)
    with pytest.raises(InvalidConfig, match="Missing entries : /gone, /too"):
        validate_broker_configs({CORDONED: "/gone,/too"}, current, is_default=False)
