"""Client quotas: throttle times, connection muting and connection rate limits."""

from __future__ import annotations

import time

import pytest

from tests.support.brokers.process import BrokerFactory, BrokerProcess, is_reference_run
from tests.support.clients.admin import BROKER, DELETE, SET, incremental_alter_configs
from tests.support.clients.metrics_scraper import scrape
from tests.support.clients.quotas import set_quota
from tests.support.clients.raw_client import (
    DEFAULT_TIMEOUT_S,
    ConnectionClosed,
    RawClient,
    eventually,
    fetch_row,
    fetch_values,
    produce_values,
)
from tests.support.formats import batches
from tests.support.formats.batches import Record

CLIENT = "metered"
THROTTLE_METRIC = "odradek_connection_throttle_seconds_total"


def address(broker: BrokerProcess) -> tuple[str, int]:
    return broker.host, broker.port


def batch(size: int) -> bytes:
    return batches.build([Record(bytes(size), b"k")])


def throttled_produce(client: RawClient, topic: str, size: int) -> int:
    """Produce and return the throttle time."""
    response = client.request("produce", 9, **produce_values(topic, {0: batch(size)}))
    [[result]] = [row.partition_responses for row in response.responses]
    assert result.error_code == 0, result
    return response.throttle_time_ms


def test_throttled_producer_is_muted_for_the_throttle_time(broker_factory: BrokerFactory) -> None:
    broker = broker_factory()
    with RawClient(address(broker), client_id=CLIENT) as client, RawClient(address(broker)) as other:
        other.create_topic("t")
        set_quota(other, {"client-id": CLIENT}, producer_byte_rate=50_000)
        started = time.monotonic()
        throttle_ms = throttled_produce(client, "t", 600_000)
        # Ten windows allow 500,000 bytes; 100,000 more take two seconds.
        assert 1_900 < throttle_ms < 2_200
        assert throttled_produce(other, "t", 900_000) == 0
        client.request("api_versions", 0)
        assert 1.9 < time.monotonic() - started < 10


def test_muting_follows_the_response_and_affects_only_its_connection(broker_factory: BrokerFactory) -> None:
    broker = broker_factory()
    with (
        RawClient(address(broker), client_id=CLIENT) as first,
        RawClient(address(broker), client_id=CLIENT) as second,
        RawClient(address(broker)) as other,
    ):
        other.create_topic("t")
        set_quota(other, {"client-id": CLIENT}, producer_byte_rate=1_000)
        # A request that waited for this throttle time would time out.
        assert throttled_produce(first, "t", 150_000) > 2 * DEFAULT_TIMEOUT_S * 1000
        first.send("api_versions", 0)
        second.request("api_versions", 0)
        other.request("api_versions", 0)
        first.expect_silence(duration_s=1.0)


@pytest.mark.parametrize("version", [3, 9, 12])
def test_throttle_time_is_encoded_in_each_version(broker_factory: BrokerFactory, version: int) -> None:
    broker = broker_factory()
    with RawClient(address(broker), client_id=CLIENT) as client, RawClient(address(broker)) as other:
        other.create_topic("t")
        set_quota(other, {"client-id": CLIENT}, producer_byte_rate=1_000_000)
        values = produce_values("t", {0: batch(800_000)})
        times = [client.request("produce", version, **values).throttle_time_ms for _ in range(14)]
        assert times[:9] == [0] * 9 and times[-1] > 0, times


def test_acks_0_producer_is_throttled(broker_factory: BrokerFactory) -> None:
    broker = broker_factory()
    with RawClient(address(broker), client_id=CLIENT) as client, RawClient(address(broker)) as other:
        other.create_topic("t")
        set_quota(other, {"client-id": CLIENT}, producer_byte_rate=50_000)
        started = time.monotonic()
        client.send("produce", 9, **produce_values("t", {0: batch(600_000)}, 0))
        client.request("metadata", 9, topics=[])
        assert 1.0 < time.monotonic() - started < 10


def test_throttled_fetch_is_empty(broker_factory: BrokerFactory) -> None:
    broker = broker_factory()
    with (
        RawClient(address(broker), client_id=CLIENT) as client,
        RawClient(address(broker), client_id=CLIENT) as second_client,
        RawClient(address(broker)) as other,
    ):
        other.create_topic("t")
        for _ in range(30):
            other.append("t", batch(50_000))
        set_quota(other, {"client-id": CLIENT}, consumer_byte_rate=50_000)

        def fetch(
            consumer: RawClient, offset: int, session: tuple[int, int], max_bytes: int = 460_000
        ) -> tuple[int, int, int]:
            topics = [{"topic": "t", "partitions": [fetch_row(0, offset, partition_max_bytes=max_bytes)]}]
            values = fetch_values(topics, version=11, session_id=session[0], session_epoch=session[1])
            response = consumer.request("fetch", 11, **values)
            assert response.error_code == 0
            size = sum(len(part.records or b"") for row in response.responses for part in row.partitions)
            return response.throttle_time_ms, size, response.session_id

        throttle_ms, size, session_id = fetch(client, 0, (0, 0))
        assert throttle_ms == 0 and session_id > 0
        assert size > 400_000
        throttle_ms, size, new_session_id = fetch(second_client, 9, (0, 0))
        assert throttle_ms > 5_000 and (size, new_session_id) == (0, 0), (
            "a full request that is throttled opens no session"
        )
        started = time.monotonic()
        throttle_ms, size, returned_session_id = fetch(client, 9, (session_id, 1))
        assert throttle_ms > 5_000 and (size, returned_session_id) == (0, session_id)
        for epoch in range(2, 6):
            throttle_ms, size, returned_session_id = fetch(client, 9, (session_id, epoch))
            assert returned_session_id == session_id and (throttle_ms == 0) == (size > 0)
            if size:
                break
        assert size > 0 and 5 < time.monotonic() - started < 20


