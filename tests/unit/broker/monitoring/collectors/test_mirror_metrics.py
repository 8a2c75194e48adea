"""The metrics of mirrors."""

from __future__ import annotations

from odradek.broker.mirror.model import MirrorState
from tests.support.harnesses.metrics import MetricsHarness


def test_totals_ignore_unknown_lags_and_only_copying_partitions_can_be_late(exported: MetricsHarness) -> None:
    expected = {
        "lag_records": 4_321,
        "max_lag_seconds": 90,
        "retrying_partitions": 2,
        "sync_errors": 1,
        "copied_bytes_total": 700,
    }
    assert {name: exported.value(f"odradek_mirror_{name}", mirror="m") for name in expected} == expected


def test_led_partitions_are_counted_by_state_and_reason(exported: MetricsHarness) -> None:
    counts = {state: exported.value("odradek_mirror_partitions", mirror="m", state=state) for state in MirrorState}
    assert counts == {
        "MIRRORING": 2,
        "PAUSED": 1,
        "DRAINING": 1,
        "STOPPING": 0,
        "STOPPED": None,
        "FAILED": 1,
        "SOURCE_DELETED": 0,
    }
    assert exported.value("odradek_mirror_failed_partitions", mirror="m", reason="truncated") == 1
    assert exported.value("odradek_mirror_failed_partitions", mirror="m", reason="invalid_data") == 0


def test_unknown_lag_has_no_series(exported: MetricsHarness) -> None:
    for unit, known in ("records", 1), ("seconds", 0.5):
        name = f"odradek_mirror_partition_lag_{unit}"
        assert [exported.value(name, mirror="m", topic="a.b", partition=index) for index in "01"] == [known, None]
