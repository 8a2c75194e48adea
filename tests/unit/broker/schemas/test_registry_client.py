"""The registry clients against hostile and silent registries, and the ACLs for an external registry."""

from __future__ import annotations

import asyncio
import json
import socket
import threading
from base64 import b64encode
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from itertools import chain, repeat
from types import SimpleNamespace
from uuid import UUID

import pytest

from odradek.broker.schemas.blocking import SchemaCodec
from odradek.broker.schemas.client import RegistryClient, RegistryRequestError
from odradek.broker.schemas.external import MAX_THREADS, ExternalRegistry
from odradek.broker.schemas.formats.framing import Encoded
from odradek.broker.schemas.formats.model import InvalidSchema
from odradek.broker.schemas.interfaces import RestRequest, RestResponse, SchemaLimitExceeded
from odradek.broker.schemas.process import SchemaProcess
from odradek.broker.schemas.transport import HttpTransport
from odradek.broker.security.acl import TOPIC_DESCRIBE
from odradek.protocol.stored.schema_registry import decode_object
from tests.support.runner.waiting import wait_until

LIST_SUBJECTS = RestRequest("GET", "/subjects")
NEGATIVE_CHUNK = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n-1\r\n"


def create_client(get_references: Callable[[str], Iterable[str]], padding: str = "") -> RegistryClient:
    """Every subject has its name as its schema. A lookup by id finds the schema "ids"."""

    async def send(request: RestRequest) -> RestResponse:
        name = request.target.split("/")[2]
        references = [{"name": each, "subject": each, "version": 1} for each in get_references(name)]
        document = {"id": 1, "version": 1, "schema": name + padding, "references": references}
        return RestResponse(200, json.dumps(document).encode())

    return RegistryClient(send)


async def test_dependencies_are_resolved_once_and_in_order():
    source = await create_client({"ids": "ab", "a": "c", "b": "cb", "c": ""}.get).resolve_id(1)
    assert source == ("AVRO", "ids", (("c", "c"), ("a", "a"), ("b", "b")))


async def test_dependencies_are_bounded():
    for client in create_client(lambda name: [name + "x"]), create_client(lambda name: "abcde", " " * (4 << 20)):
        with pytest.raises(InvalidSchema):
            await client.resolve_id(1)


@pytest.mark.parametrize("body", [b"<html>", b"[]", b'{"schema":1}', b'{"schema":"","references":[1]}'])
async def test_malformed_response_is_a_registry_error(body: bytes):
    with pytest.raises(RegistryRequestError):
        await RegistryClient(lambda _: asyncio.sleep(0, RestResponse(200, body))).resolve_id(1)


async def test_list_of_subjects_is_bounded():
    client = RegistryClient(lambda _: asyncio.sleep(0, RestResponse(200, b'["a"]')))
    assert await client.list_subjects(max_bytes=5) == ["a"]
    with pytest.raises(RegistryRequestError):
        await client.list_subjects(max_bytes=4)


@contextmanager
def serve(chunks: Iterable[bytes]) -> Iterator[tuple[str, list[bytes]]]:
    """Respond to one request and keep the connection open. Yield a URL with credentials, and the requests."""
    requests = []

    def respond() -> None:
        with suppress(OSError), listener.accept()[0] as connection:
            requests.append(connection.recv(4096))
            for chunk in chunks:
                connection.sendall(chunk)
            connection.recv(1)

    with socket.create_server(("127.0.0.1", 0)) as listener:
        thread = threading.Thread(target=respond, daemon=True)
        thread.start()
        yield f"http://user:secret%2F@127.0.0.1:{listener.getsockname()[1]}/base/", requests
        thread.join()


def test_credentials_are_sent_and_redirects_are_not_followed():
    with serve([b"HTTP/1.1 307 Moved\r\nLocation: /other\r\nContent-Length: 0\r\n\r\n"]) as (url, requests):
        assert HttpTransport(url).send(LIST_SUBJECTS).status == 307
    assert requests[0].startswith(b"GET /base/subjects ") and b"Basic " + b64encode(b"user:secret/") in requests[0]


def trickle() -> Iterator[bytes]:
    yield b"HTTP/1.1 200 OK\r\nName: "
    while not threading.Event().wait(0.01):
        yield b"x"


