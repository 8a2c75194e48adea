"""Dead letters and the configs of dead-letter queues match Kafka's."""

from __future__ import annotations

from typing import Any

import pytest

from tests.support.brokers.pair import BrokerPair
from tests.support.brokers.process import BrokerProcess
from tests.support.checkers.history.share_client import read_share_offsets
from tests.support.clients.admin import DELETE, SET, delete_records, describe_configs, incremental_alter_configs
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.clients.share_queue import (
    ACCEPT,
    DEAD_LETTER_TOPIC,
    GAP,
    GROUP_RESOURCE,
    REJECT,
    RELEASE,
    ShareQueue,
    enable_dead_letter_queues,
    read_dead_letters,
)
from tests.support.formats import batches
from tests.support.formats.batches import Record

pytestmark = pytest.mark.jvm

BROKER_RESOURCE = 4
PREFIX = "errors.deadletterqueue."


def summarize(letters: list[Record]) -> list[Any]:
    assert all(letter.timestamp > 1_700_000_000_000 for letter in letters)  # not that of the source record
    return [(letter.key, letter.value, list(letter.headers)) for letter in letters]


@pytest.mark.parametrize("copy", ["true", "false"])
def test_dead_letters_match_kafka(pair: BrokerPair, unique: str, copy: str) -> None:
    topic = f"dlq.{unique}"
    configs = {"dlq_topic_name": topic, "dlq_copy_record_enable": copy, "delivery_count_limit": 2}
    records = [Record(b"v%d" % index, b"k%d" % index, [(b"h", b"x")], timestamp=1000) for index in range(6)]

    def run(broker: BrokerProcess, client: RawClient) -> list[Any]:
        enable_dead_letter_queues(client)
        client.create_topic(topic, 2, max_message_bytes="1000", **DEAD_LETTER_TOPIC)
        with ShareQueue(broker, unique, **configs) as queue:
            queue.append(1)
            client.append(unique, batches.build(records, codec=batches.GZIP))
            client.append(unique, batches.build([Record(None, b"tombstone"), Record(b"x" * 2000), Record(b"")]))
            consumer = queue.consumer()
            assert consumer.fetch().acquired == [(0, 9, 1)]
            delete_records(client, unique, 1)
            types = REJECT, ACCEPT, REJECT, GAP, RELEASE, RELEASE, REJECT, REJECT, REJECT, REJECT
            assert consumer.acknowledge((0, 9, *types)) == 0
            assert consumer.fetch().acquired == [(4, 5, 2)]
            assert consumer.acknowledge((4, 4, RELEASE), share_session_epoch=-1) == 0  # which releases the other
            letters = read_dead_letters(client, topic, 8)
            if broker is pair.brokers[0]:  # Kafka's stored start offset depends on the order in which its writes end
                eventually(lambda: read_share_offsets(client, unique, unique)[0][0] == 10)
            return [*summarize(letters), client.end_offset(topic, 1)]

    pair.assert_same(run)


def test_a_topic_is_created_for_an_expired_record(pair: BrokerPair, unique: str) -> None:
    topic, settings = f"failed-{unique}", {"auto.create.topics.enable": "true", "topic.name.prefix": "failed-"}
    configs = {"dlq_topic_name": topic, "delivery_count_limit": 2, "record_lock_duration_ms": 1000}

    def run(broker: BrokerProcess, client: RawClient) -> Any:
        def alter(operation: int) -> None:
            changes = [(PREFIX + key, operation, value) for key, value in settings.items()]
            assert incremental_alter_configs(client, "", changes, resource_type=BROKER_RESOURCE).error_code == 0

        enable_dead_letter_queues(client)
        alter(SET)
        try:
            with ShareQueue(broker, unique, **configs) as queue:
                queue.append(1)
                consumer = queue.consumer()
                consumer.fetch()
                assert consumer.fetch((0, 0, RELEASE)).acquired == [(0, 0, 2)]
                client.wait_for_topic(topic, 1)
                described = describe_configs(client, topic, PREFIX + "group.enable", "message.timestamp.type")
                return summarize(read_dead_letters(client, topic, 1)), described
        finally:
            alter(DELETE)

    pair.assert_same(run)


def test_configs_are_validated_like_kafka(pair: BrokerPair, unique: str) -> None:
    names = ("dlq.a", "no-prefix", "not a name", "", "_a", "__a", " __a")
    changes = [*(("topic.name", name) for name in names), ("copy.record.enable", "yes"), ("group.enable", "true")]

    def run(broker: BrokerProcess, client: RawClient) -> list[Any]:
        client.create_topic(unique)
        keys = [PREFIX + key for key in ("topic.name", "copy.record.enable", "group.enable")]
        results: list[Any] = []
        for resource_type in (GROUP_RESOURCE, 2):
            results.append(describe_configs(client, unique, *keys, resource_type=resource_type))
            for key, value in changes:
                change = [(PREFIX + key, SET, value)]
                result = incremental_alter_configs(client, unique, change, resource_type=resource_type)
                results.append((key, value, result.error_code))
        return results

    pair.assert_same(run)
