"""Basic steps of the randomized log simulation.

A step applies one operation to both the real log and its reference model.
"""

from __future__ import annotations

from dataclasses import replace

from odradek.protocol.records.builder import build_batch
from odradek.protocol.records.control import build_marker
from odradek.storage.env.clock import monotonic_ms
from odradek.storage.errors import InvalidProducerEpoch, OutOfOrderSequence, RecordTooLarge, StorageError
from odradek.storage.segment.names import (
    CLEANER_CHECKPOINT,
    HIGH_WATERMARK_CHECKPOINT,
    LOG_START_CHECKPOINT,
    RECOVERY_POINT_CHECKPOINT,
)
from odradek.storage.types import AppendOrigin
from tests.support.sim.log_model import replay, stored_batches
from tests.support.sim.log_simulation import LogSimulation

IDEMPOTENT_PRODUCER_IDS, TRANSACTIONAL_PRODUCER_IDS = (1, 2), (11, 12, 13)


def append(sim: LogSimulation) -> None:
    sim.append(sim.random_rows(), codec=sim.rng.choice((0, 0, 1, 2, 3, 4)))


def append_idempotent(sim: LogSimulation) -> None:
    producer_id = sim.rng.choice(IDEMPOTENT_PRODUCER_IDS)
    sim.append(sim.random_rows(), **sim.next_producer_fields(producer_id, bump=sim.rng.random() < 0.1))


def append_transactional(sim: LogSimulation) -> None:
    producer_id = sim.rng.choice(TRANSACTIONAL_PRODUCER_IDS)
    codec = sim.rng.choice((0, 0, 2))
    sim.append(sim.random_rows(), codec=codec, is_transactional=True, **sim.next_producer_fields(producer_id))


def end_random_transaction(sim: LogSimulation) -> None:
    """Write a marker, sometimes for an empty transaction and sometimes with a bumped epoch (KIP-890)."""
    end_transaction(sim, sim.rng.choice(TRANSACTIONAL_PRODUCER_IDS), is_abort=sim.rng.random() < 0.5)


def end_transaction(sim: LogSimulation, producer_id: int, *, is_abort: bool) -> None:
    # the log may still track a producer whose batches were deleted
    epoch = sim.next_producer_fields(producer_id)["producer_epoch"]
    marker = build_marker(
        is_abort=is_abort,
        producer_id=producer_id,
        producer_epoch=epoch + (sim.rng.random() < 0.2),
        coordinator_epoch=0,
        timestamp=sim.clock.now_ms(),
    )
    sim.append_bytes(marker, origin=AppendOrigin.COORDINATOR)


def _mark_compacted(sim: LogSimulation) -> None:
    """Give the log a cleaner checkpoint before a step that leaves an offset gap.

    Recovery may report any other gap as lost batches. A broker truncates only future logs inside a batch, and loads
    those as if they had a cleaner checkpoint.
    """
    if sim.manager.cleaner_checkpoint(sim.log.tp) is None:
        sim.manager.set_cleaner_checkpoint(sim.log.tp, 0)
    sim.manager.write_checkpoints(CLEANER_CHECKPOINT)


def replicate(sim: LogSimulation) -> None:
    """Append replicated batches with offset gaps, as from a log that was compacted."""
    _mark_compacted(sim)
    batches, offset = [], sim.model.end
    for _ in range(sim.rng.randint(1, 3)):
        offset += sim.rng.choice((0, 0, 3))
        rows = sim.random_rows()
        batches.append(bytes(build_batch(rows, base_offset=offset, leader_epoch=sim.epoch)))
        offset += len(rows)
    data = b"".join(batches)
    for batch in stored_batches(data):
        sim.model.record_version(batch)
    sim.log.append(data, leader_epoch=sim.epoch, origin=AppendOrigin.REPLICATION)
    sim.model.add(stored_batches(data))
    sim._after_append()


