"""`.ci/run` reports the failed, unfinished and slowest tests of a run that was killed."""

import subprocess
from pathlib import Path

import pytest

from tests.support.brokers.process import ROOT
from tests.support.runner.pytest_subprocess import run_pytest

CONFTEST = f"""
import pathlib, sys
sys.path.append({str(ROOT)!r})
from tests.support.runner.ci_log import CiLog
from tests.support.runner.cpu_profile import CpuProfile

def pytest_configure(config):
    config.pluginmanager.register(CiLog(pathlib.Path("build/ci")))
    config.pluginmanager.register(CpuProfile(pathlib.Path("build/ci/test-times")))
"""


@pytest.mark.linux
def test_report_after_a_kill(tmp_path: Path) -> None:
    (tmp_path / "tests").mkdir()
    (tmp_path / ".ci").mkdir()
    (tmp_path / "conftest.py").write_text(CONFTEST)
    (tmp_path / "tests/test_a.py").write_text("def test_passes(): pass\ndef test_fails(): raise ValueError('reason')")
    (tmp_path / "tests/test_b.py").write_text("import os\ndef test_is_killed(): os.kill(os.getpid(), 9)")
    (tmp_path / "build/ci").mkdir(parents=True)
    assert "FAILED tests/test_a.py::test_fails" in run_pytest(tmp_path).stdout

    # Run the script as far as its trap, with the files of that run.
    prologue = "".join((ROOT / ".ci/run").read_text().partition("trap finish EXIT")[:2])
    (tmp_path / ".ci/run").write_text(prologue.replace("rm -rf build/ci", "") + "\nkill $$")
    result = subprocess.run(["bash", tmp_path / ".ci/run"], capture_output=True, text=True)
    *_, unfinished, failed, reason = result.stdout.splitlines()
    assert (unfinished, failed) == ("UNFINISHED tests/test_b.py::test_is_killed", "FAILED tests/test_a.py::test_fails")
    assert "ValueError: reason" in reason and " s  tests/test_a.py\n" in result.stdout
    assert result.returncode
