"""Logs and remembers the records that the disk budget has deleted early, and the groups that had not read them."""

from __future__ import annotations

import asyncio
import logging
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field

from odradek.broker.background.disk_budget import EarlyDeletion
from odradek.broker.coordinator.group.share.group import ShareGroup
from odradek.broker.monitoring.coordinators import Coordinators
from odradek.broker.runtime.names import shorten_name
from odradek.broker.runtime.slicing import sliced
from odradek.broker.runtime.tasks import TaskOwner
from odradek.storage.env.clock import Clock
from odradek.storage.types import TopicPartition

LOG_INTERVAL_S = 60
MAX_LOADING_WAIT_S = 10
MAX_GROUPS = 100
"""Per topic. Those that have missed the most records are kept."""
MAX_LOGGED_GROUPS = 10
MAX_LOGGED_PARTITIONS = 100
PAUSE_FACTOR = 20
"""The pause after a scan of the groups, as a multiple of its duration. It lasts at most a second."""

logger = logging.getLogger(__name__)


@dataclass(slots=True)
class TopicLoss:
    """The sum of a topic's early deletions. The times are those of the latest one."""

    size_bytes: int = 0
    record_count: int = 0
    time_ms: int = 0
    effective_retention_ms: int = 0
    """The age of the newest deleted record."""
    unread_counts: Counter[str] = field(default_factory=Counter)
    """The deleted records that each group had not committed or acknowledged."""
    emptied_partitions: set[TopicPartition] = field(default_factory=set)

    def add(self, deletions: list[EarlyDeletion], unread_counts: Counter[str], now_ms: int) -> None:
        """Count `deletions`, and the `unread_counts` of their records by group."""
        self.size_bytes += sum(each.size_bytes for each in deletions)
        self.record_count += sum(each.end_offset - each.start_offset for each in deletions)
        self.emptied_partitions.update(each.tp for each in deletions if each.empties_log)
        self.time_ms = now_ms
        self.effective_retention_ms = max(now_ms - max(each.timestamp_ms for each in deletions), 0)
        self.unread_counts = Counter(dict((self.unread_counts + unread_counts).most_common(MAX_GROUPS)))


