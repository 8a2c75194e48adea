"""Lists an object store and reads its segments, without the catalog.

A missing or corrupt object is a result. Any other failure of the store raises RemoteStorageError, so that an outage is
never mistaken for data loss.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from contextlib import AbstractContextManager, suppress
from dataclasses import dataclass, field
from typing import Protocol, TypeVar

from odradek.broker.remote.backend import ObjectInfo
from odradek.broker.remote.store import ObjectStore
from odradek.protocol.records.crc import crc32c
from odradek.protocol.uuids import parse_uuid
from odradek.storage.errors import CorruptRemoteObject, RemoteObjectMissing, RemoteStorageError
from odradek.storage.remote import layout
from odradek.storage.remote.chunks import SegmentIndex
from odradek.storage.remote.layout import SegmentKey, SegmentManifest, TopicDescriptor
from odradek.storage.remote.metadata import ObjectRange, RemoteSegment

T = TypeVar("T")

DAMAGE = (RemoteObjectMissing, CorruptRemoteObject)
"""The errors that a reachable store reports for a damaged object."""
METADATA_CONCURRENCY = 32
DATA_CONCURRENCY = 8
"""Each of these requests holds a chunk or a segment's indexes in memory."""


class ProgressCounter(Protocol):
    """Displays the progress of one step."""

    def advance(self, count: int = 1) -> None:
        """Add completed items."""


Progress = Callable[[str, int], AbstractContextManager[ProgressCounter]]
"""Creates the display of a step from its label and its number of items."""


@dataclass(slots=True)
class StoredSegment:
    """The objects of one upload, which may be incomplete."""

    key: SegmentKey
    stem: str
    """The key of its objects without their suffix."""
    sizes: dict[str, int] = field(default_factory=dict)
    """The size of each existing object, by suffix."""
    modified_ms: int = 0
    manifest: SegmentManifest | None = None
    manifest_error: str = ""
    """Why an existing manifest cannot be used."""

    def find_damage(self) -> str:
        """Return how the listed objects differ from the manifest, or an empty string if they do not."""
        if self.manifest is None:
            return self.manifest_error or "the manifest is missing"
        indexes_size = max((position + size for position, size, _ in self.manifest.sections.values()), default=0)
        for suffix, size in ((layout.LOG_SUFFIX, self.manifest.segment.size), (layout.INDEXES_SUFFIX, indexes_size)):
            if suffix not in self.sizes:
                return f"the {suffix} object is missing"
            if self.sizes[suffix] != size:
                return f"the {suffix} object has {self.sizes[suffix]} bytes instead of {size}"
        return ""


@dataclass(slots=True)
class Inventory:
    """The objects of a store, by kind."""

    descriptors: dict[tuple[str, bytes], ObjectInfo] = field(default_factory=dict)
    """Each `topic.json`, by topic name and id."""
    segments: list[StoredSegment] = field(default_factory=list)
    """Sorted by key."""
    other_keys: list[str] = field(default_factory=list)


async def list_store(store: ObjectStore) -> Inventory:
    """List all objects. No manifest is read yet."""
    inventory, segments = Inventory(), dict[str, StoredSegment]()
    async for info in store.list():
        if (key := layout.parse_segment_key(info.key)) is not None:
            stem = info.key.removesuffix(key.suffix)
            stored = segments.setdefault(stem, StoredSegment(key, stem))
            stored.sizes[key.suffix] = info.size
            stored.modified_ms = max(stored.modified_ms, info.modified_ms)
        elif (topic := _parse_descriptor_key(info.key)) is not None:
            inventory.descriptors[topic] = info
        elif info.key != layout.CLUSTER_KEY and not info.key.startswith((layout.CLAIMS_PREFIX, layout.PROBES_PREFIX)):
            inventory.other_keys.append(info.key)
    inventory.segments = [segments[stem] for stem in sorted(segments)]
    return inventory


def _parse_descriptor_key(key: str) -> tuple[str, bytes] | None:
    prefix = key.partition("/")[0]
    try:
        topic, topic_id = prefix[:-23], parse_uuid(prefix[-22:])
    except ValueError:
        return None
    return (topic, topic_id) if key == layout.topic_descriptor_key(topic, topic_id) else None


