"""Lists the partitions that need `odradek repair`, for the metrics and the status page."""

from __future__ import annotations

from odradek.broker.monitoring.components import MonitoredComponents
from odradek.storage.types import TopicPartition


def find_damaged_partitions(components: MonitoredComponents) -> dict[TopicPartition, str]:
    """Return a description of the first known damage of each affected partition of the broker in `components`."""
    logs, damaged = components.log_manager, {}
    coordinators = components.get_coordinators()
    for coordinator in () if coordinators is None else (coordinators.groups, coordinators.transactions):
        for partition in coordinator.failed_partitions():
            damaged[TopicPartition(coordinator.TOPIC, partition)] = "the coordinator failed to load the partition"
    for tp in sorted(logs.stats.damaged_partitions):
        if tp in logs.logs and (ranges := logs.logs[tp].damaged_ranges()):
            path, damage = ranges[0]
            damaged[tp] = f"ranges={len(ranges)} path={path} {damage.describe()}"
    for log_dir in logs.dirs:
        damaged.update((tp, log.reason) for tp, log in log_dir.offline_logs.items())
    return damaged
