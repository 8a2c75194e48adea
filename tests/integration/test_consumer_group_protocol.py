"""KIP-848 consumer groups, tested with raw requests and confluent-kafka."""

from __future__ import annotations

import threading
import uuid
from collections.abc import Callable
from typing import Any

import pytest
from confluent_kafka import Consumer, TopicPartition

from tests.support.brokers.process import BrokerProcess
from tests.support.clients.consumer_groups import RawConsumerMember
from tests.support.clients.groups import find_coordinator
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.clients.stock.librdkafka import GroupMember
from tests.support.clients.transactional_producer import RawProducer
from tests.support.formats import batches

PROPERTIES = {
    "offsets.topic.num.partitions": "1",
    "transaction.state.log.num.partitions": "1",
    "group.consumer.min.heartbeat.interval.ms": "300",
    "group.consumer.heartbeat.interval.ms": "300",
}
ILLEGAL_GENERATION, UNKNOWN_MEMBER, INVALID_REQUEST, GROUP_ID_NOT_FOUND, FENCED_EPOCH, UNSUPPORTED_ASSIGNOR = (
    22,
    25,
    42,
    69,
    110,
    112,
)
STALE_EPOCH, BAD_REGEX = 113, 128


def new_member(client: RawClient, group: str, **options: Any) -> RawConsumerMember:
    return RawConsumerMember(client, group, str(uuid.uuid4()), **options)


@pytest.fixture
def group(client: RawClient, make_name: Callable[..., str]) -> str:
    name = make_name("group")
    find_coordinator(client, name)
    return name


# --- heartbeat validation


@pytest.mark.parametrize("version", [0, 1])
def test_join_requires_empty_owned_partitions(
    client: RawClient, group: str, make_name: Callable[..., str], version: int
) -> None:
    topic = make_name()
    client.create_topic(topic)
    member = new_member(client, group, version=version)
    rejected = member.join(topic, topic_partitions=None)
    assert (rejected.error_code, rejected.assignment) == (INVALID_REQUEST, None)
    assert "TopicPartitions" in rejected.error_message
    admitted = member.join(topic)
    assert (admitted.error_code, admitted.error_message) == (0, None)
    assert admitted.member_epoch > 0
    assert admitted.heartbeat_interval_ms == 300
    assert member.leave().error_code == 0


INVALID_HEARTBEATS = {
    "epoch -3": ({"member_epoch": -3}, INVALID_REQUEST, "Epoch"),
    "an epoch of an unknown group": ({"member_epoch": 5}, GROUP_ID_NOT_FOUND, "not found"),
    "leaving an unknown group": ({"member_epoch": -1}, GROUP_ID_NOT_FOUND, "not found"),
    "an unknown assignor": ({"member_epoch": 0, "server_assignor": "foo"}, UNSUPPORTED_ASSIGNOR, "uniform"),
    "no member id": ({"member_epoch": 0, "member_id": ""}, INVALID_REQUEST, "MemberId"),
    "no group id": ({"member_epoch": 0, "group_id": ""}, INVALID_REQUEST, "GroupId"),
    "a blank instance id": ({"member_epoch": 0, "instance_id": ""}, INVALID_REQUEST, "InstanceId"),
    "a blank rack": ({"member_epoch": 0, "rack_id": ""}, INVALID_REQUEST, "RackId"),
    "no rebalance timeout": ({"member_epoch": 0, "rebalance_timeout_ms": -1}, INVALID_REQUEST, "RebalanceTimeout"),
    "no subscription": ({"member_epoch": 0, "subscribed_topic_names": None}, INVALID_REQUEST, "SubscribedTopic"),
    "a static leave without an instance id": ({"member_epoch": -2}, INVALID_REQUEST, "InstanceId"),
    "a bad regular expression": (
        {"member_epoch": 0, "subscribed_topic_names": None, "subscribed_topic_regex": "("},
        BAD_REGEX,
        "(",
    ),
}


@pytest.mark.parametrize("case", INVALID_HEARTBEATS)
def test_invalid_heartbeat_is_rejected(client: RawClient, group: str, case: str) -> None:
    fields, code, message_part = INVALID_HEARTBEATS[case]
    full = {"rebalance_timeout_ms": 60_000, "subscribed_topic_names": ["t"], "topic_partitions": []}
    response = new_member(client, group).heartbeat(**(full | fields))
    assert response.error_code == code, response
    assert message_part in response.error_message
    assert (response.member_epoch, response.assignment) == (0, None)


def test_unknown_member_or_wrong_epoch_is_rejected(
    client: RawClient, group: str, make_name: Callable[..., str]
) -> None:
    topic = make_name()
    client.create_topic(topic)
    member = new_member(client, group)
    assert member.join(topic).error_code == 0
    current = member.epoch
    unknown_member = new_member(client, group)
    unknown_member.epoch = current
    assert unknown_member.heartbeat().error_code == UNKNOWN_MEMBER
    for epoch in (current + 1, current - 1 or current + 2):
        member.epoch = epoch
        response = member.heartbeat()
        assert response.error_code == FENCED_EPOCH
        assert str(epoch) in response.error_message


# --- offset commits


def commit(client: RawClient, group: str, topic: str, member_id: str, epoch: int, *, version: int = 9) -> int:
    row = {"partition_index": 0, "committed_offset": 1, "committed_metadata": ""}
    response = client.request(
        "offset_commit",
        version,
        group_id=group,
        generation_id_or_member_epoch=epoch,
        member_id=member_id,
        topics=[{"name": topic, "partitions": [row]}],
    )
    return int(response.topics[0].partitions[0].error_code)


