"""Helpers that compact a log synchronously, without the broker's separate cleaner process."""

from __future__ import annotations

import pickle
from collections.abc import Callable

from odradek.config.views import CleanerConfig
from odradek.protocol.records.batch import BatchHeader, iter_batches
from odradek.protocol.records.record import Record, iter_records
from odradek.storage.compaction.rewrite import clean_segments
from odradek.storage.compaction.task import CleaningProgress, CleaningResult, CleaningTask
from odradek.storage.log.partition_log import PartitionLog

SMALL_CLEANER_CONFIG = CleanerConfig(dedupe_buffer_size=1 << 20, io_buffer_size=1 << 14)


def plan_cleaning(
    log: PartitionLog, now_ms: int, checkpoint: int | None = None, cleaner: CleanerConfig = SMALL_CLEANER_CONFIG
) -> CleaningTask | None:
    return log.compaction.create_task(
        log.compaction.compute_dirty_range(checkpoint, now_ms), now_ms=now_ms, cleaner_config=cleaner
    )


def run_cleaning(
    task: CleaningTask, fs, clock, report: Callable[[CleaningProgress], None] = lambda progress: None
) -> CleaningResult:
    """Run a cleaning task, round-tripping the task and result through pickle."""
    task = pickle.loads(pickle.dumps(task))
    return pickle.loads(pickle.dumps(clean_segments(task, fs, clock, report=report)))


def clean(
    log: PartitionLog, fs, clock, checkpoint: int | None = None, cleaner: CleanerConfig = SMALL_CLEANER_CONFIG
) -> CleaningResult | None:
    """Compact the log once and swap in the cleaned segments. Return None if there is nothing to clean."""
    task = plan_cleaning(log, clock.now_ms(), checkpoint, cleaner)
    if task is None:
        return None
    result = run_cleaning(task, fs, clock)
    assert log.compaction.install(result)
    return result


def stored_batches(data: bytes) -> list[tuple[BatchHeader, list[Record]]]:
    return [(header, list(iter_records(data, position, header))) for position, header in iter_batches(data)]


def stored_records(data: bytes) -> list[Record]:
    """Return the data records of stored batches, skipping control batches."""
    return [record for header, records in stored_batches(data) if not header.is_control for record in records]
