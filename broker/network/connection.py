"""A client connection, which receives frames, processes one request at a time and responds in order.

- Small frames are processed in place in a buffer shared by all connections, so an idle connection needs no buffer. A
  large frame gets a dedicated buffer that grows as data arrives.
- While a request is pending (such as a delayed fetch or JoinGroup), later requests are buffered up to a limit and
  processed afterwards. The socket is still read in the meantime, so that a disconnect is detected.
- A connection that is muted for exceeding a quota buffers requests in the same way.
- Processing pauses while the socket cannot accept earlier responses.
- After EOF, complete requests that were already received are still processed, because an acks=0 producer may close
  immediately after sending. A pending request is cancelled unless its handler set `context.continues_after_disconnect`.

A frame is one size-prefixed request. A response may contain regions, which are byte ranges of log segments. A region is
cold if it is not in the page cache, and is then loaded in an executor before it is sent.
"""

from __future__ import annotations

import asyncio
import logging
import socket
from collections.abc import Callable, Coroutine
from typing import Any, Final, Protocol

from odradek.broker.network.prefetch import PageCacheLoader
from odradek.broker.network.route import RequestContext
from odradek.broker.network.send_queue import SendQueue, SendStatus, TruncatedRegionError, release_if_region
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
INITIAL_LARGE_FRAME_BUFFER_BYTES: Final = 1024 * 1024
"""Initial size of a large frame's buffer.

The buffer grows only as data arrives, because a client could declare a 100 MiB frame and send nothing.
"""
MAX_POOLED_BUFFERS: Final = 4
"""Maximum number of large frame buffers kept for reuse.

Allocating a zeroed buffer takes as long as receiving a frame into it.
"""
MAX_REQUESTS_PER_ITERATION: Final = 256
MAX_ITERATION_NS: Final = 20_000_000
"""Limit on the time that a connection spends processing requests in one event loop iteration.

MAX_REQUESTS_PER_ITERATION limits the number of requests in the same way.
"""
REQUESTS_PER_CLOCK_CHECK: Final = 8
"""Number of requests between checks of MAX_ITERATION_NS. Most iterations process fewer and skip the check."""
MAX_UNSENT_BYTES: Final = 1024 * 1024
"""When this many bytes are queued, further requests wait until the send queue drains."""
_BYTES_TYPES: Final = (bytes, bytearray)


class CloseConnection(Exception):
    """Raised by the dispatcher to close the connection instead of responding."""


class DelayedRequest(Protocol):
    """A pending request that completes through a callback instead of a task."""

    def cancel(self) -> None:
        """Cancel the request without invoking its callbacks."""


class Dispatcher(Protocol):
    """Turns a request frame into response buffers."""

    monotonic_ns: Callable[[], int]
    """Monotonic clock in nanoseconds."""

    def execute(
        self, frame: memoryview, connection: Connection
    ) -> tuple[bool, list[Any] | Coroutine[Any, Any, list[Any]] | DelayedRequest]:
        """Handle one request.

        Args:
            frame: Request header and body, without the size prefix.
            connection: The connection that received the request.

        Returns:
            (True, response buffers) if the request completed. Otherwise (False, pending), where pending is a coroutine
            that returns the buffers or a DelayedRequest.

        Raises:
            ProtocolError: The request is malformed.
            CloseConnection: The connection must be closed without a response.
        """


class ConnectionResources:
    """Buffers and dependencies shared by all connections that use the same dispatcher."""

    __slots__ = (
        "buffer_pool",
        "dispatcher",
        "loop",
        "max_frame_bytes",
        "on_close",
        "page_loader",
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
    ) -> None:
        self.loop = asyncio.get_running_loop()
        self.shared_buffer = memoryview(bytearray(SHARED_BUFFER_BYTES))
        self.buffer_pool: list[bytearray] = []  # unused large frame buffers, all of the initial size
        self.dispatcher = dispatcher
        self.tasks = tasks
        self.max_frame_bytes = max_frame_bytes
        self.page_loader = page_loader
        self.on_close = on_close


