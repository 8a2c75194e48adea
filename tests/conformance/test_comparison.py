"""Smoke test of the benchmark that compares Odradek with Apache Kafka."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.bench.harness.brokers import SIDES
from tests.bench.kafka import results
from tests.support.brokers.process import ROOT

pytestmark = [pytest.mark.full, pytest.mark.jvm]


def test_benchmark_measures_both_brokers_and_cleans_up(tmp_path: Path) -> None:
    results_path = tmp_path / "results.json"
    scratch = tmp_path / "scratch"
    scratch.mkdir()
    quick_options = ["--rounds", "1", "--scale", "0.01", "--no-warm-up", "--only", "produce-10k"]
    command = [sys.executable, "-m", "tests.bench", "kafka", *quick_options]
    path_options = [
        "--directory",
        str(scratch),
        "--results",
        str(results_path),
        "--output",
        str(tmp_path / "pages"),
    ]
    result = subprocess.run([*command, *path_options], cwd=ROOT, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
    measured = results.load(results_path).keys
    assert set(measured) == {"start", "produce-10k", "produce-10k.cpu"}
    assert all(len(measurement.samples[side]) == 1 for measurement in measured.values() for side in SIDES)
    assert not list(scratch.iterdir())
    assert not (tmp_path / "pages").exists(), "a partial run must not write the report"
