"""The order in which a new leader opens the partitions that have nothing to replay."""

from __future__ import annotations

from collections import OrderedDict, defaultdict
from itertools import chain, islice
from typing import Final, Generic, TypeVar

T = TypeVar("T")

NAMED_RANK: Final = 64
"""For a partition that a request has named without waiting for it, as Fetch does."""
IDLE_RANK: Final = NAMED_RANK + 1


def rank_waiting_request(partition_count: int) -> int:
    """Return the rank for the partitions that a request waits for.

    Small requests come first, so that a request for all partitions does not delay the other clients.
    """
    return partition_count.bit_length()


class OpenQueue(Generic[T]):
    """A queue that returns the lowest rank first.

    Within the rank of a request, the latest item comes first, so that a new request does not wait for the backlog of
    earlier ones.
    """

    def __init__(self) -> None:
        self._ranks: dict[T, int] = {}
        self._by_rank: defaultdict[int, OrderedDict[T, None]] = defaultdict(OrderedDict)

    def __len__(self) -> int:
        return len(self._ranks)

    def __contains__(self, item: object) -> bool:
        return item in self._ranks

    def put(self, item: T, rank: int) -> None:
        """Add an item, or change its rank."""
        self.discard(item)
        self._ranks[item] = rank
        self._by_rank[rank][item] = None
        self._by_rank[rank].move_to_end(item, last=rank == IDLE_RANK)

    def discard(self, item: T) -> None:
        """Remove an item if it is queued."""
        if (rank := self._ranks.pop(item, None)) is not None:
            del self._by_rank[rank][item]

    def take(self, max_count: int) -> list[T]:
        """Remove and return the first items."""
        items = list(islice(chain.from_iterable(self._by_rank[rank] for rank in sorted(self._by_rank)), max_count))
        for item in items:
            self.discard(item)
        return items
