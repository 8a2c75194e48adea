"""SSL listeners: client certificates and principals, hostile handshakes, and certificate rotation."""

import os
import socket
import ssl
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from datetime import UTC, datetime, timedelta

import pytest
from cryptography import x509

from odradek import _platform
from odradek.testing.certificates import CertificateAuthority, Identity
from tests.support.brokers.process import BrokerProcess, BrokerStartupError, is_reference_run
from tests.support.clients import sasl, wire
from tests.support.clients.raw_client import ConnectionClosed, RawClient, connections, eventually
from tests.support.clients.tls import connect_tls, store_properties
from tests.support.formats import batches
from tests.support.harnesses.sasl_session import request_frame
from tests.support.runner.ports import free_port

pytestmark = pytest.mark.skipif(is_reference_run(), reason="uses Odradek's own settings and audit log")

CA = CertificateAuthority()
ALICE = CA.issue_client("CN=Alice,OU=users")
NOW = datetime.now(UTC)
BROKER_RESOURCE, INVALID_REQUEST, TOPIC_AUTHORIZATION_FAILED = 4, 42, 29
PARTIAL_HELLO = b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03"
REJECTED = (ssl.SSLError, ConnectionClosed, ConnectionError)


class TlsBroker(BrokerProcess):
    """Listens on PLAINTEXT, REQUIRED and REQUESTED (named after their ssl.client.auth), and CONTROLLER."""

    def __init__(self, directory, properties=None) -> None:
        super().__init__(directory)
        self.ports = {name: free_port() for name in ("REQUIRED", "REQUESTED", "CONTROLLER")}
        self.properties["listeners"] += "".join(f",{name}://127.0.0.1:{port}" for name, port in self.ports.items())
        self.properties |= store_properties(directory, CA) | {
            "listener.security.protocol.map": "PLAINTEXT:PLAINTEXT,REQUIRED:SSL,REQUESTED:SSL,CONTROLLER:SSL",
            "controller.listener.names": "CONTROLLER",
            "ssl.client.auth": "required",
            "listener.name.requested.ssl.client.auth": "requested",
            "listener.name.required.ssl.principal.mapping.rules": "RULE:^CN=(.*),OU=users$/$1/L",
            "connection.failed.authentication.delay.ms": "1",
            **(properties or {}),
        }

    def connect(self, identity: Identity | None = ALICE, listener: str = "REQUIRED", **options: str) -> RawClient:
        return connect_tls(self.ports[listener], CA, identity, **options)

    def served_certificate(self, listener: str = "REQUIRED") -> x509.Certificate:
        with self.connect(listener=listener) as client:
            return x509.load_der_x509_certificate(client.socket.getpeercert(binary_form=True))

    def accepts(self, identity: Identity | None, listener: str = "REQUIRED", **options: str) -> bool:
        with suppress(*REJECTED), self.connect(identity, listener, **options) as client:
            return bool(client.versions())
        return False

    def alter(self, validate_only: bool = False, **configs: str | None) -> int:
        """Set or delete dynamic configs of the REQUIRED listener, and return the error code."""
        changes = [
            {"name": f"listener.name.required.ssl.{name.replace('_', '.')}", "value": value}
            | {"config_operation": int(value is None)}
            for name, value in configs.items()
        ]
        resource = {"resource_type": BROKER_RESOURCE, "resource_name": "1", "configs": changes}
        with RawClient((self.host, self.port)) as client:
            response = client.request("incremental_alter_configs", 1, resources=[resource], validate_only=validate_only)
        return response.responses[0].error_code


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[TlsBroker]:
    properties = {
        "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
        "super.users": "User:alice;User:CN=Bob",
        "log.dirs": ",".join(str(tmp_path_factory.mktemp("data")) for _ in range(2)),  # isolated disks
    }
    broker = TlsBroker(tmp_path_factory.mktemp("tls"), properties)
    broker.start()
    yield broker
    broker.close()
    assert not broker.logged_errors()


@pytest.fixture
def start(tmp_path) -> Iterator:
    with ExitStack() as stack:

        def start(properties: dict[str, str]) -> TlsBroker:
            broker = TlsBroker(tmp_path, properties)
            stack.callback(broker.close)
            broker.start()
            return broker

        yield start


