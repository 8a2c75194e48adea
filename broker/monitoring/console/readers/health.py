"""Reads the broker's node id, cluster id and version, and runs the console's health checks."""

from __future__ import annotations

from collections.abc import Iterator

from odradek import _compiled
from odradek._version import VERSION
from odradek.broker.monitoring.components import Coordinators, MonitoredComponents
from odradek.broker.monitoring.console.formatting import format_time_until, pluralize
from odradek.broker.monitoring.console.model import (
    BrokerHealth,
    BrokerInfo,
    BrokerSummary,
    HealthIssue,
    HealthLevel,
    Visibility,
)
from odradek.broker.monitoring.damage import find_damaged_partitions
from odradek.broker.monitoring.http.server import HttpUser
from odradek.broker.monitoring.sampler import STALL_THRESHOLD_SECONDS
from odradek.broker.security.acl import ANONYMOUS_PRINCIPAL

MAX_LISTED_ISSUES = 5
"""Issues of one type that are listed individually. The rest are summarized."""
SAMPLES_PER_MINUTE = 12
"""The number of traffic samples that cover the last minute."""
LOW_DISK_SPACE_RATIO = 0.1
CERTIFICATE_WARNING_MS = 14 * 86_400_000


def read_broker_summary(components: MonitoredComponents, user: HttpUser) -> BrokerSummary:
    """Return the broker information and health that `user` sees on every page, with the most severe issues first."""
    log_manager = components.log_manager
    meta_properties = (log_dir.properties for log_dir in log_manager.dirs)
    info = BrokerInfo(
        node_id=components.config.node_id,
        cluster_id=next((entry.cluster_id for entry in meta_properties if entry is not None), ""),
        version=VERSION,
        form=_compiled.build_type(),
        listeners=tuple(
            f"{entry.name}://{entry.host}:{entry.port}" for entry in components.socket_server.bound_listeners()
        ),
        uptime_seconds=components.uptime_seconds,
        now_ms=components.clock.now_ms(),
        is_clustered=components.cluster is not None,
    )
    if user.may_describe_cluster():
        visibility = Visibility.EVERYTHING if user.may_describe_everything else Visibility.CLUSTER
    else:
        visibility = Visibility.RESOURCES
        info = info._replace(version="", form="", listeners=(), uptime_seconds=None)
    issues = sorted(_find_issues(components, visibility), key=lambda issue: issue.level is not HealthLevel.ERROR)
    return BrokerSummary(
        info=info,
        health=BrokerHealth(phase=components.lifecycle.current_phase, issues=tuple(issues)),
        principal=None if user.principal == ANONYMOUS_PRINCIPAL else user.principal,
        visibility=visibility,
    )


def _find_issues(components: MonitoredComponents, visibility: Visibility) -> Iterator[HealthIssue]:
    if visibility is Visibility.RESOURCES:
        return
    yield from _check_log_dirs(components, visibility)
    yield from _check_certificates(components)
    yield from _check_remote_tier(components, visibility)
    if visibility is Visibility.CLUSTER:  # the other issues name or count partitions
        return
    yield from _check_partitions(components)
    coordinators = components.get_coordinators()
    if coordinators is not None:
        yield from _check_coordinators(coordinators)
    yield from _check_damage(components)
    yield from _check_log_dir_moves(components)
    yield from _check_cleaner(components)
    yield from _check_scheduled_delivery(components)
    yield from _check_performance(components)
    for limit in components.stats.limits.recently_hit(components.clock.monotonic_ns() / 1e6):
        yield HealthIssue(HealthLevel.WARNING, f"Clients were recently delayed or rejected by the limit {limit}.")


def _check_log_dirs(components: MonitoredComponents, visibility: Visibility) -> Iterator[HealthIssue]:
    disk_space_by_dir = components.log_dir_monitor.disk_space
    for log_dir in components.log_manager.dirs:
        if log_dir.failure is not None:
            cause = f": {log_dir.failure}" if visibility is Visibility.EVERYTHING else "."  # it can name a partition
            yield HealthIssue(HealthLevel.ERROR, f"Log directory {log_dir.path} is offline{cause}")
        elif log_dir.disk.is_stalled or log_dir.disk.is_full:
            yield HealthIssue(HealthLevel.ERROR, f"{log_dir.disk.unavailable_error()} Produce requests are rejected.")
        elif log_dir in disk_space_by_dir:
            space = disk_space_by_dir[log_dir]
            free_ratio = space.usable_bytes / max(space.total_bytes, 1)
            if free_ratio < LOW_DISK_SPACE_RATIO:
                yield HealthIssue(HealthLevel.WARNING, f"Log directory {log_dir.path} has {free_ratio:.0%} free space.")


def _check_certificates(components: MonitoredComponents) -> Iterator[HealthIssue]:
    now_ms = components.clock.now_ms()
    for listener in () if components.security is None else components.security.describe_listeners():
        expiry_ms, subject = listener.certificate_expiry_ms, f"The certificate of the listener {listener.name}"
        if expiry_ms is not None and expiry_ms <= now_ms:
            yield HealthIssue(HealthLevel.ERROR, f"{subject} has expired.")
        elif expiry_ms is not None and expiry_ms - now_ms < CERTIFICATE_WARNING_MS:
            yield HealthIssue(HealthLevel.WARNING, f"{subject} expires in {format_time_until(expiry_ms, now_ms)}.")


