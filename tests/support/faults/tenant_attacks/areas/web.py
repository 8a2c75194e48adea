"""Attacks on the connections, slots and memory of the HTTP port, and on the TLS handshakes of all ports."""

import socket
import ssl
from contextlib import ExitStack, suppress

from odradek.broker.web.application import MAX_CONCURRENT_LOGINS
from odradek.broker.web.console.lazy import MAX_CONCURRENT_PAGES
from odradek.broker.web.health import MAX_CONCURRENT_SCRAPES
from odradek.testing.certificates import CertificateAuthority
from tests.support.brokers.process import BrokerProcess
from tests.support.clients.http_client import basic
from tests.support.faults.tenant_attacks.areas.monitoring import search_records
from tests.support.faults.tenant_attacks.deployment import PASSWORD, REQUEST_MEMORY, Tenant, create_tls_context
from tests.support.faults.tenant_attacks.registry import Area, is_served
from tests.support.runner.ports import free_port

BODY_BYTES = 1_000_000


def enable_tls(node: BrokerProcess) -> None:
    node.directory.mkdir(parents=True, exist_ok=True)
    keystore = CertificateAuthority().issue_server().write_keystore(node.directory / "http.pem")
    node.properties |= {
        "listeners": f"PLAINTEXT://{node.bootstrap},SSL://{node.host}:{free_port()}",
        "listener.security.protocol.map": "PLAINTEXT:SASL_PLAINTEXT,SSL:SSL",
        "odradek.authentication.timeout.ms": "120000",
        "odradek.http.ssl.enable": "true",
        "ssl.keystore.type": "PEM",
        "ssl.keystore.location": str(keystore),
    }


AREA = Area(
    {"connection.failed.authentication.delay.ms": 500, REQUEST_MEMORY: 64_000_000},
    configure=enable_tls,
)


def build_head(attacker: Tenant, line: str, body_bytes: int = 0) -> bytes:
    return (
        f"{line} HTTP/1.0\r\nAuthorization: {basic(attacker.user or 'unknown', PASSWORD)}\r\n"
        f"Sec-Fetch-Site: same-origin\r\nContent-Length: {body_bytes}\r\n\r\n"
    ).encode()


def build_client_hello() -> bytes:
    hello = ssl.MemoryBIO()
    with suppress(ssl.SSLWantReadError):
        create_tls_context().wrap_bio(ssl.MemoryBIO(), hello).do_handshake()
    return hello.read()


def send_bursts(attacker: Tenant, data: bytes, count: int, *, uses_tls: bool = True) -> None:
    """Repeatedly open connections, send the data on all of them, and wait until each is answered or closed."""
    context = create_tls_context()

    def send() -> None:
        with ExitStack() as stack:
            sockets: list[socket.socket] = []
            for _ in range(count):
                sock = attacker.open_socket(attacker.deployment.leader.http_port)
                sockets.append(stack.enter_context(context.wrap_socket(sock) if uses_tls else sock))
            for step in (lambda sock: sock.sendall(data), lambda sock: sock.recv(1)):
                for sock in sockets:
                    with suppress(OSError):
                        step(sock)

    attacker.repeat(send)


@AREA.attack("http.connections", is_stranger=True)
def leave_connections_idle(attacker: Tenant, maximum: int) -> None:
    send_bursts(attacker, b"GET /", 2 * maximum, uses_tls=False)


@AREA.attack(50, is_served, is_stranger=True)
def abandon_handshakes(attacker: Tenant, maximum: int) -> None:
    send_bursts(attacker, build_client_hello(), maximum, uses_tls=False)


@AREA.attack(MAX_CONCURRENT_LOGINS, is_served, is_stranger=True)
def guess_passwords(attacker: Tenant, maximum: int) -> None:
    send_bursts(attacker, build_head(attacker, "GET /"), maximum + 5)


@AREA.attack(REQUEST_MEMORY)
def send_partial_forms(attacker: Tenant, maximum: int) -> None:
    request = build_head(attacker, "POST /new-topic", BODY_BYTES) + bytes(BODY_BYTES // 100)
    send_bursts(attacker, request, maximum // 8 // BODY_BYTES + 2)


@AREA.attack(MAX_CONCURRENT_SCRAPES, is_served, is_stranger=True)
def scrape(attacker: Tenant, maximum: int) -> None:
    def send() -> None:
        assert attacker.http("/metrics", headers={"Accept-Encoding": "gzip"}).status in (200, 429)

    attacker.repeat(send, 3 * maximum)


@AREA.attack(MAX_CONCURRENT_PAGES, is_served)
def request_pages(attacker: Tenant, maximum: int) -> None:
    search_records(attacker, maximum)  # a search keeps its slot while it waits for other searches


@AREA.attack("tls.handshakes", is_stranger=True)
def leave_handshakes_unfinished(attacker: Tenant, maximum: int) -> None:
    port, hello = int(attacker.deployment.leader.properties["listeners"].rpartition(":")[2]), build_client_hello()
    for _ in range(maximum + 1):
        sock = attacker.open_socket(port)
        sock.sendall(hello)
        sock.recv(1)
