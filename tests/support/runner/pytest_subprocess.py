"""Runs pytest in a subprocess with the Odradek plugin loaded."""

from __future__ import annotations

import os
import subprocess
import sys
from importlib.metadata import entry_points
from pathlib import Path

from tests.support.brokers.process import ROOT

TIMEOUT_S = 120


def run_pytest(directory: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    """Run the tests in a directory as a user of the installed package would."""
    is_installed = any(point.value == "odradek.testing.pytest_plugin" for point in entry_points(group="pytest11"))
    plugin = () if is_installed else ("-p", "odradek.testing.pytest_plugin")
    environment = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")}
    # In the default location, pytest would delete the temporary files of earlier test runs, which can take minutes.
    basetemp = f"--basetemp={directory / '.pytest-tmp'}"
    return subprocess.run(
        [sys.executable, "-m", "pytest", basetemp, *plugin, *arguments],
        cwd=directory,
        env={**environment, "PYTHONPATH": str(ROOT / "src")},
        capture_output=True,
        text=True,
        timeout=TIMEOUT_S,
        check=False,
    )
