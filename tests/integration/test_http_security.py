"""TLS, logins and ACLs on the HTTP server of a running broker."""

from __future__ import annotations

import hashlib
import json
import socket
import ssl
from collections.abc import Iterator
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from prometheus_client.parser import text_string_to_metric_families

from odradek.broker.security.acl import (
    CLUSTER_DESCRIBE,
    CLUSTER_RESOURCE_NAME,
    GROUP_DESCRIBE,
    TOPIC_DESCRIBE,
    TRANSACTIONAL_ID_DESCRIBE,
    Permission,
)
from odradek.testing.certificates import CertificateAuthority, Identity
from tests.integration.metrics.test_dashboards import NAME
from tests.support.brokers.process import BrokerProcess, is_reference_run
from tests.support.clients.http_client import HttpResult, basic, http_get
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.clients.sasl import plain_jaas_config
from tests.support.faults.tls_records import RecordEncoder
from tests.support.runner.ports import free_port
from tests.support.services import grafana
from tests.support.services.tokens import TokenIssuer

pytestmark = pytest.mark.skipif(is_reference_run(), reason="Apache Kafka has no HTTP server")

AUTHORIZER = "org.apache.kafka.metadata.authorizer.StandardAuthorizer"
PASSWORDS = {"admin": "admin-secret", "ann": "ann-secret", "prometheus": "prometheus-secret"}
ADMIN, ANN, PROMETHEUS = (basic(*credentials) for credentials in PASSWORDS.items())
ISSUER = TokenIssuer()
PAGES = ("/", "/broker", "/status.json", "/topics", "/topics/t", "/groups", "/groups/g", "/live.js", "/metrics")


class HttpsBroker(BrokerProcess):
    """A broker with HTTPS. Tests administer it as the anonymous user of its PLAINTEXT listener."""

    def __init__(self, directory: Path, properties: dict[str, str]) -> None:
        super().__init__(directory)
        self.authority = CertificateAuthority()
        self.keystore = self.authority.issue_server().write_keystore(directory / "server.pem")
        self.properties |= {
            "odradek.http.ssl.enable": "true",
            "listener.name.http.ssl.keystore.type": "PEM",
            "listener.name.http.ssl.keystore.location": str(self.keystore),
            "ssl.truststore.type": "PEM",
            "ssl.truststore.location": str(self.authority.write_certificate(directory / "ca.pem")),
            "connection.failed.authentication.delay.ms": "0",
            **properties,
        }

    def get(self, path: str, authorization: str = "", identity: Identity | None = None) -> HttpResult:
        context = ssl.create_default_context(cadata=self.authority.certificate_pem)
        if identity is not None:
            context.load_cert_chain(identity.write_keystore(self.directory / "client.pem"))
        return http_get(self.http_port, path, authorization, tls=context)

    def get_principal(self, authorization: str = "", identity: Identity | None = None) -> str | int:
        """Return the principal that logs in, or the status code of the failure."""
        result = self.get("/status.json", authorization, identity)
        return json.loads(result.text)["broker"]["principal"] if result.status == 200 else result.status

    def read_metric(self, name: str, **labels: str) -> float:
        families = text_string_to_metric_families(self.get("/metrics", ADMIN).text)
        (value,) = (each.value for family in families for each in family.samples if each[:2] == (name, labels))
        return value


@pytest.fixture(scope="module")
def secured(tmp_path_factory: pytest.TempPathFactory) -> Iterator[HttpsBroker]:
    directory = tmp_path_factory.mktemp("https")
    broker = HttpsBroker(
        directory,
        {
            "authorizer.class.name": AUTHORIZER,
            "super.users": "User:admin;User:ANONYMOUS",
            "sasl.enabled.mechanisms": "PLAIN,SCRAM-SHA-256,OAUTHBEARER",
            "listener.name.sasl_plaintext.plain.sasl.jaas.config": plain_jaas_config(PASSWORDS),
            **ISSUER.publish(directory / "jwks.json"),
            "sasl.oauthbearer.jwks.endpoint.refresh.ms": "200",
            "listener.name.http.ssl.client.auth": "requested",
            "odradek.ssl.reload.interval.ms": "100",
            "ssl.principal.mapping.rules": "RULE:^CN=([a-z]+)$/$1/",
        },
    )
    broker.properties["listeners"] += f",SASL_PLAINTEXT://{broker.host}:{free_port()}"
    broker.start()
    try:
        yield broker
    finally:
        broker.close()
    assert not broker.logged_errors()
    assert not [password for password in PASSWORDS.values() if password in broker.log_text()]


@pytest.fixture
def admin(secured: HttpsBroker) -> Iterator[RawClient]:
    with RawClient((secured.host, secured.port)) as client:
        yield client


def allow(admin: RawClient, user: str, permission: Permission, name: str) -> None:
    acl = {
        **{"resource_type": permission.resource_type, "resource_name": name, "resource_pattern_type": 3},
        **{"principal": f"User:{user}", "host": "127.0.0.1", "operation": permission.operation, "permission_type": 3},
    }
    assert [row.error_code for row in admin.request("create_acls", 3, creations=[acl]).results] == [0]


