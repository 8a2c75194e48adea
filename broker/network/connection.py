"""A client connection, which receives frames, runs one handler at a time and responds in request order.

- Small frames are processed in place in a buffer shared by all connections, so an idle connection needs no buffer. A
  large frame gets a dedicated buffer, and may have to wait for the memory (see `memory.py`).
- A connection processes requests for one time slice, and then waits for its turn in the run queue.
- While a request is pending (such as a delayed fetch or JoinGroup) or the connection is muted by a quota, later
  requests are buffered up to a limit. The socket is still read in the meantime, so that a disconnect is detected.
- Produce is pipelined: once a request has appended its batches and only its response is delayed, later Produce requests
  are processed. Any other request waits for all earlier responses.
- Small responses to small requests may be sent together with those of other connections (see `send_batch.py`).
- Processing pauses while the socket cannot accept earlier responses.
- A request that closes the connection does so after the responses to earlier requests.
- After EOF or a reset, complete requests that were already received are still processed, because an acks=0 producer may
  close immediately after sending. A pending request is cancelled unless its handler set
  `context.continues_after_disconnect`.

A frame is one size-prefixed request. A response may contain regions, which are byte ranges of log segments. A region is
cold if it is not in the page cache, and is then loaded in an executor before it is sent.
"""

from __future__ import annotations

import asyncio
import logging
import mmap
from collections.abc import Callable, Coroutine
from dataclasses import fields
from operator import attrgetter
from typing import Any, Final, Protocol

from odradek.broker.network.memory import RequestMemory, ResponseMemory
from odradek.broker.network.prefetch import PageCacheLoader
from odradek.broker.network.route import TIME_SLICE_NS, RequestContext
from odradek.broker.network.run_queue import get_run_queue
from odradek.broker.network.send_batch import SendBatch
from odradek.broker.network.send_queue import SendQueue, SendStatus, TruncatedRegionError, release_if_region
from odradek.broker.network.transport import Transport
from odradek.broker.runtime.resource_limit import ResourceLimit
from odradek.broker.runtime.tasks import TaskOwner
from odradek.config.views import ListenerConfig
from odradek.protocol.errors import ProtocolError
from odradek.protocol.headers import SIZE_PREFIX_BYTES, unpack_size
from odradek.storage.errors import StorageFailure

logger: Final = logging.getLogger(__name__)

SHARED_BUFFER_BYTES: Final = 256 * 1024
LARGE_FRAME_THRESHOLD_BYTES: Final = SHARED_BUFFER_BYTES // 2
"""Frames larger than this, including the size prefix, get a dedicated buffer.

Reading also pauses once this many unprocessed bytes are buffered. A partly received small frame is always below this
limit, so it never pauses reading, and the rest of the frame can always be received.
"""
RESTRICTED_THRESHOLD_BYTES: Final = 4 * 1024
"""Replaces LARGE_FRAME_THRESHOLD_BYTES, and limits each read, while receive buffers use too much memory."""
CONTENDED_TIMEOUT_FRACTION: Final = 0.1
"""The fraction of the stall timeout that applies while other clients need a connection's resources."""
MAX_PIPELINED_REQUESTS: Final = 1024
"""librdkafka sends one partition per request, so hundreds of requests arrive during an upload to the object store."""
GUARANTEED_PIPELINED_REQUESTS: Final = 64
"""Each further one counts PIPELINED_REQUEST_BYTES towards its tenant's share of the request memory."""
PIPELINED_REQUEST_BYTES: Final = 3 * 1024
MAX_PIPELINED_BYTES: Final = 16 * 1024 * 1024
"""Limit on the total size of a connection's pending requests and of the responses that wait behind them."""
MAX_UNSENT_BYTES: Final = 1024 * 1024
"""When this many bytes are queued, further requests wait until the send queue drains."""
SMALL_REQUEST_BYTES: Final = 1024
"""A request up to this size has few elements, and starts immediately even if others have overrun their time."""
MAX_UNCOUNTED_ID_LENGTH: Final = 1024
"""A connection keeps its latest client id and group id. If they are longer in total, they count as buffered bytes."""
_MAX_CHARACTER_BYTES: Final = 4
_MAX_POLLED_WHILE_QUEUED: Final = 4
"""While the run queue is this short, ignoring a readable socket is cheaper than unregistering it."""
_API_KEY_BYTES: Final = 2
_get_context_fields: Final = attrgetter(*[field.name for field in fields(RequestContext)])
_EMPTY: Final = memoryview(b"")


