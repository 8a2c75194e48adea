"""Eviction from a cache whose capacity is divided among tenants."""

from __future__ import annotations

from collections import OrderedDict
from itertools import islice
from typing import Generic, TypeVar

from odradek.storage.limits import ResourceLimit

K = TypeVar("K")

SAMPLED_TENANTS = 16


class FairEvictionPolicy(Generic[K]):
    """Tracks the keys of a cache, and evicts the least recently used ones of the heaviest tenant.

    Args:
        limit: The total size of the entries. The caller records a hit if an eviction loses something of value.
    """

    def __init__(self, limit: ResourceLimit) -> None:
        self.limit = limit
        self._tenants: dict[K, str] = {}
        self._sizes: OrderedDict[str, OrderedDict[K, int]] = OrderedDict()
        self._heaviest = ""

    def add(self, key: K, tenant: str, size: int = 1) -> list[tuple[K, str]]:
        """Account for a new key. Return the other keys that the caller must evict, each with its tenant."""
        limit, evicted = self.limit, []
        while self._sizes and limit.used + size > limit.maximum:
            heaviest = self._heaviest = self._find_heaviest(tenant)
            oldest = next(iter(self._sizes[heaviest]))
            self.remove(oldest)
            evicted.append((oldest, heaviest))
        self._tenants[key] = tenant
        self._sizes.setdefault(tenant, OrderedDict())[key] = size
        limit.add(size, tenant)
        return evicted

    def _find_heaviest(self, adding_tenant: str) -> str:
        """Compare the likely candidates and a rotating sample, because a client can have thousands of addresses."""
        candidates = list(islice(self._sizes, SAMPLED_TENANTS))
        for tenant in candidates:
            self._sizes.move_to_end(tenant)
        candidates += (tenant for tenant in (self._heaviest, adding_tenant) if tenant in self._sizes)
        return min(candidates, key=self.limit.eviction_order)

    def list_keys(self) -> list[K]:
        """Return the tracked keys."""
        return list(self._tenants)

    def touch(self, key: K) -> None:
        """Mark a key as the most recently used one. It keeps its tenant."""
        self._sizes[self._tenants[key]].move_to_end(key)

    def remove(self, key: K) -> None:
        """Release a key."""
        tenant = self._tenants.pop(key)
        self.limit.add(-self._sizes[tenant].pop(key), tenant)
        if not self._sizes[tenant]:
            del self._sizes[tenant]
