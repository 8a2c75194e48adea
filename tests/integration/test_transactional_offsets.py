"""Offsets committed in a transaction take effect only if it commits."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from tests.integration.conftest import address
from tests.support.brokers.process import BrokerProcess
from tests.support.clients.groups import find_coordinator
from tests.support.clients.offsets import commit, fetch_committed
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.clients.transactional_producer import RawProducer, fetch_offset, find_transaction_coordinator
from tests.support.formats import batches

PROPERTIES = {
    "transaction.state.log.num.partitions": "1",
    "offsets.topic.num.partitions": "1",
    "offset.metadata.max.bytes": "4096",
    "transaction.abort.timed.out.transaction.cleanup.interval.ms": "1000",
}
UNKNOWN_PARTITION, METADATA_TOO_LARGE, ILLEGAL_GENERATION, UNSTABLE = 3, 12, 22, 88
NO_OFFSET = -1


class Scenario:
    """A group with a committed offset, and a producer that commits for it."""

    def __init__(self, client: RawClient, make_name: Callable[..., str], *, partitions: int = 1) -> None:
        self.topic, self.group = make_name(), make_name("group")
        client.create_topic(self.topic, partitions)
        find_coordinator(client, self.group)
        commit(client, self.group, self.topic, 10)
        self.producer = RawProducer(client, make_name("txn"), timeout_ms=60_000).init()

    @property
    def client(self) -> RawClient:
        return self.producer.client

    def commit_pending_offset(self, offset: int) -> None:
        assert self.producer.add_group(self.group) == 0
        assert self.producer.commit_offsets(self.group, [(self.topic, 0, offset)]) == [0]

    def end(self, *, commit: bool) -> None:
        assert self.producer.finish(commit=commit) == 0
        eventually(lambda: self.fetch(stable=True)[1] == 0, what="the pending offsets to be resolved")

    def fetch(self, *, stable: bool = False) -> tuple[int, int]:
        return fetch_offset(self.client, self.group, self.topic, stable=stable)


@pytest.fixture
def scenario(client: RawClient, make_name: Callable[..., str]) -> Scenario:
    return Scenario(client, make_name)


def restart(broker: BrokerProcess, scenario: Scenario, *, is_killed: bool) -> RawClient:
    broker.kill() if is_killed else broker.stop()
    broker.start()
    scenario.producer.client = RawClient(address(broker))
    find_coordinator(scenario.client, scenario.group)
    find_transaction_coordinator(scenario.client, scenario.producer.transactional_id)
    return scenario.client


def test_pending_offsets_are_hidden_and_dropped_on_abort(scenario: Scenario) -> None:
    scenario.commit_pending_offset(20)
    assert scenario.fetch() == (10, 0)
    assert scenario.fetch(stable=True) == (NO_OFFSET, UNSTABLE)
    for version in range(7, 10):
        assert is_unstable(scenario, version), version
    scenario.end(commit=False)
    assert scenario.fetch(stable=True) == scenario.fetch() == (10, 0)


def is_unstable(scenario: Scenario, version: int) -> bool:
    """Return whether OffsetFetch with require_stable reports UNSTABLE_OFFSET_COMMIT."""
    topics = [{"name": scenario.topic, "partition_indexes": [0]}]
    if version < 8:
        found = scenario.client.request(
            "offset_fetch", version, group_id=scenario.group, topics=topics, require_stable=True
        ).topics
    else:
        groups = [{"group_id": scenario.group, "topics": topics}]
        [group] = scenario.client.request("offset_fetch", version, groups=groups, require_stable=True).groups
        assert group.error_code == 0
        found = group.topics
    [[row]] = [topic.partitions for topic in found]
    return bool(row.error_code == UNSTABLE and row.committed_offset == NO_OFFSET)


@pytest.mark.parametrize("is_killed", [False, True], ids=["stopped", "killed"])
def test_pending_offsets_survive_restart(broker: BrokerProcess, scenario: Scenario, is_killed: bool) -> None:
    scenario.client.append(scenario.topic, batches.from_values(*["x"] * 30))
    scenario.commit_pending_offset(30)
    with restart(broker, scenario, is_killed=is_killed):
        assert scenario.fetch(stable=True) == (NO_OFFSET, UNSTABLE)
        scenario.end(commit=True)
        assert scenario.fetch() == (30, 0)
    with restart(broker, scenario, is_killed=is_killed):
        assert scenario.fetch(stable=True) == (30, 0)


def test_later_commit_record_wins(broker: BrokerProcess, scenario: Scenario) -> None:
    scenario.commit_pending_offset(40)
    commit(scenario.client, scenario.group, scenario.topic, 35)
    scenario.end(commit=True)
    assert scenario.fetch(stable=True) == (35, 0)
    with restart(broker, scenario, is_killed=False):
        assert scenario.fetch(stable=True) == (35, 0)


def test_pending_offsets_are_dropped_on_transaction_timeout(
    client: RawClient, connect: Callable[..., RawClient], scenario: Scenario, make_name: Callable[..., str]
) -> None:
    abandoned = RawProducer(connect(), make_name("txn"), timeout_ms=2000).init()
    assert abandoned.add_group(scenario.group) == 0
    assert abandoned.commit_offsets(scenario.group, [(scenario.topic, 0, 50)]) == [0]
    abandoned.client.close()
    other = RawProducer(client, make_name("txn")).init()
    assert scenario.fetch(stable=True) == (NO_OFFSET, UNSTABLE)
    eventually(
        lambda: scenario.fetch(stable=True) == (10, 0), timeout_s=8, what="the abandoned transaction to be aborted"
    )
    scenario.producer = other
    scenario.commit_pending_offset(60)
    scenario.end(commit=True)
    assert scenario.fetch(stable=True) == (60, 0)


@pytest.mark.parametrize("version", range(6))
def test_invalid_transactional_commit_is_rejected(
    scenario: Scenario, make_name: Callable[..., str], version: int
) -> None:
    if not scenario.client.supports("txn_offset_commit", version):
        pytest.skip(f"TxnOffsetCommit v{version} is not supported")
    producer, unknown = scenario.producer, make_name("group")
    assert producer.add_group(scenario.group) == producer.add_group(unknown) == 0
    offsets = [(scenario.topic, 0, 20), (scenario.topic, 7, 20)]
    assert producer.commit_offsets(scenario.group, offsets, version=version) == [0, UNKNOWN_PARTITION]
    if version >= 3:
        member = {"generation_id": 3, "member_id": "m"}
        assert producer.commit_offsets(unknown, offsets[:1], version=version, **member) == [ILLEGAL_GENERATION]
    scenario.end(commit=True)
    assert scenario.fetch(stable=True) == (20, 0)
    assert fetch_offset(scenario.client, unknown, scenario.topic, stable=True) == (NO_OFFSET, 0)


def test_transactional_metadata_is_stored_unless_too_large(
    broker: BrokerProcess, client: RawClient, make_name: Callable[..., str]
) -> None:
    scenario = Scenario(client, make_name, partitions=4)
    producer = scenario.producer
    assert producer.add_group(scenario.group) == 0
    texts = ["m" * 4096, "m" * 4097, None, "ünï"]
    codes = [
        producer.commit_offsets(scenario.group, [(scenario.topic, partition, partition)], metadata=text)
        for partition, text in enumerate(texts)
    ]
    assert codes == [[0], [METADATA_TOO_LARGE], [0], [0]]
    scenario.end(commit=True)
    expected = {0: (0, texts[0]), 1: (NO_OFFSET, ""), 2: (2, ""), 3: (3, texts[3])}

    def stored() -> dict[int, tuple[int, str]]:
        topics = [{"name": scenario.topic, "partition_indexes": list(expected)}]
        response = scenario.client.request(
            "offset_fetch", 7, group_id=scenario.group, topics=topics, require_stable=True
        )
        [topic] = response.topics
        assert {row.error_code for row in topic.partitions} == {0}
        return {row.partition_index: (row.committed_offset, row.metadata) for row in topic.partitions}

    assert stored() == expected
    with restart(broker, scenario, is_killed=False):
        assert stored() == expected
        assert fetch_committed(scenario.client, scenario.group, scenario.topic)[0] == 0
