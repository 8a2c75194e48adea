"""A mirror stops exactly those partitions that have diverged from a faulty source, and keeps their records."""

import time
from collections.abc import Callable, Iterator
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from odradek.protocol.api_keys import ApiKey
from odradek.protocol.errors import ErrorCode
from odradek.protocol.messages.alter_mirror import MirrorOperation
from tests.support.brokers.fake_source import FakeSource, FakeTopic
from tests.support.brokers.mirrors import MirrorAdmin
from tests.support.brokers.process import BrokerProcess, is_reference_run
from tests.support.brokers.scripted_broker import NO_RESPONSE, RawResponse
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.clients.transactional_producer import committed_records, stable_offset
from tests.support.formats import batches

pytestmark = pytest.mark.skipif(is_reference_run(), reason="Apache Kafka has no mirrors")

COMPACTED = {"cleanup.policy": "compact", "delete.retention.ms": "0", "min.compaction.lag.ms": str(2**60)}
"""The destination never compacts, so that it cannot hide a wrong copy."""
KEEPS_TOMBSTONES = COMPACTED | {"delete.retention.ms": "3600000"}
END = 4


def create_topic(**fields: Any) -> FakeTopic:
    """Return a topic with END records."""
    topic = FakeTopic(**fields)
    for offset in range(END):
        topic.append(f"value {offset}")
    return topic


def create_open_transaction() -> FakeTopic:
    """Return a compacted topic whose last record is in an open transaction."""
    topic = create_topic(configs=COMPACTED)
    topic.truncate(END - 1)
    topic.append_transactional("undecided")
    return topic


def start_mirror(broker: BrokerProcess, source: FakeSource) -> MirrorAdmin:
    mirror = MirrorAdmin(broker.bootstrap, next(iter(source.topics)))
    return mirror.create(source.brokers[0].address, ".*", {"mirror.groups.include": ""})


def change(**fields: Any) -> Callable[[FakeTopic], None]:
    return lambda topic: vars(topic).update(fields)


def regrow(topic: FakeTopic, *, epoch: int) -> None:
    topic.truncate(0 if epoch < topic.epoch else 2)
    topic.epoch = epoch
    for _ in range(2 * END):
        topic.append("other")


def commit_after_gap(topic: FakeTopic, *, is_removed: bool) -> None:
    """If the open transaction's batch is removed, the gap may have held its abort marker."""
    if is_removed:
        del topic.log[END - 1]
    topic.end += 2
    topic.append_transactional("committed")
    topic.commit()


def elect_compacted_replica(topic: FakeTopic, *, is_removed: bool = True) -> None:
    topic.leader, topic.epoch = 1, 2
    commit_after_gap(topic, is_removed=is_removed)


def elect_replica_without_last_epoch(topic: FakeTopic, *, is_compacted: bool) -> None:
    """Where the copy has epoch 1, the replica has a gap, or records of epoch 0."""
    topic.log = create_topic(epoch=0).log
    topic.leader, topic.epoch = 1, 2
    if is_compacted:
        compact_last_batch(topic)


def empty_the_marker(topic: FakeTopic) -> None:
    del topic.log[END - 1]
    topic.log[END] = batches.from_values(
        base_offset=END, partition_leader_epoch=1, attributes=0x30, producer_id=7, producer_epoch=0, last_offset_delta=0
    )
    topic.end += 1
    topic.append_transactional("committed")
    topic.commit()


def append_after_gap(topic: FakeTopic) -> None:
    topic.end += 1
    topic.append("next")


def append_compacted_batch(topic: FakeTopic) -> None:
    topic.append("next", last_offset_delta=1)
    topic.end += 1


def compact_last_batch(topic: FakeTopic) -> None:
    del topic.log[END - 1]
    topic.append("next")


