"""Crashes the storage layer at every mutating file system call of a log directory move.

A restart must find one complete log, either under the partition's name or as a future log in the assigned directory,
and never two current or two future logs. The move must then be able to complete. Metadata assignments are modeled as
immediately committed.
"""

from __future__ import annotations

import errno
import os
import shutil
from collections.abc import Callable
from functools import partial
from itertools import pairwise
from pathlib import Path

import pytest

from odradek.config.views import LogConfig
from odradek.storage.dirs.manager import LogManager
from odradek.storage.env.fs import FileSystem
from odradek.storage.env.posix import PosixFileSystem
from odradek.storage.errors import StorageFailure
from odradek.storage.log.partition_log import PartitionLog
from odradek.storage.segment.names import (
    CLEANER_CHECKPOINT,
    HIGH_WATERMARK_CHECKPOINT,
    LOG_START_CHECKPOINT,
    RECOVERY_POINT_CHECKPOINT,
)
from odradek.storage.types import TopicPartition
from tests.support.harnesses.clocks import ManualClock
from tests.support.runner.sweeps import sampled
from tests.support.sim.crash_fs import CrashFS, SimulatedCrash
from tests.support.sim.logs import append, batch, batch_headers, purge_deleted_logs
from tests.support.sim.moves import begin_move, catch_up
from tests.support.sim.rng import SeededRng

pytestmark = pytest.mark.usefixtures("no_fsync")

SEEDS = range(4)
TP = TopicPartition("t", 0)
TOPIC_ID = bytes(range(16))
CONFIG = LogConfig(segment_bytes=3 * len(batch()), segment_index_bytes=120, file_delete_delay_ms=0)
DIR_NAMES = ("a", "b", "c")
CURRENT, FUTURE = "t-0", "-future"


class FailingPromotion(CrashFS):
    """Fails the rename that promotes a future log."""

    def rename(self, source: str, target: str) -> None:
        if source.endswith(FUTURE) and os.path.basename(target) == CURRENT:
            raise OSError(errno.EIO, "injected I/O error", source)
        super().rename(source, target)


class Broker:
    """A broker's storage layer, with the directory assignment and flushed offset that survive a crash."""

    def __init__(self, root: Path, assigned_dir: str, *, flushed: int, fs: FileSystem) -> None:
        self.root = root
        self.assigned_dir = assigned_dir  # according to the metadata
        self.flushed = flushed  # all records below this offset must survive a crash
        self.fs = fs
        self.manager = LogManager(fs, ManualClock(), SeededRng(1), [str(root / dir_name) for dir_name in DIR_NAMES])
        self.manager.open_dirs(1)

    def load(self) -> None:
        """Load the logs and update the assignment to the log's actual directory."""
        self.manager.load_all(lambda tp: CONFIG)
        is_assigned = lambda tp, topic_id: topic_id in (None, TOPIC_ID)  # noqa: E731
        self.manager.resolve_topic_id_conflicts(is_assigned)
        self.manager.reconcile_future_logs(is_assigned, lambda tp: self._directory_id(self.assigned_dir))
        self.manager.reconcile_deleted_logs({TOPIC_ID: TP.topic})
        self.assigned_dir = self.current_dir

    def _directory_id(self, dir_name: str) -> bytes:
        return self.manager.dirs[DIR_NAMES.index(dir_name)].directory_id

    @property
    def current_dir(self) -> str:
        log_dir = self.manager.dir_for_partition(TP)
        assert log_dir is not None, "there is no log"
        return os.path.basename(log_dir.path)

    @property
    def log(self) -> PartitionLog:
        return self.manager.logs[TP]

    def append_and_flush(self, count: int) -> None:
        for _ in range(count):
            append(self.log)
        self.log.flush()
        self.flushed = self.log.log_end_offset

    def move(self, dir_name: str) -> None:
        """Begin or resume a move, then replace the current log with the future log."""
        self.copy_to_future_log(dir_name)
        self.assigned_dir = dir_name
        retired = self.manager.retire_current_log(TP)
        retired.log_dir.sync()
        try:
            self.manager.promote_future_log(TP, retired)
        except StorageFailure:
            self.manager.restore_retired_log(TP, retired)
            retired.log_dir.sync()
            self.assigned_dir = self.current_dir
            return
        self.fs.sync_dir(str(self.root / dir_name))
        self.checkpoint()

    def copy_to_future_log(self, dir_name: str) -> None:
        future = self.manager.future_logs.get(TP)
        if future is not None and future.log_dir.path != str(self.root / dir_name):
            self.manager.drop_future_log(TP)
            future = None
        if future is None:
            future = begin_move(self.manager, TP, str(self.root / dir_name))
        catch_up(self.manager, future)

    def checkpoint(self) -> None:
        for write in (
            partial(self.manager.write_checkpoints, RECOVERY_POINT_CHECKPOINT),
            partial(self.manager.write_checkpoints, LOG_START_CHECKPOINT),
            partial(self.manager.write_checkpoints, HIGH_WATERMARK_CHECKPOINT),
            partial(self.manager.write_checkpoints, CLEANER_CHECKPOINT),
        ):
            write()

    def purge(self) -> None:
        purge_deleted_logs(self.manager, 1 << 60)


