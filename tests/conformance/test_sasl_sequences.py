"""Sequences of frames before and around a login have the same outcome as with Apache Kafka."""

import struct
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from odradek.broker.security.jaas import OAUTHBEARER_LOGIN_MODULE, SCRAM_LOGIN_MODULE
from odradek.broker.security.sasl_config import UNSECURED_HANDLER
from odradek.broker.tools.cli import main
from tests.support.brokers.process import BrokerProcess, KafkaProcess
from tests.support.clients import tool_host, wire
from tests.support.clients.raw_client import ConnectionClosed, RawClient, produce_values
from tests.support.clients.sasl import LoginFailed, bearer_token, connect, plain_token, sasl_properties
from tests.support.harnesses.sasl_session import request_frame

MECHANISMS = ["OAUTHBEARER", "PLAIN", "SCRAM-SHA-256"]
PREFIX = "listener.name.plaintext."
PROPERTIES = sasl_properties({"alice": "secret", "bob": "other"}, ",".join(MECHANISMS)) | {
    f"{PREFIX}scram-sha-256.sasl.jaas.config": f"{SCRAM_LOGIN_MODULE} required;",
    f"{PREFIX}oauthbearer.sasl.jaas.config": f'{OAUTHBEARER_LOGIN_MODULE} required unsecuredLoginStringClaim_sub="x";',
    f"{PREFIX}oauthbearer.sasl.server.callback.handler.class": UNSECURED_HANDLER,
    f"{PREFIX}plain.connections.max.reauth.ms": "3600000",
    "connection.failed.authentication.delay.ms": "1",
}
FORMAT_OPTIONS = (
    *("--cluster-id", "MkU3OEVBNTcwNTJENDM2Qk"),
    *("--add-scram", "SCRAM-SHA-256=[name=a=b,password=p=@ ä\u00a0:]"),
    *("--add-scram", "SCRAM-SHA-256=[name=alice,password=secret,iterations=8192]"),
)
JWT = "eyJhbGciOiJub25lIn0.eyJzdWIiOiJhIiwiZXhwIjo0MDAwMDAwMDAwfQ."  # unsigned, for the user "a"
CLOSED, TOKEN = "closed", "token"


class Step(NamedTuple):
    """A frame, and the API and version of its response. A raw token has no API."""

    frame: bytes
    api: str | None = None
    version: int = 0


def request(api: str, version: int, **values: Any) -> Step:
    return Step(request_frame(api, version, **values), api, version)


def handshake(mechanism: str = "PLAIN", version: int = 1) -> Step:
    return request("sasl_handshake", version, mechanism=mechanism)


def authenticate(token: bytes, version: int = 2) -> Step:
    return request("sasl_authenticate", version, auth_bytes=token)


def unknown_version(api: str) -> Step:
    return Step(wire.encode_header(wire.API_KEYS[api], 127, 1, "", flexible=api != "sasl_handshake"), api)


VERSIONS = request("api_versions", 3, client_software_name="test", client_software_version="1")
INVALID_VERSIONS = request("api_versions", 3, client_software_name="-", client_software_version="1")
METADATA = request("describe_cluster", 0)
ALICE = authenticate(plain_token("alice", "secret"))
LOGIN = [handshake(), ALICE]
SCRAM, OAUTH = handshake("SCRAM-SHA-256"), handshake("OAUTHBEARER")

# Each sequence is followed by an ordinary request, so the last outcome shows whether the client has logged in.
SEQUENCES: dict[str, tuple[list[Step], list[int | str]]] = {
    "no login": ([], [CLOSED]),
    "produce": ([request("produce", 9, **produce_values("t", {0: None}))], [CLOSED]),
    "empty frame": ([Step(b"")], [CLOSED]),
    "token without handshake": ([Step(plain_token("alice", "secret"))], [CLOSED]),
    "authenticate without handshake": ([ALICE], [CLOSED]),
    "login": (LOGIN, [0, 0, 0]),
    "authenticate v0": ([handshake(), authenticate(plain_token("alice", "secret", "alice"), 0)], [0, 0, 0]),
    "versions only": ([VERSIONS], [0, CLOSED]),
    "versions v0": ([request("api_versions", 0), *LOGIN], [0, 0, 0, 0]),
    "versions v3": ([VERSIONS, *LOGIN], [0, 0, 0, 0]),
    "versions v127": ([unknown_version("api_versions"), VERSIONS, *LOGIN], [35, 0, 0, 0, 0]),
    "invalid versions": ([INVALID_VERSIONS, VERSIONS, *LOGIN], [42, 0, 0, 0, 0]),
    "versions twice": ([VERSIONS, VERSIONS], [0, CLOSED]),
    "versions after handshake": ([handshake(), VERSIONS], [0, 34, CLOSED]),
    "versions after login": ([VERSIONS, *LOGIN, VERSIONS], [0, 0, 0, 0, 0]),
    **{
        f"mechanism {name} v{version}": ([handshake(name, version)], [33, CLOSED])
        for name in ("FOO", "plain", "SCRAM-SHA-512")
        for version in (0, 1)
    },
    "handshake only": ([handshake()], [0, CLOSED]),
    "handshake twice": ([handshake(), handshake()], [0, 34, CLOSED]),
    "handshake v127": ([unknown_version("sasl_handshake")], [CLOSED]),
    "authenticate v127": ([handshake(), unknown_version("sasl_authenticate")], [0, CLOSED]),
    "raw token": ([handshake(version=0), Step(plain_token("alice", "secret"))], [0, TOKEN, 0]),
    "wrong raw token": ([handshake(version=0), Step(plain_token("alice", "wrong"))], [0, CLOSED]),
    "authenticate after v0": ([handshake(version=0), ALICE], [0, CLOSED]),
    "wrong password": ([handshake(), authenticate(plain_token("alice", "wrong"))], [0, 58, CLOSED]),
    "empty user": ([handshake(), authenticate(plain_token("", "secret"))], [0, 58, CLOSED]),
    "NUL in user": ([handshake(), authenticate(plain_token("ali\0ce", "secret"))], [0, 58, CLOSED]),
    "other authzid": ([handshake(), authenticate(plain_token("alice", "secret", "bob"))], [0, 58, CLOSED]),
    "authenticate after login": ([*LOGIN, ALICE], [0, 0, 34, 0]),
    "reauthentication": ([*LOGIN, *LOGIN], [0, 0, 0, 0, 0]),
    "reauthentication as another user": (
        [*LOGIN, handshake(), authenticate(plain_token("bob", "other"))],
        [0, 0, 0, 58, CLOSED],
    ),
    "reauthentication with another mechanism": (
        [*LOGIN, SCRAM, authenticate(b"n,,n=alice,r=c")],
        [0, 0, 0, 58, CLOSED],
    ),
    "unknown SCRAM user": ([SCRAM, authenticate(b"n,,n=nobody,r=c")], [0, 58, CLOSED]),
    "unescaped SCRAM user": ([SCRAM, authenticate(b"n,,n=a=b,r=c")], [0, 58, CLOSED]),
    "delegation token": ([SCRAM, authenticate(b"n,,n=alice,r=c,tokenauth=true")], [0, 58, CLOSED]),
    "wrong SCRAM nonce": (
        [SCRAM, authenticate(b"n,a=alice,n=alice,r=c,ext=1"), authenticate(b"c=biws,r=c,p=AAAA")],
        [0, 0, 58, CLOSED],
    ),
    "bearer token": ([OAUTH, authenticate(bearer_token(JWT, "a"))], [0, 0, 0]),
    "bearer token of another user": ([OAUTH, authenticate(bearer_token(JWT, "b"))], [0, 58, CLOSED]),
    "bad bearer token": ([OAUTH, authenticate(bearer_token("a.b.")), authenticate(b"\x01")], [0, 0, 58, CLOSED]),
}
KAFKA_OUTCOMES = {"handshake only": [0, 34], "reauthentication with another mechanism": [0, 0, 0, CLOSED]}
"""Both brokers disconnect in these cases, but only one of them sends an error response first."""


