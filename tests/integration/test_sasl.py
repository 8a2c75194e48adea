"""SASL on a running broker: limits before login, failed logins, session expiry, principals and startup."""

import contextlib
import struct
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from odradek.broker.security.jaas import PLAIN_LOGIN_MODULE
from odradek.broker.tools.cli import main
from odradek.config.keys.security import STANDARD_AUTHORIZER
from tests.support.brokers.process import BrokerFactory, BrokerProcess, BrokerStartupError
from tests.support.clients.quotas import set_quota
from tests.support.clients.raw_client import ConnectionClosed, RawClient, connections, eventually, produce_values
from tests.support.clients.sasl import LoginFailed, connect, login, plain_token, sasl_properties
from tests.support.formats import batches
from tests.support.runner.ports import free_port
from tests.support.services.tokens import TokenIssuer

ISSUER = TokenIssuer()
HOUR_MS = "3600000"
FAILURE_DELAY_MS = 200
SESSION_MS = 500
OTHER_HOST = "127.0.0.2"


class SaslBroker(BrokerProcess):
    """Has one SASL listener for each setting under test."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        ports = {"MAIN": self.port} | {name: free_port() for name in ("DELAYED", "EXPIRING", "CONTROLLER")}
        self.addresses = {name: (self.host, port) for name, port in ports.items()}
        jaas = directory / "jaas.conf"
        jaas.write_text(f'KafkaServer {{ {PLAIN_LOGIN_MODULE} required user_alice="hunter2" user_bob="hunter3"; }};')
        self.environment["KAFKA_OPTS"] = f"-Djava.security.auth.login.config={jaas}"
        self.environment["KAFKA_ODRADEK_ADD_SCRAM"] = (
            "SCRAM-SHA-256=[name=carol,password=hunter4] SCRAM-SHA-512=[name=carol,password=hunter5]"
        )
        self.properties |= {
            "listeners": ",".join(f"{name}://{self.host}:{port}" for name, port in ports.items()),
            "listener.security.protocol.map": ",".join(f"{name}:SASL_PLAINTEXT" for name in ports),
            "controller.listener.names": "CONTROLLER",
            "sasl.enabled.mechanisms": "PLAIN",
            "listener.name.main.sasl.enabled.mechanisms": "PLAIN,SCRAM-SHA-256,SCRAM-SHA-512,OAUTHBEARER",
            **ISSUER.publish(directory / "jwks.json"),
            "connection.failed.authentication.delay.ms": str(FAILURE_DELAY_MS),
            "listener.name.delayed.connection.failed.authentication.delay.ms": HOUR_MS,
            "listener.name.delayed.connections.max.reauth.ms": HOUR_MS,
            "listener.name.expiring.plain.connections.max.reauth.ms": str(SESSION_MS),
            "odradek.authentication.timeout.ms": HOUR_MS,
            "odradek.socket.stall.timeout.ms": HOUR_MS,
            "queued.max.request.bytes": "8000000",
            "message.max.bytes": "6000000",
            "odradek.logger.levels": "root=DEBUG",
        }

    def connect(self, listener: str = "MAIN") -> RawClient:
        return connect(self.addresses[listener], "alice", "hunter2")


@pytest.fixture(scope="module")
def sasl_broker(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SaslBroker]:
    broker = SaslBroker(tmp_path_factory.mktemp("sasl"))
    broker.start()
    yield broker
    broker.close()
    assert not broker.logged_errors()
    assert "hunter" not in broker.log_text() and "eyJ" not in broker.log_text()


def login_frames(client: RawClient, password: str) -> bytes:
    handshake = client.frame("sasl_handshake", 1, mechanism="PLAIN")[1]
    return handshake + client.frame("sasl_authenticate", 1, auth_bytes=plain_token("alice", password))[1]


@pytest.mark.parametrize(
    ("mechanism", "user", "password"),
    [
        ("PLAIN", "bob", "hunter3"),
        ("SCRAM-SHA-256", "carol", "hunter4"),
        ("SCRAM-SHA-512", "carol", "hunter5"),
        ("OAUTHBEARER", "dave", ""),
    ],
)
def test_each_mechanism_logs_in_and_is_audited(
    sasl_broker: SaslBroker, mechanism: str, user: str, password: str
) -> None:
    address = sasl_broker.addresses["MAIN"]
    with connect(address, user, password or ISSUER.sign(user, padding="x" * 20_000), mechanism) as client:
        assert client.metadata([]).brokers
    with pytest.raises(LoginFailed):
        connect(address, user, "hunter9" if password else ISSUER.sign(user, aud="other"), mechanism)
    log = sasl_broker.log_text()
    assert f"login succeeded principal=User:{user} host=127.0.0.1 listener=MAIN mechanism={mechanism}" in log
    assert f"listener=MAIN mechanism={mechanism} reason=" in log


def test_controller_listener_needs_a_login_and_has_its_own_apis_and_mechanisms(sasl_broker: SaslBroker) -> None:
    with connections(sasl_broker.addresses["CONTROLLER"], 3) as (anonymous, scram, client):
        anonymous.send("describe_cluster", 1, endpoint_type=2)
        anonymous.expect_close()
        response = scram.request("sasl_handshake", 1, mechanism="SCRAM-SHA-256")
        assert (response.error_code, list(response.mechanisms)) == (33, ["PLAIN"])
        assert not client.supports("produce", 9)
        login(client, "alice", "hunter2")
        assert client.request("describe_cluster", 1, endpoint_type=2).error_code == 0


def test_requests_pipelined_behind_a_login_run_only_if_it_succeeds(sasl_broker: SaslBroker, unique: str) -> None:
    with sasl_broker.connect() as admin, connections(sasl_broker.addresses["MAIN"], 2) as (intruder, client):
        admin.create_topic(unique)
        small = intruder.frame("produce", 9, **produce_values(unique, {0: batches.of_size(100)}))[1]
        started_s = time.monotonic()
        intruder.socket.sendall(login_frames(intruder, "hunter9") + login_frames(intruder, "hunter2") + small)
        assert intruder.receive("sasl_handshake", 1)[1].error_code == 0
        assert intruder.receive("sasl_authenticate", 1)[1].error_code == 58
        assert time.monotonic() - started_s >= FAILURE_DELAY_MS / 1000 - 0.01  # timers round to milliseconds
        intruder.expect_close()

        large = client.frame("produce", 9, **produce_values(unique, {0: batches.of_size(5_000_000)}))[1]
        client.socket.sendall(login_frames(client, "hunter2") + large)
        client.receive_frame(), client.receive_frame()
        [result] = client.receive("produce", 9)[1].responses[0].partition_responses
        assert (result.error_code, result.base_offset) == (0, 0)


def test_failure_delay_does_not_hold_up_other_clients(sasl_broker: SaslBroker) -> None:
    with RawClient(sasl_broker.addresses["DELAYED"]) as intruder:
        intruder.socket.sendall(login_frames(intruder, "hunter9"))
        intruder.receive_frame()
        with sasl_broker.connect("DELAYED") as client:
            assert client.metadata([]).brokers
        intruder.expect_silence(duration_s=0.05)


def test_oversized_frame_is_refused_on_sight_of_its_size(sasl_broker: SaslBroker) -> None:
    with RawClient(sasl_broker.addresses["MAIN"]) as client:
        client.socket.sendall(struct.pack(">ib", 524_289, 0))
        client.expect_close()


def test_unauthenticated_connections_cannot_take_the_request_memory(sasl_broker: SaslBroker, unique: str) -> None:
    with connections(sasl_broker.addresses["MAIN"], 100) as intruders:
        for intruder in intruders:
            intruder.socket.setblocking(False)
            intruder.socket.send(struct.pack(">i", 524_288) + bytes(200_000))
        with sasl_broker.connect() as client:
            client.create_topic(unique)
            assert client.append(unique, batches.of_size(1_000_000)) == 0


def test_reauthentication_between_pipelined_requests(sasl_broker: SaslBroker, unique: str) -> None:
    with sasl_broker.connect("DELAYED") as client:
        client.create_topic(unique, flush_messages="1")
        produce = client.frame("produce", 9, **produce_values(unique, {0: batches.of_size(100)}))[1]
        client.socket.sendall(produce * 3 + login_frames(client, "hunter2") + produce * 3)
        for _ in range(3):
            client.receive("produce", 9)
        assert client.receive("sasl_handshake", 1)[1].error_code == 0
        assert client.receive("sasl_authenticate", 1)[1].session_lifetime_ms == int(HOUR_MS)
        for _ in range(3):
            client.receive("produce", 9)
        assert client.end_offset(unique) == 6


def test_session_expires_in_the_middle_of_a_produce_pipeline(sasl_broker: SaslBroker, unique: str) -> None:
    with sasl_broker.connect() as admin:
        admin.create_topic(unique, flush_messages="1")
    started_s = time.monotonic()
    with sasl_broker.connect("EXPIRING") as client, pytest.raises((ConnectionClosed, ConnectionError)):
        produce = client.frame("produce", 9, **produce_values(unique, {0: batches.of_size(100)}))[1]
        client.socket.sendall(produce * 16)
        while time.monotonic() < started_s + 30:
            client.receive_frame()
            client.socket.sendall(produce)
    assert time.monotonic() - started_s >= SESSION_MS / 1000


def test_quota_applies_to_the_authenticated_user(sasl_broker: SaslBroker, unique: str) -> None:
    values = produce_values(unique, {0: batches.of_size(100_000)})
    with sasl_broker.connect() as alice, connect(sasl_broker.addresses["MAIN"], "bob", "hunter3") as bob:
        alice.create_topic(unique)
        for user in ("bob", "ANONYMOUS"):
            set_quota(alice, {"user": user}, producer_byte_rate=1000)
        assert alice.request("produce", 9, **values).throttle_time_ms == 0
        assert bob.request("produce", 9, **values).throttle_time_ms > 0
        set_quota(alice, {"user": "bob"}, producer_byte_rate=None)


def test_deadline_closes_only_connections_that_have_not_logged_in(broker_factory: BrokerFactory) -> None:
    broker = broker_factory(sasl_properties({"alice": "secret"}) | {"odradek.authentication.timeout.ms": "2000"})
    address = broker.host, broker.port
    client = eventually(lambda: connect(address, "alice", "secret"))  # on a busy machine, a login can miss the deadline
    with client, connections(address, 2) as (silent, halfway):
        with contextlib.suppress(ConnectionClosed, ConnectionError):
            halfway.request("sasl_handshake", 1, mechanism="PLAIN")
        silent.expect_close()
        halfway.expect_close()
        assert client.metadata([]).brokers
    eventually(lambda: broker.log_text().count('reason="timed out"') == 2)


@pytest.mark.linux
@pytest.mark.parametrize("limit", ["max.connections", "listener.name.plaintext.max.connections", "descriptors"])
def test_one_address_cannot_take_every_connection(broker_factory: BrokerFactory, limit: str) -> None:
    properties = sasl_properties({"alice": "secret"}) | {"odradek.authentication.timeout.ms": HOUR_MS}
    broker = broker_factory(properties | ({} if limit == "descriptors" else {limit: "10"}), start=False)
    command = ["sh", "-c", 'ulimit -n 200 && exec "$@"', "sh", *broker.command()]
    broker.command = lambda: command
    broker.start()
    address = broker.host, broker.port
    with (
        connect(address, "alice", "secret", source_host=OTHER_HOST) as established,
        connections(address, 200, source_host=OTHER_HOST) as intruders,
    ):
        intruders[-1].expect_close()
        with connect(address, "alice", "secret") as first, connect(address, "alice", "secret") as second:
            assert all(client.metadata([]).brokers for client in (established, first, second))


@pytest.mark.linux
def test_one_address_cannot_keep_the_login_memory_from_a_large_token(sasl_broker: SaslBroker) -> None:
    address = sasl_broker.addresses["MAIN"]
    with connections(address, 100, source_host=OTHER_HOST) as intruders:
        for intruder in intruders:
            intruder.socket.setblocking(False)
            intruder.socket.send(struct.pack(">i", 524_288) + bytes(200_000))
        with connect(address, "dave", ISSUER.sign("dave", padding="x" * 20_000), "OAUTHBEARER") as client:
            assert client.metadata([]).brokers


def test_request_pipelined_behind_a_login_has_its_principal(broker_factory: BrokerFactory) -> None:
    authorizer = {"authorizer.class.name": STANDARD_AUTHORIZER, "super.users": "User:alice"}
    broker = broker_factory(sasl_properties({"alice": "hunter2"}) | authorizer)
    with RawClient((broker.host, broker.port)) as client:
        request = client.frame("describe_user_scram_credentials", 0, users=None)[1]
        client.socket.sendall(login_frames(client, "hunter2") + request)
        client.receive_frame(), client.receive_frame()
        assert client.receive("describe_user_scram_credentials", 0)[1].error_code == 0


def test_user_from_storage_format_can_log_in(broker_factory: BrokerFactory, tmp_path: Path) -> None:
    properties = sasl_properties({"unused": "x"}, "SCRAM-SHA-512") | {"metadata.log.dir": str(tmp_path / "metadata")}
    broker = broker_factory(properties | {"odradek.add.scram": "SCRAM-SHA-512=[name=late,password=x]"}, start=False)
    broker.prepare()
    arguments = ["-c", str(broker.properties_path), "-t", "5L6g3nShT-eMCtK--X86sw"]
    assert main(["storage", "format", *arguments, "--add-scram", "SCRAM-SHA-512=[name=admin,password=secret]"]) == 0
    broker.start()
    assert "no client can log in" not in broker.log_text()
    with connect((broker.host, broker.port), "admin", "secret", "SCRAM-SHA-512") as client:
        assert [row.user for row in client.request("describe_user_scram_credentials", 0, users=None).results] == [
            "admin"
        ]


def test_scram_listener_without_users_causes_a_warning(broker_factory: BrokerFactory) -> None:
    broker = broker_factory(sasl_properties({"unused": "x"}, "SCRAM-SHA-512"))
    assert "no client can log in until a SCRAM user exists listener=PLAINTEXT" in broker.log_text()


def test_default_mechanism_stops_startup_with_one_line(broker_factory: BrokerFactory) -> None:
    broker = broker_factory({"listener.security.protocol.map": "PLAINTEXT:SASL_PLAINTEXT"}, start=False)
    with pytest.raises(BrokerStartupError):
        broker.start()
    [line] = broker.log_text().splitlines()
    assert "GSSAPI" in line and "sasl.enabled.mechanisms" in line


def test_stored_dynamic_sasl_setting_stops_startup_until_it_is_deleted(broker_factory: BrokerFactory) -> None:
    broker, key = broker_factory(), "listener.name.plaintext.plain.sasl.jaas.config"
    with RawClient((broker.host, broker.port)) as client:
        config = {"name": key, "config_operation": 0, "value": f"{PLAIN_LOGIN_MODULE} required;"}
        resource = {"resource_type": 4, "resource_name": "1", "configs": [config]}
        assert client.request("incremental_alter_configs", 1, resources=[resource]).responses[0].error_code == 0
    secured = broker.properties = broker.properties | sasl_properties({"alice": "secret"})
    with pytest.raises(BrokerStartupError, match=f"--entity-name 1 --delete-config {key}"):
        broker.restart()

    broker.properties = secured | {"odradek.ignore.dynamic.configs": key}
    broker.start()
    with connect((broker.host, broker.port), "alice", "secret") as client:
        config |= {"config_operation": 1, "value": None}
        assert client.request("incremental_alter_configs", 1, resources=[resource]).responses[0].error_code == 0
    broker.properties = secured
    broker.restart()
    connect((broker.host, broker.port), "alice", "secret").close()
