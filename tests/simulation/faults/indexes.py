"""Damage to the files that a broker can rebuild from its segments."""

from __future__ import annotations

import os
from pathlib import Path

from tests.simulation.faults.processes import NodeFault
from tests.simulation.node import Node


class TornIndexes(NodeFault):
    """A single node starts with the last bytes of some indexes and producer snapshots missing."""

    name = "torn-indexes"

    def is_applicable(self) -> bool:
        return self.scenario.topology.cluster_size == 0

    async def apply(self, node: Node) -> None:
        self.rng.choice((node.terminate, node.process.kill))()
        await self.simulation.wait_until(lambda: not node.is_running, 120, f"{node.name} exits after SIGTERM")
        # Startup replaces the latest snapshot and all torn ones just before it. Others are found only when needed.
        probability, spares_active = self.rng.choice((0.2, 0.8)), self.rng.random() < 0.6
        for disk in node.disks:
            for path in _list_rebuildable_files(disk.path):
                if spares_active and all(offset <= path.stem for offset in _list_base_offsets(path.parent)):
                    continue
                if (size := path.stat().st_size - 3) > 0 and self.rng.random() < probability:
                    self.record(str(path))
                    os.truncate(path, size)
                    disk.record(disk.files.find(str(path)), "truncate", size)


def _list_rebuildable_files(log_dir: str) -> list[Path]:
    return sorted(filter(_can_be_rebuilt, Path(log_dir).glob("*/[0-9]*")))


def _list_base_offsets(directory: Path) -> list[str]:
    return [segment.stem for segment in directory.glob("*.log")]


def _can_be_rebuilt(path: Path) -> bool:
    """The snapshot at the beginning of the local log is the only copy of the state of earlier producers."""
    if path.suffix == ".snapshot":
        return any(offset < path.stem for offset in _list_base_offsets(path.parent))
    return path.suffix in (".index", ".timeindex", ".txnindex")
