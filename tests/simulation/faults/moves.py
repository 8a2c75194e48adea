"""An operator who moves the partitions of all workloads and coordinators."""

from __future__ import annotations

from contextlib import closing, suppress

from tests.simulation.client import Client, Connection, Retriable
from tests.simulation.plugins import Fault

MOVE_COUNTS = (3, 30)


class Move(Fault):
    """Moves partitions to another broker or, on a single node, to another log directory. Ignores the responses."""

    name = "move"
    probability = 0.6
    weight = 3.0

    def is_applicable(self) -> bool:
        topology = self.scenario.topology
        return (topology.cluster_size or topology.dir_count) > 1

    async def inject(self) -> bool:
        move = self._change_leader if self.simulation.is_cluster else self._change_directory
        with closing(Client(self.simulation, "operator")) as client, suppress(Retriable):
            connection = await client.connect(self.rng.choice(self.simulation.nodes).id)
            topics = (await connection.request("metadata", 12, topics=None)).topics
            partitions = sorted((topic.name, row.partition_index) for topic in topics for row in topic.partitions)
            for topic, index in self.rng.sample(partitions, min(self.rng.choice(MOVE_COUNTS), len(partitions))):
                await move(connection, topic, index)
            return bool(partitions)
        return False

    async def _change_leader(self, connection: Connection, topic: str, index: int) -> None:
        node = self.rng.choice(self.simulation.nodes)
        self.record(f"{topic}-{index} to {node.name}")
        topics = [{"name": topic, "partitions": [{"partition_index": index, "replicas": [node.id]}]}]
        await connection.request("alter_partition_reassignments", 0, topics=topics)

    async def _change_directory(self, connection: Connection, topic: str, index: int) -> None:
        path = self.rng.choice(self.simulation.nodes[0].properties["log.dirs"].split(","))
        self.record(f"{topic}-{index} to {path}")
        dirs = [{"path": path, "topics": [{"name": topic, "partitions": [index]}]}]
        await connection.request("alter_replica_log_dirs", 2, dirs=dirs)
