"""A broker-wide limit on a resource that clients consume, and its fair division among tenants.

A tenant is a principal. Addresses are tenants only for connections and before a login. Two rules decide whether a
tenant may acquire more:

1. A tenant may hold its share, which is 90 %, of what the other tenants leave. Something is therefore always left,
   and the heaviest tenant is rejected first. Network switches divide their buffers in this way (Choudhury and Hahne,
   "Dynamic Queue Length Thresholds for Shared-Memory Packet Switches").
2. A tenant may hold 1 % of the limit even if nothing is left, as after another tenant's very large response.
   Such light tenants can exceed the limit by at most 10 % in total.
"""

from __future__ import annotations

import sys
from typing import Final

UNKNOWN_TENANT: Final = ""
"""Holds what the broker uses for itself, and the usage of a limit that is not divided."""

SHARE_PERCENT: Final = 90
GUARANTEED_PERCENT: Final = 1
MAX_GUARANTEED_TENANTS: Final = 10


class ResourceLimit:
    """A maximum, the usage of each tenant, and the number of times that the limit took effect.

    Args:
        name: The config key, or a name for a limit that has none.
        maximum: The limit. A negative value means no limit.

    Attributes:
        parent: The limit under whose name the hits are reported.
        budget: The limit towards which the usage also counts.
        used: Total usage. It can exceed `maximum`, for example if existing state was loaded under a lower limit.
        used_by_tenant: The usage of each tenant that holds something. Change it only with `add`.
        hit_count: The number of operations that were rejected or delayed.
        last_hit_tenant: The tenant of the latest such operation.
    """

    __slots__ = (
        "_guaranteed",
        "_light_used",
        "budget",
        "hit_count",
        "last_hit_tenant",
        "maximum",
        "name",
        "parent",
        "used",
        "used_by_tenant",
    )

    def __init__(self, name: str = "", maximum: int = -1) -> None:
        self.name = name
        self.parent: ResourceLimit | None = None
        self.budget: ResourceLimit | None = None
        self.used = 0
        self.used_by_tenant: dict[str, int] = {}
        self.hit_count = 0
        self.last_hit_tenant = UNKNOWN_TENANT
        self.resize(maximum)

    def resize(self, maximum: int) -> None:
        """Change the limit. A negative value means no limit. Tenants keep what they hold."""
        self.maximum = sys.maxsize if maximum < 0 else maximum
        self._guaranteed = self.maximum * GUARANTEED_PERCENT // 100
        self._light_used = sum(held for held in self.used_by_tenant.values() if held <= self._guaranteed)

    @property
    def is_half_used(self) -> bool:
        """Whether users that can get by with less should do so."""
        return self.used * 2 > self.maximum

    def available(self, tenant: str = UNKNOWN_TENANT) -> int:
        """Return how much more a tenant may acquire. The result is negative if it holds more than its share."""
        if not tenant:
            return self.maximum - self.used
        held = self.used_by_tenant.get(tenant, 0)
        share = (self.maximum - self.used + held) * SHARE_PERCENT // 100
        if share >= self._guaranteed:
            return share - held
        unclaimed = MAX_GUARANTEED_TENANTS * self._guaranteed - self._light_used
        return max(share - held, min(self._guaranteed - held, unclaimed))

    def can_grant(self, amount: int, tenant: str) -> bool:
        """Return whether a tenant need not wait. Its first amount may exceed what is left, so that none starves."""
        return self.used < self.maximum and (tenant not in self.used_by_tenant or amount <= self.available(tenant))

    def try_acquire(self, amount: int, tenant: str = UNKNOWN_TENANT) -> bool:
        """Add to a tenant's usage and return True, or record a hit and return False.

        Args:
            amount: The growth. If it is not positive, the call succeeds and the usage is unchanged.
            tenant: The tenant that will hold it.
        """
        if amount > 0:
            if amount > self.available(tenant):
                self.record_hit(tenant)
                return False
            self.add(amount, tenant)
        return True

    def add(self, amount: int, tenant: str = UNKNOWN_TENANT) -> None:
        """Change a tenant's usage without checking the limit. A negative amount releases."""
        before = self.used_by_tenant.get(tenant, 0)
        after = before + amount
        if after:
            self.used_by_tenant[tenant] = after
        elif before:
            del self.used_by_tenant[tenant]
        self.used += amount
        guaranteed = self._guaranteed
        self._light_used += (after if after <= guaranteed else 0) - (before if before <= guaranteed else 0)
        if self.budget is not None:
            self.budget.add(amount, tenant)

    def record_hit(self, tenant: str = UNKNOWN_TENANT) -> None:
        """Count an operation of a tenant that was rejected, delayed or evicted."""
        self.hit_count += 1
        self.last_hit_tenant = tenant
        if self.parent is not None:
            self.parent.record_hit(tenant)

    def derive(self, maximum: int) -> ResourceLimit:
        """Return a bound that is sized from this limit, and whose hits are reported under this limit's name."""
        bound = ResourceLimit(self.name, maximum)
        bound.parent = self
        return bound

    def find_heaviest_tenant(self) -> str:
        """Return the tenant that holds most. Scans all tenants."""
        return max(self.used_by_tenant, key=lambda tenant: self.used_by_tenant[tenant], default=UNKNOWN_TENANT)

    def __str__(self) -> str:
        return f"{self.name}={self.maximum}"
