"""The membership protocols of consumers: classic with an eager assignor, and KIP-848, which streams groups extend."""

from __future__ import annotations

import asyncio
import math
import struct
from collections.abc import Collection, Iterable
from dataclasses import dataclass
from typing import Any

from odradek.protocol.errors import ErrorCode
from tests.simulation.client import COORDINATOR_ERRORS, GROUP, REQUEST_TIMEOUT_S, Client, check_error
from tests.simulation.runtime.kernel import Violation
from tests.support.clients.wire import Struct

SESSION_TIMEOUT_MS = 8_000
REBALANCE_TIMEOUTS_MS = (5_000, 15_000)
SESSION_PROPERTIES = {
    f"group.{group_type}.{bound}session.timeout.ms": SESSION_TIMEOUT_MS
    for group_type in ("consumer", "streams")
    for bound in ("", "min.")
}
MEMBERSHIP_RETRIABLE_ERRORS = COORDINATOR_ERRORS - {ErrorCode.REQUEST_TIMED_OUT}
LEAVE_EPOCH, STATIC_LEAVE_EPOCH = -1, -2


class MemberFailed(Exception):
    """An error after which the application must create a new consumer."""


@dataclass
class Claim:
    """A member's belief that it owns a partition.

    Attributes:
        received_s: When the assignment arrived.
        superseded_s: When another member received the partition in response to a later request.
        position: The next offset to consume, or None if the committed offset must be fetched.
        member_id: The owner's id when the assignment was last confirmed.
        epoch: The owner's generation or member epoch at that time.
    """

    received_s: float
    superseded_s: float = math.inf
    position: int | None = None
    member_id: str = ""
    epoch: int = 0


@dataclass
class Group:
    """A group whose members subscribe to the topic of the same name. `members` includes stalled ones."""

    name: str
    partition_count: int
    is_migrating: bool
    members: list[Member]
    deletion_count: int = 0  # the DeleteGroups requests that have not been rejected

    @property
    def may_be_replaced(self) -> bool:
        """Whether the group may have been deleted or changed its type, after which it repeats its epochs."""
        return self.is_migrating or self.deletion_count > 0


