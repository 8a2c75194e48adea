"""Reads from the remote tier over the wire, with stock clients."""

from __future__ import annotations

import shutil
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from odradek.protocol.errors import ErrorCode
from odradek.testing.certificates import CertificateAuthority
from tests.support.brokers.process import BrokerFactory, BrokerProcess
from tests.support.brokers.tiered import (
    BATCH_BYTES,
    create_tiered_topic,
    fill_segments,
    remote_objects,
    tiered_properties,
    wait_until_remote_only,
)
from tests.support.clients import admin, cli, offsets
from tests.support.clients.client_host import ClientHost
from tests.support.clients.consumers import ConsumerFactory, ConsumerSpec, consumer_factories
from tests.support.clients.metrics_scraper import scrape
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.clients.stock import PYTHON_CLIENTS
from tests.support.clients.tls import connect_tls, store_properties
from tests.support.clients.transactional_producer import RawProducer, wait_for_markers
from tests.support.faults.disk import accept_loss
from tests.support.faults.proxies import Fault, HttpProxy
from tests.support.formats import batches
from tests.support.runner.ports import free_port
from tests.support.runner.prerequisites import skip_or_fail
from tests.support.services import java
from tests.support.services.seaweedfs import S3Location

PROPERTIES = {"remote.fetch.max.wait.ms": "100"}
EXPECTED_ERRORS = ("remote segment is missing or corrupt",)
START_MS = 1_700_000_000_000


@pytest.fixture(scope="module", params=[*PYTHON_CLIENTS, pytest.param("java", marks=pytest.mark.jvm)])
def start_consumer(request: pytest.FixtureRequest) -> Iterator[ConsumerFactory]:
    if request.param != "java":
        yield consumer_factories(None, None)[request.param]
        return
    if reason := java.unavailable_reason():
        skip_or_fail(reason)
    host = ClientHost()
    yield consumer_factories(host, None)["java"]
    host.close()


def create_timed_topic(broker: BrokerProcess, client: RawClient, topic: str) -> None:
    """Create a topic with six remote records and a local one, a second apart."""
    create_tiered_topic(client, topic)
    for number in range(7):
        client.append(topic, batches.from_values("x" * BATCH_BYTES, timestamp=START_MS + 1000 * number))
    wait_until_remote_only(broker, topic, 6)


def fetch_batches(client: RawClient, topic: str, end_offset: int) -> list[bytes]:
    fetched: list[batches.Batch] = []
    while len(fetched) < end_offset:
        result = client.fetch_across_tiers(topic, len(fetched))
        assert result.error_code == 0 and result.records, (len(fetched), end_offset, result)
        fetched += batches.parse(result.records)
    assert [(batch.base_offset, batch.has_valid_crc) for batch in fetched] == [(n, True) for n in range(end_offset)]
    return [batch.raw for batch in fetched]


def test_read_committed_skips_a_transaction_that_is_aborted_in_a_later_segment(
    broker: BrokerProcess, client: RawClient, start_consumer: ConsumerFactory, unique: str
) -> None:
    create_tiered_topic(client, unique, 2)
    producer, expected = RawProducer(client, unique).init(), set()
    for commit in (False, True, False):
        producer.add_partitions(unique, 0, 1)
        sent = {(index, producer.send(unique, "x" * BATCH_BYTES, partition=index)) for index in (0, 1) * 3}
        assert producer.finish(commit=commit) == 0
        expected |= sent if commit else set()
    for index in (0, 1):
        wait_for_markers(client, unique, index)
        expected |= {(index, client.append(unique, batches.of_size(BATCH_BYTES), index)) for _ in range(2)}
        wait_until_remote_only(broker, unique, 13, index)
    consumer = start_consumer(broker.bootstrap, ConsumerSpec(unique, 2, read_committed=True))
    try:
        eventually(lambda: expected <= {record[:2] for record in consumer.received}, what="committed records")
    finally:
        consumer.stop()
    assert sorted(record[:2] for record in consumer.received) == sorted(expected)


@pytest.mark.sampled(one_in=2)
def test_a_consumer_seeks_by_time(
    broker: BrokerProcess, client: RawClient, start_consumer: ConsumerFactory, unique: str
) -> None:
    create_timed_topic(broker, client, unique)
    consumer = start_consumer(broker.bootstrap, ConsumerSpec(unique, 1, start=START_MS + 1))
    try:
        eventually(lambda: len(consumer.received) >= 6, what="the records")
    finally:
        consumer.stop()
    assert [record.offset for record in consumer.received] == [1, 2, 3, 4, 5, 6]


