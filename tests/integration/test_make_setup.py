"""The Makefile selects an interpreter, and reports dependencies that cannot be installed."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import tarfile
import zipfile
from pathlib import Path

import pytest

from tests.support.brokers.process import ROOT
from tests.support.runner.prerequisites import require_program

WHEEL_TABLE = dict(re.findall(r"(?m)^\| 3\.(\d+) \|(.*)", (ROOT / "docs/reference/platforms.md").read_text()))
NO_VENV = 'sys.modules["ensurepip"] = None'


def select_python(directory: Path, interpreters: dict[str, str]) -> str:
    """Return make's choice. Each interpreter is Python 3.11, modified by a statement."""
    for name, statement in interpreters.items():
        prelude = f'import ensurepip, sys; sys.version_info = 3, 11; sys.abiflags = ""; {statement}'
        (directory / name).write_text(f"#!/bin/sh\nexec '{sys.executable}' -S -c '{prelude}\n'\"$2\"\n")
        (directory / name).chmod(0o755)
    (directory / "print.mk").write_text("print:\n\t@: $(info $(PYTHON))\n")
    command = [require_program("make", package="make"), "-f", ROOT / "Makefile", "-f", "print.mk", "print"]
    return subprocess.check_output(command, cwd=directory, env={"PATH": str(directory)}, text=True).strip()


@pytest.mark.parametrize("minor", WHEEL_TABLE)
def test_every_version_is_found_and_those_with_wheels_are_preferred(tmp_path: Path, minor: str) -> None:
    version = f"sys.version_info = 3, {minor}, 1"
    assert select_python(tmp_path, {f"python3.{minor}": version}) == f"python3.{minor}"
    expected = "python3.11" if "Builds" in WHEEL_TABLE[minor] else "python3"
    assert select_python(tmp_path, {"python3": version, "python3.11": ""}) == expected


@pytest.mark.parametrize(
    ("interpreters", "expected"),
    [
        ({"python3": "sys.version_info = 3, 10"}, ""),
        ({"python3": 'sys.implementation.name = "pypy"'}, ""),
        ({"python3": 'sys.abiflags = "t"', "python3.11": ""}, "python3.11"),
        ({"python3": NO_VENV, "python3.15": "sys.version_info = 3, 15"}, "python3.15"),
        ({"python3": NO_VENV}, "python3"),
    ],
    ids=["too old", "PyPy", "free-threaded", "without venv", "only without venv"],
)
def test_unsuitable_interpreter_is_avoided(tmp_path: Path, interpreters: dict[str, str], expected: str) -> None:
    assert select_python(tmp_path, interpreters) == expected


def install(directory: Path, lock: str) -> subprocess.CompletedProcess[str]:
    """Install into `directory`/site. The packages a, b and c have wheels, and `broken` fails to build."""
    for name in "abc":
        with zipfile.ZipFile(directory / f"{name}-1-py3-none-any.whl", "w") as wheel:
            wheel.writestr(f"{name}.py", "")
            wheel.writestr(f"{name}-1.dist-info/METADATA", f"Metadata-Version: 2.1\nName: {name}\nVersion: 1\n")
            wheel.writestr(f"{name}-1.dist-info/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\n")
            wheel.writestr(f"{name}-1.dist-info/RECORD", "")
    (directory / "setup.py").write_text("raise SystemExit('compiler output')")
    with tarfile.open(directory / "broken-1.tar.gz", "w:gz") as sdist:
        sdist.add(directory / "setup.py", "broken-1/setup.py")
    (directory / "lock").write_text(lock)
    options = ["--no-index", "--find-links=.", "--no-build-isolation", "--target=site"]
    command = [sys.executable, ROOT / "scripts/install_requirements.py", "lock", *options]
    return subprocess.run(command, cwd=directory, env={"PATH": os.environ["PATH"]}, capture_output=True, text=True)


def test_extra_without_a_wheel_costs_one_warning(tmp_path: Path) -> None:
    result = install(tmp_path, "# A comment.\na==1\nb==1  # security\nbroken==1  # security\nc==1  # security tiered\n")
    (warning,) = result.stderr.splitlines()
    assert result.returncode == 0 and "security" in warning
    assert {path.stem for path in tmp_path.glob("site/*.py")} == {"a", "c"}
    assert "compiler output" not in (tmp_path / "build/install.log").read_text()


@pytest.mark.parametrize(("name", "remedy"), [("broken", "C compiler"), ("absent", "index")])
def test_required_package_fails_with_a_short_remedy(tmp_path: Path, name: str, remedy: str) -> None:
    result = install(tmp_path, f"a==1\n{name}==1\n")
    assert result.returncode == 1 and name in result.stderr and remedy in result.stderr
    assert len((result.stdout + result.stderr).splitlines()) <= 3
    assert name in (tmp_path / "build/install.log").read_text()
