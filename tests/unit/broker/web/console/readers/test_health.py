"""The console's health checks."""

from __future__ import annotations

from collections import Counter
from contextvars import Context
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from odradek.broker.coordinator.group.consumer.group import ConsumerGroup
from odradek.broker.coordinator.group.records import CommittedOffset
from odradek.broker.web.console.model import BrokerHealth, HealthIssue, HealthLevel
from odradek.broker.web.console.readers.diagnosis import diagnose
from odradek.broker.web.console.readers.health import DIAGNOSED_ISSUES, read_broker_summary
from odradek.broker.web.server import HttpUser
from odradek.config.views import LogConfig
from odradek.protocol.records.builder import build_batch
from odradek.storage.env.fs import DiskSpace
from odradek.storage.errors import StorageFailure
from odradek.storage.types import TopicPartition
from tests.support.harnesses.clocks import NOW_MS
from tests.support.harnesses.console import StatusHarness, fake_move

SCHEDULED = LogConfig(delivery_mode="scheduled")
CLOCK_UNCERTAINTY_MS = SCHEDULED.delivery_clock_uncertainty_ms


@pytest.fixture
def harness(tmp_path: Path) -> StatusHarness:
    return StatusHarness(tmp_path / "a", tmp_path / "b")


def read_issues(harness: StatusHarness) -> list[tuple[HealthLevel, str]]:
    return [(issue.level, issue.message) for issue in read_broker_summary(harness.context, HttpUser()).health.issues]


def test_healthy_broker_has_no_issues(harness: StatusHarness) -> None:
    info, health, *_ = read_broker_summary(harness.context, HttpUser())
    assert (info.node_id, info.uptime_seconds, info.listeners) == (1, 90, ("PLAINTEXT://127.0.0.1:9092",))
    assert len(info.cluster_id) == 22
    assert (health.is_ready, health.level, health.issues) == (True, HealthLevel.OK, ())


def test_starting_broker_is_not_ready(harness: StatusHarness) -> None:
    harness.phase.current_phase = "log recovery"
    harness.coordinators = None
    health = read_broker_summary(harness.context, HttpUser()).health
    assert (health.is_ready, health.phase) == (False, "log recovery")


def test_offline_log_dir_is_listed_before_warnings(harness: StatusHarness) -> None:
    first_dir, second_dir = harness.host.logs.dirs
    for name in ("t", "u"):
        harness.host.create(name)
    harness.spaces[first_dir] = DiskSpace(1000, 30)
    harness.host.manager.handle_log_dir_failure(second_dir, StorageFailure("no such device", second_dir.path))
    assert read_issues(harness) == [
        (HealthLevel.ERROR, f"Log directory {second_dir.path} is offline: no such device"),
        (HealthLevel.WARNING, f"Log directory {first_dir.path} has 3% free space."),
    ]
    health = read_broker_summary(harness.context, HttpUser()).health
    assert health.level is HealthLevel.ERROR and health.issues[0].effects == ("u-0 cannot be served.",)


def test_issue_of_an_unknown_kind_is_listed_last(harness: StatusHarness) -> None:
    user, context = HttpUser(), Context()
    issues = [HealthIssue(HealthLevel.WARNING, "", kind, node_id=2) for kind in ("unknown", "group_stalled")]
    context.run(DIAGNOSED_ISSUES.set, (user, issues))
    health = context.run(read_broker_summary, harness.context, user).health
    assert [issue.kind for issue in health.issues] == ["group_stalled", "unknown"]


def test_loading_and_failed_coordinator_partitions_are_reported(harness: StatusHarness) -> None:
    harness.groups.partitions = Counter(active=47, failed=3)
    harness.transaction_partitions = Counter(loading=1)
    assert read_issues(harness) == [
        (HealthLevel.ERROR, "3 partitions of __consumer_offsets failed to load; affected groups are unavailable."),
        (
            HealthLevel.WARNING,
            "1 partition of __transaction_state still loading; affected transactional ids must wait.",
        ),
    ]


def test_database_outage_is_not_explained_as_loading(harness: StatusHarness) -> None:
    harness.groups.partitions = Counter(loading=50)
    harness.context.describe_unavailability = lambda: "no read lease"
    assert [issue.kind for issue in read_broker_summary(harness.context, HttpUser()).health.issues] == ["not_serving"]