class CloseConnection(Exception):
    """Raised by the dispatcher to close the connection instead of responding."""


class Cancellable(Protocol):
    """A task or a delayed operation."""

    def cancel(self) -> object:
        """Stop waiting."""


class PendingRequest:
    """A request whose response cannot be sent yet, because it is not ready or because an earlier one is not.

    Attributes:
        context: The request's context.
        handler: The rest of a suspended handler, which the connection runs in a task. It calls `delay` or `finish`.
        is_awaiting_task: Whether the handler has suspended, and its task has not started yet.
        waiter: The handler's task or the delayed operation.
        is_pipelined: Whether later requests of the same API may be processed.
        outcome: The response buffers, the reason to close the connection, or None while waiting.
        size_bytes: The amount that counts towards MAX_PIPELINED_BYTES.
        connection: Set when the connection queues the request.
    """

    __slots__ = (
        "connection",
        "context",
        "handler",
        "is_awaiting_task",
        "is_pipelined",
        "outcome",
        "size_bytes",
        "waiter",
    )

    def __init__(self, context: RequestContext) -> None:
        self.context = context
        self.handler: Coroutine[Any, Any, None] | None = None
        self.is_awaiting_task = False
        self.waiter: Cancellable | None = None
        self.is_pipelined = False
        self.outcome: list[Any] | Exception | None = None
        self.size_bytes = 0
        self.connection: Connection | None = None

    def delay(self, operation: Cancellable, is_pipelined: bool) -> None:
        """Record that the handler has returned and that `operation` will supply the response."""
        self.waiter = operation
        self.is_pipelined = is_pipelined
        self._notify()

    def finish(self, outcome: list[Any] | Exception) -> None:
        """Supply the response buffers, or the reason to close the connection."""
        self.waiter = None
        self.outcome = outcome
        self._notify()

    def _notify(self) -> None:
        self.handler = None
        if self.connection is not None:
            self.connection.on_request_progress(self)

    @property
    def survives_disconnect(self) -> bool:
        """Whether the handler is in the middle of a state change that must not be cancelled."""
        return self.handler is not None and self.context.continues_after_disconnect

    def abandon(self) -> None:
        """Cancel the request or release its response, because the connection has closed."""
        if isinstance(self.outcome, list):
            for buffer in self.outcome:
                release_if_region(buffer)
        elif self.waiter is not None and not self.survives_disconnect:
            if self.is_awaiting_task:
                # A task that is cancelled before it starts never reaches the handler, which would keep its slots and
                # locks. The task's first step only takes over the handler's wait.
                asyncio.get_running_loop().call_soon(self.waiter.cancel)
            else:
                self.waiter.cancel()
            self.waiter = None


class Dispatcher(Protocol):
    """Turns a request frame into response buffers."""

    monotonic_ns: Callable[[], int]
    """Monotonic clock in nanoseconds."""

    def execute(self, frame: memoryview, context: RequestContext) -> list[Any] | PendingRequest:
        """Handle one request.

        Args:
            frame: Request header and body, without the size prefix.
            context: The connection's context, which receives the header fields.

        Returns:
            The response buffers (none if no response is expected), or the request if it has to wait.

        Raises:
            ProtocolError: The request is malformed.
            CloseConnection: The API or version is unsupported, or the handler failed.
        """

    def record_invalid_frame(self, size: int, context: RequestContext) -> None:
        """Record that the connection of `context` is closed because of the size prefix `size`."""


class RequestGate(Protocol):
    """Keeps requests from the dispatcher unless the client is authenticated."""

    def intercept(self, frame: memoryview, context: RequestContext) -> PendingRequest | None:
        """Return None to admit a frame. Otherwise return a request whose handler processes it instead."""

    def record_timeout(self) -> None:
        """Record that the client did not log in before the deadline."""


