"""Splits a connection's input into frames, which are size-prefixed requests, and accounts for their memory.

Small frames are processed in place in a buffer shared by all connections, so an idle connection needs no buffer. A
large frame gets a dedicated buffer, and may have to wait for the memory (see `memory.py`).
"""

from __future__ import annotations

import asyncio
import logging
import mmap
from enum import Enum
from typing import Final

from odradek.broker.network.memory import MemoryUser, RequestMemory
from odradek.broker.network.route import CloseConnection, RequestContext
from odradek.broker.network.transport import Transport
from odradek.protocol.headers import SIZE_PREFIX_BYTES, unpack_size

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
_API_KEY_BYTES: Final = 2
_EMPTY: Final = memoryview(b"")


class Input(Enum):
    """Where received bytes are stored. See the table in `connection.py`."""

    BUFFERING = 0
    FULL = 1
    AWAITING_MEMORY = 2
    LARGE_PARTIAL = 3
    LARGE_COMPLETE = 4


class InvalidFrameSize(Exception):
    """The size prefix, which is the only argument, is negative or above the limit."""


class FrameReader:
    """The bytes that one connection has received and not yet processed."""

    def __init__(
        self, transport: Transport, shared_buffer: memoryview, memory: RequestMemory, max_frame_bytes: int
    ) -> None:
        self._recv_into = transport.recv_into
        self._shared_buffer = shared_buffer
        self.memory = memory
        self.max_frame_bytes = max_frame_bytes
        self.state = Input.BUFFERING
        self._buffer = _EMPTY  # the shared buffer from `receive` until `retain`, and otherwise a private copy
        self._position = 0
        self.buffered_bytes = 0  # the unprocessed bytes at that position
        self.retained_bytes = 0  # the size of the private copy
        self._handler_bytes = 0  # see `count_handler_copy`
        self._user: MemoryUser | None = None  # set while a large frame has a reservation or waits for one
        self._reserved_at = 0.0
        self._large_buffer: mmap.mmap | None = None  # held until the large frame's handler returns
        self.large_frame = _EMPTY  # a view of that buffer, until the frame is taken
        self.large_frame_received_bytes = 0

    def receive(self) -> int:
        """Read from the transport, and return the number of bytes, or 0 at EOF. May raise OSError."""
        if self.state is Input.LARGE_PARTIAL:
            count = self._recv_into(self.large_frame[self.large_frame_received_bytes :])
            self.large_frame_received_bytes += count
            if self.large_frame_received_bytes == len(self.large_frame):
                self.state = Input.LARGE_COMPLETE
            return count
        shared, start = self._shared_buffer, self.buffered_bytes
        target = shared[start:] if start else shared
        if self.memory.is_buffering_restricted:
            target = target[:RESTRICTED_THRESHOLD_BYTES]
        count = self._recv_into(target)
        if start:
            shared[:start] = self._buffer[self._position :]
        self._buffer, self._position, self.buffered_bytes = shared, 0, start + count
        return count

    def peek_api_key(self) -> int:
        """Return the API key of the next frame, or -1 if it has not arrived yet."""
        if self.buffered_bytes < SIZE_PREFIX_BYTES + _API_KEY_BYTES:
            return -1
        start = self._position + SIZE_PREFIX_BYTES
        return self._buffer[start] << 8 | self._buffer[start + 1]

    def take_frame(self, user: MemoryUser, context: RequestContext) -> memoryview | None:
        """Return the next frame, whose size prefix must be buffered, or None if it is incomplete.

        Raises:
            InvalidFrameSize: The client must be disconnected.
            CloseConnection: A dedicated buffer cannot be allocated.
        """
        size: int = unpack_size(self._buffer, self._position)[0]
        if not 0 <= size <= self.max_frame_bytes:
            raise InvalidFrameSize(size)
        if SIZE_PREFIX_BYTES + size <= self.buffered_bytes:
            self._position += SIZE_PREFIX_BYTES + size
            self.buffered_bytes -= SIZE_PREFIX_BYTES + size
            return self._buffer[self._position - size : self._position]
        if SIZE_PREFIX_BYTES + size > self._get_threshold() and self.state is not Input.AWAITING_MEMORY:
            self._user = user
            is_full = self.buffered_bytes >= self._get_threshold()
            if self.memory.try_reserve(user, size, is_full, context.tenant):
                self.begin_large_frame(size)
            elif is_full:
                self.state = Input.AWAITING_MEMORY
        return None

    def retain(self, tenant: str) -> None:
        """Copy the unprocessed bytes out of the shared buffer, or free the previous copy if there are none."""
        size = self.buffered_bytes
        if self._buffer is self._shared_buffer or not size:
            self._buffer = memoryview(bytearray(self._buffer[self._position :][:size])) if size else _EMPTY
            self._position = 0
        if self.state is Input.BUFFERING or self.state is Input.FULL:
            # Before the copy is counted, so that the threshold is the one that `take_frame` has used.
            self.state = Input.FULL if size >= self._get_threshold() else Input.BUFFERING
        self.memory.add_buffered(len(self._buffer) - self.retained_bytes, tenant)
        self.retained_bytes = len(self._buffer)

    def _get_threshold(self) -> int:
        return RESTRICTED_THRESHOLD_BYTES if self.memory.is_buffering_restricted else LARGE_FRAME_THRESHOLD_BYTES

    def begin_large_frame(self, size: int) -> None:
        """Move the start of a frame that has a reservation to a dedicated buffer, or raise CloseConnection."""
        try:
            self._large_buffer = buffer = self.memory.acquire_buffer(size)
        except OSError as failure:
            logger.warning("cannot allocate a request buffer size=%d reason=%s", size, failure)
            raise CloseConnection("out of memory") from failure
        received = self._buffer[self._position + SIZE_PREFIX_BYTES : self._position + self.buffered_bytes]
        self.large_frame = memoryview(buffer)[:size]
        self.large_frame[: len(received)] = received
        self.large_frame_received_bytes, self.buffered_bytes = len(received), 0
        self._reserved_at = asyncio.get_running_loop().time()
        self.state = Input.LARGE_PARTIAL

    def take_large_frame(self) -> memoryview:
        """Return the large frame, which stays valid until `release_frame`."""
        frame = self.large_frame
        self.large_frame, self.large_frame_received_bytes, self.state = _EMPTY, 0, Input.BUFFERING
        return frame

    def count_handler_copy(self, size: int, tenant: str) -> None:
        """Count the data that a suspended handler has copied from a small frame, until `release_frame`."""
        if size > RESTRICTED_THRESHOLD_BYTES and self._large_buffer is None:
            self._handler_bytes = size
            self.memory.add_buffered(size, tenant)

    def release_frame(self, tenant: str) -> None:
        """Release the memory of the frame that was taken last, because no handler uses it any longer."""
        if self._handler_bytes:
            self.memory.add_buffered(-self._handler_bytes, tenant)
            self._handler_bytes = 0
        if self._user is not None and (self.state is Input.BUFFERING or self.state is Input.FULL):
            if self._large_buffer is not None:
                self.memory.release_buffer(self._large_buffer)
            self.memory.release(self._user)
            self._user = self._large_buffer = None

    def is_stalled(self, now: float, idle_s: float, timeout_s: float, is_kept_after_close: bool) -> bool:
        """Return whether a large frame has held its memory for too long."""
        memory, user = self.memory, self._user
        if user is None or self._large_buffer is None:
            return False
        held_s, contended_timeout_s = now - self._reserved_at, timeout_s * CONTENDED_TIMEOUT_FRACTION
        if not memory.is_blocking_others(user):
            return self.state is Input.LARGE_PARTIAL and min(idle_s, held_s) > timeout_s
        is_overdue = held_s > timeout_s or (
            held_s > contended_timeout_s
            and not is_kept_after_close
            and memory.is_starving_lighter_tenant(user, now - contended_timeout_s)
        )
        if self.large_frame:
            return is_overdue or min(idle_s, held_s) > contended_timeout_s
        return not memory.try_demote(user) and is_overdue  # the handler is suspended

    def discard(self, tenant: str) -> None:
        """Drop the unprocessed input. A dedicated buffer is not reused, because an executor may still read it."""
        self.take_large_frame()
        self._large_buffer, self.buffered_bytes = None, 0
        self.retain(tenant)
