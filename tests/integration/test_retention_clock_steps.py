"""Nothing expires while the wall clock is briefly ahead, but it does after the machine was off."""

from __future__ import annotations

import time
from pathlib import Path

import pytest

from tests.integration.conftest import address
from tests.support.brokers.process import BrokerFactory, is_reference_run
from tests.support.clients.groups import RawClassicMember, find_coordinator
from tests.support.clients.offsets import fetch_committed
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.clients.transactional_producer import RawProducer
from tests.support.faults.disk import wait_until_cleaned
from tests.support.formats import batches
from tests.support.harnesses.clocks import ShiftedClock, now_ms

pytestmark = pytest.mark.skipif(is_reference_run(), reason="shifts the clock of a Python process")

MONTH_S = 30 * 86_400
STEP_DURATION_S = 3.0
"""Longer than strict retention sleeps."""
PROPERTIES = {
    "offsets.topic.num.partitions": "1",
    "transaction.state.log.num.partitions": "1",
    "group.initial.rebalance.delay.ms": "0",
    "log.initial.task.delay.ms": "0",
    "log.retention.check.interval.ms": "200",
    "offsets.retention.check.interval.ms": "200",
    "producer.id.expiration.check.interval.ms": "200",
    "transaction.remove.expired.transaction.cleanup.interval.ms": "200",
    "remote.log.storage.system.enable": "true",
    "remote.log.manager.task.interval.ms": "200",
}
TOPICS = {
    "plain": {},
    "strict": {"retention_strict": "true"},
    "tiered": {"remote_storage_enable": "true", "local_retention_ms": "1"},
}


def list_survivors(client: RawClient) -> set[str]:
    producers = client.request("describe_producers", 0, topics=[{"name": "plain", "partition_indexes": [0]}])
    states = {
        "offset": fetch_committed(client, "group", "plain")[0] == 1,
        "producer": producers.topics[0].partitions[0].active_producers,
        "transactional id": client.request("list_transactions", 0).transaction_states,
    }
    return {name for name, exists in states.items() if exists} | {t for t in TOPICS if not client.start_offset(t)}


def test_a_brief_step_deletes_nothing_but_a_month_of_downtime_does(
    tmp_path: Path, broker_factory: BrokerFactory
) -> None:
    clock, store = ShiftedClock(tmp_path / "clock"), {"odradek.object.store.url": (tmp_path / "store").as_uri()}
    broker = broker_factory(PROPERTIES | store, environment=clock.environment)
    with RawClient(address(broker)) as client:
        for topic, configs in TOPICS.items():
            client.create_topic(topic, **configs)
            client.append(topic, batches.from_values("record", timestamp=now_ms()))
        producer = RawProducer(client, "id").init()
        assert producer.add_partitions("plain", 0) == [0]
        producer.send("plain", "record")
        assert producer.finish(commit=True) == 0
        find_coordinator(client, "group")
        member = RawClassicMember(client, "group")
        member.become_stable()
        assert member.commit("plain", 1) == 0
        member.leave()
        eventually(lambda: list((tmp_path / "store").rglob("*.log")))
        clock.set(MONTH_S)
        time.sleep(STEP_DURATION_S)
        clock.set(0)
        assert list_survivors(client) == {*TOPICS, "offset", "producer", "transactional id"}
    assert broker.stop() == 0
    clock.set(MONTH_S)
    broker.start()
    with RawClient(address(broker)) as client:
        find_coordinator(client, "group")
        for topic in TOPICS:
            client.wait_for_topic(topic, 1)
        eventually(lambda: not list_survivors(client))


def test_a_tombstone_that_is_cleaned_during_a_step_gets_its_whole_retention(
    tmp_path: Path, broker_factory: BrokerFactory
) -> None:
    """A virtual machine that was paused sees a step, which persists."""
    clock = ShiftedClock(tmp_path / "clock")
    broker = broker_factory({"log.cleaner.backoff.ms": "50"}, environment=clock.environment)
    clock.set(MONTH_S)
    started_ms = clock.now_ms()
    with broker.connect() as client:
        client.create_topic("t", cleanup_policy="compact", segment_ms="1", delete_retention_ms="60000")
        for delay_ms in (0, 10):
            client.append("t", batches.build([batches.Record(None, b"key", timestamp=started_ms + delay_ms)]))
        wait_until_cleaned(broker, "t", 1)
        tombstone = batches.parse(client.fetch_all("t"))[0]
    assert tombstone.base_timestamp >= started_ms + 60_000  # the delete horizon
