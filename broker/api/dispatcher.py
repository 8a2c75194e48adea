"""Request dispatch: parse the header, find the route, decode, run the handler and encode the response.

As in Kafka, a malformed request, unknown API key or unsupported version closes the connection without a response. The
exception is an unsupported ApiVersions version, which gets a v0 response so that any client can discover the supported
versions.

Produce and Fetch also have a fast path, which serves their most common requests without building message objects or a
coroutine. Every other request takes the general path: it is fully decoded and passed to the route's async handler.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Coroutine
from typing import Any, Final, Protocol

from odradek.broker.network.connection import CloseConnection
from odradek.broker.network.route import FALLBACK, EncodedResponse, FastPath, RequestContext, Route
from odradek.broker.partition.purgatory import DelayedOperation
from odradek.broker.quota.clients import ClientQuotas, RequestQuotas
from odradek.broker.runtime.errors import exc_info_if_unexpected
from odradek.broker.runtime.instruments import BrokerStats, RequestStats
from odradek.broker.runtime.tasks import start_inline
from odradek.protocol.api_keys import ApiKey
from odradek.protocol.codec.serde import decode, encode
from odradek.protocol.error_counts import ErrorCollector, compile_error_collector
from odradek.protocol.errors import ErrorCode, ProtocolError
from odradek.protocol.headers import (
    SIZE_PREFIX_BYTES,
    UnsupportedVersion,
    decode_request_header,
    encode_response_header,
    pack_size_into,
)
from odradek.protocol.messages import REQUESTS
from odradek.protocol.messages.api_versions import ApiVersion, ApiVersionsResponse

logger: Final = logging.getLogger(__name__)

SIZE_PLACEHOLDER: Final = bytes(SIZE_PREFIX_BYTES)
"""Reserves space for the size prefix, which is filled in after encoding."""


class DispatcherConnection(Protocol):
    """The connection interface that the dispatcher uses while handling a request."""

    context: RequestContext

    def mute(self, throttle_ms: int) -> None:
        """Stop processing requests for `throttle_ms` milliseconds."""

    def complete_delayed_request(self, buffers: list[Any]) -> None:
        """Send the response of a completed delayed operation."""

    def fail_delayed_request(self, reason: CloseConnection) -> None:
        """Close the connection because a delayed operation failed."""


class _RouteEntry:
    """A route, its request statistics, and the decoding and error-counting helpers loaded on first use."""

    __slots__ = (
        "api_key",
        "collect_error_codes",
        "handler",
        "is_quota_exempt",
        "max_version",
        "min_version",
        "request_type",
        "stats",
    )

    def __init__(self, route: Route, stats: RequestStats) -> None:
        self.api_key = route.api_key
        self.min_version = route.min_accepted_version
        self.max_version = route.max_version
        self.handler = route.handler
        self.is_quota_exempt = route.is_quota_exempt
        self.request_type: type[Any] | None = None  # loaded on the first request
        self.collect_error_codes: ErrorCollector | None = None  # lists a response's error codes; built on first use
        self.stats = stats


class RequestDispatcher:
    """Routes request frames to their handlers and encodes the responses.

    Args:
        routes: The handler table. It must include ApiVersions.
        stats: Receives per-API request statistics.
        quotas: Client quotas to enforce.
        monotonic_ns: Monotonic clock in nanoseconds.
    """

    def __init__(
        self, routes: dict[ApiKey, Route], stats: BrokerStats, quotas: ClientQuotas, monotonic_ns: Callable[[], int]
    ) -> None:
        self._stats = stats
        self._quotas = quotas
        self.monotonic_ns = monotonic_ns
        api_versions_route = routes[ApiKey.API_VERSIONS]
        self._api_versions_range = api_versions_route.min_version, api_versions_route.max_version
        self._routes = {int(key): _RouteEntry(route, stats.for_api(key.name.lower())) for key, route in routes.items()}
        self._fast_routes = {
            int(key): (route.fast_path, self._routes[key])
            for key, route in routes.items()
            if route.fast_path is not None
        }
        """Routes that have a fast path. Looked up by the low byte of the API key, before the header is decoded."""

    def execute(
        self, frame: memoryview, connection: DispatcherConnection
    ) -> tuple[bool, list[Any] | Coroutine[Any, Any, list[Any]] | DelayedOperation]:
        """Handle one request.

        Args:
            frame: Request header and body, without the size prefix.
            connection: The connection that received the request.

        Returns:
            (True, response buffers) if the request completed, otherwise (False, a coroutine or delayed operation that
            produces them). The buffer list is empty if no response is expected.

        Raises:
            ProtocolError: The request is malformed.
            CloseConnection: The API or version is unsupported, or the handler failed.
        """
        started_ns = self.monotonic_ns()
        fast_route = self._fast_routes.get(frame[1]) if len(frame) > 1 else None
        if fast_route is not None:
            response = self._try_fast_path(fast_route, frame, connection, started_ns)
            if response is not None:
                return type(response) is list, response
        try:
            api_key, version, correlation_id, client_id, body_position = decode_request_header(frame)
        except UnsupportedVersion as unsupported:
            return True, self._handle_unsupported_version(unsupported)
        except ProtocolError:
            self._stats.rejected_frames += 1
            raise
        entry = self._routes.get(api_key)
        if entry is None or not entry.min_version <= version <= entry.max_version:
            return True, self._handle_unsupported_version(UnsupportedVersion(api_key, version, correlation_id))
        stats = entry.stats
        stats.received_bytes += len(frame)
        context = connection.context
        context.begin_request(entry.api_key, version, correlation_id, client_id or "")
        request_type = entry.request_type
        if request_type is None:
            request_type = entry.request_type = REQUESTS[entry.api_key]
        try:
            request = decode(request_type, version, frame, body_position)
        except ProtocolError:
            stats.malformed_count += 1
            raise
        coro = entry.handler(request, context)
        if self._quotas.is_active and self._quotas.has_quota(context.principal, context.client_id):
            request_quotas = self._attach_quotas(entry, context, len(frame), started_ns)
            if self._quotas.has_request_quota:
                coro = request_quotas.run_timed(coro)
        try:
            done, response_or_coro = start_inline(coro)
            if done:
                buffers = self._encode_response(entry, connection, response_or_coro)
                stats.latency.observe((self.monotonic_ns() - started_ns) / 1e9)
                return True, buffers
        except Exception as failure:
            raise self._record_failure(entry, context, failure) from failure
        return False, self._await_response(entry, connection, response_or_coro, started_ns, self.monotonic_ns())

    def _try_fast_path(
        self,
        fast_route: tuple[FastPath, _RouteEntry],
        frame: memoryview,
        connection: DispatcherConnection,
        started_ns: int,
    ) -> list[Any] | DelayedOperation | None:
        """Handle a request on the fast path. Return None if it needs the general path."""
        fast_path, entry = fast_route
        request = fast_path.parse(frame)
        if request is None:
            return None
        context = connection.context
        context.begin_request(entry.api_key, request[0], request[1], request[2])
        if self._quotas.is_active and self._quotas.has_quota(context.principal, context.client_id):
            self._attach_quotas(entry, context, len(frame), started_ns)
        try:
            response = fast_path.serve(request, context)
            if response is FALLBACK:
                context.request_quotas = None
                return None
            if type(response) is list:
                buffers = response
            elif isinstance(response, DelayedOperation):
                entry.stats.received_bytes += len(frame)
                self._set_completion_callbacks(response, entry, connection, started_ns)
                return response
            else:
                buffers = [response] if type(response) is bytes else self._encode_response(entry, connection, response)
        except Exception as failure:
            raise self._record_failure(entry, context, failure) from failure
        stats = entry.stats
        stats.received_bytes += len(frame)
        stats.latency.observe((self.monotonic_ns() - started_ns) / 1e9)
        return buffers

    def _set_completion_callbacks(
        self, operation: DelayedOperation, entry: _RouteEntry, connection: DispatcherConnection, started_ns: int
    ) -> None:
        """Register callbacks that deliver a delayed operation's result to the connection."""
        delayed_at_ns = self.monotonic_ns()
        processing_seconds = (delayed_at_ns - started_ns) / 1e9

        def on_error(failure: Exception) -> None:
            entry.stats.observe_delayed(processing_seconds, (self.monotonic_ns() - delayed_at_ns) / 1e9)
            connection.fail_delayed_request(self._record_failure(entry, connection.context, failure))

        def on_response(response: Any) -> None:
            try:
                buffers: list[Any] = (
                    response if type(response) is list else self._encode_response(entry, connection, response)
                )
            except Exception as failure:
                on_error(failure)
                return
            entry.stats.observe_delayed(processing_seconds, (self.monotonic_ns() - delayed_at_ns) / 1e9)
            connection.complete_delayed_request(buffers)

        operation.set_callbacks(on_response, on_error)

    async def _await_response(
        self,
        entry: _RouteEntry,
        connection: DispatcherConnection,
        coro: Coroutine[Any, Any, Any],
        started_ns: int,
        delayed_at_ns: int,
    ) -> list[Any]:
        """Await a suspended handler and encode its response."""
        try:
            return self._encode_response(entry, connection, await coro)
        except Exception as failure:
            raise self._record_failure(entry, connection.context, failure) from failure
        finally:
            entry.stats.observe_delayed((delayed_at_ns - started_ns) / 1e9, (self.monotonic_ns() - delayed_at_ns) / 1e9)

    def _encode_response(self, entry: _RouteEntry, connection: DispatcherConnection, response: Any) -> list[Any]:
        """Encode a handler's result as size-prefixed response buffers."""
        context = connection.context
        if context.request_quotas is not None:
            return self._encode_response_with_quotas(context.request_quotas, entry, connection, response)
        if context.should_close:
            raise CloseConnection("request failed and has no response to carry the error (acks=0)")
        if response is None:
            return []
        prefix = SIZE_PLACEHOLDER + encode_response_header(entry.api_key, context.api_version, context.correlation_id)
        if isinstance(response, EncodedResponse):
            return _write_size_prefix([bytearray(prefix + response.body)])
        self._count_errors(entry, response)
        return _write_size_prefix(encode(response, context.api_version, prefix))

    def _count_errors(self, entry: _RouteEntry, response: Any) -> None:
        """Add a response's error codes to the API's statistics."""
        collect_error_codes = entry.collect_error_codes
        if collect_error_codes is None:
            collect_error_codes = entry.collect_error_codes = compile_error_collector(type(response))
        codes: list[int] = []
        collect_error_codes(response, codes)
        if codes:
            entry.stats.count_errors(codes)

    def _encode_response_with_quotas(
        self, request_quotas: RequestQuotas, entry: _RouteEntry, connection: DispatcherConnection, response: Any
    ) -> list[Any]:
        """Record quota usage, mute the connection if it is throttled, and encode the response."""
        context = connection.context
        context.request_quotas = None
        throttle_ms = request_quotas.record_and_get_throttle_ms()
        if throttle_ms and not context.should_close:
            connection.mute(throttle_ms)
            response = _set_throttle_time(response, throttle_ms)
        buffers = self._encode_response(entry, connection, response)
        request_quotas.record_response_encoding_time()
        return buffers

    def _attach_quotas(
        self, entry: _RouteEntry, context: RequestContext, request_bytes: int, started_ns: int
    ) -> RequestQuotas:
        """Create the object that records this request's quota usage, and store it in `context.request_quotas`."""
        request_quotas = context.request_quotas = self._quotas.create_request_quotas(
            context.principal, context.client_id, request_bytes, started_ns
        )
        if entry.is_quota_exempt:
            request_quotas.exempt_from_request_quota()
        return request_quotas

    def _record_failure(self, entry: _RouteEntry, context: RequestContext, failure: Exception) -> CloseConnection:
        """Count a failed request and return the CloseConnection exception that the caller must raise.

        The failure is logged, unless it is already a CloseConnection, which handlers raise on purpose.
        """
        entry.stats.failed_count += 1
        if isinstance(failure, CloseConnection):
            return failure
        logger.error(
            "request failed api=%s version=%d reason=%s",
            entry.api_key.name, context.api_version, failure, exc_info=exc_info_if_unexpected(failure),
        )  # fmt: skip
        return CloseConnection("request handler failed")

    def _handle_unsupported_version(self, unsupported: UnsupportedVersion) -> list[Any]:
        """Return a v0 error response if the API is ApiVersions. For any other API, raise CloseConnection."""
        self._stats.rejected_frames += 1
        if unsupported.api_key != ApiKey.API_VERSIONS:
            raise CloseConnection(f"api key {unsupported.api_key} version {unsupported.api_version} is not supported")
        self._stats.for_api(ApiKey.API_VERSIONS.name.lower()).count_errors([ErrorCode.UNSUPPORTED_VERSION])
        response = ApiVersionsResponse(
            error_code=ErrorCode.UNSUPPORTED_VERSION,
            api_keys=[
                ApiVersion(
                    api_key=ApiKey.API_VERSIONS,
                    min_version=self._api_versions_range[0],
                    max_version=self._api_versions_range[1],
                )
            ],
        )
        prefix = SIZE_PLACEHOLDER + encode_response_header(ApiKey.API_VERSIONS, 0, unsupported.correlation_id)
        return _write_size_prefix(encode(response, 0, prefix))


def _set_throttle_time(response: Any, throttle_ms: int) -> Any:
    if isinstance(response, EncodedResponse):
        return response.with_throttle_time(throttle_ms)
    if hasattr(response, "throttle_time_ms"):
        response.throttle_time_ms = throttle_ms
    return response


def _write_size_prefix(buffers: list[Any]) -> list[Any]:
    """Fill in the size placeholder at the start of an encoded response."""
    size = len(buffers[0]) if len(buffers) == 1 else sum(map(len, buffers))
    pack_size_into(buffers[0], 0, size - SIZE_PREFIX_BYTES)
    return buffers
