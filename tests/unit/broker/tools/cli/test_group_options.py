"""Option parsing and validation in `odradek groups` and `odradek consume`."""

from __future__ import annotations

import pytest

from odradek.broker.client.consumer import StartPosition
from odradek.broker.tools.cli.consume import parse_options as parse_consume
from odradek.broker.tools.cli.consume import run as run_consume
from odradek.broker.tools.cli.errors import CommandError
from odradek.broker.tools.cli.groups import parse_options as parse_groups
from odradek.protocol.messages.list_offsets import EARLIEST, LATEST
from tests.support.brokers.scripted_broker import ScriptedBroker


@pytest.mark.parametrize(
    ("command_line", "reason"),
    [
        ("", "exactly one action"),
        ("--list --describe --group g", "exactly one action"),
        ("--describe", "--group, --all-groups"),
        ("--describe --group g --all-groups", "cannot be used with --all-groups"),
        ("--describe --group g --members --state", "at most one"),
        ("--describe --group g --state stable", "does not take a value"),
        ("--describe --group g --topic t", "cannot be used with --describe"),
        ("--describe --group g --type", "--type requires --list"),
        ("--list --members", "--members requires --describe"),
        ("--list --group g", "cannot be used with --list"),
        ("--delete", "--group, --all-groups"),
        ("--delete --group g --topic t", "use --delete-offsets"),
        ("--delete-offsets --group g", "--topic and exactly one --group"),
        ("--delete-offsets --group g --group h --topic t", "--topic and exactly one --group"),
        ("--reset-offsets --group g --topic t", "requires one of"),
        ("--reset-offsets --group g --topic t --to-latest --shift-by 1", "cannot be used with"),
        ("--reset-offsets --group g --to-latest", "reset scopes"),
        ("--reset-offsets --group g --topic t --to-latest --dry-run --execute", "only accepts one of"),
        ("--list --timeout soon", "invalid int value"),
    ],
)
def test_groups_rejects_invalid_options(command_line: str, reason: str):
    with pytest.raises(CommandError, match=reason) as exc_info:
        parse_groups(command_line.split())
    assert exc_info.value.status == 1 and "\n" not in exc_info.value.message


@pytest.mark.parametrize(
    ("command_line", "scenario"),
    [("--to-offset 0", "to_offset"), ("--shift-by -3", "shift_by"), ("--from-file f", "from_file")],
)
def test_reset_option_selects_scenario(command_line: str, scenario: str):
    options = parse_groups(f"--reset-offsets --group g --topic t {command_line}".split())
    assert (options.action, options.scenario) == ("reset-offsets", scenario)


@pytest.mark.parametrize(
    ("command_line", "reason"),
    [
        ("", "Exactly one"),
        ("--topic t --include t", "Exactly one"),
        ("--include t --partition 1", "topic is required"),
        ("--topic t --partition 1 --offset first", "'earliest', 'latest'"),
        ("--topic t --partition 1 --offset earliest --from-beginning", "cannot be specified together"),
        ("--topic t --partition 1 --group g", "cannot be specified together"),
        ("--topic t --group g --command-property group.id=h", "do not match"),
        ("--topic t --from-beginning --command-property auto.offset.reset=latest", "simultaneously"),
        ("--topic t --command-property auto.offset.reset=none", "earliest or latest"),
        ("--topic t --command-property isolation.level=none", "isolation.level"),
        ("--topic t --formatter-property print.key", "key=value"),
        ("--topic t --formatter kafka.tools.OffsetsMessageFormatter", "dump-log"),
        ("--topic t --command-config /nowhere", "Cannot read"),
    ],
)
def test_consume_rejects_invalid_options(command_line: str, reason: str):
    with pytest.raises(CommandError, match=reason) as exc_info:
        parse_consume(command_line.split())
    assert exc_info.value.status == 1 and "\n" not in exc_info.value.message


@pytest.mark.parametrize(
    ("command_line", "start"),
    [
        ("--topic t", StartPosition(LATEST)),
        ("--topic t --from-beginning", StartPosition(EARLIEST)),
        ("--topic t --command-property auto.offset.reset=earliest", StartPosition(EARLIEST)),
        ("--topic t --partition 0 --offset latest", StartPosition(LATEST)),
        ("--topic t --partition 0 --offset earliest", StartPosition(EARLIEST)),
        ("--topic t --partition 0 --offset 7", StartPosition(EARLIEST, 7)),
    ],
)
def test_consume_options_set_start_position(command_line: str, start: StartPosition):
    assert parse_consume(command_line.split())[1].start_position == start


def test_consume_reads_group_and_auto_commit_from_properties():
    command_line = "--topic t --consumer-property group.id=g --consumer-property enable.auto.commit=false"
    config = parse_consume(command_line.split())[1]
    assert (config.group_id, config.auto_commit) == ("g", False)


def test_consume_rejects_unsupported_security_settings_before_connecting():
    arguments = ["--topic", "t", "--timeout-ms", "1", "--command-property", "security.protocol=SASL_SSL"]
    with ScriptedBroker() as broker, pytest.raises(CommandError, match="GSSAPI is not supported"):
        run_consume(["--bootstrap-server", broker.address, *arguments])
    assert broker.connections == 0
