"""Reads the brokers, the write-ahead log and the offloads of a cluster for the console."""

from __future__ import annotations

from collections import Counter

from odradek.broker.monitoring.components import MonitoredComponents
from odradek.broker.runtime.slicing import sliced
from odradek.broker.web.console.model import BrokerRow, ClusterSummary, DatabaseRow
from odradek.broker.web.server import HttpUser


async def read_cluster(components: MonitoredComponents, user: HttpUser) -> ClusterSummary | None:
    """Describe the cluster to a `user` who may describe it. Returns None on a single node and during startup."""
    cluster, coordinators = components.cluster, components.get_coordinators()
    if cluster is None or coordinators is None:
        return None
    image, leader_counts = coordinators.image, Counter[int]()
    async for partition in sliced(p for topic in image.topics_by_name.values() for p in topic.partitions):
        leader_counts[partition.leader] += 1
    brokers = (
        BrokerRow(
            node_id=node_id,
            state="fenced" if broker.fenced else "stopping" if broker.in_controlled_shutdown else "active",
            listeners=tuple(f"{entry.name}://{entry.host}:{entry.port}" for entry in broker.endpoints),
            rack=broker.rack,
            leader_count=leader_counts[node_id] if user.may_describe_everything else None,
        )
        for node_id, broker in sorted(image.brokers.items())
    )
    return ClusterSummary(
        brokers=tuple(brokers),
        is_database_available=cluster.is_database_available,
        has_lease=cluster.context.writer.has_lease(),
        wal_size_bytes=cluster.wal.capacity.size_bytes,
        wal_max_bytes=cluster.wal.capacity.max_bytes,
        is_wal_full=cluster.wal.capacity.is_full,
        offload_age_seconds=cluster.offloader.age_s,
        snapshot_age_seconds=cluster.store_maintenance.snapshotter.age_s,
        database=None if (usage := cluster.database_usage.latest) is None else DatabaseRow(**usage._asdict()),
    )
