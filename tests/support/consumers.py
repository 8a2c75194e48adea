"""Consumers for each client library that record what they receive and when.

Each takes a `ConsumerSpec` and starts immediately in its own thread or process.
"""

from __future__ import annotations

import asyncio
import subprocess
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from typing import NamedTuple

from aiokafka import AIOKafkaConsumer
from aiokafka import TopicPartition as AioPartition
from confluent_kafka import OFFSET_BEGINNING, OFFSET_END, Consumer
from confluent_kafka import TopicPartition as ConfluentPartition
from kafka import KafkaConsumer, TopicPartition

from tests.support.client_host import ClientHost

POLL_S = 0.1
# Classic group members learn of a rebalance through heartbeats.
HEARTBEAT_MS = 300
STOP_TIMEOUT_S = 30
EARLIEST, LATEST = "earliest", "latest"


def now_ms() -> float:
    """Return the wall clock time, which the broker shares."""
    return time.time() * 1000


class ReceivedRecord(NamedTuple):
    """A consumed record and the time it was received."""

    partition: int
    offset: int
    received_ms: float
    value: str


class ConsumerSpec(NamedTuple):
    """The topic and position to consume. Without a group, all partitions are assigned manually.

    An integer `start` is a timestamp to seek to.
    """

    topic: str
    partitions: int
    start: str | int = EARLIEST
    group: str = ""
    protocol: str = "classic"
    read_committed: bool = False

    @property
    def isolation(self) -> str:
        """The isolation.level config value."""
        return "read_committed" if self.read_committed else "read_uncommitted"


class RecordingConsumer:
    """Base class for a consumer that runs in the background."""

    def __init__(self, bootstrap: str, spec: ConsumerSpec) -> None:
        self.bootstrap = bootstrap
        self.spec = spec
        self.received: list[ReceivedRecord] = []
        self.started_ms = now_ms()
        # Set by the consumer thread: whether partitions are assigned, and the start offsets if known.
        self.is_ready = False
        self.start_offsets: dict[int, int] = {}
        self.failure: BaseException | None = None
        self._stop_requested = threading.Event()
        self._thread = threading.Thread(target=self._run_capturing_errors, daemon=True)
        self._thread.start()

    def _run_capturing_errors(self) -> None:
        try:
            self._run()
        except BaseException as failure:
            self.failure = failure
            raise

    def _run(self) -> None:
        raise NotImplementedError

    def _record(self, partition: int, offset: int, value: bytes | None, received_ms: float) -> None:
        self.received.append(ReceivedRecord(partition, offset, received_ms, (value or b"").decode()))

    def request_stop(self) -> None:
        """Signal the consumer to stop, without waiting."""
        self._stop_requested.set()

    def stop(self) -> None:
        """Stop the consumer and assert that it did not fail."""
        self.request_stop()
        self._thread.join(STOP_TIMEOUT_S)
        assert self.failure is None, self.failure
        assert not self._thread.is_alive(), f"{type(self).__name__} did not stop"


class LibrdkafkaConsumer(RecordingConsumer):
    """A confluent-kafka consumer."""

    def _run(self) -> None:
        spec = self.spec
        consumer = Consumer(
            {
                "bootstrap.servers": self.bootstrap,
                "group.id": spec.group or "unused",
                "group.protocol": spec.protocol,
                "auto.offset.reset": spec.start if spec.group else EARLIEST,
                "enable.auto.commit": bool(spec.group),
                "isolation.level": spec.isolation,
                "log_level": 0,
                **({"heartbeat.interval.ms": HEARTBEAT_MS} if spec.protocol == "classic" else {}),
            }
        )
        if spec.group:
            consumer.subscribe([spec.topic])
        else:
            consumer.assign(self._start_positions(consumer))
            self.is_ready = True
        while not self._stop_requested.is_set():
            messages = consumer.consume(1, POLL_S)
            received_ms = now_ms()
            for message in messages:
                assert message.error() is None, message.error()
                self._record(message.partition(), message.offset(), message.value(), received_ms)
            self.is_ready = self.is_ready or bool(consumer.assignment())
        consumer.close()

    def _start_positions(self, consumer: Consumer) -> list[ConfluentPartition]:
        start = self.spec.start
        offset = {EARLIEST: OFFSET_BEGINNING, LATEST: OFFSET_END}.get(str(start), start)
        positions = [ConfluentPartition(self.spec.topic, index, offset) for index in range(self.spec.partitions)]
        if isinstance(start, int):
            positions = consumer.offsets_for_times(positions, timeout=STOP_TIMEOUT_S)
            self.start_offsets = {entry.partition: entry.offset for entry in positions}
        return positions


