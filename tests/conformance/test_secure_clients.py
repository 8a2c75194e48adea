"""Stock clients produce and consume over TLS with every login mechanism and only the minimal ACLs."""

from __future__ import annotations

import re
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.support.brokers.secure_broker import (
    MUTUAL_TLS,
    PASSWORD_MECHANISMS,
    SASL_MECHANISMS,
    SESSION_LIFETIME_MS,
    SPECIAL_USERS,
    Login,
    SecureBroker,
)
from tests.support.clients.stock import PYTHON_CLIENTS, java
from tests.support.clients.stock.base import StockClient
from tests.support.clients.stock.franz_go import FranzGo

MECHANISMS = (*SASL_MECHANISMS, MUTUAL_TLS)
LOGIN_ERRORS = {
    # It retries until its bootstrap timeout, and drops a response that arrives together with the end of the stream.
    "kafka-python": ("KafkaTimeoutError", "KafkaTimeoutError"),
    "aiokafka": ("SaslAuthenticationFailed", "KafkaConnectionError"),
    "librdkafka": ("_AUTHENTICATION", "SSL alert"),
    "java": ("SaslAuthenticationException", "SslAuthenticationException"),
    "franz-go": ("SASL_AUTHENTICATION_FAILED", "tls: "),
}
"""The error that each client raises or logs for rejected SASL credentials, and for a rejected certificate."""


class Client:
    """Produces the values "0", "1", ... one at a time, and consumes in a group that is named after the topic."""

    def __init__(self, name: str, library: StockClient) -> None:
        self.name = name
        self._library = library

    def produce(self, login: Login, topic: str, count: int, interval_s: float = 0, **config: object) -> None:
        config = {**self._library.login_config(login), "enable_idempotence": True, **config}
        with self._library.producer(login.bootstrap, **config) as producer:
            for value in range(count):
                producer.send_values(topic, [b"%d" % value])
                time.sleep(interval_s)

    def consume(self, login: Login, topic: str, count: int) -> list[str]:
        config = {"group_id": topic, "auto_offset_reset": "earliest", "fetch_max_wait_ms": 100}
        with self._library.consumer(login.bootstrap, **self._library.login_config(login), **config) as consumer:
            consumer.subscribe(topic)
            values = [record.value.decode() for record in consumer.read(count)]
            # The others commit when they close. aiokafka would hang there if it has just lost its coordinator.
            if self.name in ("kafka-python", "aiokafka"):
                consumer.commit()
        return values


@pytest.fixture(
    scope="module",
    params=[
        "kafka-python",
        "aiokafka",
        "librdkafka",
        pytest.param("java", marks=pytest.mark.jvm),
        pytest.param("franz-go", marks=pytest.mark.external),
    ],
)
def client(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Client | FranzGo:
    if request.param == "java":
        return Client("java", java.create_client(request.getfixturevalue("client_host")))
    if request.param == "franz-go":
        return FranzGo(tmp_path_factory.mktemp("franz"))
    return Client(request.param, PYTHON_CLIENTS[request.param])


def create_topic(broker: SecureBroker, name: str, *users: str) -> None:
    """Create a topic, and allow the users to write and read it in the group of the same name."""
    broker.run_as_admin("topics", "--create", "--topic", name)
    principals = [f"--allow-principal=User:{user}" for user in users]
    broker.run_as_admin("acls", "--add", *principals, "--operation", "Write", "--topic", name)
    broker.run_as_admin("acls", "--add", *principals, "--operation", "Read", "--topic", name, "--group", name)


@pytest.mark.sampled(one_in=2)
@pytest.mark.parametrize("mechanism", MECHANISMS)
def test_round_trip(client: Client, mechanism: str, secure_broker: SecureBroker, unique: str):
    create_topic(secure_broker, unique, "alice")
    login = secure_broker.login(mechanism, "alice")
    client.produce(login, unique, 3)
    assert client.consume(login, unique, 3) == ["0", "1", "2"]
    committed = secure_broker.run_as_admin("groups", "--describe", "--group", unique)
    assert re.search(rf"{unique} +0 +3 +3 +0 ", committed), committed


@pytest.mark.sampled(one_in=3)
@pytest.mark.parametrize("mechanism", MECHANISMS)
def test_wrong_credentials(
    client: Client,
    mechanism: str,
    secure_broker: SecureBroker,
    unique: str,
    caplog: pytest.LogCaptureFixture,
):
    create_topic(secure_broker, unique, "alice")
    config = {"bootstrap_timeout_ms": 300} if client.name == "kafka-python" else {}
    failures = secure_broker.count_events("logins", "failure")
    for _ in range(50):  # kafka-python may time out before it has tried to log in
        with pytest.raises(Exception) as failure:
            client.produce(secure_broker.login(mechanism, "alice", is_valid=False), unique, 1, **config)
        if secure_broker.count_events("logins", "failure") > failures:
            break
    else:
        pytest.fail("the broker rejected no login")
    sasl_error, tls_error = LOGIN_ERRORS[client.name]
    if client.name == "aiokafka" and mechanism == "OAUTHBEARER":
        sasl_error = "KafkaConnectionError"  # it takes the error report for a success, and is then disconnected
    assert (tls_error if mechanism == MUTUAL_TLS else sasl_error) in repr(failure.value) + caplog.text
    assert secure_broker.run_as_admin("get-offsets", "--topic", unique) == f"{unique}:0:0\n"


@pytest.mark.sampled(one_in=3)
@pytest.mark.parametrize("mechanism", PASSWORD_MECHANISMS[:2])
def test_special_characters(client: Client, mechanism: str, secure_broker: SecureBroker, unique: str):
    for index, user in enumerate(SPECIAL_USERS):
        if client.name == "kafka-python" and mechanism != "PLAIN" and not user.isalpha():
            continue  # it does not escape "," and "=" in a SCRAM user name
        create_topic(secure_broker, f"{unique}-{index}", user)
        client.produce(secure_broker.login(mechanism, user), f"{unique}-{index}", 1)


@pytest.mark.sampled(one_in=2)
def test_reauthentication_under_traffic(client: Client, secure_broker: SecureBroker, unique: str):
    create_topic(secure_broker, unique, "alice")
    login = secure_broker.login("SCRAM-SHA-256", "alice", listener="REAUTH")
    count, successes = 30, secure_broker.count_events("reauthentications", "success")
    with ThreadPoolExecutor(1) as executor:
        consumed = executor.submit(client.consume, login, unique, count)
        client.produce(login, unique, count, interval_s=2 * SESSION_LIFETIME_MS / 1000 / count)
        assert consumed.result() == [str(value) for value in range(count)]
    assert secure_broker.count_events("reauthentications", "failure") == 0
    if client.name != "aiokafka":  # it cannot re-authenticate, and reconnects instead
        assert secure_broker.count_events("reauthentications", "success") > successes
