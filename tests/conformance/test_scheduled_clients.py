"""Client behavior on scheduled topics: pending records, delivery mode changes and rejected timestamps.

A scheduled topic hides each record until its timestamp. The delivery watermark is the offset of the first hidden
record, and the records from that offset onwards are called pending.
"""

from __future__ import annotations

import contextlib
import json
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

import aiokafka
import pytest
from confluent_kafka import OFFSET_END, Consumer
from confluent_kafka import TopicPartition as ConfluentPartition
from confluent_kafka.admin import AdminClient, OffsetSpec
from kafka import KafkaConsumer, TopicPartition

from tests.support.brokers.process import BrokerProcess, is_reference_run
from tests.support.clients.admin import set_configs
from tests.support.clients.client_host import ClientHost
from tests.support.clients.consumers import ConsumerSpec, RecordingConsumer, consumer_factories, now_ms
from tests.support.clients.metrics_scraper import scrape
from tests.support.clients.raw_client import eventually
from tests.support.clients.stock import producer_factories
from tests.support.clients.stock.base import Producer, ProduceRejectedError
from tests.support.clients.stock.java import JavaProducer
from tests.support.clients.stock.kcat import run_kcat
from tests.support.clients.transactional_producer import committed_records
from tests.support.formats import batches

pytestmark = pytest.mark.skipif(is_reference_run(), reason="Apache Kafka has no scheduled topics")

CLIENTS = [pytest.param("java", marks=pytest.mark.jvm), "librdkafka", "kafka-python", "aiokafka"]
VISIBLE_COUNT, PENDING_COUNT = 3, 5
MAX_DELAY_MS = 3_600_000
STEP_MS = 1_000
TIMEOUT_S = 30


class ConsumerState(NamedTuple):
    """The offsets and lag that a consumer reports after reading all visible records."""

    position: int
    end: int
    lag: int
    offset_for_time: int
    """The result of a timestamp lookup for the third pending record."""


class Topic(NamedTuple):
    """A topic whose last records are due in less than an hour."""

    name: str
    first_due_ms: int

    @property
    def lookup_timestamp_ms(self) -> int:
        """Return the time of the third pending record."""
        return self.first_due_ms + 2 * STEP_MS


def fill(broker: BrokerProcess, name: str, first_due_ms: int) -> Topic:
    """Create a topic with visible records followed by pending ones."""
    with broker.connect() as client:
        client.create_topic(name, delivery_mode="scheduled", delivery_max_delay_ms=str(MAX_DELAY_MS))
        for number in range(VISIBLE_COUNT):
            client.append(name, batches.from_values(f"visible {number}", timestamp=int(now_ms()) - 1_000))
        for number in range(PENDING_COUNT):
            client.append(name, batches.from_values(f"pending {number}", timestamp=first_due_ms + number * STEP_MS))
    return Topic(name, first_due_ms)


@pytest.fixture
def java_host(request: pytest.FixtureRequest) -> ClientHost | None:
    """The JVM for Java clients, started only for tests marked `jvm`."""
    return request.getfixturevalue("client_host") if request.node.get_closest_marker("jvm") else None


