"""Deletes the objects of segments that the catalog no longer lists as readable, and sweeps the store for orphans.

`odradek restore` must not find deleted records, or a manifest without its batches. So `topic.json` is updated or
deleted first, then the manifests, and then the other objects.
"""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Sequence
from typing import Final

from odradek.broker.background.tiering.context import TieringContext
from odradek.broker.background.tiering.descriptors import TopicDescriptorUploader
from odradek.broker.background.tiering.limits import ResizableSemaphore
from odradek.broker.runtime.slicing import TimeSlice, sliced
from odradek.broker.runtime.tasks import TaskOwner
from odradek.storage.errors import CorruptRemoteObject, RemoteObjectMissing, RemoteStorageError
from odradek.storage.remote.layout import (
    CLAIMS_PREFIX,
    CLUSTER_KEY,
    INDEXES_SUFFIX,
    LOG_SUFFIX,
    MANIFEST_SUFFIX,
    PROBES_PREFIX,
    TOPIC_DESCRIPTOR_NAME,
    decode_topic_descriptor,
    parse_segment_key,
    segment_key,
    topic_prefix,
)
from odradek.storage.remote.metadata import RemoteSegment

logger = logging.getLogger(__name__)

SEGMENTS_PER_DELETION: Final = 250


class GarbageCollector:
    """Runs one task for each topic whose `topic.json` is outdated or that has garbage.

    A task that fails is repeated by the next `collect`.
    """

    def __init__(self, context: TieringContext, descriptors: TopicDescriptorUploader) -> None:
        self._context = context
        self._descriptors = descriptors
        self._tasks = TaskOwner("remote deletions")
        self._slots = ResizableSemaphore(lambda: context.config().expiration_thread_pool_size)
        self._requested: dict[bytes, str] = {}
        self._running_ids: set[bytes] = set()
        self._is_failing = False

    def request(self, name: str, topic_id: bytes) -> None:
        """Make the next `collect` update or delete a topic's `topic.json`, even if the topic has no garbage."""
        self._requested[topic_id] = name

    async def collect(self) -> None:
        """Start the tasks, unless the catalog is unavailable. It must be loaded."""
        catalog = self._context.catalog
        if catalog.failure is not None:
            return
        garbage: defaultdict[bytes, list[RemoteSegment]] = defaultdict(list)
        async for segment in sliced(catalog.garbage()):
            garbage[segment.partition.topic_id].append(segment)
            self.request(segment.partition.topic, segment.partition.topic_id)
        if topic_ids := self._requested.keys() - self._running_ids:
            readable_ids = {partition.topic_id for partition in catalog.remote_logs()}
            for topic_id in topic_ids:
                name = self._requested.pop(topic_id)
                self._running_ids.add(topic_id)
                self._tasks.spawn(name, self._run(name, topic_id, garbage[topic_id], topic_id in readable_ids))

    async def close(self) -> None:
        """Cancel the tasks. The next startup repeats them."""
        await self._tasks.close()

    async def _run(self, name: str, topic_id: bytes, garbage: list[RemoteSegment], has_segments: bool) -> None:
        context = self._context
        try:
            async with self._slots:
                await self._descriptors.write(topic_id)
                if not has_segments:  # a stray topic keeps what a restore needs
                    await self._descriptors.delete(name, topic_id)
                for start in range(0, len(garbage), SEGMENTS_PER_DELETION):
                    await self._delete(name, garbage[start : start + SEGMENTS_PER_DELETION])
            self._is_failing = False
            if name not in context.image().topics_by_name:
                context.stats.remove_topic(name)
        except RemoteStorageError as failure:
            self.request(name, topic_id)
            context.stats.topic(name).delete_errors += bool(garbage)
            if not self._is_failing:
                logger.warning("cannot update or delete remote objects topic=%s reason=%s", name, failure)
            self._is_failing = True
        finally:
            self._running_ids.discard(topic_id)

    async def _delete(self, name: str, segments: Sequence[RemoteSegment]) -> None:
        context = self._context
        context.stats.topic(name).delete_requests += len(segments)
        await context.check_ownership()
        for suffixes in ((MANIFEST_SUFFIX,), (LOG_SUFFIX, INDEXES_SUFFIX)):
            await context.store.delete([segment_key(segment, suffix) for segment in segments for suffix in suffixes])
        await context.catalog.finish_deletion(segments)
        logger.info("remote segments deleted topic=%s count=%d", name, len(segments))


