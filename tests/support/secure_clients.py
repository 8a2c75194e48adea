"""Stock clients behind one interface, for tests of TLS and SASL.

Each produces the values "0", "1", ... one at a time, and consumes in a group that is named after the topic and commits.
"""

from __future__ import annotations

import asyncio
import ssl
import subprocess
import time
import uuid
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from queue import SimpleQueue
from typing import Any, Protocol

import aiokafka
import aiokafka.abc
import confluent_kafka
import kafka
import kafka.net.sasl.oauth

from tests.support.broker import ROOT
from tests.support.client_host import ClientHost
from tests.support.prerequisites import require_program
from tests.support.secure_broker import MUTUAL_TLS, Login

TIMEOUT_S = 60


class StockClient(Protocol):
    """Failures are raised as the client reports them."""

    def produce(self, login: Login, topic: str, count: int, interval_s: float = 0) -> None: ...

    def consume(self, login: Login, topic: str, count: int) -> list[str]: ...


def _python_arguments(login: Login, token_provider: object) -> dict[str, Any]:
    """Return the arguments that kafka-python and aiokafka share."""
    context = ssl.create_default_context(cafile=login.ca_file)
    arguments = {"bootstrap_servers": login.bootstrap, "ssl_context": context}
    if login.mechanism == MUTUAL_TLS:
        context.load_cert_chain(login.secret)
        return {**arguments, "security_protocol": "SSL"}
    arguments |= {"security_protocol": "SASL_SSL", "sasl_mechanism": login.mechanism}
    if login.mechanism == "OAUTHBEARER":
        return {**arguments, "sasl_oauth_token_provider": token_provider}
    return {**arguments, "sasl_plain_username": login.user, "sasl_plain_password": login.secret}


class KafkaPython:
    bootstrap_timeout_ms = TIMEOUT_S * 1000

    def _arguments(self, login: Login) -> dict[str, Any]:
        class TokenProvider(kafka.net.sasl.oauth.AbstractTokenProvider):
            def token(self) -> str:
                return login.secret

        return {**_python_arguments(login, TokenProvider()), "bootstrap_timeout_ms": self.bootstrap_timeout_ms}

    def produce(self, login: Login, topic: str, count: int, interval_s: float = 0) -> None:
        with closing(kafka.KafkaProducer(**self._arguments(login))) as producer:
            for value in range(count):
                producer.send(topic, b"%d" % value).get(TIMEOUT_S)
                time.sleep(interval_s)

    def consume(self, login: Login, topic: str, count: int) -> list[str]:
        options = {"group_id": topic, "auto_offset_reset": "earliest", "consumer_timeout_ms": TIMEOUT_S * 1000}
        with closing(
            kafka.KafkaConsumer(topic, fetch_max_wait_ms=100, **options, **self._arguments(login))
        ) as consumer:
            values = [next(consumer).value.decode() for _ in range(count)]
            consumer.commit()
        return values


class Aiokafka:
    def _arguments(self, login: Login) -> dict[str, Any]:
        class TokenProvider(aiokafka.abc.AbstractTokenProvider):
            async def token(self) -> str:
                return login.secret

        return _python_arguments(login, TokenProvider())

    def produce(self, login: Login, topic: str, count: int, interval_s: float = 0) -> None:
        async def produce() -> None:
            producer = aiokafka.AIOKafkaProducer(enable_idempotence=True, **self._arguments(login))
            try:
                await producer.start()
                for value in range(count):
                    await producer.send_and_wait(topic, b"%d" % value)
                    await asyncio.sleep(interval_s)
            finally:
                await producer.stop()

        asyncio.run(asyncio.wait_for(produce(), TIMEOUT_S))

    def consume(self, login: Login, topic: str, count: int) -> list[str]:
        async def consume() -> list[str]:
            options = {"group_id": topic, "auto_offset_reset": "earliest", "fetch_max_wait_ms": 100}
            async with aiokafka.AIOKafkaConsumer(topic, **options, **self._arguments(login)) as consumer:
                values = [(await consumer.getone()).value.decode() for _ in range(count)]
                await consumer.commit()
            return values

        return asyncio.run(asyncio.wait_for(consume(), TIMEOUT_S))