@pytest.mark.parametrize("version", ["TLSv1.2", "TLSv1.3"])
def test_small_and_large_batches_round_trip(shared: TlsBroker, version: str) -> None:
    values = [os.urandom(size) for size in (1, 20_000, 900_000, 900_000, 900_000, 5)]
    with shared.connect(version=version) as client:
        assert client.socket.version() == version
        client.create_topic(version)
        for value in values:
            client.append(version, batches.from_values(value))
        fetched = client.fetch_all(version)
        for segment in (path for root in shared.log_directories for path in root.glob(f"{version}-0/*.log")):
            with segment.open("rb") as file:
                _platform.fsync(file.fileno())
                _platform.evict_pages(file.fileno(), 0, len(fetched))
        assert client.fetch_all(version) == fetched, "a cold read returns the same data"
    assert len(fetched) == sum(len(batches.from_values(value)) for value in values)
    assert all(value in fetched for value in values)


@pytest.mark.parametrize(
    ("listener", "subject", "principal", "is_allowed"),
    [
        ("REQUIRED", "CN=Alice,OU=users", "User:alice", True),
        ("REQUIRED", "CN=Bob,OU=users", "User:bob", False),
        ("REQUESTED", "CN=Bob", '"User:CN=Bob"', True),
        ("REQUESTED", None, "User:ANONYMOUS", False),
    ],
)
def test_the_certificate_determines_the_principal(
    shared: TlsBroker, listener: str, subject: str | None, principal: str, is_allowed: bool
) -> None:
    with shared.connect(subject and CA.issue_client(subject), listener) as client:
        (result,) = client.request(
            "describe_configs", 4, resources=[{"resource_type": 2, "resource_name": "t"}]
        ).results
    assert (result.error_code != TOPIC_AUTHORIZATION_FAILED) is is_allowed
    eventually(lambda: f"{'login succeeded' if subject else 'denied'} principal={principal} " in shared.log_text())


@pytest.mark.parametrize("version", ["TLSv1.2", "TLSv1.3"])
@pytest.mark.parametrize(
    ("identity", "listeners"),
    [
        pytest.param(None, ["REQUIRED", "CONTROLLER"], id="none"),
        pytest.param(CA.issue_client("CN=Alice,OU=other"), ["REQUIRED"], id="no mapping rule"),
        pytest.param(CertificateAuthority().issue_client("CN=Alice,OU=users"), None, id="forged issuer"),
        pytest.param(CertificateAuthority("CN=Other").issue_client("CN=Alice,OU=users"), None, id="other issuer"),
        pytest.param(CA.issue_client("CN=Alice,OU=users", not_after=NOW - timedelta(hours=1)), None, id="expired"),
        pytest.param(CA.issue_client("CN=Alice,OU=users", not_before=NOW + timedelta(days=9)), None, id="future"),
    ],
)
def test_bad_certificates_are_rejected_and_audited(
    shared: TlsBroker, identity: Identity | None, listeners: list[str] | None, version: str
) -> None:
    for listener in listeners or shared.ports:
        failures = shared.log_text().count("login failed")
        assert not shared.accepts(identity, listener, version=version)
        eventually(lambda: shared.log_text().count("login failed") == failures + 1)  # noqa: B023
        assert shared.accepts(ALICE, listener, version=version)


def test_a_client_can_negotiate_small_records(shared: TlsBroker) -> None:
    topics = [{"name": f"{number:0200}"} for number in range(200)]
    request = request_frame("metadata", 1, topics=topics)
    command = f"openssl s_client -quiet -maxfraglen 512 -connect {shared.host}:{shared.ports['REQUESTED']}"
    with subprocess.Popen(command.split(), stdin=subprocess.PIPE, stdout=subprocess.PIPE) as client:
        try:
            client.stdin.write(len(request).to_bytes(4) + request)
            client.stdin.flush()
            response = client.stdout.read(int.from_bytes(client.stdout.read(4)))
        finally:
            client.kill()
    assert len(wire.decode_response("metadata", 1, response)[1].topics) == len(topics)


def test_a_client_certificate_cannot_issue_certificates(shared: TlsBroker) -> None:
    mallory = CertificateAuthority()
    mallory.identity = CA.issue_client("CN=Mallory,OU=users")
    assert not shared.accepts(mallory.issue_client("CN=Alice,OU=users"))


def test_a_tls_client_is_disconnected_from_a_plaintext_listener(shared: TlsBroker) -> None:
    with pytest.raises(REJECTED):
        connect_tls(shared.port, CA)


