"""Faults of a broker's process."""

from __future__ import annotations

from tests.simulation.node import Node
from tests.simulation.plugins import Fault


class NodeFault(Fault):
    """A fault that holds one running broker exclusively, so that two faults never start or resume the same one."""

    async def inject(self) -> bool:
        nodes = [node for node in self.simulation.nodes if node.is_running and not node.is_held]
        if not nodes:
            return False
        node = self.rng.choice(nodes)
        node.is_held = True
        self.record(node.name)
        await self.apply(node)
        self.record(f"{node.name} repaired")
        node.is_held = False
        return True

    async def apply(self, node: Node) -> None:
        """Cause the fault, wait, and repair it. The supervisor starts the broker if it is not running afterwards."""
        raise NotImplementedError


class Kill(NodeFault):
    name = "kill"

    async def apply(self, node: Node) -> None:
        node.process.kill()
        await self.hold()


class Restart(NodeFault):
    name = "restart"

    async def apply(self, node: Node) -> None:
        node.terminate()
        await node.wait_for_exit()


class Pause(NodeFault):
    name = "pause"
    delays_syncs = True

    async def apply(self, node: Node) -> None:
        node.process.pause()
        await self.hold()
        node.process.resume()