def append_duplicate(sim: LogSimulation) -> None:
    for batch in reversed(sim.model.stored):
        header = batch.header
        producer = replay(sim.model.appended).producers.get(header.producer_id)
        if producer is None or header.is_control or batch.last != producer.last_offset or not batch.records:
            continue
        rows = [(b"k", b"again", (), sim.clock.now_ms())] * header.record_count
        entries = [item.last_offset for item in sim.log.active_producers() if item.producer_id == header.producer_id]
        if header.record_count != header.last_offset_delta + 1 or entries != [batch.last]:
            continue
        result = sim.log.append(
            build_batch(
                rows,
                producer_id=header.producer_id,
                producer_epoch=header.producer_epoch,
                base_sequence=header.base_sequence,
                is_transactional=header.is_transactional,
            ),
            leader_epoch=sim.epoch,
        )
        # An expired producer restarts at sequence 0, so an older batch may have the same sequence numbers.
        matching_batches = [
            (item.base, item.last)
            for item in sim.model.appended
            if item.header.producer_id == header.producer_id and item.header.base_sequence == header.base_sequence
        ]
        assert result.is_duplicate and (result.base_offset, result.last_offset) in matching_batches
        return


def append_invalid(sim: LogSimulation) -> None:
    rows = sim.random_rows()
    batch: bytearray
    expected: type[StorageError]
    producers = [pid for pid in IDEMPOTENT_PRODUCER_IDS if sim.has_producer(pid)]
    if sim.rng.random() < 0.5 or not producers:
        batch = build_batch([(b"k", bytes(sim.config.max_message_bytes), (), sim.clock.now_ms())])
        expected = RecordTooLarge
    else:
        fields = sim.next_producer_fields(sim.rng.choice(producers))
        if sim.rng.random() < 0.5 and fields["producer_epoch"] > 0:
            batch = build_batch(rows, **{**fields, "producer_epoch": fields["producer_epoch"] - 1})
            expected = InvalidProducerEpoch
        else:
            batch = build_batch(rows, **{**fields, "base_sequence": fields["base_sequence"] + 100})
            expected = OutOfOrderSequence
    try:
        sim.log.append(batch, leader_epoch=sim.epoch)
    except expected:
        return
    raise AssertionError(f"the append did not raise {expected.__name__}")


def roll(sim: LogSimulation) -> None:
    sim.log.roll()


def advance_time(sim: LogSimulation) -> None:
    sim.clock.wall_ms += sim.rng.choice((1, 500, 3000, 15_000))
    for _, unlink in sim.manager.take_due_deletions(monotonic_ms(sim.clock)):
        unlink()
    if sim.log.durability.ms_until_flush(sim.clock.now_ms()) == 0:
        sim.flush()


def flush(sim: LogSimulation) -> None:
    sim.flush()


def flush_in_background(sim: LogSimulation) -> None:
    """Flush as the broker does in an executor, with other steps running before and after the fsync."""
    while (write := sim.log.direct_writes.plan()) is not None:
        write.run()
        sim.log.direct_writes.on_write_completed(write)
    plan = sim.log.durability.plan_flush(
        sim.rng.choice((None, sim.log.durability.sealed_end_offset)), may_skip_indexes=sim.log.log_end_offset % 3 != 0
    )
    if plan is None:
        return
    sim.is_flushing = True
    sim.maybe_interleave((append, append_idempotent, roll))
    plan.run()
    sim.maybe_interleave((append, append_transactional, roll))
    sim.log.durability.on_flush_completed(plan)
    sim.is_flushing = False
    sim.model.durable = max(sim.model.durable, plan.target_offset)
    assert sim.log.recovery_point >= plan.target_offset


def write(sim: LogSimulation) -> None:
    """Perform any deferred direct I/O write and any due writeback, with other steps interleaved."""
    write = sim.log.direct_writes.plan()
    if write is not None:
        sim.is_writing = True
        sim.maybe_interleave((append, roll, change_config))
        write.run()
        sim.log.direct_writes.on_write_completed(write)
        sim.is_writing = False
    if sim.is_writeback_due:
        sim.is_writeback_due = False
        plan = sim.log.durability.plan_writeback()
        if plan is not None:
            sim.maybe_interleave((append, roll))
            plan.run()
            sim.log.durability.on_writeback_completed(plan)
    sim.advance_high_watermark()


def toggle_watermark_lag(sim: LogSimulation) -> None:
    sim.is_lagging = not sim.is_lagging
    sim.advance_high_watermark()


