"""Tests for tracking uncleanable logs and retry backoff."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from odradek.broker.background.cleaner.state import MAX_RETRY_BACKOFF_MS, RETRY_JITTER_FRACTION, CleanerFailureTracker
from odradek.config.views import LogConfig
from odradek.storage.log.partition_log import PartitionLog
from tests.support.harnesses.partition_host import PartitionHost
from tests.support.sim.rng import SeededRng

COMPACT = LogConfig(cleanup_policy=frozenset({"compact"}))


@pytest.fixture
def host(tmp_path: Path) -> Iterator[PartitionHost]:
    hosted = PartitionHost(tmp_path)
    yield hosted
    hosted.logs.close(clean=False)


@pytest.fixture
def log(host: PartitionHost) -> PartitionLog:
    return host.create("t", config=COMPACT).log


@pytest.fixture
def tracker() -> CleanerFailureTracker:
    return CleanerFailureTracker(SeededRng(3))


def test_uncleanable_log_is_skipped_until_policy_changes(tracker: CleanerFailureTracker, log: PartitionLog) -> None:
    tracker.mark_uncleanable(log, "bad batch")
    log.config = replace(log.config, retention_ms=5)
    assert tracker.should_skip(log, 0)
    assert [entry.reason for entry in tracker.uncleanable_entries] == ["bad batch"]
    log.config = replace(log.config, cleanup_policy=frozenset({"compact", "delete"}))
    assert not tracker.should_skip(log, 0)
    assert not tracker.uncleanable_entries


def test_prune_drops_removed_and_reconfigured_logs(
    tracker: CleanerFailureTracker, host: PartitionHost, log: PartitionLog
) -> None:
    other = host.create("u", config=COMPACT).log
    for entry in (log, other):
        tracker.mark_uncleanable(entry, "bad batch")
    tracker.prune([log, other])
    assert len(tracker.uncleanable_entries) == 2
    tracker.prune([other])
    assert [entry.log for entry in tracker.uncleanable_entries] == [other]
    other.config = LogConfig()
    tracker.prune([other])
    assert not tracker.uncleanable_entries


def test_recreated_log_does_not_inherit_failures(
    tracker: CleanerFailureTracker, host: PartitionHost, log: PartitionLog
) -> None:
    tracker.mark_uncleanable(log, "bad batch")
    tracker.schedule_retry(host.create("u", config=COMPACT).log, 0, 1_000)
    for name in ("t", "u"):
        host.delete(name)
        assert not tracker.should_skip(host.create(name, incarnation=2, config=COMPACT).log, 0)


def test_backoff_is_exponential_bounded_and_jittered(tracker: CleanerFailureTracker, log: PartitionLog) -> None:
    waits = [tracker.schedule_retry(log, 0, 15_000) for _ in range(8)]
    for wait_ms, full_ms in zip(waits, [15_000, 30_000, 60_000, 120_000, 240_000, 480_000], strict=False):
        assert full_ms * (1 - RETRY_JITTER_FRACTION) <= wait_ms <= full_ms
    assert all(
        MAX_RETRY_BACKOFF_MS * (1 - RETRY_JITTER_FRACTION) <= wait_ms <= MAX_RETRY_BACKOFF_MS for wait_ms in waits[6:]
    )
    assert len(set(waits[6:])) == 2


def test_log_is_retried_after_backoff_and_success_resets_it(tracker: CleanerFailureTracker, log: PartitionLog) -> None:
    first_ms = tracker.schedule_retry(log, 1_000, 1_000)
    assert tracker.next_retry_ms() == 1_000 + first_ms
    assert tracker.should_skip(log, 1_000 + first_ms - 1)
    assert not tracker.should_skip(log, 1_000 + first_ms)
    assert tracker.schedule_retry(log, 0, 1_000) > first_ms
    tracker.record_success(log.tp)
    assert tracker.next_retry_ms() is None
    assert tracker.schedule_retry(log, 0, 1_000) <= 1_000


def test_zero_backoff_uses_minimum(tracker: CleanerFailureTracker, log: PartitionLog) -> None:
    assert tracker.schedule_retry(log, 0, 0) >= 1_000 * (1 - RETRY_JITTER_FRACTION)
