"""The command-line tools on a broker with TLS, SASL and ACLs."""

from __future__ import annotations

import io
import json
import re
import threading
from base64 import b64encode
from collections.abc import Callable, Iterator, Mapping
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest
from cryptography.hazmat.primitives.serialization import BestAvailableEncryption, pkcs12

from odradek.broker.client.client import RetryBackoff
from odradek.broker.security.jaas import PLAIN_LOGIN_MODULE
from odradek.broker.tools.cli.commands import HELP_SECTIONS
from odradek.testing.certificates import CertificateAuthority
from tests.support.brokers.secure_broker import (
    MUTUAL_TLS,
    PASSWORD_MECHANISMS,
    SASL_MECHANISMS,
    SPECIAL_USERS,
    SecureBroker,
)
from tests.support.clients import cli
from tests.support.clients.tool_host import CommandResult

[CLIENT_COMMANDS] = [
    [row.name for row in rows if row.name not in ("schemas", "status")]
    for title, rows in HELP_SECTIONS
    if title.startswith("Client")
]
"""The commands that use only the Kafka protocol."""
DENIED = "no permission|authorization failed|not authorized"
# Arguments, part of the output for a super user, and a pattern of the error for a user without ACLs.
# An error of None means that the command needs no permission.
USES: dict[str, list[tuple[str, str, str | None]]] = {
    "topics": [
        ("--create --topic {topic}-2", "Created", DENIED),
        ("--describe --topic {topic}", "Leader", "not exist"),
    ],
    "configs": [
        ("--alter --topic {topic} --add-config retention.ms=-1", "Completed", DENIED),
        ("--describe --user alice", "SCRAM-SHA-512", DENIED),
    ],
    "acls": [
        ("--add --allow-principal User:x --topic {topic}", "Adding", DENIED),
        ("--remove --force --topic {topic}", "", DENIED),
        ("--list", "", DENIED),
    ],
    "users": [("list", "alice", DENIED)],
    "groups": [("--reset-offsets --group {topic} --topic {topic} --to-earliest --execute", "{topic}", DENIED)],
    "share-groups": [
        ("--reset-offsets --group {topic} --topic {topic} --to-earliest --execute", "{topic}", DENIED),
        ("--describe --group {topic}", "START-OFFSET", DENIED),
    ],
    "streams-groups": [("--list --state", "STATE", None)],
    "produce": [("--topic {topic}", "", DENIED)],
    "consume": [
        ("--topic {topic} --from-beginning --max-messages 1", "hello", DENIED),
        ("--topic {topic} --from-beginning --max-messages 1 --group {topic}", "hello", DENIED),
        ("--topic {topic} --partition 0 --offset 0 --max-messages 1", "hello", DENIED),
        ("--topic {topic} --partition 0 --offset earliest --max-messages 1", "hello", DENIED),
    ],
    "mirrors": [("--list --json", "[]", DENIED)],
    "get-offsets": [("--topic {topic}", "{topic}:0:1", "could not match")],
    "delete-records": [("--offset-json-file {plan}", "low_watermark: 1", DENIED)],
    "reassign-partitions": [("--list", "No partition reassignments", DENIED)],
    "log-dirs": [("--describe", "{topic}-0", DENIED)],
    "api-versions": [("", "SaslHandshake", None)],
    "features": [("describe", "metadata.version", None), ("upgrade --feature group.version=1", "upgraded", DENIED)],
    "metadata-quorum": [("describe --status", "LeaderId", DENIED)],
    "cluster": [("cluster-id", "Cluster ID", None)],
}
Runner = Callable[..., CommandResult]


@pytest.fixture
def run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Runner:
    """Return a function that runs a command with one line of input, and fails the test if the command retries."""

    def run(*arguments: str, may_retry: bool = False) -> CommandResult:
        (tmp_path / "input").write_text("hello\n")
        with monkeypatch.context() as patch, (tmp_path / "input").open() as stdin:
            patch.setattr("sys.stdin", stdin)
            if not may_retry:
                patch.setattr(RetryBackoff, "sleep", lambda _: pytest.fail("the command retried"))
            return cli.run_unchecked(*arguments)

    return run


def error_line(result: CommandResult) -> str:
    """Return the only error of a failed command, in lower case."""
    lines = [line for line in result.err.splitlines() if not line.startswith("Processed a total")]
    assert result.code == 1 and len(lines) == 1 and lines[0].startswith("odradek: "), result
    assert "-secret" not in result.text
    return lines[0].lower()


