"""The mirror workloads find bugs that are planted in copying and in promotion.

Each bug is planted in the simulation's own process. Any of several seeds may find it, so timing does not matter.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any

import pytest

from odradek.broker.coordinator.group.records import OffsetKey, offset_tombstone
from odradek.broker.mirror import groups, log, manager
from odradek.broker.mirror.coordinator import MirrorCoordinator
from odradek.broker.mirror.model import MirrorState
from odradek.broker.mirror.partition import MirrorPartition, Phase
from odradek.protocol.messages.alter_mirror import MirrorOperation
from odradek.storage.log import transactions
from tests.simulation.mirroring.source import ACTIVE_GROUP, PLAIN
from tests.simulation.runner import REAL_TIMEOUT_S, Runner
from tests.simulation.scenario import Options, Scenario
from tests.simulation.simulation import Simulation
from tests.support.formats import batches
from tests.support.runner.sweeps import sized

pytestmark = [pytest.mark.external, pytest.mark.pure, pytest.mark.timeout(REAL_TIMEOUT_S + 120)]

SEEDS = range(1, 25)


def wrap(owner: type, name: str, wrapper: Callable[..., Any]) -> None:
    """Replace a method with a function whose first argument is the original, bound method."""
    original = getattr(owner, name)
    setattr(owner, name, lambda self, *args, **options: wrapper(original.__get__(self), *args, **options))


def drop_a_batch() -> None:
    def append(original, partition, data, **options):
        first, *others = batches.parse(data)
        size = len(first.raw) if others and partition.tp == PLAIN else 0
        return size + original(partition, data[size:], **options)

    wrap(log.MirrorLogs, "append", append)


def erase_a_leader_epoch() -> None:
    def append(original, partition, data, **options):
        changed = memoryview(b"".join((data[:12], b"\xff" * 4, data[16:])))
        return original(partition, data if partition.log.log_end_offset else changed, **options)

    wrap(log.MirrorLogs, "append", append)


def trust_a_restarted_source() -> None:
    def prepare(self, source_epoch, remote_reader):
        self.source_epoch, self.phase, self.last_batch = source_epoch, Phase.COPYING, None

    MirrorPartition.prepare = prepare


def reserve_no_producer_ids() -> None:
    log.MAX_RESERVED_PRODUCER_ID = -1


def delete_the_offsets_of_an_active_group() -> None:
    def plan(original, index, changes, shard):
        result = original(index, changes, shard)
        keys = [OffsetKey(each.group_id, *each.tp) for each in changes if each.group_id == ACTIVE_GROUP]
        result.records.extend(map(offset_tombstone, keys))
        return result

    wrap(groups._Step, "_plan", plan)


def promote_without_draining() -> None:
    manager._TARGET_STATES[MirrorOperation.PROMOTE] = MirrorState.STOPPING


def promote_without_group_offsets() -> None:
    async def run(original, step, topics, *args):
        return await original(step, [each for each in topics if each.state is not MirrorState.DRAINING], *args)

    wrap(MirrorCoordinator, "_run_group_step", run)


def promote_without_flushing() -> None:
    async def flush(self, partitions):
        return {partition: partition.log.log_end_offset for partition in partitions}

    log.MirrorLogs.flush = flush


def leave_transactions_open() -> None:
    log._abort_transactions = lambda partition: None


def commit_open_transactions() -> None:
    original = transactions.build_marker
    transactions.build_marker = lambda **fields: original(**fields | {"is_abort": False})


def keep_the_copied_producers() -> None:
    def append(original, partition, data, **options):
        partition.log._state.producers.first_local_epoch = 0
        return original(partition, data, **options)

    wrap(log.MirrorLogs, "append", append)


BUGS = [
    (drop_a_batch, "forced", "is not a prefix"),
    (trust_a_restarted_source, "truncation", "unreported truncation"),
    (promote_without_draining, "planned", "planned promotion"),
    (leave_transactions_open, "forced", "still has an open transaction"),
    (erase_a_leader_epoch, "forced", "differs from the source's"),
    (reserve_no_producer_ids, "forced", "new producer id"),
    (delete_the_offsets_of_an_active_group, "planned", "active group"),
    (promote_without_group_offsets, "planned", "after the planned promotion, the group offsets"),
    (promote_without_flushing, "planned", "planned promotion|still has an open transaction|would skip records"),
    (commit_open_transactions, "forced", "transaction is visible|differs from the source's"),
    (keep_the_copied_producers, "planned", "local writes|old producer.*OUT_OF_ORDER_SEQUENCE_NUMBER"),
]


@pytest.mark.sampled(one_in=2)
@pytest.mark.parametrize(
    ("plant", "workload", "violation"), [pytest.param(*bug, id=bug[0].__name__) for bug in sized(BUGS[:4], full=BUGS)]
)
def test_a_planted_bug_is_found(runner: Runner, plant: Callable[[], None], workload: str, violation: str) -> None:
    options = Options(cluster_size=0, workloads=[f"mirror-{workload}"], faults=["mirror-link"], duration_s=12)

    async def run(simulation: Simulation) -> None:
        plant()
        await Scenario(simulation, options).run()

    failures = []
    for seed in SEEDS:
        failures.append(runner.run(seed, run, name=f"{plant.__name__}-").failure or "passed")
        if re.search(f"Violation: .*({violation})", failures[-1]):
            return
    pytest.fail("\n".join(failures), pytrace=False)
