"""Stock clients with `group.protocol=consumer`: rebalances, regex subscriptions and broker crashes."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from confluent_kafka import Producer

from tests.support.brokers.process import BrokerProcess, broker_class
from tests.support.clients import tool_host
from tests.support.clients.raw_client import eventually
from tests.support.clients.stock.librdkafka import GroupMember

PROPERTIES = {
    "group.consumer.min.heartbeat.interval.ms": "300",
    "group.consumer.heartbeat.interval.ms": "300",
    "group.consumer.min.session.timeout.ms": "3000",
    "group.consumer.session.timeout.ms": "3000",
}


@pytest.fixture(scope="module")
def fast_heartbeat_broker(tmp_path_factory: pytest.TempPathFactory) -> Iterator[BrokerProcess]:
    broker = broker_class()(tmp_path_factory.mktemp("consumer-protocol"), PROPERTIES)
    broker.start()
    yield broker
    broker.close()
    assert not broker.logged_errors(), broker.logged_errors()


def _produce(broker: BrokerProcess, topic: str, partitions: int, count: int) -> None:
    producer = Producer({"bootstrap.servers": broker.bootstrap, "log_level": 0})
    for number in range(count):
        producer.produce(topic, str(number), partition=number % partitions)
    assert producer.flush(30) == 0


def test_librdkafka_group_survives_rebalances_and_broker_crash(
    fast_heartbeat_broker: BrokerProcess, unique: str
) -> None:
    with fast_heartbeat_broker.connect() as client:
        client.create_topic(unique, 6)
    _produce(fast_heartbeat_broker, unique, 6, 300)
    consumers = [GroupMember(fast_heartbeat_broker.bootstrap, unique, [unique], "consumer") for _ in range(3)]
    by_regex = GroupMember(fast_heartbeat_broker.bootstrap, f"{unique}-regex", [f"^{unique}.*"], "consumer")
    all_consumers = [*consumers, by_regex]
    try:
        eventually(
            lambda: [len(consumer.owned) for consumer in consumers] == [2, 2, 2], what="two partitions per consumer"
        )
        consumers[0].stop()
        eventually(
            lambda: [len(consumer.owned) for consumer in consumers[1:]] == [3, 3],
            what="three partitions per remaining consumer",
        )
        eventually(lambda: len(by_regex.owned) == 6, what="the regex subscriber's assignment")
        fast_heartbeat_broker.kill()
        fast_heartbeat_broker.start()
        _produce(fast_heartbeat_broker, unique, 6, 300)
        eventually(
            lambda: len(set().union(*(consumer.consumed for consumer in consumers))) == 600,
            what="the group to consume all records",
        )
        eventually(lambda: len(set(by_regex.consumed)) == 600, what="the regex subscriber to consume all records")
        assert sorted(tp for consumer in consumers[1:] for tp in consumer.owned) == [(unique, n) for n in range(6)]
    finally:
        for consumer in all_consumers:
            consumer.stop()


@pytest.mark.jvm
@pytest.mark.parametrize("selection", ["--topic", "--include"])
def test_java_console_consumer(fast_heartbeat_broker: BrokerProcess, unique: str, selection: str) -> None:
    with fast_heartbeat_broker.connect() as client:
        client.create_topic(unique, 2)
    _produce(fast_heartbeat_broker, unique, 2, 3)
    subscription = unique if selection == "--topic" else f"{unique[:-1]}.*"
    group = f"{unique}-{selection.strip('-')}"
    options = ("--from-beginning", "--max-messages", "3", "--timeout-ms", "30000")
    result = tool_host.run_unchecked(
        "kafka-console-consumer",
        *("--bootstrap-server", fast_heartbeat_broker.bootstrap, selection, subscription, "--group", group, *options),
        *("--command-property", "group.protocol=consumer"),
    )
    assert sorted(result.out.split()) == ["0", "1", "2"], result.err
    description = tool_host.run_unchecked(
        "kafka-consumer-groups",
        *("--bootstrap-server", fast_heartbeat_broker.bootstrap, "--describe", "--group", group, "--state"),
    )
    assert "Empty" in description.out, description.text