def test_stalled_log_dir_moves_are_listed_by_topic(harness: StatusHarness) -> None:
    harness.moves += [fake_move(harness.host, tp=TopicPartition("t", n), last_error="full" * n) for n in range(6)]
    [(level, message)] = read_issues(harness)
    assert level is HealthLevel.WARNING
    assert message.startswith("The move of t-1, t-2, t-3 and 2 more to another log directory is stalled: full")


def test_cleaner_failures_are_reported(harness: StatusHarness) -> None:
    log = harness.host.create("t").log
    harness.cleaner.has_last_scan_failed = True
    harness.cleaner.failure_tracker.mark_uncleanable(log, "a batch without keys")
    assert read_issues(harness) == [
        (HealthLevel.ERROR, "The log cleaner cannot scan for logs to compact."),
        (HealthLevel.WARNING, "t-0 cannot be compacted: a batch without keys"),
    ]


async def test_slow_disk_loop_stalls_and_failed_requests_are_reported(
    harness: StatusHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    writeback: Any = SimpleNamespace(paused_count=2)
    monkeypatch.setattr(harness.context.durability, "writeback_scheduler", writeback)
    harness.stats.for_api("fetch").failed_count = 1
    harness.stats.for_api("fetch").count_errors([27])
    harness.context.loop_monitor.lag.observe(0.4)
    await harness.context.sampler.take_sample()
    assert read_issues(harness) == [
        (HealthLevel.WARNING, "Slow disk writes are delaying producers on 2 partitions."),
        (HealthLevel.WARNING, "Requests failed in the last minute."),
        (HealthLevel.WARNING, "The event loop stalled for more than 0.25 seconds 1 time in the last minute."),
    ]
    for _ in range(12):
        await harness.context.sampler.take_sample()
    writeback.paused_count = 0
    assert read_issues(harness) == []


async def test_error_responses_are_not_health_issues(harness: StatusHarness) -> None:
    harness.stats.for_api("fetch").count_errors([27, 3])
    await harness.context.sampler.take_sample()
    assert read_issues(harness) == []


def test_health_level_is_highest_severity() -> None:
    warning, error = HealthIssue(HealthLevel.WARNING, ""), HealthIssue(HealthLevel.ERROR, "")
    assert [BrokerHealth("running", issues).level for issues in ((), (warning,), (warning, error))] == [
        HealthLevel.OK,
        HealthLevel.WARNING,
        HealthLevel.ERROR,
    ]


async def test_unreadable_scheduled_log_is_reported_until_repaired(harness: StatusHarness) -> None:
    partition = harness.host.create("later", config=SCHEDULED)
    for delay_ms in (1_000, 1_000, 60_000):
        partition.append(build_batch([(None, b"x")], timestamp=NOW_MS + delay_ms))
    path = Path(partition.log.path) / "00000000000000000000.log"
    original = path.read_bytes()
    size = len(original) // 3
    with path.open("r+b") as file:  # the second batch
        file.seek(size)
        file.write(bytes(size))
    harness.host.timers.advance_ms(1_000 + CLOCK_UNCERTAINTY_MS)
    await partition.wait_for_delivery_watermark()
    message = "Scheduled delivery is stalled on later-0: its log cannot be read."
    assert read_issues(harness) == [(HealthLevel.ERROR, message)]
    with path.open("r+b") as file:
        file.write(original)
    harness.host.timers.advance_ms(1_000)
    await partition.wait_for_delivery_watermark()
    assert read_issues(harness) == []
    assert partition.log.consumable_end_offset == 2


async def test_first_page_view_reports_a_stuck_group_that_the_lag_metrics_omit(harness: StatusHarness) -> None:
    harness.host.create("t").append(build_batch([(None, b"x")] * 3, timestamp=NOW_MS))
    harness.groups.add(ConsumerGroup("billing"), {"t": {0: 1}})
    harness.groups.committed["billing"]["t"][0] = CommittedOffset(1, -1, "", NOW_MS)
    await harness.observe(15 * 60_000)
    [issue] = await diagnose(harness.context, HttpUser())  # the harness has an empty lag snapshot
    assert (issue.kind, issue.group_id, issue.topic) == ("group_stalled", "billing", "t")
