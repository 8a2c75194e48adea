"""aiokafka. Each client has its own event loop thread."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any

import aiokafka
import aiokafka.abc
import aiokafka.errors

from tests.support.brokers.secure_broker import Login
from tests.support.clients.stock.base import TIMEOUT_S, AssignmentListener, Producer, ProducerRecord, StockClient
from tests.support.clients.stock.kafka_python import (
    KafkaPythonConsumer,
    convert_rejection,
    create_listener,
    login_config,
)
from tests.support.runner.loop_thread import LoopThread


class _Client:
    """Starts and stops a client. A call that takes longer than `call_timeout_s` raises TimeoutError."""

    def _start(self, client_type: type, *, call_timeout_s: float = TIMEOUT_S, **config: Any) -> Any:
        self._thread = LoopThread(call_timeout_s)
        self.native = self.call(client_type, **config)
        try:
            self.call(self.native.start)
        except Exception:
            with suppress(Exception):  # report why the start failed
                self.close()
            raise
        return self.native

    def call(self, function: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
        """Call a function or a coroutine function on the client's event loop."""
        return self._thread.call(function, *arguments, **options)

    def close(self) -> None:
        self.call(self.native.stop)
        self._thread.close()


class AiokafkaProducer(_Client, Producer):
    def __init__(self, bootstrap: str, transactional_id: str = "", **config: Any) -> None:
        config |= {"bootstrap_servers": bootstrap, "transactional_id": transactional_id or None}
        self._start(aiokafka.AIOKafkaProducer, **config)

    def send_records(self, records: Sequence[ProducerRecord]) -> list[int]:
        async def send() -> list[int]:
            sent = [
                await self.native.send(topic, value, partition=partition, timestamp_ms=timestamp_ms)
                for topic, value, partition, timestamp_ms in records
            ]
            return [(await future).offset for future in sent]

        with convert_rejection(aiokafka.errors.KafkaError):
            return self.call(send)

    def begin(self) -> None:
        self.call(self.native.begin_transaction)

    def commit(self) -> None:
        with convert_rejection(aiokafka.errors.KafkaError):
            self.call(self.native.commit_transaction)

    def abort(self) -> None:
        self.call(self.native.abort_transaction)


class AiokafkaConsumer(_Client, KafkaPythonConsumer):
    _partition = aiokafka.TopicPartition

    def _open(self, **config: Any) -> Any:
        self._assigned: list[tuple[str, int]] = []
        self._on_assign: AssignmentListener | None = None
        return self._start(aiokafka.AIOKafkaConsumer, **config)

    def _poll(self, **options: Any) -> Any:
        async def poll() -> Any:
            # aiokafka rebalances in the background. Report only the assignments that precede these records.
            found = await self.native.getmany(**options)
            assigned, self._assigned = self._assigned, []
            return found, assigned

        found, assigned = self.call(poll)
        if assigned and self._on_assign:
            self._on_assign(assigned)
        return found

    def subscribe(self, *topics: str, on_assign: AssignmentListener | None = None) -> None:
        self._on_assign = on_assign
        listener = create_listener(aiokafka.ConsumerRebalanceListener, lambda assigned: self._assigned.extend(assigned))
        self.call(self.native.subscribe, topics, listener=listener)


def _login_config(login: Login) -> dict[str, Any]:
    class TokenProvider(aiokafka.abc.AbstractTokenProvider):
        async def token(self) -> str:
            return login.secret

    return login_config(login, TokenProvider())


CLIENT = StockClient(AiokafkaProducer, AiokafkaConsumer, _login_config)
