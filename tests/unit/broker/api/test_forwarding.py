"""Envelope: who may act as another principal, and with which APIs."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any, cast

import pytest

from odradek.broker.api import forwarding
from odradek.broker.api.forwarding import RequestForwarder
from odradek.broker.client.peers import NoPeers
from odradek.broker.network.route import RequestContext
from odradek.broker.security.acl import CLUSTER_ACTION, CLUSTER_RESOURCE_NAME, Acl
from odradek.broker.security.audit import AuditLog
from odradek.broker.security.authorizer import StandardAuthorizer
from odradek.config.views import AuthorizerConfig, ListenerConfig
from odradek.protocol.api_keys import ApiKey
from odradek.protocol.errors import ErrorCode
from odradek.protocol.messages.envelope import EnvelopeRequest, EnvelopeResponse
from tests.support.runner.waiting import wait_until

INTERNAL = ListenerConfig("INTERNAL", "PLAINTEXT", "", 1, "", 1)
LITERAL, ALLOW = 3, 3
DENIED = ErrorCode.CLUSTER_AUTHORIZATION_FAILED
FORWARDED = ("User:alice", "192.0.2.7")


class FakeSocketServer:
    """Records the identity of each connection, and responds with two bytes."""

    inter_broker_listener = INTERNAL

    def __init__(self) -> None:
        self.identities: list[tuple[str, str]] = []
        self.sockets: list[socket.socket] = []

    def connect_in_process(self, principal: str, host: str) -> socket.socket:
        self.identities.append((principal, host))
        client_end, server_end = socket.socketpair()
        server_end.send(b"\0\0\0\2ok")
        self.sockets.append(server_end)
        return client_end


@pytest.fixture
def server() -> Iterator[FakeSocketServer]:
    server = FakeSocketServer()
    yield server
    for sock in server.sockets:
        sock.close()


def create_context(sender: str, grantee: str | None = None, listener: ListenerConfig = INTERNAL) -> RequestContext:
    """Return a context on a broker that allows everyone if no ACL is found, and grants CLUSTER_ACTION to `grantee`."""
    authorizer = StandardAuthorizer(AuthorizerConfig(frozenset({"User:root"}), True), AuditLog(lambda: 0))
    resource_type, operation = CLUSTER_ACTION.resource_type, CLUSTER_ACTION.operation
    acl = Acl(resource_type, CLUSTER_RESOURCE_NAME, LITERAL, f"User:{grantee}", "*", operation, ALLOW)
    authorizer.update({} if grantee is None else {b"id": acl})
    return RequestContext(1, listener, "10.0.0.2", ApiKey.ENVELOPE, principal=f"User:{sender}", authorizer=authorizer)


async def send(server: FakeSocketServer, context: RequestContext, **fields: Any) -> object:
    """Return the identity with which the content was executed, or the error code."""
    defaults = {
        "request_data": ApiKey.FETCH.to_bytes(2),
        "request_principal": b"User:alice",
        "client_host_address": bytes([192, 0, 2, 7]),
    }
    response = await RequestForwarder(cast(Any, server), NoPeers()).envelope(
        EnvelopeRequest(**defaults | fields), context
    )
    await asyncio.sleep(0)  # the connection closes
    return response.error_code or server.identities[0]


@pytest.mark.parametrize(
    ("sender", "grantee", "expected"),
    [
        ("root", None, FORWARDED),
        ("broker", "broker", FORWARDED),
        ("client", "broker", DENIED),
        ("client", None, DENIED),
        ("client", "*", DENIED),
        ("ANONYMOUS", "ANONYMOUS", DENIED),
    ],
)
async def test_sender_needs_its_own_grant(
    server: FakeSocketServer, sender: str, grantee: str | None, expected: object
) -> None:
    assert await send(server, create_context(sender, grantee)) == expected
    assert bool(server.identities) == (expected == FORWARDED)


async def test_other_listeners_are_rejected(server: FakeSocketServer) -> None:
    assert await send(server, create_context("root", listener=INTERNAL._replace(name="PUBLIC"))) == DENIED


async def test_identity_is_ignored_without_an_authorizer(server: FakeSocketServer) -> None:
    assert await send(server, RequestContext(1, INTERNAL, "10.0.0.2", principal="User:bob")) == ("User:bob", "10.0.0.2")


@pytest.mark.parametrize(
    ("enclosed", "expected"),
    [(b"User:alice", b"User:alice"), (b"x" * 2000, b"User:broker")],
    ids=["normal", "too long"],
)
async def test_registry_request_keeps_its_principal_without_an_authorizer(
    server: FakeSocketServer, enclosed: bytes, expected: bytes
) -> None:
    async def serve(call: bytes, principal: str, host: str) -> bytes:
        return principal.encode()

    request = EnvelopeRequest(
        request_data=forwarding.SCHEMA_REGISTRY_PREFIX, request_principal=enclosed, client_host_address=bytes(4)
    )
    forwarder = RequestForwarder(cast(Any, server), NoPeers(), serve_registry=serve)
    response = await forwarder.envelope(request, RequestContext(1, INTERNAL, "10.0.0.2", principal="User:broker"))
    assert response.response_data == expected


@pytest.mark.parametrize(
    "fields",
    [
        {"request_data": ApiKey.ENVELOPE.to_bytes(2)},
        {"request_data": ApiKey.CREATE_ACLS.to_bytes(2)},
        {"request_principal": None},
        {"request_principal": b"\xff"},
        {"client_host_address": b"host1"},
    ],
)
async def test_invalid_content_is_rejected(server: FakeSocketServer, fields: dict[str, Any]) -> None:
    assert await send(server, create_context("root"), **fields) == ErrorCode.INVALID_REQUEST
    assert not server.identities


async def test_response_size_is_limited(server: FakeSocketServer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(forwarding, "MAX_RESPONSE_BYTES", 1)
    assert await send(server, create_context("root")) == ErrorCode.UNKNOWN_SERVER_ERROR


async def test_frozen_broker_does_not_delay_the_others(server: FakeSocketServer) -> None:
    async def request(node_id: int, *_: object, **__: object) -> EnvelopeResponse:
        if node_id == 2:
            await asyncio.Event().wait()
        return EnvelopeResponse(response_data=b"ok")

    forwarder = RequestForwarder(cast(Any, server), cast(Any, SimpleNamespace(request=request)))
    *frozen, healthy = (
        asyncio.create_task(forwarder.send(b"", principal="User:alice", host="192.0.2.7", node_id=node_id))
        for node_id in [2] * 20 + [3]
    )
    await asyncio.sleep(0)
    assert healthy.done()
    for task in frozen:
        task.cancel()
    await asyncio.wait(frozen)


@pytest.mark.parametrize("node_id", [None, 2])
async def test_a_tenant_cannot_take_all_slots(node_id: int | None) -> None:
    started: list[str] = []

    async def read_console(call: bytes, principal: str, host: str) -> Any:
        started.append(principal)
        await asyncio.Event().wait()

    peers = SimpleNamespace(request=lambda _, sent, *__, **___: read_console(b"", sent.request_principal.decode(), ""))
    send = RequestForwarder(cast(Any, None), cast(Any, peers), read_console).send
    tasks = [
        asyncio.create_task(send(forwarding.CONSOLE_READ_PREFIX, principal=user, host="192.0.2.7", node_id=node_id))
        for user in ["User:heavy"] * 20 + ["User:light"]
    ]
    await wait_until(lambda: "User:light" in started)
    assert len(started) < 20
    for task in tasks:
        task.cancel()
    await asyncio.wait(tasks)


@pytest.mark.parametrize("node_id", [None, 2])
async def test_schema_lookup_does_not_wait_for_registrations(node_id: int | None) -> None:
    async def serve(call: bytes, *_: str) -> bytes:
        if b"POST" in call:
            await asyncio.Event().wait()
        return b"ok"

    async def request(node_id: int, envelope: EnvelopeRequest, *_: object, **__: object) -> EnvelopeResponse:
        return EnvelopeResponse(response_data=await serve(bytes(envelope.request_data)))

    send = RequestForwarder(cast(Any, None), cast(Any, SimpleNamespace(request=request)), serve_registry=serve).send
    calls = [b"POST /subjects/a/versions\n"] * 20 + [b"GET /schemas/ids/1/subjects?onlySubject=a.b_c-value\n"]
    *registrations, lookup = (
        asyncio.create_task(
            send(forwarding.SCHEMA_REGISTRY_PREFIX + call, principal=f"User:{index}", host="::1", node_id=node_id)
        )
        for index, call in enumerate(calls)
    )
    await asyncio.sleep(0)
    for task in registrations:
        task.cancel()
    assert lookup.result() == b"ok"
    await asyncio.wait(registrations)