class Member:
    """A group member, which checks that its partitions have no other owner.

    Two members may believe that they own a partition, but only if the coordinator may have removed one of them. That
    cannot happen during a member's lease: the shorter of its timeouts, counted from when it sent its latest confirmed
    heartbeat. A static member of a classic group has no lease, because any JoinGroup with its instance id replaces it.

    Attributes:
        epoch: The generation or member epoch.
        claims: By partition index.
        former_claims: The latest claim that the member has given up, by partition index.
        must_leave: Set when its application shuts down.
    """

    def __init__(self, client: Client, group: Group, instance_id: str | None) -> None:
        self.client = client
        self.group = group
        self.instance_id = instance_id
        self.member_id = ""
        self.epoch = 0
        self.claims: dict[int, Claim] = {}
        self.former_claims: dict[int, Claim] = {}
        self.must_leave = asyncio.Event()
        self._simulation = client.simulation
        self._rebalance_timeout_ms = client.rng.choice(REBALANCE_TIMEOUTS_MS)
        self._lease_end_s = 0.0

    async def heartbeat(self) -> None:
        """Make one attempt to join or to stay in the group, and update `claims`."""
        raise NotImplementedError

    async def leave(self) -> None:
        """Make one attempt to leave."""
        raise NotImplementedError

    def on_offsets_accepted(self, indexes: Iterable[int], sent_s: float, what: str) -> None:
        """Check a successful commit for these partitions."""
        self._check_not_superseded(indexes, sent_s, what)

    def _check_not_superseded(self, indexes: Iterable[int], sent_s: float, what: str) -> None:
        """Fail if a request that relies on these claims has succeeded although it was sent after they had ended."""
        for index in indexes:
            if self.claims[index].superseded_s < sent_s:
                raise Violation(
                    f"{what} of {self.client.name} with epoch {self.epoch} was accepted, although another member had "
                    f"received partition {index} at {self.claims[index].superseded_s:.3f} s"
                )

    def _must_revoke(self, indexes: Collection[int]) -> bool:
        return any(index not in indexes for index in self.claims)

    def _confirm(self, indexes: Collection[int], sent_s: float) -> None:
        """Replace the claims with the assignment that the coordinator has confirmed."""
        now_s, added = self._simulation.now_s, [index for index in indexes if index not in self.claims]
        if added or len(indexes) != len(self.claims):
            self._record(f"owns {sorted(indexes)} as {self.member_id} with epoch {self.epoch}")
        is_revoking = self._must_revoke(indexes)
        self.former_claims |= {index: claim for index, claim in self.claims.items() if index not in indexes}
        self.claims = {index: self.claims.get(index) or Claim(now_s) for index in sorted(indexes)}
        for claim in self.claims.values():
            claim.member_id, claim.epoch = self.member_id, self.epoch
        self._check_not_superseded(indexes, sent_s, "a heartbeat")
        has_lease = self.instance_id is None or not (self.group.is_migrating or isinstance(self, ClassicMember))
        if has_lease and not is_revoking:  # an earlier heartbeat may have started the rebalance timeout
            self._lease_end_s = sent_s + 0.9 * min(SESSION_TIMEOUT_MS, self._rebalance_timeout_ms) / 1000
        for other in self.group.members:
            for index in added:
                if other is self:
                    continue
                if index in other.claims and now_s < min(self._lease_end_s, other._lease_end_s):
                    raise Violation(f"{self.client.name} and {other.client.name} both own partition {index}")
                for claim in (other.claims.get(index), other.former_claims.get(index)):
                    if claim is not None and claim.received_s < sent_s:
                        claim.superseded_s = min(claim.superseded_s, now_s)

    def _release(self, reason: str) -> None:
        self._record(f"releases {list(self.claims)}: {reason}")
        self.former_claims |= self.claims
        self.claims, self._lease_end_s = {}, 0.0

    async def _request(
        self, api: str, version: int, expected: Collection[int], timeout_s: float = REQUEST_TIMEOUT_S, **values: Any
    ) -> Struct:
        connection = await self.client.coordinator(GROUP, self.group.name)
        response = await connection.request(api, version, timeout_s, group_id=self.group.name, **values)
        fatal = [] if self.instance_id is None else [ErrorCode.FENCED_INSTANCE_ID, ErrorCode.UNRELEASED_INSTANCE_ID]
        if self.group.may_be_replaced and values.get("member_epoch"):
            fatal.append(
                ErrorCode.GROUP_ID_NOT_FOUND
            )  # the group was downgraded or deleted after this member's removal
        what = f"{api} of {self.client.name} ({getattr(response, 'error_message', None)})"
        code = check_error(response.error_code, MEMBERSHIP_RETRIABLE_ERRORS, what, expected=[*expected, *fatal])
        if code in (ErrorCode.UNKNOWN_MEMBER_ID, *fatal) and self._simulation.now_s < self._lease_end_s:
            raise Violation(f"{what} failed with {ErrorCode(code).name} before any of its timeouts")
        if code in fatal:
            raise MemberFailed(ErrorCode(code).name)
        return response

    def _record(self, text: str) -> None:
        self._simulation.timeline.record(self.client.name, text)


