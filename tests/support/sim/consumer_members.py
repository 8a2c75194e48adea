"""A simulated KIP-848 consumer that heartbeats and reconciles its assignment."""

from __future__ import annotations

from typing import Any

from odradek.broker.coordinator.group.consumer.member import MemberAssignment
from odradek.protocol.messages.consumer_group_heartbeat import ConsumerGroupHeartbeatRequest, RequestTopicPartitions
from tests.support.sim.groups import GroupRig


class SimConsumer:
    """A consumer group member. `step` sends one heartbeat and handles the response."""

    def __init__(
        self,
        rig: GroupRig,
        member_id: str,
        *,
        group: str = "g",
        topics: tuple[str, ...] | None = ("t",),
        regex: str | None = None,
        instance_id: str | None = None,
        assignor: str | None = None,
        rebalance_timeout_ms: int = 10_000,
    ) -> None:
        self.rig = rig
        self.group = group
        self.member_id = member_id
        self.topics = topics
        self.regex = regex
        self.instance_id = instance_id
        self.assignor = assignor
        self.rebalance_timeout_ms = rebalance_timeout_ms
        self.epoch = 0
        self.owned: MemberAssignment = {}
        # The assignment received but not yet applied, or None.
        self.pending_assignment: MemberAssignment | None = None
        self.revokes_partitions = True

    async def send(self, **fields: Any) -> Any:
        """Send a heartbeat with only the given optional fields."""
        request = ConsumerGroupHeartbeatRequest(
            group_id=self.group,
            member_id=self.member_id,
            member_epoch=self.epoch,
            instance_id=self.instance_id,
            **fields,
        )
        return await self.rig.call(request, 1)

    async def join(self) -> Any:
        """Join or rejoin with no owned partitions."""
        self.epoch, self.owned = 0, {}
        return self._handle_response(
            await self.send(
                rebalance_timeout_ms=self.rebalance_timeout_ms,
                subscribed_topic_names=None if self.topics is None else list(self.topics),
                subscribed_topic_regex=self.regex,
                server_assignor=self.assignor,
                topic_partitions=[],
            )
        )

    async def step(self) -> Any:
        """Apply the pending assignment and send a heartbeat."""
        if self.epoch == 0:
            return await self.join()
        if self.pending_assignment is not None and (self.revokes_partitions or not self._must_revoke()):
            self.owned, self.pending_assignment = self.pending_assignment, None
        return self._handle_response(
            await self.send(
                topic_partitions=[
                    RequestTopicPartitions(topic_id=topic_id, partitions=sorted(partitions))
                    for topic_id, partitions in self.owned.items()
                ]
            )
        )

    async def leave(self, epoch: int = -1) -> Any:
        """Leave the group; epoch -2 is a temporary static leave."""
        self.epoch = epoch
        response = await self.send()
        self.owned = {}
        return response

    def owned_partitions(self, topic: str = "t") -> list[int]:
        """Return the sorted partitions of a topic that the member owns."""
        return sorted(self.owned.get(self.rig.topics[topic].topic_id, ()))

    def _must_revoke(self) -> bool:
        assignment = self.pending_assignment or {}
        return any(partitions - assignment.get(topic_id, frozenset()) for topic_id, partitions in self.owned.items())

    def _handle_response(self, response: Any) -> Any:
        if response.error_code:
            if response.error_code in (25, 110):
                self.epoch, self.owned, self.pending_assignment = 0, {}, None
            return response
        self.member_id, self.epoch = response.member_id, response.member_epoch
        if response.assignment is not None:
            self.pending_assignment = {
                part.topic_id: frozenset(part.partitions) for part in response.assignment.topic_partitions
            }
        return response


def assert_single_owner(members: list[SimConsumer]) -> None:
    """Assert that no partition is owned twice."""
    owned = [(t, p) for member in members for t, ps in member.owned.items() for p in ps]
    assert len(owned) == len(set(owned)), sorted(owned)
