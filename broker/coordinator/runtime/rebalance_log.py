"""The recent rebalances of each group, from which the console explains a rebalance loop."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple, Protocol

MAX_GROUPS = 1_000
MAX_REBALANCES_PER_GROUP = 24
MAX_TEXT_LENGTH = 120
MIN_INTERVAL_MS = 3_000
"""Changes that follow a rebalance this closely count as part of it, as when all members of an application start."""


class Member(Protocol):
    """A member of a group of any type."""

    @property
    def client_id(self) -> str:
        """The client id of the member's requests."""

    @property
    def client_host(self) -> str:
        """The address from which the member has connected."""


class Rebalance(NamedTuple):
    """The start of a rebalance. The client fields are empty unless a member has caused it."""

    time_ms: int
    reason: str
    client_id: str = ""
    client_host: str = ""
    client_reason: str = ""
    """The member's own explanation (KIP-800), which can name topics."""


class RebalanceLog:
    """Keeps the latest rebalances of the MAX_GROUPS groups that have rebalanced most recently."""

    def __init__(self) -> None:
        self._by_group: dict[str, tuple[Rebalance, ...]] = {}

    def add(
        self, group_id: str, now_ms: int, reason: str, member: Member | None = None, client_reason: str | None = None
    ) -> None:
        """Record a rebalance.

        Args:
            reason: A fixed phrase, such as "session timeout expired".
            member: The member that has caused the rebalance, or None if no member has.
            client_reason: The reason in the member's request (KIP-800), or None. It is ignored without `member`.
        """
        earlier = self._by_group.get(group_id, ())
        if earlier and 0 <= now_ms - earlier[-1].time_ms < MIN_INTERVAL_MS:
            return
        texts = () if member is None else (member.client_id, member.client_host, client_reason or "")
        rebalance = Rebalance(now_ms, reason, *(text[:MAX_TEXT_LENGTH] for text in texts))
        self.remove(group_id)
        self._by_group[group_id] = (*earlier[1 - MAX_REBALANCES_PER_GROUP :], rebalance)
        if len(self._by_group) > MAX_GROUPS:
            self.remove(next(iter(self._by_group)))

    def get(self, group_id: str) -> Sequence[Rebalance]:
        """Return the recent rebalances of the group `group_id`, oldest first."""
        return self._by_group.get(group_id, ())

    def items(self) -> list[tuple[str, Sequence[Rebalance]]]:
        """Return each group id with its recent rebalances."""
        return list(self._by_group.items())

    def remove(self, group_id: str) -> None:
        """Forget the deleted group `group_id`."""
        self._by_group.pop(group_id, None)
