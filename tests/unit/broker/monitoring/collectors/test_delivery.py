"""Scheduled delivery metrics and the lifetime of their series.

Scheduled delivery (`delivery.mode=scheduled`) is an Odradek extension that hides a record from consumers until the time
in its timestamp. Hidden records are called pending, and the delivery watermark is the first pending offset.
"""

from __future__ import annotations

import pytest

from odradek.config.views import LogConfig, MetricsConfig
from odradek.storage.errors import StorageFailure
from tests.support.harnesses.clocks import NOW_MS
from tests.support.harnesses.metrics import MetricsHarness
from tests.support.harnesses.partition_host import OTHER_ID

CLOCK_UNCERTAINTY_MS = LogConfig().delivery_clock_uncertainty_ms
PARTITION_METRICS = (
    "odradek_delivery_watermark",
    "odradek_delivery_pending_records",
    "odradek_delivery_next_timestamp_seconds",
)
DELIVERY_DELAY_METRIC = "odradek_delivery_activation_lateness_seconds"


def delivery_values(exported: MetricsHarness, topic: str = "later") -> list[float | None]:
    return [exported.value(name, topic=topic, partition="0") for name in PARTITION_METRICS]


def advance_ms(exported: MetricsHarness, ms: int) -> None:
    exported.host.timers.advance_ms(ms)


def test_exports_pending_count_and_next_due_time(exported: MetricsHarness) -> None:
    exported.create_scheduled_topic(-CLOCK_UNCERTAINTY_MS, 5_000, 6_000)
    assert delivery_values(exported) == [1, 2, (NOW_MS + 5_000 + CLOCK_UNCERTAINTY_MS) / 1000]
    advance_ms(exported, 5_000 + CLOCK_UNCERTAINTY_MS)
    assert delivery_values(exported) == [2, 1, (NOW_MS + 6_000 + CLOCK_UNCERTAINTY_MS) / 1000]
    advance_ms(exported, 1_000)
    assert delivery_values(exported) == [3, 0, None]


def test_max_timestamp_is_exported(exported: MetricsHarness) -> None:
    exported.create_scheduled_topic(2**63 - 1 - NOW_MS)
    assert delivery_values(exported) == [0, 1, pytest.approx(9.2e15, rel=0.01)]


def test_unscheduled_topics_have_no_series(exported: MetricsHarness) -> None:
    exported.create_scheduled_topic(5_000)
    assert delivery_values(exported, "t") == [None, None, None]


def test_series_removed_on_topic_deletion(exported: MetricsHarness) -> None:
    exported.create_scheduled_topic(5_000)
    exported.host.delete("later")
    assert delivery_values(exported) == [None, None, None]


def test_series_removed_on_leadership_loss(exported: MetricsHarness) -> None:
    exported.create_scheduled_topic(5_000)
    exported.host.set_leader("later", OTHER_ID, 1)
    assert delivery_values(exported) == [None, None, None]


def test_series_removed_on_log_dir_failure(exported: MetricsHarness) -> None:
    exported.create_scheduled_topic(5_000)
    host = exported.host
    host.manager.handle_storage_failure(StorageFailure("I/O error", host.logs.dirs[0].path))
    assert delivery_values(exported) == [None, None, None]


def test_series_follow_delivery_mode_changes(exported: MetricsHarness) -> None:
    exported.create_scheduled_topic(5_000)
    exported.host.configure("later", LogConfig())
    assert delivery_values(exported) == [None, None, None]
    exported.host.configure("later", LogConfig(delivery_mode="scheduled"))
    assert delivery_values(exported) == [0, 1, None]  # the scheduler has not run yet
    advance_ms(exported, 1)
    assert delivery_values(exported) == [0, 1, (NOW_MS + 5_000 + CLOCK_UNCERTAINTY_MS) / 1000]


def test_delivery_delay_is_recorded_when_pending_batch_becomes_visible(exported: MetricsHarness) -> None:
    exported.create_scheduled_topic(-CLOCK_UNCERTAINTY_MS, 0, 5_000)
    advance_ms(exported, CLOCK_UNCERTAINTY_MS)
    assert exported.value(f"{DELIVERY_DELAY_METRIC}_count") == 1
    assert exported.value(f"{DELIVERY_DELAY_METRIC}_bucket", le="0.005") == 1
    assert exported.value(f"{DELIVERY_DELAY_METRIC}_bucket", le="30.0") == 1


def test_wakeups_counted_only_with_scheduled_topics(exported: MetricsHarness) -> None:
    name = "odradek_delivery_scheduler_wakeups_total"
    advance_ms(exported, 10_000)
    assert exported.value(name) == 0
    exported.create_scheduled_topic(60_000)
    advance_ms(exported, 10_000)
    assert exported.value(name) == 10


def test_clock_uncertainty_is_exported_in_seconds(exported: MetricsHarness) -> None:
    assert exported.value("odradek_delivery_clock_uncertainty_seconds") == 0.25


def test_delivery_metrics_can_be_disabled(exported: MetricsHarness) -> None:
    exported.create_scheduled_topic(5_000)
    exported.config = MetricsConfig(per_partition=False)
    assert delivery_values(exported) == [None, None, None]
    assert exported.value(f"{DELIVERY_DELAY_METRIC}_count") == 0
    exported.config = MetricsConfig(families=("jmx", "kafka_exporter"))
    assert exported.value(f"{DELIVERY_DELAY_METRIC}_count") is None


def test_current_offset_stops_at_delivery_watermark(exported: MetricsHarness) -> None:
    partition = exported.create_scheduled_topic(-CLOCK_UNCERTAINTY_MS, 5_000)
    exported.coordinators.image = exported.host.current_image
    assert partition.log.high_watermark == 2
    name = "kafka_topic_partition_current_offset"
    assert exported.value(name, topic="later", partition="0") == 1
    advance_ms(exported, 5_000 + CLOCK_UNCERTAINTY_MS)
    assert exported.value(name, topic="later", partition="0") == 2