def test_commit_with_wrong_member_or_epoch_is_rejected(
    client: RawClient, group: str, make_name: Callable[..., str]
) -> None:
    topic = make_name()
    client.create_topic(topic, 2)
    member, other = new_member(client, group), new_member(client, group)
    assert member.join(topic).error_code == 0
    current = member.epoch
    assert commit(client, group, topic, member.member_id, current) == 0
    assert commit(client, group, topic, member.member_id, current + 1) == STALE_EPOCH
    assert commit(client, group, topic, other.member_id, current) == UNKNOWN_MEMBER
    producer = RawProducer(client, make_name("txn")).init()
    assert producer.add_group(group) == 0
    for version in client.supported_versions("txn_offset_commit", 3, 4, 5, 6):

        def txn_commit(version: int = version, **member: Any) -> int:
            return producer.commit_offsets(group, [(topic, 0, 5)], version=version, **member)[0]

        stale = STALE_EPOCH if version >= 6 else ILLEGAL_GENERATION
        identity = {"member_id": member.member_id, "generation_id": current}
        assert txn_commit(**identity) == 0
        assert txn_commit() == 0, "member metadata is optional"
        assert txn_commit(**(identity | {"generation_id": current + 1})) == stale, version
        assert txn_commit(**(identity | {"member_id": other.member_id})) == UNKNOWN_MEMBER, version
        assert txn_commit(**(identity | {"generation_id": -1})) == stale, version
    assert producer.finish(commit=True) == 0


# --- rebalancing with a real client


class TrackingMember(GroupMember):
    """A consumer thread that also records its revocations, and assignments that conflict with other owners."""

    lock = threading.Lock()
    """Shared by all instances, which check each assignment against the others."""

    def __init__(
        self, broker: BrokerProcess, group: str, topic: str, owners: dict[int, TrackingMember], protocol: str
    ) -> None:
        self.assigned: set[int] = set()
        self.conflicts: list[str] = []
        self.revoked: set[int] = set()
        self._owners = owners
        config = {"partition_assignment_strategy": "range"} if protocol == "classic" else {}
        super().__init__(broker.bootstrap, group, [topic], protocol, **config)

    def _subscribe(self, topics: list[str]) -> None:
        self._consumer.subscribe(topics, on_assign=self._on_assign, on_revoke=self._on_revoke, on_lost=self._on_revoke)

    def _on_assign(self, _: Consumer, partitions: list[TopicPartition]) -> None:
        with self.lock:
            for tp in partitions:
                if self._owners.get(tp.partition, self) is not self:
                    self.conflicts.append(f"{tp.partition} has an owner")
                self._owners[tp.partition] = self
                self.assigned.add(tp.partition)

    def _on_revoke(self, _: Consumer, partitions: list[TopicPartition]) -> None:
        with self.lock:
            for tp in partitions:
                self._owners.pop(tp.partition, None)
                self.assigned.discard(tp.partition)
                self.revoked.add(tp.partition)


PARTITIONS = 6


def is_fully_assigned(owners: dict[int, TrackingMember], readers: list[TrackingMember]) -> bool:
    with TrackingMember.lock:
        return len(owners) == PARTITIONS and {owners[partition] for partition in owners} == set(readers)


def test_rebalance_revokes_only_moved_partitions(
    broker: BrokerProcess, client: RawClient, group: str, make_name: Callable[..., str]
) -> None:
    topic = make_name()
    client.create_topic(topic, PARTITIONS)
    owners: dict[int, TrackingMember] = {}
    readers = [TrackingMember(broker, group, topic, owners, "consumer") for _ in range(2)]
    late: TrackingMember | None = None
    try:
        eventually(lambda: is_fully_assigned(owners, readers), what="partitions to be assigned to two consumers")
        before = [set(reader.assigned) for reader in readers]
        for reader in readers:
            reader.revoked.clear()
        late = TrackingMember(broker, group, topic, owners, "consumer")
        eventually(
            lambda: is_fully_assigned(owners, [*readers, late]) and len(late.assigned) == 2,
            what="partitions to be assigned to three consumers",
        )
        for reader, owned in zip(readers, before, strict=True):
            assert reader.revoked == owned - reader.assigned, "only reassigned partitions are revoked"
            assert len(reader.assigned) == 2
        late.stop()
        eventually(
            lambda: is_fully_assigned(owners, readers), what="partitions to return to the two remaining consumers"
        )
        for partition in range(PARTITIONS):
            client.append(topic, batches.from_values("v"), partition)
        expected = [(topic, partition, 0) for partition in range(PARTITIONS)]
        eventually(
            lambda: sorted(readers[0].consumed + readers[1].consumed) == expected,
            what="each record to be consumed exactly once",
        )
    finally:
        for reader in (*readers, *([late] if late is not None else [])):
            reader.stop()
    assert [reader.conflicts for reader in (*readers, late)] == [[], [], []]


def test_members_of_both_protocols_share_group(
    broker: BrokerProcess, client: RawClient, group: str, make_name: Callable[..., str]
) -> None:
    topic = make_name()
    client.create_topic(topic, PARTITIONS)
    owners: dict[int, TrackingMember] = {}
    readers = [TrackingMember(broker, group, topic, owners, "classic")]
    try:
        eventually(lambda: is_fully_assigned(owners, readers), what="the classic consumer's assignment")
        readers.append(TrackingMember(broker, group, topic, owners, "consumer"))
        eventually(lambda: is_fully_assigned(owners, readers), what="both consumers to have partitions")
        [row] = [row for row in client.request("list_groups", 5).groups if row.group_id == group]
        assert row.group_type == "consumer"
    finally:
        for reader in readers:
            reader.stop()
