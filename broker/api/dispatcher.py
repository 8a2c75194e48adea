"""Request dispatch: parse the header, find the route, decode, run the handler and encode the response.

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
from collections.abc import Awaitable, Callable, Coroutine
from functools import partial
from itertools import islice
from typing import Any, Final

from odradek.broker.network.connection import CloseConnection, PendingRequest
from odradek.broker.network.memory import LONG_WAIT_S, Holders, ResponseMemory
from odradek.broker.network.route import EncodedResponse, RequestContext, Route, RouteCodec
from odradek.broker.network.run_queue import get_run_queue
from odradek.broker.partition.purgatory import DelayedOperation
from odradek.broker.quota.clients import ClientQuotas, RequestQuotas
from odradek.broker.runtime.errors import exc_info_if_unexpected, is_descriptor_shortage
from odradek.broker.runtime.fair_semaphore import FairSemaphore
from odradek.broker.runtime.instruments import BrokerStats
from odradek.broker.runtime.limits import MAX_LARGE_REQUESTS
from odradek.broker.runtime.request_errors import RequestError
from odradek.broker.runtime.resource_limit import ResourceLimit
from odradek.broker.runtime.slicing import TimeSlice, run_in_turns
from odradek.broker.runtime.tasks import TaskOwner, start_inline
from odradek.broker.security.authorizer import StandardAuthorizer
from odradek.protocol.api_codec import ApiCodec
from odradek.protocol.api_keys import ApiKey
from odradek.protocol.codec.writer import MAX_ERROR_SAMPLES
from odradek.protocol.errors import ErrorCode, MessageTooLarge, ProtocolError
from odradek.protocol.headers import (
    UnsupportedVersion,
    decode_request_header,
    encode_response_frame,
)
from odradek.protocol.messages.api_versions import ApiVersion, ApiVersionsResponse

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
_MAX_SCANNED_ERRORS: Final = 256
_MALFORMED: Final = "malformed request"
_TLS_HANDSHAKE_PREFIX: Final = 0x1603


def _check_backlog(backlog: Holders[PendingRequest], size: int, tenant: str) -> None:
    if backlog.tenants and size > backlog.limit.available(tenant):
        backlog.limit.record_hit(tenant)
        raise CloseConnection(f"the unfinished requests exceed their part of {backlog.limit.name}")


class _ResponseEncoder:
    """Encodes a response message with the declared codec, one time slice at a time."""

    __slots__ = ("_context", "_entry", "_quotas", "_time_slice", "writer")

    def __init__(
        self, response: Any, context: RequestContext, entry: _RouteEntry, quotas: RequestQuotas | None
    ) -> None:
        codec = entry.get_codec(context.api_version)
        self.writer = codec.encode_response(response, context.correlation_id, entry.stats.errors)
        self._entry = entry
        self._context = context
        self._quotas = quotas
        self._time_slice = TimeSlice()

    def advance(self, pause_bytes: int) -> bool:
        """Encode for one time slice or until the size exceeds `pause_bytes`. Return whether `frame` is complete."""
        if self._quotas is not None:
            self._quotas.resume_timer()
        writer = self.writer
        while not writer.is_complete:
            writer.step()
            if self._time_slice.step() or writer.size > min(pause_bytes, self._entry.response_limit.maximum):
                break
        _check_response_size(writer.size, self._entry.response_limit, self._context)
        if writer.is_complete:
            for code, topic, group_id in writer.error_samples:
                self._entry.record_error(self._context, code, topic, group_id)
        if self._quotas is not None:
            self._quotas.record_response_encoding_time()
        return writer.is_complete


def _check_response_size(size: int, limit: ResourceLimit, context: RequestContext) -> None:
    if size > limit.maximum:
        limit.record_hit(context.tenant)
        raise CloseConnection(f"response exceeds {limit}")


def _record_unread_request(stats: BrokerStats, context: RequestContext, api_key: int, reason: str) -> None:
    """Record a request that closes its connection before the client id is known."""
    if stats.request_errors is not None:
        stats.request_errors.add(RequestError(api_key, reason, "", "", "", context.client_host, context.principal))


class _RouteEntry:
    """A route with its request statistics."""

    __slots__ = (
        "_broker_stats",
        "_codec",
        "_codecs",
        "api_key",
        "has_group_id",
        "is_latest_response_large",
        "listing_slots",
        "response_limit",
        "route",
        "slots",
        "stats",
    )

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
        self.has_group_id = route.has_group_id
        self._codec = route.codec
        self._codecs: dict[int, ApiCodec] = {}
        self._broker_stats = stats

    def is_listing(self, request: Any) -> bool:
        limits = self._broker_stats.limits
        if self.is_latest_response_large and (limits.waiting_responses.is_half_used or limits.responses.is_half_used):
            return True  # a burst of similar requests waits instead of exhausting the memory
        is_listing = self.route.is_listing
        return is_listing if isinstance(is_listing, bool) else is_listing(request)

    def decode(self, frame: memoryview, position: int, version: int, max_elements: int) -> Any:
        """Decode a request body. Message classes are imported on first use, to keep startup fast."""
        if self._codec is not None:
            return self._codec.decode(frame, position, version, max_elements)
        return self.get_codec(version).decode_request(frame, position, max_elements)

    def get_codec(self, version: int) -> ApiCodec:
        if version not in self._codecs:
            self._codecs[version] = ApiCodec(self.api_key, version)
        return self._codecs[version]

    def respond(self, response: Any, context: RequestContext, is_large: bool) -> list[Any] | _ResponseEncoder:
        """Apply quotas to a handler's result and count its errors. Return its buffers, or an unfinished encoder."""
        quotas, context.request_quotas = context.request_quotas, None
        throttle_ms = quotas.record_and_get_throttle_ms() if quotas is not None else 0
        if context.should_close:
            if response is not None and self._codec is not None:
                self._count_errors(self._codec, response, context)
            raise CloseConnection("request failed and has no response to carry the error (acks=0)")
        context.throttle_ms = throttle_ms
        if response is None:
            return []
        if type(response) is EncodedResponse:
            body = response.with_throttle_time(throttle_ms).body if throttle_ms else response.body
            _check_response_size(len(body), self.response_limit, context)
            self.is_latest_response_large = len(body) > SMALL_RESPONSE_BYTES
            buffers = encode_response_frame(body, self.api_key, context.api_version, context.correlation_id)
        else:
            if throttle_ms and hasattr(response, "throttle_time_ms"):
                response.throttle_time_ms = throttle_ms
            codec = self._codec
            if is_large and codec is not None and codec.to_message is not None:
                message = codec.to_message(response)
                if message is not None:
                    response, codec = message, None
            if codec is None:
                encoder = _ResponseEncoder(response, context, self, quotas)
                is_complete = encoder.advance(SMALL_RESPONSE_BYTES)
                self.is_latest_response_large = not is_complete or encoder.writer.size > SMALL_RESPONSE_BYTES
                return encoder.writer.buffers if is_complete else encoder
            self._count_errors(codec, response, context)
            buffers = codec.encode(response, context.api_version, context.correlation_id)
        if quotas is not None:
            quotas.record_response_encoding_time()
        return buffers

    def _count_errors(self, codec: RouteCodec, response: Any, context: RequestContext) -> None:
        codes: list[int] = []
        codec.collect_error_codes(response, codes)
        if codes:
            self.stats.count_errors(codes)
            if codec.iter_errors is not None:
                errors = dict.fromkeys(islice(codec.iter_errors(response), _MAX_SCANNED_ERRORS))
                for code, topic in list(errors)[:MAX_ERROR_SAMPLES]:
                    self.record_error(context, code, topic)

    def record_error(
        self, context: RequestContext, error: int | str, topic: str | bytes = "", group_id: str = ""
    ) -> None:
        """Add an error code, or the reason for closing the connection, to the recent request errors."""
        log = self._broker_stats.request_errors
        if log is not None:
            if self.has_group_id and not group_id:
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


