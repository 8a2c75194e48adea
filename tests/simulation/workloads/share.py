"""A share group whose members accept, release, reject and abandon the records of one partition.

Most scenarios give it a dead-letter queue.
"""

from __future__ import annotations

import asyncio
import itertools
import math
from collections import Counter
from collections.abc import Hashable, Iterator
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, NamedTuple

from odradek.protocol.errors import ErrorCode
from tests.simulation.client import COORDINATOR_ERRORS, GROUP, LEADER_ERRORS, Client, Connection, Retriable, check_error
from tests.simulation.model.unsynced import UnsyncedWrite
from tests.simulation.plugins import Workload
from tests.simulation.runtime.kernel import Violation
from tests.simulation.workloads.dead_letters import DeadLetterQueue
from tests.simulation.workloads.ledger import Ledger
from tests.simulation.workloads.share_state import ShareStateLog
from tests.support.checkers.history import share_checker
from tests.support.checkers.history.share_checker import ACCEPT, REJECT, RELEASE, Delivery, Rules, find_violations
from tests.support.checkers.history.share_client import GROUP_RESOURCE, OFFSET_RESET
from tests.support.clients.wire import Struct
from tests.support.formats import batches

TOPIC = GROUP_ID = "queue"
LOCK_DURATION_MS = 3_000
MIN_LOCK_DURATION_S = LOCK_DURATION_MS / 1000 - 0.01
FETCH_WAIT_MS = 2_000
SESSION_ERRORS = {
    *LEADER_ERRORS,
    *COORDINATOR_ERRORS,
    ErrorCode.FENCED_LEADER_EPOCH,
    ErrorCode.FENCED_STATE_EPOCH,
    ErrorCode.INVALID_SHARE_SESSION_EPOCH,
    ErrorCode.SHARE_SESSION_NOT_FOUND,
}


@dataclass
class Session:
    """A member's share session, which ends with its connection.

    Attributes:
        alive_s: When the latest request was sent that found the session intact.
        leadership: The leader's broker instance and leader epoch, in the latest Metadata response on the connection.
    """

    member_id: str
    connection: Connection
    epochs: Iterator[int] = field(default_factory=itertools.count)
    deliveries: list[Delivery] = field(default_factory=list)
    alive_s: float = 0.0
    leadership: tuple[object, int] = (None, -1)


@dataclass
class RecordHistory:
    """The deliveries of one record.

    Attributes:
        sent_s: When the record was first sent to the broker.
        completed_s: When the group's start offset was first seen above the record.
        leaderships: The number of deliveries that are known to have been made under each `Session.leadership`.
    """

    sent_s: float
    completed_s: float = math.inf
    deliveries: list[Delivery] = field(default_factory=list)
    leaderships: Counter[Hashable] = field(default_factory=Counter)

    @property
    def has_one_leader(self) -> bool:
        """Whether one leader has made all deliveries, so that no lock or delivery count can have been lost."""
        return len(self.deliveries) in self.leaderships.values()


class LostFetch(NamedTuple):
    """A ShareFetch request without a response, which may have acquired records."""

    connection: Connection
    sent_s: float
    failed_s: float

    @property
    def expired_s(self) -> float:
        """The end of its wait for records, which is only known once all faults have ended.

        Long after the client has disconnected, TCP may deliver the request, or a suspended broker may complete it.
        """
        return max(self.failed_s, self.connection.broker_socket.last_used_s) + FETCH_WAIT_MS / 1000


