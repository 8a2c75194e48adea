"""Argument parsing and number formatting in `odradek configs`."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from odradek.broker.tools.cli.config_entities import BROKERS, ConfigEntity
from odradek.broker.tools.cli.config_resources import alter
from odradek.broker.tools.cli.configs import parse_configs
from odradek.broker.tools.cli.errors import CommandError
from odradek.broker.tools.dump.json_converter import format_java_double
from tests.support.clients import cli


@pytest.mark.parametrize(
    ("text", "configs"),
    [
        ("a=1", {"a": "1"}),
        ("a=1,b=[2,3],c=[4]", {"a": "1", "b": "2,3", "c": "4"}),
        (" a = 1 , b=", {"a": "1", "b": ""}),
        ("s=[iterations=8192,password=x]", {"s": "iterations=8192,password=x"}),
        ("a=b=c", {"a": "b=c"}),
        ("a=[], b = [1, 2] ,", {"a": "", "b": "1, 2"}),
        ("listeners=A://[::1]:9092,b=[x=[a-z]+,y]", {"listeners": "A://[::1]:9092", "b": "x=[a-z]+,y"}),
        *(
            (f"s=[password={password}],t=[password={password}]", dict.fromkeys("st", f"password={password}"))
            for password in ("p[1]x", "[p]", "p]", "[p", "p],x", "p,[x", " p ")
        ),
    ],
)
def test_brackets_group_values(text, configs):
    assert parse_configs(text) == configs


@pytest.mark.parametrize("text", ["a", "=1", "a=1,b"])
def test_malformed_config_is_rejected(text):
    with pytest.raises(CommandError, match="all configs to be added must be in the format"):
        parse_configs(text)


@pytest.mark.parametrize(
    ("value", "text"),
    [
        (0.0, "0.0"),
        (1024.0, "1024.0"),
        (50.5, "50.5"),
        (9999999.0, "9999999.0"),
        (1e7, "1.0E7"),
        (10485760.0, "1.048576E7"),
        (123456789012.0, "1.23456789012E11"),
        (1.5e300, "1.5E300"),
        (0.001, "0.001"),
        (0.0001, "1.0E-4"),
        (-12345678.9, "-1.23456789E7"),
    ],
)
def test_double_formatting_matches_java(value, text):
    assert format_java_double(value) == text


@pytest.mark.parametrize(
    ("arguments", "reason"),
    [
        (["--describe"], "At least one entity type must be specified"),
        (["--describe", "--entity-type", "cats"], "Invalid entity type cats"),
        (["--describe", "--topic", "t", "--user", "u"], "Only 'users' and 'clients'"),
        (["--describe", "--topic", "t", "--entity-name", "x"], "should not be used in conjunction"),
        (["--describe", "--entity-type", "topics", "--entity-default"], "--entity-default must not be specified"),
        (["--describe", "--entity-type", "broker-loggers"], "An entity name must be specified with --describe"),
        (["--alter", "--broker", "one", "--add-config", "a=b"], "must be a valid integer broker id, but it is: one"),
        (["--alter", "--entity-type", "users", "--add-config", "a=b"], "An entity-name or default entity must be"),
        (["--alter", "--topic", "t"], "At least one of --add-config"),
        (["--describe", "--alter", "--topic", "t"], "exactly one action: --describe or --alter"),
    ],
)
def test_invalid_arguments_are_rejected_before_connecting(arguments, reason):
    assert reason in cli.run_expecting_error("configs", *arguments, bootstrap="127.0.0.1:1")


@pytest.mark.parametrize(("name", "target"), [("0", 0), ("2", 2), ("", 1)])
def test_alter_targets_named_broker_or_controller(name, target):
    client = Mock(find_controller=lambda: 1)
    client.request_results.return_value = [Mock(error_code=0)]
    client.fetch_metadata.return_value.brokers = dict.fromkeys(range(3))
    alter(client, [ConfigEntity(BROKERS, name)], {"a": "1"}, [])
    assert client.request_results.call_args.kwargs["broker"] == target


@pytest.mark.parametrize(
    ("key", "suggestion"),
    [
        ("retention.strict", "odradek.log.retention.strict"),
        ("log.dir.max.bytes", "odradek.log.dir.max.bytes"),
        ("odradek.log.dir.max.bytes", None),
        ("listener.name.internal.ssl.keystore.location", None),
    ],
)
def test_unknown_broker_config_causes_a_warning(capsys, key, suggestion):
    client = Mock(**{"request_results.return_value": [Mock(error_code=0)]})
    client.fetch_metadata.return_value.brokers = dict.fromkeys(range(3))
    alter(client, [ConfigEntity(BROKERS, "1")], {key: "1"}, [])
    warning = capsys.readouterr().err
    assert suggestion in warning if suggestion else not warning
