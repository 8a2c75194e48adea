"""Steps (random operations) of the log simulation that move the log between log directories.

They follow the broker's order of operations for AlterReplicaLogDirs, without an event loop, and other steps are
interleaved between and within them. The future log has no reference model of its own. It is verified after promotion,
when it replaces the current log.
"""

from __future__ import annotations

import os
import random
from collections.abc import Sequence

from odradek.storage.dirs.log_dir import LogDir
from odradek.storage.dirs.manager import LogManager
from odradek.storage.env.clock import monotonic_ms
from odradek.storage.errors import CorruptRecord
from odradek.storage.log.copier import LogCopier
from odradek.storage.segment.names import LOG_START_CHECKPOINT
from tests.support.sim import log_cleaning, moves
from tests.support.sim.log_simulation import TOPIC_ID, LogSimulation, Step
from tests.support.sim.log_steps import (
    advance_time,
    append,
    append_idempotent,
    append_transactional,
    apply_retention,
    bump_epoch,
    change_config,
    checkpoint,
    delete_records,
    end_random_transaction,
    flush,
    roll,
    truncate,
)
from tests.support.sim.logs import TP, purge_deleted_logs

DIRECTORY_NAMES = ("a", "b", "c")
CONCURRENT_STEPS: Sequence[Step] = (
    append,
    append_idempotent,
    append_transactional,
    end_random_transaction,
    roll,
    apply_retention,
    delete_records,
    bump_epoch,
    change_config,
    flush,
)


class MovingLogSimulation(LogSimulation):
    """A simulation of a log that moves between three log directories."""

    def __init__(
        self, root: str, rng: random.Random, *, direct_block_bytes: int | None, defers_direct_writes: bool
    ) -> None:
        self.assigned_dir_id: bytes | None = None  # the committed directory assignment in the metadata
        self.copy: LogCopier | None = None  # set while a move is in progress
        super().__init__(root, rng, direct_block_bytes=direct_block_bytes, defers_direct_writes=defers_direct_writes)

    @property
    def directories(self) -> list[str]:
        return [os.path.join(self.path, name) for name in DIRECTORY_NAMES]

    @property
    def log_dir(self) -> LogDir:
        log_dir = self.manager.dir_for_partition(TP)
        assert log_dir is not None
        return log_dir

    def _new_manager(self) -> LogManager:
        manager = super()._new_manager()
        manager.reconcile_future_logs(
            lambda tp, topic_id: topic_id in (None, TOPIC_ID), lambda tp: self.assigned_dir_id
        )
        manager.reconcile_deleted_logs({TOPIC_ID: TP.topic})
        return manager

    def _attach_log(self) -> None:
        super()._attach_log()
        self.assigned_dir_id = self.log_dir.directory_id  # the broker reports the log's actual directory
        future = self.manager.future_logs.get(TP)
        self.copy = LogCopier(self.log, future.log) if future is not None else None

    def check_extra_invariants(self) -> None:
        """Check that there is one current log, and a future log only during a move."""
        names = [name for path in self.directories for name in os.listdir(path) if name.startswith(f"{TP}")]
        assert names.count(str(TP)) == 1, names
        assert sum(name.endswith("-future") for name in names) == (self.copy is not None), names


def begin_move(sim: MovingLogSimulation) -> None:
    """Start a move to another directory."""
    if sim.copy is not None:
        return
    target = sim.rng.choice([log_dir for log_dir in sim.manager.dirs if log_dir is not sim.log_dir])
    if target.may_have_checkpoint_entry(TP):
        checkpoint(sim)
    future = moves.begin_move(sim.manager, TP, target.path)
    sim.copy = LogCopier(sim.log, future.log)


