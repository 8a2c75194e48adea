"""The recent rebalances, joins and departures of each group, with the reasons that clients give (KIP-800)."""

from __future__ import annotations

from collections.abc import Collection, Container, Sequence
from itertools import islice
from typing import NamedTuple, Protocol

from odradek.storage.segment.names import MAX_TOPIC_LENGTH

MAX_GROUPS = 1_000
MAX_REBALANCES_PER_GROUP = 24
MAX_OTHER_EVENTS_PER_GROUP = 4
"""Applies separately to the joins and to the departures during a rebalance."""
MAX_TEXT_LENGTH = 160
MAX_FORMER_TOPICS = 10
REJOIN_WAIT_MS = 3_600_000
"""How long the subscription of a departed member is remembered."""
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


class GroupEvent(NamedTuple):
    """The start of a rebalance, or a join or departure during one.

    Attributes:
        reason: A fixed phrase, such as "session timeout expired".
        client_id: Empty, like the other client fields, unless a member has caused the event.
        client_reason: The member's own explanation (KIP-800), which can name topics.
    """

    time_ms: int
    reason: str
    client_id: str = ""
    client_host: str = ""
    client_reason: str = ""
    is_departure: bool = False
    starts_rebalance: bool = True


class RebalanceLog:
    """Keeps the latest events of the MAX_GROUPS groups that have rebalanced most recently.

    Attributes:
        awaited_group_ids: The groups whose members have left within REJOIN_WAIT_MS, without a commit for records that
            were waiting. Unlike in Kafka, these empty groups do not expire yet, because that would hide the failure.
    """

    def __init__(self) -> None:
        self._by_group: dict[str, tuple[GroupEvent, ...]] = {}
        self._former_topics: dict[str, tuple[int, list[str]]] = {}  # with the time of the departure
        self.awaited_group_ids: Container[str] = ()

    def add(
        self,
        group_id: str,
        now_ms: int,
        reason: str,
        member: Member | None = None,
        client_reason: str | None = None,
        *,
        former_topics: Collection[str] | None = None,
        starts_rebalance: bool = True,
    ) -> None:
        """Record an event. See `GroupEvent`.

        Args:
            member: The member that has caused the event, or None if no member has.
            former_topics: The group's subscription before `member` departed. None unless the event is a departure.
        """
        events = list(self._by_group.pop(group_id, ()))
        if any(each.starts_rebalance and 0 <= now_ms - each.time_ms < MIN_INTERVAL_MS for each in events):
            starts_rebalance = False
        event = GroupEvent(
            time_ms=now_ms,
            reason=reason,
            client_id="" if member is None else _truncate(member.client_id),
            client_host="" if member is None else member.client_host,
            client_reason=_truncate(client_reason or ""),
            is_departure=former_topics is not None,
            starts_rebalance=starts_rebalance,
        )
        similar = [each for each in events if _classify(each) == _classify(event)]
        if len(similar) >= (MAX_REBALANCES_PER_GROUP if starts_rebalance else MAX_OTHER_EVENTS_PER_GROUP):
            events.remove(similar[0])
        self._by_group[group_id] = (*events, event)
        if former_topics:
            names = [name for name in islice(former_topics, MAX_FORMER_TOPICS) if len(name) <= MAX_TOPIC_LENGTH]
            self._former_topics[group_id] = now_ms, names
        if len(self._by_group) > MAX_GROUPS:
            self.remove(next(iter(self._by_group)))

    def get(self, group_id: str) -> Sequence[GroupEvent]:
        """Return the recent events of the group `group_id`, oldest first."""
        return self._by_group.get(group_id, ())

    def get_former_topics(self, group_id: str, now_ms: int) -> Sequence[str]:
        """Return what the group subscribed to at its last departure, unless that was over REJOIN_WAIT_MS ago."""
        time_ms, topics = self._former_topics.get(group_id, (0, []))
        return topics if now_ms - time_ms < REJOIN_WAIT_MS else ()

    def items(self) -> list[tuple[str, Sequence[GroupEvent]]]:
        """Return each group id with its recent events."""
        return list(self._by_group.items())

    def remove(self, group_id: str) -> None:
        """Forget the deleted group `group_id`."""
        self._by_group.pop(group_id, None)
        self._former_topics.pop(group_id, None)


def _classify(event: GroupEvent) -> str:
    """Each class has its own limit, so that the joins of a large group do not displace a departure."""
    return "rebalance" if event.starts_rebalance else "departure" if event.is_departure else "join"


def _truncate(text: str) -> str:
    return text if len(text) <= MAX_TEXT_LENGTH else text[: MAX_TEXT_LENGTH - 3] + "..."
