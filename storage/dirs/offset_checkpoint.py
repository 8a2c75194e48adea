"""Writes one offset checkpoint file of a log directory, for its current and future logs."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import cached_property, partial

from odradek.storage.dirs.log_dir import LogDir
from odradek.storage.dirs.registry import LogRegistry
from odradek.storage.log.partition_log import PartitionLog
from odradek.storage.segment.names import (
    CLEANER_CHECKPOINT,
    HIGH_WATERMARK_CHECKPOINT,
    LOG_START_CHECKPOINT,
    RECOVERY_POINT_CHECKPOINT,
)
from odradek.storage.types import TopicPartition

LOGS_PER_STEP = 128

_OFFSET_READERS: dict[str, Callable[[PartitionLog], int | None]] = {
    RECOVERY_POINT_CHECKPOINT: lambda log: log.recovery_point_to_checkpoint,
    HIGH_WATERMARK_CHECKPOINT: lambda log: log.high_watermark,
    LOG_START_CHECKPOINT: lambda log: log.log_start_to_checkpoint,
}


class OffsetCheckpoint:
    """A write of one checkpoint file. Call `read_offsets`, then `write` in any thread, and then `complete`.

    A removed log's entry disappears with the next write.

    Args:
        name: The file name, which selects the kind of offset.
    """

    def __init__(self, registry: LogRegistry, log_dir: LogDir, name: str) -> None:
        self._registry = registry
        self._log_dir = log_dir
        self._name = name
        self._logs: list[PartitionLog] = []
        self._offsets: dict[TopicPartition, int] = {}

    def read_offsets(self) -> Iterator[None]:
        """Read the offsets from the logs. Yields after each step, when the caller may yield to the event loop."""
        read_offset = self._read_cleaner_offset if self._name == CLEANER_CHECKPOINT else _OFFSET_READERS[self._name]
        self._offsets = self._log_dir.get_offline_offsets(self._name)  # such a log may be recovered before the write
        self._logs = self._registry.all_logs_in(self._log_dir)
        for start in range(0, len(self._logs), LOGS_PER_STEP):
            for log in self._logs[start : start + LOGS_PER_STEP]:
                if (offset := read_offset(log)) is not None:
                    self._offsets[log.tp] = offset
            yield

    def write(self) -> bool:
        """Replace the file. Blocking; may run in any thread.

        Returns:
            Whether the file has the offsets, in which case the caller must call `complete`.

        Raises:
            StorageFailure: The write failed. The caller must take the directory offline.
        """
        is_written = self._log_dir.write_checkpoint(self._name, self._offsets, self._is_removed)
        if self._name in (RECOVERY_POINT_CHECKPOINT, HIGH_WATERMARK_CHECKPOINT):
            self._log_dir.retain_first_flushes(partial(self._registry.has_log_in, self._log_dir))
        return is_written

    def complete(self) -> None:
        """Notify the logs that their start offsets are durable."""
        if self._name == LOG_START_CHECKPOINT:
            for log in self._logs:
                log.on_log_start_checkpointed(self._offsets.get(log.tp, 0))

    def _read_cleaner_offset(self, log: PartitionLog) -> int | None:
        is_current = self._registry.logs.get(log.tp) is log  # future logs are never cleaned
        return self._registry.cleaner_offsets.get(log.tp) if is_current else None

    @cached_property
    def _logs_by_partition(self) -> dict[TopicPartition, PartitionLog]:
        """Built only if an offset has changed, so that an idle broker does not pay for it."""
        return {log.tp: log for log in self._logs}

    def _is_removed(self, tp: TopicPartition) -> bool:
        """Return whether a log is gone. Its offset must not apply to the next log of that partition."""
        if (log := self._logs_by_partition.get(tp)) is not None:
            return not self._registry.contains(log)
        return tp not in self._log_dir.offline_logs and not self._registry.has_log_in(self._log_dir, tp)