async def read_owner(store: ObjectStore, inventory: Inventory) -> str:
    """Return the id of the cluster that owns the store.

    Raises:
        RemoteStorageError: `cluster.json` is missing or damaged. If the topic descriptors name one cluster, the message
            has the content with which the operator can replace it.
    """
    try:
        if (owner := await store.get_owner()) is not None:
            return owner
        reason = f"{store.url} has no {layout.CLUSTER_KEY}"
    except RemoteStorageError as error:
        reason = str(error)
    cluster_ids = set()
    for info in inventory.descriptors.values():
        with suppress(CorruptRemoteObject):
            cluster_ids.add(layout.decode_topic_descriptor(await store.get(info.key)).cluster_id)
    if len(cluster_ids) != 1:
        raise RemoteStorageError(f"{reason}; check the URL")
    content = layout.encode_owner(cluster_ids.pop()).decode()
    raise RemoteStorageError(f"{reason}; according to its topics, {layout.CLUSTER_KEY} should contain {content}")


async def read_descriptor(store: ObjectStore, topic: str, topic_id: bytes, cluster_id: str) -> TopicDescriptor:
    """Return a topic's descriptor, or raise one of DAMAGE."""
    descriptor = layout.decode_topic_descriptor(await store.get(layout.topic_descriptor_key(topic, topic_id)))
    if (descriptor.topic, descriptor.topic_id, descriptor.cluster_id) != (topic, topic_id, cluster_id):
        raise CorruptRemoteObject("the descriptor belongs to another topic or cluster")
    return descriptor


async def for_each(
    items: Iterable[T],
    action: Callable[[T], Awaitable[None]],
    concurrency: int,
    progress: AbstractContextManager[ProgressCounter],
) -> None:
    """Await `action` for each item, at most `concurrency` at a time. The first exception cancels the others."""
    remaining = iter(items)

    async def work(counter: ProgressCounter) -> None:
        for item in remaining:
            await action(item)
            counter.advance()

    try:
        with progress as counter:
            async with asyncio.TaskGroup() as group:
                for _ in range(concurrency):
                    group.create_task(work(counter))
    except ExceptionGroup as errors:
        raise errors.exceptions[0] from None


async def load_manifest(store: ObjectStore, stored: StoredSegment, cluster_id: str) -> None:
    """Set `manifest` or `manifest_error` of a segment that has a manifest object."""
    if layout.MANIFEST_SUFFIX not in stored.sizes:
        return
    try:
        manifest = layout.decode_manifest(await store.get(stored.stem + layout.MANIFEST_SUFFIX))
        if manifest.cluster_id != cluster_id:
            raise CorruptRemoteObject(f"it belongs to cluster {manifest.cluster_id}")
        if layout.segment_key(manifest.segment, "") != stored.stem:
            raise CorruptRemoteObject("it belongs to another segment")
        stored.manifest = manifest
    except DAMAGE as error:
        stored.manifest_error = f"the manifest is unusable: {error}"


async def read_section(store: ObjectStore, manifest: SegmentManifest, name: str) -> bytes:
    """Return a verified section of a segment's indexes, or raise one of DAMAGE."""
    position, size, _ = manifest.sections[name]
    location = ObjectRange(layout.segment_key(manifest.segment, layout.INDEXES_SUFFIX), position, size)
    data = bytes(await store.get_range(location))
    check_section(manifest, name, data)
    return data


def check_section(manifest: SegmentManifest, name: str, data: bytes) -> None:
    """Raise CorruptRemoteObject unless `data` is the index section `name` of the manifest's segment."""
    if crc32c(data) != manifest.sections[name].crc:
        raise CorruptRemoteObject(f"the index section {name} does not match its checksum")


async def fetch_read_index(store: ObjectStore, segment: RemoteSegment) -> SegmentIndex:
    """Return a segment's verified read index, or raise one of DAMAGE."""
    return SegmentIndex(segment, await store.get_range(layout.read_index_range(segment)))


async def fetch_chunk(store: ObjectStore, index: SegmentIndex, number: int) -> memoryview:
    """Return a verified chunk of the index's segment, or raise one of DAMAGE."""
    data = await store.get_range(index.chunk_range(number))
    index.check_chunk(number, data)
    return data
