"""Reads topics, partitions, log directories and scheduled delivery totals for the console.

Scheduled delivery (`delivery.mode=scheduled`) is an Odradek extension that hides a record from consumers until the time
in its timestamp. A record is pending while it is hidden and released once it is visible. Lateness is the time from when
a batch was due until it was released.
"""

from __future__ import annotations

import os.path
import sys
from collections import Counter
from collections.abc import Iterable
from functools import partial

from odradek.broker.metadata.image import NO_LEADER, PartitionImage, TopicImage
from odradek.broker.monitoring.components import MonitoredComponents
from odradek.broker.partition.partition import Partition
from odradek.broker.runtime.executors import Pool
from odradek.broker.runtime.instruments import DeliveryStats
from odradek.broker.runtime.slicing import TimeSlice, sliced
from odradek.broker.security.acl import TOPIC_DESCRIBE
from odradek.broker.web.console.model import (
    DeliverySummary,
    HostedTopic,
    Inventory,
    LogDirRow,
    ObjectStoreRow,
    PartitionRow,
    TopicRow,
)
from odradek.broker.web.console.pagination import sorted_range
from odradek.broker.web.console.readers.groups import read_groups
from odradek.broker.web.server import HttpUser

TOPICS_PER_REPLY = 10_000
"""About 5 MiB of JSON at most."""
PARTITIONS_PER_REPLY = 5_000
"""About 2 MiB of JSON at most. The first reply also has up to MAX_LIST_BYTES of groups."""


class DeliverySummaryBuilder:
    """Accumulates scheduled delivery totals over partitions."""

    def __init__(self) -> None:
        self._partition_count = self._pending_partition_count = self._pending_count = 0
        self._next_due_ms: int | None = None

    def add(self, partition: Partition) -> int | None:
        """Add a partition to the totals.

        Returns:
            The partition's number of pending offsets, or None if it does not use scheduled delivery.
        """
        delivery = partition.delivery
        if delivery is None:
            return None
        pending_count, due_ms = delivery.unreleased_offset_count, delivery.due_ms
        self._partition_count += 1
        self._pending_partition_count += pending_count > 0
        self._pending_count += pending_count
        if due_ms is not None and (self._next_due_ms is None or due_ms < self._next_due_ms):
            self._next_due_ms = due_ms
        return pending_count

    def build(self, stats: DeliveryStats) -> DeliverySummary | None:
        """Return the totals, or None if no partition uses scheduled delivery."""
        if not self._partition_count:
            return None
        sampled_batch_count = stats.lateness.count
        mean_lateness_seconds = stats.lateness.total / sampled_batch_count if sampled_batch_count else None
        return DeliverySummary(
            partition_count=self._partition_count,
            pending_partition_count=self._pending_partition_count,
            pending_count=self._pending_count,
            next_due_ms=self._next_due_ms,
            sampled_batch_count=sampled_batch_count,
            mean_lateness_seconds=mean_lateness_seconds,
        )


async def read_inventory(components: MonitoredComponents, user: HttpUser) -> Inventory:
    """List the topics, groups and log directories that `user` may describe. Totals cover only the listed topics.

    During startup, only log directories are listed.
    """
    coordinators = components.get_coordinators()
    if coordinators is None:
        return Inventory(topics=(), groups=(), groups_error="", log_dirs=_read_log_dirs(components, user, None, None))
    log_counts_by_dir: Counter[str] = Counter()
    log_bytes_by_dir: Counter[str] = Counter()
    delivery_summary_builder = DeliverySummaryBuilder()
    topics = await _read_topics(
        components,
        user,
        coordinators.image.topics_by_name.values(),
        log_counts_by_dir,
        log_bytes_by_dir,
        delivery_summary_builder,
    )
    for move in components.log_dir_moves.active_moves():  # a future log uses space in the destination directory
        if user.is_authorized(TOPIC_DESCRIBE, move.tp.topic):
            log_counts_by_dir[move.destination.path] += 1
            log_bytes_by_dir[move.destination.path] += move.future_log_bytes
    groups, groups_error = await read_groups(components, user)
    dirs = _read_log_dirs(components, user, log_counts_by_dir, log_bytes_by_dir)
    delivery_stats = components.stats.deliveries if user.may_describe_everything else DeliveryStats()
    return Inventory(
        topics=tuple(topics),
        groups=tuple(groups),
        groups_error=groups_error,
        log_dirs=dirs,
        scheduled_delivery=delivery_summary_builder.build(delivery_stats),
    )