def test_fetch_size_is_capped_by_quota(broker_factory: BrokerFactory) -> None:
    broker = broker_factory()
    with RawClient(address(broker), client_id=CLIENT) as client, RawClient(address(broker)) as other:
        other.create_topic("t")
        for _ in range(30):
            other.append("t", batch(50_000))
        set_quota(other, {"client-id": CLIENT}, consumer_byte_rate=50_000)

        def fetch() -> int:
            values = fetch_values([{"topic": "t", "partitions": [fetch_row(0, 0)]}], version=11, min_bytes=900_000)
            response = client.request("fetch", 11, **values)
            return sum(len(part.records or b"") for row in response.responses for part in row.partitions)

        # Retry: Kafka fills the quota exactly, so response overhead can cause throttling.
        size = eventually(fetch, timeout_s=5)
        assert 400_000 <= size <= 500_000


def test_controller_mutation_quota_rejects_new_versions_and_throttles_old(
    broker_factory: BrokerFactory,
) -> None:
    broker = broker_factory()

    def create(client: RawClient, version: int, *names: str, partitions: int = 5) -> tuple[int, list[int], str | None]:
        response = client.request(
            "create_topics",
            version,
            topics=[{"name": name, "num_partitions": partitions, "replication_factor": 1} for name in names],
            timeout_ms=15_000,
        )
        codes = {row.name: row.error_code for row in response.topics}
        messages = [row.error_message for row in response.topics if row.error_code]
        return response.throttle_time_ms, [codes[name] for name in names], messages[0] if messages else None

    with RawClient(address(broker), client_id=CLIENT) as client, RawClient(address(broker)) as other:
        set_quota(other, {"client-id": CLIENT}, controller_mutation_rate=1)
        # With eleven tokens, two topics fit, the third overdraws the bucket and the fourth is rejected.
        throttle_ms, codes, message = create(client, 6, "a", "b", "c", "d")
        assert codes == [0, 0, 0, 89]
        assert message is None, "THROTTLING_QUOTA_EXCEEDED has no error message"
        assert 3_000 < throttle_ms <= 4_000
        assert other.topic("d").error_code == 3
        throttle_ms, codes, message = create(client, 5, "e")
        assert codes == [0] and message is None and throttle_ms > 4_000
        set_quota(other, {"client-id": CLIENT}, controller_mutation_rate=None)
        assert create(other, 6, "f") == (0, [0], None)
        # A request of this size is planned in an executor.
        set_quota(other, {"client-id": "raw"}, controller_mutation_rate=1)
        assert create(other, 6, "g", "h", partitions=101)[1] == [0, 89]


def test_request_percentage_quota(broker_factory: BrokerFactory) -> None:
    broker = broker_factory()
    with RawClient(address(broker), client_id=CLIENT) as client, RawClient(address(broker)) as other:
        set_quota(other, {"client-id": CLIENT}, request_percentage=0.01)
        times = []
        deadline = time.monotonic() + 20
        while (not times or times[-1] == 0) and time.monotonic() < deadline:
            times.append(client.request("metadata", 9, topics=[]).throttle_time_ms)
        assert 0 < times[-1] <= 1_000
        assert other.request("metadata", 9, topics=[]).throttle_time_ms == 0


def connect(broker: BrokerProcess, times: int) -> tuple[int, int, float]:
    """Connect repeatedly, sending one request each time. Return (served, closed, elapsed seconds)."""
    served = closed = 0
    start_time = time.monotonic()
    for _ in range(times):
        try:
            with RawClient(address(broker)) as client:
                client.request("api_versions", 0)
            served += 1
        except (OSError, ConnectionClosed):
            closed += 1
    return served, closed, time.monotonic() - start_time


@pytest.mark.parametrize(
    "key", ["max.connection.creation.rate", "listener.name.plaintext.max.connection.creation.rate"]
)
def test_connections_above_rate_are_delayed_not_dropped(broker_factory: BrokerFactory, key: str) -> None:
    broker = broker_factory({key: "10", "quota.window.num": "2"})
    served, closed, elapsed_s = connect(broker, 40)
    assert (served, closed) == (40, 0)
    assert 2 < elapsed_s < 15


@pytest.mark.skipif(is_reference_run(), reason="requires Odradek's metrics endpoint")
def test_connection_rate_is_dynamic(broker_factory: BrokerFactory) -> None:
    broker = broker_factory({"quota.window.num": "2"})

    def total_s() -> float:
        return sum(scrape(broker).get(THROTTLE_METRIC, {}).values())

    def measure_throttle_s() -> float:
        """Open many connections and return their total throttle time."""
        before = total_s()
        connect(broker, 25)
        return total_s() - before

    assert measure_throttle_s() == 0
    with RawClient(address(broker)) as client:
        key = "max.connection.creation.rate"
        assert not incremental_alter_configs(client, "", [(key, SET, "10")], resource_type=BROKER).error_code
        eventually(lambda: measure_throttle_s() > 0.3)
        assert not incremental_alter_configs(client, "", [(key, DELETE, None)], resource_type=BROKER).error_code
        eventually(lambda: measure_throttle_s() == 0)


def test_connections_above_ip_rate_are_closed(broker_factory: BrokerFactory) -> None:
    broker = broker_factory({"quota.window.num": "3"})
    with RawClient(address(broker)) as client:
        set_quota(client, {"ip": broker.host}, connection_creation_rate=10)
        eventually(lambda: connect(broker, 30)[1] > 0, what="the quota to apply")
        set_quota(client, {"ip": broker.host}, connection_creation_rate=None)
        eventually(lambda: connect(broker, 30)[:2] == (30, 0), what="the quota to be removed")
