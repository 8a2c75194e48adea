"""Sends generated and mutated requests for every HTTP route to a secured broker, with and without a login."""

import contextlib
import json
import re
import shutil
import socket
import ssl
import struct
from collections import Counter
from html import unescape
from pathlib import Path
from random import Random
from typing import Any
from urllib.parse import parse_qsl, quote, urlencode
from urllib.request import Request, urlopen

from tqdm import tqdm

from odradek.broker.schemas.formats.framing import add_header
from odradek.broker.security.acl import TOPIC_WRITE, AclOperation
from odradek.broker.web.console import FormPath
from odradek.broker.web.console.records.query import RecordQuery
from odradek.broker.web.registry.api import ROUTES as REGISTRY_ROUTES
from odradek.protocol.stored.schema_registry import compute_guid
from odradek.testing.certificates import CertificateAuthority
from tests.fuzz.generator import mutate
from tests.fuzz.live import HANG_TIMEOUT_S
from tests.support.brokers.process import BrokerProcess
from tests.support.clients.http_client import HTTP_ROUTES, basic
from tests.support.clients.offsets import commit
from tests.support.clients.raw_client import eventually
from tests.support.clients.sasl import plain_jaas_config
from tests.support.clients.tls import store_properties
from tests.support.faults.tenant_attacks.deployment import create_tls_context, get_registry_port
from tests.support.formats import batches
from tests.support.runner.ports import free_port
from tests.support.services.tokens import TokenIssuer

NAME = "fuzzed"
"""Of the topic, the group, the subject and a SCRAM user."""
_MARKUP = "<fuzz>"
_VALUES = (
    *("", "0", "1", "-1", "2", str(2**31), str(2**63 - 1), str(2**63), str(-(2**63) - 1), "9" * 400, "9" * 5000),
    *("²", "٣", "1e999", "nan", "1,0", "0:0", "0.0", " ", "\0", "\n", "\udcff", "%", "..", "a=b", "a: b", "\\xff"),
    *("0001-01-01T00:00+23:59", "9999-12-31 23:59:59-23:59", "2025-01-01", f"\"'>{_MARKUP}", "é" * 20_000),
)
_HEADERS = {
    "Accept": ("application/json", "application/openmetrics-text; version=", "text/plain; version=1.0.0; escaping="),
    "Accept-Encoding": ("gzip", "gzip;q="),
    "Connection": ("keep-alive", "upgrade"),
    "Content-Length": ("", "1, "),
    "Content-Type": ("multipart/form-data; boundary=",),
    "Expect": ("100-continue",),
    "Host": ("", "localhost:", "[", "[::1]:"),
    "Origin": ("", "https://", "https://["),
    "Sec-Fetch-Site": ("cross-site",),
    "Transfer-Encoding": ("chunked", "gzip"),
    "X-Forwarded-Host": ("",),
}
_JSON_VALUES = (*_VALUES, None, True, 0, -1, 2**31, 10**400, 0.5, [], [None], {}, {"a": []})
_REGISTRY_SEGMENTS = {
    "{subject}": (NAME, f"{NAME}-key"),
    "{version}": ("1", "2", "latest"),
    "{id}": ("1", "2"),
    "{guid}": (compute_guid({"schema": '"int"'}),),
}
_REGISTRY_FLAGS = ("deleted", "deletedOnly", "latestOnly", "permanent", "normalize", "verbose", "force", "fetchMaxId")
_REGISTRY_PARAMETERS = {"format": "serialized", "offset": "1", "limit": "1", "subject": NAME, "subjectPrefix": "f"}
_SCHEMAS = (("AVRO", '"int"'), ("AVRO", '"long"'), ("JSON", "{}"), ("PROTOBUF", 'syntax = "proto3"; message M {}'))
_RARE_FIELDS = AclOperation.__members__.keys() - {"ALL"}
"""Each of these operations is invalid for most resource types."""
_PROBE_BODIES = (b"", b"ok\n", b"ready\n")