def test_only_probes_work_without_login_or_tls(secured: HttpsBroker) -> None:
    for path in PAGES:
        result = secured.get(path)
        assert result.status == 401 and (result.challenge or "").startswith("Basic "), path
        assert http_get(secured.http_port, path, ADMIN)[::2] == (403, None), path
    for path, text in (("/healthz", "ok\n"), ("/readyz", "ready\n")):
        assert secured.get(path)[:2] == http_get(secured.http_port, path)[:2] == (200, text)


def test_wrong_password_and_unknown_user_get_the_same_response(secured: HttpsBroker) -> None:
    labels = {"listener": "HTTP", "mechanism": "BASIC", "result": "failure"}
    before = secured.read_metric("odradek_security_logins_total", **labels)
    assert secured.get("/", basic("ann", "admin-secret")) == secured.get("/", basic("eve", "admin-secret"))
    assert secured.read_metric("odradek_security_logins_total", **labels) == before + 2
    assert "login failed user=eve host=127.0.0.1 listener=HTTP mechanism=BASIC" in secured.log_text()
    page = secured.get("/status.json", ADMIN).text
    assert [row["user"] for row in json.loads(page)["security"]["failed_logins"][:2]] == ["eve", "ann"]
    assert "admin-secret" not in page


def test_changed_and_deleted_scram_passwords_stop_working(secured: HttpsBroker, admin: RawClient) -> None:
    user = {"name": "sam", "mechanism": 1}
    for password, expected in (("one", ["User:sam", 401]), ("two", [401, "User:sam"]), (None, [401, 401])):
        salted = hashlib.pbkdf2_hmac("sha256", (password or "").encode(), b"salt", 4096)
        upsertions = [{**user, "iterations": 4096, "salt": b"salt", "salted_password": salted}] if password else []
        admin.request("alter_user_scram_credentials", 0, upsertions=upsertions, deletions=[] if password else [user])
        assert [secured.get_principal(basic("sam", each)) for each in ("one", "two")] == expected


def test_bearer_tokens_are_validated(secured: HttpsBroker) -> None:
    tokens = ISSUER.sign("tom"), ISSUER.sign("tom", exp=1), TokenIssuer().sign("tom")
    assert [secured.get_principal(f"Bearer {token}") for token in tokens] == ["User:tom", 401, 401]
    assert [secured.get_principal(f"Bearer {token}") for token in ("", "é.é.é", "a.b")] == [401, 401, 401]


def test_client_certificates_are_verified_and_mapped(secured: HttpsBroker) -> None:
    assert secured.get_principal(identity=secured.authority.issue_client("CN=cat")) == "User:cat"
    assert secured.get_principal(identity=secured.authority.issue_client("CN=No rule")) == 403
    with pytest.raises(OSError):  # an alert or a reset
        secured.get("/", identity=CertificateAuthority().issue_client("CN=admin"))
    assert secured.read_metric("odradek_security_logins_total", listener="HTTP", mechanism="SSL", result="failure") == 2


def test_stalled_and_malformed_handshakes_do_not_block_probes(secured: HttpsBroker) -> None:
    connections = [socket.create_connection((secured.host, secured.http_port)) for _ in range(90)]
    try:
        for connection, data in zip(connections, [b"", b"\x16\x03\x01", b"\x16" + bytes(100)] * 30, strict=True):
            try:
                connection.sendall(data)
            except ConnectionError:  # the server has already evicted it
                continue
        assert secured.get("/readyz").status == 200
    finally:
        for connection in connections:
            connection.close()


@pytest.mark.parametrize(("count", "is_served"), [(1, True), (100, False)])
def test_a_flood_of_key_updates_closes_the_connection(
    secured: HttpsBroker, tmp_path: Path, count: int, is_served: bool
) -> None:
    context, response = ssl.create_default_context(cadata=secured.authority.certificate_pem), b""
    context.keylog_filename = tmp_path / "keys"
    with (
        socket.create_connection((secured.host, secured.http_port), timeout=30) as raw,
        context.wrap_socket(raw.dup(), server_hostname=secured.host) as connection,
        suppress(ConnectionError, ssl.SSLEOFError),
    ):
        encoder = RecordEncoder(tmp_path / "keys")
        updates = b"".join(encoder.key_update() for _ in range(count))
        raw.sendall(updates + encoder.record(b"GET /healthz HTTP/1.0\r\nPadding: %s\r\n\r\n" % (b"x" * 10_000)))
        response = connection.recv(100)
    assert response.startswith(b"HTTP/1.1 200") == is_served