DIVERGENCES = {  # the change, and part of the reason
    "truncated": (lambda topic: topic.truncate(1), "ends at offset 1"),
    "truncated-by-one": (lambda topic: topic.truncate(END - 1), "ends at offset 3"),
    "regrown-in-new-epoch": (partial(regrow, epoch=2), "ends at offset 2"),
    "regrown-in-same-epoch": (partial(regrow, epoch=1), "batch at offset 3"),
    "regrown-in-old-epoch": (partial(regrow, epoch=0), "truncated"),
    "recreated": (change(topic_id=b"x" * 16), "created again"),
    "epoch-lost": (partial(elect_replica_without_last_epoch, is_compacted=False), "batch at offset 3"),
    "corrupt": (lambda topic: topic.append("bad", crc=1), "invalid"),
    "old-format": (lambda topic: topic.append("old", magic=1), "invalid"),
    "txn-ended-without-marker": (change(last_stable_offset=None), "transaction at offset 3"),
}
MISSED_TOMBSTONES = {
    "tombstone-in-gap": append_after_gap,
    "tombstone-in-batch": append_compacted_batch,
    "txn-marker-compacted": partial(commit_after_gap, is_removed=True),
    "txn-marker-emptied": empty_the_marker,
}
SURVIVED_CHANGES = MISSED_TOMBSTONES | {
    "expired": change(start=9, end=9),
    "briefly-missing": change(unknown_to=(0, 1, 2)),
    "txn-compacted-at-new-leader": elect_compacted_replica,
    "txn-compacted-before-retention-was-raised": partial(commit_after_gap, is_removed=True),
    "lagging-leader": change(leader=1, epoch=2, high_watermark=1),
    "stale-metadata": change(unknown_to=(0, 1), leader=2, epoch=2),
    "unauthorized": change(error_code=ErrorCode.TOPIC_AUTHORIZATION_FAILED),
    "copied-records-expired": change(start=END),
    "last-batch-compacted": compact_last_batch,
    "txn-spans-gap": partial(elect_compacted_replica, is_removed=False),
    "epoch-compacted": partial(elect_replica_without_last_epoch, is_compacted=True),
    "tombstone-retained": append_after_gap,
    "tombstone-without-gap": change(),
    "large-epoch": change(epoch=1_000_000),
}


@pytest.fixture
def broker(tmp_path: Path) -> Iterator[BrokerProcess]:
    """A destination that may log divergences, but no other errors."""
    with closing(BrokerProcess(tmp_path)) as process:
        process.start()
        yield process
    assert not [line for line in process.logged_errors() if "mirror diverged" not in line]


@pytest.mark.parametrize("restarts", [False, True])
def test_only_diverged_partitions_fail(broker: BrokerProcess, restarts: bool) -> None:
    """All cases share a mirror, because a divergence takes a second to confirm."""
    changes = {name: apply for name, (apply, _) in DIVERGENCES.items()} | SURVIVED_CHANGES
    topics = {name: create_open_transaction() if name.startswith("txn") else create_topic() for name in changes}
    for name in ("txn-compacted-at-new-leader", "txn-spans-gap", "tombstone-retained"):
        topics[name].configs = KEEPS_TOMBSTONES
    for name in ("tombstone-in-gap", "tombstone-in-batch", "tombstone-without-gap"):
        topics[name].configs = COMPACTED
    topics["txn-compacted-before-retention-was-raised"].configs = COMPACTED | {"delete.retention.ms": str(2**60)}
    originals = {name: b"".join(topic.log.values()) for name, topic in topics.items()}
    with FakeSource(topics) as source:
        mirror = start_mirror(broker, source)
        for name in topics:
            mirror.wait_until_copied(name, END)
        mirror.alter(MirrorOperation.PAUSE)
        if restarts:
            broker.restart()
        else:  # as when the source restarts, the connections are replaced
            mirror.alter(MirrorOperation.ALTER, configs={"mirror.max.bytes.per.second": "1000000000"})
        for name, apply in changes.items():
            apply(topics[name])
        mirror.alter(MirrorOperation.RESUME)
        with broker.connect() as client:
            for name, (_, reason) in DIVERGENCES.items():
                assert reason in mirror.wait_for(name, state="FAILED").error, name
                assert client.fetch_all(name) == originals[name], name
        mirror.wait_for("briefly-missing", state="SOURCE_DELETED", error="")
        topics["briefly-missing"].unknown_to = ()
        for name in SURVIVED_CHANGES:
            change(high_watermark=None, error_code=0)(topics[name])
            topics[name].append("later")
        for name in SURVIVED_CHANGES:
            assert bool(mirror.wait_until_copied(name, topics[name].end).warning) == (name in MISSED_TOMBSTONES), name
            if name.startswith("txn"):
                with broker.connect() as client:
                    values = [record.value for record in committed_records(client, name)][END - 1 :]
                assert values == [b"undecided"] * (name == "txn-spans-gap") + [b"committed", b"later"], name
        assert broker.log_text().count("mirror diverged") == len(DIVERGENCES)


