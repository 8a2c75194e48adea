"""Keeps one tenant's connections from locking out the others.

As in Kafka, a tenant may open connections up to the limit. A connection of a lighter tenant then replaces one of them.
The tenant of an anonymous connection is its address here, unlike for memory and turns.

Until its TLS handshake and SASL login are complete, a connection is *pending*, and its tenant is its address. A client
without credentials cannot disconnect an authenticated one, because the limit applies in two steps:

1. A new connection may exceed the limit while few connections are pending. Otherwise it must replace a pending one.
2. When it is established, the pending connections no longer count. If it still exceeds the limit, it must replace an
   established one. An anonymous connection can replace only another anonymous one.
"""

from __future__ import annotations

from collections.abc import Collection

from odradek.broker.network.connection import Connection
from odradek.broker.network.memory import Holders
from odradek.broker.runtime.resource_limit import ResourceLimit
from odradek.config.constants import ANONYMOUS_PRINCIPAL

GUARANTEED_PENDING_CONNECTIONS = 16
"""This many connections may be pending even if they exceed the limit."""
PROTECTED_FRACTION = 0.1
"""A tenant never loses established connections if it has only this part of all."""

_Groups = dict[tuple[str, str], dict[Connection, None]]  # by listener and tenant, oldest first


def get_connection_tenant(principal: str, host: str) -> str:
    """Return the name under which a connection counts: its principal, or its address if it is anonymous."""
    return host if principal == ANONYMOUS_PRINCIPAL else principal


class ConnectionSlots:
    """The open connections of each tenant, which count towards `limit`."""

    def __init__(self, limit: ResourceLimit) -> None:
        self._holders: Holders[Connection] = Holders(limit)
        self._pending: _Groups = {}
        self._established: _Groups = {}

    def add(self, connection: Connection, *, is_pending: bool = False) -> None:
        """Count a connection towards its current tenant, instead of any previous one."""
        self.remove(connection)
        tenant = get_connection_tenant(connection.context.principal, connection.client_host)
        self._holders.update(connection, 1, tenant)
        groups = self._pending if is_pending else self._established
        groups.setdefault((connection.listener.name, tenant), {})[connection] = None

    def remove(self, connection: Connection) -> None:
        """Stop counting a connection, if it is counted."""
        key = connection.listener.name, self._holders.tenants.get(connection, "")
        self._holders.remove(connection)
        for groups in (self._pending, self._established):
            if connection in groups.get(key, ()):
                del groups[key][connection]
                if not groups[key]:
                    del groups[key]

    def list_connections(self, tenant: str) -> list[Connection]:
        """Return a tenant's connections, newest first."""
        return list(reversed(self._holders.by_tenant.get(tenant, {})))

    def count_pending(self, listeners: Collection[str]) -> int:
        """Return the number of pending connections on some listeners. Scans their addresses."""
        return sum(_count(self._pending, listeners).values())

    def find_pending_victim(self, host: str, listeners: Collection[str]) -> Connection | None:
        """Choose the oldest pending connection of the address that has most, unless `host` has as many.

        Args:
            host: The address of a new connection that exceeds a limit.
            listeners: The listeners that share this limit.
        """
        counts = _count(self._pending, listeners)
        largest = max(counts, key=counts.__getitem__, default=None)
        if largest is None or counts[largest] <= sum(counts.get((name, host), 0) for name in listeners):
            return None
        return next(iter(self._pending[largest]))

    def find_established_victim(
        self, tenant: str, listeners: Collection[str], *, is_anonymous: bool, exempt_listener: str | None
    ) -> Connection | None:
        """Choose the newest established connection of the heaviest tenant, if that has more than `tenant` would have.

        Args:
            tenant: The tenant of a connection that exceeds a limit, and is not established yet.
            listeners: The listeners that share this limit.
            is_anonymous: Whether the connection has no credentials.
            exempt_listener: Its connections are never chosen.
        """
        counts = _count(self._established, listeners)
        own_count = sum(counts.get((name, tenant), 0) for name in listeners)
        threshold = max(PROTECTED_FRACTION * sum(counts.values()), own_count + 1)
        candidates = [
            next(reversed(self._established[key]))
            for key, count in counts.items()
            if count > threshold and key[0] != exempt_listener
        ]
        return max(
            (each for each in candidates if not is_anonymous or each.context.principal == ANONYMOUS_PRINCIPAL),
            key=lambda each: self._holders.limit.used_by_tenant[self._holders.tenants[each]],
            default=None,
        )


def _count(groups: _Groups, listeners: Collection[str]) -> dict[tuple[str, str], int]:
    return {key: len(group) for key, group in groups.items() if key[0] in listeners}
