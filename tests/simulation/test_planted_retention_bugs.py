"""The workloads of the disk budget and of strict retention find bugs that are planted in the simulation's process."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from odradek.broker.background.disk_budget import DirUsage
from odradek.broker.background.strict_retention import StrictRetention
from odradek.broker.monitoring.early_deletions import EarlyDeletionReporter
from odradek.config import views
from odradek.storage.log import reclaim
from tests.simulation.runner import REAL_TIMEOUT_S
from tests.simulation.scenario import Options
from tests.simulation.workloads.disk_budget import TRANSACTIONAL

pytestmark = [pytest.mark.external, pytest.mark.pure, pytest.mark.timeout(REAL_TIMEOUT_S + 120)]


def allow_deletion(is_affected: Callable[[str, views.LogConfig], bool]) -> None:
    original = reclaim.allows_early_deletion
    reclaim.allows_early_deletion = lambda topic, config: is_affected(topic, config) or original(topic, config)


def delete_internal_topics() -> None:
    allow_deletion(lambda topic, config: topic.startswith("__") and not config.is_compact)


def delete_compacted_topics() -> None:
    allow_deletion(lambda topic, config: config.is_compact and not topic.startswith("__"))


def delete_unlimited_topics() -> None:
    allow_deletion(lambda topic, config: config.retention_ms < 0 and not topic.startswith("__"))


def delete_pending_records() -> None:
    original = reclaim._is_needed
    reclaim._is_needed = lambda state, *offsets: not state.config.is_scheduled and original(state, *offsets)


def delete_open_transactions() -> None:
    original = reclaim._is_needed
    reclaim._is_needed = lambda state, *offsets: state.tp != TRANSACTIONAL and original(state, *offsets)


def delete_before_the_upload() -> None:
    reclaim.is_locally_deletable = lambda state, *offsets: True


def delete_young_records() -> None:
    original = reclaim._iter_reclaimable
    reclaim._iter_reclaimable = lambda state, min_age_ms: original(state, 0)


def delete_too_much() -> None:
    DirUsage.excess_bytes = property(lambda usage: usage.used_bytes - usage.max_bytes // 2)


def delete_silently() -> None:
    EarlyDeletionReporter.record = lambda self, deletion: None


def overlook_segments() -> None:
    original = reclaim.estimate_disk_bytes
    reclaim.estimate_disk_bytes = lambda log: original(log) // 2


def roll_late() -> None:
    views.STRICT_SEGMENTS = 1


def skip_due_checks() -> None:
    StrictRetention._schedule = lambda self, tp, due_ms: None


BUGS = [
    (delete_internal_topics, "disk-budget", "__internal-0 was deleted"),
    (delete_compacted_topics, "disk-budget", "compacted-0 was deleted"),
    (delete_unlimited_topics, "disk-budget", "unlimited-0 was deleted"),
    (delete_pending_records, "disk-budget", "before it was due"),
    (delete_open_transactions, "disk-budget", "during its open transaction"),
    (delete_before_the_upload, "disk-budget", "awaiting-upload|tiered"),
    (delete_young_records, "disk-budget", "below the minimum age"),
    (delete_too_much, "disk-budget", "without need"),
    (delete_silently, "disk-budget", "the log reports 0"),
    (overlook_segments, "disk-budget", "the budget is met|exceeds its budget"),
    (roll_late, "strict-retention", "missed its deadline|exceeds its size limit"),
    (skip_due_checks, "strict-retention", "missed its deadline"),
]


@pytest.mark.sampled(one_in=3)
@pytest.mark.parametrize(("plant", "workload", "violation"), [pytest.param(*bug, id=bug[0].__name__) for bug in BUGS])
def test_a_planted_bug_is_found(
    find_bug: Callable[..., None], plant: Callable[[], None], workload: str, violation: str
) -> None:
    options = Options(cluster_size=0, workloads=[workload], faults=["none"], duration_s=15)
    find_bug(plant, options, violation)
