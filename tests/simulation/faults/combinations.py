"""Pairs of faults that rarely coincide by chance, although the recovery from one depends on the target of the other."""

from __future__ import annotations

import asyncio

from tests.simulation.faults.processes import NodeFault
from tests.simulation.faults.services import Route, find_sockets, raise_links
from tests.simulation.node import Node
from tests.simulation.runtime.store import STORE_HOST


class ExitWithoutStore(NodeFault):
    """A broker crashes or shuts down while the object store is down, so neither an offload nor a replay can finish."""

    name = "exit-without-store"

    def is_applicable(self) -> bool:
        return self.scenario.topology.cluster_size > 0

    def draw_properties(self) -> dict[str, object]:
        return {"odradek.cluster.wal.inline.bytes.per.second": 0}

    async def apply(self, node: Node) -> None:
        network, hosts = self.simulation.network, [each.host for each in self.simulation.nodes]
        routes = [Route(host, STORE_HOST) for host in hosts]
        with self.impair(hosts), raise_links(network, routes, "refusal_count"):
            for sock in find_sockets(network, routes):
                sock.reset()
            await asyncio.sleep(self.rng.uniform(0, 3))
            self.rng.choice((node.terminate, node.terminate, node.process.kill))()
            await node.wait_for_exit()
            await asyncio.sleep(self.rng.uniform(0, 10))