class _DispatchedRequest(PendingRequest):
    """A request that is large, has a large response, or whose handler has suspended or delayed the response."""

    __slots__ = (
        "_delayed_at_ns",
        "_dispatcher",
        "_entry",
        "_is_encoding",
        "_is_large",
        "_lease",
        "_slots",
        "_started_ns",
    )

    def __init__(
        self, entry: _RouteEntry, context: RequestContext, started_ns: int, dispatcher: RequestDispatcher
    ) -> None:
        super().__init__(context)
        self._entry = entry
        self._dispatcher = dispatcher
        self._is_large = False
        self._is_encoding = False
        self._lease: asyncio.TimerHandle | None = None  # set while the request has a slot
        self._slots = entry.slots
        self._started_ns = started_ns
        self._delayed_at_ns = dispatcher.monotonic_ns()

    def abandon(self) -> None:
        """Also count a handler that continues."""
        backlog, task = self._dispatcher.request_backlog, self.waiter
        if self.survives_disconnect and isinstance(task, asyncio.Task):
            backlog.update(self, ABANDONED_REQUEST_BYTES, self.context.tenant)
            task.add_done_callback(lambda _: backlog.remove(self))
        super().abandon()

    async def _acquire_slot(self) -> None:
        await self._slots.acquire(self.context.tenant)
        self._lease = asyncio.get_running_loop().call_later(SLOT_LEASE_S, self._release_slot)

    def _release_slot(self) -> None:
        if self._lease is not None:
            self._lease.cancel()
            self._lease = None
            self._slots.release(self.context.tenant)

    async def handle_large(self, frame: memoryview, position: int) -> None:
        """Wait for a slot, then decode and handle a request that is too large to decode on the event loop."""
        self._is_large = True
        await self._handle_with_slot(partial(self._decode_and_handle, frame, position))

    async def handle_listing(self, request: Any, size: int, slots: FairSemaphore) -> None:
        """Wait for one of `slots`, then handle a small request whose result may be large."""
        self._slots = slots
        await self._handle_with_slot(partial(self._handle_decoded, request, size))

    async def continue_listing(self, continuation: Coroutine[Any, Any, None]) -> None:
        """Run the rest of a suspended `handle_listing`."""
        self.is_awaiting_task = False
        await continuation

    async def _handle_with_slot(self, handle: Callable[[], Coroutine[Any, Any, Any]]) -> None:
        await self._acquire_slot()
        try:
            await self.await_handler(handle())
        finally:
            if not self._is_encoding:
                self._release_slot()

    async def _decode_and_handle(self, frame: memoryview, position: int) -> Any:
        entry, context = self._entry, self.context
        request = await self._dispatcher.decode_large(entry, frame, position, context)
        if entry.route.is_rebalance:
            # It waits for other members, whose requests need the slot, and keeps few of its elements meanwhile.
            self._release_slot()
        return await self._call_handler(request)

    async def _handle_decoded(self, request: Any, size: int) -> Any:
        for _ in range(round(LONG_WAIT_S / _DRAIN_POLL_INTERVAL_S)):
            if not (self._entry.is_latest_response_large and self._dispatcher.unsent.is_draining(self.context.tenant)):
                break
            await asyncio.sleep(_DRAIN_POLL_INTERVAL_S)
        self._dispatcher.attach_quotas(self._entry, self.context, size, self._dispatcher.monotonic_ns())
        return await self._call_handler(request)

    async def _call_handler(self, request: Any) -> Any:
        entry, context = self._entry, self.context
        context.continues_after_disconnect = False
        result = entry.route.handler(request, context)
        if not hasattr(result, "__await__"):
            return result
        return await (result if context.request_quotas is None else context.request_quotas.run_timed(result))

    def continue_encoding(self, encoder: _ResponseEncoder) -> None:
        """Encode the rest of the response in a task, which is cancelled if the connection closes.

        Raises:
            CloseConnection: Unfinished responses use too much memory.
        """
        self._count_response(encoder)
        self._is_encoding = True
        self.context.continues_after_disconnect = True  # a client that has only half-closed gets its response
        task = self._dispatcher.tasks.spawn("encode", self._encode(encoder))
        task.add_done_callback(self._on_encoding_done)
        self.delay(task, False)

    def _on_encoding_done(self, task: object) -> None:
        self._dispatcher.response_backlog.remove(self)
        self._release_slot()

    def _count_response(self, encoder: _ResponseEncoder) -> None:
        if self._lease is None and encoder.writer.size > SMALL_RESPONSE_BYTES:
            backlog = self._dispatcher.response_backlog
            backlog.remove(self)
            _check_backlog(backlog, encoder.writer.size, self.context.tenant)
            backlog.update(self, encoder.writer.size, self.context.tenant)

    def _encode_without_slot(self, encoder: _ResponseEncoder) -> bool:
        """Encode for one time slice. Return False if the response is complete or needs a slot."""
        is_memory_scarce = self._dispatcher.response_backlog.limit.is_half_used
        pause_bytes = SMALL_RESPONSE_BYTES if is_memory_scarce else LARGE_RESPONSE_BYTES
        if encoder.writer.size > pause_bytes or encoder.advance(pause_bytes):
            return False
        self._count_response(encoder)
        return True

    def _encode_until(self, encoder: _ResponseEncoder, pause_bytes: int) -> asyncio.Future[None]:
        return get_run_queue().repeat(
            lambda: not encoder.advance(pause_bytes) and encoder.writer.size <= pause_bytes, self.context.tenant
        )

    async def _encode(self, encoder: _ResponseEncoder) -> None:
        run_queue, tenant = get_run_queue(), self.context.tenant
        try:
            await run_queue.repeat(partial(self._encode_without_slot, encoder), tenant)
            if not encoder.writer.is_complete:
                if self._lease is None:
                    await self._acquire_slot()
                    self._dispatcher.response_backlog.remove(self)
                await self._encode_until(encoder, self._dispatcher.response_backlog.limit.maximum)
            if not encoder.writer.is_complete:
                async with self._dispatcher.oversized_response_slot.hold(tenant):
                    await self._encode_until(encoder, self._entry.response_limit.maximum)
        except Exception as failure:
            self._on_error(failure)
            return
        self._record_and_finish(encoder.writer.buffers)

    async def await_handler(self, handler: Coroutine[Any, Any, Any]) -> None:
        """Run a suspended handler to its end."""
        self.is_awaiting_task = False
        if not self._entry.route.is_pipelined:  # Produce uses the run queue itself
            handler = run_in_turns(handler, self._wait_for_turn)
        try:
            result = await handler
        except Exception as failure:
            self._on_error(failure)
            return
        if isinstance(result, DelayedOperation):
            self.watch(result)
        else:
            self._on_response(result)

    def _wait_for_turn(self) -> asyncio.Future[None]:
        return get_run_queue().wait_for_turn(self.context.tenant)

    def watch(self, operation: DelayedOperation) -> None:
        """Respond when a delayed operation completes. A client over its quota may not pipeline in the meantime."""
        quotas = self.context.request_quotas
        if quotas is not None:
            quotas.pause_timer()
        operation.set_callbacks(self._on_large_response if self._is_large else self._on_response, self._on_error)
        self.delay(operation, self._entry.route.is_pipelined and (quotas is None or not quotas.is_throttled))

    def _on_large_response(self, response: Any) -> None:
        # Completing the operation took long enough, and the run queue may be due in this event loop iteration.
        asyncio.get_running_loop().call_soon(
            get_run_queue().add, partial(self._on_response, response), self.context.tenant
        )

    def _on_response(self, response: Any) -> None:
        try:
            buffers = self._entry.respond(response, self.context, self._is_large)
            if isinstance(buffers, _ResponseEncoder):
                self.continue_encoding(buffers)
                return
        except Exception as failure:
            self._on_error(failure)
            return
        self._record_and_finish(buffers)

    def _on_error(self, failure: Exception) -> None:
        self._record_and_finish(self._entry.record_failure(failure, self.context))

    def _record_and_finish(self, outcome: list[Any] | Exception) -> None:
        self._entry.stats.observe_delayed(
            (self._delayed_at_ns - self._started_ns) / 1e9,
            (self._dispatcher.monotonic_ns() - self._delayed_at_ns) / 1e9,
        )
        self.finish(outcome)