def move_and_move_back(broker: Broker) -> None:
    broker.append_and_flush(2)
    broker.move("b")
    broker.append_and_flush(2)
    broker.purge()
    broker.move("a")
    broker.purge()
    broker.append_and_flush(1)


def redirect(broker: Broker) -> None:
    broker.append_and_flush(2)
    broker.copy_to_future_log("b")
    broker.append_and_flush(2)
    broker.move("c")
    broker.append_and_flush(1)
    broker.purge()


def cancel_and_restart(broker: Broker) -> None:
    broker.copy_to_future_log("b")
    broker.manager.drop_future_log(TP)
    broker.append_and_flush(2)
    broker.copy_to_future_log("b")
    broker.manager.drop_future_log(TP)
    broker.purge()
    broker.move("b")


def delete(broker: Broker) -> None:
    broker.copy_to_future_log("b")
    broker.flushed = 0
    broker.manager.delete(TP)
    broker.purge()


SCRIPTS = [move_and_move_back, redirect, cancel_and_restart]


def prepare(path: Path) -> None:
    """Create a four-batch log in directory a and shut down cleanly."""
    broker = Broker(path, "a", flushed=0, fs=PosixFileSystem())
    broker.manager.load_all(lambda tp: CONFIG)
    broker.manager.create(TP, TOPIC_ID, CONFIG)
    broker.append_and_flush(4)
    broker.manager.close()


def read_offsets(log: PartitionLog) -> list[int]:
    offsets: list[int] = []
    while (offset := offsets[-1] + 1 if offsets else log.log_start_offset) < log.log_end_offset:
        found = log.read(offset, max_bytes=1 << 20, max_offset=log.log_end_offset, min_one_batch=True)
        assert found.region is not None, offset
        offsets += [header.base_offset for header in batch_headers(found.region.read())]
        found.region.release()
    return offsets


def check_gaps(log: PartitionLog, offsets: list[int], flushed: int) -> None:
    """Verify that offset gaps occur only at the end of unflushed segments."""
    after_gap = [after for before, after in pairwise([-1, *offsets]) if after != before + 1]
    assert set(after_gap) <= {int(path.stem) for path in Path(log.path).glob("*.log")}, offsets
    assert all(hole > flushed for hole in after_gap), (offsets, flushed)
    assert offsets[:flushed] == list(range(flushed)), (offsets, flushed)


def partition_dir_names(root: Path) -> list[str]:
    return [name for dir_name in DIR_NAMES for name in os.listdir(root / dir_name) if name.startswith("t-0")]


