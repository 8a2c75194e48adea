"""Counts topics, partitions and configs towards the state budget.

Every broker stores the metadata of all partitions, but a partition takes most of its memory on its leader. Each broker
counts that part for the broker that leads the most partitions. In a balanced cluster, this equals its own usage. In an
unbalanced one, it keeps a client from overloading one broker with requests to another.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from sys import maxsize
from typing import Final, TypeVar

from odradek.broker.metadata.controller.result import ControllerResult
from odradek.broker.metadata.errors import ControllerUnavailable, MetadataLimitReached
from odradek.broker.metadata.image import (
    BROKER_RESOURCE,
    RETAINED_TOPIC_RESOURCE,
    ConfigResource,
    MetadataDelta,
    MetadataImage,
    PartitionImage,
)
from odradek.broker.runtime.executors import bind_to_event_loop
from odradek.broker.runtime.state_budget import STATE_BUDGET_KEY, StateBudget, StateBudgetBusy, StateKind, StateSource
from odradek.config.constants import ANONYMOUS_PRINCIPAL

R = TypeVar("R")
P = TypeVar("P")

TOPIC_BYTES: Final = 1100
PARTITION_METADATA_BYTES: Final = 600
PARTITION_LEADER_BYTES: Final = 5400
"""With its metadata, an empty partition takes about 4,200 bytes, and 1,700 more during a metrics scrape."""
CONFIG_RESOURCE_BYTES: Final = 2000
CONFIG_CHARACTER_BYTES: Final = 16
"""A character takes up to 4 bytes. Parsed values and snapshots hold several more copies of it."""

PRINCIPAL_BYTES = 512 * 1024 * 1024
PRINCIPAL_DIVISOR: Final = 32
"""A principal's topics may take PRINCIPAL_BYTES, or the budget divided by this number if that is more.

