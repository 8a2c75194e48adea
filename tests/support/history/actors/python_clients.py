"""kafka-python and aiokafka clients for the randomized workload."""

from __future__ import annotations

import asyncio
import contextlib
from typing import Any

from aiokafka import AIOKafkaConsumer, AIOKafkaProducer
from aiokafka import ConsumerRebalanceListener as AioListener
from aiokafka.errors import KafkaError as AioError
from kafka import KafkaConsumer, KafkaProducer
from kafka.errors import KafkaError

from tests.support.clients.kafka_python import subscribe
from tests.support.history.actors.base import Actor, ActorOptions, ConsumerActor
from tests.support.history.clients.base import (
    HEARTBEAT_INTERVAL_MS,
    SESSION_TIMEOUT_MS,
    TRANSACTION_TIMEOUT_MS,
    FatalClientError,
)
from tests.support.history.gate import Breakpoints

MAX_IN_FLIGHT = 50
COMMIT_EVERY_RECORDS = 40
FAST_RETRY = {"retry_backoff_ms": 50}
FAST_RECONNECT = {**FAST_RETRY, "reconnect_backoff_ms": 20, "reconnect_backoff_max_ms": 100}
CALL_TIMEOUT_S = 30.0


class PythonProducer(Actor):
    """An idempotent kafka-python producer."""

    def __init__(self, options: ActorOptions, breakpoints: Breakpoints) -> None:
        super().__init__(options, breakpoints)
        self._producer = KafkaProducer(
            bootstrap_servers=options.bootstrap, enable_idempotence=True, linger_ms=1, **FAST_RECONNECT
        )
        self.journal.record_producer(options.incarnation)
        self._in_flight: list[Any] = []

    def step(self) -> None:
        self._in_flight = [future for future in self._in_flight if not future.is_done]
        if len(self._in_flight) < MAX_IN_FLIGHT:
            partition, value = self.random_partition(), self.next_value()
            self.journal.record_send(self.options.incarnation, partition, value)
            try:
                future = self._producer.send(partition[0], value.encode(), key=self.padding(), partition=partition[1])
            except KafkaError as failure:
                raise FatalClientError(repr(failure)) from failure
            future.add_callback(lambda metadata: self.journal.record_ack(value, metadata.offset))
            self._in_flight.append(future)
        self.sleep_random()

    def finish(self) -> None:
        self._producer.flush(CALL_TIMEOUT_S)
        self._producer.close()


class PythonConsumer(ConsumerActor):
    """A kafka-python consumer in a classic group."""

    def __init__(self, options: ActorOptions, breakpoints: Breakpoints) -> None:
        super().__init__(options, breakpoints)
        self._consumer = KafkaConsumer(
            bootstrap_servers=options.bootstrap,
            group_id=self.settings["group"],
            group_instance_id=options.name if self.settings.get("is_static") else None,
            isolation_level=self.isolation_level,
            auto_offset_reset="earliest",
            enable_auto_commit=False,
            session_timeout_ms=SESSION_TIMEOUT_MS,
            heartbeat_interval_ms=HEARTBEAT_INTERVAL_MS,
            **FAST_RECONNECT,
        )
        subscribe(self._consumer, sorted(options.topics), self.end_sessions)

    def step(self) -> None:
        try:
            found = self._consumer.poll(timeout_ms=100)
        except KafkaError as failure:
            raise FatalClientError(repr(failure)) from failure
        for records in found.values():
            for item in records:
                self.record_read((item.topic, item.partition), item.offset, item.value)
        if self.uncommitted >= COMMIT_EVERY_RECORDS:
            self._commit()

    def _commit(self) -> None:
        with contextlib.suppress(KafkaError):
            self._consumer.commit(timeout_ms=int(CALL_TIMEOUT_S * 1000))
        self.uncommitted = 0

    def finish(self) -> None:
        self._commit()
        self._consumer.close()