def copy(sim: MovingLogSimulation, *, should_flush: bool | None = None) -> None:
    """Copy a random number of bytes to the future log, with other steps interleaved."""
    if sim.copy is None:
        return
    log_copy, future = sim.copy, sim.manager.future_logs[TP]
    if should_flush is None:
        should_flush = sim.rng.random() < 0.2
    step = log_copy.plan(sim.rng.choice((1, 300, 1500, 1 << 20)), should_flush=should_flush)
    future.begin_step()
    sim.maybe_interleave((*CONCURRENT_STEPS, truncate, cancel))
    try:
        while step.run_chunk():
            sim.maybe_interleave((*CONCURRENT_STEPS, truncate))
    except CorruptRecord:
        if step.check is None or step.check.is_valid():
            raise
        log_copy.on_step_failed(step)  # the checked segment was deleted meanwhile, and the broker would retry
        future.end_step()
        return
    future.unlink_deleted_segments()
    sim.maybe_interleave((*CONCURRENT_STEPS, truncate))
    log_copy.on_step_completed(step)
    future.end_step()


def cancel(sim: MovingLogSimulation) -> None:
    """Cancel the move. A running copy step finishes first."""
    if sim.copy is not None:
        sim.copy.close()
        sim.copy = None
        sim.manager.drop_future_log(TP, delay_ms=sim.rng.choice((0, 5000)))


def promote_future_log(sim: MovingLogSimulation) -> None:
    """Replace the current log with the future log, as the broker does."""
    if sim.copy is None or sim.is_writing:
        return
    sim.finish_deletion()
    sim.flush()
    future = sim.manager.future_logs[TP]
    while not sim.copy.is_caught_up:
        step = sim.copy.plan(1 << 20, should_flush=True)
        future.begin_step()
        while step.run_chunk():
            pass
        future.unlink_deleted_segments()
        sim.copy.on_step_completed(step)
        future.end_step()
    sim.log.flush()
    _flush_copy(sim)
    if future.log.log_start_to_checkpoint is not None:
        sim.manager.write_checkpoints(LOG_START_CHECKPOINT)
    sim.assigned_dir_id = future.log_dir.directory_id
    retired = sim.manager.retire_current_log(TP)
    retired.log_dir.sync()
    previous, log = sim.log, sim.manager.promote_future_log(TP, retired)
    log.config = sim.config
    log.advance_high_watermark(previous.high_watermark)
    log.increment_log_start_offset(previous.log_start_offset)
    log.inherit_from(previous)
    log.assign_epoch(sim.epoch)
    sim.log, sim.copy = log, None
    sim._attach_log()
    verify_promoted_log(sim)
    sim.manager.deleted_logs.schedule_directory_fsync(future.log_dir)
    purge(sim)
    checkpoint(sim)


def _flush_copy(sim: MovingLogSimulation) -> None:
    assert sim.copy is not None
    step = sim.copy.plan(1, should_flush=True)
    future = sim.manager.future_logs[TP]
    future.begin_step()
    assert not step.run_chunk()
    sim.copy.on_step_completed(step)
    future.end_step()


def verify_promoted_log(sim: MovingLogSimulation) -> None:
    """Check that the readable batches match the model exactly. Those below the log start may differ."""
    model, batches = sim.model, sim.read_segments()
    start = max(model.start, sim.requested_local_start)  # a copy may have batches that local retention deleted
    visible = [batch.data for batch in batches if batch.last >= start]
    assert visible == [batch.data for batch in model.stored if batch.last >= start]
    assert all(batch.data in model.history[batch.base] for batch in batches)
    model.stored = batches
    model.durable = model.end
    sim.may_lose_producer_state = sim.may_lose_producer_state or sim.cleaned_end_offset > 0


def purge(sim: MovingLogSimulation) -> None:
    """Unlink deleted logs whose delay has passed."""
    purge_deleted_logs(sim.manager, monotonic_ms(sim.clock))


def clean(sim: MovingLogSimulation) -> None:
    """Compact the log unless it is being moved."""
    if sim.copy is None:
        log_cleaning.clean(sim)


def finish(sim: MovingLogSimulation) -> None:
    """Complete a move and check that only the current log's directory remains."""
    if sim.is_writing:
        return
    begin_move(sim)
    promote_future_log(sim)
    sim.clock.wall_ms += 1_000_000
    advance_time(sim)
    purge(sim)
    names = [name for path in sim.directories for name in os.listdir(path) if name.startswith(f"{TP}")]
    assert names == [str(TP)], names