def _check_remote_tier(components: MonitoredComponents, visibility: Visibility) -> Iterator[HealthIssue]:
    problems = [] if components.remote is None or components.not_ready_reason else components.remote.find_problems()
    if components.cluster is not None:
        problems += components.cluster.find_problems()
    for problem in problems:
        if visibility is Visibility.EVERYTHING:
            yield HealthIssue(HealthLevel.ERROR, f"{problem.summary}: {problem.detail}")
        elif not problem.counts_partitions:
            yield HealthIssue(HealthLevel.ERROR, f"{problem.summary}.")


def _check_partitions(components: MonitoredComponents) -> Iterator[HealthIssue]:
    count = components.partitions.offline_count
    if count:
        subject = "its log is" if count == 1 else "their logs are"
        yield HealthIssue(HealthLevel.ERROR, f"{pluralize(count, 'partition')} cannot be served: {subject} offline.")


def _check_damage(components: MonitoredComponents) -> Iterator[HealthIssue]:
    damaged = list(find_damaged_partitions(components).items())
    for tp, description in damaged[:MAX_LISTED_ISSUES]:
        yield HealthIssue(HealthLevel.ERROR, f"{tp} is damaged and needs odradek repair: {description}")
    yield from _summarize_unlisted(len(damaged), "partitions are damaged")


def _check_coordinators(coordinators: Coordinators) -> Iterator[HealthIssue]:
    for coordinator, description in (
        (coordinators.groups, "groups"),
        (coordinators.transactions, "transactional ids"),
        (coordinators.share_state, "share groups"),
    ):
        counts = coordinator.count_partitions()
        if counts["failed"]:
            partitions_text = pluralize(counts["failed"], "partition")
            yield HealthIssue(
                HealthLevel.ERROR,
                f"{partitions_text} of {coordinator.TOPIC} failed to load; affected {description} are unavailable.",
            )
        if counts["loading"]:
            partitions_text = pluralize(counts["loading"], "partition")
            yield HealthIssue(
                HealthLevel.WARNING,
                f"{partitions_text} of {coordinator.TOPIC} still loading; affected {description} must wait.",
            )


def _check_log_dir_moves(components: MonitoredComponents) -> Iterator[HealthIssue]:
    failing = [move for move in components.log_dir_moves.active_moves() if move.last_error]
    for move in failing[:MAX_LISTED_ISSUES]:
        yield HealthIssue(
            HealthLevel.WARNING, f"The move of {move.tp} to {move.destination.path} is stalled: {move.last_error}"
        )
    yield from _summarize_unlisted(len(failing), "moves are stalled")


def _check_cleaner(components: MonitoredComponents) -> Iterator[HealthIssue]:
    cleaner = components.cleaner
    if cleaner.has_last_scan_failed:
        yield HealthIssue(HealthLevel.ERROR, "The log cleaner cannot scan for logs to compact; see the broker log.")
    uncleanable = list(cleaner.failure_tracker.uncleanable_entries)
    for entry in uncleanable[:MAX_LISTED_ISSUES]:
        yield HealthIssue(HealthLevel.WARNING, f"{entry.log.tp} cannot be compacted: {entry.reason}")
    yield from _summarize_unlisted(len(uncleanable), "logs cannot be compacted")


def _check_scheduled_delivery(components: MonitoredComponents) -> Iterator[HealthIssue]:
    """Report partitions with `delivery.mode=scheduled` whose due records cannot be released to consumers."""
    stalled = components.delivery_scheduler.stalled_partitions
    for partition in stalled[:MAX_LISTED_ISSUES]:
        yield HealthIssue(
            HealthLevel.ERROR, f"Scheduled delivery is stalled on {partition.tp}: its log cannot be read."
        )
    yield from _summarize_unlisted(len(stalled), "partitions have stalled scheduled delivery")


def _check_performance(components: MonitoredComponents) -> Iterator[HealthIssue]:
    paused_partition_count = components.durability.writeback_scheduler.paused_count
    if paused_partition_count:
        yield HealthIssue(
            HealthLevel.WARNING,
            f"Slow disk writes are delaying producers on {pluralize(paused_partition_count, 'partition')}.",
        )
    recent_samples = list(components.sampler.history)[-SAMPLES_PER_MINUTE:]
    if any(sample.failures for sample in recent_samples):
        yield HealthIssue(HealthLevel.WARNING, "Requests failed in the last minute; see the broker log.")
    stall_count = sum(sample.stall_count for sample in recent_samples)
    if stall_count:
        threshold_text = f"more than {STALL_THRESHOLD_SECONDS:g} seconds"
        yield HealthIssue(
            HealthLevel.WARNING,
            f"The event loop stalled for {threshold_text} {pluralize(stall_count, 'time')} in the last minute.",
        )


def _summarize_unlisted(total_count: int, description: str) -> Iterator[HealthIssue]:
    """Yield one warning, such as "3 more moves are stalled.", for the issues beyond MAX_LISTED_ISSUES."""
    if total_count > MAX_LISTED_ISSUES:
        yield HealthIssue(HealthLevel.WARNING, f"{total_count - MAX_LISTED_ISSUES:,} more {description}.")
