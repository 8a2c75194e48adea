"""Periodic measurement of the state that the coordinator and producer id limits cover.

Requests add their estimated growth to a limit, and deletions do not subtract from it. Instead, the state is
measured from time to time, so that no deletion, expiration or failed write can make the usage drift.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable

from odradek.broker.runtime.limits import ResourceLimits
from odradek.broker.runtime.slicing import TimeSlice
from odradek.storage.limits import ResourceLimit

Usage = tuple[ResourceLimit, int, str]
"""A part of a tenant's usage of a limit."""

URGENT_BYTES_PER_CALL = 128 * 1024 * 1024
"""The average amount of state to measure per call while a limit is being reached. This bounds the CPU cost."""
GROWING_BYTES_PER_CALL = URGENT_BYTES_PER_CALL // 8
IDLE_BYTES_PER_CALL = URGENT_BYTES_PER_CALL // 128
EXPEDITED_CALLS = 10
BYTES_PER_PART = 1_024
"""The fixed cost of measuring a part, such as a partition without producers."""


class UsageMeter:
    """Corrects the usage of the limits in `ResourceLimits.measured`.

    Args:
        measure: Yields the usage in small parts. The state may change between two parts.
    """

    def __init__(
        self, limits: ResourceLimits, measure: Callable[[], Iterable[Usage]], monotonic_ns: Callable[[], int]
    ) -> None:
        self._limits = limits
        self._measure = measure
        self._monotonic_ns = monotonic_ns
        self._previous = dict.fromkeys(limits.measured, (0, 0))  # usage and hit count
        self._urgent_calls = 0
        self._remaining_bytes = 0

    def expedite(self) -> None:
        """Measure often for a while, because much state is being moved or deleted."""
        self._urgent_calls = EXPEDITED_CALLS

    async def maybe_measure(self, *, force: bool) -> None:
        """Measure the state if that is due. Call about once per second.

        Args:
            force: Measure now, because state has been loaded.
        """
        self._remaining_bytes -= max(map(self._bytes_per_call, self._previous))
        self._urgent_calls = max(0, self._urgent_calls - 1)
        if self._remaining_bytes > 0 and not force:
            return
        # Applying differences preserves what requests acquire during the measurement.
        corrections = Counter(
            {(limit, tenant): -held for limit in self._previous for tenant, held in limit.used_by_tenant.items()}
        )
        time_slice = TimeSlice.for_scan(self._monotonic_ns)
        self._remaining_bytes = 0
        for limit, amount, tenant in self._measure():
            corrections[limit, tenant] += amount
            self._remaining_bytes += BYTES_PER_PART
            await time_slice.maybe_yield()
        for (limit, tenant), correction in corrections.items():
            if correction:  # state that changed its tenant meanwhile may have been subtracted twice
                limit.add(max(correction, -limit.used_by_tenant.get(tenant, 0)), tenant)
        for limit in self._previous:
            self._previous[limit] = limit.used, limit.hit_count
        self._remaining_bytes += self._limits.state_bytes()

    def _bytes_per_call(self, limit: ResourceLimit) -> int:
        used, hit_count = self._previous[limit]
        if self._urgent_calls or limit.hit_count > hit_count or limit.used - used > max(0, limit.maximum - used) // 8:
            return URGENT_BYTES_PER_CALL
        return GROWING_BYTES_PER_CALL if limit.used > used or limit.is_half_used else IDLE_BYTES_PER_CALL
