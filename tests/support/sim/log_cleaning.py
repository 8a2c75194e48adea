"""Log compaction as a step (one random operation) of the model-based log simulation.

Other steps run between the phases of the compaction, as they could in the broker.
"""

from __future__ import annotations

from collections.abc import Iterator

from odradek.storage.compaction.task import CleaningResult
from odradek.storage.log.swap import SegmentSwap
from odradek.storage.segment.names import CLEANED_SUFFIX, CLEANER_CHECKPOINT
from tests.support.sim.compaction import SMALL_CLEANER_CONFIG, plan_cleaning, run_cleaning
from tests.support.sim.log_model import StoredBatch, replay, stored_batches
from tests.support.sim.log_simulation import LogSimulation
from tests.support.sim.log_steps import (
    append,
    append_idempotent,
    append_transactional,
    apply_retention,
    change_config,
    delete_records,
    flush,
    roll,
    truncate,
)
from tests.support.sim.logs import TP


def clean(sim: LogSimulation) -> None:
    if "compact" not in sim.config.cleanup_policy:
        return
    sim.finish_deletion()
    checkpoint = sim.manager.cleaner_checkpoint(TP)
    task = plan_cleaning(
        sim.log, sim.clock.now_ms(), checkpoint, SMALL_CLEANER_CONFIG._replace(dedupe_buffer_size=24 * 40)
    )
    if task is None:
        return
    result = run_cleaning(task, sim.fs, sim.clock)
    if sim.rng.random() < 0.5:
        sim.maybe_interleave((append, roll, apply_retention, truncate, delete_records, change_config, flush))
        sim.finish_deletion()
    if _install(sim, result):
        sim.manager.set_cleaner_checkpoint(TP, result.end_offset)
        sim.manager.write_checkpoints(CLEANER_CHECKPOINT)


def _install(sim: LogSimulation, result: CleaningResult) -> bool:
    sim.cleaned_end_offset = max(sim.cleaned_end_offset, result.end_offset)
    for group in result.groups:
        swap = sim.log.compaction.plan_swap(group, result.truncation_count)
        if swap is None or not _run_swap(sim, swap):
            sim.log.compaction.remove_cleaned()
            return False
    return True


def _run_swap(sim: LogSimulation, swap: SegmentSwap) -> bool:
    """Swap in one group of cleaned segments, with interleaved appends."""
    steps = (append, append_transactional, append_idempotent)
    for batch in _cleaned_batches(sim, swap):
        sim.model.record_version(batch)
    swap.stage()
    sim.maybe_interleave(steps)
    if not swap.switch():
        swap.abort()
        return False
    sim.maybe_interleave(steps)
    swap.mark_sources_deleted()
    sim.maybe_interleave(steps)
    swap.commit()
    swap.sync()
    _verify_and_adopt_cleaned(sim, sim.read_segments())
    return True


def _cleaned_batches(sim: LogSimulation, swap: SegmentSwap) -> Iterator[StoredBatch]:
    for segment in swap._group.segments:
        path = swap._path(segment.base_offset, ".log", CLEANED_SUFFIX)
        yield from stored_batches(sim.fs.read_file(path))


def _verify_and_adopt_cleaned(sim: LogSimulation, stored: list[StoredBatch]) -> None:
    """Verify the compacted batches against the model, then update the model."""
    model = sim.model
    aborted = replay(model.appended).aborted_batches
    before = model.latest_values(aborted)
    old = {batch.base: batch for batch in model.stored}
    for batch in stored:
        assert batch.base in old and old[batch.base].last == batch.last, batch.header
        records = {record.offset: record for record in old[batch.base].records}
        assert all(records[record.offset] == record for record in batch.records), batch.header
    model.stored = stored
    assert model.latest_values(aborted) == before
