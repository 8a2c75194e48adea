"""Histories have no anomalies when a failure interrupts pipelined Produce requests on a topic with flush.messages=1.

An fsync is stalled until the broker's metrics show that each producer has five requests waiting. Then the fault is
injected and the producers retry. Every test ends with a power loss, which discards the segment's unsynced bytes.
"""

from __future__ import annotations

import os
import socket
import struct
import sys
import time
from collections import deque
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import confluent_kafka
import pytest

from odradek.protocol.errors import ErrorCode
from odradek.protocol.records.builder import build_batch
from tests.crash.faulty_disk_broker import FAIL_SYNC, FAIL_WRITE, SEGMENT, STALL_SYNC, SYNCED_SIZES, TOPIC
from tests.support.brokers.process import BrokerProcess, is_reference_run
from tests.support.checkers.history.checker import find_anomalies
from tests.support.checkers.history.model import FinalLog, History, Producer, Read, Session, Write, WriteOutcome
from tests.support.clients.metrics_scraper import scrape
from tests.support.clients.raw_client import ConnectionClosed, RawClient, eventually, produce_values
from tests.support.formats import batches

pytestmark = pytest.mark.skipif(is_reference_run(), reason="requires fault injection inside the Odradek process")

PARTITION = (TOPIC, 0)
IN_FLIGHT = 5


class FaultyBroker(BrokerProcess):
    """A broker with the faults of tests.crash.faulty_disk_broker."""

    def command(self) -> list[str]:
        return [sys.executable, "-m", "tests.crash.faulty_disk_broker", "serve", str(self.properties_path)]

    def connect(self) -> RawClient:
        return RawClient((self.host, self.port))

    def set_faults(self, *faults: str) -> None:
        for fault in (FAIL_SYNC, FAIL_WRITE, STALL_SYNC):
            if fault in faults:
                (self.directory / fault).touch()
            else:
                (self.directory / fault).unlink(missing_ok=True)

    def crash(self, *, loses_power: bool) -> None:
        """Kill the process and restart it without faults."""
        self.kill()
        if loses_power:
            (segment,) = self.directory.glob(f"*/{SEGMENT}")
            os.truncate(segment, int((self.directory / SYNCED_SIZES).read_text().split()[-1]))
        self.set_faults()
        self.start()

    def wait_for_delayed_requests(self, count: int) -> None:
        def check() -> bool:
            samples = scrape(self)
            waiting = samples.get("odradek_network_waiting_requests", {}).get(frozenset({("request", "produce")}), 0)
            purgatory = samples["kafka_server_delayedoperationpurgatory_purgatorysize"]
            assert waiting == purgatory[frozenset({("delayedOperation", "Produce")})] == count
            return True

        eventually(check, what=f"{count} delayed Produce requests")

    def read_log(self) -> tuple[tuple[int, str], ...]:
        with self.connect() as client:
            return tuple(
                (batch.base_offset, batch.records()[0].value.decode())
                for batch in batches.parse(client.fetch_all(TOPIC))
            )


class RawProducer:
    """An idempotent producer with one record per request."""

    name = "raw"

    def __init__(self, broker: FaultyBroker) -> None:
        self.broker = broker
        self.client = broker.connect()
        self.producer_id = self.client.producer_id()
        self.offsets: list[int | None] = []  # acknowledged offset of each record
        self.in_flight: deque[tuple[int, int]] = deque()  # (correlation id, sequence number)

    def send(self) -> None:
        self.offsets.append(None)
        self._send(len(self.offsets) - 1)

    def _send(self, sequence: int) -> None:
        value = f"{self.name}-{sequence}".encode()
        now_ms = int(time.time() * 1000)  # an old timestamp would expire the producer id at startup
        batch = build_batch(
            [(None, value)], timestamp=now_ms, producer_id=self.producer_id, producer_epoch=0, base_sequence=sequence
        )
        self.in_flight.append((self.client.send("produce", 9, **produce_values(TOPIC, {0: bytes(batch)})), sequence))

    def receive(self) -> list[int]:
        """Read the outstanding responses, as far as the connection allows, and return their error codes."""
        codes = []
        with suppress(ConnectionClosed):
            while self.in_flight:
                correlation_id, response = self.client.receive("produce", 9)
                expected_id, sequence = self.in_flight.popleft()
                assert correlation_id == expected_id
                result = response.responses[0].partition_responses[0]
                codes.append(result.error_code)
                if not result.error_code:
                    self.offsets[sequence] = result.base_offset
        return codes

    def reset_connection(self) -> None:
        self.client.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        self.client.close()

    def retry(self) -> None:
        """Send the unacknowledged records on a new connection."""
        self.client.close()
        self.client = self.broker.connect()
        self.in_flight.clear()
        for sequence, offset in enumerate(self.offsets):
            if offset is None:
                self._send(sequence)

    def flush(self) -> None:
        self.receive()
        assert None not in self.offsets