async def read_hosted_topics(components: MonitoredComponents, user: HttpUser) -> list[TopicRow]:
    """List the topics that `user` may describe, with totals over the partitions of this broker."""
    coordinators = components.get_coordinators()
    topics = () if coordinators is None else coordinators.image.topics_by_name.values()
    return await _read_topics(components, user, topics, Counter(), Counter(), DeliverySummaryBuilder())


async def read_topic_range(components: MonitoredComponents, user: HttpUser, after: str) -> tuple[list[TopicRow], str]:
    """List up to TOPICS_PER_REPLY topics that have a partition on this broker, in the order of their names.

    Args:
        user: Needs DESCRIBE on the topics.
        after: The list begins after this name. An empty string selects the first topics.

    Returns:
        The rows, and `after` for the next call, or an empty string if no topics remain.
    """
    coordinators = components.get_coordinators()
    topics = {} if coordinators is None else coordinators.image.topics_by_name
    hosted = {partition.tp.topic async for partition in sliced(tuple(components.partitions))}
    names = [
        name
        async for name in sliced(hosted)
        if name > after and name in topics and user.is_authorized(TOPIC_DESCRIBE, name)
    ]
    first = await components.executors.run(Pool.MONITORING, partial(sorted_range, names, str, 0, TOPICS_PER_REPLY))
    selected = (topics[name] for name in first)
    rows = await _read_topics(components, user, selected, Counter(), Counter(), DeliverySummaryBuilder())
    return rows, first[-1] if len(first) < len(names) else ""


async def _read_topics(
    components: MonitoredComponents,
    user: HttpUser,
    topics: Iterable[TopicImage],
    log_counts_by_dir: Counter[str],
    log_bytes_by_dir: Counter[str],
    delivery_summary_builder: DeliverySummaryBuilder,
) -> list[TopicRow]:
    """Build the topic rows. Also add each partition to the two counters and to `delivery_summary_builder`."""
    rows = []
    time_slice = TimeSlice()
    for topic in tuple(topics):
        if not user.is_authorized(TOPIC_DESCRIBE, topic.name):
            await time_slice.maybe_yield()
            continue
        offline_count = elsewhere_count = segment_count = topic_size_bytes = record_count = 0
        pending_count: int | None = None
        remote_size_bytes: int | None = None
        copy_lag_bytes: int | None = None
        for index in range(len(topic.partitions)):
            await time_slice.maybe_yield()
            partition = components.partitions.find((topic.name, index))
            if partition is None:
                if _is_led_elsewhere(components, topic.partitions[index]):
                    elsewhere_count += 1
                else:
                    offline_count += 1
                continue
            log = partition.log
            log_size_bytes = log.size_bytes
            log_dir = os.path.dirname(log.path)
            log_counts_by_dir[log_dir] += 1
            log_bytes_by_dir[log_dir] += log_size_bytes
            topic_size_bytes += log_size_bytes
            segment_count += log.segment_count
            record_count += log.high_watermark - log.log_start_offset
            if (partition_pending_count := delivery_summary_builder.add(partition)) is not None:
                pending_count = (pending_count or 0) + partition_pending_count
            if components.remote is not None and (tiered := components.remote.describe_log(log)) is not None:
                remote_size_bytes = (remote_size_bytes or 0) + tiered.remote_bytes
                if not log.config.is_cache:
                    copy_lag_bytes = (copy_lag_bytes or 0) + tiered.copy_lag_bytes
        rates = components.sampler.topic_rates(topic.name)
        rows.append(
            TopicRow(
                name=topic.name,
                partition_count=len(topic.partitions),
                offline_count=offline_count,
                segment_count=segment_count,
                size_bytes=topic_size_bytes,
                record_count=record_count,
                records_in=rates.records_in if rates else None,
                bytes_in=rates.bytes_in if rates else None,
                bytes_out=rates.bytes_out if rates else None,
                pending_count=pending_count,
                remote_size_bytes=remote_size_bytes,
                copy_lag_bytes=copy_lag_bytes,
                elsewhere_count=elsewhere_count,
            )
        )
    return rows


def _is_led_elsewhere(components: MonitoredComponents, partition: PartitionImage) -> bool:
    return components.is_clustered and partition.leader not in (NO_LEADER, components.config.node_id)


