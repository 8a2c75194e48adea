"""Reads the segments of a partition and predicts their deletion, for the console's retention page."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import closing, suppress
from functools import partial
from itertools import chain, islice
from typing import Literal, NamedTuple

from odradek.broker.background.strict_retention import MAX_SLEEP_MS
from odradek.broker.monitoring.components import MonitoredComponents
from odradek.broker.runtime.executors import Pool
from odradek.broker.runtime.slicing import sliced
from odradek.broker.runtime.stalls import unless_stalled
from odradek.broker.security.acl import TOPIC_DESCRIBE, TOPIC_DESCRIBE_CONFIGS
from odradek.broker.web.console.readers.disk import read_from_disk
from odradek.broker.web.console.retention import (
    Forecast,
    RetentionPolicy,
    SegmentRow,
    estimate_write_rate,
    find_segment,
    predict_deletions,
)
from odradek.broker.web.server import HttpUser
from odradek.config.views import LogConfig
from odradek.protocol.records.errors import CorruptBatch
from odradek.storage.env.fs import FileSystem
from odradek.storage.errors import StorageFailure
from odradek.storage.log.partition_log import PartitionLog
from odradek.storage.log.retention import with_local_retention
from odradek.storage.segment.log_file import LogFile
from odradek.storage.segment.names import LOG_SUFFIX
from odradek.storage.segment.retention_limits import get_retention_limits
from odradek.storage.segment.segment import LogSegment, SegmentSnapshot
from odradek.storage.segment.snapshots import open_time_index

SEGMENTS_PER_PAGE = 20
MAX_INDEX_READS = 250
"""Time indexes read per request. After a restart, a segment's largest timestamp is known only from its time index."""


class RetentionDetail(NamedTuple):
    """One page of a partition's segments, and the forecast for one offset."""

    storage: Literal["local", "tiered", "cluster"]
    policy: RetentionPolicy
    now_ms: int
    log_start_offset: int
    log_end_offset: int
    bytes_per_second: float
    """The recent write rate, on which the expected times are based."""
    segment_count: int
    page: int
    page_count: int
    segments: tuple[Forecast, ...]
    record: Forecast | None
    """None if no offset was requested, or the log does not contain it."""
    local_copy: Forecast | None
    """With tiered storage, when the record leaves the broker's disk, provided that it has been uploaded by then."""
    obstacle: str | None = None
    """Why strict retention cannot be met."""