That is at least 89,000 partitions per broker. Partitions also need inodes, and time whenever the metadata changes, so
a budget of many gigabytes would not protect the broker from them.
"""


def measure_configs(resource: ConfigResource, values: Mapping[str, str]) -> int:
    """Return the estimated memory of a resource's configs.

    Broker configs are exempt, because they set the budget. So are retained topics, so that a deletion frees memory.
    """
    resource_type, name = resource
    if not values or resource_type in (BROKER_RESOURCE, RETAINED_TOPIC_RESOURCE):
        return 0
    character_count = sum(len(name) + len(key) + len(value) for key, value in values.items())
    return CONFIG_RESOURCE_BYTES + character_count * CONFIG_CHARACTER_BYTES


def _count_by_leader(partitions: Iterable[PartitionImage]) -> Counter[int]:
    return Counter([partition.leader for partition in partitions])


def _measure_partitions(counts: Counter[int]) -> int:
    return counts.total() * PARTITION_METADATA_BYTES + max(counts.values(), default=0) * PARTITION_LEADER_BYTES


class MetadataBudget:
    """The memory that one plan may use. It shares no state, so it may be used in an executor.

    Attributes:
        growth: The accepted bytes by the name of the topic or config resource.
    """

    def __init__(self, available_bytes: int) -> None:
        self._available_bytes = available_bytes
        self._leader_counts: Counter[int] = Counter()
        self.growth: Counter[str] = Counter()
        self.rejected_bytes = 0

    def reserve(self, name: str, size_bytes: int = 0, partitions: Sequence[PartitionImage] = ()) -> None:
        """Accept the growth of a topic or config resource, or raise MetadataLimitReached.

        Args:
            size_bytes: The growth apart from the new `partitions`. It may be negative.
        """
        if self is UNLIMITED_BUDGET:
            return
        counts = self._leader_counts + _count_by_leader(partitions)
        size_bytes += _measure_partitions(counts) - _measure_partitions(self._leader_counts)
        if size_bytes > self._available_bytes:
            self.rejected_bytes += size_bytes
            raise MetadataLimitReached(
                "The change exceeds the broker's memory budget, or the part of it that one principal's topics may use. "
                f"Delete unused topics or groups, or raise {STATE_BUDGET_KEY}."
            )
        if size_bytes > 0:
            self._available_bytes -= size_bytes
            self._leader_counts = counts
            self.growth[name] += size_bytes


UNLIMITED_BUDGET: Final = MetadataBudget(maxsize)

CreateBudget = Callable[[], MetadataBudget]
"""Returns the budget for a plan. A planner that starts again calls it again, and only the last budget is charged."""


class MetadataUsage:
    """Measures the published metadata for the state budget, and admits the growth of operations."""

    def __init__(self, state: StateBudget) -> None:
        self._state = state
        self._image = MetadataImage("")
        # The charged plans that are not published yet, by the offset of their first record.
        self._pending: dict[int, MetadataBudget] = {}
        state.sources.append(StateSource(StateKind.TOPICS, self._measure))

    def _measure(self) -> Iterator[tuple[str, int]]:
        image, counts = self._image, Counter[int]()
        for budget in list(self._pending.values()):
            yield from budget.growth.items()
        for resource, values in image.configs.items():
            yield resource[1], measure_configs(resource, values)
        for name, topic in image.topics_by_name.items():
            counts.update([partition.leader for partition in topic.partitions])
            yield name, TOPIC_BYTES + len(topic.partitions) * PARTITION_METADATA_BYTES
        for busiest, _ in counts.most_common(1):
            for name, topic in image.topics_by_name.items():
                yield name, [partition.leader for partition in topic.partitions].count(busiest) * PARTITION_LEADER_BYTES

    def on_metadata_update(self, delta: MetadataDelta, image: MetadataImage) -> None:
        """Count growth that was not admitted here, such as that of other brokers, and notice deletions."""
        previous, self._image = self._image, image
        growth = len(delta.created_topics) * TOPIC_BYTES
        growth += _measure_partitions(_count_by_leader(partition for _, _, partition in delta.created_partitions))
        name = delta.created_partitions[0].topic.name if delta.created_partitions else ""
        for resource in delta.changed_configs:
            growth += measure_configs(resource, image.configs.get(resource, {}))
            growth -= measure_configs(resource, previous.configs.get(resource, {}))
            name = name or resource[1]
        for offset in [offset for offset in self._pending if offset < image.end_offset]:
            growth -= self._pending.pop(offset).growth.total()
        if growth > 0:
            self._state.charge(StateKind.TOPICS, name, growth, ANONYMOUS_PRINCIPAL)
        if growth < 0 or delta.deleted_topics:
            self._state.invalidate()

    async def execute(
        self,
        planner: Callable[[MetadataImage, P, CreateBudget], ControllerResult[R]],
        execute: Callable[[Callable[[MetadataImage, P], ControllerResult[R]]], Awaitable[R]],
        principal: str,
        *,
        validate_only: bool,
    ) -> R:
        """Run an operation within the memory that is available to a principal.

        Args:
            execute: Runs a planner, possibly in an executor and more than once, and commits its records.

        Raises:
            ControllerUnavailable: The state budget has not freed memory in time.
        """
        budget = MetadataBudget(0)

        def create_budget() -> MetadataBudget:
            nonlocal budget
            budget = MetadataBudget(get_available_bytes(principal))
            return budget

        def plan(image: MetadataImage, policy: P) -> ControllerResult[R]:
            while True:
                try:
                    planned = planner(image, policy, create_budget)
                except MetadataLimitReached:
                    admit(None)
                    raise
                if admit(image.end_offset if planned.records else None):
                    return planned

        def admit_on_loop(offset: int | None) -> bool:
            return validate_only or self._admit(budget, principal, offset)  # a dry run must not expire any ids

        try:
            with (
                bind_to_event_loop(self._get_available_bytes) as get_available_bytes,
                bind_to_event_loop(admit_on_loop) as admit,
            ):
                return await self._state.retry_while_busy(lambda: execute(plan))
        except StateBudgetBusy as error:
            raise ControllerUnavailable(str(error)) from None
        finally:
            if budget in self._pending.values():  # the operation has failed or was cancelled
                self._pending = {offset: other for offset, other in self._pending.items() if other is not budget}
                self._state.invalidate()

    def _get_available_bytes(self, principal: str) -> int:
        return min(self._state.available_bytes(StateKind.TOPICS, principal), self._get_allowance(principal))

    def _get_allowance(self, principal: str) -> int:
        maximum = max(PRINCIPAL_BYTES, self._state.limit.maximum // PRINCIPAL_DIVISOR)
        return max(0, maximum - self._state.usage[StateKind.TOPICS].created_bytes[principal])

    def _admit(self, budget: MetadataBudget, principal: str, offset: int | None) -> bool:
        """Charge a plan, or return False if other state has taken its memory while it was in an executor.

        Args:
            offset: Where the plan's records will be appended. None only reports its rejections.

        Raises:
            StateBudgetBusy: More of the plan may fit after the next check.
        """
        accepted_bytes = budget.growth.total()
        if offset is not None and accepted_bytes > self._get_available_bytes(principal):
            return False
        if budget.rejected_bytes:
            wanted_bytes = accepted_bytes + budget.rejected_bytes
            if wanted_bytes > self._get_allowance(principal):
                self._state.limit.record_hit(principal)
            elif isinstance(error := self._state.reject(wanted_bytes, principal), StateBudgetBusy):
                raise error
        if offset is not None and accepted_bytes:
            self._pending[offset] = budget
            for name, size_bytes in budget.growth.items():
                self._state.charge(StateKind.TOPICS, name, size_bytes, principal)
        return True