def test_sasl_ssl_needs_a_login_and_only_a_prefixed_setting_asks_for_a_certificate(start) -> None:
    jaas_config = sasl.plain_jaas_config({"carol": "secret"})
    broker = start(
        {
            "listener.security.protocol.map": "PLAINTEXT:PLAINTEXT,REQUIRED:SASL_SSL,REQUESTED:SASL_SSL,"
            "CONTROLLER:SASL_SSL",
            "listener.name.controller.ssl.client.auth": "required",
            "sasl.enabled.mechanisms": "PLAIN",
            **{f"listener.name.{name}.plain.sasl.jaas.config": jaas_config for name in ("required", "requested")},
            "listener.name.controller.plain.sasl.jaas.config": jaas_config,
            "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
            "super.users": "User:carol",
        }
    )
    assert not broker.accepts(None, "CONTROLLER") and broker.accepts(ALICE, "CONTROLLER")
    with broker.connect(CA.issue_client("CN=carol"), "REQUESTED") as client, pytest.raises(REJECTED):
        client.metadata(None)
    with broker.connect(None) as client, pytest.raises(sasl.LoginFailed):
        sasl.login(client, "carol", "wrong")
    value = os.urandom(900_000)
    for identity, listener in [(None, "REQUIRED"), (ALICE, "REQUESTED")]:
        with broker.connect(identity, listener) as client:
            sasl.login(client, "carol", "secret")
            client.create_topic(listener)
            client.append(listener, batches.from_values(value))
            assert value in client.fetch_all(listener)
    assert broker.stop() == 0 and not broker.logged_errors()


def test_stalled_handshakes_block_neither_other_clients_nor_shutdown(start) -> None:
    broker = start({"odradek.authentication.timeout.ms": "3600000"})
    address = (broker.host, broker.ports["REQUIRED"])
    with connections(address, 110) as stalled:
        for client in stalled[:10]:
            client.socket.sendall(PARTIAL_HELLO)
        for _ in range(20):
            socket.create_connection(address).close()
            assert broker.accepts(ALICE)
        assert broker.stop() == 0
    assert "login failed" not in broker.log_text() and not broker.logged_errors()


@pytest.mark.linux
def test_stalled_handshakes_are_closed_and_audited(start) -> None:
    broker = start({"odradek.authentication.timeout.ms": "2000"})
    address = (broker.host, broker.ports["REQUIRED"])

    def count_sockets() -> int:
        with os.scandir(f"/proc/{broker.pid}/fd") as entries:
            return sum(os.readlink(entry.path).startswith("socket:") for entry in entries)

    def connect() -> RawClient:
        client = stack.enter_context(broker.connect())
        client.versions()
        return client

    with ExitStack() as stack:
        established = eventually(connect)  # on a busy machine, a handshake can miss the deadline
        initial_count, initial_failures = eventually(count_sockets), broker.log_text().count("login failed")
        stalled = []
        for data in (b"", PARTIAL_HELLO, established.frame("api_versions", 0)[1]):
            stalled.append(stack.enter_context(RawClient(address)))
            stalled[-1].socket.sendall(data)
        for client in stalled:
            client.expect_close()
        eventually(lambda: count_sockets() <= initial_count)
        assert broker.log_text().count("login failed") == initial_failures + 2, "a silent client is not audited"
        assert established.request("api_versions", 0).error_code == 0
    assert not broker.logged_errors()


def test_a_missing_dynamic_keystore_can_be_ignored_and_deleted(start, tmp_path) -> None:
    broker, key = start({}), "listener.name.required.ssl.keystore.location"
    original, path = broker.served_certificate(), CA.issue_server().write_keystore(tmp_path / "new.pem")
    assert broker.alter(keystore_location=str(path)) == 0
    broker.stop()
    path.unlink()
    with pytest.raises(BrokerStartupError, match=f"odradek.ignore.dynamic.configs={key}"):
        broker.start()
    broker.properties["odradek.ignore.dynamic.configs"] = key
    broker.start()
    assert broker.alter(keystore_location=None) == 0
    del broker.properties["odradek.ignore.dynamic.configs"]
    broker.restart()
    assert broker.served_certificate() == original


