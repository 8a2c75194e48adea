"""Admits the state of a group to the state budget, and reports a rejection as a coordinator error."""

from __future__ import annotations

from collections.abc import Mapping
from sys import getsizeof

from odradek.broker.coordinator.errors import ApiError, CoordinatorNotAvailable
from odradek.broker.runtime.state_budget import GUARANTEED_FRACTIONS, StateBudget, StateBudgetExceeded, StateKind

GROUP_BYTES = 2_000


def check_state(budget: StateBudget, kind: StateKind, size_bytes: int, principal: str) -> None:
    """Check that growth would fit, without counting it.

    Raises:
        CoordinatorNotAvailable: Short-lived state does not fit. Clients retry this error in every group API.
        ApiError: Long-lived state does not fit. The code is retriable while the budget may still free memory.
    """
    try:
        budget.ensure_fits(kind, size_bytes, principal)
    except StateBudgetExceeded as error:
        if kind in GUARANTEED_FRACTIONS:
            raise CoordinatorNotAvailable(str(error)) from None
        raise ApiError(error.error_code, str(error)) from None


def admit_state(budget: StateBudget, group_id: str, growth: Mapping[StateKind, int], principal: str) -> None:
    """Count a request's growth in bytes for all kinds, or count nothing and raise the error of `check_state`."""
    sizes = {kind: size for kind, size in growth.items() if size > 0}
    for kind in sizes:
        check_state(budget, kind, sum(sizes.values()), principal)
    for kind, size in sizes.items():
        budget.charge(kind, group_id, size, principal)


def group_bytes(group_id: str) -> int:
    """Estimate the memory of a group without its members and offsets."""
    return GROUP_BYTES + getsizeof(group_id)


def admit_group(budget: StateBudget, group_id: str, principal: str) -> None:
    """Admit a new group."""
    admit_state(budget, group_id, {StateKind.GROUPS: group_bytes(group_id)}, principal)