class Librdkafka:
    def _config(self, login: Login) -> dict[str, Any]:
        def raise_if_rejected(error: confluent_kafka.KafkaError) -> None:
            if error.code() == confluent_kafka.KafkaError._AUTHENTICATION or "SSL alert" in error.str():
                raise confluent_kafka.KafkaException(error)

        config = {
            "bootstrap.servers": login.bootstrap,
            "ssl.ca.location": str(login.ca_file),
            "error_cb": raise_if_rejected,
        }
        if login.mechanism == MUTUAL_TLS:
            keystore = {"ssl.certificate.location": login.secret, "ssl.key.location": login.secret}
            return {**config, "security.protocol": "SSL", **keystore}
        config |= {"security.protocol": "SASL_SSL", "sasl.mechanism": login.mechanism}
        if login.mechanism == "OAUTHBEARER":
            return {**config, "oauth_cb": lambda _: (login.secret, time.time() + 3600)}
        return {**config, "sasl.username": login.user, "sasl.password": login.secret}

    def produce(self, login: Login, topic: str, count: int, interval_s: float = 0) -> None:
        producer = confluent_kafka.Producer({**self._config(login), "enable.idempotence": True})
        errors: list[confluent_kafka.KafkaError | None] = []
        try:
            for value in range(count):
                producer.produce(topic, b"%d" % value, on_delivery=lambda error, _: errors.append(error))
                deadline_s = time.monotonic() + TIMEOUT_S
                while len(errors) <= value and time.monotonic() < deadline_s:
                    producer.poll(0.01)
                time.sleep(interval_s)
        finally:
            del producer  # a traceback would keep it alive and retrying
        assert errors == [None] * count

    def consume(self, login: Login, topic: str, count: int) -> list[str]:
        config = {**self._config(login), "group.id": topic, "auto.offset.reset": "earliest", "fetch.wait.max.ms": 100}
        with closing(confluent_kafka.Consumer(config)) as consumer:
            consumer.subscribe([topic])
            messages = consumer.consume(count, TIMEOUT_S)
            assert not [message.error() for message in messages if message.error()]
        return [message.value().decode() for message in messages]


class Java:
    def __init__(self, host: ClientHost) -> None:
        self._host = host

    @contextmanager
    def _client(self, kind: str, login: Login, config: dict[str, object], on_record: Any = None) -> Iterator[str]:
        name = uuid.uuid4().hex
        self._host.call("property", "org.apache.kafka.sasl.oauthbearer.allowed.urls", login.token_file.as_uri())
        config = {"bootstrap.servers": login.bootstrap, **login.java_properties(), **config}
        self._host.create_client(kind, name, config, on_record)
        try:
            yield name
        finally:
            self._host.call("close", name)

    def produce(self, login: Login, topic: str, count: int, interval_s: float = 0) -> None:
        with self._client("producer", login, {}) as name:
            for value in range(count):
                self._host.call("send", name, topic, 0, int(time.time() * 1000), value)
                time.sleep(interval_s)

    def consume(self, login: Login, topic: str, count: int) -> list[str]:
        values: SimpleQueue[str] = SimpleQueue()
        config = {"group.id": topic, "auto.offset.reset": "earliest", "fetch.max.wait.ms": 100}
        with self._client("consumer", login, config, lambda *record: values.put(record[-1])) as name:
            self._host.call("start", name, topic, "GROUP")
            return [values.get(timeout=TIMEOUT_S) for _ in range(count)]


class FranzGoError(Exception):
    """The franz-go program failed. The message is the client's error."""


class FranzGo:
    """Builds and runs the program in `tests/support/franz`."""

    def __init__(self, directory: Path) -> None:
        self._program = directory / "franz"
        go = require_program("go", package="golang-go")
        command = ["env", "CGO_ENABLED=0", go, "build", "-buildvcs=false", "-o", self._program, "."]
        subprocess.run(command, cwd=ROOT / "tests" / "support" / "franz", check=True)

    def _run(self, login: Login, **flags: object) -> list[str]:
        flags |= {"bootstrap": login.bootstrap, "ca": login.ca_file}
        if login.mechanism == MUTUAL_TLS:
            flags["keystore"] = login.secret
        else:
            flags |= {"mechanism": login.mechanism, "user": login.user, "secret": login.secret}
        command = [self._program, *(f"-{name}={value}" for name, value in flags.items())]
        result = subprocess.run(command, capture_output=True, text=True, check=False)
        if result.returncode:
            raise FranzGoError(result.stderr)
        return result.stdout.split()

    def produce(self, login: Login, topic: str, count: int, interval_s: float = 0) -> None:
        self._run(login, action="produce", topic=topic, count=count, interval=f"{interval_s}s")

    def consume(self, login: Login, topic: str, count: int) -> list[str]:
        return self._run(login, action="consume", topic=topic, count=count)
