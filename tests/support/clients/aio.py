"""aiokafka. Each client has its own event loop thread."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import aiokafka
import aiokafka.abc
import aiokafka.errors

from tests.support.clients.base import TIMEOUT_S, Producer, ProducerRecord, StockClient
from tests.support.clients.kafka_python import KafkaPythonConsumer, convert_rejection, login_config
from tests.support.loop_thread import LoopThread
from tests.support.secure_broker import Login


def _start(client_type: type, config: dict[str, Any]) -> tuple[LoopThread, Any]:
    thread = LoopThread(TIMEOUT_S)
    client = thread.call(client_type, **config)
    try:
        thread.call(client.start)
    except Exception:
        _stop(thread, client)
        raise
    return thread, client


def _stop(thread: LoopThread, client: Any) -> None:
    thread.call(client.stop)
    thread.close()


class AiokafkaProducer(Producer):
    def __init__(self, bootstrap: str, transactional_id: str = "", **config: Any) -> None:
        config |= {"bootstrap_servers": bootstrap, "transactional_id": transactional_id or None}
        self._thread, self._producer = _start(aiokafka.AIOKafkaProducer, config)

    def send_records(self, records: Sequence[ProducerRecord]) -> list[int]:
        async def send() -> list[int]:
            sent = [
                await self._producer.send(topic, value, partition=partition, timestamp_ms=timestamp_ms)
                for topic, value, partition, timestamp_ms in records
            ]
            return [(await future).offset for future in sent]

        with convert_rejection(aiokafka.errors.KafkaError):
            return self._thread.call(send)

    def begin(self) -> None:
        self._thread.call(self._producer.begin_transaction)

    def commit(self) -> None:
        with convert_rejection(aiokafka.errors.KafkaError):
            self._thread.call(self._producer.commit_transaction)

    def abort(self) -> None:
        self._thread.call(self._producer.abort_transaction)

    def close(self) -> None:
        _stop(self._thread, self._producer)


class AiokafkaConsumer(KafkaPythonConsumer):
    _partition = aiokafka.TopicPartition

    def _open(self, **config: Any) -> Any:
        self._thread, consumer = _start(aiokafka.AIOKafkaConsumer, config)
        return consumer

    def _call(self, function: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
        return self._thread.call(function, *arguments, **options)

    def _poll(self, **options: Any) -> Any:
        return self._call(self._consumer.getmany, **options)

    def subscribe(self, topic: str) -> None:
        self._call(self._consumer.subscribe, [topic])

    def close(self) -> None:
        _stop(self._thread, self._consumer)


def _login_config(login: Login) -> dict[str, Any]:
    class TokenProvider(aiokafka.abc.AbstractTokenProvider):
        async def token(self) -> str:
            return login.secret

    return login_config(login, TokenProvider())


CLIENT = StockClient(AiokafkaProducer, AiokafkaConsumer, _login_config)
