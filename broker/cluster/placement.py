"""Replica placement in cluster mode, where a replica list only names a partition's preferred leaders.

Each new partition is led by the active broker that leads the fewest partitions of its topic, and then the fewest in
total. The other replicas take over if it fails, so they are in other racks if possible, and differ between the
partitions of one leader. Any replication factor is accepted, and capped at the number of uncordoned brokers.

Compare Kafka's StripedReplicaPlacer.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Container, Iterable, Sequence
from functools import cached_property
from itertools import zip_longest

from odradek.broker.metadata.controller.partitions import NO_USABLE_BROKERS, ReplicaPlacer, ReplicaPolicy
from odradek.broker.metadata.errors import ControllerUnavailable, InvalidReplicationFactor
from odradek.broker.metadata.image import BrokerImage, MetadataImage, PartitionImage


class SharedReplicaPolicy(ReplicaPolicy):
    """Any broker can lead any partition."""

    is_storage_shared = True
    internal_replication_factor = 3
    max_internal_segment_bytes = 4 * 1024 * 1024
    """A new coordinator loads all of the active segment, which is never compacted."""

    def new_placer(self, image: MetadataImage, cordoned_brokers: Container[int]) -> ReplicaPlacer:
        """Return a placer that balances the leaders of the brokers that are not cordoned."""
        return _BalancingPlacer(image, cordoned_brokers).place


def _alternate_racks(brokers: Iterable[BrokerImage]) -> list[BrokerImage]:
    """Take one broker from each rack in turn, which spreads replicas evenly over racks of equal size."""
    racks: dict[str | None, list[BrokerImage]] = {}
    for broker in brokers:
        racks.setdefault(broker.rack, []).append(broker)
    return [broker for turn in zip_longest(*racks.values()) for broker in turn if broker is not None]


class _BalancingPlacer:
    def __init__(self, image: MetadataImage, cordoned_brokers: Container[int]) -> None:
        self._image = image
        self._brokers = _alternate_racks(
            broker for node_id, broker in sorted(image.brokers.items()) if node_id not in cordoned_brokers
        )

    @cached_property
    def _totals(self) -> Counter[int]:
        """The number of partitions that each broker leads, including those placed so far."""
        return Counter(p.leader for topic in self._image.topics_by_id.values() for p in topic.partitions)

    def place(self, count: int, replication_factor: int, existing: Sequence[PartitionImage]) -> list[list[int]]:
        active = [broker for broker in self._brokers if broker.is_active]
        if not active:
            if any(broker.is_active for broker in self._image.brokers.values()):
                raise InvalidReplicationFactor(NO_USABLE_BROKERS)
            raise ControllerUnavailable("All brokers are fenced or shutting down.")
        counts, totals = Counter(partition.leader for partition in existing), self._totals
        assignments = []
        for _ in range(count):
            leader = min(active, key=lambda broker: (counts[broker.broker_id], totals[broker.broker_id]))
            assignments.append(self._choose_replicas(leader, replication_factor, totals[leader.broker_id]))
            counts[leader.broker_id] += 1
            totals[leader.broker_id] += 1
        return assignments

    def _choose_replicas(self, leader: BrokerImage, replication_factor: int, rotation: int) -> list[int]:
        position = self._brokers.index(leader)
        others = self._brokers[position + 1 :] + self._brokers[:position]
        replicas, racks = [leader.broker_id], Counter([leader.rack])
        while others and len(replicas) < replication_factor:
            costs = [(not broker.is_active, racks[broker.rack]) for broker in others]
            lowest = min(costs)
            best = [index for index, cost in enumerate(costs) if cost == lowest]
            follower = others.pop(best[rotation % len(best)])
            replicas.append(follower.broker_id)
            racks[follower.rack] += 1
        return replicas