class KafkaPythonConsumer(RecordingConsumer):
    """A kafka-python consumer (classic protocol only)."""

    def _run(self) -> None:
        spec = self.spec
        consumer = KafkaConsumer(
            *([spec.topic] if spec.group else ()),
            bootstrap_servers=self.bootstrap,
            group_id=spec.group or None,
            auto_offset_reset=spec.start if spec.group else EARLIEST,
            enable_auto_commit=bool(spec.group),
            isolation_level=spec.isolation,
            heartbeat_interval_ms=HEARTBEAT_MS,
        )
        # Work around a client race: a leader that joins before its first Metadata response never assigns partitions.
        consumer.partitions_for_topic(spec.topic)
        if not spec.group:
            self._assign_and_seek(consumer)
        while not self._stop_requested.is_set():
            result = consumer.poll(timeout_ms=int(POLL_S * 1000))
            received_ms = now_ms()
            for records in result.values():
                for record in records:
                    self._record(record.partition, record.offset, record.value, received_ms)
            self.is_ready = self.is_ready or bool(consumer.assignment())
        consumer.close()

    def _assign_and_seek(self, consumer: KafkaConsumer) -> None:
        start = self.spec.start
        partitions = [TopicPartition(self.spec.topic, index) for index in range(self.spec.partitions)]
        consumer.assign(partitions)
        if isinstance(start, int):
            for partition, result in consumer.offsets_for_times(dict.fromkeys(partitions, start)).items():
                if result is None:
                    consumer.seek_to_end(partition)
                else:
                    consumer.seek(partition, result.offset)
        else:
            {EARLIEST: consumer.seek_to_beginning, LATEST: consumer.seek_to_end}[start](*partitions)
        self.start_offsets = {entry.partition: consumer.position(entry) for entry in partitions}


class AiokafkaConsumer(RecordingConsumer):
    """An aiokafka consumer with its own event loop (classic protocol only)."""

    def _run(self) -> None:
        asyncio.run(self._read())

    async def _read(self) -> None:
        spec = self.spec
        consumer = AIOKafkaConsumer(
            *([spec.topic] if spec.group else ()),
            bootstrap_servers=self.bootstrap,
            group_id=spec.group or None,
            auto_offset_reset=spec.start if spec.group else EARLIEST,
            enable_auto_commit=bool(spec.group),
            isolation_level=spec.isolation,
            heartbeat_interval_ms=HEARTBEAT_MS,
        )
        await consumer.start()
        if not spec.group:
            await self._assign_and_seek(consumer)
        while not self._stop_requested.is_set():
            result = await consumer.getmany(timeout_ms=int(POLL_S * 1000))
            received_ms = now_ms()
            for records in result.values():
                for record in records:
                    self._record(record.partition, record.offset, record.value, received_ms)
            self.is_ready = self.is_ready or bool(consumer.assignment())
        await consumer.stop()

    async def _assign_and_seek(self, consumer: AIOKafkaConsumer) -> None:
        start = self.spec.start
        partitions = [AioPartition(self.spec.topic, index) for index in range(self.spec.partitions)]
        consumer.assign(partitions)
        if isinstance(start, int):
            result = await consumer.offsets_for_times(dict.fromkeys(partitions, start))
            for partition, position in result.items():
                if position is None:
                    await consumer.seek_to_end(partition)
                else:
                    consumer.seek(partition, position.offset)
        elif start == LATEST:
            await consumer.seek_to_end(*partitions)
        else:
            await consumer.seek_to_beginning(*partitions)
        self.start_offsets = {entry.partition: await consumer.position(entry) for entry in partitions}


