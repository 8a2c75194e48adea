"""Restart steps for the log simulation: clean shutdown, process kill and machine crash.

A step is one random operation of the simulation. After each restart, the recovered log is checked against the reference
model. The model is then updated to match the log, because unflushed data may have been lost.
"""

from __future__ import annotations

from itertools import pairwise

from odradek.storage.producers.snapshot import read_snapshot
from tests.support.sim.log_model import StoredBatch, replay
from tests.support.sim.log_simulation import LogSimulation


def stop(sim: LogSimulation) -> None:
    sim.is_lagging = False
    sim.advance_high_watermark()
    sim.manager.close()
    sim.reopen()
    assert sim.was_clean
    sim.requested_log_start = sim.acked_log_start = sim.model.start
    _verify_recovery(sim, sim.model.end, expect_exact=True)


def kill(sim: LogSimulation) -> None:
    written = max(sim.log.direct_writes.written_end_offset, sim.log.high_watermark)
    sim.manager.close(clean=False)
    sim.reopen()
    durable = sim.model.durable
    _verify_recovery(sim, written, expect_exact=True)
    sim.model.durable = min(durable, sim.model.end)


def crash(sim: LogSimulation) -> None:
    """Restart from the disk state left by a simulated machine crash."""
    sim.trace.append(f"crash in {sim.current_step}")
    sim.may_lose_producer_state = (
        sim.may_lose_producer_state or sim.cleaned_end_offset > 0 or sim.current_step == "truncate_fully"
    )
    sim.manager.close(clean=False)
    old_fs = sim.fs
    sim.incarnation += 1
    old_fs.write_crash_image(sim.path, sim.rng.randrange(1 << 30))
    sim.fs = sim.new_fs()
    sim.reopen()
    durable = sim.model.end if sim.was_clean else sim.model.durable
    _verify_recovery(sim, durable, expect_exact=sim.current_step not in ("clean", "truncate", "truncate_fully"))
    sim.model.durable = sim.model.end  # everything recovered is on disk


def _verify_recovery(sim: LogSimulation, durable: int, *, expect_exact: bool) -> None:
    """Check the recovered log, then update the model to match it.

    The log must contain only batches that were appended. With `expect_exact`, it must also contain every undeleted
    batch below the offset `durable`.
    """
    model, log = sim.model, sim.log
    recovered = sim.read_segments()
    known = [batch.data for batch in model.stored]
    for batch in recovered:
        if batch.data not in model.history.get(batch.base, ()):
            _adopt_in_flight_append(sim, batch)
            known.append(batch.data)
    if expect_exact:
        start = max(sim.requested_log_start, sim.requested_local_start)
        expected = [batch.data for batch in model.stored if batch.base >= start and batch.last < durable]
        actual = [batch.data for batch in recovered if batch.base >= start and batch.last < durable]
        assert actual == expected
    bases = sim.segment_base_offsets()
    for before, after in pairwise(recovered):
        assert before.last < after.base
        is_rolled_between = any(before.last < base <= after.base for base in bases)
        if expect_exact and before.data in known and after.data in known and not is_rolled_between:
            assert known.index(after.data) == known.index(before.data) + 1, (before.header, after.header)
    assert sim.acked_log_start <= log.log_start_offset <= sim.requested_log_start, (sim.acked_log_start, log)
    assert not log.damaged_ranges(), "a crash must not need a repair"
    aborted = replay(model.appended).aborted_batches
    _adopt_recovered(sim, recovered, durable)
    committed = [txn for txn in replay(model.appended).completed if not txn.is_abort]
    for batch in model.visible():
        if batch.base in aborted and batch.records:
            producer_id = batch.header.producer_id
            assert not any(txn.producer_id == producer_id and txn.first <= batch.base < txn.marker for txn in committed)


def _adopt_in_flight_append(sim: LogSimulation, batch: StoredBatch) -> None:
    """Accept a batch whose append was in flight during the crash."""
    assert sim.in_flight_append is not None and sim.in_flight_append[0] == batch.base, batch.header
    assert [(record.key, record.value) for record in batch.records] == sim.in_flight_append[1]
    sim.model.appended.append(batch)
    sim.model.record_version(batch)


def _adopt_recovered(sim: LogSimulation, recovered: list[StoredBatch], durable: int) -> None:
    model, log = sim.model, sim.log
    present = {batch.base for batch in recovered}
    sim.cleaned_end_offset = min(sim.cleaned_end_offset, log.log_end_offset)
    persistent_end = max(durable, sim.cleaned_end_offset)
    if read_snapshot(sim.fs, log.path, first_offset := sim.segment_base_offsets()[0]):
        persistent_end = max(persistent_end, first_offset)  # deleted batches keep their effect on the producer state
    appended = {batch.base: batch for batch in model.appended if batch.base in present or batch.last < persistent_end}
    for batch in recovered:
        if batch.base not in appended or not set(batch.records) <= set(appended[batch.base].records):
            appended[batch.base] = batch  # reappeared because a truncation was not durable
    model.appended = sorted(appended.values(), key=lambda batch: batch.base)
    model.stored = recovered
    end = log.log_end_offset
    assert end >= (recovered[-1].last + 1 if recovered else log.log_start_offset)
    has_emptied_segment = sim.current_step == "truncate" and end == sim.segment_base_offsets()[-1]
    assert end >= durable or not recovered or recovered[-1].last + 1 == end or has_emptied_segment
    model.end = end
    sim.epochs_valid_from = max(sim.epochs_valid_from, sim.requested_log_start)
    model.start = sim.acked_log_start = sim.requested_log_start = log.log_start_offset
    model.durable = min(durable, model.end)
    model.high_watermark = 0
    sim.in_flight_append = None
    sim.is_lagging = False
    sim.advance_high_watermark()
    sim.epoch += 1  # every broker startup bumps the leader epoch
    log.assign_epoch(sim.epoch)
