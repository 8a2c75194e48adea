"""Damage to the files that a broker can rebuild from its segments."""

from __future__ import annotations

import os
from collections.abc import Collection, Iterator
from pathlib import Path

from tests.simulation.faults.processes import NodeFault
from tests.simulation.node import Node
from tests.simulation.plugins import Fault
from tests.simulation.runtime.disk import Disk

DERIVED_SUFFIXES = (".index", ".timeindex", ".txnindex", ".snapshot")


class TornIndexes(NodeFault):
    """A single node starts with the last bytes of some indexes and producer snapshots missing."""

    name = "torn-indexes"

    def is_applicable(self) -> bool:
        return self.scenario.topology.cluster_size == 0

    async def apply(self, node: Node) -> None:
        self.rng.choice((node.terminate, node.process.kill))()
        await node.wait_for_exit()
        _tear_files(self, node, self.rng.choice((0.2, 0.8)), DERIVED_SUFFIXES)


class UnreadableIndexes(NodeFault):
    """A single node starts with a bad sector in some indexes and producer snapshots."""

    name = "unreadable-indexes"
    is_in_default_mix = False

    def is_applicable(self) -> bool:
        return self.scenario.topology.cluster_size == 0 and self.name in self.scenario.options.faults

    async def apply(self, node: Node) -> None:
        self.rng.choice((node.terminate, node.process.kill))()
        await node.wait_for_exit()
        for disk, path in _choose_files(self, node, self.rng.choice((0.2, 0.8)), DERIVED_SUFFIXES):
            disk.break_sector(str(path), 0)


class TornSnapshots(Fault):
    """Damages the producer snapshots of a running broker, which needs them to upload and delete tiered segments."""

    name = "torn-snapshots"
    interrupts = ()

    def is_applicable(self) -> bool:
        return self.scenario.topology.cluster_size == 0

    async def inject(self) -> bool:
        [node] = self.simulation.nodes
        return node.is_started and _tear_files(self, node, 1, (".snapshot",)) > 0


def _tear_files(fault: Fault, node: Node, probability: float, suffixes: Collection[str]) -> int:
    """Shorten some of the files with these suffixes, and return their number."""
    count = 0
    for disk, path in _choose_files(fault, node, probability, suffixes):
        size = path.stat().st_size - 3
        os.truncate(path, size)
        disk.record(disk.files.find(str(path)), "truncate", size)
        count += 1
    return count


def _choose_files(
    fault: Fault, node: Node, probability: float, suffixes: Collection[str]
) -> Iterator[tuple[Disk, Path]]:
    for disk in node.disks:
        for path in sorted(Path(disk.path).glob("*/[0-9]*")):
            is_candidate = path.suffix in suffixes and path.stat().st_size > 3 and _can_be_rebuilt(path)
            if is_candidate and fault.rng.random() < probability:
                fault.record(str(path))
                yield disk, path


def _can_be_rebuilt(path: Path) -> bool:
    """The snapshot at the beginning of the local log is the only copy of the state of earlier producers."""
    return path.suffix != ".snapshot" or any(segment.stem < path.stem for segment in path.parent.glob("*.log"))
