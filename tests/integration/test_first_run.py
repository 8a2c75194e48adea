"""`make run` serves while it builds, and the end of startup on a terminal shows how to connect."""

from __future__ import annotations

import os
import re
import shutil
import signal
import subprocess
import sys
import sysconfig
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from urllib.request import urlopen

import pytest

from odradek import _compiled
from tests.support.brokers.process import ROOT, BrokerFactory
from tests.support.clients.raw_client import eventually
from tests.support.runner.prerequisites import require_program
from tests.support.runner.process_exit import wait_for_exit

needs_headers = pytest.mark.skipif(
    not Path(sysconfig.get_path("include"), "Python.h").exists(), reason="no build starts without Python's headers"
)


@contextmanager
def run_with_build(directory: Path, recipe: str, compiler: str = "sh") -> Iterator[subprocess.Popen[str]]:
    """Run a command that prints ODRADEK_PURE and copies its input, in a checkout with the given `compile` recipe."""
    require_program("make", package="make")
    (directory / "odradek/_native").mkdir(parents=True)
    for path in (ROOT / "src/odradek").glob("_*.py"):
        shutil.copy(path, directory / "odradek")
    with (directory / "odradek/_compiled.py").open("a") as module:
        module.write("is_compiled = lambda: os.path.exists('built')\n")
    (directory / "Makefile").write_text(f"compile:\n\t{recipe}\n")
    command = [
        sys.executable,
        ROOT / "scripts/with_background_build.py",
        "/bin/sh",
        "-c",
        f"echo ${_compiled.ADVICE_ENV_VAR} > advice-path; echo $ODRADEK_PURE; exec cat",
    ]
    environment = {"PATH": os.environ["PATH"], "PYTHONPATH": str(directory), "CC": compiler}
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    with subprocess.Popen(command, cwd=directory, env=environment, text=True, **pipes) as process:
        assert process.stdout.readline() == "1\n", f"{_compiled.PURE_ENV_VAR} must keep child processes uncompiled"
        yield process


def read_advice(directory: Path) -> str:
    """Return the advice that a broker gives in place of the command of `run_with_build`."""
    environment = {_compiled.PURE_ENV_VAR: "1", _compiled.ADVICE_ENV_VAR: (directory / "advice-path").read_text()[:-1]}
    code = "from odradek import _compiled; print(_compiled.read_advice())"
    return subprocess.check_output([sys.executable, "-c", code], env=environment, text=True)


@needs_headers
@pytest.mark.parametrize(("succeeds", "advice"), [(True, "Restart the broker."), (False, "compile.log")])
def test_advice_follows_the_background_build(tmp_path: Path, succeeds: bool, advice: str) -> None:
    """DAY-11: the user is not told to install a compiler that is already at work."""
    os.mkfifo(gate := tmp_path / "gate")
    with run_with_build(tmp_path, "cat gate" + "; touch built" * succeeds):
        assert "in the background" in read_advice(tmp_path)
        gate.write_text("")
        eventually(lambda: advice in read_advice(tmp_path), timeout_s=120)


@needs_headers
@pytest.mark.parametrize("signum", [signal.SIGINT, signal.SIGKILL], ids=lambda signum: signum.name)
def test_build_has_the_lowest_priority_and_ends_with_the_command(tmp_path: Path, signum: signal.Signals) -> None:
    with run_with_build(tmp_path, "echo $$$$ > pid; exec sleep 300") as process:
        pid = int(eventually((tmp_path / "pid").read_text, timeout_s=120))
        assert os.getpriority(os.PRIO_PROCESS, pid) >= 19
        assert os.getpriority(os.PRIO_PROCESS, process.pid) == os.getpriority(os.PRIO_PROCESS, 0)
        process.send_signal(signum)
        assert process.wait(30) == -signum
        wait_for_exit(pid, 120)


@needs_headers
def test_failed_build_is_reported_and_the_command_continues(tmp_path: Path) -> None:
    with run_with_build(tmp_path, "@echo broken; false") as process:
        process.stderr.readline()
        assert "build/compile.log" in process.stderr.readline()
        assert "broken" in (tmp_path / "build/compile.log").read_text()
        assert process.communicate("alive") == ("alive", "")


def test_missing_compiler_is_named_and_starts_no_build(tmp_path: Path) -> None:
    with run_with_build(tmp_path, "true", compiler="missing-cc") as process:
        (line,) = process.communicate()[1].splitlines()
    assert "missing-cc" in line
    assert not (tmp_path / "build/compile.log").exists()
    assert "missing-cc" in read_advice(tmp_path)


@pytest.mark.parametrize(("is_clone", "command"), [(True, "make compile"), (False, "sudo make install")])
def test_advice_names_the_command_that_builds(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_clone: bool, command: str
) -> None:
    (tmp_path / "src").mkdir()
    (tmp_path / ("Makefile" if is_clone else "other")).touch()
    monkeypatch.setattr(_compiled, "ROOT", str(tmp_path / "src"))
    monkeypatch.setattr(_compiled, "is_compiled", lambda: False)
    monkeypatch.delenv(_compiled.PURE_ENV_VAR, raising=False)
    assert command in _compiled.read_advice()


def test_second_make_waits_until_the_lock_is_released(tmp_path: Path) -> None:
    locked = [sys.executable, ROOT / "scripts/with_lock.py", tmp_path / "build/lock", "sh", "-c"]
    options = {"cwd": tmp_path, **dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)}
    with subprocess.Popen([*locked, "echo; cat > result"], **options) as first:
        first.stdout.readline()
        second = subprocess.Popen([*locked, "cat result"], **options)
        assert b"build/lock" in second.stderr.readline()
        first.communicate(b"complete")
    assert second.communicate()[0] == b"complete"


def test_terminal_shows_a_working_address_url_and_command(broker_factory: BrokerFactory) -> None:
    broker = broker_factory(start=False)
    broker.prepare()
    controller, terminal = os.openpty()
    with open(controller) as screen, subprocess.Popen(broker.command(), stdout=terminal, stderr=terminal) as process:
        os.close(terminal)
        try:
            output = ""
            while not (command := re.search(r"Try +(.*)", output)):
                output += next(screen)
            address, url = (line.split()[-1] for line in output.splitlines()[-3:-1])
            assert address == broker.bootstrap
            with urlopen(url) as response:
                assert response.headers.get_content_type() == "text/html"
            subprocess.run(command[1], shell=True, check=True)
            eventually((broker.data_directory / "hello-0").exists)
        finally:
            process.kill()
