"""Populates a broker with all codecs, transactions, compacted topics and groups of both protocols.

The offline tools are tested on the resulting log directories, `disk-0` and `disk-1`.
"""

from __future__ import annotations

import random
import time
from collections.abc import Iterator

from tests.support.brokers.process import BrokerProcess
from tests.support.clients.admin import delete_records, set_configs
from tests.support.clients.consumer_groups import RawConsumerMember
from tests.support.clients.groups import RawClassicMember, subscription
from tests.support.clients.offsets import commit
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.clients.transactional_producer import RawProducer
from tests.support.formats import batches
from tests.support.formats.batches import Record

NOW = int(time.time() * 1000)
START = NOW - 4 * 3_600_000
PROPERTIES = {
    "offsets.topic.num.partitions": "2",
    "transaction.state.log.num.partitions": "2",
    "group.consumer.assignment.interval.ms": "0",
    "log.cleaner.backoff.ms": "100",
    "log.cleaner.dedupe.buffer.size": "4194304",
    "metadata.log.max.record.bytes.between.snapshots": "4000",
    "log.segment.delete.delay.ms": "100",
}
RETAIN_FOREVER = {"retention_ms": "-1", "index_interval_bytes": "200", "internal_segment_bytes": "4096"}
TOPICS: dict[str, dict[str, str]] = {
    "codecs": RETAIN_FOREVER,
    "append-time": {**RETAIN_FOREVER, "message_timestamp_type": "LogAppendTime"},
    "compacted": {
        "cleanup_policy": "compact",
        "min_cleanable_dirty_ratio": "0",
        "internal_segment_bytes": "4096",
        "index_interval_bytes": "200",
        "delete_retention_ms": "3600000",
    },
    "transactional": {**RETAIN_FOREVER, "internal_segment_bytes": "1500"},
    "preallocated": {
        **RETAIN_FOREVER,
        "preallocate": "true",
        "segment_bytes": str(1 << 20),
        "internal_segment_bytes": "4096",
    },
    "shortened": RETAIN_FOREVER,
    "empty": {},
}


def random_batches(seed: int, count: int, *, tombstones: bool = False) -> Iterator[bytes]:
    """Yield small random batches, cycling through the codecs."""
    rng = random.Random(seed)
    timestamp = START
    for number in range(count):
        records = []
        for _ in range(rng.randrange(1, 12)):
            timestamp += 1
            value = None if tombstones and rng.random() < 0.3 else rng.randbytes(rng.randrange(80))
            headers = ((b"h", b"%d" % timestamp), (b"h", None)) if rng.random() < 0.3 else ()
            records.append(Record(value, b"key-%d" % rng.randrange(25), headers, timestamp))
        yield batches.build(records, codec=number % 5)


def connect(broker: BrokerProcess) -> RawClient:
    """Open a connection."""
    return RawClient((broker.host, broker.port))


def populate(broker: BrokerProcess) -> None:
    """Create topics, groups and transactions of every kind. They are stored when this returns."""
    with connect(broker) as client:
        for topic, configs in TOPICS.items():
            client.create_topic(topic, **configs)
        client.create_topic("spread", 4)
        client.create_topic("gone")
        client.delete_topic("gone")
        _produce_records(client)
        _create_groups(broker, client)
        _create_transactions(broker, client)


def _produce_records(client: RawClient) -> None:
    for topic in ("codecs", "append-time", "shortened", "preallocated"):
        for batch in random_batches(1, 60):
            client.append(topic, batch)
    for batch in random_batches(2, 80, tombstones=True):
        client.append("compacted", batch)
    for _ in range(2):
        client.append("compacted", batches.build([Record(bytes(2400), b"roll", timestamp=NOW)]))
    assert delete_records(client, "shortened", 100).low_watermark == 100
    set_configs(client, "codecs", max_message_bytes="2000000")
    producer_id = client.producer_id()
    for number in range(40):
        records = [Record(b"%d-%d" % (number, delta), timestamp=START + number * 10 + delta) for delta in range(5)]
        client.append(
            "spread",
            batches.build(records, producer_id=producer_id, producer_epoch=0, base_sequence=number // 4 * 5),
            number % 4,
        )


def _create_groups(broker: BrokerProcess, client: RawClient) -> None:
    commit(client, "simple", "codecs", 17, metadata="seventeen")
    classic = RawClassicMember(connect(broker), "classic", protocols=[("range", subscription("spread"))])
    classic.join()
    classic.sync({classic.member_id: subscription()})
    assert classic.commit("spread", 5) == 0
    departed = RawClassicMember(
        connect(broker), "emptied", protocols=[("range", b"no subscription")], protocol_type="other"
    )
    departed.join()
    departed.sync({departed.member_id: b"an assignment"})
    assert departed.commit("spread", 6) == 0
    assert departed.leave() == 0
    first = RawConsumerMember(connect(broker), "consumer", "member-1")
    second = RawConsumerMember(connect(broker), "consumer", "member-2", instance="instance")
    assert first.join(subscribed_topic_names=["spread"], subscribed_topic_regex="c.*").error_code == 0
    assert second.join("spread", server_assignor="range").error_code == 0

    def is_stable() -> bool:
        for member in (first, second):
            assert member.report_owned().error_code == 0
        [group] = client.request("consumer_group_describe", 1, group_ids=["consumer"]).groups
        return bool(group.group_state == "Stable" and len(group.members) == 2)

    eventually(is_stable, what="a stable consumer group", interval_s=0.2)
    leaving = RawConsumerMember(connect(broker), "left", "member-3")
    assert leaving.join("spread").error_code == 0
    assert leaving.leave().error_code == 0


def _create_transactions(broker: BrokerProcess, client: RawClient) -> None:
    producers = {name: RawProducer(connect(broker), name, timeout_ms=600_000).init() for name in ("one", "two", "open")}
    for number in range(12):
        for name in ("one", "two"):
            producer = producers[name]
            producer.add_partitions("transactional", 0)
            producer.send("transactional", f"{name}-{number}".ljust(60, "-"), "b" * 30)
        producers["one"].finish(commit=number % 3 != 0)
        producers["two"].finish(commit=number % 4 != 1)
        eventually(lambda: _are_complete(client, "one", "two"), what="markers")
    still_open = producers["open"]
    still_open.add_partitions("transactional", 0)
    still_open.send("transactional", "not decided")
    assert still_open.add_group("simple") == 0
    assert still_open.commit_offsets("simple", [("spread", 1, 1)]) == [0]


def _are_complete(client: RawClient, *names: str) -> bool:
    response = client.request("describe_transactions", 0, transactional_ids=list(names))
    return all(row.transaction_state.startswith("Complete") for row in response.transaction_states)