def bump_epoch(sim: LogSimulation) -> None:
    sim.epoch += 1
    sim.log.assign_epoch(sim.epoch)


def change_config(sim: LogSimulation) -> None:
    choices = sim.config_choices
    name = sim.rng.choice([*choices])
    value = sim.rng.choice(choices[name])
    if (name, value) in (("flush_messages", 1), ("flush_on_append", True)):
        sim.flush()  # from now on, recovery regards everything below the high watermark as flushed
    sim.config = replace(sim.config, **{name: value})
    sim.trace[-1] += f" {name}={getattr(sim.config, name)}"
    sim.log.config = sim.config


def apply_retention(sim: LogSimulation) -> None:
    sim.finish_deletion()
    model = sim.model
    while True:
        sim.before_retention()
        ends = [*sim.segment_base_offsets()[1:], model.end + 1]
        segments = [
            model.segment(segment.base_offset, end, segment.size, segment.retention_timestamp)
            for segment, end in zip(sim.log._state.segments, ends, strict=True)
        ]
        first_retained = model.first_retained_offset(segments, sim.config, sim.clock.now_ms())
        sim.requested_log_start = max(sim.requested_log_start, first_retained)
        deletion = sim.log.delete_old_segments(sim.clock.now_ms())
        if deletion is None:
            assert first_retained == segments[0].base, (first_retained, segments)
            return
        model.start = max(model.start, sim.log.log_start_offset)
        assert sim.segment_base_offsets()[0] <= first_retained and deletion.segment_count <= len(segments)
        sim.pending_deletion = (deletion, sim.segment_base_offsets()[0] < first_retained)
        model.drop_below(sim.segment_base_offsets()[0])
        sim.maybe_interleave((append, roll, checkpoint))
        if sim.rng.random() < 0.8:
            sim.finish_deletion()
        else:
            return


def delete_records(sim: LogSimulation) -> None:
    model = sim.model
    offset = sim.rng.randint(model.start, max(sim.deletable_end(), model.start))
    sim.requested_log_start = max(sim.requested_log_start, offset)
    sim.log.increment_log_start_offset(offset)
    model.start = max(model.start, offset)
    sim.manager.write_checkpoints(LOG_START_CHECKPOINT)
    sim.acked_log_start = model.start


def checkpoint(sim: LogSimulation) -> None:
    sim.manager.write_checkpoints(RECOVERY_POINT_CHECKPOINT, LOG_START_CHECKPOINT)
    sim.manager.write_checkpoints(HIGH_WATERMARK_CHECKPOINT, CLEANER_CHECKPOINT)


def truncate(sim: LogSimulation) -> None:
    sim.finish_deletion()
    model = sim.model
    offset = sim.rng.choice((model.high_watermark, sim.rng.randint(model.start, model.end)))
    if any(batch.base < offset <= batch.last for batch in model.stored):
        _mark_compacted(sim)
    model.durable = min(model.durable, offset)
    sim.may_lose_producer_state = sim.may_lose_producer_state or sim.cleaned_end_offset > 0
    sim.requested_log_start = sim.acked_log_start = model.start
    if offset < sim.segment_base_offsets()[0]:
        sim.acked_log_start = sim.epochs_valid_from = 0
        model.truncate_fully_and_start_at(offset)
    sim.log.truncate_to(offset)
    model.truncate(offset)
    sim.manager.write_checkpoints(RECOVERY_POINT_CHECKPOINT)
    sim.flush()
    sim.acked_log_start = model.start
    bump_epoch(sim)  # a follower truncates only when a new epoch begins


def truncate_fully(sim: LogSimulation) -> None:
    sim.finish_deletion()
    offset = sim.model.end + sim.rng.choice((0, 7))
    # a crash that leaves no files restarts the log at 0
    sim.requested_log_start, sim.acked_log_start, sim.epochs_valid_from = offset, 0, 0
    sim.model.durable = 0
    sim.log.truncate_fully_and_start_at(offset)
    sim.model.truncate_fully_and_start_at(offset)
    sim.cleaned_end_offset = 0
    checkpoint(sim)
    sim.flush()
    sim.acked_log_start = offset
