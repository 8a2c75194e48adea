"""Lightweight group members built from pre-encoded frames, for workloads with thousands of members."""

import itertools
import struct
from collections.abc import Mapping, Sequence
from typing import Any

from tests.bench.harness.connection_pool import ConnectionPool
from tests.bench.harness.requests import decode_response, frame
from tests.support.clients.groups import subscription
from tests.support.clients.raw_client import RawClient

JOIN_VERSION, SYNC_VERSION, HEARTBEAT_VERSION, CONSUMER_HEARTBEAT_VERSION = 3, 3, 4, 1
"""JoinGroup v3 does not require a member id."""

NO_ERROR = 0


def assignment(topic: str, numbers: Sequence[int]) -> bytes:
    """Encode a consumer protocol assignment."""
    name = topic.encode()
    return (
        struct.pack(">hih", 0, 1, len(name))
        + name
        + struct.pack(f">i{len(numbers)}i", len(numbers), *numbers)
        + struct.pack(">i", -1)
    )


class ClassicMembers:
    """All members of groups of equal size, one connection each; member i is in group i // group_size."""

    def __init__(
        self, pool: ConnectionPool, group_size: int, topic: str, partitions: int, session_timeout_ms: int
    ) -> None:
        self.pool = pool
        self.group_size = group_size
        self.generation = 0
        self.member_ids = [""] * len(pool)
        self._session_timeout_ms = session_timeout_ms
        self._topic = topic
        self._assignments = [assignment(topic, range(i % group_size, partitions, group_size)) for i in range(len(pool))]

    def group(self, index: int) -> str:
        """Return a member's group id."""
        return f"classic-{index // self.group_size}"

    def join_frame(self, index: int) -> bytes:
        """Encode a JoinGroup request."""
        return frame(
            "join_group",
            JOIN_VERSION,
            group_id=self.group(index),
            session_timeout_ms=self._session_timeout_ms,
            rebalance_timeout_ms=60_000,
            member_id=self.member_ids[index],
            protocol_type="consumer",
            protocols=[{"name": "range", "metadata": subscription(self._topic)}],
        )

    def sync_frame(self, index: int, *, is_leader: bool, generation: int) -> bytes:
        """Encode a SyncGroup request, including all assignments for the leader."""
        first = index // self.group_size * self.group_size
        rows = [
            {"member_id": self.member_ids[i], "assignment": self._assignments[i]}
            for i in range(first, first + self.group_size)
        ]
        return frame(
            "sync_group",
            SYNC_VERSION,
            group_id=self.group(index),
            generation_id=generation,
            member_id=self.member_ids[index],
            group_instance_id=None,
            assignments=rows if is_leader else [],
        )

    def heartbeat_frame(self, index: int, generation: int) -> bytes:
        """Encode a Heartbeat request."""
        return frame(
            "heartbeat",
            HEARTBEAT_VERSION,
            group_id=self.group(index),
            generation_id=generation,
            member_id=self.member_ids[index],
            group_instance_id=None,
        )

    def apply_join_responses(self, joined: Sequence[Any]) -> list[bool]:
        """Store the generation and member ids, and return each member's leader flag."""
        self.generation = joined[0].generation_id
        for index, response in enumerate(joined):
            assert response.error_code == NO_ERROR, response
            assert response.generation_id == self.generation, response
            self.member_ids[index] = response.member_id
        return [response.leader == response.member_id for response in joined]

    def join_and_sync(self) -> list[bool]:
        """Join and sync all groups concurrently, and return each member's leader flag."""
        responses = self.pool.exchange([self.join_frame(index) for index in range(len(self.pool))])
        is_leader = self.apply_join_responses(
            [decode_response("join_group", JOIN_VERSION, response) for response in responses]
        )
        frames = [
            self.sync_frame(index, is_leader=is_leader[index], generation=self.generation)
            for index in range(len(self.pool))
        ]
        for response in self.pool.exchange(frames):
            assert decode_response("sync_group", SYNC_VERSION, response).error_code == NO_ERROR
        return is_leader


class ConsumerMembers:
    """Like `ClassicMembers`, for the KIP-848 consumer protocol."""

    def __init__(self, pool: ConnectionPool, group_size: int, topic: str, *, name: str = "consumer") -> None:
        self.pool = pool
        self.group_size = group_size
        self._name = name
        self._topic = topic
        self.epochs = [0] * len(pool)
        self.owned: list[Mapping[bytes, Sequence[int]]] = [{} for _ in range(len(pool))]

    def group(self, index: int) -> str:
        """Return a member's group id."""
        return f"{self._name}-{index // self.group_size}"

    def member_id(self, index: int) -> str:
        """Return a member's id."""
        return f"member-{index:016}"

    def join_frame(self, index: int) -> bytes:
        """Encode the initial heartbeat that joins the group."""
        return frame(
            "consumer_group_heartbeat",
            CONSUMER_HEARTBEAT_VERSION,
            group_id=self.group(index),
            member_id=self.member_id(index),
            member_epoch=0,
            rebalance_timeout_ms=60_000,
            subscribed_topic_names=[self._topic],
            topic_partitions=[],
        )

    def heartbeat_frame(self, index: int, *, include_owned: bool) -> bytes:
        """Encode a heartbeat, optionally with the member's owned partitions."""
        owned = [{"topic_id": topic_id, "partitions": list(ps)} for topic_id, ps in self.owned[index].items()]
        return frame(
            "consumer_group_heartbeat",
            CONSUMER_HEARTBEAT_VERSION,
            group_id=self.group(index),
            member_id=self.member_id(index),
            member_epoch=self.epochs[index],
            topic_partitions=owned if include_owned else None,
        )

    def apply_response(self, index: int, response: bytes | None) -> bool:
        """Apply a heartbeat response and return True if the assignment changed."""
        heartbeat = decode_response("consumer_group_heartbeat", CONSUMER_HEARTBEAT_VERSION, response)
        assert heartbeat.error_code == NO_ERROR, heartbeat
        self.epochs[index] = heartbeat.member_epoch
        if heartbeat.assignment is None:
            return False
        assigned = {row.topic_id: tuple(row.partitions) for row in heartbeat.assignment.topic_partitions}
        has_changed = assigned != self.owned[index]
        self.owned[index] = assigned
        return has_changed

    def is_stable(self, client: RawClient, first: int = 0) -> bool:
        """Return True if the broker reports the group as stable with all members."""
        [group] = client.request("consumer_group_describe", 1, group_ids=[self.group(first)]).groups
        return bool(group.group_state == "Stable" and len(group.members) == self.group_size)

    def is_fully_assigned(self, partitions: int) -> bool:
        """Return True if every group's members have the same epoch and an even, disjoint assignment."""
        share = partitions // self.group_size
        for first in range(0, len(self.pool), self.group_size):
            members = range(first, first + self.group_size)
            owned = [[number for ps in self.owned[index].values() for number in ps] for index in members]
            if len({self.epochs[index] for index in members}) > 1 or any(len(numbers) != share for numbers in owned):
                return False
            assert sorted(itertools.chain.from_iterable(owned)) == list(range(partitions)), (
                "partition assigned to two members"
            )
        return True

    def reconcile(self, partitions: int) -> int:
        """Send heartbeats until all partitions are assigned, and return the number of rounds."""
        changed = [True] * len(self.pool)
        rounds = 0
        while not self.is_fully_assigned(partitions):
            rounds += 1
            responses = self.pool.exchange(
                [self.heartbeat_frame(index, include_owned=changed[index]) for index in range(len(self.pool))]
            )
            changed = [self.apply_response(index, response) for index, response in enumerate(responses)]
        return rounds
