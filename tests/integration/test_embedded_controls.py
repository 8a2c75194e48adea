"""The clock, retention, compaction and group helpers behave alike on an embedded broker and an embedded cluster."""

from __future__ import annotations

import asyncio
import inspect
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from datetime import timedelta
from types import SimpleNamespace

import pytest
from aiokafka import AIOKafkaConsumer
from confluent_kafka import Consumer, KafkaException, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewPartitions, NewTopic
from kafka import KafkaProducer

from odradek.protocol.errors import ErrorCode
from odradek.testing import BrokerFailed, EmbeddedBroker, EmbeddedCluster, EmbeddedKafka, GroupMember, Record, Topic
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.clients.share_queue import ShareSessionClient, join_share_group
from tests.support.clients.streams_groups import (
    IMMEDIATE_ASSIGNMENT,
    RawStreamsMember,
    internal_topic,
    subtopology,
    topology,
)

TIMEOUT_S = 60
HOUR_MS = 3_600_000
CONFIG = {
    **IMMEDIATE_ASSIGNMENT,
    "group.share.assignment.interval.ms": 0,
    "group.share.record.lock.duration.ms": HOUR_MS,
    "group.share.max.record.lock.duration.ms": HOUR_MS,
    "share.coordinator.state.topic.num.partitions": 1,
    "default.replication.factor": 3,
    "min.insync.replicas": 2,
    "offsets.topic.num.partitions": 3,
    "transaction.state.log.num.partitions": 3,
    "transaction.abort.timed.out.transaction.cleanup.interval.ms": HOUR_MS,
}
DECLARED = [Topic("declared", replication_factor=3, config={"min.insync.replicas": 2})]


@pytest.fixture(scope="module", params=["broker", pytest.param("cluster", marks=pytest.mark.external)])
def embedded(request: pytest.FixtureRequest) -> Iterator[EmbeddedKafka]:
    if request.param == "broker":
        instance = EmbeddedBroker(CONFIG, topics=DECLARED, in_process=True)
    else:
        url = request.getfixturevalue("postgres").url()
        instance = EmbeddedCluster(CONFIG, size=2, topics=DECLARED, postgres_url=url)
    with instance:
        yield instance
        assert " ERROR " not in instance.log_text and "restarting" not in instance.log_text


def reopen(embedded: EmbeddedKafka, topic: str) -> None:
    """Make the broker load a topic's first partition from durable storage."""
    embedded.move_leader(topic) if isinstance(embedded, EmbeddedCluster) else embedded.restart()


def read_texts(embedded: EmbeddedKafka, topic: str) -> list[str | None]:
    return [record.text for record in embedded.read(topic)]


def test_production_topic_definitions(embedded: EmbeddedKafka):
    embedded.create_topic("by-helper", 2, replication_factor=3)
    admin = AdminClient({"bootstrap.servers": embedded.bootstrap_servers})
    admin.create_topics([NewTopic("by-admin", 2, 3, config={"min.insync.replicas": "2"})])["by-admin"].result()
    admin.create_partitions([NewPartitions("by-admin", 3)])["by-admin"].result()
    with closing(KafkaProducer(bootstrap_servers=embedded.bootstrap_servers, acks="all")) as producer:
        for topic in ("declared", "by-helper", "by-admin", "automatic"):
            assert producer.send(topic, b"a").get(TIMEOUT_S).offset == 0


def connect_to_coordinator(embedded: EmbeddedKafka, group: str) -> RawClient:
    assert embedded.committed_offsets(group) == {}  # also waits for the coordinator
    index = embedded.coordinator(group=group) - 1 if isinstance(embedded, EmbeddedCluster) else 0
    host, port = embedded.bootstrap_servers.split(",")[index].split(":")
    return RawClient((host, int(port)))


def check_expiry_of_last_member(embedded: EmbeddedKafka, group: str) -> None:
    (member,) = embedded.wait_for_stable_group(group)
    with pytest.raises(ValueError, match=member.client_id):
        embedded.expire_member(group, "unknown")
    assert embedded.expire_member(group, member) == [member]
    with pytest.raises(ValueError, match="no members"):
        embedded.expire_member(group)


