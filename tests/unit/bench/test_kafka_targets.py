"""Tests for the saturation rule and the evaluation of the performance targets."""

import dataclasses
import json

import pytest

from tests.bench.harness import records, saturation
from tests.bench.harness.brokers import KAFKA, ODRADEK, SIDES
from tests.bench.harness.saturation import Usage
from tests.bench.kafka import render, targets, traffic
from tests.bench.kafka.results import Results
from tests.bench.kafka.rows import TRAFFIC_METRICS

ROW = "franz-12p"
THROUGHPUT = ""


@pytest.fixture
def results() -> Results:
    """Results in which every broker is saturated and every ratio is 1."""
    results = Results()
    for name in traffic.WORKLOADS:
        for side in SIDES:
            for metric in TRAFFIC_METRICS:
                results.add_sample(name + metric.key, side, 1.0)
            for field, value in dataclasses.asdict(Usage(broker_cores=1.0)).items():
                results.add_sample(f"{name}.{field}", side, value)
    return results


def _outcome(results: Results, key: str) -> targets.Outcome:
    return next(outcome for outcome in targets.evaluate(results) if outcome.row.key == key)


@pytest.mark.parametrize(
    ("usage", "expected"),
    [
        (Usage(broker_cores=0.85, client_cores=0.84, machine=0.95, disk=1.0), "broker"),
        (Usage(broker_cores=0.6, broker_thread=0.9), "broker"),
        (Usage(broker_cores=0.5, client_cores=1.4, machine=1.0), "client"),
        (Usage(client_cores=0.7, client_thread=0.9), "client"),
        (Usage(broker_thread=0.9, client_cores=0.9), "machine"),
        (Usage(broker_cores=0.8, client_cores=0.8, machine=0.9, disk=1.0), "machine"),
        (Usage(broker_cores=0.3, disk=0.5), "disk"),
        (Usage(broker_cores=0.5, client_cores=0.5, machine=0.6, disk=0.4), "none"),
    ],
)
def test_saturation_rule(usage: Usage, expected: str) -> None:
    assert saturation.classify(usage) == expected


@pytest.mark.parametrize(
    ("metric", "value", "expected"),
    [
        (THROUGHPUT, 1.0, "stretch met"),
        (THROUGHPUT, 0.95, "met"),
        (THROUGHPUT, 0.94, "**missed**"),
        (".cpu", 1.01, "**missed**"),
    ],
)
def test_worst_row_decides(results: Results, metric: str, value: float, expected: str) -> None:
    results.keys[ROW + metric].samples[ODRADEK] = [value]
    outcome = _outcome(results, metric)
    assert outcome.worst == value
    assert render.target_verdict(outcome) == expected
    assert outcome.misses == ({ROW: value} if expected == "**missed**" else {})


@pytest.mark.parametrize("key", [THROUGHPUT, ".cpu", "mean-with-replay"])
def test_one_failed_run_prevents_meeting_a_target(results: Results, key: str) -> None:
    results.fail(ROW, "odradek: lost a record")
    assert render.target_verdict(_outcome(results, key)) == "**incomplete**"


@pytest.mark.parametrize(("limited_sides", "is_counted"), [([KAFKA], True), ([ODRADEK], True), (SIDES, False)])
def test_mean_omits_a_row_only_if_the_client_limits_both_brokers(
    results: Results, limited_sides: list[str], is_counted: bool
) -> None:
    results.keys[ROW].samples[ODRADEK] = [0.5 ** len(targets.REAL_CLIENTS)]
    for side in limited_sides:
        results.keys[f"{ROW}.broker_cores"].samples[side] = [0.1]
        results.keys[f"{ROW}.client_cores"].samples[side] = [1.0]
    assert _outcome(results, "mean-without-replay").worst == pytest.approx(0.5 if is_counted else 1.0)


def test_mean_is_reported_with_and_without_replay(results: Results) -> None:
    results.keys["replay-franz-12p-headers"].samples[ODRADEK] = [2.0 ** len(traffic.WORKLOADS)]
    assert _outcome(results, "mean-without-replay").worst == pytest.approx(1.0)
    assert _outcome(results, "mean-with-replay").worst == pytest.approx(2.0)


def test_failed_rerun_discards_all_earlier_metrics_of_its_row(results: Results) -> None:
    later = Results()
    later.fail(ROW, "odradek: timeout")
    results.merge(later)
    assert f"{ROW}.cpu" not in results.keys
    assert f"{ROW}-headers.cpu" in results.keys


def test_records_are_reproducible_json_of_varied_size() -> None:
    generated = list(records.generate(200))
    assert generated == list(records.generate(200))
    assert all(json.loads(record.value) and 100 <= len(record.value) <= 300 for record in generated)
    assert len({len(record.value) for record in generated}) > 100
