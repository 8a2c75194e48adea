"""A log simulation with a remote tier, and its steps (random operations).

The remote tier is a list of catalog entries that survives every crash. The model's `stored` batches are the local ones.
"""

from __future__ import annotations

import random
from collections.abc import Sequence
from dataclasses import replace

from odradek.storage.errors import OffsetInRemoteTier
from odradek.storage.producers.snapshot import read_snapshot
from odradek.storage.remote.metadata import RemoteLog
from odradek.storage.segment.names import LOG_START_CHECKPOINT
from tests.support.sim import log_steps, logs
from tests.support.sim.log_model import replay
from tests.support.sim.log_moves import MovingLogSimulation
from tests.support.sim.log_simulation import CONFIG, CONFIG_CHOICES, Step


class TieredLogSimulation(MovingLogSimulation):
    """A simulation of a tiered log that also moves between log directories."""

    initial_config = replace(CONFIG, remote_storage_enable=True, local_retention_ms=5000, local_retention_bytes=1000)
    config_choices = CONFIG_CHOICES | {
        "cleanup_policy": (frozenset({"delete"}), frozenset()),
        "local_retention_ms": (-2, 0, 5000),
        "local_retention_bytes": (-2, 0, 1000),
        "remote_log_copy_disable": (False, False, True),
    }

    def __init__(
        self, root: str, rng: random.Random, *, direct_block_bytes: int | None, defers_direct_writes: bool
    ) -> None:
        self.remote = RemoteLog()
        super().__init__(root, rng, direct_block_bytes=direct_block_bytes, defers_direct_writes=defers_direct_writes)

    def reopen(self) -> None:
        super().reopen()
        self.log.attach_remote_log(self.remote)

    def maybe_interleave(self, steps: Sequence[Step]) -> None:
        """Interleave the tiered form of retention, and no truncation, which could remove uploaded records."""
        replacements = {log_steps.apply_retention: apply_local_retention, log_steps.truncate: upload}
        super().maybe_interleave([replacements.get(step, step) for step in steps])

    def check_extra_invariants(self) -> None:
        """Check that nothing is lost between the tiers, and that remote batches keep their epochs and producers."""
        super().check_extra_invariants()
        log, model = self.log, self.model
        assert self.remote.covers(log.log_start_offset, log.local_log_start_offset)
        assert self.remote.end_offset <= log.log_end_offset
        if log.log_start_offset < log.local_log_start_offset:
            try:
                logs.read_all(log, log.local_log_start_offset - 1)
            except OffsetInRemoteTier:
                pass
            else:
                raise AssertionError("a read skipped the remote tier")
        entries = {entry.producer_id: entry for entry in log.active_producers()}
        producers = replay(model.appended).producers
        for batch in model.appended:
            if max(model.start, self.epochs_valid_from) <= batch.base < log.local_log_start_offset:
                assert log.epoch_for_offset(batch.base) == batch.header.partition_leader_epoch
                if batch.header.producer_id >= 0:
                    entry, expected = entries[batch.header.producer_id], producers[batch.header.producer_id]
                    assert entry.producer_epoch == expected.epoch
                    assert entry.last_offset == expected.last_offset or expected.last_offset < model.start


def upload(sim: TieredLogSimulation) -> None:
    """Upload the sealed segments below the last stable offset, each of which must have its producer snapshot."""
    if sim.is_writing or sim.is_flushing or sim.config.remote_log_copy_disable:
        return
    if sim.log.remote is None:
        sim.log.attach_remote_log(sim.remote)
    sim.flush()
    previous_end_offset = sim.remote.end_offset
    logs.upload(sim.log)
    for segment in sim.remote:
        if segment.end_offset > previous_end_offset:
            assert read_snapshot(sim.fs, sim.log.path, segment.end_offset) is not None, segment


def apply_local_retention(sim: TieredLogSimulation) -> None:
    sim.finish_deletion()
    while True:
        if sim.config.remote_log_copy_disable:  # a crash may follow any increase of the log start offset
            sim.requested_log_start = sim.model.end
        deletion = sim.log.delete_old_segments(sim.clock.now_ms())
        assert sim.log.log_start_offset == sim.model.start or sim.config.remote_log_copy_disable
        sim.requested_log_start = sim.model.start = sim.log.log_start_offset
        if deletion is None:
            return
        sim.pending_deletion = (deletion, False)
        sim.requested_local_start = sim.segment_base_offsets()[0]
        sim.model.drop_below(sim.requested_local_start)
        sim.maybe_interleave((log_steps.append, log_steps.roll, log_steps.checkpoint))
        if sim.rng.random() < 0.2:
            return
        sim.finish_deletion()


def apply_total_retention(sim: TieredLogSimulation) -> None:
    """Advance the log start offset, checkpoint it and remove the remote segments below it."""
    sim.requested_log_start = sim.model.start = sim.log.remote_retention_start_offset(sim.clock.now_ms())
    sim.log.increment_log_start_offset(sim.model.start)
    sim.manager.write_checkpoints(LOG_START_CHECKPOINT)
    sim.acked_log_start = sim.model.start
    sim.remote.replace([segment for segment in sim.remote if segment.end_offset <= sim.model.start], [])
