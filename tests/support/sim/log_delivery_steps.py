"""Simulation steps for scheduled delivery: consuming, clock jumps and config changes.

A step is one random operation of the log simulation. With scheduled delivery, a record becomes due when the clock
passes its timestamp, and is then released, that is, made visible to consumers.
"""

from __future__ import annotations

from dataclasses import replace

from tests.support.sim import log_steps
from tests.support.sim.log_delivery import NEVER, UNCERTAINTIES_MS, ScheduledLogSimulation

CLOCK_JUMPS_MS = (-3_600_000, -30_000, -3000, -200, 200, 3000, 30_000, 3_600_000)


def consume(sim: ScheduledLogSimulation) -> None:
    """Fetch a few times for each consumer."""
    for reader in sim.model.readers:
        watermark = sim.release(exhaustive=sim.rng.random() < 0.7)
        for _ in range(sim.rng.randint(1, 4)):
            if not sim.consume(reader, watermark, sim.rng.choice((1, 300, 2000))):
                break


def release_due(sim: ScheduledLogSimulation) -> None:
    """Release due records as the scheduler does."""
    sim.release(exhaustive=sim.rng.random() < 0.5)


def advance_time(sim: ScheduledLogSimulation) -> None:
    sim.update_releasable()
    log_steps.advance_time(sim)


def advance_to_next_due(sim: ScheduledLogSimulation) -> None:
    """Advance time to within 1 ms of the first pending batch's due time."""
    sim.update_releasable()
    due = [batch.header.max_timestamp for batch in sim.model.stored if batch.base >= sim.model.releasable]
    if due and sim.due_limit_ms < due[0] < NEVER:
        sim.clock.wall_ms += due[0] - sim.due_limit_ms + sim.rng.choice((-1, 0, 1))


def jump_clock(sim: ScheduledLogSimulation) -> None:
    """Shift the wall clock forwards or backwards."""
    sim.update_releasable()
    sim.clock.wall_offset_ms += sim.rng.choice(CLOCK_JUMPS_MS)


def change_uncertainty(sim: ScheduledLogSimulation) -> None:
    sim.update_releasable()
    apply_config(sim, delivery_clock_uncertainty_ms=sim.rng.choice(UNCERTAINTIES_MS))


def change_mode(sim: ScheduledLogSimulation) -> None:
    """Switch delivery.mode. Immediate mode makes all records visible."""
    sim.update_releasable()
    if sim.is_scheduled:
        if sim.rng.random() < 0.25:
            apply_config(sim, delivery_mode="immediate")
        return
    apply_config(sim, delivery_mode="scheduled")
    sim.release(exhaustive=sim.rng.random() < 0.5)


def apply_config(sim: ScheduledLogSimulation, **overrides: object) -> None:
    sim.config = sim.log.config = replace(sim.config, **overrides)
    sim.trace[-1] += f" {overrides}"