class JavaConsumer(RecordingConsumer):
    """A Java KafkaConsumer in the shared JVM."""

    def __init__(self, bootstrap: str, spec: ConsumerSpec, host: ClientHost) -> None:
        self._host = host
        self.name = f"reader-{id(self)}"
        super().__init__(bootstrap, spec)

    def _run(self) -> None:
        spec, host = self.spec, self._host
        config: dict[str, object] = {
            "bootstrap.servers": self.bootstrap,
            "auto.offset.reset": spec.start if spec.group else EARLIEST,
            "isolation.level": spec.isolation,
            "group.protocol": spec.protocol,
            "enable.auto.commit": str(bool(spec.group)).lower(),
        }
        if spec.group:
            config["group.id"] = spec.group
            if spec.protocol == "classic":
                config["heartbeat.interval.ms"] = HEARTBEAT_MS
        host.create_client("consumer", self.name, config, self._on_record)
        start_position = (
            "GROUP" if spec.group else {EARLIEST: "BEGINNING", LATEST: "END"}.get(str(spec.start), spec.start)
        )
        started: Future[str] = host.send("start", self.name, spec.topic, start_position)
        while not self._stop_requested.wait(0.01) and not self.is_ready:
            if started.done():
                started_us, _, positions = started.result().split(" ")
                self.started_ms = int(started_us) / 1000
                self.start_offsets = {
                    int(p): int(o) for p, o in (entry.split("=") for entry in positions.split(",") if entry)
                }
                self.is_ready = True
        self._stop_requested.wait()
        host.call("close", self.name)

    def _on_record(self, partition: int, offset: int, received_ms: float, value: str) -> None:
        self.received.append(ReceivedRecord(partition, offset, received_ms, value))


class KcatConsumer(RecordingConsumer):
    """A kcat subprocess. A record counts as received when its output line is read."""

    def __init__(self, bootstrap: str, spec: ConsumerSpec, kcat: str = "kcat") -> None:
        self._kcat = kcat
        super().__init__(bootstrap, spec)

    def _run(self) -> None:
        process = subprocess.Popen(
            [self._kcat, "-b", self.bootstrap, "-u", "-f", "%p %o %s\n", *self._consumer_arguments()],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
        )
        assert process.stdout is not None and process.stderr is not None
        stderr_thread = threading.Thread(target=self._watch_stderr, args=(process.stderr,), daemon=True)
        stderr_thread.start()
        stop_thread = threading.Thread(target=lambda: (self._stop_requested.wait(), process.terminate()), daemon=True)
        stop_thread.start()
        for line in process.stdout:
            received_ms = now_ms()
            partition, offset, value = line.rstrip(b"\n").split(b" ", 2)
            self._record(int(partition), int(offset), value, received_ms)
        process.wait(STOP_TIMEOUT_S)
        assert self._stop_requested.is_set(), "kcat exited unexpectedly"

    def _consumer_arguments(self) -> list[str]:
        spec = self.spec
        options = ["-X", f"isolation.level={spec.isolation}"]
        if spec.group:
            options += ["-X", f"auto.offset.reset={spec.start}", "-X", f"heartbeat.interval.ms={HEARTBEAT_MS}"]
            return [*options, "-G", spec.group, spec.topic]
        position = {EARLIEST: "beginning", LATEST: "end"}.get(str(spec.start), f"s@{spec.start}")
        self.is_ready = True
        return [*options, "-C", "-t", spec.topic, "-o", position]

    def _watch_stderr(self, errors: object) -> None:
        for line in errors:  # type: ignore[attr-defined]
            with suppress(UnicodeDecodeError):
                self.is_ready = self.is_ready or "assigned:" in line.decode()


# Called as factory(bootstrap, spec).
ConsumerFactory = Callable[[str, ConsumerSpec], RecordingConsumer]

PYTHON_CONSUMERS: dict[str, ConsumerFactory] = {
    "librdkafka": LibrdkafkaConsumer,
    "kafka-python": KafkaPythonConsumer,
    "aiokafka": AiokafkaConsumer,
}


def consumer_factories(host: ClientHost | None, kcat: str | None) -> dict[str, ConsumerFactory]:
    """Return a factory for each client available on this machine."""
    factories = dict(PYTHON_CONSUMERS)
    if kcat is not None:
        factories["kcat"] = lambda bootstrap, spec: KcatConsumer(bootstrap, spec, kcat)
    if host is not None:
        factories["java"] = lambda bootstrap, spec: JavaConsumer(bootstrap, spec, host)
    return factories
