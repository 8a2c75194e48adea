"""Smoke test of the benchmarks that compare the tools with their peers."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.brokers.process import ROOT

pytestmark = [pytest.mark.linux, pytest.mark.single_node("starts its own broker")]


@pytest.mark.usefixtures("kcat")
def test_benchmark_prints_a_ratio_for_each_row_and_cleans_up(tmp_path: Path) -> None:
    rows = ["consume-text", "produce-schema"]
    options = ["--rounds", "1", "--scale", "0.001", "--directory", str(tmp_path), "--only", *rows]
    command = [sys.executable, "-m", "tests.bench", "interfaces", *options]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
    table = [[cell.strip() for cell in line.strip("|").split("|")] for line in result.stdout.splitlines()]
    assert [cells[0] for cells in table[2:] if float(cells[table[0].index("Ratio")]) >= 0] == rows
    assert not list(tmp_path.iterdir())