def _read_log_dirs(
    components: MonitoredComponents,
    user: HttpUser,
    log_counts_by_dir: Counter[str] | None,
    log_bytes_by_dir: Counter[str] | None,
) -> tuple[LogDirRow, ...]:
    if not user.may_describe_cluster():
        return ()
    shows_failures = user.may_describe_everything  # a failure can name a partition
    log_manager, disk_space_by_dir = components.log_manager, components.log_dir_monitor.disk_space
    return tuple(
        LogDirRow(
            path=log_dir.path,
            is_online=log_dir.is_online,
            is_cordoned=log_dir.path in log_manager.cordoned_paths,
            offline_reason=str(log_dir.failure or "") if shows_failures else "",
            log_count=log_counts_by_dir[log_dir.path] if log_counts_by_dir is not None and log_dir.is_online else None,
            size_bytes=log_bytes_by_dir[log_dir.path] if log_bytes_by_dir is not None and log_dir.is_online else None,
            total_bytes=space.total_bytes if (space := disk_space_by_dir.get(log_dir)) is not None else None,
            usable_bytes=space.usable_bytes if space is not None else None,
            budget_bytes=None if log_dir.disk.budget is None else log_dir.disk.budget.max_bytes,
            is_full=log_dir.disk.is_out_of_space,
        )
        for log_dir in log_manager.dirs
    )


def read_object_store(components: MonitoredComponents) -> ObjectStoreRow | None:
    """Describe the object store of the broker in `components`, or return None if it has none."""
    remote = components.remote
    if remote is None:
        return None
    return ObjectStoreRow(
        url=remote.store.url,
        is_available=remote.stats.store_error is None,
        is_catalog_available=remote.catalog_failure is None,
        cache_bytes=remote.stats.cache_bytes,
    )


async def read_topic(components: MonitoredComponents, user: HttpUser, name: str) -> HostedTopic | None:
    """Read this broker's part of a topic page.

    Returns:
        None if the topic does not exist, the user may not describe it, or the broker is still starting.
    """
    return (await _read_topic(components, user, name, 0, sys.maxsize))[0]


async def read_partition_range(
    components: MonitoredComponents, user: HttpUser, name: str, after: str
) -> tuple[HostedTopic | None, str]:
    """Like `read_topic`, with up to PARTITIONS_PER_REPLY partitions. Later ranges omit totals and groups.

    Args:
        after: The range begins after this partition. An empty string selects the first partitions.

    Returns:
        The topic, and `after` for the next call, or an empty string if no partitions remain.
    """
    first = int(after[:10]) + 1 if after.isdecimal() else 0
    return await _read_topic(components, user, name, first, PARTITIONS_PER_REPLY)


async def _read_topic(
    components: MonitoredComponents, user: HttpUser, name: str, first: int, max_count: int
) -> tuple[HostedTopic | None, str]:
    coordinators = components.get_coordinators()
    topic = coordinators.image.topics_by_name.get(name) if coordinators is not None else None
    if topic is None:
        return None, ""
    counted = topic._replace(partitions=()) if first else topic
    if not (totals := await _read_topics(components, user, [counted], Counter(), Counter(), DeliverySummaryBuilder())):
        return None, ""
    time_slice = TimeSlice()
    rows = []
    shows_log_dirs = user.may_describe_cluster()
    end = min(first + max_count, len(topic.partitions))
    for index in range(first, end):
        await time_slice.maybe_yield()
        row = _build_partition_row(components, name, index, topic.partitions[index])
        rows.append(row if shows_log_dirs or not row.log_dir else row._replace(log_dir=None))
    groups, groups_error = ([], "") if first else await read_groups(components, user, name)
    after = str(end - 1) if end < len(topic.partitions) else ""
    return HostedTopic(totals[0], tuple(rows), tuple(groups), groups_error), after


def _build_partition_row(
    components: MonitoredComponents, topic: str, index: int, partition_image: PartitionImage
) -> PartitionRow:
    leader = None if partition_image.leader == NO_LEADER else partition_image.leader
    partition = components.partitions.find((topic, index))
    if partition is None:
        return PartitionRow(
            partition=index, leader=leader, log_dir="", is_elsewhere=_is_led_elsewhere(components, partition_image)
        )
    log, delivery = partition.log, partition.delivery
    tiered = None if components.remote is None else components.remote.describe_log(log)
    return PartitionRow(
        partition=index,
        leader=leader,
        log_dir=os.path.dirname(log.path),
        log_start_offset=log.log_start_offset,
        high_watermark=log.high_watermark,
        log_end_offset=log.log_end_offset,
        segment_count=log.segment_count,
        size_bytes=log.size_bytes,
        pending_count=None if delivery is None else delivery.unreleased_offset_count,
        next_due_ms=None if delivery is None else delivery.due_ms,
        local_log_start_offset=None if tiered is None else log.local_log_start_offset,
        remote_size_bytes=None if tiered is None else tiered.remote_bytes,
        copy_lag_bytes=None if tiered is None or log.config.is_cache else tiered.copy_lag_bytes,
    )
