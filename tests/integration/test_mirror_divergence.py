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
from tests.support.clients.transactional_producer import stable_offset

pytestmark = pytest.mark.skipif(is_reference_run(), reason="Apache Kafka has no mirrors")

COMPACTED = {"cleanup.policy": "compact", "delete.retention.ms": "0"}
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
    "deleted": (change(unknown_to=(0, 1, 2)), "deleted"),
    "recreated": (change(topic_id=b"x" * 16), "created again"),
    "expired": (change(start=9, end=9), "4 to 8"),
    "epoch-lost": (partial(elect_replica_without_last_epoch, is_compacted=False), "batch at offset 3"),
    "tombstone-in-gap": (append_after_gap, "Tombstones"),
    "tombstone-in-batch": (append_compacted_batch, "Tombstones"),
    "corrupt": (lambda topic: topic.append("bad", crc=1), "invalid"),
    "old-format": (lambda topic: topic.append("old", magic=1), "invalid"),
    "txn-marker-compacted": (partial(commit_after_gap, is_removed=True), "transaction at offset 3"),
    "txn-compacted-at-new-leader": (elect_compacted_replica, "transaction at offset 3"),
    "txn-ended-without-marker": (change(last_stable_offset=None), "transaction at offset 3"),
}
HARMLESS_CHANGES = {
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
    changes = {name: apply for name, (apply, _) in DIVERGENCES.items()} | HARMLESS_CHANGES
    topics = {name: create_open_transaction() if name.startswith("txn") else create_topic() for name in changes}
    for name in ("txn-compacted-at-new-leader", "txn-spans-gap", "tombstone-retained"):
        topics[name].configs = KEEPS_TOMBSTONES
    for name in ("tombstone-in-gap", "tombstone-in-batch", "tombstone-without-gap"):
        topics[name].configs = COMPACTED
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
        for name in HARMLESS_CHANGES:
            change(high_watermark=None, error_code=0)(topics[name])
            topics[name].append("later")
        for name in HARMLESS_CHANGES:
            mirror.wait_until_copied(name, topics[name].end)
        assert broker.log_text().count("mirror diverged") == len(DIVERGENCES)


def test_skipping_missing_records_aborts_open_transactions(broker: BrokerProcess, client: RawClient) -> None:
    with FakeSource({"skipped": create_open_transaction()}) as source:
        mirror = start_mirror(broker, source)
        mirror.wait_until_copied("skipped", END)
        topic = FakeTopic(topic_id=source.topics["skipped"].topic_id, configs=COMPACTED, start=9, end=9)
        source.topics["skipped"] = topic
        assert mirror.wait_for("skipped", state="FAILED").lag_records == 5
        mirror.alter(MirrorOperation.SKIP_MISSING)
        mirror.wait_until_copied("skipped", 9)
        topic.append("plain")
        mirror.wait_until_copied("skipped", 10)
        assert stable_offset(client, "skipped") == 10


def test_skipping_accepts_only_the_current_loss_of_tombstones(broker: BrokerProcess, client: RawClient) -> None:
    topic = create_topic(configs=COMPACTED)
    del topic.log[0]  # an empty copy needs no tombstones
    append_after_gap(topic)
    append_after_gap(topic)
    with FakeSource({"keyed": topic}) as source:
        mirror = start_mirror(broker, source)
        assert mirror.wait_for("keyed", state="FAILED").end_offset == END
        mirror.alter(MirrorOperation.SKIP_MISSING)
        mirror.wait_until_copied("keyed", topic.end)
        topic.end += 1
        assert "Tombstones" in mirror.wait_for("keyed", state="FAILED").error
        assert client.fetch_all("keyed") == b"".join(topic.log.values())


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