def check_restart(root: Path, crashed: Broker) -> None:
    """Verify that a restart finds one complete log, can complete a move, and can restart again."""
    names = partition_dir_names(root)
    assert names.count(CURRENT) <= 1, names
    assert sum(name.endswith(FUTURE) for name in names) <= 1, names
    broker = Broker(root, crashed.assigned_dir, flushed=crashed.flushed, fs=PosixFileSystem())
    try:
        broker.load()
        end = broker.log.log_end_offset
        assert end >= crashed.flushed, (end, crashed.flushed)
        retained = read_offsets(broker.log)
        check_gaps(broker.log, retained, crashed.flushed)
        broker.append_and_flush(1)
        broker.move("b" if broker.current_dir != "b" else "c")
        broker.purge()
        assert read_offsets(broker.log) == [*retained, end]
    finally:
        broker.manager.close(clean=False)
    assert partition_dir_names(root) == [CURRENT]
    reopened = Broker(root, broker.assigned_dir, flushed=end + 1, fs=PosixFileSystem())
    try:
        reopened.load()
        assert (reopened.current_dir, reopened.log.log_end_offset) == (broker.assigned_dir, end + 1)
    finally:
        reopened.manager.close(clean=False)


def crash_at_each_call(
    tmp_path: Path,
    script: Callable[[Broker], None],
    seed: int,
    *,
    check: Callable[[Path, Broker], None] = check_restart,
    disk: type[CrashFS] = CrashFS,
) -> None:
    """Run a script to count its calls, then crash it at each call and check the restart."""
    prepare(tmp_path / "prepared")

    def begin() -> Broker:
        root = tmp_path / "disk"
        shutil.rmtree(root, ignore_errors=True)
        shutil.copytree(tmp_path / "prepared", root)
        return Broker(root, "a", flushed=4, fs=disk(str(root)))

    def run(broker: Broker) -> None:
        broker.load()
        script(broker)

    baseline = begin()
    first = baseline.fs.calls
    run(baseline)
    baseline.manager.close(clean=False)
    assert baseline.fs.calls - first > 20
    for crash_at in sampled(range(first, baseline.fs.calls), one_in=7):
        broker = begin()
        broker.fs.crash_at = crash_at
        with pytest.raises(SimulatedCrash):
            run(broker)
        broker.manager.close(clean=False)
        for choice in SEEDS:
            after = tmp_path / "after"
            broker.fs.write_crash_image(str(after), seed + choice)
            try:
                check(after, broker)
            except BaseException as error:
                raise AssertionError(f"SEED={seed} crash_at={crash_at} of {baseline.fs.calls}, {choice=}") from error


@pytest.mark.sampled(one_in=3)
@pytest.mark.parametrize("script", SCRIPTS)
def test_crash_during_move_leaves_one_complete_log(tmp_path, seed, script):
    crash_at_each_call(tmp_path, script, seed)


def test_crash_during_failed_promotion_leaves_one_complete_log(tmp_path, seed):
    """The destination is back online, unchanged, after the restart."""

    def failing_move(broker: Broker) -> None:
        broker.append_and_flush(1)
        broker.move("b")
        broker.append_and_flush(2)

    crash_at_each_call(tmp_path, failing_move, seed, disk=FailingPromotion)


def test_crash_during_deletion_leaves_no_served_log(tmp_path, seed):
    def check(root: Path, crashed: Broker) -> None:
        broker = Broker(root, "a", flushed=0, fs=PosixFileSystem())
        try:
            broker.manager.load_all(lambda tp: CONFIG)
            for tp in list(broker.manager.logs):
                broker.manager.mark_stray(tp)
            broker.manager.reconcile_future_logs(lambda tp, topic_id: False, lambda tp: None)
            broker.manager.reconcile_deleted_logs({})
            assert (broker.manager.logs, broker.manager.future_logs) == ({}, {})
            broker.purge()
        finally:
            broker.manager.close(clean=False)
        assert all(name.endswith("-stray") for name in partition_dir_names(root))

    crash_at_each_call(tmp_path, delete, seed, check=check)