class ClassicMember(Member):
    """Uses JoinGroup, SyncGroup and Heartbeat."""

    REJOIN_ERRORS = (ErrorCode.REBALANCE_IN_PROGRESS, ErrorCode.ILLEGAL_GENERATION, ErrorCode.UNKNOWN_MEMBER_ID)
    _must_join = True
    _heartbeat_sent_s = 0.0  # of the latest successful heartbeat in this generation

    def on_offsets_accepted(self, indexes: Iterable[int], sent_s: float, what: str) -> None:
        """Also renew the lease. A heartbeat alone cannot, because a loading coordinator accepts any, as in Kafka."""
        super().on_offsets_accepted(indexes, sent_s, what)
        self._confirm(list(self.claims), self._heartbeat_sent_s)

    async def heartbeat(self) -> None:
        if not self._must_join:
            sent_s = self._simulation.now_s
            if self._is_success(await self._request("heartbeat", 4, self.REJOIN_ERRORS, **self._identity())):
                self._heartbeat_sent_s = sent_s
        for _ in range(3):
            if self._must_join:
                await self._join()

    async def _join(self) -> None:
        timeout_s = 20.0  # exceeds the rebalance timeout of every member
        subscription = struct.pack(">hi", 1, 1) + self._encode_topic() + struct.pack(">ii", -1, 0)
        joined = await self._request(
            "join_group",
            9,
            (ErrorCode.MEMBER_ID_REQUIRED, ErrorCode.UNKNOWN_MEMBER_ID, ErrorCode.REBALANCE_IN_PROGRESS),
            timeout_s,
            session_timeout_ms=SESSION_TIMEOUT_MS,
            rebalance_timeout_ms=self._rebalance_timeout_ms,
            member_id=self.member_id,
            group_instance_id=self.instance_id,
            protocol_type="consumer",
            protocols=[{"name": "roundrobin", "metadata": subscription}],
        )
        if joined.error_code in (0, ErrorCode.MEMBER_ID_REQUIRED):
            self.member_id, self.epoch = joined.member_id, joined.generation_id
        if not self._is_success(joined):
            return
        sent_s = self._simulation.now_s
        synced = await self._request(
            "sync_group",
            5,
            self.REJOIN_ERRORS,
            timeout_s,
            protocol_type="consumer",
            protocol_name=joined.protocol_name,
            assignments=[] if joined.skip_assignment else self._assign([row.member_id for row in joined.members]),
            **self._identity(),
        )
        if self._is_success(synced):
            self._must_join, self._heartbeat_sent_s = False, sent_s
            self._confirm(self._decode_assignment(synced.assignment), sent_s)

    def _is_success(self, response: Struct) -> bool:
        if response.error_code:
            self._must_join = True
            self._release(ErrorCode(response.error_code).name)
        if response.error_code == ErrorCode.UNKNOWN_MEMBER_ID:
            self.member_id = ""
        return not response.error_code

    async def leave(self) -> None:
        self._release("leaving")
        if self.instance_id is None and self.member_id:
            await self._request(
                "leave_group", 5, [ErrorCode.UNKNOWN_MEMBER_ID], members=[{"member_id": self.member_id}]
            )

    def _identity(self) -> dict[str, Any]:
        return {"generation_id": self.epoch, "member_id": self.member_id, "group_instance_id": self.instance_id}

    def _assign(self, member_ids: list[str]) -> list[dict[str, Any]]:
        self.client.rng.shuffle(member_ids)
        assignments = []
        for first, member_id in enumerate(member_ids):
            indexes = range(first, self.group.partition_count, len(member_ids))
            partitions = struct.pack(f">i{len(indexes)}i", len(indexes), *indexes)
            data = struct.pack(">hi", 1, 1) + self._encode_topic() + partitions + struct.pack(">i", -1)
            assignments.append({"member_id": member_id, "assignment": data})
        return assignments

    def _encode_topic(self) -> bytes:
        return struct.pack(">h", len(self.group.name)) + self.group.name.encode()

    def _decode_assignment(self, data: bytes) -> list[int]:
        """Skip the version, the topic count, the topic and the partition count, and the null user data at the end."""
        return [index for (index,) in struct.iter_unpack(">i", data[6 + len(self._encode_topic()) + 4 : -4])]


