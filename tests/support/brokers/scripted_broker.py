"""A fake broker that returns scripted responses, with one thread per connection.

    with ScriptedBroker({ApiKey.METADATA: lambda request: MetadataResponse(...)}) as broker:
        Client(broker.address)

A handler returns a message, `RawResponse` bytes, `NO_RESPONSE`, or `DISCONNECT` to close the connection.
"""

from __future__ import annotations

import contextlib
import socket
import struct
import threading
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from odradek.protocol.api_keys import VERSIONS, ApiKey
from odradek.protocol.codec.serde import decode, encode_bytes
from odradek.protocol.headers import RequestHeader, UnsupportedVersion, encode_response_header
from odradek.protocol.messages import REQUESTS
from odradek.protocol.messages.api_versions import ApiVersion, ApiVersionsResponse
from odradek.protocol.messages.metadata import MetadataResponse, MetadataResponseBroker

DISCONNECT = object()
NO_RESPONSE = object()


class RawResponse(NamedTuple):
    """Bytes to send verbatim, without framing."""

    data: bytes


class ReceivedRequest(NamedTuple):
    """A decoded request."""

    api_key: ApiKey
    version: int
    message: Any


class ScriptedBroker:
    """Serves scripted responses. By default it advertises all versions and itself as the only broker."""

    def __init__(
        self,
        handlers: Mapping[ApiKey, Callable[[Any], Any]] | None = None,
        *,
        versions: Mapping[ApiKey, tuple[int, int]] | None = None,
        node_id: int = 1,
    ) -> None:
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.port: int = self._listener.getsockname()[1]
        self.address = f"127.0.0.1:{self.port}"
        self.node_id = node_id
        self.received: list[ReceivedRequest] = []
        self.connections = 0
        supported = (
            {key: (row.min_version, row.max_version) for key, row in VERSIONS.items()} if versions is None else versions
        )
        rows = [ApiVersion(api_key=key, min_version=low, max_version=high) for key, (low, high) in supported.items()]
        self.handlers: dict[ApiKey, Callable[[Any], Any]] = {
            ApiKey.API_VERSIONS: lambda _: ApiVersionsResponse(api_keys=rows),
            ApiKey.METADATA: lambda _: self.metadata(),
            **(handlers or {}),
        }
        self._sockets: list[socket.socket] = []
        self._threads = [threading.Thread(target=self._accept, daemon=True)]
        self._threads[0].start()

    def metadata(self, topics: Any = ()) -> MetadataResponse:
        """Return a Metadata response that names this broker."""
        broker = MetadataResponseBroker(node_id=self.node_id, host="127.0.0.1", port=self.port)
        return MetadataResponse(brokers=[broker], controller_id=self.node_id, topics=list(topics))

    def requests(self, api_key: ApiKey) -> list[ReceivedRequest]:
        """Return the requests of one API that have arrived."""
        return [request for request in self.received if request.api_key == api_key]

    def __enter__(self) -> ScriptedBroker:
        return self

    def __exit__(self, *_: object) -> None:
        for sock in (self._listener, *self._sockets):
            with contextlib.suppress(OSError):
                sock.shutdown(socket.SHUT_RDWR)
            sock.close()
        for thread in self._threads:
            thread.join(10)

    def _accept(self) -> None:
        while True:
            try:
                peer, _ = self._listener.accept()
            except OSError:
                return
            self.connections += 1
            self._sockets.append(peer)
            self._threads.append(threading.Thread(target=self._serve, args=(peer,), daemon=True))
            self._threads[-1].start()

    def _serve(self, peer: socket.socket) -> None:
        with contextlib.suppress(OSError), peer, peer.makefile("rb") as stream:
            while size_prefix := stream.read(4):
                response = self._handle(stream.read(struct.unpack(">i", size_prefix)[0]))
                if response is None:
                    return
                peer.sendall(response)

    def _handle(self, frame: bytes) -> bytes | None:
        try:
            header = RequestHeader(memoryview(frame))
        except UnsupportedVersion as error:
            body = encode_bytes(ApiVersionsResponse(error_code=35), 0)
            return self._add_size_prefix(struct.pack(">i", error.correlation_id) + body)
        message = decode(REQUESTS[header.api_key], header.api_version, frame, header.body_position)
        self.received.append(ReceivedRequest(ApiKey(header.api_key), header.api_version, message))
        response = self.handlers[header.api_key](message)
        if response is DISCONNECT:
            return None
        if response is NO_RESPONSE:
            return b""
        if isinstance(response, RawResponse):
            return response.data
        prefix = encode_response_header(header.api_key, header.api_version, header.correlation_id)
        use_v0 = header.api_key == ApiKey.API_VERSIONS and response.error_code == 35
        return self._add_size_prefix(prefix + encode_bytes(response, 0 if use_v0 else header.api_version))

    @staticmethod
    def _add_size_prefix(payload: bytes) -> bytes:
        return struct.pack(">i", len(payload)) + payload
