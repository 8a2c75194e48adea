"""kafka-python and aiokafka clients for the randomized workload."""

from __future__ import annotations

import contextlib
import time
from functools import partial
from typing import Any

from aiokafka.errors import KafkaError as AioError
from kafka.errors import KafkaError

from tests.support.checkers.history.actors.base import Actor, ActorOptions, ConsumerActor
from tests.support.checkers.history.clients import aio
from tests.support.checkers.history.clients.kafka_python import RECONNECT_CONFIG
from tests.support.checkers.history.gate import Breakpoints
from tests.support.clients.stock.aio import AiokafkaConsumer
from tests.support.clients.stock.kafka_python import KafkaPythonConsumer, KafkaPythonProducer

MAX_IN_FLIGHT = 50
CALL_TIMEOUT_S = 30.0


class PythonProducer(Actor):
    """An idempotent kafka-python producer."""

    def __init__(self, options: ActorOptions, breakpoints: Breakpoints) -> None:
        super().__init__(options, breakpoints)
        config = {"enable_idempotence": True, "linger_ms": 1, **RECONNECT_CONFIG}
        self._producer = KafkaPythonProducer(options.bootstrap, **config).native
        self.journal.record_producer(options.incarnation)
        self._in_flight: list[Any] = []

    def step(self) -> None:
        self._in_flight = [future for future in self._in_flight if not future.is_done]
        if len(self._in_flight) < MAX_IN_FLIGHT:
            partition, value = self.random_partition(), self.next_value()
            self.journal.record_send(self.options.incarnation, partition, value)
            future = self._producer.send(partition[0], value.encode(), key=self.padding(), partition=partition[1])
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
        self.consumer = KafkaPythonConsumer(options.bootstrap, **RECONNECT_CONFIG, **self.group_config)
        self.consumer.subscribe(*sorted(options.topics), on_assign=self.end_sessions)

    def commit(self) -> None:
        with contextlib.suppress(KafkaError):
            self.consumer.commit(timeout_ms=int(CALL_TIMEOUT_S * 1000))


class AioProducer(Actor):
    """A transactional aiokafka producer."""

    @aio.classify_errors()
    def run(self) -> None:
        self._producer = aio.AioTransactionalProducer(self.options.bootstrap, self.options.name)
        self.journal.record_producer(self.options.incarnation)
        self._transactions = 0
        super().run()

    def step(self) -> None:
        self._transactions += 1
        name = f"{self.options.incarnation}/{self._transactions}"
        self.journal.record_begin(name)
        self._producer.begin()
        for _ in range(self.rng.randint(1, 6)):
            partition, value = self.random_partition(), self.next_value()
            self.journal.record_send(self.options.incarnation, partition, value, name)
            on_ack = partial(self.journal.record_ack, value)
            self._producer.enqueue(partition[0], value, on_ack, key=self.padding(), partition=partition[1])
            time.sleep(0.01)
        self._producer.flush()
        if self.rng.random() < 0.3:
            self._producer.abort()
            self.journal.record_abort(name)
        else:
            self.journal.record_commit_request(name)
            self._producer.commit()
            self.journal.record_commit(name)

    def finish(self) -> None:
        self._producer.close()


class AioConsumer(ConsumerActor):
    """An aiokafka consumer in a classic group."""

    @aio.classify_errors()
    def run(self) -> None:
        # aiokafka requests metadata only once even if the broker is down, and a leader without metadata assigns
        # nothing.
        config = {"metadata_max_age_ms": 1_000, **aio.CONFIG, **self.group_config}
        self.consumer = AiokafkaConsumer(self.options.bootstrap, **config)
        self.consumer.subscribe(*sorted(self.options.topics), on_assign=self.end_sessions)
        super().run()

    def commit(self) -> None:
        with contextlib.suppress(AioError):
            self.consumer.commit()