class _AioActor(Actor):
    """Base class for actors that run on an asyncio event loop."""

    def run(self) -> None:
        asyncio.run(self._run())

    async def _run(self) -> None:
        try:
            async with asyncio.timeout(CALL_TIMEOUT_S):
                await self.begin()
            while not self.stop_requested.is_set():
                async with asyncio.timeout(CALL_TIMEOUT_S):
                    await self.act()
            async with asyncio.timeout(CALL_TIMEOUT_S):
                await self.end()
        except (AioError, TimeoutError, AssertionError) as failure:
            raise FatalClientError(repr(failure)) from failure

    async def begin(self) -> None: ...

    async def act(self) -> None: ...

    async def end(self) -> None: ...

    def step(self) -> None:
        raise NotImplementedError

    def finish(self) -> None:
        raise NotImplementedError


class AioProducer(_AioActor):
    """A transactional aiokafka producer."""

    async def begin(self) -> None:
        self._producer = AIOKafkaProducer(
            bootstrap_servers=self.options.bootstrap,
            transactional_id=self.options.name,
            transaction_timeout_ms=TRANSACTION_TIMEOUT_MS,
            **FAST_RETRY,
        )
        await self._producer.start()
        self.journal.record_producer(self.options.incarnation)
        self._transactions = 0

    async def act(self) -> None:
        self._transactions += 1
        name = f"{self.options.incarnation}/{self._transactions}"
        self.journal.record_begin(name)
        await self._producer.begin_transaction()
        sent = []
        for _ in range(self.rng.randint(1, 6)):
            partition, value = self.random_partition(), self.next_value()
            self.journal.record_send(self.options.incarnation, partition, value, name)
            future = await self._producer.send(partition[0], value.encode(), key=self.padding(), partition=partition[1])
            sent.append((value, future))
            await asyncio.sleep(0.01)
        # aiokafka does not check for failed sends before committing.
        for value, future in sent:
            self.journal.record_ack(value, (await future).offset)
        if self.rng.random() < 0.3:
            await self._producer.abort_transaction()
            self.journal.record_abort(name)
        else:
            self.journal.record_commit_request(name)
            await self._producer.commit_transaction()
            self.journal.record_commit(name)

    async def end(self) -> None:
        await self._producer.stop()


class _AioRebalanceListener(AioListener):  # type: ignore[misc]
    """Ends the read sessions of newly assigned partitions."""

    def __init__(self, reader: ConsumerActor) -> None:
        self._reader = reader

    async def on_partitions_revoked(self, revoked: Any) -> None:
        """Do nothing, since no records are buffered between polls."""

    async def on_partitions_assigned(self, assigned: Any) -> None:
        self._reader.end_sessions([(item.topic, item.partition) for item in assigned])


class AioConsumer(_AioActor, ConsumerActor):
    """An aiokafka consumer in a classic group."""

    async def begin(self) -> None:
        self._consumer = AIOKafkaConsumer(
            bootstrap_servers=self.options.bootstrap,
            group_id=self.settings["group"],
            group_instance_id=self.options.name if self.settings.get("is_static") else None,
            isolation_level=self.isolation_level,
            auto_offset_reset="earliest",
            enable_auto_commit=False,
            session_timeout_ms=SESSION_TIMEOUT_MS,
            heartbeat_interval_ms=HEARTBEAT_INTERVAL_MS,
            # aiokafka requests metadata only once even if the broker is down, and a leader without metadata assigns
            # nothing.
            metadata_max_age_ms=1_000,
            **FAST_RETRY,
        )
        await self._consumer.start()
        self._consumer.subscribe(sorted(self.options.topics), listener=_AioRebalanceListener(self))

    async def act(self) -> None:
        for records in (await self._consumer.getmany(timeout_ms=100)).values():
            for item in records:
                self.record_read((item.topic, item.partition), item.offset, item.value)
        if self.uncommitted >= COMMIT_EVERY_RECORDS:
            await self._commit()

    async def _commit(self) -> None:
        with contextlib.suppress(AioError):
            await self._consumer.commit()
        self.uncommitted = 0

    async def end(self) -> None:
        await self._commit()
        await self._consumer.stop()
