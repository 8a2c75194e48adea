"""Charges the state that a request creates to the request's tenant.

Every piece of coordinator state has a holder: the tenant whose share it counts towards. Only requests are checked.
Replay is not, so a limit never drops existing state.
"""

from __future__ import annotations

from odradek.broker.coordinator.errors import ApiError, CoordinatorLoadInProgress
from odradek.broker.runtime.limits import ResourceLimits
from odradek.protocol.errors import ErrorCode
from odradek.storage.limits import ResourceLimit

MAX_BYTES_DURING_REPLAY = 4 * 1024 * 1024
"""A tenant that holds more must wait for a replay, which may show that it has used up its share."""


class Admission:
    """The charges of one request. They are canceled if an exception leaves the `with` block."""

    __slots__ = ("_charges", "limits", "tenant")

    def __init__(self, limits: ResourceLimits, tenant: str) -> None:
        self.limits = limits
        self.tenant = tenant
        self._charges: list[tuple[ResourceLimit, int, str]] = []

    def __enter__(self) -> Admission:
        return self

    def __exit__(self, error_type: object, error: object, traceback: object) -> None:
        if error is not None:
            self.cancel()
        self._charges.clear()

    def cancel(self) -> None:
        """Undo the charges, because the request is rejected. Does nothing after the `with` block."""
        while self._charges:
            limit, amount, tenant = self._charges.pop()
            limit.add(-amount, tenant)

    def acquire(self, limit: ResourceLimit, amount: int, code: ErrorCode = ErrorCode.POLICY_VIOLATION) -> None:
        """Charge a positive amount, or raise CoordinatorError. The default code is for state that lasts for days."""
        if amount <= 0:
            return
        tenant = self.tenant
        if not limit.try_acquire(amount, tenant):
            raise ApiError(code, limit.describe_hit(tenant))
        self._charges.append((limit, amount, tenant))
        is_uncertain = self.limits.replay_count and code is ErrorCode.POLICY_VIOLATION
        if is_uncertain and limit.used_by_tenant.get(tenant, 0) > MAX_BYTES_DURING_REPLAY:
            raise CoordinatorLoadInProgress

    def replace(
        self,
        limit: ResourceLimit,
        size: int,
        *,
        holder: str,
        previous_size: int,
        code: ErrorCode = ErrorCode.POLICY_VIOLATION,
    ) -> str:
        """Charge for overwriting state of `holder`, and return its new holder.

        The sender takes the state over if its share allows that. Otherwise the state keeps its holder and may not grow.
        """
        if holder != self.tenant:
            released = min(previous_size, limit.used_by_tenant.get(holder, 0))
            limit.add(-released, holder)
            if limit.available(self.tenant) < size <= previous_size:
                limit.add(released, holder)
                return holder
            limit.add(released, self.tenant)
            self._charges += ((limit, -released, holder), (limit, released, self.tenant))
        self.acquire(limit, size - previous_size, code)
        return self.tenant
