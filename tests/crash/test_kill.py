"""Repeated SIGKILL at random times under load."""

from __future__ import annotations

import random

import pytest

from tests.crash.random_kills import KillSchedule, connect
from tests.crash.workloads import (
    GroupMember,
    IdempotentProducer,
    Ledger,
    NonIdempotentProducer,
    Workload,
    apply_to_all,
    committed_offset,
    create_consumer,
)
from tests.support.brokers.process import BrokerFactory, BrokerProcess
from tests.support.clients.raw_client import eventually
from tests.support.formats import batches
from tests.support.runner.sweeps import sized

# About one startup in five is killed during recovery.
KILLS = KillSchedule(uptime_range_s=(0, 0.8), max_startup_s=0.4, startup_kill_probability=0.2)
GROUP = "survivors"


@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("preallocate", "rounds"),
    [("false", sized(3, full=50)), pytest.param("true", sized(5, full=10), marks=pytest.mark.slow)],
)
def test_acknowledged_records_are_not_lost_or_duplicated_across_kills(
    broker_factory: BrokerFactory, rng: random.Random, preallocate: str, rounds: int
) -> None:
    broker = broker_factory({"log.segment.bytes": str(1024 * 1024), "log.preallocate": preallocate})
    ledgers = {name: Ledger(name) for name in ("plain", "idempotent")}
    with connect(broker) as client:
        for name in ledgers:
            client.create_topic(name)
    non_idempotent = NonIdempotentProducer(broker, ledgers["plain"])
    idempotent = IdempotentProducer(broker, ledgers["idempotent"])
    member = GroupMember(broker, "idempotent", GROUP)
    workloads: list[Workload] = [non_idempotent, idempotent, member]
    apply_to_all(workloads, Workload.start)
    try:
        eventually(lambda: member.committed > 0, timeout_s=30)
        for _ in range(rounds):
            KILLS.kill_and_start(broker, rng)
            acknowledged_commit = member.committed
            with connect(broker) as client:
                for ledger in ledgers.values():
                    ledger.check(client)
            assert committed_offset(broker, GROUP, "idempotent") >= acknowledged_commit
            assert [workload.failure for workload in workloads] == [None] * len(workloads)
    finally:
        apply_to_all([non_idempotent, idempotent], Workload.stop)
        apply_to_all([member], Workload.stop)

    with connect(broker) as client:
        for ledger in ledgers.values():
            ledger.check_from_the_start(client)
            assert ledger.acknowledged_count > rounds
        # The idempotent producer delivered every value exactly once and in order, despite the kills.
        assert client.end_offset("idempotent") == idempotent.count == ledgers["idempotent"].acknowledged_count
    assert_group_resumes_at_committed_offset(broker, member)


def assert_group_resumes_at_committed_offset(broker: BrokerProcess, member: GroupMember) -> None:
    committed = committed_offset(broker, GROUP, "idempotent")
    assert committed >= member.committed > 0
    assert member.seen >= set(range(committed))
    successor = create_consumer(broker, GROUP)
    try:
        with connect(broker) as client:
            client.append("idempotent", batches.from_values(b"so that there is something left to read"))
        successor.subscribe(["idempotent"])
        first = eventually(lambda: successor.poll(0.1), timeout_s=60)
        assert (first.error(), first.offset()) == (None, committed)
    finally:
        successor.close()
