"""The routes of ShareFetch and ShareAcknowledge. Their handler is imported and created on first use."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any, Protocol

from odradek.broker.network.route import RequestContext, RouteCodec
from odradek.protocol.api_keys import ApiKey
from odradek.protocol.codec.serde import decode
from odradek.protocol.headers import encode_response_frame
from odradek.protocol.messages import REQUESTS


class ShareFetchHandler(Protocol):
    """The interface of ShareFetchApi."""

    def share_fetch(self, request: Any, context: RequestContext) -> Any:
        """Handle ShareFetch."""

    def share_acknowledge(self, request: Any, context: RequestContext) -> Any:
        """Handle ShareAcknowledge."""

    def stop(self) -> None:
        """Discard the sessions."""


class ShareFetchRoutes:
    """Forwards requests to a handler that it creates on first use."""

    def __init__(self, create_handler: Callable[[], ShareFetchHandler]) -> None:
        self._create_handler = create_handler
        self._handler: ShareFetchHandler | None = None

    def stop(self) -> None:
        """Discard the sessions. Called at shutdown."""
        if self._handler is not None:
            self._handler.stop()

    def _get_handler(self) -> ShareFetchHandler:
        if self._handler is None:
            self._handler = self._create_handler()
        return self._handler

    def share_fetch(self, request: Any, context: RequestContext) -> Any:
        """Handle ShareFetch."""
        return self._get_handler().share_fetch(request, context)

    def share_acknowledge(self, request: Any, context: RequestContext) -> Any:
        """Handle ShareAcknowledge."""
        return self._get_handler().share_acknowledge(request, context)


def _decode_request(frame: memoryview, position: int, version: int, max_elements: int) -> Any:
    return decode(REQUESTS[ApiKey.SHARE_FETCH], version, frame, position, max_elements)


def _encode_response(response: Any, version: int, correlation_id: int) -> list[Any]:
    return encode_response_frame(response, ApiKey.SHARE_FETCH, version, correlation_id)


def _collect_error_codes(response: Any, codes: list[int]) -> None:
    codes += (code for code, _ in _iter_errors(response))


def _iter_errors(response: Any) -> Iterator[tuple[int, str | bytes]]:
    if response.error_code:
        yield response.error_code, ""
    for topic in response.responses:
        for partition in topic.partitions:
            for code in filter(None, (partition.error_code, partition.acknowledge_error_code)):
                yield code, topic.topic_id


SHARE_FETCH_CODEC = RouteCodec(_decode_request, _encode_response, _collect_error_codes, iter_errors=_iter_errors)
"""The default codec cannot send regions."""