class IncrementalMember(Member):
    """Uses only heartbeats. Like the Java client, it omits unchanged fields unless a request has failed."""

    def __init__(self, client: Client, group: Group, instance_id: str | None) -> None:
        super().__init__(client, group, instance_id)
        self.member_id = client.name
        self._assigned: list[int] = []
        self._has_slow_listener = client.rng.random() < 0.5
        self._sent: dict[str, Any] = {}

    def _describe(self) -> dict[str, Any]:
        """Return the fields of a full heartbeat."""
        raise NotImplementedError

    def _omit_unchanged(self, fields: dict[str, Any], sent: dict[str, Any]) -> dict[str, Any]:
        return {key: value for key, value in fields.items() if sent.get(key) != value}

    async def _request_heartbeat(self, expected: list[ErrorCode], **values: Any) -> Struct:
        raise NotImplementedError

    def _on_response(self, response: Struct, sent_s: float) -> None:
        """Update `_assigned` from a successful response."""
        raise NotImplementedError

    async def heartbeat(self) -> None:
        fields, sent, self._sent = self._describe(), self._sent, {}
        sent_s = self._simulation.now_s
        response = await self._send(self.epoch, self._omit_unchanged(fields, sent))
        if response.error_code:
            self._release(ErrorCode(response.error_code).name)
            self.epoch, self._assigned = 0, []
            if self.group.may_be_replaced:
                self.former_claims.clear()
            return
        if response.member_epoch < self.epoch:
            raise Violation(f"the epoch of {self.client.name} went from {self.epoch} to {response.member_epoch}")
        self._sent, self.epoch = fields, response.member_epoch
        self._on_response(response, sent_s)
        if self._must_revoke(self._assigned) and self._has_slow_listener and self._simulation.now_s < self._lease_end_s:
            return  # until its rebalance listener returns, a member keeps its partitions, commits and sends heartbeats
        self._confirm(self._assigned, sent_s)
        if self._describe() != fields and self.client.rng.random() < 0.7:
            await self.heartbeat()

    async def leave(self) -> None:
        self._release("leaving")
        await self._send(LEAVE_EPOCH if self.instance_id is None else STATIC_LEAVE_EPOCH, {})

    async def _send(self, epoch: int, fields: dict[str, Any]) -> Struct:
        expected = [ErrorCode.UNKNOWN_MEMBER_ID, ErrorCode.FENCED_MEMBER_EPOCH] if epoch else []
        if epoch < 0:
            expected.append(ErrorCode.GROUP_ID_NOT_FOUND)  # it may never have joined
        identity = {"member_id": self.member_id, "member_epoch": epoch, "instance_id": self.instance_id}
        return await self._request_heartbeat(expected, **identity, **fields)


class ConsumerMember(IncrementalMember):
    """Uses ConsumerGroupHeartbeat."""

    def __init__(self, client: Client, group: Group, instance_id: str | None) -> None:
        super().__init__(client, group, instance_id)
        self._topic_id = b""
        self._subscription = {
            "rebalance_timeout_ms": self._rebalance_timeout_ms,
            "server_assignor": client.rng.choice((None, "uniform", "range")),
            **client.rng.choice(
                (
                    {"subscribed_topic_names": [group.name]},
                    {"subscribed_topic_names": [group.name]},
                    {"subscribed_topic_names": [], "subscribed_topic_regex": group.name},
                )
            ),
        }

    def _describe(self) -> dict[str, Any]:
        owned = [{"topic_id": self._topic_id, "partitions": list(self.claims)}] if self.claims else []
        return self._subscription | {"topic_partitions": owned}

    async def _request_heartbeat(self, expected: list[ErrorCode], **values: Any) -> Struct:
        return await self._request("consumer_group_heartbeat", 1, expected, **values)

    def _on_response(self, response: Struct, sent_s: float) -> None:
        if response.assignment is not None:
            topics = response.assignment.topic_partitions
            self._topic_id = topics[0].topic_id if topics else self._topic_id
            self._assigned = [index for topic in topics for index in topic.partitions]
