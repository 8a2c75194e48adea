"""Keeps each topic's `topic.json` up to date, from which `odradek restore` learns its configs and log start offsets."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Final
from weakref import WeakValueDictionary

from odradek.broker.background.tiering.context import TieringContext
from odradek.broker.metadata.image import TopicImage
from odradek.storage.env.clock import monotonic_ms
from odradek.storage.errors import CorruptRemoteObject, RemoteObjectMissing
from odradek.storage.remote.layout import TopicDescriptor, encode_topic_descriptor, topic_descriptor_key
from odradek.storage.remote.metadata import TopicIdPartition

LATE_REQUEST_WINDOW_MS: Final = 15 * 60_000
"""How long a written object is read back, since an earlier request that timed out may still replace or delete it. S3
rejects older requests."""


class TopicDescriptorUploader:
    """Writes and deletes `topic.json` objects, one request per topic at a time."""

    def __init__(self, context: TieringContext) -> None:
        self._context = context
        self._written: dict[bytes, TopicDescriptor] = {}
        self._stale_ids: set[bytes] = set()  # the stored object may differ from `_written`
        self._check_until_ms: dict[bytes, int] = {}
        self._locks: WeakValueDictionary[bytes, asyncio.Lock] = WeakValueDictionary()

    def is_outdated(self, topic: TopicImage) -> bool:
        """Return whether a tiered topic needs `write`. One that has never had a remote segment does not."""
        if topic.topic_id not in self._written:
            partitions = (TopicIdPartition(topic.topic_id, topic.name, index) for index in range(len(topic.partitions)))
            return any(map(self._context.catalog.remote_log, partitions))
        is_uncertain = topic.topic_id in self._stale_ids or topic.topic_id in self._check_until_ms
        return is_uncertain or self._written[topic.topic_id] != self._describe(topic)

    def request_check(self, topic_id: bytes) -> None:
        """Make the next `write` compare the stored object with the topic."""
        if topic_id in self._written:
            self._check_until_ms.setdefault(topic_id, 0)

    def invalidate(self, topic_id: bytes) -> None:
        """Make the next `write` or `ensure_exists` write the object even if nothing has changed."""
        if topic_id in self._written:
            self._stale_ids.add(topic_id)

    async def ensure_exists(self, topic_id: bytes, partition: int) -> None:
        """Like `write`, but accept an outdated object that includes the partition."""
        written = self._written.get(topic_id)
        if written is None or topic_id in self._stale_ids or partition >= len(written.log_start_offsets):
            await self.write(topic_id)

    async def write(self, topic_id: bytes) -> None:
        """Store the current state of a topic if it is tiered and has changed, or raise RemoteStorageError."""
        async with self._locks.setdefault(topic_id, asyncio.Lock()):
            topic = self.find_tiered_topic(topic_id)
            if topic is None:
                return
            descriptor = self._describe(topic)
            is_written = topic_id not in self._stale_ids and descriptor == self._written.get(topic_id)
            if not is_written or await self._was_replaced(descriptor):
                self.invalidate(topic_id)
                await self._context.check_ownership()
                await self._context.store.put(
                    topic_descriptor_key(topic.name, topic_id), encode_topic_descriptor(descriptor)
                )
                self._written[topic_id] = descriptor
                self._stale_ids.discard(topic_id)
                self._check_until_ms[topic_id] = monotonic_ms(self._context.clock) + LATE_REQUEST_WINDOW_MS

    async def _was_replaced(self, written: TopicDescriptor) -> bool:
        """Read the object back if a check is due."""
        topic_id, now_ms, stored = written.topic_id, monotonic_ms(self._context.clock), None
        if topic_id not in self._check_until_ms:
            return False
        with suppress(RemoteObjectMissing, CorruptRemoteObject):
            stored = await self._context.store.get(topic_descriptor_key(written.topic, topic_id))
        if self._check_until_ms.get(topic_id, 0) <= now_ms:
            self._check_until_ms.pop(topic_id, None)
        return stored != encode_topic_descriptor(written)

    async def delete(self, name: str, topic_id: bytes) -> None:
        """Delete the object unless the topic is tiered, or raise RemoteStorageError."""
        async with self._locks.setdefault(topic_id, asyncio.Lock()):
            if self.find_tiered_topic(topic_id) is None:
                self.forget(topic_id)
                await self._context.check_ownership()
                await self._context.store.delete([topic_descriptor_key(name, topic_id)])

    def forget(self, topic_id: bytes) -> None:
        """Drop the state of a topic that was deleted or is no longer tiered."""
        self._written.pop(topic_id, None)
        self._check_until_ms.pop(topic_id, None)
        self._stale_ids.discard(topic_id)

    def find_tiered_topic(self, topic_id: bytes) -> TopicImage | None:
        """Return the topic if it exists and has remote.storage.enable."""
        image = self._context.image()
        topic = image.topics_by_id.get(topic_id)
        return topic if topic and self._context.log_config(topic.name, image).remote_storage_enable else None

    def _describe(self, topic: TopicImage) -> TopicDescriptor:
        image = self._context.image()
        config = self._context.log_config(topic.name, image)
        return TopicDescriptor(
            cluster_id=image.cluster_id,
            topic=topic.name,
            topic_id=topic.topic_id,
            configs=image.topic_config(topic.name),
            retention_configs={
                "retention.ms": str(config.retention_ms),
                "retention.bytes": str(config.retention_bytes),
                "cleanup.policy": ",".join(sorted(config.cleanup_policy)),
            },
            log_start_offsets=tuple(self._log_start_offset(topic, index) for index in range(len(topic.partitions))),
        )

    def _log_start_offset(self, topic: TopicImage, index: int) -> int:
        offsets = [0]
        if partition := self._context.partitions.find((topic.name, index)):
            offsets.append(partition.log.log_start_offset)
        if written := self._written.get(topic.topic_id):  # the partition may have gone offline
            offsets += written.log_start_offsets[index : index + 1]
        remote_log = self._context.catalog.remote_log(TopicIdPartition(topic.topic_id, topic.name, index))
        return max(offsets) if partition else max(*offsets, remote_log.start_offset)
