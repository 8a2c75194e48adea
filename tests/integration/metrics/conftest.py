"""A module-scoped broker with typical traffic, scraped by Prometheus with the project's rules."""

from __future__ import annotations

import re
import threading
import time
import urllib.request
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import NamedTuple

import pytest
from kafka import KafkaConsumer, KafkaProducer

from tests.support.brokers.process import BrokerProcess, is_reference_run
from tests.support.clients.quotas import set_quota
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.services.alert_rules import DEFAULT_RULES, RULE_FILES
from tests.support.services.prometheus_server import SCRAPE_INTERVAL_MS, Prometheus, require_tool

KAFKA_NAMES = DEFAULT_RULES.with_name("kafka_names.yml")
TOPIC, COMPACTED, TRANSACTIONAL_TOPIC, IDLE_TOPIC, SCHEDULED_TOPIC, GROUP = (
    "orders",
    "states",
    "payments",
    "quiet",
    "reminders",
    "billing",
)
PARTITIONS = 3
# Small values, so that write-back and cleaning happen within seconds.
PROPERTIES = {"odradek.log.writeback.window.bytes": "65536", "log.cleaner.backoff.ms": "500"}
ROUND_S = 0.02
DELAY_MS = 1_000
# Scrapes needed under traffic before rates and quantiles are available.
SCRAPES = 5


class MonitoredBroker(NamedTuple):
    """A broker and the Prometheus server that scrapes it."""

    broker: BrokerProcess
    prometheus: Prometheus


def strip_for_clauses(rules: Path, directory: Path) -> Path:
    """Copy a rule file without its `for` clauses, so that alerts fire immediately."""
    text, count = re.subn(r"^ +for: .*\n", "", rules.read_text(encoding="utf-8"), flags=re.MULTILINE)
    assert count
    copy = directory / f"immediate-{rules.name}"
    copy.write_text(text, encoding="utf-8")
    return copy


def prepare(broker: BrokerProcess, registry_url: str) -> None:
    """Create the topics, a share group, the schema registry's state and a quota that is never exceeded."""
    url = f"{registry_url}/config"
    urllib.request.urlopen(urllib.request.Request(url, b'{"compatibility": "FULL"}', method="PUT"), timeout=30).close()
    with RawClient((broker.host, broker.port)) as client:
        client.create_topic(TOPIC, PARTITIONS, **{"flush.messages": "10", "journal.enable": "false"})
        client.create_topic(COMPACTED, 1, **{"cleanup.policy": "compact", "min.cleanable.dirty.ratio": "0.01"})
        client.create_topic(TRANSACTIONAL_TOPIC)
        client.create_topic(IDLE_TOPIC)
        client.create_topic(SCHEDULED_TOPIC, **{"delivery.mode": "scheduled"})
        client.request("find_coordinator", 1, key="workers", key_type=0)
        topics = [{"topic_name": IDLE_TOPIC, "partitions": [{"partition_index": 0, "start_offset": 0}]}]
        alter = partial(client.request, "alter_share_group_offsets", 0, group_id="workers", topics=topics)
        eventually(lambda: alter().error_code == 0)
        entity = {"user": "ANONYMOUS", "client-id": "shop"}
        set_quota(client, entity, producer_byte_rate=1e9, consumer_byte_rate=1e9, request_percentage=1e3)


class Traffic:
    """Runs two producers (one transactional) and two consumers (one idle) on a background thread."""

    def __init__(self, broker: BrokerProcess) -> None:
        self._bootstrap = broker.bootstrap
        self._stopping = threading.Event()
        self._failure: BaseException | None = None
        self._thread = threading.Thread(target=self._run_capturing_errors)
        self._thread.start()

    def stop(self) -> None:
        """Stop the traffic and re-raise any failure."""
        self._stopping.set()
        self._thread.join(60)
        if self._failure is not None:
            raise self._failure

    def _run_capturing_errors(self) -> None:
        try:
            self._run()
        except BaseException as failure:
            self._failure = failure

    def _run(self) -> None:
        producer = KafkaProducer(bootstrap_servers=self._bootstrap, client_id="shop", linger_ms=0)
        txn_producer = KafkaProducer(bootstrap_servers=self._bootstrap, transactional_id="payer")
        txn_producer.init_transactions()
        consumer = KafkaConsumer(
            TOPIC,
            bootstrap_servers=self._bootstrap,
            group_id=GROUP,
            client_id="shop",
            auto_offset_reset="earliest",
            enable_auto_commit=False,
            fetch_max_wait_ms=100,
        )
        consumer.partitions_for_topic(TOPIC)  # a group leader that joins before it has metadata assigns nothing
        idle_consumer = KafkaConsumer(IDLE_TOPIC, bootstrap_servers=self._bootstrap, metadata_max_age_ms=1000)
        number = 0
        while not self._stopping.wait(ROUND_S):
            number += 1
            producer.send(TOPIC, bytes(2000), partition=number % PARTITIONS)
            producer.send(COMPACTED, b"state", key=b"%d" % (number % 3))
            producer.send(SCHEDULED_TOPIC, b"due", timestamp_ms=int(time.time() * 1000) + DELAY_MS)
            if number % 10 == 0:
                txn_producer.begin_transaction()
                txn_producer.send(TRANSACTIONAL_TOPIC, bytes(150_000))  # fills writeback windows even on a slow machine
                txn_producer.commit_transaction()
            consumer.poll(timeout_ms=10)
            idle_consumer.poll(timeout_ms=0)
            if number % 5 == 0:
                consumer.commit()
        producer.flush()
        for client in (producer, txn_producer, consumer, idle_consumer):
            client.close()


@pytest.fixture(scope="module")
def monitored_broker(tmp_path_factory: pytest.TempPathFactory) -> Iterator[MonitoredBroker]:
    """A broker under traffic that has been scraped often enough to compute rates."""
    if is_reference_run():
        pytest.skip("requires Odradek's metrics endpoint")
    require_tool("prometheus")
    directory = tmp_path_factory.mktemp("observed")
    broker = BrokerProcess(directory / "broker", PROPERTIES)
    registry_url = broker.enable_schema_registry()
    prometheus = Prometheus(
        directory / "prometheus",
        [*(strip_for_clauses(path, directory) for path in RULE_FILES), KAFKA_NAMES],
        {"odradek": f"{broker.host}:{broker.http_port}"},
    )
    broker.start()
    try:
        prepare(broker, registry_url)
        traffic = Traffic(broker)
        try:
            prometheus.start()
            scrapes = f'count_over_time(kafka_consumergroup_lag{{topic="{TOPIC}", partition="0"}}[1m])'
            prometheus.wait_until(
                lambda: any(series.value >= SCRAPES for series in prometheus.query(scrapes)),
                what=f"{SCRAPES} scrapes, one each {SCRAPE_INTERVAL_MS} ms",
            )
            yield MonitoredBroker(broker, prometheus)
        finally:
            traffic.stop()
    finally:
        prometheus.stop()
        broker.close()
    assert not broker.logged_errors(), broker.logged_errors()