def test_streams_group_with_replicated_internal_topics_becomes_stable(embedded: EmbeddedKafka, unique: str):
    changelog = internal_topic(f"{unique}-changelog", replication_factor=3, min_insync_replicas="2")
    with connect_to_coordinator(embedded, unique) as client:
        member = RawStreamsMember(client, unique, "member")
        member.join(topology(subtopology("0", "declared", changelogs=[changelog])))
        eventually(lambda: member.heartbeat() and member.active, timeout_s=TIMEOUT_S)
    assert [each.partitions for each in embedded.wait_for_stable_group(unique)] == [[("declared", 0)]]
    check_expiry_of_last_member(embedded, unique)


@pytest.mark.parametrize(
    ("api", "join"),
    [
        ("share_group_heartbeat", {}),
        ("consumer_group_heartbeat", {"rebalance_timeout_ms": 60_000, "topic_partitions": []}),
    ],
)
def test_group_is_stable_only_with_its_assignment(embedded: EmbeddedKafka, unique: str, api: str, join: dict):
    fields = {"group_id": unique, "member_id": "member", "subscribed_topic_names": ["declared"]}
    with connect_to_coordinator(embedded, unique) as client:
        epochs = [client.request(api, 1, member_epoch=0, **fields, **join).member_epoch]

        def check_or_heartbeat() -> list[GroupMember]:
            try:
                return embedded.wait_for_stable_group(unique, timeout_s=0)
            except TimeoutError:
                epochs.append(client.request(api, 1, member_epoch=epochs[-1], **fields).member_epoch)
                return []

        assert [each.partitions for each in eventually(check_or_heartbeat, timeout_s=TIMEOUT_S)] == [[("declared", 0)]]
        check_expiry_of_last_member(embedded, unique)
        assert client.request(api, 1, member_epoch=epochs[-1], **fields).error_code == ErrorCode.UNKNOWN_MEMBER_ID


@pytest.mark.parametrize("static", [{}, {"group.instance.id": "one"}], ids=["dynamic", "static"])
def test_expired_classic_member_loses_its_partitions_and_rejoins(embedded: EmbeddedKafka, unique: str, static: dict):
    config = {"group.id": unique, "client.id": "app", "heartbeat.interval.ms": 100, **static}
    events = []
    with closing(Consumer({"bootstrap.servers": embedded.bootstrap_servers, **config})) as consumer:
        consumer.subscribe(
            ["declared"], on_assign=lambda *_: events.append("assigned"), on_lost=lambda *_: events.append("lost")
        )
        eventually(lambda: not consumer.poll(0.05) and events, timeout_s=TIMEOUT_S)
        assert embedded.wait_for_stable_group(unique) == embedded.expire_member(unique, "app")
        eventually(lambda: not consumer.poll(0.05) and events == ["assigned", "lost", "assigned"], timeout_s=TIMEOUT_S)


def test_retention_by_time_splits_the_active_segment(embedded: EmbeddedKafka, unique: str):
    embedded.create_topic(unique, 2, config={"retention.ms": 3 * HOUR_MS})
    embedded.produce(unique, "old", Record("old", partition=1))
    for expected in (["old", "new", "old"], ["new", "new"]):
        embedded.advance_clock(timedelta(hours=2))
        embedded.produce(unique, "new")
        embedded.run_retention(unique)
        assert read_texts(embedded, unique) == expected
    reopen(embedded, unique)
    with closing(Consumer({"bootstrap.servers": embedded.bootstrap_servers, "group.id": unique})) as consumer:
        assert [consumer.get_watermark_offsets(TopicPartition(unique, i), TIMEOUT_S) for i in (0, 1)] == [
            (1, 3),
            (1, 1),
        ]


def test_retention_by_size(embedded: EmbeddedKafka, unique: str):
    embedded.create_topic(unique, config={"retention.ms": -1, "retention.bytes": 1500})
    for _ in range(4):
        embedded.produce(unique, "x" * 1000)
    reopen(embedded, unique)
    embedded.run_retention(unique)
    assert [record.offset for record in embedded.read(unique)] == [2, 3]
    with pytest.raises(BrokerFailed, match="compact"):
        embedded.run_compaction(unique)