@pytest.fixture
def topic(shared_broker: BrokerProcess, unique: str) -> Topic:
    """A topic whose pending records do not come due during the test."""
    return fill(shared_broker, unique, int(now_ms()) + MAX_DELAY_MS // 2)


def consume_with_java(host: ClientHost, bootstrap: str, topic: Topic) -> ConsumerState:
    """Read the visible records with the Java consumer."""
    name = f"consumer-{topic.name}"
    seen: list[object] = []
    host.create_client("consumer", name, {"bootstrap.servers": bootstrap}, lambda *record: seen.append(record))
    host.call("start", name, topic.name, "BEGINNING")
    eventually(lambda: len(seen) == VISIBLE_COUNT)
    [state] = host.call("state", name).split(",")
    position, end, lag = (int(number) for number in state.split("=")[1].split("/"))
    offset_for_time = int(host.call("find", name, topic.name, 0, topic.lookup_timestamp_ms))
    host.call("close", name)
    return ConsumerState(position, end, lag, offset_for_time)


def consume_with_librdkafka(bootstrap: str, topic: Topic) -> ConsumerState:
    """Read the visible records with confluent-kafka."""
    stats: list[str] = []
    config = {"bootstrap.servers": bootstrap, "group.id": "unused", "statistics.interval.ms": 100}
    consumer = Consumer({**config, "stats_cb": stats.append, "enable.auto.commit": False, "log_level": 0})
    tp = ConfluentPartition(topic.name, 0, 0)
    consumer.assign([tp])
    assert len(consumer.consume(VISIBLE_COUNT, TIMEOUT_S)) == VISIBLE_COUNT

    def lag() -> int | None:
        assert consumer.poll(0.05) is None
        partitions = json.loads(stats[-1])["topics"][topic.name]["partitions"] if stats else {}
        return partitions["0"]["consumer_lag_stored"] if partitions and partitions["0"]["next_offset"] else None

    seen_lag = eventually(lambda: found if (found := lag()) and found > 0 else None)
    [position] = consumer.position([tp])
    _, end = consumer.get_watermark_offsets(tp, timeout=TIMEOUT_S, cached=False)
    assert consumer.get_watermark_offsets(tp, cached=True)[1] == VISIBLE_COUNT + PENDING_COUNT
    [found] = consumer.offsets_for_times(
        [ConfluentPartition(topic.name, 0, topic.lookup_timestamp_ms)], timeout=TIMEOUT_S
    )
    consumer.close()
    return ConsumerState(position.offset, end, seen_lag, found.offset)


def consume_with_kafka_python(bootstrap: str, topic: Topic) -> ConsumerState:
    """Read the visible records with kafka-python."""
    consumer = KafkaConsumer(bootstrap_servers=bootstrap)
    tp = TopicPartition(topic.name, 0)
    consumer.assign([tp])
    consumer.seek_to_beginning(tp)
    read = [0]

    def has_read() -> bool:
        read[0] += sum(len(records) for records in consumer.poll(timeout_ms=100).values())
        return read[0] == VISIBLE_COUNT

    eventually(has_read)
    position, highwater = consumer.position(tp), consumer.highwater(tp)
    end, found = consumer.end_offsets([tp])[tp], consumer.offsets_for_times({tp: topic.lookup_timestamp_ms})[tp]
    consumer.close()
    return ConsumerState(position, end, highwater - position, found.offset)


async def consume_with_aiokafka(bootstrap: str, topic: Topic) -> ConsumerState:
    """Read the visible records with aiokafka."""
    tp = aiokafka.TopicPartition(topic.name, 0)
    async with aiokafka.AIOKafkaConsumer(bootstrap_servers=bootstrap) as consumer:
        consumer.assign([tp])
        await consumer.seek_to_beginning(tp)
        for _ in range(VISIBLE_COUNT):
            await consumer.getone()
        position, highwater = await consumer.position(tp), consumer.highwater(tp)
        end = (await consumer.end_offsets([tp]))[tp]
        found = (await consumer.offsets_for_times({tp: topic.lookup_timestamp_ms}))[tp]
        assert highwater is not None and found is not None
        return ConsumerState(position, end, highwater - position, found.offset)


@pytest.mark.parametrize("client", CLIENTS)
async def test_consumer_stops_at_delivery_watermark_and_counts_pending_as_lag(
    client: str, bootstrap: str, topic: Topic, java_host: ClientHost | None
) -> None:
    """The end offset is the delivery watermark, whereas lag is measured against the high watermark."""
    if client == "aiokafka":
        state = await consume_with_aiokafka(bootstrap, topic)
    elif client == "java":
        assert java_host is not None
        state = consume_with_java(java_host, bootstrap, topic)
    else:
        state = {"librdkafka": consume_with_librdkafka, "kafka-python": consume_with_kafka_python}[client](
            bootstrap, topic
        )
    assert state == ConsumerState(VISIBLE_COUNT, VISIBLE_COUNT, PENDING_COUNT, VISIBLE_COUNT + 2)


def test_kcat_reaches_eof_only_after_all_records_are_due(kcat: str, shared_broker: BrokerProcess, unique: str) -> None:
    """librdkafka detects EOF by the high watermark, so reading to the end waits for pending records."""
    topic = fill(shared_broker, unique, int(now_ms()) - (PENDING_COUNT - 2) * STEP_MS)
    run = partial(run_kcat, kcat, shared_broker.bootstrap)
    due_ms = topic.first_due_ms + (PENDING_COUNT - 1) * STEP_MS
    end = run("-Q", "-t", f"{topic.name}:0:-1").split()[-1]
    assert int(end) < VISIBLE_COUNT + PENDING_COUNT or now_ms() >= due_ms
    read = run("-C", "-t", topic.name, "-e", "-q", "-o", "beginning", "-f", "%o\n").split()
    assert read == [str(number) for number in range(VISIBLE_COUNT + PENDING_COUNT)]
    assert now_ms() >= due_ms


def test_admin_client_lists_offsets_and_deletes_up_to_delivery_watermark(bootstrap: str, topic: Topic) -> None:
    admin = AdminClient({"bootstrap.servers": bootstrap, "log_level": 0})
    tp = ConfluentPartition(topic.name, 0)

    def offset_at(spec: OffsetSpec) -> int:
        [found] = admin.list_offsets({tp: spec}).values()
        return int(found.result(TIMEOUT_S).offset)

    assert offset_at(OffsetSpec.earliest()) == 0
    assert offset_at(OffsetSpec.latest()) == VISIBLE_COUNT
    assert offset_at(OffsetSpec.max_timestamp()) == VISIBLE_COUNT + PENDING_COUNT - 1
    for end_offset in (OFFSET_END, VISIBLE_COUNT + PENDING_COUNT):
        [done] = admin.delete_records([ConfluentPartition(topic.name, 0, end_offset)]).values()
        assert done.result(TIMEOUT_S).low_watermark == VISIBLE_COUNT
    assert offset_at(OffsetSpec.earliest()) == VISIBLE_COUNT


@pytest.fixture
def make_producer(bootstrap: str, java_host: ClientHost | None) -> Callable[..., Producer]:
    """Return a producer factory that takes a client name, an optional transactional ID and options."""
    return lambda client, *arguments, **options: producer_factories(java_host)[client](bootstrap, *arguments, **options)


def send_expecting_error(producer: Producer, topic: str, timestamp_ms: int) -> str:
    """Send a record that will be rejected and return the client's normalized error name."""
    with pytest.raises(ProduceRejectedError) as exc_info:
        producer.send(topic, 0, timestamp_ms, "refused")
    return str(exc_info.value).split(":")[0].lower().replace("_", "")


@pytest.mark.parametrize("client", CLIENTS)
def test_producer_reports_invalid_timestamp_without_retrying(
    client: str, shared_broker: BrokerProcess, topic: Topic, make_producer: Callable[..., Producer]
) -> None:
    # With idempotence, kafka-python fails all further records after one is rejected.
    producer = make_producer(client, **({"enable_idempotence": False} if client == "kafka-python" else {}))
    assert producer.send(topic.name, 0, topic.first_due_ms, "first") == VISIBLE_COUNT + PENDING_COUNT
    assert send_expecting_error(producer, topic.name, int(now_ms()) + 2 * MAX_DELAY_MS).startswith("invalidtimestamp")
    assert producer.send(topic.name, 0, topic.first_due_ms, "second") == VISIBLE_COUNT + PENDING_COUNT + 1
    assert not isinstance(producer, JavaProducer) or producer.retries() == 0
    producer.close()
    leader = shared_broker.leader_of(topic.name)
    request_counts = scrape(leader)["kafka_server_brokertopicmetrics_totalproducerequests_total"]
    assert request_counts[frozenset({("topic", topic.name)})] == VISIBLE_COUNT + PENDING_COUNT + 3


@pytest.mark.parametrize("client", CLIENTS)
def test_transaction_can_be_aborted_after_invalid_timestamp(
    client: str, shared_broker: BrokerProcess, topic: Topic, make_producer: Callable[..., Producer]
) -> None:
    producer = make_producer(client, f"id-{topic.name}")
    with shared_broker.connect() as raw_client:
        raw_client.create_topic(f"{topic.name}-2", delivery_mode="scheduled", delivery_max_delay_ms="0")
        producer.begin()
        producer.send(f"{topic.name}-2", 0, int(now_ms()) - 1_000, "accepted, then aborted")
        assert send_expecting_error(producer, f"{topic.name}-2", int(now_ms()) + MAX_DELAY_MS).startswith(
            "invalidtimestamp"
        )
        producer.abort()
        # The marker becomes visible once its timestamp has passed.
        eventually(lambda: raw_client.end_offset(f"{topic.name}-2") == 2)
        assert committed_records(raw_client, f"{topic.name}-2") == []
    producer.close()


def test_broker_error_message_reaches_client(topic: Topic, make_producer: Callable[..., Producer]) -> None:
    """kafka-python and Java show the broker's message; librdkafka and aiokafka substitute their own."""
    producer = make_producer("kafka-python")
    with pytest.raises(ProduceRejectedError, match=f"delivery.max.delay.ms allows {MAX_DELAY_MS} ms"):
        producer.send(topic.name, 0, int(now_ms()) + 2 * MAX_DELAY_MS, "refused")
    producer.close()


@pytest.mark.parametrize("client", [*CLIENTS, pytest.param("kcat", marks=pytest.mark.external)])
def test_switching_to_immediate_mode_makes_pending_records_visible(
    client: str, shared_broker: BrokerProcess, unique: str, java_host: ClientHost | None, request: pytest.FixtureRequest
) -> None:
    with contextlib.ExitStack() as stack:
        raw = stack.enter_context(shared_broker.connect())
        raw.create_topic(unique, delivery_mode="scheduled")

        def send(value: str, ahead_ms: int) -> None:
            raw.append(unique, batches.from_values(value, timestamp=int(now_ms()) + ahead_ms))

        send("visible", -1_000)
        send("pending", MAX_DELAY_MS)
        send("behind it", -1_000)
        kcat = request.getfixturevalue("kcat") if client == "kcat" else None
        consumer = consumer_factories(java_host, kcat)[client](shared_broker.bootstrap, ConsumerSpec(unique, 1))
        stack.callback(consumer.stop)
        assert_received(consumer, "visible")
        set_configs(raw, unique, delivery_mode="immediate")
        assert_received(consumer, "visible", "pending", "behind it")
        set_configs(raw, unique, delivery_mode="scheduled")
        send("pending again", MAX_DELAY_MS)
        set_configs(raw, unique, delivery_mode="immediate")
        send("last", 0)
        assert_received(consumer, "visible", "pending", "behind it", "pending again", "last")


def assert_received(consumer: RecordingConsumer, *values: str) -> None:
    """Wait until a consumer has seen these records, and no others."""
    eventually(lambda: len(consumer.received) >= len(values), what=f"{values}, not {consumer.received}")
    assert [record.value for record in consumer.received] == list(values)
