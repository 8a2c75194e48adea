"""A randomized multi-client workload has no anomalies under broker and client kills and pauses."""

from __future__ import annotations

import random
from dataclasses import replace
from pathlib import Path

import pytest

from tests.support.brokers.log_dirs import KAFKA_STORAGE_ERROR
from tests.support.brokers.process import BrokerFactory, BrokerProcess, is_reference_run
from tests.support.checkers.history.workload import SHORT_GROUP_TIMEOUTS, ActorSpec, BrokerWorkload
from tests.support.faults.injected_disk import InjectedDisk
from tests.support.runner.sweeps import sampled, sized

FAULT_COUNT = sized(3, full=6)
TOPICS = {"a": 2, "b": 1, "c": 3}

PRODUCERS = (
    ActorSpec("plain", "plain"),
    ActorSpec("once", "once", {"codec": "lz4"}),
    ActorSpec("transactions", "transactions", {"is_transactional": True}),
    ActorSpec("implicit", "implicit", {"is_transactional": True}),
    ActorSpec("kafka-python-once", "kafka-python-once"),
    ActorSpec("aiokafka-transactions", "aiokafka-transactions", {"is_transactional": True}),
)


def members(kind: str, group: str, count: int, *, is_committed: bool, **settings: object) -> list[ActorSpec]:
    """Return the specs for the members of one group."""
    return [
        ActorSpec(f"{group}-{number}", kind, {"group": group, "is_committed": is_committed, **settings})
        for number in range(count)
    ]


CONSUMER_SETS = {
    "consumer groups": [
        *members("consumer", "new", 2, is_committed=True, protocol="consumer"),
        *members("consumer", "static", 2, is_committed=False, protocol="consumer", is_static=True),
    ],
    "classic groups": [
        *members("consumer", "classic", 2, is_committed=True, protocol="classic"),
        *members("kafka-python-consumer", "python", 1, is_committed=True, is_static=True),
        *members("aiokafka-consumer", "aio", 1, is_committed=False),
    ],
}


def random_properties(rng: random.Random) -> dict[str, str]:
    """Choose random write configs, with small segments so that transactions and reads span them."""
    return {
        "log.segment.bytes": str(1024 * 1024),
        "log.preallocate": rng.choice(("true", "false")),
        "log.flush.interval.messages": rng.choice(("1", "100", str(2**63 - 1))),
        "compression.type": rng.choice(("producer", "producer", "zstd")),
    }


@pytest.mark.timeout(400 + 10 * FAULT_COUNT)
@pytest.mark.parametrize("consumer_set", sampled(CONSUMER_SETS, one_in=2))
def test_random_workload_with_faults_has_no_anomalies(
    broker_factory: BrokerFactory, tmp_path: Path, rng: random.Random, consumer_set: str
) -> None:
    broker = broker_factory({**SHORT_GROUP_TIMEOUTS, **random_properties(rng)})
    workload = BrokerWorkload(broker, tmp_path, [*PRODUCERS, *CONSUMER_SETS[consumer_set]], TOPICS, rng)
    workload.start()
    try:
        for _ in range(FAULT_COUNT):
            workload.inject_fault()
        workload.finish()
    finally:
        workload.close()
    workload.check()
    print(consumer_set, dict(workload.stats))


@pytest.mark.full
@pytest.mark.timeout(400 + 10 * FAULT_COUNT)
@pytest.mark.linux
@pytest.mark.skipif(is_reference_run(), reason="patches Odradek")
def test_random_workload_with_disk_outages_has_no_anomalies(tmp_path: Path, rng: random.Random) -> None:
    disk = InjectedDisk(tmp_path / "disk")
    properties = {
        "log.dirs": f"{disk.path / 'a'},{disk.path / 'b'}",
        "metadata.log.dir": str(tmp_path / "metadata"),
        "log.roll.ms": "300",
        "offsets.topic.num.partitions": "2",
        "transaction.state.log.num.partitions": "2",
        "odradek.log.dir.stall.timeout.ms": "1000",
    }
    broker = BrokerProcess(tmp_path / "broker", {**SHORT_GROUP_TIMEOUTS, **properties})
    disk.attach(broker)
    producers = [replace(spec, settings={**spec.settings, "disk_errors": [KAFKA_STORAGE_ERROR]}) for spec in PRODUCERS]
    workload = BrokerWorkload(broker, tmp_path, [*producers, *CONSUMER_SETS["consumer groups"]], TOPICS, rng)
    try:
        broker.start()
        workload.start()
        for _ in range(FAULT_COUNT):
            workload.inject_disk_outage(disk)
        workload.finish()
    finally:
        workload.close()
        broker.close()
    workload.check()
    print(dict(workload.stats))
    assert not broker.logged_errors()
