"""Building and installing the wheel, and the checks of `make lint`."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest
from scripts.build_dist import PACKAGES, build, build_wheel, check_wheel, copy_sources

from tests.support.brokers.process import ROOT
from tests.support.runner.sweeps import sized


@pytest.fixture
def checkout(tmp_path: Path) -> Path:
    """A copy of the files that a build needs."""
    root = copy_sources(tmp_path / "checkout")
    shutil.copy(ROOT / "Makefile", root)
    return root


def run(directory: Path, *command: str | Path, status: int = 0, **variables: str) -> str:
    """Run a command as a user would, check its exit status and return its output."""
    inherited = {
        name: value for name, value in os.environ.items() if not name.startswith(("PYTEST_", "ODRADEK_", "MAKE"))
    }
    result = subprocess.run(command, cwd=directory, env=inherited | variables, capture_output=True, text=True)
    assert result.returncode == status, result.stdout + result.stderr
    return result.stdout + result.stderr


def package_files(wheel: Path) -> set[str]:
    with zipfile.ZipFile(wheel) as archive:
        return {name for name in archive.namelist() if ".dist-info/" not in name}


@pytest.mark.timeout(1800)  # compiling takes 15 minutes while other tests use both cores
@pytest.mark.parametrize("form", sized(["pure"], full=["pure", "compiled"]))
def test_wheel_from_the_sdist_works_in_a_clean_environment(checkout: Path, tmp_path: Path, form: str) -> None:
    directory = tmp_path / form
    wheel = build_wheel(build(checkout, "sdist", ODRADEK_PURE="1"), directory, sys.executable, form)
    tag = f"cp3{sys.version_info.minor}"
    assert (f"-{tag}-{tag}-" if form == "compiled" else "-py3-none-any") in wheel.name
    assert {name.split("/")[0] for name in package_files(wheel)} == {"odradek"}
    assert "odradek/py.typed" in package_files(wheel)
    assert "odradek/testing/_dev/openapi.yaml" in package_files(wheel)
    python = check_wheel(wheel, directory, sys.executable, form)

    # The command in the error message works although no index has Odradek.
    check = (python, "-m", "odradek", "config")
    config = {"KAFKA_REMOTE_LOG_STORAGE_SYSTEM_ENABLE": "true", "KAFKA_ODRADEK_OBJECT_STORE_URL": "s3://bucket"}
    command = run(directory, *check, status=2, **config).partition("; run: ")[2]
    run(directory, "sh", "-c", command, PIP_CONSTRAINT="constraints.txt")
    run(directory, *check, **config)


def test_wheel_has_exactly_the_current_sources_even_without_symlinks(checkout: Path) -> None:
    expected = {
        f"odradek/{path.relative_to(checkout)}"
        for package in PACKAGES
        for path in (checkout / package).rglob("*")
        if path.is_file() and path.name != "ruff.toml"
    }
    for package in PACKAGES:
        (checkout / "src/odradek" / package).unlink()
        (checkout / "src/odradek" / package).write_text(f"../../{package}")  # as Git checks out a symlink on Windows
    (checkout / "storage/deleted.py").touch()
    before = package_files(build(checkout, "wheel", ODRADEK_PURE="1"))
    (checkout / "storage/deleted.py").unlink()
    after = package_files(build(checkout, "wheel", ODRADEK_PURE="1"))
    assert before - after == {"odradek/storage/deleted.py"}
    assert {name for name in after if name.split("/")[1] in PACKAGES} == expected


def test_compiling_without_a_compiler_prints_one_line_and_removes_stale_extensions(checkout: Path) -> None:
    stale = checkout / "src/odradek/_native"
    stale.mkdir()
    output = run(checkout, sys.executable, "setup.py", "--quiet", "build_ext", "--build-lib", "src", CC="missing")
    (line,) = output.splitlines()
    assert "pure Python" in line and "missing" in line
    assert not stale.exists()


@pytest.mark.full
@pytest.mark.parametrize(
    ("code", "expected"),
    [
        ('COUNT: int = "one"', "Incompatible types in assignment"),
        ("from odradek.broker import api\n\nAPI = api", "partition is not allowed to import odradek.broker.api"),
        ("import config\n\nCONFIG = config", "`config` is banned"),
    ],
    ids=["type error", "layer violation", "old import name"],
)
def test_lint_fails_on_planted_fault(checkout: Path, code: str, expected: str) -> None:
    (checkout / "broker/partition/planted.py").write_text(f'"""Planted fault."""\n\n{code}\n')
    if (ROOT / ".mypy_cache").exists():  # saves half a minute
        shutil.copytree(ROOT / ".mypy_cache", checkout / ".mypy_cache")
    command = ("make", "--old-file=dev", "lint", f"BIN={Path(sys.executable).parent}")
    assert expected in run(checkout, *command, status=2, PYTHONPATH=str(checkout / "src"))