@pytest.mark.parametrize("name", CLIENT_COMMANDS)
def test_every_client_command(name: str, secure_broker: SecureBroker, run: Runner, unique: str, tmp_path: Path):
    admin = secure_broker.login("SCRAM-SHA-512", "admin").cli_options()
    nobody = secure_broker.login("SCRAM-SHA-512", "nobody").cli_options()
    impostor = secure_broker.login("SCRAM-SHA-512", "admin", is_valid=False).cli_options()
    without_sasl = ("--bootstrap-server", secure_broker.address("SASL_PLAINTEXT"))
    without_tls = ("--bootstrap-server", secure_broker.address("SASL_SSL"))
    assert run("produce", "--topic", unique, *admin, may_retry=True).code == 0
    plan = tmp_path / "plan.json"
    plan.write_text(json.dumps({"version": 1, "partitions": [{"topic": unique, "partition": 0, "offset": 1}]}))
    for template, output, denial in USES[name]:
        command = (name, *template.format(topic=unique, plan=plan).split())
        assert "login to" in error_line(run(*command, *impostor))
        assert "may require tls" in error_line(run(*command, *without_tls))
        assert "may require sasl" in error_line(run(*command, *without_sasl))
        allowed = run(*command, *admin, may_retry=True)
        assert allowed.code == 0 and output.format(topic=unique) in allowed.out, allowed
        denied = run(*command, *nobody)
        if denial is None:
            assert denied.code == 0, denied
        else:
            assert denied.code == 1 and len(re.findall(denial, denied.text.lower())) == 1, denied


@pytest.mark.parametrize("command", ["produce", "consume --from-beginning"])
def test_describe_permission_is_not_enough(command: str, secure_broker: SecureBroker, run: Runner, unique: str):
    secure_broker.run_as_admin("topics", "--create", "--topic", unique)
    secure_broker.run_as_admin(
        "acls", "--add", "--allow-principal=User:alice", "--operation=Describe", "--topic", unique
    )
    alice = secure_broker.login("PLAIN", "alice").cli_options({"enable.idempotence": "false"})
    assert re.search(DENIED, error_line(run(*command.split(), "--topic", unique, *alice)))


@pytest.mark.parametrize("mechanism", [*SASL_MECHANISMS, MUTUAL_TLS])
def test_every_mechanism(mechanism: str, secure_broker: SecureBroker, run: Runner):
    assert run("acls", "--list", *secure_broker.login(mechanism, "admin").cli_options()).code == 0
    error = error_line(run("acls", "--list", *secure_broker.login(mechanism, "admin", is_valid=False).cli_options()))
    assert ("tls handshake" if mechanism == MUTUAL_TLS else "login to") in error or "ssl.keystore" in error


@pytest.mark.parametrize("mechanism", PASSWORD_MECHANISMS)
def test_special_characters_in_credentials(mechanism: str, secure_broker: SecureBroker):
    for user in SPECIAL_USERS:
        cli.run("cluster", "cluster-id", *secure_broker.login(mechanism, user).cli_options())


def test_empty_scram_password_is_rejected(secure_broker: SecureBroker, run: Runner, unique: str):
    admin = secure_broker.login("PLAIN", "admin").cli_options()
    result = run("configs", "--alter", "--user", unique, "--add-config", "SCRAM-SHA-512=[password=]", *admin)
    assert "password must not be empty" in error_line(result)


def test_pkcs12_stores(secure_broker: SecureBroker, tmp_path: Path):
    admin, store = secure_broker.authority.issue_client("CN=admin"), tmp_path / "store.p12"
    encryption = BestAvailableEncryption(b"store-secret")
    store.write_bytes(pkcs12.serialize_key_and_certificates(b"a", admin.key, admin.certificate, None, encryption))
    keystore = {"ssl.keystore.type": "PKCS12", "ssl.keystore.location": str(store)}
    options = secure_broker.login(MUTUAL_TLS, "nobody").cli_options(
        {**keystore, "ssl.keystore.password": "store-secret"}
    )
    cli.run("acls", "--list", *options)


def test_host_name_is_verified_by_default(secure_broker: SecureBroker, run: Runner):
    login = secure_broker.login("PLAIN", "admin")
    login = login._replace(bootstrap=login.bootstrap.replace("127.0.0.1", "localhost"))
    assert "hostname mismatch" in error_line(run("topics", "--list", *login.cli_options()))
    assert run("topics", "--list", *login.cli_options({"ssl.endpoint.identification.algorithm": ""})).code == 0


@pytest.mark.parametrize("algorithm", ["https", ""])
def test_untrusted_broker_is_rejected(algorithm: str, secure_broker: SecureBroker, run: Runner, tmp_path: Path):
    login = secure_broker.login("PLAIN", "admin")
    login = login._replace(ca_file=CertificateAuthority("CN=other").write_certificate(tmp_path / "ca.pem"))
    options = login.cli_options({"ssl.endpoint.identification.algorithm": algorithm})
    line = error_line(run("topics", "--list", *options))
    assert "cannot verify the certificate" in line and "check ssl.truststore.location" in line