def run(directory: Path, request_count: int, seed: int) -> Counter[str]:
    """Fuzz a new broker and count the outcomes. After a failure, `directory` holds its files."""
    shutil.rmtree(directory, ignore_errors=True)
    with contextlib.closing(BrokerProcess(directory)) as broker:
        _start(broker)
        sender = _Sender(broker, Random(seed))
        try:
            outcomes = Counter(
                sender.send_next() for _ in tqdm(range(request_count), "http", disable=None, leave=False)
            )
            eventually(lambda: sender.read_usage() == {b"connections": b"1"}, what="no leaked connection")
            assert not broker.stop(), broker.log_tail()
            assert not broker.logged_errors(), "\n".join(line[:300] for line in broker.logged_errors()[:20])
        except Exception as error:
            error.add_note(f"See {directory}. Repeat with --targets http --seed {seed} --http-requests {request_count}")
            raise
    return outcomes


def _start(broker: BrokerProcess) -> None:
    registry_url = broker.enable_schema_registry().replace("http:", "https:")
    broker.directory.mkdir(parents=True, exist_ok=True)
    broker.properties |= store_properties(broker.directory, CertificateAuthority())
    broker.properties["odradek.http.ssl.enable"] = "true"
    broker.properties["listeners"] += f",SASL_PLAINTEXT://{broker.host}:{free_port()}"
    broker.properties |= {
        "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
        "super.users": "User:admin;User:ANONYMOUS",
        "sasl.enabled.mechanisms": "PLAIN,OAUTHBEARER",
        "listener.name.sasl_plaintext.plain.sasl.jaas.config": plain_jaas_config({"admin": "secret", "ann": "secret"}),
        **TokenIssuer().publish(broker.directory / "jwks.json"),
        "connection.failed.authentication.delay.ms": "0",
        "offsets.topic.num.partitions": "1",
    }
    broker.start()
    for schema in ({"type": "string"}, {"type": "string", "title": _MARKUP}):
        registration = Request(
            f"{registry_url}/subjects/{NAME}-value/versions",
            json.dumps({"schemaType": "JSON", "schema": json.dumps(schema)}).encode(),
            {"Authorization": basic("admin", "secret"), "Content-Type": "application/json"},
        )
        urlopen(registration, timeout=HANG_TIMEOUT_S, context=create_tls_context()).close()
    with broker.connect() as client:
        client.create_topic(NAME, 2)
        encoded = [add_header(1, json.dumps(value).encode()) for value in (_MARKUP, [_MARKUP])]
        client.append(NAME, batches.from_values("value", _MARKUP, *encoded))
        commit(client, NAME, NAME, 0)