def test_periodic_retention_keeps_new_records_of_clients_after_the_clock_advances():
    with EmbeddedBroker({"log.initial.task.delay.ms": 0}) as broker:
        client_time_ms = broker.now_ms
        broker.advance_clock(timedelta(days=90))
        broker.produce("t", Record("expired", timestamp_ms=1))
        broker.produce("t", Record("new", timestamp_ms=client_time_ms))
        broker.restart()  # runs the check
        eventually(lambda: "expired" not in read_texts(broker, "t"))
        assert read_texts(broker, "t") == ["new"]


def test_compaction_respects_the_lag_and_expires_tombstones(embedded: EmbeddedKafka, unique: str):
    config = {"cleanup.policy": "compact", "min.compaction.lag.ms": HOUR_MS, "min.cleanable.dirty.ratio": 1}
    embedded.create_topic(unique, 2, config=config)
    values = ["a1", "b1", "a2", None]
    embedded.produce(unique, *(Record(value, key=key, partition=0) for key, value in zip("abab", values, strict=True)))
    for hours, expected in ((0, values), (2, ["a2", None]), (25, ["a2"])):
        embedded.advance_clock(timedelta(hours=hours))
        embedded.run_compaction(unique)
        reopen(embedded, unique)
        assert read_texts(embedded, unique) == expected


def test_new_record_does_not_protect_old_ones_from_compaction(embedded: EmbeddedKafka, unique: str):
    embedded.create_topic(unique, config={"cleanup.policy": "compact", "min.compaction.lag.ms": HOUR_MS})
    embedded.produce(unique, Record("a1", key="a"), Record("a2", key="a"))
    embedded.advance_clock(timedelta(hours=2))
    embedded.produce(unique, Record("b1", key="b"), Record("b2", key="b"))
    embedded.run_compaction(unique)
    assert read_texts(embedded, unique) == ["a2", "b1", "b2"]


def test_clock_delivers_scheduled_records_and_validates_timestamps(embedded: EmbeddedKafka, unique: str):
    embedded.create_topic(scheduled := f"{unique}-scheduled", config={"delivery.mode": "scheduled"})
    due, later = (Record(str(hours), timestamp_ms=embedded.now_ms + hours * HOUR_MS) for hours in (2, 4))
    embedded.produce(scheduled, due, later)
    assert embedded.read(scheduled) == []
    with pytest.raises(BrokerFailed, match=r"(?i)timestamp"):
        embedded.produce(unique, due)
    embedded.advance_clock(timedelta(hours=3))
    embedded.run_retention(scheduled)
    assert embedded.read(scheduled) == [due]
    embedded.produce(unique, due)
    with pytest.raises(ValueError, match="negative"):
        embedded.advance_clock(-1)
    with pytest.raises(ValueError, match="seconds"):
        embedded.advance_clock(embedded.now_ms)


def test_clock_aborts_a_transaction(embedded: EmbeddedKafka, unique: str):
    embedded.create_topic(unique)
    transaction = {"transactional.id": unique, "transaction.timeout.ms": 900_000}
    producer = Producer({"bootstrap.servers": embedded.bootstrap_servers, **transaction})
    producer.list_topics(unique, TIMEOUT_S)
    producer.init_transactions(TIMEOUT_S)
    producer.begin_transaction()
    producer.produce(unique, b"aborted")
    assert producer.flush(TIMEOUT_S) == 0
    embedded.produce(unique, "blocked")
    for seconds, expected in ((300, []), (601, ["blocked"])):
        embedded.advance_clock(seconds)
        assert read_texts(embedded, unique) == expected
    with pytest.raises(KafkaException, match="FENCED"):
        producer.commit_transaction(TIMEOUT_S)


def test_clock_expires_share_locks(embedded: EmbeddedKafka, unique: str):
    embedded.create_topic(unique, 1)
    with connect_to_coordinator(embedded, unique) as client:
        join_share_group(client, unique, unique)
    index = embedded.leader(unique) - 1 if isinstance(embedded, EmbeddedCluster) else 0
    host, port = embedded.bootstrap_servers.split(",")[index].split(":")
    brokers = SimpleNamespace(leader_of=lambda _: SimpleNamespace(host=host, port=int(port)))
    with ShareSessionClient(brokers, unique, unique) as worker:
        # The group starts at the end of the log, at some time after its first fetch.
        first = eventually(lambda: embedded.produce(unique, "a") and worker.poll().acquired, timeout_s=TIMEOUT_S)[0][0]
        embedded.advance_clock(timedelta(minutes=40))
        assert all(delivery_count == 1 for *_, delivery_count in worker.poll().acquired)
        embedded.advance_clock(timedelta(minutes=40))
        offset, _, delivery_count = eventually(lambda: worker.fetch().acquired, timeout_s=TIMEOUT_S)[0]
        assert (offset, delivery_count) == (first, 2)


