"""Request dispatch: parse the header, find the route, decode, run the handler and encode the response.

As in Kafka, a malformed request, unknown API key or unsupported version closes the connection without a response. The
exception is an unsupported ApiVersions version, which gets a v0 response so that any client can discover the supported
versions.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Coroutine
from typing import Any, Final

from odradek.broker.network.connection import CloseConnection, PendingRequest
from odradek.broker.network.route import EncodedResponse, RequestContext, Route, RouteCodec
from odradek.broker.partition.purgatory import DelayedOperation
from odradek.broker.quota.clients import ClientQuotas
from odradek.broker.runtime.errors import exc_info_if_unexpected
from odradek.broker.runtime.instruments import BrokerStats, RequestStats
from odradek.broker.runtime.tasks import start_inline
from odradek.protocol.api_keys import ApiKey
from odradek.protocol.codec.serde import decode
from odradek.protocol.error_counts import compile_error_collector
from odradek.protocol.errors import ErrorCode, ProtocolError
from odradek.protocol.headers import UnsupportedVersion, decode_request_header, encode_response_frame
from odradek.protocol.messages import REQUESTS, RESPONSES
from odradek.protocol.messages.api_versions import ApiVersion, ApiVersionsResponse

logger: Final = logging.getLogger(__name__)


def load_declared_codec(api_key: ApiKey) -> RouteCodec:
    """Import an API's message classes and return the codec that they declare."""
    request_type = REQUESTS[api_key]
    return RouteCodec(
        lambda frame, position, version: decode(request_type, version, frame, position),
        lambda response, version, correlation_id: encode_response_frame(response, api_key, version, correlation_id),
        compile_error_collector(RESPONSES[api_key]),
    )


class _RouteEntry:
    """A route with its codec and request statistics."""

    __slots__ = ("_codec", "api_key", "route", "stats")

    def __init__(self, route: Route, stats: RequestStats) -> None:
        self.route = route
        self.api_key = int(route.api_key)
        self.stats = stats
        self._codec = route.codec

    @property
    def codec(self) -> RouteCodec:
        """The route's codec. A declared codec is loaded on first use, to keep startup fast."""
        if self._codec is None:
            self._codec = load_declared_codec(self.route.api_key)
        return self._codec

    def respond(self, response: Any, context: RequestContext) -> list[Any]:
        """Apply quotas to a handler's result, count its errors and encode it as size-prefixed buffers."""
        quotas, context.request_quotas = context.request_quotas, None
        throttle_ms = quotas.record_and_get_throttle_ms() if quotas is not None else 0
        if context.should_close:
            raise CloseConnection("request failed and has no response to carry the error (acks=0)")
        context.throttle_ms = throttle_ms
        if response is None:
            return []
        if type(response) is EncodedResponse:
            body = response.with_throttle_time(throttle_ms).body if throttle_ms else response.body
            buffers = encode_response_frame(body, self.api_key, context.api_version, context.correlation_id)
        else:
            if throttle_ms and hasattr(response, "throttle_time_ms"):
                response.throttle_time_ms = throttle_ms
            codes: list[int] = []
            self.codec.collect_error_codes(response, codes)
            self.stats.count_errors(codes)
            buffers = self.codec.encode(response, context.api_version, context.correlation_id)
        if quotas is not None:
            quotas.record_response_encoding_time()
        return buffers

    def record_failure(self, failure: Exception, context: RequestContext) -> CloseConnection:
        """Count a failed request, log it unless the handler chose to close, and return the reason for closing."""
        self.stats.failed_count += 1
        if isinstance(failure, CloseConnection):
            return failure
        logger.error(
            "request failed api=%s version=%d reason=%s",
            self.route.api_key.name, context.api_version, failure, exc_info=exc_info_if_unexpected(failure),
        )  # fmt: skip
        return CloseConnection("request handler failed")


