"""The command line: exit status, warnings, output."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import types

import pytest

from odradek import _compiled
from odradek._version import VERSION
from odradek.broker.tools.cli import main
from odradek.broker.tools.cli.commands import COMMANDS, Command
from odradek.broker.tools.cli.errors import CommandError


@pytest.fixture(autouse=True)
def clean_environment(monkeypatch):
    for name in list(os.environ):
        if name.startswith("KAFKA_"):
            monkeypatch.delenv(name)


@pytest.fixture
def started_configs(monkeypatch):
    """Replace the broker with a stub that records its config resolver and exits with 7."""
    resolvers = []

    def run(resolver, *, stop_signals):
        resolvers.append(resolver)
        return 7

    server = types.ModuleType("odradek.broker.server.main")
    server.run = run
    monkeypatch.setitem(sys.modules, "odradek.broker.server.main", server)
    return resolvers


def test_serve_passes_config_and_returns_broker_status(started_configs, tmp_path):
    path = tmp_path / "server.properties"
    path.write_text("num.partitions=2\n")
    assert main(["serve", str(path), "--override", "broker.rack=r", "--override", "node.id=3"]) == 7
    values = started_configs[0]
    assert (values.get("num.partitions"), values.get("broker.rack"), values.get("node.id")) == (2, "r", 3)


def test_override_may_precede_properties_file(started_configs, tmp_path):
    path = tmp_path / "server.properties"
    path.write_text("num.partitions=2\n")
    assert main(["serve", "--override", "num.partitions=5", str(path)]) == 7
    assert started_configs[0].get("num.partitions") == 5


def test_invalid_value_prints_one_line_and_exits_1(started_configs, capsys):
    assert main(["serve", "--override", "log.retention.ms=abc"]) == 1
    captured = capsys.readouterr()
    assert captured.out == "" and captured.err.count("\n") == 1
    assert "abc" in captured.err and "log.retention.ms" in captured.err and "64-bit integer" in captured.err
    assert started_configs == []


@pytest.mark.parametrize(
    ("overrides", "key"),
    [
        (["listeners=SASL_PLAINTEXT://:9092"], "sasl.enabled.mechanisms"),
        (["listeners=SASL_PLAINTEXT://:9092", "sasl.enabled.mechanisms=PLAIN"], "sasl.jaas.config"),
        (["listeners=SSL://:9092", "ssl.keystore.location=missing.jks"], "ssl.keystore.location"),
        (["odradek.http.ssl.enable=true"], "ssl.keystore.location"),
        (["odradek.add.scram=alice"], "odradek.add.scram"),
    ],
)
def test_config_prints_the_values_and_then_rejects_unusable_security_settings(overrides, key, capsys):
    assert main(["config", *(f"--override={override}" for override in overrides)]) == 1
    captured = capsys.readouterr()
    [error] = captured.err.splitlines()
    assert key in error and overrides[0].partition("=")[0] in captured.out


def test_unknown_keys_warn_and_serve(started_configs, capsys):
    assert main(["serve", "--override", "a.b=1", "--override", "c.d=2"]) == 7
    warnings = capsys.readouterr().err.splitlines()
    assert len(warnings) == 2 and "a.b" in warnings[0] and "c.d" in warnings[1]


def test_config_prints_only_changed_values_unless_asked(capsys):
    overrides = ["--override=num.partitions=3", "--override=log.retention.hours=168"]
    assert main(["config", *overrides]) == 0
    assert capsys.readouterr().out == "num.partitions=3  # --override\n"
    assert main(["config", *overrides, "--all"]) == 0
    assert "log.dirs=./data  # built-in default\n" in capsys.readouterr().out


def test_config_prints_values_with_their_source(started_configs, capsys):
    assert main(["config", "--override", "log.retention.hours=1", "--override", "ssl.key.password=hunter2"]) == 0
    out = capsys.readouterr().out
    assert "log.retention.hours=1  # --override\n" in out
    assert "ssl.key.password=[hidden]" in out and "hunter2" not in out
    assert started_configs == []


def test_serve_reads_environment_variables(started_configs, monkeypatch):
    monkeypatch.setenv("KAFKA_LOG_DIRS", "/from/environment")
    assert main(["serve"]) == 7
    assert started_configs[0].get("log.dirs") == ("/from/environment",)


def test_missing_file(capsys):
    assert main(["serve", "/no/such/file"]) == 1
    assert capsys.readouterr().err == (
        "odradek: Cannot read the properties file /no/such/file: No such file or directory\n"
    )


def test_version(capsys):
    assert main(["--version"]) == 0
    assert capsys.readouterr().out == f"odradek {VERSION} ({_compiled.describe_build()})\n"


@pytest.mark.parametrize("arguments", [["fly"], ["serve", "a", "b"], ["serve", "--override"], ["config", "--fly"]])
def test_usage_error_prints_one_line_and_exits_2(arguments, capsys):
    assert main(arguments) == 2
    captured = capsys.readouterr()
    assert captured.out == "" and captured.err.startswith("odradek: ") and captured.err.count("\n") == 1


def test_missing_command_prints_help(capsys):
    assert main([]) == 2
    help_text = capsys.readouterr().err
    assert all(re.search(rf"^  {name} +{re.escape(row.help)}", help_text, re.M) for name, row in COMMANDS.items())
    assert main(["help"]) == 0
    assert capsys.readouterr().out == help_text


@pytest.mark.parametrize("name", COMMANDS)
def test_every_command_supports_help(name, capsys):
    with pytest.raises(SystemExit) as outcome:
        main([name, "--help"])
    assert outcome.value.code == 0
    assert capsys.readouterr().out.startswith(f"usage: odradek {name} ")


@pytest.fixture
def install_stub_command(monkeypatch):
    """Return a function that registers its argument as the `stand-in` command."""

    def install(run):
        module = types.ModuleType("odradek.broker.tools.cli.stand_in")
        module.run = run
        monkeypatch.setitem(sys.modules, "odradek.broker.tools.cli.stand_in", module)
        monkeypatch.setitem(COMMANDS, "stand-in", Command("stand-in", ""))

    return install


def test_interrupted_command_exits_130(install_stub_command, capsys):
    def run(arguments):
        raise KeyboardInterrupt

    install_stub_command(run)
    assert main(["stand-in"]) == 130
    assert capsys.readouterr() == ("", "")


def test_command_error_sets_message_and_exit_status(install_stub_command, capsys):
    def run(arguments):
        raise CommandError("no such thing", status=3)

    install_stub_command(run)
    assert main(["stand-in"]) == 3
    assert capsys.readouterr() == ("", "odradek: no such thing\n")


def test_broken_pipe_exits_silently():
    """`odradek config | head -1`, with a pipe whose other end is closed before anything is written."""
    reader, writer = os.pipe()
    os.close(reader)
    result = subprocess.run(
        [sys.executable, "-m", "odradek", "config"], stdout=writer, stderr=subprocess.PIPE, text=True, check=False
    )
    os.close(writer)
    assert (result.returncode, result.stderr) == (141, "")


def test_help_does_not_import_broker_modules():
    script = (
        "import sys; from odradek.broker.tools.cli import main; assert main(['help']) == 0; "
        "print(sorted(name for name in sys.modules if name.startswith('odradek.') and '._' not in name))"
    )
    result = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=True)
    assert result.stdout.splitlines()[-1] == str(
        [
            "odradek.broker",
            "odradek.broker.runtime",
            "odradek.broker.runtime.gc_tuning",
            "odradek.broker.tools",
            "odradek.broker.tools.cli",
            "odradek.broker.tools.cli.commands",
            "odradek.broker.tools.cli.errors",
            "odradek.broker.tools.cli.imports",
            "odradek.broker.tools.cli.terminal",
        ]
    )


@pytest.mark.parametrize(
    ("redirection", "expected_error", "arguments"),
    [
        pytest.param("> /dev/full", "No space left on device", "help", marks=pytest.mark.linux),
        ("<&- >&-", "cannot connect", "produce --topic t --bootstrap-server 127.0.0.1:1"),
    ],
)
def test_full_or_closed_standard_stream_prints_one_line_error(redirection, expected_error, arguments):
    command = f'"{sys.executable}" -m odradek {arguments} {redirection}'
    outcome = subprocess.run(["sh", "-c", command], capture_output=True, text=True, timeout=30, check=False)
    assert outcome.returncode == 1
    assert (
        outcome.stderr.startswith("odradek: ") and expected_error in outcome.stderr and outcome.stderr.count("\n") == 1
    )


@pytest.mark.parametrize("name", COMMANDS)
def test_every_command_supports_version(name, capsys):
    with pytest.raises(SystemExit) as outcome:
        main([name, "--version"])
    assert outcome.value.code == 0
    assert capsys.readouterr().out == f"{VERSION}\n"