def test_a_missing_object_stops_consumers_until_its_loss_is_accepted(
    broker: BrokerProcess, client: RawClient, unique: str
) -> None:
    create_timed_topic(broker, client, unique)
    remote_objects(broker, unique, "0/*.log")[1].unlink()
    assert client.fetch_across_tiers(unique, 2).error_code == ErrorCode.CORRUPT_MESSAGE
    assert scrape(broker)["kafka_server_brokertopicmetrics_failedfetchrequests_total"][frozenset({("topic", unique)})]
    assert " 2-3." in accept_loss(broker, unique)
    assert [record.offset for record in batches.parse_records(client.fetch_all(unique))] == [0, 1, 4, 5, 6]


def test_lag_in_seconds_uses_the_remote_timestamp(broker: BrokerProcess, client: RawClient, unique: str) -> None:
    create_timed_topic(broker, client, unique)
    offsets.commit(client, unique, unique, 3)

    def get_lag_seconds() -> float | None:
        samples = scrape(broker).get("odradek_consumer_group_lag_seconds", {})
        return next((value for labels, value in samples.items() if ("topic", unique) in labels), None)

    eventually(get_lag_seconds, what="the lag")
    before_s, lag_s, after_s = time.time(), get_lag_seconds(), time.time()
    assert lag_s is not None and before_s - 0.01 <= START_MS / 1000 + 3 + lag_s <= after_s + 0.01


def test_the_cache_serves_tls_follows_its_limit_and_is_discarded_after_a_crash(
    broker_factory: BrokerFactory, tmp_path: Path
) -> None:
    authority, tls_port = CertificateAuthority(), free_port()
    broker = broker_factory(tiered_properties(tmp_path / "store") | store_properties(tmp_path, authority), start=False)
    broker.properties["listeners"] += f",SSL://127.0.0.1:{tls_port}"
    broker.start()
    cache = broker.data_directory / "remote-log-index-cache"
    with RawClient((broker.host, broker.port)) as client, connect_tls(tls_port, authority) as tls_client:
        create_timed_topic(broker, client, "t")
        expected = fetch_batches(tls_client, "t", 7)
        assert len(list(cache.iterdir())) == 3
        change = ("remote.log.index.file.cache.total.size.bytes", 0, str(3 * BATCH_BYTES))
        assert admin.incremental_alter_configs(client, "", [change], resource_type=admin.BROKER).error_code == 0
        eventually(lambda: len(list(cache.iterdir())) == 1, what="eviction")
    broker.kill()
    for command in ("verify", "repair"):
        assert cache.name not in cli.run(command, str(broker.data_directory))
    broker.start()
    assert not list(cache.iterdir())
    shutil.rmtree(cache)
    cache.touch()  # so that no cache file can be created
    with RawClient((broker.host, broker.port)) as client:
        assert fetch_batches(client, "t", 7) == expected


@pytest.mark.external
def test_faults_of_an_s3_server_are_retried_and_are_not_damage(
    broker_factory: BrokerFactory, s3_location: S3Location, fault_proxy: HttpProxy
) -> None:
    environment = s3_location._replace(endpoint=fault_proxy.endpoint).environment
    broker = broker_factory(tiered_properties(s3_location.url), environment=environment)
    with RawClient((broker.host, broker.port)) as client:
        create_tiered_topic(client, "t")
        wait_until_remote_only(broker, "t", fill_segments(client, "t", 3))
        for offset, fault in ((0, Fault.TRUNCATE), (4, Fault.UNAVAILABLE)):
            fault_proxy.choose_fault = lambda request, fault=fault: fault if request.method == "GET" else None
            eventually(lambda offset=offset: client.fetch("t", offset).error_code == ErrorCode.KAFKA_STORAGE_ERROR)
            assert batches.parse(client.fetch("t", 6).records)
            fault_proxy.heal()
            eventually(lambda offset=offset: client.fetch("t", offset).records)
        fetch_batches(client, "t", 7)
    assert "missing or corrupt" not in broker.log_text()
