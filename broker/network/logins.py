"""Keeps the unauthenticated connections of one address from locking out clients at other addresses."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping

from odradek.broker.network.connection import Connection


class PendingLogins:
    """The connections that have yet to complete their TLS handshake or SASL login."""

    def __init__(self) -> None:
        self._connections: dict[tuple[str, str], dict[Connection, None]] = {}  # by listener and host, oldest first

    def add(self, connection: Connection) -> None:
        """Track a new connection until it authenticates. If it closes first, call `remove`."""
        self._connections.setdefault((connection.listener.name, connection.client_host), {})[connection] = None
        connection.on_authenticated = self.remove

    def remove(self, connection: Connection) -> None:
        """Stop tracking a connection, if it is tracked."""
        key = connection.listener.name, connection.client_host
        if connection in self._connections.get(key, ()):
            del self._connections[key][connection]
            if not self._connections[key]:
                del self._connections[key]

    def evict_for(self, listener_name: str, host: str, *, is_listener_full: bool) -> bool:
        """Close the oldest connection of the address with the most, if that is more than the new client would have.

        Args:
            listener_name: The listener of a new connection that exceeds a limit.
            host: Its client's address.
            is_listener_full: Whether only closing a connection of the same listener frees a slot.

        Returns:
            Whether a connection was closed.
        """
        groups = (
            each for (name, _), each in self._connections.items() if not is_listener_full or name == listener_name
        )
        largest = max(groups, key=len, default=None)
        if largest is None or len(largest) <= len(self._connections.get((listener_name, host), ())) + 1:
            return False
        next(iter(largest)).close()
        return True


def evict_largest_memory_user(frame_sizes: Mapping[Connection, int]) -> None:
    """Of the connections that compete for memory, close those of the address that wants most, unless it is alone."""
    totals: Counter[str] = Counter()
    for connection, size in frame_sizes.items():
        totals[connection.client_host] += size
    if len(totals) > 1:
        [(host, _)] = totals.most_common(1)
        for connection in frame_sizes:
            if connection.client_host == host:
                connection.close()
