"""The filters of ListTransactions."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from odradek.broker.coordinator.runtime.regex import compile_regex
from odradek.broker.coordinator.transaction.shard import TransactionShard
from odradek.broker.coordinator.transaction.state import (
    IDLE_STATES,
    STATES_BY_LABEL,
    TransactionMetadata,
)
from odradek.broker.runtime.slicing import sliced


class TransactionListing(NamedTuple):
    """One entry of a ListTransactions result."""

    transactional_id: str
    transaction: TransactionMetadata


class TransactionFilter(NamedTuple):
    """ListTransactions filters (KIP-664, KIP-994). An empty filter matches everything.

    Mirrors Kafka's TransactionStateManager.listTransactionStates.
    """

    states: Sequence[str] = ()
    producer_ids: Sequence[int] = ()
    duration_ms: int = -1
    """Match transactions that started more than this many milliseconds ago; -1 disables the filter.

    A transactional id in the Empty state has start time -1 and therefore matches, as in Kafka.
    """

    def unknown_states(self) -> list[str]:
        """Find the entries of `states` that are not valid state names.

        Returns:
            The invalid names in request order, for the response's UnknownStateFilters field.
        """
        return [label for label in self.states if label not in STATES_BY_LABEL]

    async def select(self, shards: Iterable[TransactionShard], *, now_ms: int) -> list[TransactionListing]:
        """Return the transactional ids of the shards that pass all filters."""
        labels, producer_ids = frozenset(self.states), frozenset(self.producer_ids)
        states = {state for label, state in STATES_BY_LABEL.items() if not labels or label in labels}
        entries = (
            entry
            for shard in shards
            for entry in (shard.transactions if states & IDLE_STATES else shard.unfinished).copy().items()
        )
        return [
            TransactionListing(transactional_id, transaction)
            async for transactional_id, transaction in sliced(entries)
            if transaction.state in states
            and (not producer_ids or transaction.producer_id in producer_ids)
            and (self.duration_ms < 0 or now_ms - transaction.started_ms > self.duration_ms)
        ]


def filter_by_id_pattern(pattern: str, listings: Sequence[TransactionListing]) -> list[TransactionListing]:
    """Return the listings whose transactional id fully matches the pattern (KIP-1152).

    Raises:
        InvalidRegularExpression: The pattern does not compile.
    """
    fullmatch = compile_regex(pattern, "Transaction ID pattern").fullmatch
    return [listing for listing in listings if fullmatch(listing.transactional_id) is not None]