class Connection:
    """A client connection from accept to close."""

    __slots__ = (
        "_eof_received",
        "_is_reading",
        "_is_stopping",
        "_large_frame_size_bytes",
        "_page_load_task",
        "_resources",
        "_socket",
        "client_host",
        "closed",
        "context",
        "id",
        "large_frame",
        "large_frame_received_bytes",
        "last_active",
        "listener",
        "muted",
        "pending",
        "recv_buffer",
        "send_queue",
    )

    def __init__(
        self,
        resources: ConnectionResources,
        sock: socket.socket,
        listener: ListenerConfig,
        client_host: str,
        connection_id: int,
    ) -> None:
        self._resources = resources
        self._socket = sock
        self.listener = listener
        self.client_host = client_host
        self.id = connection_id
        self.context = RequestContext(connection_id, listener, client_host)
        self.send_queue = SendQueue(sock, resources.page_loader)
        self.recv_buffer = bytearray()  # received but not yet processed
        self.large_frame: bytearray | None = None  # dedicated buffer for a large frame being received
        self.large_frame_received_bytes = 0
        self._large_frame_size_bytes = 0
        # What the next request is waiting for: the request in progress, or the timer that unmutes the connection.
        self.pending: asyncio.Task[Any] | DelayedRequest | asyncio.TimerHandle | None = None
        self.muted = False
        self._page_load_task: asyncio.Task[None] | None = None  # loads the next region into the page cache
        self._is_reading = False
        self._eof_received = False
        self._is_stopping = False
        self.closed = False
        self.last_active = resources.loop.time()

    def start(self) -> None:
        """Start reading from the socket."""
        self._set_reading(True)

    def is_busy(self) -> bool:
        """Return True if a request is pending, a response is unsent, or the connection is muted."""
        return self.pending is not None or bool(self.send_queue)

    def stop(self) -> None:
        """Stop processing new requests and close once the current response has been sent."""
        self._is_stopping = True
        if self.muted:
            self._unmute()
        elif not self.is_busy():
            self.close()

    def mute(self, throttle_ms: int) -> None:
        """Pause request processing for `throttle_ms` milliseconds. The current response is still sent."""
        if self.closed or self._is_stopping:
            return
        self.context.continues_after_disconnect = False
        self.muted = True
        self.pending = self._resources.loop.call_later(throttle_ms / 1000, self._unmute)

    def _unmute(self) -> None:
        pending = self.pending
        self.muted = False
        self.pending = None
        if pending is not None and not self.closed:
            pending.cancel()
            self._resume()

    # --- receiving ---

    def _set_reading(self, enabled: bool) -> None:
        if enabled is self._is_reading or self.closed:
            return
        self._is_reading = enabled
        if enabled:
            self._resources.loop.add_reader(self._socket, self._on_readable)
        else:
            self._resources.loop.remove_reader(self._socket)

    def _on_readable(self) -> None:
        if self.recv_buffer or self.large_frame is not None:
            self._receive_after_buffered_data()
            return
        resources = self._resources
        buffer = resources.shared_buffer
        try:
            received_bytes = self._socket.recv_into(buffer)
        except (BlockingIOError, InterruptedError):
            return
        except OSError:
            self.close()
            return
        if not received_bytes:
            self._on_eof()
            return
        self.last_active = resources.loop.time()
        if self.pending is not None:
            self._save_unprocessed_data(received_bytes)
        elif (
            SIZE_PREFIX_BYTES <= received_bytes <= resources.max_frame_bytes + SIZE_PREFIX_BYTES
            and unpack_size(buffer)[0] == received_bytes - SIZE_PREFIX_BYTES
            and not self._is_stopping
        ):
            self._process_single_frame(buffer[SIZE_PREFIX_BYTES:received_bytes])
        else:
            self._process_frames(buffer, received_bytes)

    def _receive_after_buffered_data(self) -> None:
        """Receive when data is already buffered: a partial frame, or requests queued after a pending one."""
        resources = self._resources
        buffered = self.recv_buffer
        large_frame = self.large_frame
        try:
            if large_frame is not None:
                received_bytes = self._socket.recv_into(
                    memoryview(large_frame)[self.large_frame_received_bytes : self._large_frame_size_bytes]
                )
            else:
                received_bytes = self._socket.recv_into(resources.shared_buffer[len(buffered) :])
        except (BlockingIOError, InterruptedError):
            return
        except OSError:
            self.close()
            return
        if not received_bytes:
            self._on_eof()
            return
        self.last_active = resources.loop.time()
        if large_frame is not None:
            self.large_frame_received_bytes += received_bytes
            self._continue_large_frame(large_frame)
            return
        resources.shared_buffer[: len(buffered)] = buffered
        end = received_bytes + len(buffered)
        if self.pending is not None:
            self._save_unprocessed_data(end)
        else:
            self.recv_buffer = bytearray()
            self._process_frames(resources.shared_buffer, end)

    def _save_unprocessed_data(self, end: int) -> None:
        """Copy the first `end` bytes out of the shared buffer, to be processed after the pending request."""
        self.recv_buffer = bytearray(self._resources.shared_buffer[:end])
        if end >= LARGE_FRAME_THRESHOLD_BYTES:
            self._set_reading(False)

    def _continue_large_frame(self, large_frame: bytearray) -> None:
        """Process the large frame if it is complete. Otherwise, grow its buffer if the buffer is full."""
        if self.large_frame_received_bytes == self._large_frame_size_bytes:
            self.large_frame = None
            self._process_frame(memoryview(large_frame)[: self._large_frame_size_bytes])
            if (
                len(large_frame) == INITIAL_LARGE_FRAME_BUFFER_BYTES
                and len(self._resources.buffer_pool) < MAX_POOLED_BUFFERS
            ):
                self._resources.buffer_pool.append(large_frame)
            self._finish_iteration()
        elif self.large_frame_received_bytes == len(large_frame):
            large_frame.extend(bytes(min(len(large_frame), self._large_frame_size_bytes - len(large_frame))))

    def _on_eof(self) -> None:
        """Process the buffered requests, then close."""
        self._eof_received = True
        if self.pending is None and self.recv_buffer:
            self._process_buffered()
        else:
            self._finish_iteration()

    # --- request processing ---

    def _process_single_frame(self, frame: memoryview) -> None:
        """Process a read that contains exactly one frame, which is typical of a client that does not pipeline.

        This is a faster equivalent of `_process_frames`. The response can bypass the send queue, which must be empty
        because reading is paused whenever there is unsent data.
        """
        try:
            done, outcome = self._resources.dispatcher.execute(frame, self)
        except (ProtocolError, CloseConnection) as reason:
            self._close_on_error(reason)
            return
        if not done:
            self._set_pending(outcome)  # type: ignore[arg-type]
        elif len(outcome) == 1 and type(outcome[0]) in _BYTES_TYPES:  # type: ignore[arg-type,index]
            self._send_directly(outcome[0])  # type: ignore[index]
            return
        else:
            self.send_queue.add(outcome)  # type: ignore[arg-type]
        self._finish_iteration()

    def _send_directly(self, response: bytes | bytearray) -> None:
        """Write a response straight to the socket and queue any unsent remainder."""
        try:
            sent = self._socket.send(response)
        except (BlockingIOError, InterruptedError):
            sent = 0
        except OSError as failure:
            self._close_on_error(failure)
            return
        if sent < len(response):
            self.send_queue.add((memoryview(response)[sent:],))
        elif not self._is_stopping:
            return
        self._finish_iteration()

    def _process_frames(self, buffer: memoryview, end: int) -> None:
        """Process the frames in buffer[:end] and buffer any that cannot be processed yet."""
        position = 0
        remaining_requests = MAX_REQUESTS_PER_ITERATION
        deadline_ns = 0
        max_frame_bytes = self._resources.max_frame_bytes
        while end - position >= SIZE_PREFIX_BYTES and remaining_requests and self._prepare_for_next_request():
            size = unpack_size(buffer, position)[0]
            if not 0 <= size <= max_frame_bytes:
                self._flush()  # send the responses to earlier requests first
                self._close_on_error(ProtocolError(f"invalid frame size {size}, expected 0 to {max_frame_bytes} bytes"))
                return
            start = position + SIZE_PREFIX_BYTES
            if start + size > end:
                if SIZE_PREFIX_BYTES + size > LARGE_FRAME_THRESHOLD_BYTES:
                    self._begin_large_frame(buffer[start:end], size)
                    position = end
                break
            position = start + size
            self._process_frame(buffer[start:position])
            remaining_requests -= 1
            if not remaining_requests % REQUESTS_PER_CLOCK_CHECK:
                now_ns = self._resources.dispatcher.monotonic_ns()
                deadline_ns = deadline_ns or now_ns + MAX_ITERATION_NS
                if now_ns >= deadline_ns:
                    remaining_requests = 0
        if self.closed:
            return
        if position < end:
            self.recv_buffer = bytearray(buffer[position:end])
            if not remaining_requests:
                self._resources.loop.call_soon(self._process_buffered)
                self._finish_iteration()
                return
            if self._eof_received and self.pending is None:
                self.recv_buffer = bytearray()  # discard a partial request that can never complete
        self._finish_iteration()

    def _prepare_for_next_request(self) -> bool:
        """Flush the send queue if it is full, and return True if another request can be processed now."""
        if self.closed or self.pending is not None or self._is_stopping:
            return False
        return self.send_queue.size_bytes < MAX_UNSENT_BYTES or self._flush()

    def _begin_large_frame(self, received: memoryview, size: int) -> None:
        # Use a pooled buffer only if the whole frame fits. An earlier request may still hold memory views of the
        # buffer, which would prevent resizing it.
        buffer_pool = self._resources.buffer_pool
        large_frame = (
            buffer_pool.pop()
            if buffer_pool and size <= INITIAL_LARGE_FRAME_BUFFER_BYTES
            else bytearray(INITIAL_LARGE_FRAME_BUFFER_BYTES)
        )
        large_frame[: len(received)] = received
        self.large_frame = large_frame
        self.large_frame_received_bytes = len(received)
        self._large_frame_size_bytes = size

    def _process_frame(self, frame: memoryview) -> None:
        try:
            done, outcome = self._resources.dispatcher.execute(frame, self)
        except (ProtocolError, CloseConnection) as reason:
            self._flush()
            self._close_on_error(reason)
            return
        if done:
            self.send_queue.add(outcome)  # type: ignore[arg-type]
        else:
            self._set_pending(outcome)  # type: ignore[arg-type]

    def _set_pending(self, pending: Coroutine[Any, Any, list[Any]] | DelayedRequest) -> None:
        if not isinstance(pending, Coroutine):
            self.pending = pending
            return
        self.pending = self._resources.tasks.spawn(f"request-{self.id}", self._await_response(pending))

    async def _await_response(self, pending: Coroutine[Any, Any, list[Any]]) -> None:
        """Await a suspended request and send its response."""
        try:
            buffers = await pending
        except (ProtocolError, CloseConnection) as reason:
            self.pending = None
            self._close_on_error(reason)
            return
        if not self.muted:
            self.pending = None
        if self.closed:
            for buffer in buffers:
                release_if_region(buffer)
            return
        self.send_queue.add(buffers)
        self._resume()

    def complete_delayed_request(self, buffers: list[Any]) -> None:
        """Send a delayed request's response buffers and resume processing."""
        self.pending = None
        self.send_queue.add(buffers)
        self._resume()

    def fail_delayed_request(self, reason: CloseConnection) -> None:
        """Close the connection because a delayed request failed with `reason`."""
        self.pending = None
        self._close_on_error(reason)

    def _resume(self) -> None:
        """Process buffered requests, then resume reading."""
        if self.recv_buffer and not self._is_stopping and self.pending is None:
            self._process_buffered()
        else:
            self._finish_iteration()

    def _process_buffered(self) -> None:
        buffered = self.recv_buffer
        if self.closed or not buffered or not self._prepare_for_next_request():
            return
        self.recv_buffer = bytearray()
        self._process_frames(memoryview(buffered), len(buffered))

    def _finish_iteration(self) -> None:
        """Flush responses, then close the connection if it is finished, or else pause or resume reading."""
        if self.closed or not self._flush():
            return
        if self.pending is None:
            if self._is_stopping or (self._eof_received and not self.recv_buffer):
                self.close()
                return
        elif (
            self._eof_received and not self.context.continues_after_disconnect and not (self.muted and self.recv_buffer)
        ):
            # Close in the next loop iteration, so that the request's task can start first. A task that is cancelled
            # before it starts does not run its cleanup code.
            self._resources.loop.call_soon(self.close)
            return
        self._set_reading(not self._eof_received and len(self.recv_buffer) < LARGE_FRAME_THRESHOLD_BYTES)

    # --- sending ---

    def _flush(self) -> bool:
        """Send queued data and return True if the queue is now empty. Otherwise pause reading until it is empty."""
        if not self.send_queue:
            return True
        try:
            status = self.send_queue.flush()
        except (TruncatedRegionError, OSError) as failure:
            self._close_on_error(failure)
            return False
        if status is SendStatus.DRAINED:
            return True
        if self._eof_received:
            self.close()  # the peer is no longer reading
            return False
        self._set_reading(False)
        if status is SendStatus.SOCKET_FULL:
            self._resources.loop.add_writer(self._socket, self._on_writable)
        elif self._page_load_task is None:
            self._page_load_task = self._resources.tasks.spawn(f"load-{self.id}", self._load_cold_region())
        return False

    def _on_writable(self) -> None:
        self._resources.loop.remove_writer(self._socket)
        self.last_active = self._resources.loop.time()
        if self._flush():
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
            self.send_queue.mark_loaded()
            if self._flush():
                self._resume()

    # --- closing ---

    def _close_on_error(self, reason: Exception) -> None:
        logger.debug("closing connection id=%d peer=%s reason=%s", self.id, self.client_host, reason)
        self.close()

    def close(self) -> None:
        """Close immediately, discard unsent data, and cancel the pending request unless it survives disconnects."""
        if self.closed:
            return
        self.closed = True
        loop = self._resources.loop
        loop.remove_reader(self._socket)
        loop.remove_writer(self._socket)
        self._socket.close()
        self.send_queue.clear()
        self.large_frame = None
        self.recv_buffer = bytearray()
        if self.pending is not None and not self.context.continues_after_disconnect:
            self.pending.cancel()
        if self._page_load_task is not None:
            self._page_load_task.cancel()
        self._resources.on_close(self)
