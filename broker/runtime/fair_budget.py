"""Divides the rows of one report, such as a scrape or a page, among tenants."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import TypeVar

from odradek.broker.runtime.slicing import sliced

T = TypeVar("T")


class FairBudget:
    """Like a `ResourceLimit`, but all demands are known in advance, so nothing is reserved for later tenants.

    If the demands exceed the maximum, the largest ones are cut to the same size (max-min fairness).

    Args:
        maximum: The size of the report.
        demands: How much each tenant will try to acquire.
    """

    def __init__(self, maximum: int, demands: Mapping[str, int]) -> None:
        self._used: Counter[str] = Counter()
        self._unused = self._share = remaining = maximum
        for index, demand in enumerate(sorted(demands.values())):
            if demand > (share := remaining // (len(demands) - index)):
                self._share = max(share, 1)
                break
            remaining -= demand

    @classmethod
    async def plan(cls, maximum: int, demands: Iterable[tuple[str, int]]) -> FairBudget:
        """Create a budget of `maximum` for `demands`, which are pairs of a tenant and an amount, in time slices."""
        totals: Counter[str] = Counter()
        async for tenant, amount in sliced(demands):
            totals[tenant] += amount
        return cls(maximum, totals)

    def available(self, tenant: str) -> int:
        """Return how much more a tenant may acquire."""
        return min(self._share - self._used[tenant], self._unused)

    def try_acquire(self, amount: int, tenant: str) -> bool:
        """Use `amount` of the share of `tenant`, or return False."""
        if amount > self.available(tenant):
            return False
        self._used[tenant] += amount
        self._unused -= amount
        return True


async def select_fairly(items: Sequence[T], maximum: int, get_demand: Callable[[T], tuple[str, int]]) -> list[T]:
    """Return each tenant's first `items` that fit into `maximum`. `get_demand` returns an item's tenant and size."""
    budget, selected = await FairBudget.plan(maximum, map(get_demand, items)), []
    async for item in sliced(items):
        tenant, size = get_demand(item)
        if budget.try_acquire(size, tenant):
            selected.append(item)
    return selected
