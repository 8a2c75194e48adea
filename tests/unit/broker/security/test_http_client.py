"""Redirects and proxies of the HTTP client. The tests of the registry client cover its limits."""

import threading
from collections.abc import Iterator
from dataclasses import replace
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest

from odradek.broker.security.http_client import HttpClient

CLIENT = HttpClient(timeout_s=30, max_response_bytes=100)
REDIRECTS = {"/moved": "/keys", "/loop": "/loop", "/file": "file:///dev/null", "/invalid": "http://["}


class EchoHandler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.send_response_only(302 if self.path in REDIRECTS else 200)
        self.send_header("Location", REDIRECTS.get(self.path, ""))
        self.end_headers()
        self.wfile.write(self.path.encode())


@pytest.fixture
def url(monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    with HTTPServer(("127.0.0.1", 0), EchoHandler) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.005,))
        thread.start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()
        thread.join()


def test_download_follows_only_safe_redirects(url: str) -> None:
    assert CLIENT.download(f"{url}/moved")[:2] == (200, b"/keys")
    assert {CLIENT.download(url + path).status for path in ("/loop", "/file", "/invalid")} == {302}


def test_proxy_is_optional(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("no_proxy", "")
    monkeypatch.setenv("http_proxy", url)
    assert CLIENT.download(f"{url}/keys").body == f"{url}/keys".encode()
    assert replace(CLIENT, uses_proxy=False).download(f"{url}/keys").body == b"/keys"
