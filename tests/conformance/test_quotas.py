"""Stock clients are throttled by quotas without losing records."""

from __future__ import annotations

import time

import pytest
from confluent_kafka.admin import AdminClient, NewTopic

from tests.support.brokers.process import BrokerFactory, BrokerProcess
from tests.support.clients.quotas import set_quota
from tests.support.clients.stock import PYTHON_CLIENTS

QUOTA_BYTES_PER_S = 100_000
PROPERTIES = {"quota.window.num": "3"}
BURST_S = 2
"""The burst allowed before throttling starts, in seconds of quota."""
VALUE = bytes(10_000)
COUNT = 50
MIN_DURATION_S = COUNT * len(VALUE) / QUOTA_BYTES_PER_S - BURST_S
"""Time needed to transfer the data beyond the burst."""


@pytest.mark.parametrize("client", PYTHON_CLIENTS)
@pytest.mark.slow
def test_throttled_client_transfers_all_records_at_quota_rate(
    broker_factory: BrokerFactory, unique: str, client: str
) -> None:
    broker = broker_factory(PROPERTIES)
    with broker.connect() as admin:
        admin.create_topic(unique)
        set_quota(
            admin, {"client-id": unique}, producer_byte_rate=QUOTA_BYTES_PER_S, consumer_byte_rate=QUOTA_BYTES_PER_S
        )
        library, throttle_events, is_librdkafka = PYTHON_CLIENTS[client], [], client == "librdkafka"
        config = {"batch_size": 50_000, "throttle_cb": throttle_events.append} if is_librdkafka else {}
        start_time = time.monotonic()
        with library.producer(broker.bootstrap, client_id=unique, **config) as producer:
            producer.send_values(unique, [VALUE] * COUNT)
        assert not is_librdkafka or max(event.throttle_time for event in throttle_events) > 0
        assert len(library.read(broker.bootstrap, unique, COUNT, client_id=unique)) == COUNT
        assert time.monotonic() - start_time > 2 * MIN_DURATION_S * 0.8


def test_old_admin_client_is_delayed_by_mutation_quota(shared_broker: BrokerProcess, unique: str) -> None:
    """librdkafka uses CreateTopics v4, which has no error code for an exceeded quota."""
    with shared_broker.connect() as client:
        set_quota(client, {"client-id": unique}, controller_mutation_rate=1)
        admin = AdminClient({"bootstrap.servers": shared_broker.bootstrap, "client.id": unique})
        first, second = (f"{unique}-{number}" for number in range(2))
        start_time = time.monotonic()
        admin.create_topics([NewTopic(first, num_partitions=14)])[first].result(timeout=30)
        admin.create_topics([NewTopic(second, num_partitions=1)])[second].result(timeout=30)
        assert time.monotonic() - start_time > 2.5
        set_quota(client, {"client-id": unique}, controller_mutation_rate=None)
