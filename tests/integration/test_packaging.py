"""Building and installing the wheel, and the checks of `make lint`."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import sysconfig
import venv
import zipfile
from pathlib import Path

import pytest

from tests.support.broker import ROOT
from tests.support.prerequisites import require_program
from tests.support.sweeps import sized

PACKAGES = ("broker", "config", "protocol", "storage")
USER_TESTS = """
import os, sys, urllib.request
import broker, config, protocol, storage
import odradek
from kafka import KafkaConsumer, KafkaProducer
from odradek.testing import EmbeddedBroker

def check(server):
    producer = KafkaProducer(bootstrap_servers=server.bootstrap_servers)
    producer.send("t", b"hello").get(30)
    producer.close()
    consumer = KafkaConsumer(
        "t", bootstrap_servers=server.bootstrap_servers, auto_offset_reset="earliest", consumer_timeout_ms=30_000
    )
    assert next(consumer).value == b"hello"
    consumer.close()
    assert f'form="{os.environ["FORM"]}"' in urllib.request.urlopen(server.http_url + "/metrics").read().decode()
    assert b"<html" in urllib.request.urlopen(server.http_url).read()
    assert broker.IS_USER_CODE and config.IS_USER_CODE and protocol.IS_USER_CODE and storage.IS_USER_CODE
    assert odradek.__file__.startswith(sys.prefix)

def test_child_process(kafka_broker):
    check(kafka_broker)
    assert f"form={os.environ['FORM']}" in kafka_broker.log_text

def test_in_process():
    with EmbeddedBroker(in_process=True) as server:
        check(server)
"""


@pytest.fixture
def checkout(tmp_path: Path) -> Path:
    """A copy of the files that a build needs."""
    root = tmp_path / "checkout"
    ignore = shutil.ignore_patterns("__pycache__", "_native", "*.egg-info")
    for name in (*PACKAGES, "src"):
        shutil.copytree(ROOT / name, root / name, symlinks=True, ignore=ignore)
    for name in ("pyproject.toml", "setup.py", "README.md", "Makefile"):
        shutil.copy(ROOT / name, root)
    return root


def run(directory: Path, *command: str | Path, status: int = 0, **variables: str) -> str:
    """Run a command as a user would, check its exit status and return its output."""
    inherited = {
        name: value for name, value in os.environ.items() if not name.startswith(("PYTEST_", "ODRADEK_", "MAKE"))
    }
    result = subprocess.run(command, cwd=directory, env=inherited | variables, capture_output=True, text=True)
    assert result.returncode == status, result.stdout + result.stderr
    return result.stdout + result.stderr


def build(checkout: Path, kind: str, **variables: str) -> Path:
    """Build a "wheel" or an "sdist" and return its path."""
    run(checkout, sys.executable, "-c", f"import setuptools.build_meta as b; b.build_{kind}('{kind}')", **variables)
    (path,) = (checkout / kind).iterdir()
    return path


def package_files(wheel: Path) -> set[str]:
    with zipfile.ZipFile(wheel) as archive:
        return {name for name in archive.namelist() if ".dist-info/" not in name}


@pytest.mark.timeout(1800)  # compiling takes 15 minutes while other tests use both cores
@pytest.mark.slow
@pytest.mark.parametrize("form", sized(["pure"], full=["pure", "compiled"]))  # the image has a compiled wheel too
def test_installed_wheel_works_in_project_with_same_module_names(checkout: Path, tmp_path: Path, form: str) -> None:
    shutil.unpack_archive(build(checkout, "sdist"), tmp_path / "unpacked")
    (sources,) = (tmp_path / "unpacked").iterdir()
    wheel = build(sources, "wheel", CC=require_program("cc", package="gcc") if form == "compiled" else "missing")
    tag = f"cp3{sys.version_info.minor}"
    assert (f"-{tag}-{tag}-" if form == "compiled" else "-py3-none-any") in wheel.name
    assert {name.split("/")[0] for name in package_files(wheel)} == {"odradek"}
    assert "odradek/py.typed" in package_files(wheel)

    venv.create(tmp_path / "venv", symlinks=True)
    python = tmp_path / "venv/bin/python"
    run(tmp_path, sys.executable, "-m", "pip", "--python", python, "install", "--no-deps", "--no-index", wheel)
    (site_packages,) = tmp_path.glob("venv/lib/*/site-packages")
    (site_packages / "dependencies.pth").write_text(sysconfig.get_path("platlib"))

    project = tmp_path / "project"
    for name in ("broker.py", "config/__init__.py", "protocol.py", "storage/__init__.py"):
        (project / name).parent.mkdir(exist_ok=True)
        (project / name).write_text("IS_USER_CODE = True")
    (project / "test_app.py").write_text(USER_TESTS)
    assert "2 passed" in run(project, python, "-m", "pytest", FORM=form)
    assert f"({form}" in run(project, python, "-m", "odradek", "--version")


@pytest.mark.slow
def test_wheel_has_exactly_the_current_sources_even_without_symlinks(checkout: Path) -> None:
    expected = {
        f"odradek/{path.relative_to(checkout)}"
        for package in PACKAGES
        for path in (checkout / package).rglob("*")
        if path.is_file() and path.name != "ruff.toml"
    }
    for package in PACKAGES:
        (checkout / "src/odradek" / package).unlink()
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


@pytest.mark.slow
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
