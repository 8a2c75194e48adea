"""Synchronous helpers for the storage side of a log directory move."""

from __future__ import annotations

from odradek.storage.dirs.manager import LogManager
from odradek.storage.dirs.registry import FutureLog
from odradek.storage.log.copier import CopyStep, LogCopier
from odradek.storage.log.partition_log import PartitionLog
from odradek.storage.types import TopicPartition


def begin_move(manager: LogManager, tp: TopicPartition, path: str) -> FutureLog:
    """Create a future log in another directory."""
    log_dir = manager.dir_for_path(path)
    assert log_dir is not None, path
    creation = manager.plan_future_log(tp, log_dir, manager.logs[tp].config)
    return manager.finish_future_log(creation, creation.run())


def catch_up(manager: LogManager, future: FutureLog, *, max_bytes: int = 1 << 20) -> None:
    """Copy the remaining records to the future log and flush it."""
    copy = copy_all(manager.logs[future.tp], future, max_bytes=max_bytes)
    _run_step(copy, future, copy.plan(max_bytes, should_flush=True))
    copy.close()


def copy_all(current: PartitionLog, future: FutureLog, *, max_bytes: int = 1 << 20) -> LogCopier:
    """Copy the remaining records to the future log."""
    copy = LogCopier(current, future.log)
    while not copy.is_caught_up:
        _run_step(copy, future, copy.plan(max_bytes))
    return copy


def _run_step(copy: LogCopier, future: FutureLog, step: CopyStep) -> None:
    future.begin_step()
    while step.run_chunk():
        pass
    future.end_step()
    copy.on_step_completed(step)


def swap(manager: LogManager, tp: TopicPartition) -> None:
    """Replace the current log with the future log."""
    retired = manager.retire_current_log(tp)
    retired.log_dir.sync()
    manager.promote_future_log(tp, retired)
