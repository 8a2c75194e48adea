"""The examples in the README, the quickstart, the testing guides and the examples folder work as pasted."""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.brokers.process import ROOT
from tests.support.checkers.guides import code_blocks
from tests.support.runner.pytest_subprocess import run_pytest
from tests.support.services.postgres import find_program

PAGES = "".join((ROOT / "docs" / name).read_text() for name in ("tutorial/quickstart.md", "how-to/testing.md"))
QUICKSTART_EXAMPLE, FIXTURE_EXAMPLE, CONFTEST_EXAMPLE, *HELPER_EXAMPLES, EMBEDDED_BROKER_EXAMPLE, SECURE_EXAMPLE = (
    re.findall(r"```python\n(.*?)```", PAGES, re.DOTALL)
)
*FAULT_EXAMPLES, FAILOVER_EXAMPLE = code_blocks("how-to/inject-faults", "python")
(README_EXAMPLE,) = re.findall(r"```python\n(.*?)```", (ROOT / "README.md").read_text(), re.DOTALL)
TIMEOUT_S = 60


def test_quickstart_example(bootstrap: str, unique: str):
    assert len(QUICKSTART_EXAMPLE.splitlines()) == 5
    code = QUICKSTART_EXAMPLE.replace("127.0.0.1:9092", bootstrap).replace("greetings", unique)
    result = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, timeout=TIMEOUT_S, check=False
    )
    assert (result.returncode, result.stdout) == (0, "b'hello'\n"), result.stderr


@pytest.mark.parametrize(
    ("conftest", "example"),
    [("", FIXTURE_EXAMPLE), (CONFTEST_EXAMPLE, FIXTURE_EXAMPLE), ("", SECURE_EXAMPLE)],
    ids=["default", "configured", "secure"],
)
@pytest.mark.slow
def test_pytest_fixture_example(tmp_path: Path, conftest: str, example: str):
    (tmp_path / "conftest.py").write_text(conftest)
    (tmp_path / "test_pasted.py").write_text(example)
    result = run_pytest(tmp_path)
    assert result.returncode == 0, result.stdout
    assert "1 passed" in result.stdout


@pytest.mark.slow
def test_examples_folder_and_helper_examples(tmp_path: Path):
    shutil.copytree(ROOT / "examples", tmp_path, dirs_exist_ok=True, ignore=shutil.ignore_patterns("__pycache__"))
    (tmp_path / "test_readme.py").write_text(README_EXAMPLE)
    (tmp_path / "test_pasted.py").write_text("\n".join([*HELPER_EXAMPLES, *FAULT_EXAMPLES]))
    result = run_pytest(tmp_path, "--ignore=test_failover.py")
    assert result.returncode == 0, result.stdout


@pytest.mark.sampled(one_in=2)
@pytest.mark.external
@pytest.mark.parametrize("name", ["test_failover.py", "test_guide.py"])
def test_failover_examples(tmp_path: Path, name: str):
    find_program("initdb")
    shutil.copytree(ROOT / "examples", tmp_path, dirs_exist_ok=True, ignore=shutil.ignore_patterns("__pycache__"))
    (tmp_path / "test_guide.py").write_text(FAILOVER_EXAMPLE)
    result = run_pytest(tmp_path, name)
    assert result.returncode == 0, result.stdout


def test_embedded_broker_example(tmp_path: Path):
    (tmp_path / "pasted.py").write_text(EMBEDDED_BROKER_EXAMPLE)
    result = subprocess.run(
        [sys.executable, "pasted.py"],
        cwd=tmp_path,
        env={"PYTHONPATH": str(ROOT)},
        capture_output=True,
        text=True,
        timeout=TIMEOUT_S,
        check=False,
    )
    assert re.fullmatch(r"127\.0\.0\.1:\d+ /.*/data\n", result.stdout), result.stderr
