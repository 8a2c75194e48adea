"""A SIGKILL while scheduled records are not yet due must not cause early delivery, loss or duplication."""

from __future__ import annotations

import random

import pytest

from odradek.broker.tools.verify.verifier import LogDirVerifier
from odradek.storage.env.posix import PosixFileSystem
from tests.crash.random_kills import KillSchedule, connect
from tests.crash.scheduled_workloads import (
    DELAYS_MS,
    AcknowledgedRecords,
    ScheduledConsumer,
    ScheduledMember,
    ScheduledProducer,
    ScheduledTransactions,
)
from tests.crash.workloads import Workload, apply_to_all
from tests.support.brokers.process import BrokerFactory, is_reference_run
from tests.support.clients.raw_client import eventually

pytestmark = pytest.mark.skipif(is_reference_run(), reason="Apache Kafka has no scheduled topics")

TOPICS = {"later": "false", "later-direct": "true"}  # values of the preallocate config
PARTITIONS = 6
TOPIC_PARTITIONS = [(topic, partition) for topic in TOPICS for partition in range(PARTITIONS)]
UNCERTAINTY_MS = 60
ROUNDS = 4
KILLS = KillSchedule(uptime_range_s=(0.1, 0.5), max_startup_s=0.3, startup_kill_probability=0.25)
PROPERTIES = {
    "odradek.log.delivery.clock.uncertainty.ms": str(UNCERTAINTY_MS),
    "transaction.state.log.num.partitions": "2",
    "offsets.topic.num.partitions": "2",
}


@pytest.mark.timeout(300)
def test_scheduled_records_survive_kills_and_are_delivered_once_when_due(
    broker_factory: BrokerFactory, rng: random.Random
) -> None:
    broker = broker_factory(PROPERTIES)
    with connect(broker) as client:
        for topic, preallocate in TOPICS.items():
            options = {"preallocate": preallocate, "segment_ms": "1500"}  # a few segments
            client.create_topic(topic, PARTITIONS, delivery_mode="scheduled", **options)
    acknowledged = AcknowledgedRecords()
    producer = ScheduledProducer(broker, TOPIC_PARTITIONS, acknowledged)
    transactions = ScheduledTransactions(broker, TOPIC_PARTITIONS, acknowledged)
    assigned_consumer = ScheduledConsumer(broker, TOPIC_PARTITIONS, UNCERTAINTY_MS)
    member = ScheduledMember(broker, TOPIC_PARTITIONS, UNCERTAINTY_MS)
    workloads: list[Workload] = [producer, transactions, assigned_consumer, member]
    apply_to_all(workloads, Workload.start)
    try:
        eventually(lambda: sum(member.committed.values()) > 0 and transactions.committed > 0, timeout_s=30)
        for _ in range(ROUNDS):
            before = len(acknowledged.records)
            eventually(
                lambda before=before: (
                    (len(acknowledged.records) > before and acknowledged.pending_count() > 0)
                    or collect_failures(workloads)
                ),
                timeout_s=30,
            )
            KILLS.kill_and_start(broker, rng)
            assert not collect_failures(workloads)
        apply_to_all([producer, transactions], Workload.stop)
        for reader in (assigned_consumer, member):
            eventually(
                lambda reader=reader: reader.failure is not None or acknowledged.records.items() <= reader.seen.items(),
                timeout_s=max(DELAYS_MS) / 1000 + 30,
            )
    finally:
        apply_to_all([producer, transactions], Workload.stop)
        apply_to_all([assigned_consumer, member], Workload.stop)
    for reader in (assigned_consumer, member):
        assert not acknowledged.aborted_values & set(reader.seen.values()), "aborted records were read"
        assert len(set(reader.seen.values())) == len(reader.seen), "a record is duplicated"
    assert producer.count <= len(acknowledged.records)
    assert broker.stop() == 0
    findings = LogDirVerifier(PosixFileSystem(), list(map(str, broker.log_directories))).run().findings
    assert not [finding for finding in findings if finding.is_error]


def collect_failures(workloads: list[Workload]) -> list[BaseException]:
    return [workload.failure for workload in workloads if workload.failure is not None]