def play(broker: BrokerProcess, steps: list[Step]) -> list[int | str]:
    outcomes: list[int | str] = []
    with RawClient((broker.host, broker.port)) as client:
        for frame, api, version in [*steps, METADATA]:
            try:
                client.socket.sendall(struct.pack(">i", len(frame)) + frame)
                data = client.receive_frame()
            except (ConnectionClosed, ConnectionError):
                return [*outcomes, CLOSED]
            response = None if api is None else wire.decode_response(api, version, data)[1]
            outcomes.append(TOKEN if response is None else response.error_code)
            if response is not None and api == "sasl_handshake" and response.error_code != 34:
                assert sorted(response.mechanisms) == MECHANISMS
    return outcomes


def check_formatted_users(broker: BrokerProcess) -> list[str]:
    """Log in as the users of FORMAT_OPTIONS, and return the error messages for wrong passwords."""
    address, messages = (broker.host, broker.port), []
    connect(address, "alice", "secret", "SCRAM-SHA-256").close()
    connect(address, "a=b", "p=@ ä\u00a0:", "SCRAM-SHA-256").close()
    for mechanism in ("PLAIN", "SCRAM-SHA-256"):
        with pytest.raises(LoginFailed) as failure:
            connect(address, "alice", "wrong", mechanism)
        messages.append(failure.value.response.error_message)
    return messages


def format_with_odradek(broker: BrokerProcess) -> None:
    BrokerProcess.prepare(broker)
    assert main(["storage", "format", "--config", str(broker.properties_path), *FORMAT_OPTIONS]) == 0


@pytest.fixture(scope="module")
def odradek(tmp_path_factory: pytest.TempPathFactory) -> Iterator[BrokerProcess]:
    broker = BrokerProcess(tmp_path_factory.mktemp("sasl"), PROPERTIES)
    format_with_odradek(broker)
    broker.start()
    yield broker
    broker.close()
    assert not broker.logged_errors()


@pytest.mark.parametrize("name", SEQUENCES)
def test_sequence(odradek: BrokerProcess, name: str) -> None:
    steps, expected = SEQUENCES[name]
    assert play(odradek, steps) == expected


@pytest.mark.jvm
def test_kafka_has_the_same_outcomes_and_reads_our_initial_users(odradek: BrokerProcess, tmp_path: Path) -> None:
    kafka = KafkaProcess(tmp_path, PROPERTIES)
    format_with_odradek(kafka)
    kafka.start()
    try:
        outcomes = {name: play(kafka, steps) for name, (steps, _) in SEQUENCES.items()}
        messages = check_formatted_users(kafka)
    finally:
        kafka.kill()
    assert outcomes == {name: expected for name, (_, expected) in SEQUENCES.items()} | KAFKA_OUTCOMES
    assert messages == check_formatted_users(odradek)


@pytest.mark.full
@pytest.mark.jvm
def test_initial_users_from_kafka_storage_can_log_in(tmp_path: Path) -> None:
    kafka = KafkaProcess(tmp_path, PROPERTIES)
    BrokerProcess.prepare(kafka)
    tool_host.run(
        *("kafka-storage", "format", "--config", str(kafka.properties_path)),
        *("--release-version", kafka.release_version, *FORMAT_OPTIONS),
    )
    broker = BrokerProcess(tmp_path, PROPERTIES)
    broker.start()
    try:
        check_formatted_users(broker)
    finally:
        broker.close()
