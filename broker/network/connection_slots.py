"""Keeps one tenant's connections from locking out the others.

As in Kafka, a tenant may open connections up to the limit. A new connection of another tenant then replaces one of
them. Until its TLS handshake and SASL login are complete, a connection is *pending*, and its tenant is its address.
"""

from __future__ import annotations

from collections.abc import Collection

from odradek.broker.network.connection import Connection
from odradek.broker.network.memory import Holders
from odradek.storage.limits import ResourceLimit

PROTECTED_FRACTION = 0.1
"""A tenant never loses established connections if it has only this part of all, or if this part of all is pending."""

_Groups = dict[tuple[str, str], dict[Connection, None]]  # by listener and tenant, oldest first


class ConnectionSlots:
    """The open connections of each tenant, which count towards `limit`."""

    def __init__(self, limit: ResourceLimit) -> None:
        self._holders: Holders[Connection] = Holders(limit)
        self._pending: _Groups = {}
        self._established: _Groups = {}

    def add(self, connection: Connection, *, is_pending: bool = False) -> None:
        """Count a connection towards its current tenant. A pending one moves to its principal when it authenticates."""
        self.remove(connection)
        tenant = connection.context.tenant
        self._holders.update(connection, 1, tenant)
        groups = self._pending if is_pending else self._established
        groups.setdefault((connection.listener.name, tenant), {})[connection] = None
        connection.on_authenticated = self.add if is_pending else None

    def remove(self, connection: Connection) -> None:
        """Stop counting a connection, if it is counted."""
        key = connection.listener.name, self._holders.tenants.get(connection, "")
        self._holders.remove(connection)
        connection.on_authenticated = None
        for groups in (self._pending, self._established):
            if connection in groups.get(key, ()):
                del groups[key][connection]
                if not groups[key]:
                    del groups[key]

    def find_victim(self, host: str, listeners: Collection[str], exempt_listener: str | None) -> Connection | None:
        """Choose a connection of a tenant that has more than a new client would have.

        Args:
            host: The address of a new connection that exceeds a limit.
            listeners: The listeners that share this limit.
            exempt_listener: Its established connections are never chosen.

        Returns:
            The newest established connection or the oldest pending one, or None if the new one must be rejected.
        """
        limit = self._holders.limit
        pending = {key: len(group) for key, group in self._pending.items() if key[0] in listeners}
        established = {key: len(group) for key, group in self._established.items() if key[0] in listeners}
        pending_count = sum(pending.values())
        protected_count = PROTECTED_FRACTION * (pending_count + sum(established.values()))
        if pending_count < max(2, protected_count):
            threshold = max(protected_count, limit.used_by_tenant.get(host, 0) + 1)
            heavy = [key for key, count in established.items() if count > threshold and key[0] != exempt_listener]
            if heavy:
                return next(reversed(self._established[min(heavy, key=lambda key: limit.eviction_order(key[1]))]))
        largest = max(pending, key=pending.__getitem__, default=None)
        if largest is None or pending[largest] <= sum(pending.get((name, host), 0) for name in listeners) + 1:
            return None
        return next(iter(self._pending[largest]))
