"""On Windows, Odradek installs, does not disturb other tests, and points to WSL or the container."""

from __future__ import annotations

import subprocess
import sys
import tomllib
from pathlib import Path

from packaging.requirements import Requirement

from odradek.broker.tools.cli.commands import COMMANDS
from odradek.testing.pytest_plugin import BROKER_FIXTURES
from tests.support.brokers.process import ROOT

SIMULATION = """
import asyncio, os, signal, socket, sys, time, uuid  # on Windows, these load system modules that do not exist here

def simulate_windows():
    sys.platform = "win32"
    sys.modules.update(dict.fromkeys(["fcntl", "grp", "pwd", "resource", "termios", "uvloop"]))
    for module, prefixes in {
        os: "O_DIRECT O_NONBLOCK fdatasync fork geteuid killpg posix_ pread pwrite sched_ sendfile statvfs sysconf",
        signal: "SIGALRM SIGCHLD SIGHUP SIGKILL SIGPIPE SIGQUIT SIGSTOP SIGUSR",
        socket: "AF_UNIX MSG_DONTWAIT",
        time: "CLOCK_ clock_",
    }.items():
        for name in dir(module):
            if name.startswith(tuple(prefixes.split())):
                delattr(module, name)
"""
RUN_COMMANDS = """
simulate_windows()
from odradek.broker.tools.cli import main

print([main([name]) for name in sys.argv[1:]])
"""
RUN_PYTEST = """
import pytest

class LoadOnWindows:
    def pytest_collection(self, session):  # pytest's own startup needs the real platform
        simulate_windows()
        session.config.pluginmanager.import_plugin("odradek.testing.pytest_plugin")

os.environ = {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
pytest.main(["-rN"], plugins=[LoadOnWindows()])
"""
APPLICATION_TESTS = """
import pytest
from odradek.testing import *

def test_unrelated():
    pass

@pytest.mark.parametrize("embedded", [EmbeddedBroker, EmbeddedCluster])
def test_embedded(embedded):
    with pytest.raises(BrokerFailed, match="WSL.*container"):
        embedded()
"""


def run(directory: Path, code: str, *arguments: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-E", "-c", SIMULATION + code, *arguments]
    result = subprocess.run(command, cwd=directory, capture_output=True, text=True, timeout=120)
    assert result.returncode == 0, result.stderr
    return result


def test_every_command_prints_one_line(tmp_path: Path) -> None:
    result = run(tmp_path, RUN_COMMANDS, "help", "--version", *COMMANDS)
    assert result.stdout.splitlines()[-1] == str([0, 0] + [2] * len(COMMANDS))
    assert ["WSL" in line and "container" in line for line in result.stderr.splitlines()] == [True] * len(COMMANDS)


def test_only_tests_that_need_a_broker_fail(tmp_path: Path) -> None:
    fixtures = (*BROKER_FIXTURES, "kafka_cluster_postgres_url")
    tests = "".join(f"def test_{name}({name}): pass\n" for name in fixtures)
    (tmp_path / "test_application.py").write_text(APPLICATION_TESTS + tests)
    output = run(tmp_path, RUN_PYTEST).stdout
    assert f"3 passed, {len(fixtures)} errors" in output, output
    assert output.count("WSL") == len(fixtures) and "pytest_plugin.py" not in output, output


def test_installation_neither_compiles_nor_needs_uvloop(monkeypatch) -> None:
    monkeypatch.delenv("ODRADEK_PURE", raising=False)
    result = run(ROOT, "import setup; simulate_windows(); print(setup.can_compile())")
    assert (result.stdout, result.stderr) == ("False\n", "")
    dependencies = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["dependencies"]
    (marker,) = (Requirement(line).marker for line in dependencies if line.startswith("uvloop"))
    assert [marker.evaluate({"sys_platform": name}) for name in ("linux", "darwin", "win32")] == [True, True, False]
