"""Request dispatch: parse the header, find the route, decode, run the handler and encode the response.

`RequestDispatcher.execute` is the whole path of a request that need not wait. Every other request continues in
`_WaitingRequest.proceed`.

As in Kafka, a malformed request, unknown API key or unsupported version closes the connection without a response. The
exception is an unsupported ApiVersions version, which gets a v0 response so that any client can discover the supported
versions.

The dispatcher also bounds the cost of a request (docs/design/adr/0021-bounded-requests.md). A large request is decoded
in an executor, and a large response is encoded in time slices. Exceeding odradek.request.max.elements or
odradek.response.max.bytes closes the connection.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Final

from odradek.broker.api.handler_runner import HandlerRunner
from odradek.broker.network.memory import LONG_WAIT_S, Holders, ResponseMemory
from odradek.broker.network.pipeline import PendingRequest
from odradek.broker.network.route import CloseConnection, EncodedResponse, RequestContext, Route
from odradek.broker.partition.purgatory import DelayedOperation
from odradek.broker.quota.clients import ClientQuotas
from odradek.broker.runtime.errors import exc_info_if_unexpected, is_descriptor_shortage
from odradek.broker.runtime.fair_semaphore import FairSemaphore
from odradek.broker.runtime.instruments import BrokerStats
from odradek.broker.runtime.limits import MAX_LARGE_REQUESTS
from odradek.broker.runtime.request_errors import RequestError
from odradek.broker.runtime.slicing import SLICE_NS
from odradek.broker.runtime.tasks import TaskOwner
from odradek.broker.runtime.waiting import resolve
from odradek.broker.security.acl import CLUSTER_ACTION
from odradek.broker.security.authorizer import StandardAuthorizer
from odradek.protocol.api_codec import ApiCodec
from odradek.protocol.api_keys import ApiKey
from odradek.protocol.codec.writer import Writer
from odradek.protocol.errors import ErrorCode, MessageTooLarge, ProtocolError
from odradek.protocol.headers import RequestHeader, UnsupportedVersion, encode_response_frame, guess_client_id
from odradek.protocol.messages.api_versions import ApiVersion, ApiVersionsResponse
from odradek.storage.env.log_rate_limiter import LogRateLimiter

logger: Final = logging.getLogger(__name__)

MAX_INLINE_ELEMENTS: Final = 4096
LARGE_RESPONSE_BYTES: Final = 4 * 1024 * 1024
"""Requests that exceed either threshold need a slot, which bounds their total memory."""
SLOT_LEASE_S: Final = 10.0
"""A request that takes longer, for example because it waits for a disk, continues without its slot."""
SMALL_RESPONSE_BYTES: Final = 64 * 1024
"""An unfinished response up to this size neither waits for a slot nor counts towards a limit."""
ABANDONED_REQUEST_BYTES: Final = 16 * 1024
"""The estimated memory of a handler that outlives its connection, and that `max.connections` thus does not limit."""
_DRAIN_POLL_INTERVAL_S: Final = 0.01
_UNSUPPORTED_WARNING_INTERVAL_S: Final = 60.0
_STEPS_PER_CLOCK_READ: Final = 8
_MALFORMED: Final = "malformed request"
_TOO_LARGE: Final = object()
_TLS_HANDSHAKE_PREFIX: Final = 0x1603


class RequestDispatcher:
    """Routes request frames to their handlers and encodes the responses.

    Args:
        routes: The handler table. It must include ApiVersions.
        run_in_executor: Decodes large requests.
        authorizer: Enforces ACLs. None allows every operation.
        unsent: The responses that clients are reading. Listings wait while they use much memory.
        tasks: Owns the handlers that use a timeout or outlive their connection.
    """

    def __init__(
        self,
        routes: dict[ApiKey, Route],
        stats: BrokerStats,
        quotas: ClientQuotas,
        monotonic_ns: Callable[[], int],
        run_in_executor: Callable[[Callable[[], Any], str], Awaitable[Any]],
        authorizer: StandardAuthorizer | None = None,
        unsent: ResponseMemory | None = None,
        tasks: TaskOwner | None = None,
    ) -> None:
        self.unsent = unsent or ResponseMemory(stats.limits.responses)
        self.oversized_response_slot = FairSemaphore(1)  # for a response above the backlog limit
        self._authorizer = authorizer
        self._run_in_executor = run_in_executor
        self._inline_elements = min(MAX_INLINE_ELEMENTS, stats.limits.request_elements.maximum)
        self.request_backlog: Holders[PendingRequest] = Holders(stats.limits.waiting_requests)
        self.response_backlog: Holders[PendingRequest] = Holders(stats.limits.waiting_responses)
        self.tasks = TaskOwner("dispatcher") if tasks is None else tasks
        self._stats = stats
        self._quotas = quotas
        self.monotonic_ns = monotonic_ns
        api_versions_route = routes[ApiKey.API_VERSIONS]
        self._api_versions_range = api_versions_route.min_version, api_versions_route.max_version
        self._routes = {int(key): _RouteEntry(route, stats) for key, route in routes.items()}
        self._unsupported_log = LogRateLimiter(_UNSUPPORTED_WARNING_INTERVAL_S)

    def execute(self, frame: memoryview, context: RequestContext) -> list[Any] | PendingRequest:
        """Handle one request. See `Dispatcher.execute`."""
        started_ns = self.monotonic_ns()
        try:
            entry, position = self._route(frame, context)
        except UnsupportedVersion as unsupported:
            return self._handle_unsupported_version(unsupported, frame, context)
        try:
            codec = entry.codecs.get(context.api_version)
            if codec is None:
                codec = entry.codecs[context.api_version] = ApiCodec(entry.api_key, context.api_version)
            request = codec.request_decoder.decode(frame, position, self._inline_elements)
        except MessageTooLarge:
            request = _TOO_LARGE
        except ProtocolError:
            entry.stats.malformed_count += 1
            entry.record_error(context, _MALFORMED)
            raise
        except OSError as import_failure:  # the codec is imported on first use, which needs a file descriptor
            raise entry.record_failure(import_failure, context) from import_failure
        if request is _TOO_LARGE:
            waiting = _WaitingRequest(self, entry, context, started_ns)
            return waiting.start(waiting.handle_large(frame, position))
        if entry.listing_slots is not None and entry.is_listing(request):
            waiting = _WaitingRequest(self, entry, context, started_ns)
            return waiting.start(waiting.handle_listing(request, len(frame), entry.listing_slots))
        try:
            result = self.call_handler(entry, request, context, len(frame), started_ns)
            if not (isinstance(result, DelayedOperation) or hasattr(result, "__await__")):
                result = entry.encode(result, context)
        except Exception as failure:
            raise entry.record_failure(failure, context) from failure
        if not isinstance(result, list):
            return _WaitingRequest(self, entry, context, started_ns).start(result)
        entry.stats.latency.observe((self.monotonic_ns() - started_ns) / 1e9)
        return result

    def _route(self, frame: memoryview, context: RequestContext) -> tuple[_RouteEntry, int]:
        """Reset the context for a new request, and return the route and the position of the body."""
        try:
            header = RequestHeader(frame)
        except ProtocolError as failure:
            if not isinstance(failure, UnsupportedVersion):
                self._stats.rejected_frames += 1
                _record_unread_request(self._stats, context, -1, _MALFORMED)
            raise
        entry = self._routes.get(header.api_key)
        if entry is None or not entry.min_version <= header.api_version <= entry.route.max_version:
            raise UnsupportedVersion(header.api_key, header.api_version, header.correlation_id)
        entry.stats.received_bytes += len(frame)
        context.api_key, context.api_version = header.api_key, header.api_version
        context.correlation_id, context.client_id = header.correlation_id, header.client_id or ""
        context.should_close = context.continues_after_disconnect = False
        context.request_quotas = None
        context.authorizer = self._authorizer
        if entry.route.has_group_id:
            context.group_id = ""
        if self.request_backlog.tenants and entry.route.is_pipelined:  # no other limit covers an abandoned Produce
            _check_backlog(self.request_backlog, 0, context.tenant)
        return entry, header.body_position

    def call_handler(self, entry: _RouteEntry, request: Any, context: RequestContext, size: int, start_ns: int) -> Any:
        """Start recording the request's quota usage, if its client has a quota, and return the handler's result."""
        if entry.route.has_group_id:
            context.group_id = request.group_id or ""
        quotas = self._quotas
        if quotas.is_active and quotas.has_quota(context.principal, context.client_id):
            context.request_quotas = quotas.create_request_quotas(context.principal, context.client_id, size, start_ns)
            if entry.route.is_quota_exempt and context.is_authorized(CLUSTER_ACTION, audit=False):
                context.request_quotas.exempt_from_request_quota()
        return entry.route.handler(request, context)

    async def decode_large(self, entry: _RouteEntry, frame: memoryview, position: int, context: RequestContext) -> Any:
        """Decode a large request in the executor and return it, or raise CloseConnection."""
        limit = self._stats.limits.request_elements
        request = await self._run_in_executor(
            partial(_try_decode, entry.codecs[context.api_version], frame, position, limit.maximum), context.tenant
        )
        if isinstance(request, MessageTooLarge):
            limit.record_hit(context.tenant)
            raise CloseConnection(f"request exceeds {limit}")
        if isinstance(request, ProtocolError):
            entry.stats.malformed_count += 1
            raise CloseConnection(f"{_MALFORMED}: {request}")
        return request

    def record_invalid_frame(self, size: int, context: RequestContext) -> None:
        """See `Dispatcher.record_invalid_frame`."""
        if size >> 16 == _TLS_HANDSHAKE_PREFIX:
            reason = "TLS handshake on a listener without TLS"
        else:
            reason = "not a Kafka request, or larger than socket.request.max.bytes"
        _record_unread_request(self._stats, context, -1, reason)

    def _handle_unsupported_version(
        self, unsupported: UnsupportedVersion, frame: memoryview, context: RequestContext
    ) -> list[Any]:
        """Return a v0 error response if the API is ApiVersions. For any other API, raise CloseConnection."""
        self._stats.rejected_frames += 1
        if unsupported.api_key != ApiKey.API_VERSIONS:
            _record_unread_request(
                self._stats, context, unsupported.api_key, f"unsupported version {unsupported.api_version}"
            )
            served_key = unsupported.api_key if unsupported.api_key in self._routes else None
            if self._unsupported_log.allow(self.monotonic_ns() / 1e9, served_key):
                logger.warning(
                    "closing connection after an unsupported request "
                    "api=%s version=%d client_id=%.200r peer=%s listener=%s",
                    unsupported.api_name,
                    unsupported.api_version,
                    guess_client_id(frame),
                    context.client_host,
                    context.listener.name,
                )
            raise CloseConnection(str(unsupported))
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


class _WaitingRequest(PendingRequest):
    """A request that has left the straight path, from its first wait until its response."""

    def __init__(
        self, dispatcher: RequestDispatcher, entry: _RouteEntry, context: RequestContext, started_ns: int
    ) -> None:
        super().__init__(context)
        self._dispatcher = dispatcher
        self._entry = entry
        self._slots = entry.slots
        self._lease: asyncio.TimerHandle | None = None  # set while the request has one of those slots
        self._started_ns = started_ns
        self._delayed_at_ns: int | None = None

    def start(self, result: Any) -> list[Any] | PendingRequest:
        """Proceed as far as possible, and return or raise like `Dispatcher.execute`."""
        self.proceed(result)
        if isinstance(self.outcome, list):
            return self.outcome
        if self.outcome is not None:
            raise CloseConnection(str(self.outcome))
        self._delayed_at_ns = self._dispatcher.monotonic_ns()
        return self

    def proceed(self, result: Any) -> None:
        """Take the result of one stage to the next. A request may skip stages, but it never returns to one."""
        context, tasks = self.context, self._dispatcher.tasks
        if hasattr(result, "__await__"):
            # 1. The handler runs to its end. `handle_large` and `handle_listing` wait for a slot before they call it.
            self.waiter = runner = HandlerRunner(result, context, tasks, self.proceed, self._fail)
            runner.step()
        elif isinstance(result, DelayedOperation):
            # 2. The response waits in a purgatory. A client over its quota may not pipeline in the meantime.
            self._release_slot()
            quotas = context.request_quotas
            if quotas is not None:
                quotas.pause_timer()
            result.set_callbacks(self.proceed, self._fail)
            self.delay(result, self._entry.route.is_pipelined and (quotas is None or not quotas.is_throttled))
        elif not isinstance(result, list) and not isinstance(result, Writer):
            # 3. The response is encoded, unless it is large.
            try:
                encoded = self._entry.encode(result, context)
            except Exception as failure:
                self._fail(failure)
            else:
                self.proceed(encoded)
        elif isinstance(result, Writer):
            # 4. A large response is encoded in time slices, also for a client that has half-closed its connection.
            context.continues_after_disconnect = True
            runner = HandlerRunner(self._encode_large(result), context, tasks, self.proceed, self._fail)
            self.delay(runner, False)
            runner.step()
        else:
            # 5. The connection gets the buffers.
            self._record_latency()
            self.finish(result)

    async def handle_large(self, frame: memoryview, position: int) -> Any:
        """Wait for a slot, then decode and handle a request that is too large to decode on the event loop."""
        dispatcher, entry, context = self._dispatcher, self._entry, self.context
        _check_backlog(dispatcher.request_backlog, 0, context.tenant)
        if not context.owns_frame:
            frame = memoryview(bytearray(frame))
        context.owns_frame = True
        context.continues_after_disconnect = True  # an acks=0 producer may close immediately
        await self._acquire_slot()
        started_ns = dispatcher.monotonic_ns()
        request = await dispatcher.decode_large(entry, frame, position, context)
        if entry.route.is_rebalance:
            # It waits for other members, whose requests need the slot, and keeps few of its elements meanwhile.
            self._release_slot()
        context.continues_after_disconnect = False
        return await resolve(dispatcher.call_handler(entry, request, context, len(frame), started_ns))

    async def handle_listing(self, request: Any, size: int, slots: FairSemaphore) -> Any:
        """Wait for one of `slots`, then handle a small request whose result may be large."""
        dispatcher, entry, context = self._dispatcher, self._entry, self.context
        self._slots = slots
        await self._acquire_slot()
        for _ in range(round(LONG_WAIT_S / _DRAIN_POLL_INTERVAL_S)):
            if not (entry.is_latest_response_large and dispatcher.unsent.is_draining(context.tenant)):
                break
            await asyncio.sleep(_DRAIN_POLL_INTERVAL_S)
        return await resolve(dispatcher.call_handler(entry, request, context, size, dispatcher.monotonic_ns()))

    async def _encode_large(self, writer: Writer) -> list[Any]:
        """Complete a response. As it grows, it needs space in the backlog, then a slot, then the oversized slot."""
        backlog, tenant = self._dispatcher.response_backlog, self.context.tenant
        self._encode_slice(writer, SMALL_RESPONSE_BYTES)
        self._entry.is_latest_response_large = not writer.is_complete or writer.size > SMALL_RESPONSE_BYTES
        while not writer.is_complete and self._lease is None:
            if writer.size > SMALL_RESPONSE_BYTES:
                _check_backlog(backlog, writer.size, tenant)
                backlog.update(self, writer.size, tenant)
            await asyncio.sleep(0)
            max_bytes = SMALL_RESPONSE_BYTES if backlog.limit.is_half_used else LARGE_RESPONSE_BYTES
            if writer.size > max_bytes:
                await self._acquire_slot()
            else:
                self._encode_slice(writer, max_bytes)
            backlog.remove(self)
        await self._encode_in_turns(writer, backlog.limit.maximum)
        if not writer.is_complete:
            async with self._dispatcher.oversized_response_slot.hold(tenant):
                await self._encode_in_turns(writer, self._entry.response_limit.maximum)
        self._entry.record_sampled_errors(writer, self.context)
        self.context.request_quotas = None
        return writer.buffers

    async def _encode_in_turns(self, writer: Writer, max_bytes: int) -> None:
        while not writer.is_complete and writer.size <= max_bytes:
            await asyncio.sleep(0)
            self._encode_slice(writer, max_bytes)

    def _encode_slice(self, writer: Writer, max_bytes: int) -> None:
        """Encode for one time slice, or until the size exceeds `max_bytes`."""
        monotonic_ns, limit = self._dispatcher.monotonic_ns, self._entry.response_limit
        end_ns, step_count = monotonic_ns() + SLICE_NS, 0
        while not writer.is_complete and writer.size <= max_bytes:
            writer.step()
            if writer.size > limit.maximum:
                raise self._entry.reject_response(self.context)
            step_count += 1
            if not step_count % _STEPS_PER_CLOCK_READ and monotonic_ns() >= end_ns:
                break
        if self.context.request_quotas is not None:
            self.context.request_quotas.record_response_encoding_time()

    async def _acquire_slot(self) -> None:
        await self._slots.acquire(self.context.tenant)
        self._lease = asyncio.get_running_loop().call_later(SLOT_LEASE_S, self._release_slot)

    def _release_slot(self) -> None:
        if self._lease is not None:
            self._lease.cancel()
            self._lease = None
            self._slots.release(self.context.tenant)

    def _fail(self, failure: BaseException) -> None:
        self._dispatcher.response_backlog.remove(self)
        if isinstance(failure, Exception):
            self._record_latency()
            self.finish(self._entry.record_failure(failure, self.context))
        else:
            self.finish(CloseConnection("request cancelled"))

    def _record_latency(self) -> None:
        stats, now_ns, delayed_at_ns = self._entry.stats, self._dispatcher.monotonic_ns(), self._delayed_at_ns
        if delayed_at_ns is None:
            stats.latency.observe((now_ns - self._started_ns) / 1e9)
        else:
            stats.observe_delayed((delayed_at_ns - self._started_ns) / 1e9, (now_ns - delayed_at_ns) / 1e9)

    def finish(self, outcome: list[Any] | Exception) -> None:
        """Also release the slot."""
        self._release_slot()
        super().finish(outcome)

    def abandon(self) -> None:
        """Also count a handler that continues, and give it an owner. The connection calls this again when it ends."""
        if self.survives_disconnect and isinstance(self.waiter, HandlerRunner):
            self._dispatcher.request_backlog.update(self, ABANDONED_REQUEST_BYTES, self.context.tenant)
            self.waiter.move_to_task()
        else:
            self._dispatcher.request_backlog.remove(self)
        super().abandon()


class _RouteEntry:
    """A route with its codecs and request statistics."""

    def __init__(self, route: Route, stats: BrokerStats) -> None:
        self.route = route
        limits = stats.limits
        self.slots = limits.large_rebalance_slots if route.is_rebalance else limits.large_request_slots
        may_list = bool(route.is_listing) or route.api_key is ApiKey.METADATA
        self.listing_slots = FairSemaphore(MAX_LARGE_REQUESTS + 1) if may_list else None
        self.is_latest_response_large = False
        self.api_key = int(route.api_key)
        self.stats = stats.for_api(route.api_key.name.lower())
        self.response_limit = stats.limits.response_size
        self.min_version = route.min_accepted_version
        self.codecs: dict[int, ApiCodec] = {}  # by version; created on first use, to keep startup fast
        self._broker_stats = stats

    def is_listing(self, request: Any) -> bool:
        limits = self._broker_stats.limits
        if self.is_latest_response_large and (limits.waiting_responses.is_half_used or limits.responses.is_half_used):
            return True  # a burst of similar requests waits instead of exhausting the memory
        is_listing = self.route.is_listing
        return is_listing if isinstance(is_listing, bool) else is_listing(request)

    def encode(self, response: Any, context: RequestContext) -> list[Any] | Writer:
        """Apply quotas to a handler's result and count its errors. Return its buffers, or an unfinished writer."""
        quotas, version = context.request_quotas, context.api_version
        throttle_ms = quotas.record_and_get_throttle_ms() if quotas is not None else 0
        if context.should_close:
            if response is not None:
                self._count_unsent_errors(response, context)
            raise CloseConnection("request failed and has no response to carry the error (acks=0)")
        context.throttle_ms = throttle_ms
        if throttle_ms and hasattr(response, "throttle_time_ms"):
            response.throttle_time_ms = throttle_ms
        buffers: list[Any]
        if response is None:
            buffers, size = [], 0
        elif type(response) is EncodedResponse:
            body = response.with_throttle_time(throttle_ms).body if throttle_ms else response.body
            buffers, size = encode_response_frame(body, self.api_key, version, context.correlation_id), len(body)
        else:
            writer = self.codecs[version].encode_response(response, context.correlation_id, self.stats.errors)
            buffers, size = writer.buffers, writer.size
            if not writer.is_complete and size <= self.response_limit.maximum:
                return writer
            if writer.error_samples:
                self.record_sampled_errors(writer, context)
        if size > self.response_limit.maximum:
            raise self.reject_response(context)
        self.is_latest_response_large = size > SMALL_RESPONSE_BYTES
        if quotas is not None:
            quotas.record_response_encoding_time()
            context.request_quotas = None
        return buffers

    def reject_response(self, context: RequestContext) -> CloseConnection:
        self.response_limit.record_hit(context.tenant)
        return CloseConnection(f"response exceeds {self.response_limit}")

    def record_sampled_errors(self, writer: Writer, context: RequestContext) -> None:
        for code, topic, group_id in writer.error_samples:
            self.record_error(context, code, topic, group_id)

    def _count_unsent_errors(self, response: Any, context: RequestContext) -> None:
        writer = self.codecs[context.api_version].encode_response(response, context.correlation_id, self.stats.errors)
        writer.discard()
        self.record_sampled_errors(writer, context)

    def record_error(
        self, context: RequestContext, error: int | str, topic: str | bytes = "", group_id: str = ""
    ) -> None:
        """Add an error code, or the reason for closing the connection, to the recent request errors."""
        log = self._broker_stats.request_errors
        if log is not None:
            if self.route.has_group_id and not group_id:
                group_id = context.group_id
            log.add(
                RequestError(
                    self.api_key, error, topic, group_id, context.client_id, context.client_host, context.principal
                )
            )

    def record_failure(self, failure: Exception, context: RequestContext) -> CloseConnection:
        """Count a failed request, log it unless the handler chose to close, and return the reason for closing."""
        self.stats.failed_count += 1
        self.record_error(context, str(failure) if isinstance(failure, CloseConnection) else "internal error")
        if isinstance(failure, CloseConnection):
            return failure.with_traceback(None)  # its frames would keep the request and response in a reference cycle
        logger.log(
            logging.WARNING if is_descriptor_shortage(failure) else logging.ERROR,
            "request failed api=%s version=%d reason=%s",
            self.route.api_key.name, context.api_version, failure, exc_info=exc_info_if_unexpected(failure),
        )  # fmt: skip
        return CloseConnection("request handler failed")


def _check_backlog(backlog: Holders[PendingRequest], size: int, tenant: str) -> None:
    if backlog.tenants and size > backlog.limit.available(tenant):
        backlog.limit.record_hit(tenant)
        raise CloseConnection(f"the unfinished requests exceed their part of {backlog.limit.name}")


def _record_unread_request(stats: BrokerStats, context: RequestContext, api_key: int, reason: str) -> None:
    """Record a request that closes its connection before the client id is known."""
    if stats.request_errors is not None:
        stats.request_errors.add(RequestError(api_key, reason, "", "", "", context.client_host, context.principal))


def _try_decode(codec: ApiCodec, frame: memoryview, position: int, max_elements: int) -> Any:
    """Return the request, or an error that does not reference the partly decoded request."""
    try:
        return codec.request_decoder.decode(frame, position, max_elements)
    except ProtocolError as failure:
        return type(failure)(str(failure))