def _start_listing(
    pending: _DispatchedRequest, request: Any, size: int, slots: FairSemaphore
) -> list[Any] | PendingRequest:
    """Handle a listing, without a task if a slot is free and the result is small. May raise CloseConnection."""
    is_done, continuation = start_inline(pending.handle_listing(request, size, slots))
    if not is_done:
        pending.handler = pending.continue_listing(continuation)
        pending.is_awaiting_task = True
    outcome = pending.outcome
    if isinstance(outcome, Exception):
        raise CloseConnection(str(outcome))
    return pending if outcome is None else outcome


class RequestDispatcher:
    """Routes request frames to their handlers and encodes the responses.

    Args:
        routes: The handler table. It must include ApiVersions.
        run_in_executor: Decodes large requests.
        authorizer: Enforces ACLs. None allows every operation.
        unsent: The responses that clients are reading. Listings wait while they use much memory.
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
    ) -> None:
        self.unsent = unsent or ResponseMemory(stats.limits.responses)
        self.oversized_response_slot = FairSemaphore(1)  # for a response above the backlog limit
        self._authorizer = authorizer
        self._run_in_executor = run_in_executor
        self._inline_elements = min(MAX_INLINE_ELEMENTS, stats.limits.request_elements.maximum)
        self.request_backlog: Holders[PendingRequest] = Holders(stats.limits.waiting_requests)
        self.response_backlog: Holders[PendingRequest] = Holders(stats.limits.waiting_responses)
        self.tasks = TaskOwner("dispatcher")
        self._stats = stats
        self._quotas = quotas
        self.monotonic_ns = monotonic_ns
        api_versions_route = routes[ApiKey.API_VERSIONS]
        self._api_versions_range = api_versions_route.min_version, api_versions_route.max_version
        self._routes = {int(key): _RouteEntry(route, stats) for key, route in routes.items()}

    def execute(self, frame: memoryview, context: RequestContext) -> list[Any] | PendingRequest:
        """Handle one request. See `Dispatcher.execute`."""
        started_ns = self.monotonic_ns()
        try:
            header = decode_request_header(frame)
        except UnsupportedVersion as unsupported:
            return self._handle_unsupported_version(unsupported, context)
        except ProtocolError:
            self._stats.rejected_frames += 1
            _record_unread_request(self._stats, context, -1, _MALFORMED)
            raise
        version = header.api_version
        entry = self._routes.get(header.api_key)
        if entry is None or not entry.route.supports(version):
            return self._handle_unsupported_version(
                UnsupportedVersion(header.api_key, version, header.correlation_id), context
            )
        entry.stats.received_bytes += len(frame)
        context.begin_request(entry.api_key, version, header.correlation_id, header.client_id or "")
        if self.request_backlog.tenants and entry.route.is_pipelined:  # no other limit covers an abandoned Produce
            _check_backlog(self.request_backlog, 0, context.tenant)
        context.authorizer = self._authorizer
        if entry.has_group_id:
            context.group_id = ""
        try:
            request = entry.decode(frame, header.body_position, version, self._inline_elements)
        except MessageTooLarge:
            pending = _DispatchedRequest(entry, context, started_ns, self)
            _check_backlog(self.request_backlog, 0, context.tenant)
            pending.handler = pending.handle_large(
                frame if context.owns_frame else memoryview(bytearray(frame)), header.body_position
            )
            context.owns_frame = context.continues_after_disconnect = True  # an acks=0 producer may close immediately
            return pending
        except ProtocolError:
            entry.stats.malformed_count += 1
            entry.record_error(context, _MALFORMED)
            raise
        except OSError as import_failure:  # the codec is imported on first use, which needs a file descriptor
            raise entry.record_failure(import_failure, context) from import_failure
        if entry.has_group_id:
            context.group_id = request.group_id or ""
        if entry.listing_slots is not None and entry.is_listing(request):
            pending = _DispatchedRequest(entry, context, started_ns, self)
            return _start_listing(pending, request, len(frame), entry.listing_slots)
        self.attach_quotas(entry, context, len(frame), started_ns)
        try:
            return self._run_handler(entry, request, context, started_ns)
        except Exception as failure:
            raise entry.record_failure(failure, context) from failure

    def record_invalid_frame(self, size: int, context: RequestContext) -> None:
        """See `Dispatcher.record_invalid_frame`."""
        if size >> 16 == _TLS_HANDSHAKE_PREFIX:
            reason = "TLS handshake on a listener without TLS"
        else:
            reason = "not a Kafka request, or larger than socket.request.max.bytes"
        _record_unread_request(self._stats, context, -1, reason)

    def attach_quotas(self, entry: _RouteEntry, context: RequestContext, size: int, started_ns: int) -> None:
        """Start recording a request's quota usage, if its client has a quota."""
        if self._quotas.is_active and self._quotas.has_quota(context.principal, context.client_id):
            context.request_quotas = self._quotas.create_request_quotas(
                context.principal, context.client_id, size, started_ns
            )
            if entry.route.is_quota_exempt:
                context.request_quotas.exempt_from_request_quota()

    async def decode_large(self, entry: _RouteEntry, frame: memoryview, position: int, context: RequestContext) -> Any:
        """Decode a large request in the executor and return it, or raise CloseConnection."""
        limit, started_ns = self._stats.limits.request_elements, self.monotonic_ns()
        request = await self._run_in_executor(
            partial(_try_decode, entry, frame, position, context.api_version, limit.maximum), context.tenant
        )
        if isinstance(request, MessageTooLarge):
            limit.record_hit(context.tenant)
            raise CloseConnection(f"request exceeds {limit}")
        if isinstance(request, ProtocolError):
            entry.stats.malformed_count += 1
            raise CloseConnection(f"{_MALFORMED}: {request}")
        if entry.has_group_id:
            context.group_id = request.group_id or ""
        self.attach_quotas(entry, context, len(frame), started_ns)
        return request

    def _run_handler(
        self, entry: _RouteEntry, request: Any, context: RequestContext, started_ns: int
    ) -> list[Any] | PendingRequest:
        result = entry.route.handler(request, context)
        if hasattr(result, "__await__"):
            if context.request_quotas is not None and self._quotas.has_request_quota:
                result = context.request_quotas.run_timed(result)
            is_done, result = start_inline(result)
            if not is_done:
                pending = _DispatchedRequest(entry, context, started_ns, self)
                pending.handler = pending.await_handler(result)
                pending.is_awaiting_task = True
                return pending
        if isinstance(result, DelayedOperation):
            pending = _DispatchedRequest(entry, context, started_ns, self)
            pending.watch(result)
            return pending
        buffers = entry.respond(result, context, False)
        if isinstance(buffers, _ResponseEncoder):
            pending = _DispatchedRequest(entry, context, started_ns, self)
            pending.continue_encoding(buffers)
            return pending
        entry.stats.latency.observe((self.monotonic_ns() - started_ns) / 1e9)
        return buffers

    def _handle_unsupported_version(self, unsupported: UnsupportedVersion, context: RequestContext) -> list[Any]:
        """Return a v0 error response if the API is ApiVersions. For any other API, raise CloseConnection."""
        self._stats.rejected_frames += 1
        if unsupported.api_key != ApiKey.API_VERSIONS:
            _record_unread_request(
                self._stats, context, unsupported.api_key, f"unsupported version {unsupported.api_version}"
            )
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


def _try_decode(entry: _RouteEntry, frame: memoryview, position: int, version: int, max_elements: int) -> Any:
    """Return the request, or an error that does not reference the partly decoded request."""
    try:
        return entry.decode(frame, position, version, max_elements)
    except ProtocolError as failure:
        return type(failure)(str(failure))
