"""Lists the damaged partitions and their lost offsets, for the metrics, the console and `/healthz`."""

from __future__ import annotations

from odradek.broker.monitoring.components import MonitoredComponents
from odradek.storage.log.partition_log import PartitionLog
from odradek.storage.types import TopicPartition

MAX_NAMED_PARTITIONS = 5


def find_damaged_partitions(components: MonitoredComponents) -> dict[TopicPartition, str]:
    """Return a description of the first known damage of each affected partition of the broker in `components`."""
    logs, damaged = components.log_manager, {}
    coordinators = components.get_coordinators()
    for coordinator in () if coordinators is None else coordinators.all:
        for partition in coordinator.failed_partitions():
            damaged[TopicPartition(coordinator.TOPIC, partition)] = "the coordinator failed to load the partition"
    for tp in sorted(logs.stats.damaged_partitions):
        if tp in logs.logs and (ranges := logs.logs[tp].damaged_ranges()):
            path, damage = ranges[0]
            damaged[tp] = f"ranges={len(ranges)} path={path} {damage.describe()}"
        elif tp in logs.logs and (lost := logs.logs[tp].lost_offsets()):
            damaged[tp] = f"offsets={lost[0].start}-{lost[0][-1]} reason=missing segment"
    for log_dir in logs.dirs:
        # A copy, because a startup step may be running in a thread.
        damaged.update((tp, log.reason) for tp, log in list(log_dir.offline_logs.items()))
    return damaged


def find_lost_offsets(components: MonitoredComponents) -> dict[PartitionLog, list[range]]:
    """Return the offsets at which consumers stop, for each log of the broker in `components` that has any."""
    logs = components.log_manager.logs
    lost = {
        logs[tp]: logs[tp].lost_offsets()
        for tp in sorted(components.log_manager.stats.damaged_partitions)
        if tp in logs
    }
    for key, offset in () if components.remote is None else components.remote.stats.damaged_segments:
        if (log := logs.get(TopicPartition(key.topic, key.partition))) is not None:
            offsets = log.remote_extent(offset)
            if offsets and not log.config.accepts_loss(key.partition, offsets):
                lost.setdefault(log, []).append(offsets)
    return {log: sorted(ranges, key=lambda each: each.start) for log, ranges in lost.items() if ranges}


def describe_storage_problems(components: MonitoredComponents) -> list[str]:
    """Return sentences that name the unavailable log directories, partitions and remote data in `components`."""
    problems = [
        str(log_dir.disk.unavailable_error()) if log_dir.is_online else f"Log directory {log_dir.path} is offline."
        for log_dir in components.log_manager.dirs
        if not log_dir.is_online or log_dir.disk.is_overdue or log_dir.disk.is_out_of_space
    ]
    damaged = [tp for tp in find_damaged_partitions(components) if not components.log_manager.is_recovery_postponed(tp)]
    if damaged:
        names = ", ".join(map(str, damaged[:MAX_NAMED_PARTITIONS]))
        unnamed_count = len(damaged) - MAX_NAMED_PARTITIONS
        problems.append(f"Damaged partitions: {names}{f' and {unnamed_count} more' if unnamed_count > 0 else ''}.")
    if components.cluster is not None and (offline := components.cluster.host.find_offline()):
        problems.append(f"Offline partitions: {len(offline)}. {min(offline)}: {offline[min(offline)].message}.")
    if not problems and (offline_count := components.partitions.offline_count):
        problems.append(f"Offline partitions: {offline_count}.")
    problems += (
        f"{problem.summary}: {problem.detail.removesuffix('.')}." for problem in components.find_service_problems()
    )
    return problems