def test_skipping_missing_records_aborts_open_transactions(broker: BrokerProcess, client: RawClient) -> None:
    with FakeSource({"skipped": create_open_transaction()}) as source:
        mirror = start_mirror(broker, source)
        mirror.wait_until_copied("skipped", END)
        topic = FakeTopic(topic_id=source.topics["skipped"].topic_id, configs=COMPACTED, start=9, end=9)
        source.topics["skipped"] = topic
        mirror.wait_until_copied("skipped", 9)
        topic.append("plain")
        mirror.wait_until_copied("skipped", 10)
        assert stable_offset(client, "skipped") == 10


def test_a_gap_may_be_smaller_than_the_number_of_open_transactions(broker: BrokerProcess, client: RawClient) -> None:
    topic = FakeTopic()
    for producer_id in (7, 8):
        topic.append_transactional("deleted", producer_id)
    with FakeSource({"t": topic}) as source:
        mirror = start_mirror(broker, source)
        mirror.wait_until_copied("t", 2)
        purged = FakeTopic(topic_id=topic.topic_id, start=3, end=3)  # offset 2 had the marker of producer 8
        purged.append_transactional("committed")
        purged.commit()
        source.topics["t"] = purged
        mirror.wait_until_copied("t", 5)
        assert client.start_offset("t") >= 2 and stable_offset(client, "t") == 5
        assert client.fetch_all("t", offset=3) == b"".join(purged.log.values())


def test_restarts_during_the_first_copy_of_old_records_cause_no_warning(broker: BrokerProcess) -> None:
    topic = FakeTopic(configs=KEEPS_TOMBSTONES)
    for _ in range(100):
        topic.end += 1
        topic.append("old", timestamp=1)
    with FakeSource({"t": topic}) as source:
        source.throttle_time_ms = 200
        mirror = start_mirror(broker, source)
        mirror.wait_for("t", lambda status: status.end_offset > 0)
        broker.restart()
        mirror.wait_for("t", lambda status: status.lag_records > 0)
        topic.leader, topic.epoch, source.throttle_time_ms = 1, 2, 0
        assert not mirror.wait_until_copied("t", topic.end).warning


def test_a_trailing_gap_is_skipped_only_if_compaction_explains_it(broker: BrokerProcess) -> None:
    with FakeSource({"gap": create_topic(configs=KEEPS_TOMBSTONES), "withheld": create_topic()}) as source:
        for topic in source.topics.values():
            topic.end = 9
        mirror = start_mirror(broker, source)
        mirror.wait_until_copied("gap", 9)
        mirror.wait_for("withheld", lambda status: "4 to 8" in status.error, end_offset=END, lag_records=5)
        for name, topic in source.topics.items():
            topic.epoch += 1
            topic.append("next")
            mirror.wait_until_copied(name, 10)


def test_silent_leaders_and_a_backlog_do_not_delay_other_partitions(broker: BrokerProcess) -> None:
    topics = {f"leader-{node_id}": create_topic(leader=node_id) for node_id in range(3)} | {"small": create_topic()}
    for _ in range(1000):
        topics["leader-0"].append("backlog")
    with FakeSource(topics) as source:
        source.max_batches, source.throttle_time_ms, started_s = 1, 50, time.monotonic()
        source.brokers[1].handlers[ApiKey.FETCH] = lambda _: NO_RESPONSE
        source.brokers[2].handlers[ApiKey.FETCH] = lambda _: RawResponse((20_000_000).to_bytes(4) + b"unfinished")
        mirror = start_mirror(broker, source)
        mirror.wait_until_copied("small", END)
        assert mirror.wait_for("leader-0").lag_records > 0
        eventually(lambda: all(each.requests(ApiKey.FETCH) for each in source.brokers))
        assert [len(each.requests(ApiKey.FETCH)) for each in source.brokers[1:]] == [1, 1]
        fetches = source.brokers[0].requests(ApiKey.FETCH)
        assert len(fetches) <= 1 + (time.monotonic() - started_s) / 0.05
        assert {each.message.replica_id for each in fetches} == {-1}