def test_dynamic_configs_rotate_the_stores_of_one_listener(start, tmp_path) -> None:
    broker = start({"odradek.ssl.reload.interval.ms": "0"})
    original, second, third = broker.served_certificate(), CA.issue_server(), CA.issue_server()
    path = tmp_path / "new.pem"
    location = str(second.write_keystore(path))
    with broker.connect() as established:
        assert broker.alter(keystore_location=location, validate_only=True) == 0
        assert broker.served_certificate() == original
        assert broker.alter(keystore_location=location) == 0
        assert (broker.served_certificate(), broker.served_certificate("REQUESTED")) == (second.certificate, original)
        third.write_keystore(path)
        assert broker.alter(keystore_location=location) == 0, "the same value reloads the file"
        assert broker.served_certificate() == third.certificate
        assert established.versions()

    bad = tmp_path / "bad.pem"
    for content in (
        "junk",
        second.key_pem() + third.certificate_pem,
        *(
            each.key_pem() + each.certificate_pem
            for each in (CA.issue_server("CN=other"), CA.issue_server(hosts=["a"]))
        ),
    ):
        bad.write_text(content)
        assert broker.alter(keystore_location=str(bad)) == INVALID_REQUEST
    assert broker.alter(truststore_location=str(tmp_path / "missing")) == INVALID_REQUEST
    os.mkfifo(tmp_path / "pipe")
    assert broker.alter(truststore_location=str(tmp_path / "pipe")) == INVALID_REQUEST
    assert broker.alter(client_auth="none") == INVALID_REQUEST
    assert broker.served_certificate() == third.certificate

    new_ca = CertificateAuthority("CN=New")
    (both := tmp_path / "both.pem").write_text(CA.certificate_pem + new_ca.certificate_pem)
    with broker.connect() as established:
        assert broker.alter(truststore_location=str(both)) == 0
        assert established.versions()
        assert broker.alter(truststore_location=str(new_ca.write_certificate(tmp_path / "new-ca.pem"))) == 0
        established.expect_close()
    assert broker.accepts(new_ca.issue_client("CN=Alice,OU=users")) and not broker.accepts(ALICE)
    assert broker.alter(truststore_location=None) == 0
    broker.restart()
    assert broker.served_certificate() == third.certificate
    assert not broker.logged_errors()


def test_changed_files_are_reloaded_unless_they_are_invalid(start, tmp_path) -> None:
    """The keystore is reached through a symbolic link to a directory, as in a Kubernetes secret volume."""

    def publish(name: str, content: str) -> None:
        (tmp_path / name).mkdir()
        (tmp_path / name / "tls.pem").write_text(content)
        (tmp_path / "link").symlink_to(name)
        (tmp_path / "link").replace(tmp_path / "current")

    first, second = CA.issue_server(), CA.issue_server("CN=renamed")
    publish("first", first.key_pem() + first.certificate_pem)
    broker = start(
        {
            "ssl.keystore.location": str(tmp_path / "current" / "tls.pem"),
            "ssl.allow.dn.changes": "true",
            "odradek.ssl.reload.interval.ms": "20",
        }
    )
    publish("broken", first.key_pem() + second.certificate_pem)
    eventually(lambda: len(broker.logged_errors()) == len(broker.ports))
    assert broker.served_certificate() == first.certificate
    publish("second", second.key_pem() + second.certificate_pem)
    eventually(lambda: all(broker.served_certificate(name) == second.certificate for name in broker.ports))
    assert len(broker.logged_errors()) == len(broker.ports)


@pytest.mark.parametrize(
    "setting",
    [
        {"listener.name.controller.ssl.keystore.location": "missing.pem"},
        {"listener.name.requested.ssl.principal.mapping.rules": "RULE:CN=(?!x)(.*)/$1/"},
    ],
)
def test_unusable_settings_stop_startup(start, setting: dict[str, str]) -> None:
    with pytest.raises(BrokerStartupError) as raised:
        start(setting)
    assert "Traceback" not in str(raised.value)
    assert next(iter(setting)).split(".", 3)[3] in str(raised.value).splitlines()[-1]


def test_sasl_ssl_audits_a_stalled_handshake_and_a_stalled_login(start) -> None:
    broker = start(
        {
            "listener.security.protocol.map": "PLAINTEXT:PLAINTEXT,REQUIRED:SSL,REQUESTED:SASL_SSL,CONTROLLER:SSL",
            "sasl.enabled.mechanisms": "SCRAM-SHA-256",
            "odradek.authentication.timeout.ms": "2000",
        }
    )
    with broker.connect(listener="REQUESTED") as silent, RawClient((broker.host, broker.ports["REQUESTED"])) as stalled:
        stalled.socket.sendall(b"\x16")
        stalled.expect_close()
        for mechanism in ("SSL", "none"):
            eventually(lambda line=f'mechanism={mechanism} reason="timed out"': line in broker.log_text())
        silent.expect_close()


def test_only_a_client_with_a_certificate_replaces_a_connection_at_the_limit(tmp_path) -> None:
    broker = TlsBroker(tmp_path, {"listener.name.requested.max.connections": "3"})
    broker.start()
    with ExitStack() as stack:
        stack.callback(broker.close)
        clients = [stack.enter_context(broker.connect(listener="REQUESTED")) for _ in range(3)]
        assert all(client.versions() for client in clients)
        assert not broker.accepts(None, "REQUESTED") and not broker.accepts(ALICE, "REQUESTED")
        assert all(client.versions() for client in clients)
        assert broker.accepts(CA.issue_client("CN=Bob"), "REQUESTED")
    assert broker.logged_errors() == []
