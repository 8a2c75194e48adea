"""Connection statistics, computed on demand.

The functions scan all connections. Running counters would slow down every request, and could become wrong when a
connection fails in the middle of a request.

Each function is a generator, so that a scan of many connections does not block the event loop.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from odradek.broker.network.connection import Connection
from odradek.broker.runtime.scheduler import ITEMS_PER_YIELD


class BufferUsage(NamedTuple):
    """Bytes buffered by connections."""

    received_bytes: int
    """Incomplete requests and requests queued after a pending one."""
    large_frame_bytes: int
    """Allocated size of the receive buffers for large requests."""
    unsent_bytes: int
    """Responses not yet written to sockets. Most of these bytes are file regions, not memory."""


def measure_buffer_usage(connections: Iterable[Connection]) -> Iterator[BufferUsage | None]:
    """Sum the bytes in the connections' receive buffers and send queues.

    Args:
        connections: The open connections. The collection is copied first, so it may change during the scan.

    Yields:
        None at regular intervals, so that the caller can yield to the event loop. The last item is the result.
    """
    received_bytes = large_frame_bytes = unsent_bytes = 0
    for index, connection in enumerate(tuple(connections)):
        if not index % ITEMS_PER_YIELD:
            yield None
        received_bytes += connection.frames.buffered_bytes + connection.frames.large_frame_received_bytes
        large_frame_bytes += len(connection.frames.large_frame)
        unsent_bytes += connection.send_queue.size_bytes
    yield BufferUsage(received_bytes, large_frame_bytes, unsent_bytes)


def count_pending_requests(connections: Iterable[Connection]) -> Iterator[Counter[int] | None]:
    """Count the requests that are waiting for a result, such as delayed fetches, by API key.

    Args:
        connections: The open connections. The collection is copied first, so it may change during the scan.

    Yields:
        None at regular intervals, so that the caller can yield to the event loop. The last item is the result.
    """
    counts: Counter[int] = Counter()
    for index, connection in enumerate(tuple(connections)):
        if not index % ITEMS_PER_YIELD:
            yield None
        for request in connection.pipeline.requests:
            if request.outcome is None and request.context.api_key >= 0:  # a login has no API key
                counts[request.context.api_key] += 1
    yield counts


def count_connections_by_listener(connections: Iterable[Connection]) -> Iterator[Counter[str] | None]:
    """Count connections by listener name.

    Args:
        connections: The open connections. The collection is copied first, so it may change during the scan.

    Yields:
        None at regular intervals, so that the caller can yield to the event loop. The last item is the result.
    """
    counts: Counter[str] = Counter()
    for index, connection in enumerate(tuple(connections)):
        if not index % ITEMS_PER_YIELD:
            yield None
        counts[connection.listener.name] += 1
    yield counts
