"""aiokafka with its defaults."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

import pytest
from aiokafka import AIOKafkaConsumer, AIOKafkaProducer, TopicPartition
from aiokafka.admin import AIOKafkaAdminClient, NewTopic

from tests.conformance.samples import (
    FIRST_TIMESTAMP_MS,
    PARTITIONS,
    REBALANCE_TIMEOUT_S,
    SAMPLES,
    TIMESTAMP_STEP_MS,
    Sample,
)
from tests.support.brokers.process import BrokerProcess
from tests.support.formats.segment_files import CODECS, used_codecs
from tests.support.runner.waiting import wait_until

MakeConsumer = Callable[..., Awaitable[AIOKafkaConsumer]]


@pytest.fixture
async def admin(bootstrap: str) -> AsyncIterator[AIOKafkaAdminClient]:
    admin = AIOKafkaAdminClient(bootstrap_servers=bootstrap)
    await admin.start()
    yield admin
    await admin.close()


@pytest.fixture
async def topic(admin: AIOKafkaAdminClient, unique: str) -> str:
    await admin.create_topics([NewTopic(unique, num_partitions=1, replication_factor=1)])
    return unique


@pytest.fixture
async def make_consumer(bootstrap: str, unique: str) -> AsyncIterator[MakeConsumer]:
    consumers: list[AIOKafkaConsumer] = []

    async def make(*topics: str, **options: Any) -> AIOKafkaConsumer:
        config = {"bootstrap_servers": bootstrap, "group_id": f"group-{unique}", "auto_offset_reset": "earliest"}
        consumer = AIOKafkaConsumer(*topics, **{**config, **options})
        consumers.append(consumer)
        await consumer.start()
        return consumer

    yield make
    for consumer in consumers:
        await consumer.stop()


async def produce(bootstrap: str, topic: str, **options: Any) -> list[int]:
    """Send all samples to partition 0 and return their assigned offsets."""
    async with AIOKafkaProducer(bootstrap_servers=bootstrap, **options) as producer:
        futures = [
            await producer.send(
                topic,
                value=sample.value,
                key=sample.key,
                headers=sample.headers,
                partition=0,
                timestamp_ms=sample.timestamp_ms,
            )
            for sample in SAMPLES
        ]
        return [(await future).offset for future in futures]


async def read(consumer: AIOKafkaConsumer, count: int) -> list[Any]:
    """Read until `count` records have arrived."""
    async with asyncio.timeout(REBALANCE_TIMEOUT_S):
        return [await consumer.getone() for _ in range(count)]


def as_sample(record: Any) -> Sample:
    return Sample(record.key, record.value, list(record.headers), record.timestamp)


async def test_create_describe_and_delete_topic(
    admin: AIOKafkaAdminClient, topic: str, shared_broker: BrokerProcess
) -> None:
    (described,) = await admin.describe_topics([topic])
    (partition,) = described["partitions"]
    leader = shared_broker.leader_of(topic).node_id
    assert partition["leader"] == leader
    assert partition["replicas"] == partition["isr"] == [leader]
    await admin.delete_topics([topic])
    async with asyncio.timeout(REBALANCE_TIMEOUT_S):
        while topic in await admin.list_topics():  # noqa: ASYNC110 - the broker sends no event
            await asyncio.sleep(0.05)


@pytest.mark.parametrize("codec", CODECS)
async def test_every_codec_is_stored_as_sent_and_read_back(
    bootstrap: str, topic: str, make_consumer: MakeConsumer, shared_broker: BrokerProcess, codec: str
) -> None:
    compression = None if codec == "none" else codec
    assert await produce(bootstrap, topic, compression_type=compression) == list(range(100))
    consumer = await make_consumer(group_id=None)
    consumer.assign([TopicPartition(topic, 0)])
    await consumer.seek_to_beginning()
    records = await read(consumer, len(SAMPLES))
    assert [record.offset for record in records] == list(range(100))
    assert [as_sample(record) for record in records] == SAMPLES
    assert used_codecs(shared_broker.stored_batches(topic)) == {codec}


async def test_idempotent_producer_assigns_sequence_numbers(
    bootstrap: str, topic: str, shared_broker: BrokerProcess
) -> None:
    assert await produce(bootstrap, topic, enable_idempotence=True) == list(range(100))
    stored = shared_broker.stored_batches(topic)
    assert all(batch.producer_id >= 0 for batch in stored)
    assert [batch.base_sequence for batch in stored] == [batch.base_offset for batch in stored]


async def test_group_resumes_at_committed_offset(bootstrap: str, topic: str, make_consumer: MakeConsumer) -> None:
    await produce(bootstrap, topic)
    partition = TopicPartition(topic, 0)
    first = await make_consumer(topic, enable_auto_commit=False)
    assert (await read(first, 30))[-1].offset == 29
    await first.commit({partition: 30})
    await first.stop()
    second = await make_consumer(topic)
    assert [record.offset for record in await read(second, 70)] == list(range(30, 100))
    assert await second.committed(partition) == 30


async def test_list_offsets_by_timestamp_earliest_and_latest(
    bootstrap: str, topic: str, make_consumer: MakeConsumer
) -> None:
    await produce(bootstrap, topic)
    consumer = await make_consumer()
    partition = TopicPartition(topic, 0)

    async def offset_at(timestamp_ms: int) -> tuple[int, int] | None:
        found = (await consumer.offsets_for_times({partition: timestamp_ms}))[partition]
        return None if found is None else (found.offset, found.timestamp)

    timestamp = FIRST_TIMESTAMP_MS + 41 * TIMESTAMP_STEP_MS
    assert await offset_at(FIRST_TIMESTAMP_MS - 1) == (0, FIRST_TIMESTAMP_MS)
    assert await offset_at(timestamp) == (41, timestamp)
    assert await offset_at(timestamp + 1) == (42, timestamp + TIMESTAMP_STEP_MS)
    assert await offset_at(FIRST_TIMESTAMP_MS + 100 * TIMESTAMP_STEP_MS) is None
    assert await consumer.beginning_offsets([partition]) == {partition: 0}
    assert await consumer.end_offsets([partition]) == {partition: 100}


async def test_group_rebalances_on_join_and_leave(four_partition_topic: str, make_consumer: MakeConsumer) -> None:
    def assigned(consumer: AIOKafkaConsumer) -> set[int]:
        return {row.partition for row in consumer.assignment()}

    remaining_consumer = await make_consumer(four_partition_topic)
    await wait_until(lambda: assigned(remaining_consumer) == PARTITIONS)
    leaving_consumer = await make_consumer(four_partition_topic)
    await wait_until(
        lambda: (
            len(assigned(remaining_consumer)) == len(assigned(leaving_consumer)) == 2
            and assigned(remaining_consumer) | assigned(leaving_consumer) == PARTITIONS
        )
    )
    await leaving_consumer.stop()
    await wait_until(lambda: assigned(remaining_consumer) == PARTITIONS)