@pytest.mark.parametrize(
    ("get_chunks", "timeout_s", "reason"),
    [
        (list, 0.1, "timed out"),
        (trickle, 0.1, "timed out"),
        (lambda: chain([b"HTTP/1.1 200 OK\r\n\r\n"], repeat(bytes(1 << 20), 64)), 30, "exceeds"),
        (lambda: chain([NEGATIVE_CHUNK], repeat(bytes(1 << 20), 64)), 30, "exceeds|invalid"),
        (lambda: [b"secret\r\n"], 30, "invalid"),
    ],
)
def test_responses_are_bounded(get_chunks: Callable[[], Iterable[bytes]], timeout_s: float, reason: str):
    with serve(get_chunks()) as (url, _), pytest.raises(RegistryRequestError, match=reason) as failure:
        HttpTransport(url, timeout_s=timeout_s).send(LIST_SUBJECTS)
    assert "secret" not in str(failure.value)


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("GET /subjects", ["open-value"]),
        ("GET /schemas/ids/1/subjects", ["open-value"]),
        ("GET /schemas/ids/1?subject=:.other:&format=resolved", "/schemas/ids/1"),
        ("GET /schemas/ids/1/versions", [{"subject": "open-value"}]),
        ("GET /schemas/ids/2", 40403),
        (f"GET /schemas/guids/{UUID(int=1)}/subjects?onlySubject=open-value", ["open-value"]),
        (f"GET /schemas/guids/{UUID(int=2)}", 40403),
        ("GET /schemas/guids/..", 404),
        ("GET /schemas/ids/2/subjects", 40403),
        ("GET /schemas/ids/3/subjects", 40403),
        ("GET /schemas/ids/4/subjects", 503),
        ("GET /schemas/ids/5", 503),
        ("GET /subjects/a%2Fb/versions/1?deleted=true", "/subjects/a%2Fb/versions/1?deleted=true"),
        ("GET /subjects/hidde%6E-key/versions", 40301),
        ("GET /subjects/:.:hidden-key/versions/1", 40301),
        ("GET /subjects/open%2F..%2Fhidden-key/versions/1", 40301),
        ("GET /subjects/open/versions/..%2F..%2Fhidden-key%2Fversions", 404),
        ("GET /config/hidden", 40301),
        ("GET /schemas", 404),
        ("DELETE /subjects/open-value/versions/1", 405),
    ],
)
async def test_external_registry_applies_the_users_acls(line: str, expected: object):
    responses = {
        "/subjects": (200, ["hidden-key", "open-value"]),
        "/schemas/ids/1/versions": (200, [{"subject": "hidden-key"}, {"subject": "open-value"}]),
        "/schemas/ids/2/versions": (200, [{"subject": "hidden-key"}]),
        "/schemas/ids/3/versions": (404, {"error_code": 40403}),
        "/schemas/ids/4/versions": (404, "from a proxy"),
        f"/schemas/guids/{UUID(int=1)}/ids": (200, [{"context": ".", "id": 1}]),
        f"/schemas/guids/{UUID(int=2)}/ids": (200, [{"context": ".other", "id": 1}, {"context": ".", "id": 2}]),
        "/schemas/ids/5/versions": (401, {}),
    }

    def send(request: RestRequest) -> RestResponse:
        status, document = responses.get(request.target.partition("?")[0], (200, request.target))
        return RestResponse(status, json.dumps(document).encode())

    authorizer = SimpleNamespace(authorize=lambda *call: call[:4] != ("User:a", "::1", TOPIC_DESCRIBE, "hidden"))
    registry = ExternalRegistry(send, authorizer=authorizer)
    status, body = await registry.request(RestRequest(*line.split()), principal="User:a", host="::1")
    assert (json.loads(body) if status == 200 else json.loads(body)["error_code"]) == expected


def test_record_that_exceeds_a_limit_does_not_hide_the_others(monkeypatch: pytest.MonkeyPatch):
    def run(process: object, operation: object, source: object, payloads: list[bytes]) -> list[bytes]:
        if b"bomb" in payloads:
            raise error
        return payloads

    error = SchemaLimitExceeded()
    monkeypatch.setattr(SchemaProcess, "run", run)
    codec = SchemaCodec(SimpleNamespace(send=lambda _: RestResponse(200, b'{"schema":""}')))
    assert codec.decode([Encoded(0, bytes(5) + payload) for payload in (b"1", b"bomb", b"2")]) == [b"1", error, b"2"]


async def test_silent_registry_holds_a_bounded_number_of_threads():
    is_responding, sent = threading.Event(), []

    def send(request: RestRequest) -> RestResponse:
        sent.append(request)
        is_responding.wait(60)
        return RestResponse(200, b"[]")

    registry = ExternalRegistry(send, authorizer=None, timeout_s=0.05)
    for _ in range(3):
        calls = [registry.request(LIST_SUBJECTS, principal="User:a", host="") for _ in range(MAX_THREADS + 2)]
        assert {response.status for response in await asyncio.gather(*calls)} == {503}
    await wait_until(lambda: len(sent) == MAX_THREADS)
    is_responding.set()
    async with asyncio.timeout(60):
        while (await registry.request(LIST_SUBJECTS, principal="User:a", host="")).status != 200:
            pass


async def get_external(target: str, body: bytes) -> RestResponse:
    registry = ExternalRegistry(lambda _: RestResponse(200, body), authorizer=None, timeout_s=60)
    return await registry.request(RestRequest("GET", target), principal="User:a", host="")


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16"])
@pytest.mark.parametrize("name", ["\\", '"', "\u2200"])
@pytest.mark.parametrize("values", [[[]] * 50_000, [""] * 140_000, [10**1000] * 140])
async def test_json_with_too_many_values_is_not_parsed(values: list[object], name: str, encoding: str):
    body = json.dumps({name: values}, ensure_ascii=False).encode(encoding)
    assert (await get_external("/schemas/ids/1", body)).status == 503
    with pytest.raises(ValueError, match="too many"):
        decode_object(body)


@pytest.mark.parametrize(("count", "status"), [(100_000, 200), (200_000, 503)])
async def test_schema_text_is_limited_only_by_its_size(count: int, status: int):
    body = json.dumps({"schema": '["\\\\",1],' * count}).encode()
    assert (await get_external("/schemas/ids/1", body)).status == status


async def test_external_subjects_are_sorted_and_their_length_is_limited():
    names = [str(number) for number in range(1000)]
    response = await get_external("/subjects", json.dumps([*names, "x" * 2000]).encode())
    assert json.loads(response.body) == sorted(names)
