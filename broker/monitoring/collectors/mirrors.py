"""Metrics of mirrors. Each broker reports the unpromoted partitions that it leads."""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING

from odradek.broker.monitoring.components import MonitoredComponents
from odradek.broker.monitoring.metrics.table import PARTITION_LABELS, MetricSet, Rows, label_items
from odradek.broker.monitoring.mirrors import UNPROMOTED_STATES, MirrorProgress
from odradek.broker.runtime.scheduler import ITEMS_PER_YIELD

if TYPE_CHECKING:
    from odradek.protocol.messages.describe_mirrors import MirrorPartitionStatus

METRICS = MetricSet[MonitoredComponents]()

mirrors = METRICS.table(("mirror",), lambda broker: label_items(broker.list_mirrors()))
mirrors.counter(
    "odradek_mirror_copied_bytes", "Bytes copied from the source", lambda mirror: mirror.fetcher.copied_bytes
)
mirrors.gauge(
    "odradek_mirror_sync_errors",
    "Current errors in synchronising topics, configs, group offsets and ACLs; 0 except on the mirror coordinator",
    lambda mirror: len(mirror.errors),
)


def _list_progress(broker: MonitoredComponents) -> Rows[MirrorProgress]:
    for name, mirror in broker.list_mirrors():
        progress = MirrorProgress()
        for position, status in enumerate(mirror.iter_statuses()):
            if not position % ITEMS_PER_YIELD:
                yield None
            progress.add(status)
        yield (name,), progress


totals = METRICS.table(("mirror",), _list_progress)
totals.gauge(
    "odradek_mirror_lag_records",
    "Sum of odradek_mirror_partition_lag_records, including paused and failed partitions",
    lambda progress: progress.lag_records,
)
totals.gauge(
    "odradek_mirror_max_lag_seconds",
    "Maximum odradek_mirror_partition_lag_seconds of the partitions in the states MIRRORING and DRAINING",
    lambda progress: progress.max_lag_seconds,
)
totals.gauge(
    "odradek_mirror_retrying_partitions",
    "Partitions that should be copied, but whose latest fetch failed or whose source has not responded yet",
    lambda progress: progress.retrying_count,
)
totals.gauge(
    "odradek_mirror_incomplete_topics",
    "Topics with a partition on this broker that may have missed tombstones, or records that a group had not read",
    lambda progress: len(progress.incomplete_topics),
)


def _count_states(broker: MonitoredComponents) -> Rows[int]:
    for row in _list_progress(broker):
        if row is None:
            yield None
        else:
            labels, progress = row
            yield from (((*labels, state), progress.state_counts[state]) for state in UNPROMOTED_STATES)


states = METRICS.table(("mirror", "state"), _count_states)
states.gauge("odradek_mirror_partitions", "Unpromoted mirror partitions led by this broker, by state")


def _count_failures(broker: MonitoredComponents) -> Rows[int]:
    for name, mirror in broker.list_mirrors():
        from odradek.broker.mirror.model import FailureKind

        counts: Counter[FailureKind] = Counter()
        for position, status in enumerate(mirror.iter_statuses()):
            if not position % ITEMS_PER_YIELD:
                yield None
            topic = mirror.topics.get(status.topic) if status.state == "FAILED" else None
            if topic is not None and (failure := topic.failures.get(status.partition)):
                counts[failure.kind] += 1
        yield from (((name, kind.value), counts[kind]) for kind in FailureKind)


failures = METRICS.table(("mirror", "reason"), _count_failures)
failures.gauge("odradek_mirror_failed_partitions", "Partitions led by this broker that have diverged from the source")


def _list_partitions(broker: MonitoredComponents) -> Rows[MirrorPartitionStatus]:
    for name, mirror in broker.list_mirrors():
        for status in mirror.iter_statuses():
            yield (status.topic, str(status.partition), name), status


partitions = METRICS.table((*PARTITION_LABELS, "mirror"), _list_partitions)
partitions.gauge(
    "odradek_mirror_partition_lag_records",
    "Offsets up to the source's last known high watermark that remain to be copied; absent if unknown",
    lambda status: None if status.lag_records < 0 else status.lag_records,
)
partitions.gauge(
    "odradek_mirror_partition_lag_seconds",
    "Age of the latest source high watermark that the copy has reached; grows while the source is unreachable",
    lambda status: None if status.lag_ms < 0 else status.lag_ms / 1000,
)