class _Sender:
    """Sends one request at a time. It learns the parameters of each route from the links and forms in its pages."""

    def __init__(self, broker: BrokerProcess, rng: Random) -> None:
        self._address = (broker.host, broker.http_port)
        self._registry_address = (broker.host, get_registry_port(broker))
        self._broker = broker
        self._rng = rng
        self._tls = create_tls_context()
        self._routes = [*HTTP_ROUTES, *(route for route in HTTP_ROUTES if "*" in route)]
        self._fields: dict[str, dict[str, list[str]]] = {route: {} for route in HTTP_ROUTES}
        self._fields["/topics/*/records"] = {name: [""] for name in (*RecordQuery._fields, "cursor")}
        self._fields["/topics/*/record"] = {"partition": ["0"], "offset": ["0", "1", "2", "3"]}
        self._fields["/schema"] = {name: ["", "1", "2"] for name in ("id", "version", "compare")}
        self._fields["/schema"]["subject"] = [f"{NAME}-value"]
        self._fields[FormPath.NEW_ACL] = {"principal": [f"User:{NAME}"], "resource_name": [NAME]}
        for route in (FormPath.NEW_USER, FormPath.USER, FormPath.DELETE_USER):
            self._fields[route] = {name: [NAME] for name in ("name", "password", "repeated_password")}
        self._wrong_logins = ("", basic("admin", "wrong"), "Basic ", f"Bearer {TokenIssuer().sign('admin')}")

    def read_usage(self) -> dict[bytes, bytes]:
        """Return the usage of the HTTP and schema limits that are in use."""
        metrics = self._exchange(f"GET /metrics HTTP/1.0\r\nAuthorization: {basic('admin', 'secret')}\r\n\r\n".encode())
        return dict(re.findall(rb'\nodradek_limit_used{limit="(?:http\.|(?=schema\.))(.*)"} (-?[1-9]\d*)', metrics))

    def send_next(self) -> str:
        """Send a request and return its outcome."""
        rng = self._rng
        route, user = rng.choice(self._routes), rng.choices(["admin", "ann", None], [6, 1, 3])[0]
        authorization = basic(user, "secret") if user else rng.choice(self._wrong_logins)
        is_registry = rng.random() < 0.25
        request = (
            self._build_registry_request(authorization) if is_registry else self._build_request(route, authorization)
        )
        while rng.random() < (0.1 if user else 0.5):
            request = mutate(rng, request) if rng.random() < 0.9 else request[: rng.randrange(len(request) + 1)]
        uses_tls = rng.random() < 0.9
        if not uses_tls and rng.random() < 0.3:
            request = mutate(rng, b"\x16\x03\x01\x00\x20\x01\x00\x00\x1c") + request  # resembles a ClientHello
        response = self._exchange(request, uses_tls=uses_tls, is_reset=rng.random() < 0.05, is_registry=is_registry)
        head, _, body = response.removeprefix(b"HTTP/1.1 100 (Continue)\r\n\r\n").partition(b"\r\n\r\n")
        if not head.startswith(b"HTTP/1.1 "):
            return "disconnected"
        status = int(head[9:12])  # the log has the cause of a status 500
        if not (user and uses_tls):
            assert status >= 400 or (status == 200 and body in _PROBE_BODIES), f"needs no login: {request!r:.2000}"
        if b"text/html" in head:
            assert _MARKUP.encode() not in body, f"markup is not escaped: {request!r:.2000}"
            if status == 200:
                self._learn(self._fields[route], body.decode())
                if digests := re.findall(r"digest=(\w+)", body.decode()):
                    self._fields[FormPath.DELETE_ACL]["digest"] = digests
        if route == FormPath.DELETE_GROUP and status == 303:  # the other routes need the group
            with self._broker.connect() as client:
                commit(client, NAME, NAME, 0)
        return f"{status // 100}xx"

    def _build_request(self, route: str, authorization: str) -> bytes:
        rng = self._rng
        method = "POST" if route in list(FormPath) and rng.random() < 0.5 else "GET"
        if rng.random() < 0.1:
            method = rng.choice(["HEAD", "POST", "PUT", "OPTIONS", "CONNECT", "get"])
        target = route.replace(
            "*", NAME if rng.random() < 0.9 else quote(rng.choice(_VALUES), errors="surrogateescape")
        )
        rate = rng.choice([0, 0.15, 0.5])
        fields = {
            name: rng.choice(_VALUES if rng.random() < rate else values)
            for name, values in self._fields[route].items()
            if rng.random() < (0.03 if name in _RARE_FIELDS else 0.85)
        }
        body = urlencode(fields, errors="surrogateescape")
        if method != "POST":
            target, body = f"{target}?{body}", ""
        headers = {
            "Host": "localhost",
            "Accept": "text/html",
            "Authorization": authorization,
            "Origin": "https://localhost",
            "Content-Type": "application/x-www-form-urlencoded",
        }
        return self._encode(method, target, headers, body)

    def _build_registry_request(self, authorization: str) -> bytes:
        rng = self._rng
        # Most routes need a registered schema.
        [route] = rng.choices(REGISTRY_ROUTES, [8 if each.permission == TOPIC_WRITE else 1 for each in REGISTRY_ROUTES])
        rate = rng.choice([0, 0.1, 0.3])

        def choose(*valid: object, invalid: tuple = _JSON_VALUES) -> Any:
            return rng.choice(invalid if rng.random() < rate else valid)

        segments = [
            choose(*_REGISTRY_SEGMENTS[each], invalid=_VALUES) if "{" in each else each for each in route.segments
        ]
        parameters = _REGISTRY_PARAMETERS | dict.fromkeys(_REGISTRY_FLAGS, "true")
        query = {name: choose(value) for name, value in parameters.items() if rng.random() < 0.3}
        path = quote("/".join(segments), errors="surrogateescape")
        schema_type, text = rng.choice(_SCHEMAS)
        reference = {"name": choose("a.proto"), "subject": choose(NAME), "version": choose(1, -1)}
        members = {
            "config": {"compatibility": choose("NONE", "FULL_TRANSITIVE"), "normalize": choose(True, False)},
            "mode": {"mode": choose("READWRITE", "READWRITE", "READONLY", "IMPORT")},
        }.get(segments[0]) or {
            "schemaType": choose(schema_type),
            "schema": choose(text),
            "metadata": choose(None, None, {"properties": choose({"a": choose("b")}), "tags": {"a": choose(["b"])}}),
            "references": choose([], [], [reference]),
            **{name: choose(None, None, None, 2) for name in ("id", "version")},
        }
        return self._encode(
            route.method,
            f"/{path}?{urlencode(query, errors='surrogateescape')}",
            {"Host": "localhost", "Authorization": authorization, "Content-Type": "application/json"},
            json.dumps(choose(members)) if route.method in ("POST", "PUT") else "",
        )

    def _encode(self, method: str, target: str, headers: dict[str, str], body: str) -> bytes:
        rng = self._rng
        if body and rng.random() < 0.2:
            headers["Transfer-Encoding"], body = "chunked", f"{len(body):x}\r\n{body}\r\n0\r\n\r\n"
        else:
            headers["Content-Length"] = str(len(body))
        while rng.random() < 0.3:
            name = rng.choice(list(_HEADERS))
            headers[name] = rng.choice(_HEADERS[name]) + rng.choice(["", rng.choice(_VALUES)])
        lines = [f"{method} {target} HTTP/1.{rng.choice('01')}", *(f"{name}: {text}" for name, text in headers.items())]
        return "\r\n".join([*lines, "", body]).encode(errors="surrogateescape")

    @staticmethod
    def _learn(fields: dict[str, list[str]], page: str) -> None:
        pairs = [pair for query in re.findall(r'="\?([^"#]*)', page) for pair in parse_qsl(unescape(query))]
        name = ""
        for tag in re.findall(r"<(?:input|select|option|textarea|button)\b[^>]*", page):
            attributes = dict(re.findall(r'(\w+)="([^"]*)"', tag))
            name = attributes.get("name", name if tag.startswith("<option") else "")
            pairs.append((name, unescape(attributes.get("value", ""))))
        for name, value in pairs:
            if name and value not in fields.setdefault(name, []) and not (fields[name] and value in _VALUES):
                fields[name].append(value)

    def _exchange(
        self, request: bytes, *, uses_tls: bool = True, is_reset: bool = False, is_registry: bool = False
    ) -> bytes:
        response = b""
        with (
            socket.create_connection(self._registry_address if is_registry else self._address, HANG_TIMEOUT_S) as raw,
            self._tls.wrap_socket(raw) if uses_tls else raw as sock,
            contextlib.suppress(ConnectionError, ssl.SSLError),
        ):
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            sock.sendall(request)
            if is_reset:
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
                return b""
            with contextlib.suppress(OSError):  # the broker does not wait for the rest of a truncated request
                socket.socket.shutdown(sock, socket.SHUT_WR)
            while data := sock.recv(1 << 16):
                response += data
        return response