class EarlyDeletionReporter:
    """Logs a topic's first early deletion immediately, and later ones as a sum every LOG_INTERVAL_S.

    Args:
        get_coordinators: Returns the coordinators, which must be running from the first deletion until `close`.

    Attributes:
        total_bytes: Includes topics that have been deleted since.
    """

    def __init__(self, clock: Clock, get_coordinators: Callable[[], Coordinators | None]) -> None:
        self._clock = clock
        self._get_coordinators = get_coordinators
        self._tasks = TaskOwner("early deletions")
        self._is_reporting = self._is_closing = False
        self._pending: defaultdict[str, list[EarlyDeletion]] = defaultdict(list)
        self._losses: defaultdict[bytes, TopicLoss] = defaultdict(TopicLoss)  # by topic id
        self._unlogged: dict[str, TopicLoss] = {}  # the topics that were logged within the interval
        self._timer: asyncio.TimerHandle | None = None
        self.total_bytes = 0

    def record(self, deletion: EarlyDeletion) -> None:
        """Report `deletion` in the background."""
        self._pending[deletion.tp.topic].append(deletion)
        if not self._is_reporting:
            self._is_reporting = True
            self._tasks.spawn("report", self._report_pending())

    def list_losses(self) -> list[tuple[str, TopicLoss]]:
        """Return the losses since startup with their topic names, and forget those of deleted topics."""
        topics = coordinators.image.topics_by_id if self._losses and (coordinators := self._get_coordinators()) else {}
        for topic_id in [each for each in self._losses if each not in topics]:
            del self._losses[topic_id]
        return [(topics[topic_id].name, loss) for topic_id, loss in self._losses.items()]

    async def close(self) -> None:
        """Log the remaining deletions. The disk budget must have stopped."""
        self._is_closing = True
        await self._tasks.join()
        self._log_sums()

    async def _report_pending(self) -> None:
        coordinators, loop = self._get_coordinators(), asyncio.get_running_loop()
        assert coordinators is not None
        try:
            deadline_s = loop.time() + MAX_LOADING_WAIT_S  # a budget can delete records before the offsets are loaded
            while any(each.count_partitions()["loading"] for each in coordinators.all):
                if self._is_closing or loop.time() >= deadline_s:
                    break
                await asyncio.sleep(0.05)
            while self._pending:
                started_s, deletions, self._pending = loop.time(), self._pending, defaultdict(list)
                await self._report(coordinators, deletions)
                await asyncio.sleep(min(PAUSE_FACTOR * (loop.time() - started_s), 1))
        finally:
            self._is_reporting = False

    async def _report(self, coordinators: Coordinators, deletions: Mapping[str, list[EarlyDeletion]]) -> None:
        unread_counts: defaultdict[str, Counter[str]] = defaultdict(Counter)
        async for position in sliced(_iter_positions(coordinators, deletions)):
            if position is not None:
                group_id, offset, deletion = position
                if offset < deletion.end_offset:
                    count = deletion.end_offset - max(offset, deletion.start_offset)
                    unread_counts[deletion.tp.topic][group_id] += count
        now_ms = self._clock.now_ms()
        async for name, of_topic in sliced(deletions.items()):
            self.total_bytes += sum(each.size_bytes for each in of_topic)
            is_first = name not in self._unlogged
            if (topic := coordinators.image.topics_by_name.get(name)) is not None:
                loss = self._losses[topic.topic_id]
                group_count, emptied_count = len(loss.unread_counts), len(loss.emptied_partitions)
                loss.add(of_topic, unread_counts[name], now_ms)
                is_first |= len(loss.unread_counts) > group_count  # a crash must not hide a group's first loss
                is_first |= len(loss.emptied_partitions) > emptied_count
            self._unlogged.setdefault(name, TopicLoss()).add(of_topic, unread_counts[name], now_ms)
            if is_first:
                self._log(name)

    def _log_sums(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        self.list_losses()  # forgets deleted topics
        self._unlogged = {topic: loss for topic, loss in self._unlogged.items() if loss.record_count}
        for topic in self._unlogged:
            self._log(topic)

    def _log(self, topic: str) -> None:
        loss, self._unlogged[topic] = self._unlogged[topic], TopicLoss()
        group_ids = [shorten_name(group_id) for group_id in loss.unread_counts]
        logger.warning(
            "disk budget deleted records early topic=%s bytes=%d records=%d effective_retention_ms=%d unread_by=%r",
            topic,
            loss.size_bytes,
            loss.record_count,
            loss.effective_retention_ms,
            group_ids if len(group_ids) <= MAX_LOGGED_GROUPS else [*group_ids[:MAX_LOGGED_GROUPS], "..."],
        )
        if names := [str(tp) for tp in sorted(loss.emptied_partitions)]:
            logger.warning(
                "disk budget emptied partitions count=%d partitions=%r", len(names), names[:MAX_LOGGED_PARTITIONS]
            )
        if self._timer is None and not self._is_closing:
            self._timer = asyncio.get_running_loop().call_later(LOG_INTERVAL_S, self._log_sums)


def _iter_positions(
    coordinators: Coordinators, deletions: Mapping[str, list[EarlyDeletion]]
) -> Iterator[tuple[str, int, EarlyDeletion] | None]:
    """Yield the id and next offset of each group that reads the partition of a deletion. None allows a pause."""
    for shard in coordinators.groups.shards():
        for group in [each for each in shard.all_groups() if not isinstance(each, ShareGroup)]:
            yield None
            offsets, subscribed = shard.offsets.get_group_offsets(group.group_id), group.subscribed_topic_names
            for name in sorted(deletions.keys() & {*offsets, *subscribed}):
                for deletion in deletions[name]:
                    commit = offsets.get(name, {}).get(deletion.tp.partition)
                    if commit is not None or name in subscribed:
                        yield group.group_id, 0 if commit is None else commit.offset, deletion
    for share_shard in coordinators.share_state.shards():
        for key, start_offset in share_shard.list_start_offsets():
            yield None
            if (topic := coordinators.image.topics_by_id.get(key.topic_id)) is not None:
                for deletion in deletions.get(topic.name, ()):
                    if deletion.tp.partition == key.partition:
                        yield key.group_id, start_offset, deletion