class ConnectionResources:
    """Buffers and dependencies shared by all connections that use the same dispatcher."""

    __slots__ = (
        "dispatcher",
        "loop",
        "max_frame_bytes",
        "monotonic_ns",
        "on_close",
        "page_loader",
        "request_memory",
        "response_memory",
        "run_queue",
        "send_batch",
        "shared_buffer",
        "tasks",
    )

    def __init__(
        self,
        dispatcher: Dispatcher,
        tasks: TaskOwner,
        max_frame_bytes: int,
        page_loader: PageCacheLoader,
        on_close: Callable[[Connection], None],
        *,
        request_memory: RequestMemory | None = None,
        response_memory: ResponseMemory | None = None,
    ) -> None:
        self.loop = asyncio.get_running_loop()
        self.shared_buffer = memoryview(bytearray(SHARED_BUFFER_BYTES))
        self.request_memory = request_memory or RequestMemory(ResourceLimit())
        self.response_memory = response_memory or ResponseMemory(ResourceLimit())
        self.run_queue = get_run_queue()
        self.send_batch = SendBatch(self.loop)
        self.dispatcher = dispatcher
        self.tasks = tasks
        self.max_frame_bytes = max_frame_bytes
        self.page_loader = page_loader
        self.on_close = on_close
        self.monotonic_ns = dispatcher.monotonic_ns