async def read_retention(
    components: MonitoredComponents, user: HttpUser, topic: str, index: int, offset: int | None, page: int
) -> RetentionDetail | None:
    """Describe the retention of a partition.

    Args:
        user: Needs DESCRIBE and DESCRIBE_CONFIGS on the topic.
        offset: The record to predict. If the log contains it, it also selects the page.
        page: The page of segments, starting at 1.

    Returns:
        None if the user is not authorized or this broker has no log for the partition.
    """
    partition = components.partitions.find((topic, index))
    if partition is None or not all(
        user.is_authorized(each, topic) for each in (TOPIC_DESCRIBE, TOPIC_DESCRIBE_CONFIGS)
    ):
        return None
    log, now_ms = partition.log, components.clock.now_ms()
    config, start_offset, end_offset = log.config, log.log_start_offset, log.log_end_offset
    consumable_end_offset = log.consumable_end_offset if config.is_scheduled else end_offset
    if offset is not None and not start_offset <= offset < end_offset:
        offset = None
    segments = _SegmentList(components, log)
    await segments.describe()
    rows = segments.combine_tiers()
    position = None if offset is None else find_segment(rows, offset)
    page_count = max(-(-len(rows) // SEGMENTS_PER_PAGE), 1)
    page = min(max(page, 1), page_count) if position is None else position // SEGMENTS_PER_PAGE + 1
    shown = range((page - 1) * SEGMENTS_PER_PAGE, min(page * SEGMENTS_PER_PAGE, len(rows)))
    if shown:
        await segments.read_timestamps(rows[shown[0]].base_offset, rows[shown[-1]].base_offset)
    bytes_per_ms = segments.estimate_write_rate(now_ms)

    async def predict(rows: Sequence[SegmentRow], indexes: range, policy: RetentionPolicy) -> list[Forecast]:
        facts = {"now_ms": now_ms, "consumable_end_offset": consumable_end_offset}
        call = partial(predict_deletions, rows, indexes, policy, bytes_per_ms=bytes_per_ms, **facts)
        return await components.executors.run(Pool.MONITORING, call)

    policy, local, local_copy = _build_policy(components, config), segments.local, None
    forecasts = await predict(segments.combine_tiers(), shown, policy)
    is_tiered = config.remote_storage_enable and not config.is_cache
    if is_tiered and not config.remote_log_copy_disable and offset is not None and offset >= local[0].base_offset:
        at = find_segment(local, offset)
        local_policy = policy._replace(**get_retention_limits(with_local_retention(config))._asdict())
        [local_copy] = await predict(local, range(at, at + 1), local_policy)
    return RetentionDetail(
        storage="cluster" if config.is_cache else "tiered" if is_tiered else "local",
        policy=policy,
        now_ms=now_ms,
        log_start_offset=start_offset,
        log_end_offset=end_offset,
        bytes_per_second=bytes_per_ms * 1000,
        segment_count=len(rows),
        page=page,
        page_count=page_count,
        segments=tuple(forecasts),
        record=None if position is None else forecasts[position - shown.start],
        local_copy=local_copy,
        obstacle=None if partition.strict_retention is None else partition.strict_retention.get_obstacle(partition),
    )


class _SegmentList:
    """The segments that a log had when this was created. `describe` fills `local` and `remote`."""

    def __init__(self, components: MonitoredComponents, log: PartitionLog) -> None:
        self._components = components
        self._log = log
        self._start_offset, self._end_offset = log.log_start_offset, log.log_end_offset
        self._sources = log.log_segments(self._start_offset)
        self._remote_sources = iter(log.remote or ())  # `describe` decompresses them in time slices
        self._first_ms = self._sources[-1].rolling_timestamp  # of the active segment; negative if unknown
        self.local: list[SegmentRow] = []
        self.remote: list[SegmentRow] = []

    async def describe(self) -> None:
        end_offsets = chain((each.base_offset for each in islice(self._sources, 1, None)), [self._end_offset])
        self.local = [row async for row in sliced(map(_describe_local_segment, self._sources, end_offsets))]
        local_start = self.local[0].base_offset
        self.remote = [
            SegmentRow(
                each.base_offset, each.end_offset, each.size, each.max_timestamp, each.base_offset >= local_start, True
            )
            async for each in sliced(self._remote_sources)
            if each.end_offset > self._start_offset
        ]

    def combine_tiers(self) -> list[SegmentRow]:
        """Return the remote segments and the local ones that follow them, except an empty active segment."""
        remote_end_offset = self.remote[-1].end_offset if self.remote else self._start_offset
        tail = self.local[find_segment(self.local, remote_end_offset) :]
        if tail[-1].end_offset <= max(tail[-1].base_offset, remote_end_offset):
            tail.pop()
        if self._log.config.is_cache:  # the next offload turns these records into remote segments
            interval_ms = self._components.get_static_config("odradek.cluster.offload.interval.ms")
            offload_ms = self._components.clock.now_ms() + min(interval_ms, self._log.config.strict_segment_ms)
            tail = [_cut(row, remote_end_offset)._replace(roll_timestamp_ms=offload_ms) for row in tail]
        return self.remote + tail

    async def read_timestamps(self, first_offset: int, last_offset: int) -> None:
        """Read missing timestamps in an executor: first those of a range of offsets, then those that precede it."""
        local, log, fs = self.local, self._log, self._log.fs
        first, last = find_segment(local, first_offset), find_segment(local, last_offset)
        wanted = chain([len(local) - 1], range(first, last + 1), range(first))
        positions = list(islice((at for at in wanted if local[at].largest_timestamp_ms is None), MAX_INDEX_READS))
        snapshots, active = [self._sources[at].snapshot() for at in positions], self._sources[-1].snapshot()

        def read(first_ms: int) -> tuple[list[int | None], int]:
            largest = [_read_retention_timestamp(fs, snapshot) for snapshot in snapshots]
            return largest, first_ms if first_ms >= 0 else _read_first_timestamp(fs, active)

        if positions or self._first_ms < 0:
            run = partial(read_from_disk, self._components, partial(read, self._first_ms), log.disk)
            with suppress(StorageFailure):  # the disk is stalled
                timestamps, self._first_ms = await unless_stalled(run, log.disk)
                for at, timestamp_ms in zip(positions, timestamps, strict=True):
                    local[at] = local[at]._replace(largest_timestamp_ms=timestamp_ms)
        if self._first_ms < 0:  # use an upper bound
            self._first_ms = local[-1].largest_timestamp_ms or self._components.clock.now_ms()
        roll_ms = self._first_ms + min(
            log.config.max_segment_ms - self._sources[-1].jitter_ms, log.config.strict_segment_ms
        )
        local[-1] = local[-1]._replace(roll_timestamp_ms=roll_ms)

    def estimate_write_rate(self, now_ms: int) -> float:
        """Return the bytes per millisecond over the last few segments."""
        recent = [segment for segment in self.local[-3:] if segment.size_bytes]
        if not recent or (last_ms := recent[-1].largest_timestamp_ms) is None:
            return 0.0
        if len(recent) > 1 and (start_ms := recent[0].largest_timestamp_ms) is not None:
            return estimate_write_rate(sum(segment.size_bytes for segment in recent[1:]), start_ms, last_ms, now_ms)
        return estimate_write_rate(self.local[-1].size_bytes, self._first_ms, last_ms, now_ms)


def _describe_local_segment(segment: LogSegment, end_offset: int) -> SegmentRow:
    is_known = segment.is_largest_timestamp_known and segment.largest_timestamp >= 0 and not segment.damage
    return SegmentRow(segment.base_offset, end_offset, segment.size, segment.largest_timestamp if is_known else None)


def _cut(row: SegmentRow, offset: int) -> SegmentRow:
    """Return the part of a segment from `offset` on, assuming that its records have equal sizes."""
    if offset <= row.base_offset:
        return row
    size_bytes = row.size_bytes * (row.end_offset - offset) // (row.end_offset - row.base_offset)
    return row._replace(base_offset=offset, size_bytes=size_bytes)


def _build_policy(components: MonitoredComponents, config: LogConfig) -> RetentionPolicy:
    get = components.get_static_config
    limits = get_retention_limits(config)
    check_delay_ms, merge_span_ms = get("log.retention.check.interval.ms"), 0
    if config.is_cache:
        from odradek.broker.cluster.catalog.merge import max_merge_span_ms

        check_delay_ms = min(check_delay_ms, get("odradek.cluster.maintenance.interval.ms"))
        check_delay_ms += get("odradek.cluster.offload.interval.ms")
        merge_span_ms = max_merge_span_ms(config)
    elif config.remote_storage_enable:  # one run uploads the rolled segment, and the next deletes it
        check_delay_ms += 2 * get("remote.log.manager.task.interval.ms")
    if config.has_strict_retention:
        check_delay_ms = MAX_SLEEP_MS
        if config.is_compact and limits.retention_ms is not None:
            merge_span_ms = config.strict_segment_ms
    return RetentionPolicy(
        retention_ms=limits.retention_ms,
        retention_bytes=limits.retention_bytes,
        segment_ms=min(config.max_segment_ms, config.strict_segment_ms),
        segment_bytes=config.max_segment_bytes,
        check_delay_ms=check_delay_ms,
        min_compaction_lag_ms=config.min_compaction_lag_ms if config.is_compact else None,
        delete_retention_ms=config.delete_retention_ms,
        merge_span_ms=merge_span_ms,
        is_strict=config.has_strict_retention,
    )


def _read_retention_timestamp(fs: FileSystem, snapshot: SegmentSnapshot) -> int | None:
    """Return what `LogSegment.retention_timestamp` would, or None if the segment was deleted or cannot be read."""
    with suppress(OSError):
        largest_ms = snapshot.largest_timestamp
        if largest_ms is None:
            with open_time_index(fs, snapshot) as time_index:
                largest_ms = -1 if time_index is None else time_index.last_timestamp
        if largest_ms < 0 or snapshot.holes:
            return max(largest_ms, fs.mtime_ms(snapshot.path(LOG_SUFFIX)))
        return largest_ms
    return None


def _read_first_timestamp(fs: FileSystem, snapshot: SegmentSnapshot) -> int:
    with suppress(OSError, CorruptBatch), closing(LogFile(fs, snapshot.path(LOG_SUFFIX), snapshot.log_bytes)) as file:
        return file.header_at(0).max_timestamp if snapshot.log_bytes else -1
    return -1
