"""Tests for benchmark results: medians, ratios and merging."""

import math
from pathlib import Path

import pytest

from tests.bench.harness.brokers import KAFKA, ODRADEK
from tests.bench.harness.report import format_samples
from tests.bench.kafka import results
from tests.bench.kafka.results import Measurement, Results


def _run(commit: str, **samples: tuple[list[float], list[float]]) -> Results:
    run = Results(environment={"kernel": commit})
    for key, (odradek_samples, kafka_samples) in samples.items():
        for value in odradek_samples:
            run.add_sample(key, ODRADEK, value)
        for value in kafka_samples:
            run.add_sample(key, KAFKA, value)
    run.set_provenance(commit=commit, date="2026-01-01", command="make bench SUITE=kafka")
    return run


def test_ratio_uses_medians() -> None:
    measured = _run("a", row=([1.0, 30.0, 3.0], [2.0, 100.0, 1.0])).keys["row"]
    assert measured.ratio(ODRADEK, KAFKA) == 1.5
    assert format_samples(measured.samples[ODRADEK]).endswith("(1.00-30.0)")


@pytest.mark.parametrize(
    ("odradek_samples", "kafka_samples", "ratio"),
    [([1.0], [], None), ([0.0], [0.0], 1.0), ([1.0], [0.0], math.inf), ([0.0], [1.0], 0.0)],
)
def test_ratio_with_zero_or_missing_samples(
    odradek_samples: list[float], kafka_samples: list[float], ratio: float | None
) -> None:
    assert Measurement({ODRADEK: odradek_samples, KAFKA: kafka_samples}).ratio(ODRADEK, KAFKA) == ratio


def test_merge_replaces_only_remeasured_rows() -> None:
    merged = _run("a", one=([1.0], [1.0]), other=([2.0], [2.0]))
    merged.merge(_run("b", one=([5.0], [6.0])))
    assert merged.keys["one"].samples == {ODRADEK: [5.0], KAFKA: [6.0]}
    assert merged.keys["one"].commit == "b"
    assert merged.keys["other"].commit == "a"


def test_extend_accumulates_sessions() -> None:
    run = Results()
    for value in (1.0, 2.0):
        session = Results()
        session.add_sample("row", ODRADEK, value)
        session.fail("row", f"failed {value}")
        run.extend(session)
    assert run.keys["row"].samples == {ODRADEK: [1.0, 2.0]}
    assert run.keys["row"].failures == ["failed 1.0", "failed 2.0"]


def test_save_and_load_round_trip(tmp_path: Path) -> None:
    run = _run("a", row=([1.5], [2.5]))
    run.fail("row", "once")
    results.save(tmp_path / "deep" / "file.json", run)
    loaded = results.load(tmp_path / "deep" / "file.json")
    assert loaded.keys == run.keys
    assert loaded.environment == run.environment


def test_missing_file_loads_as_empty(tmp_path: Path) -> None:
    assert results.load(tmp_path / "none.json").keys == {}
