"""Damage to the files that a broker can rebuild from its segments."""

from __future__ import annotations

import os
from collections.abc import Collection
from pathlib import Path

from tests.simulation.faults.processes import NodeFault
from tests.simulation.node import Node
from tests.simulation.plugins import Fault


class TornIndexes(NodeFault):
    """A single node starts with the last bytes of some indexes and producer snapshots missing."""

    name = "torn-indexes"

    def is_applicable(self) -> bool:
        return self.scenario.topology.cluster_size == 0

    async def apply(self, node: Node) -> None:
        self.rng.choice((node.terminate, node.process.kill))()
        await node.wait_for_exit()
        _tear_files(self, node, self.rng.choice((0.2, 0.8)), (".index", ".timeindex", ".txnindex", ".snapshot"))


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
    for disk in node.disks:
        for path in sorted(Path(disk.path).glob("*/[0-9]*")):
            size = path.stat().st_size - 3
            if path.suffix in suffixes and size > 0 and _can_be_rebuilt(path) and fault.rng.random() < probability:
                fault.record(str(path))
                os.truncate(path, size)
                disk.record(disk.files.find(str(path)), "truncate", size)
                count += 1
    return count


def _can_be_rebuilt(path: Path) -> bool:
    """The snapshot at the beginning of the local log is the only copy of the state of earlier producers."""
    return path.suffix != ".snapshot" or any(segment.stem < path.stem for segment in path.parent.glob("*.log"))