class _DispatchedRequest(PendingRequest):
    """A request whose handler has suspended or has returned a delayed operation."""

    __slots__ = ("_delayed_at_ns", "_entry", "_monotonic_ns", "_started_ns")

    def __init__(
        self, entry: _RouteEntry, context: RequestContext, started_ns: int, monotonic_ns: Callable[[], int]
    ) -> None:
        super().__init__(context)
        self._entry = entry
        self._monotonic_ns = monotonic_ns
        self._started_ns = started_ns
        self._delayed_at_ns = monotonic_ns()

    async def await_handler(self, handler: Coroutine[Any, Any, Any]) -> None:
        """Run a suspended handler to its end."""
        try:
            result = await handler
        except Exception as failure:
            self._on_error(failure)
            return
        if isinstance(result, DelayedOperation):
            self.watch(result)
        else:
            self._on_response(result)

    def watch(self, operation: DelayedOperation) -> None:
        """Respond when a delayed operation completes. A client over its quota may not pipeline in the meantime."""
        quotas = self.context.request_quotas
        if quotas is not None:
            quotas.pause_timer()
        operation.set_callbacks(self._on_response, self._on_error)
        self.delay(operation, self._entry.route.is_pipelined and (quotas is None or not quotas.is_throttled))

    def _on_response(self, response: Any) -> None:
        try:
            buffers = self._entry.respond(response, self.context)
        except Exception as failure:
            self._on_error(failure)
            return
        self._record_and_finish(buffers)

    def _on_error(self, failure: Exception) -> None:
        self._record_and_finish(self._entry.record_failure(failure, self.context))

    def _record_and_finish(self, outcome: list[Any] | Exception) -> None:
        self._entry.stats.observe_delayed(
            (self._delayed_at_ns - self._started_ns) / 1e9, (self._monotonic_ns() - self._delayed_at_ns) / 1e9
        )
        self.finish(outcome)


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

    def execute(self, frame: memoryview, context: RequestContext) -> list[Any] | PendingRequest:
        """Handle one request. See `Dispatcher.execute`."""
        started_ns = self.monotonic_ns()
        try:
            header = decode_request_header(frame)
        except UnsupportedVersion as unsupported:
            return self._handle_unsupported_version(unsupported)
        except ProtocolError:
            self._stats.rejected_frames += 1
            raise
        version = header.api_version
        entry = self._routes.get(header.api_key)
        if entry is None or not entry.route.supports(version):
            return self._handle_unsupported_version(UnsupportedVersion(header.api_key, version, header.correlation_id))
        entry.stats.received_bytes += len(frame)
        context.begin_request(entry.api_key, version, header.correlation_id, header.client_id or "")
        try:
            request = entry.codec.decode(frame, header.body_position, version)
        except ProtocolError:
            entry.stats.malformed_count += 1
            raise
        except OSError as import_failure:  # the codec is imported on first use, which needs a file descriptor
            raise entry.record_failure(import_failure, context) from import_failure
        if self._quotas.is_active and self._quotas.has_quota(context.principal, context.client_id):
            context.request_quotas = self._quotas.create_request_quotas(
                context.principal, context.client_id, len(frame), started_ns
            )
            if entry.route.is_quota_exempt:
                context.request_quotas.exempt_from_request_quota()
        try:
            return self._run_handler(entry, request, context, started_ns)
        except Exception as failure:
            raise entry.record_failure(failure, context) from failure

    def _run_handler(
        self, entry: _RouteEntry, request: Any, context: RequestContext, started_ns: int
    ) -> list[Any] | PendingRequest:
        result = entry.route.handler(request, context)
        if hasattr(result, "__await__"):
            if context.request_quotas is not None and self._quotas.has_request_quota:
                result = context.request_quotas.run_timed(result)
            is_done, result = start_inline(result)
            if not is_done:
                pending = _DispatchedRequest(entry, context, started_ns, self.monotonic_ns)
                pending.handler = pending.await_handler(result)
                return pending
        if isinstance(result, DelayedOperation):
            pending = _DispatchedRequest(entry, context, started_ns, self.monotonic_ns)
            pending.watch(result)
            return pending
        buffers = entry.respond(result, context)
        entry.stats.latency.observe((self.monotonic_ns() - started_ns) / 1e9)
        return buffers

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
        return encode_response_frame(response, ApiKey.API_VERSIONS, 0, unsupported.correlation_id)
