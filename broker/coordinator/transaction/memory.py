"""Admission of transactional ids and open transactions to the state budget."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from sys import getsizeof

from odradek.broker.coordinator.errors import ApiError, CoordinatorLoadInProgress
from odradek.broker.runtime.state_budget import GUARANTEED_FRACTIONS, StateBudget, StateBudgetExceeded, StateKind
from odradek.storage.types import TopicPartition

TRANSACTIONAL_ID_BYTES = 450
OPEN_TRANSACTION_BYTES = 400
PARTITION_BYTES = 250


def estimate_id_bytes(transactional_id: str) -> int:
    """Return the memory of a transactional id without an open transaction."""
    return TRANSACTIONAL_ID_BYTES + getsizeof(transactional_id)


def _estimate_transaction_bytes(transactional_id: str, partitions: Collection[TopicPartition]) -> int:
    partition_bytes = sum([PARTITION_BYTES + len(tp.topic) for tp in partitions])
    return OPEN_TRANSACTION_BYTES + getsizeof(transactional_id) + partition_bytes


class TransactionMemory:
    """Admits the state of all shards of a transaction coordinator.

    Most transactions end long before the budget measures them, and charging each one would exhaust a nearly full budget
    between two measurements. This class therefore keeps their exact total, and charges the producer's principal only
    while the total exceeds the guaranteed fraction of the budget.
    """

    def __init__(self, budget: StateBudget) -> None:
        self._budget = budget
        self._open_bytes_by_id: dict[str, int] = {}
        self._open_bytes = 0

    def admit_id(self, transactional_id: str, principal: str) -> None:
        """Count a new transactional id, or raise the budget's error as an ApiError."""
        size_bytes = estimate_id_bytes(transactional_id)
        try:
            self._budget.admit(StateKind.TRANSACTIONAL_IDS, transactional_id, size_bytes, principal)
        except StateBudgetExceeded as error:
            raise ApiError(error.error_code, str(error)) from None

    def admit_partitions(self, transactional_id: str, partitions: Collection[TopicPartition], principal: str) -> None:
        """Reserve memory for a transaction's full set of partitions, or raise CoordinatorLoadInProgress (retriable)."""
        size_bytes = _estimate_transaction_bytes(transactional_id, partitions)
        growth_bytes = size_bytes - self._open_bytes_by_id.get(transactional_id, 0)
        if (
            self._open_bytes + growth_bytes
            > self._budget.limit.maximum * GUARANTEED_FRACTIONS[StateKind.OPEN_TRANSACTIONS]
        ):
            try:
                self._budget.admit(StateKind.OPEN_TRANSACTIONS, transactional_id, growth_bytes, principal)
            except StateBudgetExceeded as error:
                raise CoordinatorLoadInProgress(str(error)) from None
        self._open_bytes_by_id[transactional_id] = size_bytes
        self._open_bytes += growth_bytes

    def set_partitions(self, transactional_id: str, partitions: Collection[TopicPartition]) -> None:
        """Count a transaction's partitions without a check. A finished or unloaded transaction has none."""
        self._open_bytes -= self._open_bytes_by_id.pop(transactional_id, 0)
        if partitions:
            self._open_bytes_by_id[transactional_id] = _estimate_transaction_bytes(transactional_id, partitions)
            self._open_bytes += self._open_bytes_by_id[transactional_id]

    def measure_open_transactions(self) -> Iterable[tuple[str, int]]:
        """Return the transactional id and the estimated memory of each open transaction."""
        return self._open_bytes_by_id.copy().items()