class ShareWorkload(Workload):
    name = "share"

    def draw_properties(self) -> dict[str, object]:
        self._delivery_limit = self.rng.choice((3, 10))
        return {
            "group.share.delivery.count.limit": self._delivery_limit,
            "group.share.min.record.lock.duration.ms": LOCK_DURATION_MS,
            "group.share.record.lock.duration.ms": LOCK_DURATION_MS,
        }

    async def set_up(self) -> None:
        self._client = client = Client(self.simulation, "share admin")
        self._ledger = Ledger(self.simulation, (TOPIC, 0))
        self._histories: list[RecordHistory] = []  # by offset
        self._completed_offsets: set[int] = set()  # whose acceptance or rejection has been confirmed
        self._lagging_offsets: set[int] = set()  # rejected, but part of the lag until they have a dead letter
        self._start_offset = 0  # the highest that the share coordinator has reported
        self._unchecked: dict[int, UnsyncedWrite] = {}  # completed offsets to look up in the state topic
        self._lost_fetches: list[LostFetch] = []
        self._member_ids = (f"member-{number}" for number in itertools.count())
        self._is_drained, epoch = False, 0
        await client.create_topic(TOPIC, 1, {"retention.ms": -1, "internal.segment.bytes": 2_000})
        configs = [{"name": OFFSET_RESET, "config_operation": 0, "value": "earliest"}]
        self._dead_letters = DeadLetterQueue(GROUP_ID, self._ledger, self._delivery_limit)
        if self.rng.random() < 0.8:
            configs += await self._dead_letters.create(client, copies_records=self.rng.random() < 0.7)
        resources = [{"resource_type": GROUP_RESOURCE, "resource_name": GROUP_ID, "configs": configs}]
        response = await (await client.any_broker()).request("incremental_alter_configs", 1, resources=resources)
        check_error(response.responses[0].error_code, (), "IncrementalAlterConfigs")

        async def heartbeat() -> None:
            nonlocal epoch
            response = await (await client.coordinator(GROUP, GROUP_ID)).request(
                "share_group_heartbeat",
                1,
                group_id=GROUP_ID,
                member_id="first",
                member_epoch=epoch,
                subscribed_topic_names=[TOPIC],
            )
            check_error(response.error_code, COORDINATOR_ERRORS, "ShareGroupHeartbeat")
            epoch = response.member_epoch
            if not (response.assignment and response.assignment.topic_partitions):
                raise Retriable("the partition has not been initialized")
            self._topic_id = response.assignment.topic_partitions[0].topic_id

        await client.retry(heartbeat)
        self._state_log = ShareStateLog(GROUP_ID)
        await client.retry(lambda: self._state_log.locate(client))

    async def run(self) -> None:
        clients = [Client(self.simulation, f"share consumer {number}") for number in range(self.rng.randint(2, 4))]
        members = (client.retry(partial(self._run_member, client)) for client in clients)
        await asyncio.gather(self._produce(), self._interrupt_dead_letters(), *members)

    async def _interrupt_dead_letters(self) -> None:
        client = Client(self.simulation, "dead-letter admin")
        while self._dead_letters.is_enabled and not self._is_drained:
            await self.think(10)
            is_writable = self.scenario.is_ending or self.rng.random() < 0.6
            await client.retry(partial(self._dead_letters.set_writable, client, is_writable))

    async def _produce(self) -> None:
        while not self.scenario.is_ending:
            now_ms, count = self.simulation.now_ms(), self.rng.randint(1, 6)
            self._histories += [RecordHistory(self.simulation.now_s) for _ in range(count)]
            await self._ledger.append([batches.Record(self.rng.randbytes(8), timestamp=now_ms) for _ in range(count)])
            await self.think(1.5)
        await self._client.retry(self._check_drained)
        self._is_drained = True

    async def _check_drained(self) -> None:
        await self._check_stored_state(self._client)
        if self._start_offset != len(self._histories):
            raise Retriable(f"the group is at offset {self._start_offset} of {len(self._histories)}")

    async def _probe_stored_state(self, client: Client) -> None:
        try:
            if offsets := [offset for offset, write in self._unchecked.items() if write.is_durable]:
                for offset in offsets:
                    del self._unchecked[offset]
                await self._state_log.check_completed(client, offsets)
            if self.rng.random() < 0.2:
                await self._check_stored_state(client)
        except Retriable:
            client.forget_metadata()

    async def _check_stored_state(self, client: Client) -> None:
        """Check that the share coordinator has everything that was confirmed, because a new leader would load that."""
        connection = await client.coordinator(GROUP, GROUP_ID)
        sent_s = self.simulation.now_s
        start_offset, completed_count = self._start_offset, len(self._completed_offsets - self._lagging_offsets)
        [group] = (await connection.request("describe_share_group_offsets", 1, groups=[{"group_id": GROUP_ID}])).groups
        check_error(group.error_code, COORDINATOR_ERRORS, "DescribeShareGroupOffsets")
        [row] = group.topics[0].partitions
        check_error(row.error_code, SESSION_ERRORS, "DescribeShareGroupOffsets")
        if row.start_offset < 0:  # as in Kafka, this is also the result if the share coordinator is unavailable
            raise Retriable("the start offset is unknown")
        if row.start_offset < start_offset or row.lag > len(self._histories) - completed_count:
            raise Violation(
                f"the stored state is {row}, after the start offset {start_offset} and after confirmed "
                f"acknowledgements of {completed_count} of {len(self._histories)} records"
            )
        for history in self._histories[self._start_offset : row.start_offset]:
            history.completed_s = self.simulation.now_s
        if row.start_offset > self._start_offset:
            previous, self._start_offset = self._start_offset, row.start_offset
            UnsyncedWrite(self.scenario, sent_s, partial(self._rewind, previous))

    def _rewind(self, start_offset: int) -> None:
        self._start_offset = min(self._start_offset, start_offset)
        for history in self._histories[start_offset:]:
            history.completed_s = math.inf

    def _discard_confirmations(self, deliveries: list[Delivery]) -> None:
        self.count("share: power failure before the sync")
        for delivery in deliveries:
            delivery.confirmed_s = math.inf
            self._completed_offsets.discard(delivery.offset)

    async def _run_member(self, client: Client) -> None:
        """Consume with a new member id and session until the first error, and then disconnect."""
        session = Session(next(self._member_ids), await client.leader(self._ledger.partition))
        try:
            await self._update_leadership(session)
            while not self._is_drained:
                leadership = session.leadership
                deliveries = await self._acquire(session)
                await self._process()
                if self.rng.random() < 0.02:
                    raise Retriable("the consumer has crashed")
                if deliveries := [each for each in deliveries if self.rng.random() < 0.97]:
                    await self._acknowledge(session, deliveries)
                    await self._probe_stored_state(client)
                    await self._discard_stale_confirmations(session, deliveries, leadership)
        finally:
            session.connection.close()
            for delivery in session.deliveries:  # the broker may have noticed the disconnection first
                if delivery.confirmed_s == math.inf:
                    delivery.given_up_s = min(delivery.given_up_s, max(session.alive_s, delivery.requested_s))

    async def _process(self) -> None:
        """Wait, mostly until a moment that all members share, so that their state writes overlap."""
        if self.rng.random() < 0.25:
            await self.think(LOCK_DURATION_MS / 1000 if self.rng.random() < 0.2 else 0.3)
        else:
            await asyncio.sleep(-self.simulation.now_s % self.scenario.time_scale + 0.01 * self.rng.random() ** 4)

    async def _update_leadership(self, session: Session) -> bool:
        """Return whether the session's broker has been the leader without interruption since the previous call."""
        response = await session.connection.request("metadata", 12, topics=[{"name": TOPIC}])
        check_error(response.topics[0].error_code, LEADER_ERRORS, "Metadata")
        [row], previous = response.topics[0].partitions, session.leadership
        if row.leader_id < 0:
            raise Retriable("the partition has no leader")
        session.leadership = self.simulation.nodes[row.leader_id - 1].broker, row.leader_epoch
        return session.leadership == previous

    async def _request(self, session: Session, api: str, partition: dict[str, Any], **values: Any) -> Struct:
        topics = [{"topic_id": self._topic_id, "partitions": [{"partition_index": 0, **partition}]}]
        identity = {"group_id": GROUP_ID, "member_id": session.member_id, "share_session_epoch": next(session.epochs)}
        sent_s = self.simulation.now_s
        response = await session.connection.request(api, 2, topics=topics, **identity, **values)
        if not response.error_code:
            session.alive_s = sent_s
        return response

    async def _acquire(self, session: Session) -> list[Delivery]:
        requested_s, count, mode = self.simulation.now_s, self.rng.choice((1, 2, 3, 12)), self.rng.randrange(2)
        limits = {"max_records": count, "batch_size": count, "max_wait_ms": FETCH_WAIT_MS, "min_bytes": 1}
        if not session.connection.is_open:
            raise Retriable("ShareFetch: disconnected")
        try:
            response = await self._request(session, "share_fetch", {}, **limits, share_acquire_mode=mode)
        except Retriable:
            self._lost_fetches.append(LostFetch(session.connection, requested_s, self.simulation.now_s))
            raise
        rows = [row for topic in response.responses for row in topic.partitions]
        for row in (response, *rows):
            check_error(row.error_code, SESSION_ERRORS, f"ShareFetch ({row.error_message})")
        records = [record for row in rows for record in batches.parse_records(row.records or b"")]
        self._ledger.check(records, 0, allows_gaps=True)
        deliveries = [
            Delivery(session.member_id, offset, entry.delivery_count, requested_s, self.simulation.now_s)
            for row in rows
            for entry in row.acquired_records
            for offset in range(entry.first_offset, entry.last_offset + 1)
        ]
        if missing := {each.offset for each in deliveries} - {record.offset for record in records}:
            raise Violation(f"ShareFetch acquired the offsets {sorted(missing)} without returning their records")
        session.deliveries += deliveries
        for delivery in deliveries:
            self._histories[delivery.offset].deliveries.append(delivery)
        if deliveries and await self._update_leadership(session):
            for delivery in deliveries:
                self._histories[delivery.offset].leaderships[session.leadership] += 1
        return sorted(deliveries, key=lambda each: each.offset)

    def _decide(self, delivery: Delivery) -> dict[str, Any]:
        [delivery.ack_type] = types = self.rng.choices((ACCEPT, RELEASE, REJECT), (7, 2, 1))
        delivery.given_up_s = self.simulation.now_s
        self._dead_letters.sent.add((delivery.offset, delivery.ack_type))
        return {"first_offset": delivery.offset, "last_offset": delivery.offset, "acknowledge_types": types}

    async def _acknowledge(self, session: Session, deliveries: list[Delivery]) -> None:
        rows = [self._decide(delivery) for delivery in deliveries]
        response = await self._request(session, "share_acknowledge", {"acknowledgement_batches": rows})
        code = response.error_code or response.responses[0].partitions[0].error_code
        check_error(code, SESSION_ERRORS, "ShareAcknowledge", expected=[ErrorCode.INVALID_RECORD_STATE])
        self.count("share: lost lock" if code else "share: confirmed acknowledgement")
        for delivery in deliveries:
            if code:
                delivery.ack_type = None
                continue
            delivery.confirmed_s = self.simulation.now_s
            if delivery.ack_type != RELEASE:
                self._completed_offsets.add(delivery.offset)
            if delivery.ack_type == REJECT and self._dead_letters.is_enabled:
                self._lagging_offsets.add(delivery.offset)
        first = deliveries[0]
        if not code:
            write = UnsyncedWrite(self.scenario, first.given_up_s, partial(self._discard_confirmations, deliveries))
            self._unchecked |= {each.offset: write for each in deliveries if each.ack_type != RELEASE}
        is_early = code and self.simulation.now_s < first.requested_s + MIN_LOCK_DURATION_S
        if is_early and await self._update_leadership(session) and self._histories[first.offset].has_one_leader:
            raise Violation(f"a lock was lost before its timeout, and without a change of the leader: {deliveries}")

    async def _discard_stale_confirmations(
        self, session: Session, deliveries: list[Delivery], leadership: tuple[object, int]
    ) -> None:
        """Forget the confirmations of a broker that has lost and regained the partition since `leadership`.

        Like Kafka, it confirms and ignores the acknowledgement of a record that another leader has completed.
        """
        await self._update_leadership(session)
        broker = self.simulation.nodes[session.connection.node_id - 1].broker
        if session.leadership != leadership and session.leadership[0] is broker:
            self.count("share: confirmation after a leader change")
            for delivery in deliveries:
                if len(self._histories[delivery.offset].deliveries) > 1:
                    delivery.confirmed_s = math.inf

    async def verify(self) -> None:
        for outcome in await self._dead_letters.verify(self._client):
            self.count(f"share: {outcome}")
        for offset, history in enumerate(self._histories):
            deliveries = [replace(delivery, offset=0) for delivery in history.deliveries]
            outages = [] if history.has_one_leader else [(-math.inf, math.inf)]
            found = find_violations(deliveries, 1, Rules(self._delivery_limit, MIN_LOCK_DURATION_S, outages))
            # A fetch whose response was lost may have used up a delivery.
            count, since_s = max(((each.count, each.requested_s) for each in deliveries), default=(0, history.sent_s))
            if count + self._count_lost_fetches(since_s, history.completed_s) >= self._delivery_limit:
                found.pop(share_checker.Violation.LOST, None)
            if count > len(deliveries) + self._count_lost_fetches(history.sent_s, history.completed_s):
                found[share_checker.Violation.DELIVERY_COUNT] = deliveries
            if found:
                raise Violation(f"offset {offset} of {TOPIC}: {[each.value for each in found]}: {deliveries}")

    def _count_lost_fetches(self, start_s: float, end_s: float) -> int:
        """Return the number of fetches without a response that the broker may have served in a period."""
        return sum(fetch.sent_s < end_s and start_s < fetch.expired_s for fetch in self._lost_fetches)
