"""Damage to a cluster member's copies of packs, which it must never trust."""

from __future__ import annotations

from pathlib import Path

from odradek.storage.segment.names import REMOTE_INDEX_CACHE_DIR
from tests.simulation.node import Node
from tests.simulation.plugins import Fault


class DamagedPackCopies(Fault):
    """Some copies are shortened, get a wrong byte, or get the content of another copy."""

    name = "damaged-pack-copies"
    interrupts = ()

    def is_applicable(self) -> bool:
        return self.scenario.topology.cluster_size > 0

    async def inject(self) -> bool:
        node = self.rng.choice(self.simulation.nodes)
        if not (paths := [path for path in list_copies(node) if path.stat().st_size]):
            return False
        self.record(node.name)
        for path in self.rng.sample(paths, self.rng.randint(1, len(paths))):
            data, other = path.read_bytes(), self.rng.choice(paths).read_bytes()
            position = self.rng.randrange(len(data))
            flipped = data[:position] + bytes([data[position] ^ 1]) + data[position + 1 :]
            overwrite(node, path, self.rng.choice((data[:position], flipped, other[: len(data)])))
        return True


def list_copies(node: Node) -> list[Path]:
    """Return a broker's copies of packs, in the order of their uploads by each writer."""
    paths = Path(node.disks[0].path, REMOTE_INDEX_CACHE_DIR).glob("packs/*")
    return sorted(paths, key=lambda path: (len(path.name), path.name))


def overwrite(node: Node, path: Path, data: bytes) -> None:
    path.write_bytes(data)
    disk = node.disks[0]
    disk.record(disk.files.find(str(path)), "truncate", 0)
    disk.record(disk.files.find(str(path)), "write", 0, data)