class StockProducer:
    """An idempotent librdkafka producer with one record per request."""

    name = "librdkafka"

    def __init__(self, broker: FaultyBroker) -> None:
        self.offsets: list[int | None] = []
        self.producer = confluent_kafka.Producer(
            {
                "bootstrap.servers": broker.bootstrap,
                "enable.idempotence": True,
                "max.in.flight": IN_FLIGHT,
                "batch.num.messages": 1,
                "log_level": 0,
                "reconnect.backoff.max.ms": 100,
                "retry.backoff.max.ms": 100,
            }
        )

    def send(self) -> None:
        number = len(self.offsets)
        self.offsets.append(None)

        def on_delivery(error, message) -> None:
            assert error is None
            self.offsets[number] = message.offset()

        self.producer.produce(TOPIC, f"{self.name}-{number}", partition=0, on_delivery=on_delivery)

    def flush(self) -> None:
        assert self.producer.flush(60) == 0


@pytest.fixture
def broker(tmp_path: Path) -> Iterator[FaultyBroker]:
    """A broker that survives the failure of the topic's log directory."""
    directories = {"log.dirs": f"{tmp_path}/a,{tmp_path}/b", "metadata.log.dir": f"{tmp_path}/metadata"}
    broker = FaultyBroker(tmp_path, directories)
    (tmp_path / SYNCED_SIZES).write_text("0\n")  # with the journal, the segment may never be synced
    broker.start()
    yield broker
    broker.set_faults()
    broker.close()


def inject(fault: str, broker: FaultyBroker, raw: RawProducer) -> None:
    """Inject a fault during the stalled fsync, restore the broker and retry the raw producer's requests."""
    if fault == "connection reset":
        raw.reset_connection()
        broker.wait_for_delayed_requests(IN_FLIGHT)
        raw.retry()
        broker.wait_for_delayed_requests(2 * IN_FLIGHT)  # the duplicates wait too
        broker.set_faults()
        return
    if fault == "failed fsync":
        broker.set_faults(FAIL_SYNC)
    elif fault == "failed write":
        broker.set_faults(STALL_SYNC, FAIL_WRITE)
        raw.send()
    if fault.startswith("failed"):
        assert set(raw.receive()) == {ErrorCode.KAFKA_STORAGE_ERROR} and not raw.in_flight
    broker.crash(loses_power=fault in ("power loss", "failed fsync"))
    raw.receive()
    raw.retry()


@pytest.mark.sampled(one_in=3)
@pytest.mark.parametrize(
    "configs", [{}, {"journal_enable": "false", "flush_messages": "1"}], ids=["journal", "flushes"]
)
@pytest.mark.parametrize(
    "fault",
    [
        "power loss",
        "connection reset",
        "SIGKILL",
        "failed fsync",
        "failed write",
    ],
)
def test_failure_in_a_full_pipeline_causes_no_anomalies(
    broker: FaultyBroker, fault: str, configs: dict[str, str]
) -> None:
    raw = RawProducer(broker)
    raw.client.create_topic(TOPIC, **configs)
    producers = (raw, StockProducer(broker))
    for _ in range(3):
        for producer in producers * IN_FLIGHT:
            producer.send()
        for producer in producers:
            producer.flush()
    broker.set_faults(STALL_SYNC)
    for producer in producers * IN_FLIGHT:
        producer.send()
    broker.wait_for_delayed_requests(2 * IN_FLIGHT)
    visible = broker.read_log()
    inject(fault, broker, raw)
    for producer in producers:
        producer.flush()
    raw.client.close()
    broker.crash(loses_power=True)

    history = History(
        producers={producer.name: Producer(producer.name) for producer in producers},
        writes=[
            Write(producer.name, PARTITION, f"{producer.name}-{number}", WriteOutcome.ACKNOWLEDGED, offset)
            for producer in producers
            for number, offset in enumerate(producer.offsets)
        ],
        sessions={"reader": Session("reader", PARTITION, is_committed=False)},
        reads=[Read("reader", offset, value) for offset, value in visible],
        logs=[FinalLog(PARTITION, False, broker.read_log())],
    )
    assert find_anomalies(history) == []
    assert len(visible) == 3 * 2 * IN_FLIGHT
    assert fault.startswith("failed") or not broker.logged_errors()
