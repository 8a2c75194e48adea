"""A client connection, which receives frames, runs one handler at a time and responds in request order.

Every event leads to the same steps: receive (`framing.py`), dispatch, order the responses (`pipeline.py`), send
(`send_queue.py`), and choose what to wait for (`flow_control.py`). A connection reads from its socket, or dispatches a
request, only if the state of every part allows it:

    Part      State            Reads  Dispatches   Ends when
    --------  ---------------  -----  -----------  ---------------------------------------------------------------
    Phase     OPEN             yes    yes          EOF or a reset (HALF_CLOSED), `stop` (STOPPING), or `close`
              HALF_CLOSED      no     yes          the buffered requests are done, or one waits and can be cancelled
              STOPPING         yes    no           the pending responses are sent, or at EOF (HALF_CLOSED)
              CLOSED           no     no
    Input     BUFFERING        yes    yes          the buffer fills up, or a large frame begins
              FULL             no     yes          enough of the buffered requests are dispatched
              AWAITING_MEMORY  no     no           the large frame gets its reservation (LARGE_PARTIAL)
              LARGE_PARTIAL    yes    no           its last byte arrives (LARGE_COMPLETE)
              LARGE_COMPLETE   no     in its turn  it is dispatched, even if the connection was muted after it began
    Pipeline  empty            yes    yes          a request has to wait
              pipelined        yes    same API     all responses are ready, or the pipeline reaches a limit
              blocked          yes    no           the last request's handler returns, or its response is ready
    Output    DRAINED          yes    yes          a response cannot be sent completely
              SOCKET_FULL      no     below 1 MiB  the socket is writable
              COLD             no     below 1 MiB  an executor has loaded the next file region into the page cache
              YIELDED          no     below 1 MiB  the connection's turn comes
    Flow      awaiting a turn  no     in its turn  the run queue reaches the connection
              muted            yes    no           the throttle time has passed

A connection that cannot dispatch still reads, so that it detects a disconnect. A half-closed one still dispatches,
because an acks=0 producer may close immediately after sending.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from enum import Enum
from typing import Any, Final, Protocol

from odradek.broker.network.flow_control import FlowControl
from odradek.broker.network.framing import (
    CONTENDED_TIMEOUT_FRACTION,
    SHARED_BUFFER_BYTES,
    FrameReader,
    Input,
    InvalidFrameSize,
)
from odradek.broker.network.memory import RequestMemory, ResponseMemory
from odradek.broker.network.pipeline import PendingRequest, Pipeline
from odradek.broker.network.prefetch import PageCacheLoader
from odradek.broker.network.route import TIME_SLICE_NS, CloseConnection, RequestContext
from odradek.broker.network.run_queue import get_run_queue
from odradek.broker.network.send_batch import MAX_BATCHED_BYTES, SendBatch
from odradek.broker.network.send_queue import SendQueue, SendStatus, TruncatedRegionError
from odradek.broker.network.transport import Transport
from odradek.broker.runtime.resource_limit import ResourceLimit
from odradek.broker.runtime.tasks import TaskOwner
from odradek.config.views import ListenerConfig
from odradek.protocol.errors import ProtocolError
from odradek.protocol.headers import SIZE_PREFIX_BYTES
from odradek.storage.errors import StorageFailure

logger: Final = logging.getLogger(__name__)

MAX_UNSENT_BYTES: Final = 1024 * 1024
"""When this many bytes are queued, further requests wait until the send queue drains."""
MAX_UNCOUNTED_ID_LENGTH: Final = 1024
"""A connection keeps its latest client id and group id. If they are longer in total, they count as buffered bytes."""
_MAX_CHARACTER_BYTES: Final = 4


class Phase(Enum):
    """How close a connection is to its end."""

    OPEN = 0
    HALF_CLOSED = 1
    STOPPING = 2
    CLOSED = 3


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

    def intercept(self, frame: memoryview, connection: Connection) -> PendingRequest | None:
        """Return None to admit a frame. Otherwise start to process it, and return the unfinished request."""

    def record_timeout(self) -> None:
        """Record that the client did not log in before the deadline."""


class ConnectionResources:
    """Buffers and dependencies shared by all connections that use the same dispatcher."""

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

    def __init__(
        self,
        resources: ConnectionResources,
        transport: Transport,
        listener: ListenerConfig,
        client_host: str,
        connection_id: int,
    ) -> None:
        self.resources = resources
        self._transport = transport
        self.listener = listener
        self.client_host = client_host
        self.id = connection_id
        self.context = RequestContext(connection_id, listener, client_host)
        self.phase = Phase.OPEN
        self.last_active = resources.loop.time()
        self.frames = FrameReader(
            transport, resources.shared_buffer, resources.request_memory, resources.max_frame_bytes
        )
        self.pipeline = Pipeline(resources.request_memory)
        self.send_queue = SendQueue(transport, resources.page_loader)
        self._flow = FlowControl(transport, resources.loop, resources.run_queue)
        self._output = SendStatus.DRAINED
        self._page_load_task: asyncio.Task[None] | None = None
        self._id_bytes = 0  # see MAX_UNCOUNTED_ID_LENGTH
        self._gate: RequestGate | None = None
        self.sasl_mechanism = ""  # set by the gate after a login
        self._login_timeout_s = 0.0
        self._login_timer: asyncio.TimerHandle | None = None  # set until the client has authenticated
        self.on_authenticated: Callable[[Connection], None] | None = None

    def start(self) -> None:
        """Start reading from the socket."""
        self._send_and_wait()

    # --- from request to response ---

    def _on_readable(self) -> None:
        if self._flow.turn is not None:
            self._flow.ignore_poll()
            return
        frames, resources = self.frames, self.resources
        started_ns, is_large = resources.monotonic_ns(), frames.state is Input.LARGE_PARTIAL
        if is_large and resources.run_queue.is_congested:
            self._flow.wait_for_turn(self._on_turn_to_read, self.context.tenant)
            return
        try:
            if not frames.receive():
                self._on_eof()
        except (BlockingIOError, InterruptedError):
            return
        except OSError:
            if not frames.buffered_bytes:
                self.close()
                return
            self._on_eof()
        self.last_active = resources.loop.time()
        if frames.state is Input.LARGE_COMPLETE:
            self._flow.wait_for_turn(self._on_turn, self.context.tenant)
        self._process(started_ns)

    def _process(self, started_ns: int) -> None:
        """Dispatch the buffered requests for up to one time slice, and send the responses."""
        frames, resources = self.frames, self.resources
        is_small = 0 < frames.buffered_bytes <= MAX_BATCHED_BYTES
        if not is_small and resources.send_batch.flush():
            started_ns = resources.monotonic_ns()  # the sends of other connections are not part of this time slice
        now_ns, end_ns = started_ns, started_ns + TIME_SLICE_NS
        try:
            while frames.buffered_bytes >= SIZE_PREFIX_BYTES and self._may_dispatch(now_ns >= end_ns):
                frame = frames.take_frame(self, self.context)
                if frame is None:
                    break
                self._dispatch(frame, end_ns, owns_frame=False)
                if frames.buffered_bytes:
                    now_ns = resources.monotonic_ns()
        except InvalidFrameSize as invalid:
            resources.dispatcher.record_invalid_frame(invalid.args[0], self.context)
            self._respond(CloseConnection(f"invalid frame size {invalid}, expected 0 to {frames.max_frame_bytes}"))
        except CloseConnection as reason:
            self._respond(reason)
        finally:
            if frames.buffered_bytes or frames.retained_bytes:
                frames.retain(self.context.tenant)
        if is_small and not frames.buffered_bytes and 0 < self.send_queue.size_bytes <= MAX_BATCHED_BYTES:
            resources.send_batch.add(self._send_and_wait, started_ns)
        else:
            resources.send_batch.flush()
            self._send_and_wait()
        resources.run_queue.record_busy_time(resources.monotonic_ns() - started_ns)

    def _may_dispatch(self, is_time_slice_used: bool) -> bool:
        """Return whether the next request may start. If it may not, a later event calls `_process` again."""
        if self.phase is Phase.STOPPING or self._flow.unmute_timer is not None:
            return False
        if self.pipeline.requests and not self.pipeline.admits(self.frames.peek_api_key()):
            return False
        run_queue, size = self.resources.run_queue, self.frames.buffered_bytes
        if is_time_slice_used or (run_queue.is_congested and not run_queue.try_exempt(size)):
            # Requests of the same API and of similar size are likely to have a similar cost.
            kind = f"{self.frames.peek_api_key()} {size.bit_length()}"
            self._flow.wait_for_turn(self._on_turn, self.context.tenant, "" if is_time_slice_used else kind)
            return False
        return self.send_queue.size_bytes < MAX_UNSENT_BYTES or self._flush()

    def _dispatch(self, frame: memoryview, time_slice_end_ns: int, *, owns_frame: bool) -> None:
        if self.pipeline.requests:
            self.context = self.context.copy_client()  # an earlier request still needs its header fields
        context = self.context
        context.owns_frame, context.time_slice_end_ns = owns_frame, time_slice_end_ns
        try:
            intercepted = None if self._gate is None else self._gate.intercept(frame, self)
            result = self.resources.dispatcher.execute(frame, context) if intercepted is None else intercepted
        except (ProtocolError, CloseConnection) as reason:
            self._respond(reason)
            return
        if isinstance(result, PendingRequest):
            result.on_progress = self._on_request_progress
            self.pipeline.add(result, len(frame))
            if result.is_handler_running:
                self.frames.count_handler_copy(len(frame), context.tenant)
            return
        if context.throttle_ms:
            self._mute(context)
        if result:
            self._respond(result)

    def _respond(self, outcome: list[Any] | Exception, *, is_oldest: bool = False) -> None:
        """Queue a response, or close the connection, after the responses to all earlier requests."""
        if self.pipeline.requests and not is_oldest:
            request = PendingRequest(self.context)
            request.finish(outcome)
            self.pipeline.add(request, sum(map(len, outcome)) if isinstance(outcome, list) else 0)
        elif isinstance(outcome, list):
            self.send_queue.add(outcome)
        else:
            self._flush()
            self._close_on_error(outcome)

    def _send_and_wait(self) -> None:
        """Send the queued responses. Then close the connection if it is finished, or else pause or resume reading."""
        frames, flow, pending = self.frames, self._flow, self.pipeline.requests
        id_length = len(self.context.client_id) + len(self.context.group_id)
        if (id_length > MAX_UNCOUNTED_ID_LENGTH or self._id_bytes) and not self.closed:
            self._count_ids(id_length)
        if self.phase is Phase.HALF_CLOSED and flow.turn is not None:
            return  # a send to a closed peer fails, which would discard the requests that are still buffered
        if self.phase is Phase.CLOSED or not self._flush():
            return
        if self.phase is Phase.HALF_CLOSED:
            has_requests = frames.buffered_bytes > 0 and flow.unmute_timer is not None
            if not has_requests and not (pending and pending[0].context.continues_after_disconnect):
                self.close()
        elif self.phase is Phase.STOPPING and not pending:
            self.close()
        elif flow.turn is None:
            if frames.state is Input.FULL or frames.state is Input.AWAITING_MEMORY:
                flow.set_reader(None)
            elif flow.reader is None:
                flow.set_reader(self._on_readable)

    def _flush(self) -> bool:
        """Send queued data and return True if the queue is now empty. Otherwise pause reading until it is empty."""
        if not self.send_queue.size_bytes:
            return True
        resources, was_drained = self.resources, self._output is SendStatus.DRAINED
        if self._page_load_task is None:  # a cold region must stay at the head of the queue until it is loaded
            try:
                self._output = self.send_queue.flush()
            except (TruncatedRegionError, OSError) as failure:
                self._close_on_error(failure)
                return False
        if self._output is SendStatus.DRAINED:
            if not was_drained:
                resources.response_memory.update(self, 0, self.context.tenant)
            return True
        if was_drained or self._output is SendStatus.YIELDED:
            self.last_active = resources.loop.time()  # the client was not idle while it waited for the broker
        resources.response_memory.update(self, self.send_queue.memory_bytes(), self.context.tenant)
        if self._output is SendStatus.YIELDED:
            self._flow.wait_for_turn(self._on_turn, self.context.tenant)
            return False
        self._flow.set_reader(None)
        if self._output is SendStatus.SOCKET_FULL:
            resources.loop.add_writer(self._transport.socket, self._on_writable)
        elif self._page_load_task is None:
            self._page_load_task = resources.tasks.spawn(f"load-{self.id}", self._load_cold_region())
        return False

    def _mute(self, context: RequestContext) -> None:
        self._flow.mute(context.throttle_ms, self._resume)
        context.throttle_ms = 0

    def _count_ids(self, length: int) -> None:
        """Account for long ids, and close the connection if they exceed its tenant's share."""
        size = length * _MAX_CHARACTER_BYTES if length > MAX_UNCOUNTED_ID_LENGTH else 0
        if self.frames.memory.try_add_buffered(size - self._id_bytes, self.context.tenant):
            self._id_bytes = size
        else:
            self.close()

    # --- events that end a wait ---

    def _on_request_progress(self, request: PendingRequest) -> None:
        """Send the responses that are now ready and resume processing, after `request` was delayed or has finished."""
        self._release_unused_frame()
        if self.phase is Phase.CLOSED:
            request.abandon()
            return
        if request.context.throttle_ms:
            self._mute(request.context)
        pending = self.pipeline.requests
        while pending and (outcome := pending[0].outcome) is not None:
            self.pipeline.pop()
            self._respond(outcome, is_oldest=True)
        if pending or self.frames.buffered_bytes:
            # One flush usually completes several pipelined requests, whose responses then share a system call. Buffered
            # requests get a new time slice, because the one that has just finished may have used up the current one.
            self._flow.wait_for_next_iteration(self._on_turn)
        if not pending and 0 < self.send_queue.size_bytes <= MAX_BATCHED_BYTES:
            self.resources.send_batch.add(self._send_and_wait, self.resources.monotonic_ns())
        elif not pending:
            self._send_and_wait()

    def _release_unused_frame(self) -> None:
        if not (self.pipeline.requests and self.pipeline.requests[-1].is_handler_running):
            self.frames.release_frame(self.context.tenant)

    def _on_turn(self) -> None:
        resources = self.resources
        if self.frames.state is Input.LARGE_COMPLETE:
            resources.send_batch.flush()  # this can close the connection
            frame = self.frames.take_large_frame()
            if self.phase is Phase.OPEN:
                self._dispatch(frame, resources.monotonic_ns() + TIME_SLICE_NS, owns_frame=True)
            self._release_unused_frame()
        self._process(resources.monotonic_ns())

    def _on_turn_to_read(self) -> None:
        self._send_and_wait()
        if self._flow.reader is not None:
            self._on_readable()

    def on_frame_reserved(self, size: int) -> None:
        """Continue with the frame that was waiting for memory."""
        try:
            self.frames.begin_large_frame(size)
        except CloseConnection as reason:
            self._respond(reason)
        self._resume()

    def _on_writable(self) -> None:
        self.resources.loop.remove_writer(self._transport.socket)
        self._resume()

    async def _load_cold_region(self) -> None:
        try:
            await self.resources.page_loader.load(*self.send_queue.cold_range(), self.send_queue.plan_prefetch())
        except StorageFailure as failure:
            self._close_on_error(failure)
        finally:
            self._page_load_task = None
        if not self.closed:
            self.send_queue.mark_loaded()
            self._resume()

    def _resume(self) -> None:
        self.last_active = self.resources.loop.time()
        if self.resources.run_queue.is_congested:
            self._flow.wait_for_turn(self._on_turn, self.context.tenant)
        else:
            self._process(self.resources.monotonic_ns())

    # --- login ---

    def require_login(self, gate: RequestGate, memory: RequestMemory, max_frame_bytes: int, timeout_s: float) -> None:
        """Pass every frame through a gate. Must be called before `start`.

        Args:
            gate: Authenticates the client, and then calls `complete_login`.
            memory: Replaces the request memory until then, as `max_frame_bytes` replaces the frame size limit.
            timeout_s: Time from `complete_handshake` in which the client must authenticate.
        """
        self._gate, self._login_timeout_s = gate, timeout_s
        self.frames.memory, self.frames.max_frame_bytes = memory, max_frame_bytes
        self.context.needs_login = True

    def complete_handshake(self) -> None:
        """Start the login deadline, if a login is required, because the transport can now carry requests."""
        if self._gate is not None:
            self._login_timer = self.resources.loop.call_later(self._login_timeout_s, self._expire_login, self._gate)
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
        frames, context = self.frames, self.context
        frames.memory.add_buffered(-frames.retained_bytes, context.tenant)
        context.principal, context.needs_login = principal, False
        frames.memory, frames.max_frame_bytes = self.resources.request_memory, self.resources.max_frame_bytes
        frames.memory.add_buffered(frames.retained_bytes, context.tenant)
        if self.on_authenticated is not None:
            self.on_authenticated(self)

    # --- closing ---

    @property
    def closed(self) -> bool:
        """Whether the connection has been closed."""
        return self.phase is Phase.CLOSED

    def is_busy(self) -> bool:
        """Return True if a request is pending, a response is unsent, or the connection is muted."""
        return bool(self.pipeline.requests) or self._flow.unmute_timer is not None or bool(self.send_queue)

    def is_waiting_for_broker(self) -> bool:
        """Return True if the client is known to be waiting for a request, a disk read or the end of a throttle.

        While the socket is not read, the client may have disconnected unnoticed.
        """
        if self.send_queue:
            return self._output is SendStatus.COLD
        return self.is_busy() and self._flow.reader is not None

    def close_if_stalled(self, now: float, timeout_s: float, are_files_scarce: bool) -> bool:
        """Close the connection and return True if it holds a large frame or scarce files for too long."""
        idle_s = now - self.last_active if self._flow.turn is None else 0.0
        is_stalled = (
            are_files_scarce and idle_s > timeout_s * CONTENDED_TIMEOUT_FRACTION and bool(self.send_queue.list_files())
        ) or self.frames.is_stalled(now, idle_s, timeout_s, self._is_frame_kept_after_close())
        if is_stalled:
            self.close()
        return is_stalled

    def _is_frame_kept_after_close(self) -> bool:
        return bool(self.pipeline.requests) and self.pipeline.requests[-1].survives_disconnect

    def stop(self) -> None:
        """Stop processing new requests and close once the pending responses have been sent."""
        if not self.closed:
            self.phase = Phase.STOPPING  # a half-closed connection will read its EOF again
            self._send_and_wait()

    def _on_eof(self) -> None:
        if self.phase is Phase.STOPPING:
            self.frames.discard(self.context.tenant)
        self.phase = Phase.HALF_CLOSED
        self._flow.set_reader(None)

    def _close_on_error(self, reason: Exception) -> None:
        logger.debug("closing connection id=%d peer=%s reason=%s", self.id, self.client_host, reason)
        self.close()

    def close(self) -> None:
        """Close immediately, discard unsent data, and cancel the pending requests."""
        if self.closed:
            return
        self.phase = Phase.CLOSED
        self._flow.close()
        self.send_queue.clear()
        self.resources.response_memory.update(self, 0, self.context.tenant)
        self.frames.discard(self.context.tenant)
        if not self._is_frame_kept_after_close():
            self.frames.release_frame(self.context.tenant)
        self._count_ids(0)
        while self.pipeline.requests:
            self.pipeline.pop().abandon()
        if self._login_timer is not None:
            self._login_timer.cancel()
        if self._page_load_task is not None:
            self._page_load_task.cancel()
        self.resources.on_close(self)
