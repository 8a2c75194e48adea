"""The commands reach a registry that needs a client certificate and a token, through a list of URLs."""

import json
import ssl
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest

from odradek.broker.tools.cli import schema_options
from odradek.broker.tools.installation.client_files import ClientFiles
from odradek.testing.certificates import CertificateAuthority
from tests.support.clients import cli

KEYSTORE = ("ssl.keystore.type=PEM", "ssl.keystore.location=client.pem")
TRUSTSTORE = ("ssl.truststore.type=PEM", "ssl.truststore.location=ca.pem")


class EchoAuthorization(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        body = json.dumps([self.headers.get("Authorization", "none")]).encode()
        self.wfile.write(b"HTTP/1.0 200 OK\r\nContent-Length: %d\r\n\r\n%s" % (len(body), body))


@pytest.fixture
def url(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    monkeypatch.chdir(tmp_path)
    authority = CertificateAuthority()
    authority.issue_client("CN=ann").write_keystore(Path("client.pem"))
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=authority.write_certificate(Path("ca.pem")))
    context.load_cert_chain(authority.issue_server().write_keystore(Path("server.pem")))
    context.verify_mode = ssl.CERT_REQUIRED
    with HTTPServer(("127.0.0.1", 0), EchoAuthorization) as server:
        server.socket = context.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, args=[0.01]).start()
        yield f"https://127.0.0.1:{server.server_port}"
        server.shutdown()


def list_subjects(urls: str, *settings: str) -> list[str]:
    properties = [f"-Xschema.registry.{setting}" for setting in settings]
    return ["schemas", "--list", f"--schema-registry={urls}", "-Xbearer.auth.token=abc", *properties]


@pytest.mark.parametrize("trust", [TRUSTSTORE, ["ssl.ca.location=ca.pem"]])
def test_first_reachable_url_gets_the_certificate_and_token(url: str, trust: list[str]) -> None:
    assert (
        cli.run(*list_subjects(f"https://127.0.0.1:1,{url},https://127.0.0.1:1", *KEYSTORE, *trust)) == "Bearer abc\n"
    )


@pytest.mark.parametrize("settings", [KEYSTORE, TRUSTSTORE, [*KEYSTORE, *TRUSTSTORE, "ssl.crl.location=crl.pem"]])
def test_missing_or_unknown_tls_setting_fails(url: str, settings: list[str]) -> None:
    assert "registry" in cli.run_expecting_error(*list_subjects(url, *settings))


@pytest.mark.parametrize(("broker", "expected"), [("127.0.0.1:9092", "Basic YTpi\n"), ("other:9092", "none\n")])
def test_only_the_host_of_a_broker_gets_the_kafka_login(url: str, broker: str, expected: str) -> None:
    Path("a.properties").write_text(ClientFiles(user="a", password="b", bootstrap_servers=broker).format_java())
    stores = [f"-Xschema.registry.{setting}" for setting in (*KEYSTORE, *TRUSTSTORE)]
    assert cli.run("schemas", "list", f"--schema-registry={url}", "--command-config=a.properties", *stores) == expected


def test_a_file_from_before_the_registry_was_enabled_selects_the_default_port(
    url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """DAY-09"""
    monkeypatch.setattr(schema_options, "DEFAULT_REGISTRY_PORT", int(url.rpartition(":")[2]))
    files = ClientFiles(user="a", password="b", bootstrap_servers="127.0.0.1:9092", ca_pem=Path("ca.pem").read_text())
    Path("a.properties").write_text(files.format_java() + "\n".join(KEYSTORE))
    assert cli.run("schemas", "list", "--command-config=a.properties") == "Basic YTpi\n"
