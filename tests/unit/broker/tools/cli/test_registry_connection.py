"""The commands reach a registry that needs a client certificate and a token, through a list of URLs."""

import json
import ssl
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest

from odradek.testing.certificates import CertificateAuthority
from tests.support.clients import cli

KEYSTORE = ("ssl.keystore.type=PEM", "ssl.keystore.location=client.pem")
TRUSTSTORE = ("ssl.truststore.type=PEM", "ssl.truststore.location=ca.pem")


class EchoAuthorization(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        body = json.dumps([self.headers["Authorization"]]).encode()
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
