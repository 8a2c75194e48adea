"""Deleted topics in a cluster, whose rows and objects garbage collection leaves alone while they are retained."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import NamedTuple

from odradek.broker.background.deleted_topics import DeletedTopicManager
from odradek.broker.cluster.catalog.garbage import mark_garbage
from odradek.broker.cluster.context import ClusterContext
from odradek.broker.cluster.database_usage import MAX_BYTES_KEY, DatabaseUsageMonitor
from odradek.broker.cluster.errors import DatabaseUnavailable
from odradek.broker.metadata.controller.base import Controller
from odradek.broker.metadata.errors import ControllerUnavailable
from odradek.broker.metadata.image import MetadataDelta, MetadataImage, TopicImage
from odradek.broker.metadata.retained_topics import RetainedTopic
from odradek.broker.partition.manager import PartitionManager
from odradek.config.resolver import ConfigResolver


class _Measurement(NamedTuple):
    leader_epoch: int
    size_bytes: int
    is_final: bool
    """False while a write-ahead log may have further records."""


class ClusterDeletedTopicManager(DeletedTopicManager):
    """Measures deleted topics in the catalog, and gives them up at the size limit of the database."""

    def __init__(
        self,
        controller: Controller,
        partitions: PartitionManager,
        resolver: Callable[[MetadataImage], ConfigResolver],
        now_ms: Callable[[], int],
        *,
        context: ClusterContext,
        usage: DatabaseUsageMonitor,
    ) -> None:
        super().__init__(controller, partitions, resolver, now_ms)
        self._context = context
        self._usage = usage
        self._measurements: dict[bytes, _Measurement] = {}
        self._has_unmarked_garbage = False

    def get_size(self, topic: RetainedTopic) -> int | None:
        """See `DeletedTopicManager`. It is the size at the latest check."""
        measured = self._find_measurement(topic)
        return measured.size_bytes if measured is not None and (measured.size_bytes or measured.is_final) else None

    def _find_measurement(self, topic: RetainedTopic) -> _Measurement | None:
        measured = self._measurements.get(topic.topic_id)
        return measured if measured is not None and measured.leader_epoch == topic.leader_epoch else None

    async def _measure(self, topics: Sequence[RetainedTopic]) -> None:
        rows = await self._context.database.measure_topics([topic.topic_id for topic in topics]) if topics else {}
        for topic in topics:
            if topic.topic_id in self._controller.image.retained_topics:
                self._measurements[topic.topic_id] = _Measurement(topic.leader_epoch, *rows[topic.topic_id])

    async def _verify(self, topic: RetainedTopic) -> None:
        try:
            await self._measure([topic])
        except DatabaseUnavailable as error:
            raise ControllerUnavailable(str(error)) from error

    def has_space(self, topic: TopicImage) -> bool:
        """See `DeletedTopicManager`."""
        return self._usage.limit_error is None

    def on_metadata_update(self, delta: MetadataDelta, image: MetadataImage) -> None:
        """Also forget the sizes of erased topics."""
        super().on_metadata_update(delta, image)
        for topic_id in set(delta.changed_retained_ids) - image.retained_topics.keys():
            self._measurements.pop(topic_id, None)
            self._has_unmarked_garbage = True

    def _list_deleted(self) -> list[RetainedTopic]:
        image = self._controller.image
        return [topic for topic in image.retained_topics.values() if topic.topic_id not in image.topics_by_id]

    async def _update_sizes(self) -> None:
        unsettled = [t for t in self._list_deleted() if not ((m := self._find_measurement(t)) and m.is_final)]
        with suppress(DatabaseUnavailable):
            await self._measure(unsettled)

    async def _check(self) -> None:
        await self._has_topics.wait()
        await self._update_sizes()
        await super()._check()

    async def free(self, needed_bytes: int) -> bool:
        """Like `give_up`, for the size limit. The objects count as garbage on return."""
        if not self._has_unmarked_garbage:  # otherwise another member may have freed enough
            await self._update_sizes()
            sizes = {topic.topic_id: self.get_size(topic) or 0 for topic in self._list_deleted()}
            await self.give_up(sizes, needed_bytes, f"the database has reached {MAX_BYTES_KEY}")
        if has_erased := self._has_unmarked_garbage:
            self._has_unmarked_garbage = False
            await mark_garbage(self._context)
        return has_erased