async def test_clock_expires_offsets_but_keeps_members(embedded: EmbeddedKafka, unique: str):
    """The consumer shares the test's event loop, so it would make no progress if `aio` blocked."""
    aio = embedded.aio
    await aio.produce_json(unique, {"id": "a"}, {"id": "b"}, key=lambda value: value["id"])
    assert await aio.read_json(unique) == [{"id": "a"}, {"id": "b"}]
    assert await aio.committed_offsets(unique) == {}  # waits for the coordinator
    with pytest.raises(TimeoutError, match="does not exist"):
        await aio.wait_for_stable_group(unique, timeout_s=0)
    consumer = AIOKafkaConsumer(
        unique,
        bootstrap_servers=embedded.bootstrap_servers,
        group_id=unique,
        client_id="app",
        auto_offset_reset="earliest",
        enable_auto_commit=False,
        session_timeout_ms=30_000,
    )
    try:
        (member,), _ = await asyncio.gather(aio.wait_for_stable_group(unique, timeout_s=TIMEOUT_S), consumer.start())
        assert (member.client_id, member.partitions) == ("app", [(unique, 0)])
        with pytest.raises(TimeoutError):
            await aio.wait_for_stable_group(unique, members=2, timeout_s=0)
        record = await consumer.getone()
        assert (record.key, record.value) == (b"a", b'{"id": "a"}')
        with embedded.faults.error("OffsetCommit", "COORDINATOR_LOAD_IN_PROGRESS", group=unique, nth=1) as fault:
            await asyncio.gather(fault.aio.wait(), consumer.commit())
        await aio.advance_clock(timedelta(days=8))
        assert await aio.wait_for_stable_group(unique, timeout_s=0) == [member]
    finally:
        await consumer.stop()
    for days, expected in ((6, {(unique, 0): 1}), (2, {})):
        await aio.advance_clock(timedelta(days=days))
        assert await aio.committed_offsets(unique) == expected


async def test_waits_can_be_cancelled_and_leave_the_default_executor_free(embedded: EmbeddedKafka, unique: str):
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(1))
    aio, fault = embedded.aio, embedded.faults.disconnect("Fetch", topic=unique)
    await aio.produce(unique, "a")
    deadline_s = time.monotonic() + TIMEOUT_S
    waits = asyncio.gather(
        aio.read(unique, at_least=2, timeout_s=TIMEOUT_S),
        aio.wait_for_group(unique, unique, timeout_s=TIMEOUT_S),
        aio.wait_for_stable_group(unique, timeout_s=TIMEOUT_S),
        fault.aio.wait(timeout_s=TIMEOUT_S),
        return_exceptions=True,
    )
    await asyncio.create_task(asyncio.to_thread(fault.remove))  # starts after the waits
    waits.cancel()
    with pytest.raises(asyncio.CancelledError):
        await waits
    assert time.monotonic() < deadline_s, "a wait ran until its timeout"


async def test_cancelled_startup_leaves_no_broker():
    broker = EmbeddedBroker(in_process=True)
    directory = broker.data_dir.parent
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0), broker:
            pytest.fail("the startup was not cancelled")
    assert not broker.is_running and not directory.exists()


@pytest.mark.parametrize("kind", [EmbeddedBroker, EmbeddedCluster])
def test_every_method_can_be_awaited(kind: type[EmbeddedKafka]):
    for target in (kind(), kind().faults):
        for name, method in inspect.getmembers(type(target), inspect.isfunction):
            if not name.startswith("_"):
                assert inspect.iscoroutinefunction(coroutine := getattr(type(target.aio), name))
                assert inspect.signature(coroutine) == inspect.signature(method)
