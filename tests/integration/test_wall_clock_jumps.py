"""Groups, producers and transactions keep working when the wall clock jumps."""

from __future__ import annotations

import re
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.integration.conftest import address, check_health
from tests.support.brokers.process import BrokerProcess, is_reference_run
from tests.support.clients.groups import RawClassicMember, describe, find_coordinator, subscription
from tests.support.clients.offsets import fetch_committed
from tests.support.clients.raw_client import RawClient
from tests.support.clients.transactional_producer import RawProducer, find_transaction_coordinator, wait_for_markers
from tests.support.clients.transactions import read_committed
from tests.support.formats import batches
from tests.support.harnesses.clocks import ShiftedClock

pytestmark = pytest.mark.skipif(is_reference_run(), reason="shifts the clock of a Python process")

HOUR_S = 3600
FENCED = 90
SESSION_MS = 6000
LONGER_THAN_A_SESSION_S = 8.0
PROPERTIES = {
    "offsets.topic.num.partitions": "1",
    "transaction.state.log.num.partitions": "1",
    "transaction.abort.timed.out.transaction.cleanup.interval.ms": "500",
    "offsets.retention.check.interval.ms": "500",
    "log.retention.check.interval.ms": "500",
    "log.flush.offset.checkpoint.interval.ms": "500",
    "log.initial.task.delay.ms": "0",
    "group.initial.rebalance.delay.ms": "500",
}


def two_members(broker: BrokerProcess, group: str, topic: str) -> list[RawClassicMember]:
    """Join two members in the same generation."""
    members = [
        RawClassicMember(
            RawClient(address(broker)), group, (("range", subscription(topic)),), session_timeout_ms=SESSION_MS
        )
        for _ in range(2)
    ]
    for member in members:
        member.start_join()
    leaders = [member.receive_join().leader for member in members]
    members.sort(key=lambda member: member.member_id == leaders[0])
    for member in members:  # the leader last
        member.send_sync({peer.member_id: b"part" for peer in members} if member is members[1] else None)
    assert [member.receive_sync().error_code for member in members] == [0, 0]
    return members


class Workload:
    """Client activity that runs while the clock changes."""

    def __init__(self, client: RawClient, members: list[RawClassicMember], producer: RawProducer, topic: str) -> None:
        self.client, self.members, self.producer, self.topic = client, members, producer, topic
        self.count = 0

    def step(self) -> None:
        """Send heartbeats, an offset commit, a non-transactional record and a full transaction."""
        self.count += 1
        assert [member.heartbeat() for member in self.members] == [0, 0]
        assert self.members[0].commit(self.topic, self.count) == 0
        self.client.append(self.topic, batches.from_values("plain", timestamp=int(time.time() * 1000)))
        assert self.producer.add_partitions(self.topic, 0) == [0]
        self.producer.send(self.topic, "in a transaction")
        assert self.producer.finish(commit=True) == 0
        wait_for_markers(self.client, self.topic)

    def run_for(self, seconds: float) -> None:
        started = time.monotonic()
        while time.monotonic() - started < seconds:
            self.step()
            time.sleep(0.2)


def negative_values(page: str) -> list[str]:
    return [line for line in page.splitlines() if re.search(r" -[0-9]", line) and not line.startswith("#")]


def test_clients_survive_backward_and_forward_clock_jumps(
    tmp_path: Path, broker_factory: Callable[..., BrokerProcess]
) -> None:
    clock = ShiftedClock(tmp_path / "clock")
    broker = broker_factory(PROPERTIES, environment=clock.environment)
    topic, group = "t", "g"
    with RawClient(address(broker)) as client:
        client.create_topic(topic, retention_ms="-1", message_timestamp_before_max_ms=str(2**62))
        client.create_topic("other", message_timestamp_before_max_ms=str(2**62))
        find_coordinator(client, group)
        initial_negatives = negative_values(broker.http_get("/metrics"))
        members = two_members(broker, group, topic)
        generation = members[0].generation
        workload = Workload(client, members, RawProducer(client, "id").init(), topic)
        workload.step()
        # The second jump is two hours forward, which exceeds the transaction timeout and may fence the producer.
        for shift_s, outcomes in ((-HOUR_S, {0}), (HOUR_S, {0, FENCED})):
            spanning_producer = RawProducer(client, f"over{shift_s}").init()
            assert spanning_producer.add_partitions("other", 0) == [0]
            spanning_producer.send("other", "over the step")
            clock.set(shift_s)
            workload.run_for(LONGER_THAN_A_SESSION_S)
            assert spanning_producer.finish(commit=True) in outcomes
            wait_for_markers(client, "other")
            newcomer = RawClassicMember(RawClient(address(broker)), f"g{shift_s}", session_timeout_ms=SESSION_MS)
            newcomer.become_stable()
            assert newcomer.heartbeat() == 0
        row = describe(client, group)
        assert (row.group_state, len(row.members)) == ("Stable", 2)
        assert {member.generation for member in members} == {generation}
        assert negative_values(broker.http_get("/metrics")) == initial_negatives
        records = len(read_committed(client, topic))
        assert records == 2 * workload.count
    broker.restart()
    with RawClient(address(broker)) as client:
        client.wait_for_topic(topic, 1)
        find_coordinator(client, group)
        find_transaction_coordinator(client, "id")
        assert len(read_committed(client, topic)) == records
        assert fetch_committed(client, group, topic)[0] == workload.count
        members = two_members(broker, group, topic)
        assert members[0].generation > generation
        Workload(client, members, RawProducer(client, "id").init(), topic).step()
    check_health(broker)
