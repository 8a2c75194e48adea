"""Reads topics, partitions, log directories and scheduled delivery totals for the status page.

Scheduled delivery (`delivery.mode=scheduled`) is an Odradek extension that hides a record from consumers until the time
in its timestamp. A record is pending while it is hidden and released once it is visible. Lateness is the time from when
a batch was due until it was released.
"""

from __future__ import annotations

import os.path
from collections import Counter

from odradek.broker.metadata.image import NO_LEADER, MetadataImage, PartitionImage
from odradek.broker.monitoring.components import MonitoredComponents
from odradek.broker.monitoring.status.model import DeliverySummary, LogDirRow, PartitionRow, ResourceSummary, TopicRow
from odradek.broker.monitoring.status.readers.groups import read_groups
from odradek.broker.partition.partition import Partition
from odradek.broker.runtime.instruments import DeliveryStats
from odradek.broker.runtime.scheduler import TimeSlice


class DeliverySummaryBuilder:
    """Accumulates scheduled delivery totals over partitions."""

    def __init__(self) -> None:
        self._partition_count = self._pending_partition_count = self._pending_count = 0
        self._next_due_ms: int | None = None

    def add(self, partition: Partition) -> int | None:
        """Add a partition to the totals and return its pending offset count, or None if it is not scheduled."""
        delivery = partition.delivery
        if delivery is None:
            return None
        pending, due_ms = delivery.unreleased_count, delivery.due_ms
        self._partition_count += 1
        self._pending_partition_count += pending > 0
        self._pending_count += pending
        if due_ms is not None and (self._next_due_ms is None or due_ms < self._next_due_ms):
            self._next_due_ms = due_ms
        return pending

    def build(self, stats: DeliveryStats) -> DeliverySummary | None:
        """Return the totals, or None if no partition uses scheduled delivery."""
        if not self._partition_count:
            return None
        released_batch_count = stats.lateness.count
        mean_lateness_seconds = stats.lateness.total / released_batch_count if released_batch_count else None
        return DeliverySummary(
            partition_count=self._partition_count,
            pending_partition_count=self._pending_partition_count,
            pending_count=self._pending_count,
            next_due_ms=self._next_due_ms,
            released_batch_count=released_batch_count,
            mean_lateness_seconds=mean_lateness_seconds,
        )


async def read_resource_summary(components: MonitoredComponents) -> ResourceSummary:
    """List all topics, groups and log directories. During startup, only log directories are listed."""
    coordinators = components.coordinators()
    if coordinators is None:
        return ResourceSummary(topics=(), groups=(), groups_error="", log_dirs=_read_log_dirs(components, None, None))
    log_counts: Counter[str] = Counter()
    log_bytes: Counter[str] = Counter()
    delivery_summary = DeliverySummaryBuilder()
    topics = await _read_topics(components, coordinators.image, log_counts, log_bytes, delivery_summary)
    for move in components.log_dir_moves.active_moves():  # a future log uses space in its target directory
        log_counts[move.destination.path] += 1
        log_bytes[move.destination.path] += move.completed_bytes
    groups, reason = await read_groups(components)
    dirs = _read_log_dirs(components, log_counts, log_bytes)
    return ResourceSummary(
        topics=tuple(topics),
        groups=tuple(groups),
        groups_error=reason,
        log_dirs=dirs,
        scheduled_delivery=delivery_summary.build(components.stats.deliveries),
    )


async def _read_topics(
    components: MonitoredComponents,
    image: MetadataImage,
    log_counts: Counter[str],
    log_bytes: Counter[str],
    delivery_summary: DeliverySummaryBuilder,
) -> list[TopicRow]:
    """Build the topic rows, accumulating per-directory and scheduled delivery totals along the way."""
    rows = []
    time_slice = TimeSlice(components.clock.monotonic_ns)
    for topic in tuple(image.topics_by_name.values()):
        offline = segments = size = records = 0
        pending: int | None = None
        for index in range(len(topic.partitions)):
            await time_slice.tick()
            partition = components.partitions.find((topic.name, index))
            if partition is None:
                offline += 1
                continue
            log = partition.log
            log_size = log.size_bytes
            log_dir = os.path.dirname(log.path)
            log_counts[log_dir] += 1
            log_bytes[log_dir] += log_size
            size += log_size
            segments += log.segment_count
            records += log.high_watermark - log.log_start_offset
            if (partition_pending := delivery_summary.add(partition)) is not None:
                pending = (pending or 0) + partition_pending
        rates = components.sampler.topic_rates(topic.name)
        rows.append(
            TopicRow(
                name=topic.name,
                partition_count=len(topic.partitions),
                offline_count=offline,
                segment_count=segments,
                size_bytes=size,
                record_count=records,
                records_in=rates.records_in if rates else None,
                bytes_in=rates.bytes_in if rates else None,
                bytes_out=rates.bytes_out if rates else None,
                pending_count=pending,
            )
        )
    return rows


def _read_log_dirs(
    components: MonitoredComponents, log_counts: Counter[str] | None, log_bytes: Counter[str] | None
) -> tuple[LogDirRow, ...]:
    log_manager, disk_space_by_dir = components.log_manager, components.log_dir_monitor.disk_space
    return tuple(
        LogDirRow(
            path=log_dir.path,
            is_online=log_dir.is_online,
            is_cordoned=log_dir.path in log_manager.cordoned,
            offline_reason=str(log_dir.failure or ""),
            log_count=log_counts[log_dir.path] if log_counts is not None and log_dir.is_online else None,
            size_bytes=log_bytes[log_dir.path] if log_bytes is not None and log_dir.is_online else None,
            total_bytes=space.total_bytes if (space := disk_space_by_dir.get(log_dir)) is not None else None,
            usable_bytes=space.usable_bytes if space is not None else None,
        )
        for log_dir in log_manager.dirs
    )


async def read_topic(components: MonitoredComponents, name: str) -> tuple[PartitionRow, ...] | None:
    """List a topic's partitions.

    Args:
        components: The broker components to read.
        name: The topic name.

    Returns:
        One row per partition, or None if the topic does not exist or the broker is still starting.
    """
    coordinators = components.coordinators()
    topic = coordinators.image.topics_by_name.get(name) if coordinators is not None else None
    if topic is None:
        return None
    time_slice = TimeSlice(components.clock.monotonic_ns)
    rows = []
    for index, partition_image in enumerate(topic.partitions):
        await time_slice.tick()
        rows.append(_build_partition_row(components, name, index, partition_image))
    return tuple(rows)


def _build_partition_row(
    components: MonitoredComponents, topic: str, index: int, partition_image: PartitionImage
) -> PartitionRow:
    leader = None if partition_image.leader == NO_LEADER else partition_image.leader
    partition = components.partitions.find((topic, index))
    if partition is None:
        return PartitionRow(partition=index, leader=leader, log_dir="")
    log, delivery = partition.log, partition.delivery
    return PartitionRow(
        partition=index,
        leader=leader,
        log_dir=os.path.dirname(log.path),
        log_start_offset=log.log_start_offset,
        high_watermark=log.high_watermark,
        log_end_offset=log.log_end_offset,
        segment_count=log.segment_count,
        size_bytes=log.size_bytes,
        pending_count=None if delivery is None else delivery.unreleased_count,
        next_due_ms=None if delivery is None else delivery.due_ms,
    )
