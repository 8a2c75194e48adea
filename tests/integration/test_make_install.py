"""`make install` switches only to a version that works, and keeps the versions that are still needed."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from odradek import _compiled
from tests.support.brokers.process import ROOT
from tests.support.runner.prerequisites import require_program

pytestmark = [pytest.mark.external, pytest.mark.timeout(1800)]


def make(*arguments: str, directory: Path = ROOT, status: int = 0) -> str:
    command = [require_program("make", package="make"), f"PYTHON={sys.executable}", *arguments]
    environment = {name: value for name, value in os.environ.items() if name not in ("MAKEFLAGS", "PURE")}
    # Linux may divide CPU time by session. In pytest's, the other tests would starve the low-priority `make install`.
    result = subprocess.run(
        command, cwd=directory, env=environment, capture_output=True, text=True, umask=0o077, start_new_session=True
    )
    assert result.returncode == status, result
    return result.stdout + result.stderr


def add_version(prefix: Path, name: str) -> Path:
    """Create a version whose interpreter is `cat`."""
    (version := (prefix / "lib").resolve() / f"odradek/{name}-00000000").mkdir(parents=True)
    (version / "odradek").symlink_to(shutil.which("true"))
    (version / "python").symlink_to(shutil.which("cat"))
    return version


def test_only_a_working_version_becomes_current_and_only_unused_ones_are_removed(tmp_path: Path) -> None:
    """If these tests use compiled modules, the installation is compiled too, and reuses them."""
    prefix, command = tmp_path / "my prefix", tmp_path / "my prefix/bin/odradek"
    option, form = f"PREFIX={prefix}", "compiled" if _compiled.is_compiled() else "pure"
    assert "nothing is installed" in make("uninstall", option, status=2)
    assert "DESTDIR" in make("install", option, "DESTDIR=package", status=2) and not prefix.exists()
    prefix.mkdir()
    (prefix / "lib").symlink_to(tmp_path / "other disk")
    running, unused = add_version(prefix, "0.1.0"), add_version(prefix, "0.2.0")
    assert "no previous version" in make("rollback", option, status=2)
    (data := prefix / "lib/odradek/data").mkdir()

    with subprocess.Popen([running / "python"], stdin=subprocess.PIPE):
        make("install", option, f"PURE={int(form == 'pure')}")
        assert running.exists() and not unused.exists()
        assert "stop it first" in make("uninstall", option, status=2)
    current = command.resolve()
    assert f"({form}" in subprocess.check_output([command, "--version"], text=True, env={})
    modes = {path.stat().st_mode & 0o026 for path in current.parent.rglob("*") if not path.is_symlink()}
    assert modes == {0o004}, "all users can read every file, and only the owner can change it"

    broken = tmp_path / "broken"
    broken.mkdir()
    subprocess.run(f"git ls-files -co --exclude-standard | tar -cT - | tar -xC {broken}", shell=True, cwd=ROOT)
    (broken / "broker/server/broker.py").write_text("raise SystemExit")
    assert "testing a temporary broker failed" in make("install", option, "PURE=1", directory=broken, status=2)
    assert command.resolve() == current and {*current.parents[1].iterdir()} == {current.parent, data.resolve()}

    make("uninstall", option)
    assert {*prefix.glob("*/*"), *prefix.glob("*/*/*")} == {data.parent, data}


def test_clone_survives_the_removal_of_its_python(tmp_path: Path) -> None:
    """DAY-03: make recreates the virtual environment."""
    (tmp_path / ".venv/bin").mkdir(parents=True)
    (tmp_path / ".venv/.runtime-installed").touch()
    python, question = tmp_path / ".venv/bin/python", ("-qf", str(ROOT / "Makefile"), ".venv/.runtime-installed")
    python.symlink_to(sys.executable)
    make(*question, "HOLDS_VENV_LOCK=1", directory=tmp_path)
    python.unlink()
    python.symlink_to("/nonexistent/python3.11")
    make(*question, "HOLDS_VENV_LOCK=1", directory=tmp_path, status=1)