@pytest.mark.parametrize(
    ("listener", "overrides", "expected"),
    [
        ("PLAINTEXT", {}, "may be plaintext"),
        ("PLAINTEXT", {"security.protocol": "SASL_PLAINTEXT"}, "not a sasl listener"),
        ("SASL_SSL", {"security.protocol": "SSL"}, "may require sasl"),
        ("SSL", {"security.protocol": "SSL"}, "certificate"),
        ("SSL", {"security.protocol": "SSL", "ssl.enabled.protocols": "TLSv1.2"}, "require a client certificate"),
        ("SASL_SSL", {"ssl.truststore.type": "JKS"}, "set ssl.truststore.type=pem"),
        ("SASL_PLAINTEXT", {"security.protocol": "SASL_PLAINTEXT", "sasl.mechanism": "SCRAM-SHA-256"}, "ms: plain"),
        ("SASL_SSL", {"security.protocol": "TLS"}, "invalid security.protocol"),
        ("SASL_SSL", {"sasl.mechanism": "GSSAPI"}, "not supported"),
        ("SASL_SSL", {"sasl.login.callback.handler.class": "com.example.Handler"}, "not supported"),
        ("SASL_SSL", {"ssl.engine.factory.class": "com.example.Factory"}, "not supported"),
        ("SASL_SSL", {"ssl.truststore.location": "/nowhere"}, "/nowhere"),
        ("SASL_SSL", {"sasl.jaas.config": ""}, "needs sasl.jaas.config"),
        ("SASL_SSL", {"sasl.jaas.config": 'x required password="a-secret'}, "invalid sasl.jaas.config"),
        ("SASL_SSL", {"sasl.jaas.config": 'x required username=admin password="admin-secret";'}, "plainloginmodule"),
        ("SASL_SSL", {"sasl.jaas.config": f"{PLAIN_LOGIN_MODULE} required username=a;"}, "password"),
        ("SASL_SSL", {"sasl.jaas.config": f"{PLAIN_LOGIN_MODULE} required tokenauth=true;"}, "not supported"),
    ],
)
def test_wrong_settings_fail_immediately(
    listener: str, overrides: Mapping[str, str], expected: str, secure_broker: SecureBroker, run: Runner
):
    options = secure_broker.login("PLAIN", "admin", listener=listener).cli_options(overrides)
    assert expected in error_line(run("topics", "--list", *options))


@pytest.fixture
def token_endpoint(secure_broker: SecureBroker) -> Iterator[str]:
    """The URL of an OAuth server that issues admin's token to the client "app". /moved redirects to it."""

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            form = self.rfile.read(int(self.headers.get("Content-Length", 0)))
            is_known = self.headers["Authorization"] == f"Basic {b64encode(b'app:app-secret').decode()}"
            is_valid = is_known and form == b"grant_type=client_credentials&scope=kafka"
            self.send_response(302 if self.path == "/moved" else 200 if is_valid else 401)
            self.send_header("Location", "/token")
            self.end_headers()
            if is_valid and self.path == "/token":
                token = secure_broker.login("OAUTHBEARER", "admin").secret
                self.wfile.write(json.dumps({"access_token": token}).encode())

        def log_message(self, *_: object) -> None:
            pass

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()
        thread.join()


def test_oauth_client_credentials(secure_broker: SecureBroker, token_endpoint: str, run: Runner):
    def list_acls(path: str, secret: str) -> CommandResult:
        overrides = {
            "sasl.oauthbearer.token.endpoint.url": token_endpoint + path,
            "sasl.oauthbearer.client.credentials.client.id": "app",
            "sasl.oauthbearer.client.credentials.client.secret": secret,
            "sasl.oauthbearer.scope": "kafka",
        }
        return run("acls", "--list", *secure_broker.login("OAUTHBEARER", "nobody").cli_options(overrides))

    assert list_acls("/token", "app-secret").code == 0
    assert "status 401" in error_line(list_acls("/token", "wrong-secret"))
    assert "status 302" in error_line(list_acls("/moved", "app-secret"))
    assert "no access_token" in error_line(list_acls("/empty", "app-secret"))


def test_consume_outlives_its_sasl_session(secure_broker: SecureBroker, run: Runner, unique: str):
    options = secure_broker.login("SCRAM-SHA-256", "admin", listener="REAUTH").cli_options()
    successes = secure_broker.count_events("reauthentications", "success")
    assert run("consume", "--topic", unique, "--timeout-ms", "3000", *options, may_retry=True).code == 0
    assert secure_broker.count_events("reauthentications", "success") > successes


def test_acl_removal_needs_confirmation(secure_broker: SecureBroker, unique: str, monkeypatch: pytest.MonkeyPatch):
    def acls(*arguments: str, stdin: str = "") -> CommandResult:
        monkeypatch.setattr("sys.stdin", io.StringIO(stdin))
        options = secure_broker.login("PLAIN", "admin").cli_options()
        return cli.run_unchecked("acls", *arguments, "--group", unique, "--json", *options)

    acl = {
        **{"resourceType": "GROUP", "name": unique, "patternType": "LITERAL"},
        **{"principal": "User:x", "host": "*", "operation": "ALL", "permissionType": "DENY"},
    }
    assert json.loads(acls("--add", "--deny-principal", "User:x").out) == {"added": [acl]}
    assert acls("--remove").code == 1
    assert json.loads(acls("--remove", stdin="n\n").out) == {"removed": []}
    assert json.loads(acls("--list").out) == {"acls": [acl]}
    assert json.loads(acls("--remove", stdin="y\n").out) == {"removed": [acl]}
    assert json.loads(acls("--list").out) == {"acls": []}
