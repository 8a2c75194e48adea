"""SIGKILL of the broker or its cleaner process during compaction must not lose any key's latest record."""

from __future__ import annotations

import os
import random
import signal
import threading
from pathlib import Path

import pytest

from tests.crash.random_kills import connect
from tests.support.brokers.process import BrokerFactory, BrokerProcess
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.faults.disk import active_base_offset, checkpointed_offset, partition_dir, wait_until_cleaned
from tests.support.formats import batches
from tests.support.formats.batches import Record
from tests.support.runner.process_exit import wait_for_exit

ROUNDS = 10
TOPIC = "compacted"
KEYS = 300
DEADLINE_S = 20
NOW = 1_700_000_000_000
PROPERTIES = {
    "log.cleaner.backoff.ms": "100",
    "log.cleaner.min.cleanable.ratio": "0.01",
    "log.cleaner.dedupe.buffer.size": "4194304",
    "log.segment.delete.delay.ms": "100",
}
MODULE = b"odradek.broker.background.cleaner.process"


def cleaner_pids(broker: BrokerProcess) -> list[int]:
    """List the cleaner processes of a broker."""
    pids = []
    for stat in Path("/proc").glob("[0-9]*/stat"):
        try:
            parent = int(stat.read_text().rpartition(")")[2].split()[1])
            if parent == broker.pid and MODULE in (stat.parent / "cmdline").read_bytes():
                pids.append(int(stat.parent.name))
        except (FileNotFoundError, ProcessLookupError):
            continue
    return pids


def write(client: RawClient, rng: random.Random, newest: dict[bytes, bytes], count: int) -> None:
    """Append batches with random keys and record the latest value of each key in `newest`."""
    for _ in range(count):
        chosen = [b"k%d" % rng.randrange(KEYS) for _ in range(40)]
        records = [Record(rng.randbytes(100), key, timestamp=NOW) for key in chosen]
        client.append(TOPIC, batches.build(records), acks=-1)
        newest.update((key, record.value) for key, record in zip(chosen, records, strict=True) if record.value)


def read_latest_values(client: RawClient) -> dict[bytes | None, bytes | None]:
    return {record.key: record.value for record in batches.parse_records(client.fetch_all(TOPIC))}


def temporary_cleaner_files(broker: BrokerProcess) -> list[str]:
    return [path.name for path in partition_dir(broker, TOPIC).iterdir() if path.suffix in (".cleaned", ".swap")]


@pytest.mark.timeout(600)
def test_latest_record_per_key_survives_kills_during_compaction(
    broker_factory: BrokerFactory, rng: random.Random
) -> None:
    broker = broker_factory({**PROPERTIES, "log.cleaner.io.max.bytes.per.second": "2000000"})
    newest: dict[bytes, bytes] = {}

    def find_cleaners_or_write() -> list[int]:
        """Return the cleaner processes. If there is none, fill a segment, so that another cleaning becomes due."""
        if not (pids := cleaner_pids(broker)):
            with connect(broker) as writer:
                write(writer, rng, newest, 15)
        return pids

    with connect(broker) as client:
        client.create_topic(TOPIC, **{"cleanup.policy": "compact", "internal.segment.bytes": "60000"})
    for number in range(ROUNDS):
        with connect(broker) as client:
            write(client, rng, newest, 60)
        threading.Event().wait(rng.uniform(0, 0.6))
        cleaners = cleaner_pids(broker)
        if number % 2 and not cleaners:  # every second kill must interrupt a cleaner process
            cleaners = eventually(find_cleaners_or_write, timeout_s=DEADLINE_S, what="a cleaner process")
        broker.kill()
        assert all(wait_for_exit(pid, DEADLINE_S) for pid in cleaners)
        if number == ROUNDS - 1:
            del broker.properties["log.cleaner.io.max.bytes.per.second"]
        broker.start()
        with connect(broker) as client:
            assert read_latest_values(client) == newest
    wait_until_cleaned(broker, TOPIC, active_base_offset(broker, TOPIC))
    with connect(broker) as client:
        assert read_latest_values(client) == newest
    eventually(lambda: not temporary_cleaner_files(broker), what="removal of the .cleaned and .swap files")


