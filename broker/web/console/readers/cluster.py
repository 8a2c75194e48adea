"""Reads the brokers, the write-ahead log and the offloads of a cluster for the console."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping

from odradek._version import VERSION
from odradek.broker.monitoring.components import MonitoredComponents
from odradek.broker.runtime.slicing import sliced
from odradek.broker.web.console.model import BrokerRow, ClusterSummary, DatabaseRiskRow, DatabaseRow, MemberState
from odradek.broker.web.server import HttpError, HttpUser


async def read_member_state(components: MonitoredComponents, user: HttpUser) -> MemberState:
    """Describe the broker in `components`, or raise HttpError if `user` may not describe the cluster."""
    if not user.may_describe_cluster():
        raise HttpError("403 Forbidden", "a broker's version requires DESCRIBE on the cluster")
    listeners = () if components.security is None else components.security.describe_listeners()
    return MemberState(VERSION, min(filter(None, (each.certificate_expiry_ms for each in listeners)), default=None))


async def read_cluster(
    components: MonitoredComponents, user: HttpUser, reports: Mapping[int, MemberState]
) -> ClusterSummary | None:
    """Describe the cluster to a `user` who may describe it. Returns None on a single node and during startup.

    Args:
        reports: The results of `read_member_state` by node id.
    """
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
            report=reports.get(node_id),
        )
        for node_id, broker in sorted(image.brokers.items())
    )
    durability, risks = cluster.database_durability.latest, None
    if durability is not None and not durability.is_storage_replicated:
        risks = tuple(DatabaseRiskRow(**risk._asdict()) for risk in durability.find_risks())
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
        database_risks=risks,
    )