class Connection:
    """A client connection from accept to close."""

    __slots__ = (
        "_buffered_bytes",
        "_eof_received",
        "_gate",
        "_has_unsent",
        "_id_bytes",
        "_is_buffer_full",
        "_is_reading",
        "_is_resume_scheduled",
        "_is_stopping",
        "_is_waiting_for_memory",
        "_large_buffer",
        "_login_timeout_s",
        "_login_timer",
        "_page_load_task",
        "_pending_bytes",
        "_pipeline_memory_bytes",
        "_previous_frame_bytes",
        "_reserved_at",
        "_resources",
        "_resources_after_login",
        "_transport",
        "_unmute_timer",
        "client_host",
        "closed",
        "context",
        "id",
        "large_frame",
        "large_frame_received_bytes",
        "last_active",
        "listener",
        "on_authenticated",
        "pending",
        "recv_buffer",
        "send_queue",
    )

    def __init__(
        self,
        resources: ConnectionResources,
        transport: Transport,
        listener: ListenerConfig,
        client_host: str,
        connection_id: int,
    ) -> None:
        self._resources = self._resources_after_login = resources
        self._gate: RequestGate | None = None
        self._login_timer: asyncio.TimerHandle | None = None  # set until the client has authenticated
        self._login_timeout_s = 0.0
        self.on_authenticated: Callable[[Connection], None] | None = None
        self._transport = transport
        self.listener = listener
        self.client_host = client_host
        self.id = connection_id
        self.context = RequestContext(connection_id, listener, client_host)
        self.send_queue = SendQueue(transport, resources.page_loader)
        self.recv_buffer = _EMPTY  # received but not yet processed
        self._buffered_bytes = 0  # size of the allocation that `recv_buffer` is a view of
        self._id_bytes = 0  # see MAX_UNCOUNTED_ID_LENGTH
        self._is_buffer_full = False
        self._is_waiting_for_memory = False
        self._reserved_at = 0.0  # when the large frame got its memory
        self._has_unsent = False  # whether the send queue counts towards the response memory
        self._large_buffer: mmap.mmap | None = None  # held until the large frame's handler returns
        self.large_frame: memoryview | None = None  # the large frame being received, a view of that buffer
        self.large_frame_received_bytes = 0
        self.pending: list[PendingRequest] = []  # in request order
        self._previous_frame_bytes = 0
        self._pending_bytes = 0  # the sum of their `size_bytes`
        self._pipeline_memory_bytes = 0  # see GUARANTEED_PIPELINED_REQUESTS
        self._unmute_timer: asyncio.TimerHandle | None = None  # set while muted
        self._is_resume_scheduled = False
        self._page_load_task: asyncio.Task[None] | None = None  # loads the next region into the page cache
        self._is_reading = False
        self._eof_received = False
        self._is_stopping = False
        self.closed = False
        self.last_active = resources.loop.time()

    def start(self) -> None:
        """Start reading from the socket."""
        self._set_reading(True)

    def require_login(self, gate: RequestGate, resources: ConnectionResources, timeout_s: float) -> None:
        """Pass every frame through a gate. Must be called before `start`.

        Args:
            gate: Authenticates the client, and then calls `complete_login`.
            resources: The request memory and frame size limit that apply until then.
            timeout_s: Time from `complete_handshake` in which the client must authenticate.
        """
        self._gate, self._resources, self._login_timeout_s = gate, resources, timeout_s
        self.context.needs_login = True

    def complete_handshake(self) -> None:
        """Start the login deadline, if a login is required, because the transport can now carry requests."""
        if self._gate is not None:
            self._login_timer = self._resources.loop.call_later(self._login_timeout_s, self._expire_login, self._gate)
        elif self.on_authenticated is not None:
            self.on_authenticated(self)

    def _expire_login(self, gate: RequestGate) -> None:
        self.close()
        gate.record_timeout()

    def complete_login(self, principal: str) -> None:
        """Set the client's principal and lift the limits of `require_login`. No frame may be in progress."""
        if self._login_timer is None or self.closed:
            return
        self._login_timer.cancel()
        self._login_timer = None
        buffered = self.recv_buffer
        self._set_recv_buffer(_EMPTY)
        self.context.principal = principal
        self.context.needs_login = False
        self._resources = self._resources_after_login
        self._set_recv_buffer(buffered)
        if self.on_authenticated is not None:
            self.on_authenticated(self)

    def get_request_memory(self) -> RequestMemory:
        """Return the memory that received bytes count towards, which changes at login."""
        return self._resources.request_memory

    def is_busy(self) -> bool:
        """Return True if a request is pending, a response is unsent, or the connection is muted."""
        return bool(self.pending) or self._unmute_timer is not None or bool(self.send_queue)

    def is_waiting_for_broker(self) -> bool:
        """Return True if the client is known to be waiting for a request, a disk read or the end of a throttle.

        While the receive buffer is full, the socket is not read, and the client may have disconnected unnoticed.
        """
        if self.send_queue:
            return self._page_load_task is not None
        return self.is_busy() and not (self._is_buffer_full or self._eof_received)

    def close_if_stalled(self, now: float, timeout_s: float, are_files_scarce: bool) -> bool:
        """Close the connection and return True if it holds a large frame or scarce files for too long."""
        idle_s, contended_timeout_s = now - self.last_active, timeout_s * CONTENDED_TIMEOUT_FRACTION
        if self._is_resume_scheduled:
            idle_s = 0.0  # the client is waiting for the broker
        is_stalled = are_files_scarce and idle_s > contended_timeout_s and bool(self.send_queue.list_files())
        if self._large_buffer is not None and not is_stalled:
            memory = self._resources.request_memory
            is_receiving, held_s = self.large_frame is not None, now - self._reserved_at
            if not memory.is_blocking_others(self):
                is_stalled = is_receiving and idle_s > timeout_s
            else:
                is_overdue = held_s > timeout_s or (
                    held_s > contended_timeout_s
                    and not self._is_frame_kept_after_close()
                    and memory.is_starving_lighter_tenant(self, now - contended_timeout_s)
                )
                if is_receiving:
                    is_stalled = is_overdue or idle_s > contended_timeout_s
                else:  # the handler is suspended
                    is_stalled = not memory.try_demote(self) and is_overdue
        if is_stalled:
            self.close()
        return is_stalled

    def _is_frame_kept_after_close(self) -> bool:
        """Return whether a handler would continue to use the large frame, so that closing frees no memory."""
        return bool(self.pending) and self.pending[-1].survives_disconnect

    def stop(self) -> None:
        """Stop processing new requests and close once the pending responses have been sent."""
        self._is_stopping = True
        self._finish_iteration()

    def _mute(self, context: RequestContext) -> None:
        """Pause request processing for a response's throttle time. Responses are still sent."""
        loop = self._resources.loop
        delay_s = context.throttle_ms / 1000
        if self._unmute_timer is not None:  # another pipelined request may have a longer throttle time
            delay_s = max(delay_s, self._unmute_timer.when() - loop.time())
            self._unmute_timer.cancel()
        self._unmute_timer = loop.call_later(delay_s, self._unmute)
        context.throttle_ms = 0

    def _unmute(self) -> None:
        self._unmute_timer = None
        self.last_active = self._resources.loop.time()
        self._resume()

    # --- receiving ---

    def _set_reading(self, enabled: bool) -> None:
        if enabled is self._is_reading or self.closed:
            return
        self._is_reading = enabled
        self._transport.set_reader(self._on_readable if enabled else None)

    def _on_readable(self) -> None:
        if self._is_resume_scheduled:
            if len(self._resources.run_queue) > _MAX_POLLED_WHILE_QUEUED:
                self._set_reading(False)
            return
        now_ns = self._resources.monotonic_ns()
        if self._resources.run_queue.is_congested(now_ns):
            self._is_resume_scheduled = True
            if self._previous_frame_bytes <= SMALL_REQUEST_BYTES:  # reading ahead would slow down bulk traffic
                self._read_ahead()
            key_bytes = self.recv_buffer[SIZE_PREFIX_BYTES : SIZE_PREFIX_BYTES + _API_KEY_BYTES]
            api_key = int.from_bytes(key_bytes) if len(key_bytes) else self.context.api_key  # of the previous request
            self._resources.run_queue.add_new_input(self._on_turn_to_read, self.context.tenant, api_key)
            return
        shared_buffer, large_frame = self._resources.shared_buffer, self.large_frame
        buffered_bytes = len(self.recv_buffer)
        if large_frame is not None:
            target = large_frame[self.large_frame_received_bytes :]
        elif self._is_buffer_full:
            self._set_reading(False)
            return
        elif self._resources.request_memory.is_buffering_restricted:
            target = shared_buffer[buffered_bytes : buffered_bytes + RESTRICTED_THRESHOLD_BYTES]
        else:
            target = shared_buffer[buffered_bytes:] if buffered_bytes else shared_buffer
        try:
            received_bytes = self._transport.recv_into(target)
        except (BlockingIOError, InterruptedError):
            return
        except OSError:
            if not buffered_bytes:
                self.close()
                return
            received_bytes = 0  # as after EOF, the buffered requests are processed first
        self.last_active = self._resources.loop.time()
        if not received_bytes:
            self._eof_received = True
            self._resume()
        elif large_frame is not None:
            self.large_frame_received_bytes += received_bytes
            if self.large_frame_received_bytes == len(large_frame):
                self._schedule_resume()
        else:
            if buffered_bytes:
                shared_buffer[:buffered_bytes] = self.recv_buffer
            self._process_frames(shared_buffer, buffered_bytes + received_bytes, now_ns)

    def _read_ahead(self) -> None:
        """Buffer a small request that must wait for its turn, which is much cheaper than unregistering the socket."""
        resources = self._resources
        if self.recv_buffer or self.large_frame is not None or resources.request_memory.is_buffering_restricted:
            return
        try:
            received_bytes = self._transport.recv_into(resources.shared_buffer[:SMALL_REQUEST_BYTES])
        except (BlockingIOError, InterruptedError):
            return
        except OSError:
            self.close()
            return
        self.last_active = resources.loop.time()
        self._set_recv_buffer(memoryview(bytearray(resources.shared_buffer[:received_bytes])))

    def _on_turn_to_read(self) -> None:
        is_drained = 0 < len(self.recv_buffer) < SMALL_REQUEST_BYTES
        self._on_scheduled_resume()
        if self._is_reading and not self.closed and (self.recv_buffer or not is_drained):
            self._on_readable()

    def _set_recv_buffer(self, data: memoryview) -> None:
        self.recv_buffer = data
        size = len(data)
        self._resources.request_memory.add_buffered(size - self._buffered_bytes, self.context.tenant)
        self._buffered_bytes = size

    def _count_ids(self) -> None:
        """Account for long ids, and close the connection if they exceed its tenant's share."""
        context = self.context
        length = len(context.client_id) + len(context.group_id)
        size = length * _MAX_CHARACTER_BYTES if length > MAX_UNCOUNTED_ID_LENGTH and not self.closed else 0
        if size != self._id_bytes:
            if self._resources.request_memory.try_add_buffered(size - self._id_bytes, context.tenant):
                self._id_bytes = size
            else:
                self.close()

    def _count_pipeline(self) -> None:
        """Account for the pending requests beyond the guaranteed ones."""
        excess = len(self.pending) - GUARANTEED_PIPELINED_REQUESTS
        size = excess * PIPELINED_REQUEST_BYTES if excess > 0 else 0
        if size != self._pipeline_memory_bytes:
            self._resources.request_memory.add_pipelined(size - self._pipeline_memory_bytes, self.context.tenant)
            self._pipeline_memory_bytes = size

    def on_frame_reserved(self, size: int) -> None:
        """Continue with the frame that was waiting for memory."""
        self._is_waiting_for_memory = False
        self._begin_large_frame(self.recv_buffer[SIZE_PREFIX_BYTES:], size)
        self._set_recv_buffer(_EMPTY)
        self._resume()

    def _begin_large_frame(self, received: memoryview, size: int) -> None:
        self._reserved_at = self.last_active = self._resources.loop.time()
        try:
            buffer = self._large_buffer = self._resources.request_memory.acquire_buffer(size)
        except OSError as failure:
            logger.warning("cannot allocate a request buffer size=%d reason=%s", size, failure)
            self._resources.request_memory.release(self)
            self._queue_outcome(failure)
            return
        frame = self.large_frame = memoryview(buffer)[:size]
        frame[: len(received)] = received
        self.large_frame_received_bytes = len(received)

    def _release_large_buffer(self) -> None:
        """Return the dedicated buffer to the pool, unless it is still being filled or used by a handler."""
        buffer = self._large_buffer
        if buffer is not None and self.large_frame is None and not (self.pending and self.pending[-1].handler):
            self._large_buffer = None
            self._resources.request_memory.release_buffer(buffer)
            self._resources.request_memory.release(self)

    # --- request processing ---

    def _process_frames(self, buffer: memoryview, end: int, now_ns: int) -> None:
        """Process the frames in buffer[:end] for up to one time slice, and keep the rest in `recv_buffer`."""
        if self._is_waiting_for_memory:
            self._finish_iteration()
            return
        resources = self._resources
        if end > SMALL_REQUEST_BYTES and resources.send_batch.flush():
            now_ns = resources.monotonic_ns()  # the sends of other connections do not count towards this time slice
        memory = resources.request_memory
        threshold = RESTRICTED_THRESHOLD_BYTES if memory.is_buffering_restricted else LARGE_FRAME_THRESHOLD_BYTES
        time_slice_end_ns = now_ns + TIME_SLICE_NS
        position = 0
        while end - position >= SIZE_PREFIX_BYTES and self._can_process(buffer, position + SIZE_PREFIX_BYTES, end):
            size: int = unpack_size(buffer, position)[0]
            start = position + SIZE_PREFIX_BYTES
            if not 0 <= size <= resources.max_frame_bytes:
                resources.dispatcher.record_invalid_frame(size, self.context)
                self._queue_outcome(
                    ProtocolError(f"invalid frame size {size}, expected 0 to {resources.max_frame_bytes} bytes")
                )
                break
            self._previous_frame_bytes = size
            if start + size > end:
                if SIZE_PREFIX_BYTES + size > threshold:
                    is_buffer_full = end - position >= threshold
                    if memory.try_reserve(self, size, is_buffer_full, self.context.tenant):
                        self._begin_large_frame(buffer[start:end], size)
                        position = end
                    else:
                        self._is_waiting_for_memory = is_buffer_full
                break
            is_small = size <= SMALL_REQUEST_BYTES
            if (position and resources.monotonic_ns() >= time_slice_end_ns) or (
                not is_small and buffer is resources.shared_buffer and resources.run_queue.is_overrun
            ):
                self._schedule_resume()
                break
            position = start + size
            self._process_frame(buffer[start:position], time_slice_end_ns)
            if not is_small:
                resources.run_queue.record_overrun(time_slice_end_ns, resources.monotonic_ns())
        self._is_buffer_full = end - position >= threshold
        if position == end or self.closed:
            if self._buffered_bytes:
                self._set_recv_buffer(_EMPTY)
        elif buffer is resources.shared_buffer:
            self._set_recv_buffer(memoryview(bytearray(buffer[position:end])))
        else:
            self.recv_buffer = buffer[position:end]
        if 0 < position == end <= SMALL_REQUEST_BYTES and 0 < self.send_queue.size_bytes <= SMALL_REQUEST_BYTES:
            resources.send_batch.add(self._finish_iteration, now_ns)
        else:
            resources.send_batch.flush()
            self._finish_iteration()

    def _can_process(self, buffer: memoryview, start: int, end: int) -> bool:
        """Return whether the request that begins at buffer[start:end] may be processed. Flushes a full send queue."""
        if self.closed or self._is_stopping or self._unmute_timer is not None:
            return False
        pending = self.pending
        if pending and not (
            pending[-1].is_pipelined
            and end - start >= _API_KEY_BYTES
            and buffer[start] << 8 | buffer[start + 1] == pending[0].context.api_key
            and len(pending) < MAX_PIPELINED_REQUESTS
            and (
                len(pending) < GUARANTEED_PIPELINED_REQUESTS
                or self._resources.request_memory.can_extend_pipeline(self.context.tenant)
            )
            and self._pending_bytes < MAX_PIPELINED_BYTES
        ):
            return False
        return self.send_queue.size_bytes < MAX_UNSENT_BYTES or self._flush()

    def _process_frame(self, frame: memoryview, time_slice_end_ns: int) -> None:
        if self._is_stopping:
            return
        context = self.context
        if self.pending:
            # An earlier request still needs its header fields. `dataclasses.replace` is several times slower.
            context = self.context = RequestContext(*_get_context_fields(context))
        context.owns_frame = self._large_buffer is not None
        context.time_slice_end_ns = time_slice_end_ns
        try:
            intercepted = None if self._gate is None else self._gate.intercept(frame, context)
            result = self._resources.dispatcher.execute(frame, context) if intercepted is None else intercepted
        except (ProtocolError, CloseConnection) as reason:
            self._queue_outcome(reason)
            return
        if isinstance(result, PendingRequest):
            result.connection = self
            result.size_bytes = len(frame)
            self._add_pending(result)
            if result.handler is not None:
                task = self._resources.tasks.spawn(f"request-{self.id}", result.handler)
                result.waiter = task
                if self._large_buffer is None and len(frame) > RESTRICTED_THRESHOLD_BYTES:
                    self._resources.request_memory.add_buffered_until_done(task, len(frame), context.tenant)
        else:
            if context.throttle_ms:
                self._mute(context)
            if result:
                self._queue_outcome(result)
        self._release_large_buffer()

    def _queue_outcome(self, outcome: list[Any] | Exception) -> None:
        """Deliver the current request's response or failure after those of the pending requests."""
        if not self.pending:
            self._deliver(outcome)
            return
        request = PendingRequest(self.context)
        request.outcome = outcome
        if isinstance(outcome, list):
            request.is_pipelined = True
            request.size_bytes = sum(len(buffer) for buffer in outcome)
        self._add_pending(request)

    def _add_pending(self, request: PendingRequest) -> None:
        self.pending.append(request)
        self._pending_bytes += request.size_bytes
        self._count_pipeline()

    def _deliver(self, outcome: list[Any] | Exception) -> None:
        if isinstance(outcome, list):
            self.send_queue.add(outcome)
        else:
            self._flush()
            self._close_on_error(outcome)

    def on_request_progress(self, request: PendingRequest) -> None:
        """Send the responses that are now ready and resume processing, after `request` was delayed or has finished."""
        if self.closed:
            request.abandon()
            self._resources.request_memory.release(self)
            return
        if request.context.throttle_ms:
            self._mute(request.context)
        self._release_large_buffer()
        pending = self.pending
        if isinstance(request.outcome, list):
            request.is_pipelined = True  # it stays pending only if it is behind a pipelined request
        while pending and (outcome := pending[0].outcome) is not None:
            self._pending_bytes -= pending.pop(0).size_bytes
            self._deliver(outcome)
        self._count_pipeline()
        if pending or self.recv_buffer:
            # One flush usually completes several pipelined requests, whose responses then share a system call. Buffered
            # requests get a new time slice, because the one that has just finished may have used up the current one.
            self._schedule_resume(skip_queue=True)
        if not pending:
            self._finish_iteration()

    def _schedule_resume(self, *, skip_queue: bool = False) -> None:
        """Continue at this connection's turn, or in the next event loop iteration. Nothing is received until then."""
        if self._is_resume_scheduled:
            return
        self._is_resume_scheduled = True
        if skip_queue:
            self._resources.loop.call_soon(self._on_scheduled_resume)
        else:
            self._resources.run_queue.add(self._on_scheduled_resume, self.context.tenant)

    def _on_scheduled_resume(self) -> None:
        if self.large_frame is not None:
            self._resources.send_batch.flush()
        self._is_resume_scheduled = False
        large_frame = self.large_frame
        if large_frame is not None and self.large_frame_received_bytes == len(large_frame):
            self.large_frame = None  # `_can_process` admitted it when it began
            self._process_frame(large_frame, self._resources.monotonic_ns() + TIME_SLICE_NS)
        self._resume()

    def _resume(self) -> None:
        """Process buffered requests, then resume reading."""
        now_ns = self._resources.monotonic_ns()
        if self.recv_buffer and self._resources.run_queue.is_congested(now_ns):
            self._schedule_resume()
            self._finish_iteration()
        else:
            self._process_frames(self.recv_buffer, len(self.recv_buffer), now_ns)

    def _finish_iteration(self) -> None:
        """Flush responses, then close the connection if it is finished, or else pause or resume reading."""
        self._count_ids()
        if self._eof_received and self._is_resume_scheduled:
            return  # a send to a closed peer fails, which would discard the requests that are still buffered
        if self.closed or not self._flush():
            return
        if self._is_stopping and not self.pending:
            self.close()
        elif not self._eof_received:
            if not self._is_resume_scheduled:
                self._set_reading(not self._is_buffer_full)
        else:
            self._set_reading(False)
            has_requests = bool(self.recv_buffer) and self._unmute_timer is not None
            if not has_requests and not (self.pending and self.pending[0].context.continues_after_disconnect):
                # Close in the next loop iteration, so that a request's task can start first. A task that is cancelled
                # before it starts does not run its cleanup code.
                self._resources.loop.call_soon(self.close)

    # --- sending ---

    def _flush(self) -> bool:
        """Send queued data and return True if the queue is now empty. Otherwise pause reading until it is empty."""
        if not self.send_queue:
            return True
        if self._page_load_task is not None:
            self._resources.response_memory.update(self, self.send_queue.memory_bytes(), self.context.tenant)
            return False  # the region must stay at the head of the queue until it is loaded
        try:
            status = self.send_queue.flush()
        except (TruncatedRegionError, OSError) as failure:
            self._close_on_error(failure)
            return False
        if status is SendStatus.DRAINED:
            if self._has_unsent:
                self._has_unsent = False
                self._resources.response_memory.update(self, 0, self.context.tenant)
            return True
        if not self._has_unsent:
            self._has_unsent = True
            self.last_active = self._resources.loop.time()  # the client was not idle while its request was delayed
        self._resources.response_memory.update(self, self.send_queue.memory_bytes(), self.context.tenant)
        if status is SendStatus.YIELDED:
            self.last_active = self._resources.loop.time()
            self._schedule_resume()
            return False
        self._set_reading(False)
        if status is SendStatus.SOCKET_FULL:
            self._resources.loop.add_writer(self._transport.socket, self._on_writable)
        else:
            self._page_load_task = self._resources.tasks.spawn(f"load-{self.id}", self._load_cold_region())
        return False

    def _on_writable(self) -> None:
        self._resources.loop.remove_writer(self._transport.socket)
        self.last_active = self._resources.loop.time()
        if self._resources.run_queue.is_congested(self._resources.monotonic_ns()):
            self._schedule_resume()
        elif self._flush():
            self._resume()

    async def _load_cold_region(self) -> None:
        try:
            await self._resources.page_loader.load(*self.send_queue.cold_range(), self.send_queue.plan_prefetch())
        except StorageFailure as failure:
            self._page_load_task = None
            self._close_on_error(failure)
            return
        self._page_load_task = None
        if not self.closed:
            self.last_active = self._resources.loop.time()
            self.send_queue.mark_loaded()
            if self._flush():
                self._resume()

    # --- closing ---

    def _close_on_error(self, reason: Exception) -> None:
        logger.debug("closing connection id=%d peer=%s reason=%s", self.id, self.client_host, reason)
        self.close()

    def close(self) -> None:
        """Close immediately, discard unsent data, and cancel the pending requests."""
        if self.closed:
            return
        self.closed = True
        self._resources.loop.remove_writer(self._transport.socket)
        self._transport.close()
        self.send_queue.clear()
        self._resources.response_memory.update(self, 0, self.context.tenant)
        if not self._is_frame_kept_after_close():
            self._resources.request_memory.release(self)
        self.large_frame = self._large_buffer = None
        self._set_recv_buffer(_EMPTY)
        self._count_ids()
        for request in self.pending:
            request.abandon()
        self.pending.clear()
        self._count_pipeline()
        if self._unmute_timer is not None:
            self._unmute_timer.cancel()
        if self._login_timer is not None:
            self._login_timer.cancel()
        if self._page_load_task is not None:
            self._page_load_task.cancel()
        self._resources.on_close(self)
