"""Group and transaction state is interchangeable between Apache Kafka and Odradek.

One broker creates groups of both protocols and transactions in several states, including a pending transactional offset
commit. The other takes over the log directories, must report the same state, and must let the members and producers
continue. The directories are then handed back.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from tests.support.brokers.log_dirs import wait_for_leaders
from tests.support.brokers.process import BrokerProcess, BrokerSwitcher, KafkaProcess
from tests.support.clients.consumer_groups import RawConsumerMember
from tests.support.clients.groups import RawClassicMember, subscription
from tests.support.clients.offsets import commit
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.clients.transactional_producer import RawProducer
from tests.support.formats import batches

pytestmark = pytest.mark.jvm

PROPERTIES = {
    "offsets.topic.num.partitions": "3",
    "transaction.state.log.num.partitions": "3",
    "group.initial.rebalance.delay.ms": "0",
    "group.consumer.assignment.interval.ms": "0",
}
COORDINATOR_NOT_READY_ERRORS = (14, 15, 16)
GROUPS = ("classic", "consumer", "simple", "emptied")
TRANSACTIONAL_IDS = ("idle", "open", "aborted", "done")


class CoordinatorWorkload:
    """Group members and producers that keep their state across broker switches."""

    def __init__(self, broker: BrokerProcess) -> None:
        self.client = connect(broker)
        self.topic_id = self.client.create_topic("t", 4)
        self.client.create_topic("topic-a", 2)
        protocols = [("range", subscription("t"))]
        self.classic = RawClassicMember(connect(broker), "classic", protocols=protocols, session_timeout_ms=120_000)
        self.dynamic = RawConsumerMember(connect(broker), "consumer", "member-1")
        self.static = RawConsumerMember(connect(broker), "consumer", "member-2", instance="instance")
        # A partition that belongs to the open transaction.
        self.open_partition = 0
        self.producers = {name: RawProducer(connect(broker), name, timeout_ms=600_000) for name in TRANSACTIONAL_IDS}

    def reconnect(self, broker: BrokerProcess) -> None:
        """Reconnect all clients to another broker and wait for its coordinators to load."""
        self.client = connect(broker)
        for participant in (self.classic, self.dynamic, self.static, *self.producers.values()):
            participant.client = connect(broker)
        for topic, partitions in (("t", 4), ("topic-a", 2)):
            wait_for_leaders(broker, topic, partitions)
        for name in GROUPS:
            self._wait(lambda name=name: self.client.request("find_coordinator", 1, key=name, key_type=0))
            self._wait(lambda name=name: self.client.request("describe_groups", 5, groups=[name]).groups[0])
        for name in TRANSACTIONAL_IDS:
            self._wait(lambda name=name: self.client.request("find_coordinator", 1, key=name, key_type=1))
            self._wait(lambda name=name: self._transactions([name])[0])

    def _wait(self, send_request: Callable[[], Any]) -> None:
        eventually(lambda: send_request().error_code not in COORDINATOR_NOT_READY_ERRORS, what="coordinators")

    # --- setup

    def populate(self) -> None:
        """Create groups and transactions in various states."""
        commit(self.client, "simple", "t", 17, metadata="seventeen")
        self.classic.join()
        self.classic.sync({self.classic.member_id: b"an assignment"})
        assert self.classic.commit("t", 5) == 0
        leaver = RawClassicMember(self.client, "emptied", protocols=self.classic.protocols)
        leaver.join()
        leaver.sync({leaver.member_id: b""})
        assert leaver.commit("t", 6) == 0
        assert leaver.leave() == 0
        assert self.dynamic.join(subscribed_topic_names=["t"], subscribed_topic_regex="topic-.*").error_code == 0
        assert self.static.join("t", server_assignor="range").error_code == 0
        eventually(self.is_stable, what="a stable consumer group", interval_s=0.2)
        for name, producer in self.producers.items():
            producer.init()
            if name != "idle":
                assert producer.add_partitions("t", 0, 1) == [0, 0]
                producer.send("t", f"by {name}")
        open_producer = self.producers["open"]
        assert open_producer.add_group("simple") == 0
        assert open_producer.commit_offsets("simple", [("t", 1, 99)]) == [0]
        assert self.producers["aborted"].finish(commit=False) == 0
        assert self.producers["done"].finish(commit=True) == 0
        eventually(lambda: self._states() == {"idle": "Empty", "open": "Ongoing", "aborted": "CompleteAbort",
                                              "done": "CompleteCommit"}, what="markers")  # fmt: skip

    def is_stable(self) -> bool:
        """Send heartbeats and return whether the group is stable with its regex resolved."""
        for member in (self.dynamic, self.static):
            assert member.report_owned().error_code == 0
        [group] = self.client.request("consumer_group_describe", 1, group_ids=["consumer"]).groups
        topics = {part.topic_name for row in group.members for part in row.assignment.topic_partitions}
        return bool(group.group_state == "Stable" and topics == {"t", "topic-a"})

    def _transactions(self, names: list[str]) -> list[Any]:
        return list(self.client.request("describe_transactions", 0, transactional_ids=names).transaction_states)

    def _states(self) -> dict[str, str]:
        return {row.transactional_id: row.transaction_state for row in self._transactions(list(TRANSACTIONAL_IDS))}

    # --- observation

    def snapshot(self) -> dict[str, Any]:
        """Return the state that must be identical on both brokers."""
        listed = self.client.request("list_groups", 5, states_filter=[], types_filter=[])
        transactions = self.client.request("list_transactions", 1, duration_filter=-1)
        assert listed.error_code == transactions.error_code == 0
        return {
            "groups": sorted((g.group_id, g.group_type, g.group_state, g.protocol_type) for g in listed.groups),
            "classic": [self._classic(name) for name in ("classic", "emptied")],
            "consumer": self._consumer(),
            "offsets": {name: self._offsets(name) for name in GROUPS},
            "listed": sorted((t.transactional_id, t.producer_id, t.transaction_state)
                             for t in transactions.transaction_states),
            "described": [self._transaction(row) for row in self._transactions(list(TRANSACTIONAL_IDS))],
            "stable": [self.client.list_offset("t", -1, partition, isolation=1).offset for partition in range(4)],
        }  # fmt: skip

    def _classic(self, name: str) -> Any:
        [group] = self.client.request("describe_groups", 5, groups=[name]).groups
        members = [
            (m.member_id, m.group_instance_id, m.client_id, m.client_host, m.member_metadata, m.member_assignment)
            for m in group.members
        ]
        return group.error_code, group.group_state, group.protocol_type, group.protocol_data, members

    def _consumer(self) -> Any:
        [group] = self.client.request("consumer_group_describe", 1, group_ids=["consumer"]).groups
        members = sorted(
            (
                m.member_id, m.instance_id, m.member_epoch, m.client_id, m.client_host, m.subscribed_topic_names,
                m.subscribed_topic_regex, m.member_type, _partitions(m.assignment), _partitions(m.target_assignment),
            )
            for m in group.members
        )  # fmt: skip
        return group.error_code, group.group_state, group.group_epoch, group.assignment_epoch, members

    def _offsets(self, name: str) -> Any:
        group_request = {"group_id": name, "member_id": None, "member_epoch": -1, "topics": None}
        [group] = self.client.request("offset_fetch", 9, groups=[group_request], require_stable=False).groups
        assert group.error_code == 0, group
        return sorted(
            (topic.name, row.partition_index, row.committed_offset, row.committed_leader_epoch, row.metadata)
            for topic in group.topics
            for row in topic.partitions
        )

    def _transaction(self, row: Any) -> Any:
        topics = sorted((topic.topic, sorted(topic.partitions)) for topic in row.topics)
        return (
            row.transactional_id, row.error_code, row.transaction_state, row.transaction_timeout_ms,
            row.transaction_start_time_ms, row.producer_id, row.producer_epoch, topics,
        )  # fmt: skip

    # --- continued activity

    def resume(self, offset: int) -> None:
        """Heartbeat, commit offsets, complete the open transaction and start another."""
        assert self.classic.heartbeat() == 0
        assert self.classic.commit("t", offset) == 0
        for member in (self.dynamic, self.static):
            before = member.assigned
            assert member.report_owned().error_code == 0
            assert member.assigned == before
        assert _has_pending_commit(self.client, "simple", "t", 1)
        open_producer = self.producers["open"]
        open_producer.send("t", "later", partition=self.open_partition)
        assert open_producer.finish(commit=True) == 0
        eventually(
            lambda: not _has_pending_commit(self.client, "simple", "t", 1),
            what="the transactional offset commit to complete",
        )
        assert (1, offset + 1) not in [(row[1], row[2]) for row in self._offsets("simple")]
        self.open_partition = 2
        assert open_producer.add_partitions("t", 2) == [0]
        assert open_producer.add_group("simple") == 0
        assert open_producer.commit_offsets("simple", [("t", 1, offset + 1)]) == [0]
        self.producers["idle"].init()
        assert self.producers["idle"].epoch > 0


def connect(broker: BrokerProcess) -> RawClient:
    return RawClient((broker.host, broker.port))


def _partitions(assignment: Any) -> list[Any]:
    return sorted((part.topic_name, sorted(part.partitions)) for part in assignment.topic_partitions)


def _has_pending_commit(client: RawClient, group: str, topic: str, partition: int) -> bool:
    """Return whether an open transaction has a pending offset commit for the partition."""
    topics = [{"name": topic, "partition_indexes": [partition]}]
    response = client.request("offset_fetch", 7, group_id=group, topics=topics, require_stable=True)
    return bool(response.topics[0].partitions[0].error_code == 88)


@pytest.mark.sampled(one_in=2)
@pytest.mark.parametrize(
    ("first", "second"),
    [(BrokerProcess, KafkaProcess), (KafkaProcess, BrokerProcess)],
    ids=["odradek-first", "kafka-first"],
)
def test_groups_and_transactions_survive_broker_switch(
    switch_broker: BrokerSwitcher, first: type[BrokerProcess], second: type[BrokerProcess]
) -> None:
    broker = switch_broker(first)
    workload = CoordinatorWorkload(broker)
    workload.populate()
    for number, broker_type in enumerate((second, first, second)):
        before = workload.snapshot()
        assert broker.stop() in (0, 143)
        broker = switch_broker(broker_type)
        workload.reconnect(broker)
        assert workload.snapshot() == before
        workload.resume(100 * (number + 1))
    assert batches.parse_records(workload.client.fetch_all("t"))
