"""Checks that the object store alone is enough to restore a cluster."""

from __future__ import annotations

import re
from collections.abc import Iterator
from unittest import mock

import zstandard

from odradek.broker.tools.cli.progress import ProgressBar
from odradek.broker.tools.cluster.restorer import DatabaseRestore
from odradek.broker.tools.cluster.session import connect
from odradek.config.loader import load_config
from tests.simulation.plugins import Check
from tests.simulation.runtime.kernel import Violation
from tests.simulation.runtime.store import StoreBackend
from tests.simulation.simulation import CLIENTS_HOST, Simulation

RESTORE_PROBABILITY = 0.5
SNAPSHOT_TIMEOUT_S = 120.0
_REFERRING_TABLES = (b"segments", b"linked_objects", b"wal")
_OBJECT_KEY = re.compile(rb"(?:wal|packs)/[0-9a-f]{16}/\d+")


def find_object_keys(snapshot: bytes) -> set[str]:
    """Return the objects that a snapshot's rows refer to."""
    rows = b"".join(data for table, _, data in _split_frames(snapshot) if table in _REFERRING_TABLES)
    return {key.decode() for key in _OBJECT_KEY.findall(rows)}


def _split_frames(snapshot: bytes) -> Iterator[tuple[bytes, bytes, bytes]]:
    while snapshot:
        end = 8 + int.from_bytes(snapshot[:4])
        yield zstandard.decompress(snapshot[8:end]).partition(b"\0")
        snapshot = snapshot[end:]


async def destroy_and_restore(simulation: Simulation) -> None:
    """Lose the database and all disks, restore the latest snapshot, and start the brokers."""
    for node in simulation.nodes:
        node.process.kill()
        for disk in node.disks:
            disk.wipe()
    simulation.database.wipe()
    resolver = load_config(None, {}, list(map("=".join, simulation.nodes[0].properties.items()))).resolver
    backend = StoreBackend(simulation.store, CLIENTS_HOST)
    with mock.patch("odradek.broker.remote.store.open_backend", return_value=backend):
        async with connect(resolver) as context:
            await DatabaseRestore(context, ProgressBar).run()
    await simulation.start_nodes()


class Snapshots(Check):
    """Every snapshot has its objects. In some scenarios, the workloads verify a cluster that was restored from one."""

    name = "snapshots"

    def is_applicable(self) -> bool:
        return self.scenario.topology.cluster_size > 0

    async def run(self) -> None:
        objects, needed = self.simulation.store.objects, dict[str, set[str]]()
        while not self.scenario.is_ending:
            await self.think(1)
            for key in [key for key in objects if key.startswith("snapshots/")]:
                if key not in needed:
                    # The upload of a fenced broker can arrive after it has expired. Such a snapshot is not retained.
                    query = f"SELECT 1 FROM odradek.snapshots WHERE key = '{key}'"
                    needed[key] = find_object_keys(objects[key][0]) if self.simulation.database.query(query) else set()
                if missing := needed[key] - objects.keys():
                    raise Violation(f"{key} needs objects that have been deleted: {sorted(missing)}")

    async def finish(self) -> None:
        if self.rng.random() >= RESTORE_PROBABILITY:
            return
        simulation, query = self.simulation, self.simulation.database.query
        [[now]] = query("SELECT logical_time FROM odradek.cluster")

        def has_new_snapshot() -> bool:
            query("UPDATE odradek.snapshots SET started_at = 'epoch' WHERE is_complete")  # the next one is due
            return bool(query(f"SELECT 1 FROM odradek.snapshots WHERE is_complete AND logical_time > {now}"))

        await simulation.wait_until(has_new_snapshot, SNAPSHOT_TIMEOUT_S, "a broker takes a snapshot")
        self.record("the database and all disks are lost")
        await destroy_and_restore(simulation)
        self.count("snapshots: cluster restored")
