"""A share group keeps its guarantees while consumers and brokers are killed, and the checker finds violations."""

from __future__ import annotations

import random
import shutil
from collections.abc import Callable
from dataclasses import replace
from pprint import pformat

import pytest

from tests.support.brokers.cluster import ClusterFactory
from tests.support.brokers.process import BrokerFactory
from tests.support.checkers.history.share_checker import (
    ACCEPT,
    REJECT,
    RELEASE,
    Delivery,
    Rules,
    Violation,
    find_violations,
)
from tests.support.checkers.history.share_workload import PROPERTIES, TOPIC, ShareWorkload
from tests.support.clients.share_state import STATE_TOPIC
from tests.support.faults.disk import delete_journal
from tests.support.runner.sweeps import sized

KILL_COUNT = sized(5, full=10)
RULES = Rules(delivery_limit=3, lock_duration_s=30, outages=[(100, 110)])
HELD = Delivery("a", 0, 1, requested_s=0, received_s=1)
ACCEPTED = replace(HELD, ack_type=ACCEPT, given_up_s=5, confirmed_s=6)
LATE = replace(ACCEPTED, given_up_s=40, confirmed_s=41)


def later(start_s: float, count: int = 2) -> Delivery:
    """Return a delivery to another member, which accepts the record without getting a response."""
    return Delivery("b", 0, count, start_s, start_s + 1, ACCEPT, start_s + 2)


@pytest.mark.parametrize(
    ("history", "expected"),
    [
        ([ACCEPTED], None),
        ([replace(HELD, count=3)], None),
        ([HELD, later(30)], None),
        ([replace(HELD, given_up_s=2), later(2)], None),
        ([replace(HELD, requested_s=95, received_s=96), later(111, count=1)], None),
        ([replace(HELD, ack_type=ACCEPT, given_up_s=5), later(7)], None),
        ([LATE, replace(later(30), confirmed_s=33)], None),
        ([replace(LATE, ack_type=RELEASE), later(30)], None),
        ([LATE, replace(later(30, count=3), ack_type=None)], None),
        # A late confirmation does not excuse a record that its last delivery left incomplete.
        ([LATE, replace(later(30), ack_type=RELEASE, confirmed_s=33)], Violation.LOST),
        ([replace(HELD, ack_type=ACCEPT, given_up_s=40), replace(later(30), ack_type=None)], Violation.LOST),
        # It came while another member held the lock.
        ([LATE, replace(later(30), given_up_s=50, confirmed_s=51)], Violation.RETURNED),
        ([replace(LATE, ack_type=RELEASE), replace(later(30), given_up_s=50)], Violation.SHARED_LOCK),
        # The record returned before the first lock can have expired, to a waiting fetch or during a slow confirmation.
        ([ACCEPTED, Delivery("b", 0, 2, 0.5, 7, ACCEPT, 8)], Violation.RETURNED),
        ([replace(ACCEPTED, confirmed_s=41), replace(later(7), confirmed_s=10)], Violation.RETURNED),
        ([HELD, later(30, count=1)], Violation.DELIVERY_COUNT),
        ([], Violation.LOST),
        ([replace(ACCEPTED, ack_type=RELEASE)], Violation.LOST),
        ([ACCEPTED, later(7)], Violation.RETURNED),
        ([replace(ACCEPTED, ack_type=REJECT), later(111)], Violation.RETURNED),
        ([ACCEPTED, Delivery("b", 0, 2, 5.5, 7, ACCEPT, 8, 9)], Violation.RETURNED),
        ([HELD, later(10)], Violation.SHARED_LOCK),
        ([ACCEPTED, later(0.5)], Violation.SHARED_LOCK),
        ([replace(ACCEPTED, ack_type=RELEASE), later(7, count=1)], Violation.DELIVERY_COUNT),
        ([later(0, count=4)], Violation.DELIVERY_COUNT),
    ],
)
def test_checker(history: list[Delivery], expected: Violation | None) -> None:
    found = find_violations(history, 1, RULES)
    assert expected in found if expected else not found


def run_kills(workload: ShareWorkload, restart_broker: Callable[[], None], *, broker_period: int) -> None:
    with workload.running():
        for number in range(1, KILL_COUNT + 1):
            workload.wait_for_progress()
            if number % broker_period:
                workload.kill_consumer()
            else:
                with workload.broker_outage():
                    restart_broker()
        workload.wait_for_progress()
        violations = workload.drain_and_check()
    print(dict(workload.stats))
    assert not violations, pformat(violations, width=200)


@pytest.mark.randomised
@pytest.mark.timeout(300 + 5 * KILL_COUNT)
def test_kills_on_one_node(broker_factory: BrokerFactory, rng: random.Random) -> None:
    broker = broker_factory(PROPERTIES)

    def restart_broker() -> None:
        broker.kill()
        broker.start()

    run_kills(ShareWorkload([broker], rng), restart_broker, broker_period=4)


@pytest.mark.full
@pytest.mark.external
@pytest.mark.timeout(300 + 5 * KILL_COUNT)
def test_kills_on_three_nodes(cluster_factory: ClusterFactory, rng: random.Random) -> None:
    cluster = cluster_factory(PROPERTIES | {"odradek.cluster.offload.interval.ms": "1000"})

    def restart_broker() -> None:
        node_id = rng.choice([*cluster.leaders(TOPIC), *cluster.leaders(STATE_TOPIC)])
        node_id = node_id if node_id in cluster.running else 1
        cluster.kill(node_id, wipe=True)
        if rng.random() < 0.5:
            workload.wait_for_progress()
        cluster.start(node_id)

    workload = ShareWorkload(list(cluster.brokers.values()), rng)
    run_kills(workload, restart_broker, broker_period=5)


def test_lost_share_state_is_detected(broker_factory: BrokerFactory, rng: random.Random) -> None:
    broker = broker_factory(PROPERTIES | {"share.coordinator.state.topic.prune.interval.ms": "3600000"})
    workload, saved = ShareWorkload([broker], rng), broker.directory / "saved"
    with workload.running():
        workload.wait_for_progress()
        with workload.broker_outage():
            broker.kill()
            for path in broker.data_directory.glob(f"{STATE_TOPIC}-*"):
                shutil.copytree(path, saved / path.name)
            broker.start()
        workload.wait_for_progress()
        with workload.broker_outage():
            broker.kill()
            delete_journal(broker)
            for path in broker.data_directory.glob(f"{STATE_TOPIC}-*/flushed-offset"):
                path.unlink()  # the saved copy has none if it was never flushed
            shutil.copytree(saved, broker.data_directory, dirs_exist_ok=True)
            for name in ("recovery-point-offset-checkpoint", "replication-offset-checkpoint"):
                (broker.data_directory / name).unlink(missing_ok=True)  # or the broker would notice the loss
            broker.start()
        workload.wait_for_progress()
        assert Violation.RETURNED in workload.drain_and_check()