class OrphanSweep:
    """One pass over all objects, which deletes those left by requests that completed after a timeout or a crash.

    It deletes only segments whose id this catalog issued, and this cluster's `topic.json` of a topic that is not tiered
    and has no other objects. Its memory depends on the number of topics, not of objects.
    """

    def __init__(self, context: TieringContext, descriptors: TopicDescriptorUploader) -> None:
        self._context = context
        self._descriptors = descriptors
        self._described_prefixes: set[str] = set()
        self._used_prefixes: set[str] = set()
        self._orphans: list[tuple[bytes, str]] = []  # segment id and key
        self._deleted_count = self._unknown_count = 0

    async def run(self) -> None:
        """Sweep the store, or raise RemoteStorageError."""
        context, time_slice = self._context, TimeSlice()
        async for info in context.store.list():
            self._classify(info.key)
            if len(self._orphans) >= SEGMENTS_PER_DELETION:
                await self._delete_orphans()
            await time_slice.maybe_yield()
        await self._delete_orphans()
        tiered_prefixes = set()
        async for topic in sliced(context.image().topics_by_id.values()):
            if self._descriptors.find_tiered_topic(topic.topic_id) is not None:
                tiered_prefixes.add(topic_prefix(topic.name, topic.topic_id))
                self._descriptors.request_check(topic.topic_id)
        for prefix in self._described_prefixes - self._used_prefixes - tiered_prefixes:
            await self._delete_descriptor(prefix)
        context.stats.unknown_objects = self._unknown_count
        if self._deleted_count or self._unknown_count:
            logger.info("remote tier swept orphans_deleted=%d unknown=%d", self._deleted_count, self._unknown_count)

    def _classify(self, key: str) -> None:
        catalog = self._context.catalog
        prefix, _, name = key.partition("/")
        if name == TOPIC_DESCRIPTOR_NAME:
            self._described_prefixes.add(prefix)
        elif (parsed := parse_segment_key(key)) is None or not catalog.is_known(parsed.segment_id):
            self._used_prefixes.add(prefix)
            self._unknown_count += key != CLUSTER_KEY and not key.startswith((CLAIMS_PREFIX, PROBES_PREFIX))
        elif catalog.is_orphan(parsed.segment_id):
            self._orphans.append((parsed.segment_id, key))
        else:
            self._used_prefixes.add(prefix)

    async def _delete_orphans(self) -> None:
        if not self._orphans:
            return
        await self._context.check_ownership()
        catalog, store = self._context.catalog, self._context.store
        garbage_ids = {segment.segment_id for segment in catalog.garbage()}  # they wait for their `topic.json`
        keys = [key for id_, key in self._orphans if id_ not in garbage_ids and catalog.is_orphan(id_)]
        self._orphans.clear()
        if keys:
            manifests = {key.rpartition(".")[0] + MANIFEST_SUFFIX for key in keys}  # also those not listed yet
            await store.delete(list(manifests))
            if others := [key for key in keys if key not in manifests]:
                await store.delete(others)
            self._count_deleted(len(keys))

    async def _delete_descriptor(self, prefix: str) -> None:
        context = self._context
        try:
            descriptor = decode_topic_descriptor(await context.store.get(f"{prefix}/{TOPIC_DESCRIPTOR_NAME}"))
        except RemoteObjectMissing:
            return
        except CorruptRemoteObject:
            self._unknown_count += 1
            return
        name, topic_id = descriptor.topic, descriptor.topic_id
        if descriptor.cluster_id != context.image().cluster_id or topic_prefix(name, topic_id) != prefix:
            self._unknown_count += 1
        else:
            await self._descriptors.delete(name, topic_id)
            self._count_deleted(1)

    def _count_deleted(self, count: int) -> None:
        self._deleted_count += count
        self._context.stats.orphans_deleted += count