def test_killed_cleaner_process_is_restarted_without_data_loss(
    broker_factory: BrokerFactory, rng: random.Random
) -> None:
    broker = broker_factory({**PROPERTIES, "log.cleaner.io.max.bytes.per.second": "100000"})
    newest: dict[bytes, bytes] = {}
    with connect(broker) as client:
        client.create_topic(TOPIC, **{"cleanup.policy": "compact", "internal.segment.bytes": "60000"})
        write(client, rng, newest, 60)
        os.kill(eventually(lambda: cleaner_pids(broker), what="a cleaner process")[0], signal.SIGKILL)
        eventually(
            lambda: "cleaning failed topic=compacted" in broker.log_text(), what="the 'cleaning failed' log message"
        )
        assert "signal 9" in broker.log_text()
        end = active_base_offset(broker, TOPIC)
        another = eventually(lambda: cleaner_pids(broker), what="another cleaner process")
        broker.stop()
        assert all(wait_for_exit(pid, DEADLINE_S) for pid in another)
        assert not temporary_cleaner_files(broker)
        del broker.properties["log.cleaner.io.max.bytes.per.second"]
        broker.start()
    wait_until_cleaned(broker, TOPIC, end)
    with connect(broker) as client:
        assert read_latest_values(client) == newest
    assert "uncleanable" not in broker.log_text(all_runs=True)
    eventually(lambda: not cleaner_pids(broker), what="the exit of the idle cleaner process")


def test_groups_load_from_compacted_offsets_topic(broker_factory: BrokerFactory) -> None:
    offsets = "__consumer_offsets"
    broker = broker_factory(
        {**PROPERTIES, "offsets.topic.num.partitions": "1", "offsets.topic.segment.bytes": "1048576"}
    )
    with connect(broker) as client:
        client.create_topic("t")
        client.append("t", batches.from_values(*["x"] * 1_200))

        def commit(group: str, offset: int) -> None:
            partition = {"partition_index": 0, "committed_offset": offset, "committed_metadata": "x" * 2000}
            response = client.request(
                "offset_commit",
                8,
                group_id=group,
                generation_id_or_member_epoch=-1,
                member_id="",
                topics=[{"name": "t", "partitions": [partition]}],
            )
            assert response.topics[0].partitions[0].error_code == 0

        eventually(lambda: _is_coordinator_ready(client, "once"), what="the coordinator")
        commit("once", 41)
        for number in range(1_200):
            commit("often", number)
        wait_until_cleaned(broker, offsets, active_base_offset(broker, offsets))
    assert checkpointed_offset(broker, "cleaner-offset-checkpoint", offsets)
    size = sum(path.stat().st_size for path in partition_dir(broker, offsets).glob("*.log"))
    assert size < 1_400_000
    broker.kill()
    broker.start()
    with connect(broker) as client:
        eventually(lambda: _is_coordinator_ready(client, "once"), what="the coordinator")
        assert [_fetch_committed_offset(client, group) for group in ("once", "often")] == [41, 1_199]


def _is_coordinator_ready(client: RawClient, group: str) -> bool:
    found = client.request("find_coordinator", 4, key_type=0, coordinator_keys=[group])
    return found.coordinators[0].error_code == 0 and _fetch_committed_offset(client, group) is not None


def _fetch_committed_offset(client: RawClient, group: str) -> int | None:
    group_request = {"group_id": group, "topics": [{"name": "t", "partition_indexes": [0]}]}
    response = client.request("offset_fetch", 8, groups=[group_request], require_stable=False).groups[0]
    return None if response.error_code else response.topics[0].partitions[0].committed_offset