def test_connection_rate_quota_limits_password_guesses(secured: HttpsBroker, admin: RawClient) -> None:
    host, context = "127.0.0.9", ssl.create_default_context(cadata=secured.authority.certificate_pem)
    entry = {
        "entity": [{"entity_type": "ip", "entity_name": host}],
        "ops": [{"key": "connection_creation_rate", "value": 1.0, "remove": False}],
    }
    assert not admin.request("alter_client_quotas", 1, entries=[entry]).entries[0].error_code

    def is_refused() -> bool:
        for _ in range(15):  # uses up the quota on the Kafka port
            socket.create_connection((secured.host, secured.port), 30, (host, 0)).close()
        with socket.create_connection((secured.host, secured.http_port), 30, (host, 0)) as raw:
            try:
                context.wrap_socket(raw, server_hostname=secured.host).close()
            except (ConnectionError, ssl.SSLEOFError):
                return True
        return False

    eventually(is_refused)
    assert secured.get_principal(ANN) == "User:ann"


def test_pages_follow_acl_changes(secured: HttpsBroker, admin: RawClient) -> None:
    admin.create_topic("orders")
    assert secured.get("/topics/orders", ANN) == secured.get("/topics/missing", ANN)
    assert "orders" not in secured.get("/", ANN).text
    allow(admin, "ann", TOPIC_DESCRIBE, "orders")
    assert secured.get("/topics/orders", ANN).status == 200
    assert "orders" in secured.get("/", ANN).text


def test_metrics_need_describe_on_everything(secured: HttpsBroker, admin: RawClient) -> None:
    for permission in (TOPIC_DESCRIBE, CLUSTER_DESCRIBE, GROUP_DESCRIBE, TRANSACTIONAL_ID_DESCRIBE):
        assert secured.get("/metrics", PROMETHEUS).status == 403
        allow(admin, "prometheus", permission, CLUSTER_RESOURCE_NAME if permission == CLUSTER_DESCRIBE else "*")
    metrics = secured.get("/metrics", PROMETHEUS).text
    exported = {sample.name for family in text_string_to_metric_families(metrics) for sample in family.samples}
    queries = [each.expression for each in grafana.panel_queries() if each.dashboard == "odradek-security"]
    assert exported >= set(NAME.findall(" ".join(queries))) != set()
    assert secured.read_metric("odradek_security_denials_total", operation="DESCRIBE", resource_type="CLUSTER") == 2


def test_certificate_is_rotated_without_restart(secured: HttpsBroker) -> None:
    expiry = datetime.now(UTC).replace(microsecond=0) + timedelta(days=3)
    identity = secured.authority.issue_server(not_after=expiry)
    identity.write_keystore(secured.keystore)
    eventually(lambda: ssl.get_server_certificate((secured.host, secured.http_port)) == identity.certificate_pem)
    name = "odradek_security_certificate_expiry_timestamp_seconds"
    assert secured.read_metric(name, listener="HTTP") == expiry.timestamp()


def test_failed_jwks_refreshes_are_counted(secured: HttpsBroker) -> None:
    name = "odradek_security_jwks_refresh_failures_total"
    assert secured.read_metric(name, listener="SASL_PLAINTEXT") == 0
    (secured.directory / "jwks.json").unlink()
    eventually(lambda: secured.read_metric(name, listener="SASL_PLAINTEXT"))


@pytest.mark.parametrize(
    ("properties", "statuses"),
    [
        ({"ssl.client.auth": "required"}, (200, 200, 200)),
        ({"listener.name.http.ssl.client.auth": "required"}, (403, 200, 403)),
        ({"authorizer.class.name": AUTHORIZER, "odradek.http.metrics.access": "open"}, (403, 403, 200)),
        (
            {
                "listeners": "PLAINTEXT://127.0.0.1:{port},SSL://127.0.0.1:0",
                "ssl.client.auth": "requested",
                "ssl.keystore.type": "PEM",
                "ssl.keystore.location": "server.pem",
            },
            (403, 403, 403),
        ),
    ],
    ids=["only encryption", "required certificate", "authorizer and open metrics", "mutual TLS listener"],
)
def test_what_secures_a_broker(tmp_path: Path, properties: dict[str, str], statuses: tuple[int, int, int]) -> None:
    broker = HttpsBroker(tmp_path, properties)
    broker.properties["listeners"] = broker.properties["listeners"].format(port=broker.port)
    broker.start()
    try:
        with_certificate = broker.get("/", identity=broker.authority.issue_client())
        assert (broker.get("/").status, with_certificate.status, broker.get("/metrics").status) == statuses
        assert broker.get("/readyz").status == 200
    finally:
        broker.close()


def test_probe_names_no_directory_on_a_secured_broker(tmp_path: Path) -> None:
    broker = BrokerProcess(
        tmp_path, {"log.dirs": f"{tmp_path}/data,{tmp_path}/lost", "authorizer.class.name": AUTHORIZER}
    )
    (tmp_path / "lost").write_bytes(b"not mounted")
    broker.start()
    try:
        text = broker.http_get("/healthz")
        assert text.startswith("degraded: ") and "lost" not in text
    finally:
        broker.close()
