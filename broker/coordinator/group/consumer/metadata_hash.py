"""Hash of the metadata of a group's subscribed topics. A changed hash triggers a new target assignment.

The hash is persisted with the group epoch, so it must match Kafka's. A topic hash is the XXH3 of the topic's id, name
and partitions, including the racks of each partition's replicas. A group hash is the XXH3 of the topic hashes in name
order. Strings are hashed as UTF-16 code units followed by their length.

Mirrors Kafka's Utils.computeTopicHash and computeGroupHash (KIP-1101).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from struct import Struct, pack

from xxhash import xxh3_64_intdigest

from odradek.broker.coordinator.runtime.internal_topics import java_string_length
from odradek.broker.metadata.image import MetadataImage, TopicImage
from odradek.broker.runtime.slicing import sliced

_VERSION_AND_TOPIC_ID = Struct("<bqq")
_INT = Struct("<i")
_UUID = Struct(">qq")

_HASH_FORMAT_VERSION = 0

MAX_CACHED_TOPIC_NAMES = 50_000
"""Limit on the total number of topic names in the group hash cache. Each entry counts as its names plus one."""


class _GroupHashCache:
    """Caches group hashes by set of topic names. It is valid only for the given `topics` and `racks`."""

    __slots__ = ("_by_names", "_name_count", "racks", "topics")

    def __init__(self, topics: Mapping[str, TopicImage], racks: dict[int, str | None]) -> None:
        self.topics = topics
        self.racks = racks
        self._by_names: dict[frozenset[str], int] = {}
        self._name_count = 0

    def get(self, topic_names: frozenset[str]) -> int | None:
        return self._by_names.get(topic_names)

    def put(self, topic_names: frozenset[str], hash_value: int) -> None:
        count = len(topic_names) + 1 + sum(map(len, topic_names)) // 256  # the name of a missing topic can be very long
        self._name_count += count
        if self._name_count > MAX_CACHED_TOPIC_NAMES:
            self._by_names, self._name_count = {}, count
        if count <= MAX_CACHED_TOPIC_NAMES:
            self._by_names[topic_names] = hash_value

    def __len__(self) -> int:
        return len(self._by_names)


class TopicHashCache:
    """Computes topic and group hashes and caches them until the topics change."""

    def __init__(self) -> None:
        # Keyed by topic name. A new metadata image reuses unchanged TopicImage objects, so comparing with `is` detects
        # a stale entry.
        self._topic_hashes: dict[str, tuple[TopicImage, dict[int, str | None], int]] = {}
        # Replaced whenever the topic metadata changes.
        self._group_hashes = _GroupHashCache({}, {})

    def group_hash(self, topic_names: Iterable[str], image: MetadataImage) -> int:
        """Return the signed 64-bit hash of the named topics that exist, or 0 if none does."""
        racks = _racks(image)
        name_set, topics, cache = frozenset(topic_names), image.topics_by_name, self._group_hashes
        if cache.topics is not topics or cache.racks != racks:
            cache = self._group_hashes = _GroupHashCache(topics, racks)
        hash_value = cache.get(name_set)
        if hash_value is None:
            hash_value = self._compute_group_hash(name_set, topics, racks)
            cache.put(name_set, hash_value)
        return hash_value

    def _compute_group_hash(
        self, topic_names: frozenset[str], topics: Mapping[str, TopicImage], racks: dict[int, str | None]
    ) -> int:
        existing_names = find_existing_topics(topic_names, topics)
        if not existing_names:
            return 0
        # Python and Java sort ASCII strings identically.
        existing_names.sort(key=None if all(map(str.isascii, existing_names)) else _java_sort_key)
        hashes = [self._get_topic_hash(topics[name], racks) for name in existing_names]
        return _to_signed(xxh3_64_intdigest(pack(f"<{len(hashes)}q", *hashes)))

    async def preload(self, topic_names: Iterable[str], get_image: Callable[[], MetadataImage]) -> None:
        """Hash topics in time slices, so that `group_hash` of a large subscription blocks the event loop less."""
        racks = _racks(get_image())
        async for name in sliced(topic_names):
            topic = get_image().topics_by_name.get(name)  # a topic that was deleted meanwhile would never be evicted
            if topic is not None:
                self._get_topic_hash(topic, racks)

    def evict(self, name: str) -> None:
        """Remove a deleted topic from the cache."""
        self._topic_hashes.pop(name, None)

    def _get_topic_hash(self, topic: TopicImage, racks: dict[int, str | None]) -> int:
        cached = self._topic_hashes.get(topic.name)
        if cached is not None and cached[0] is topic and cached[1] == racks:
            return cached[2]
        hash_value = topic_hash(topic, racks)
        self._topic_hashes[topic.name] = (topic, racks, hash_value)
        return hash_value


def _racks(image: MetadataImage) -> dict[int, str | None]:
    return {broker_id: broker.rack for broker_id, broker in image.brokers.items()}


def find_existing_topics(names: frozenset[str], topics: Mapping[str, TopicImage]) -> list[str]:
    """Return the names that are in `topics`, by iterating over the smaller collection."""
    return list(filter(names.__contains__, topics) if len(topics) < len(names) else filter(topics.__contains__, names))


def topic_hash(topic: TopicImage, racks: dict[int, str | None]) -> int:
    """Compute the hash of one topic."""
    parts = [
        _VERSION_AND_TOPIC_ID.pack(_HASH_FORMAT_VERSION, *_UUID.unpack(topic.topic_id)),
        _encode_string(topic.name),
        _INT.pack(len(topic.partitions)),
    ]
    has_racks = any(rack is not None for rack in racks.values())
    for partition_id, partition in enumerate(topic.partitions):
        parts.append(_INT.pack(partition_id))
        if not has_racks:
            continue
        partition_racks = sorted(
            (rack for broker_id in partition.replicas if (rack := racks.get(broker_id)) is not None), key=_java_sort_key
        )
        for rack in partition_racks:
            parts += (_INT.pack(java_string_length(rack)), _encode_string(rack))
    return _to_signed(xxh3_64_intdigest(b"".join(parts)))


def _encode_string(text: str) -> bytes:
    return text.encode("utf-16-le", "surrogatepass") + _INT.pack(java_string_length(text))


def _java_sort_key(text: str) -> bytes:
    return text.encode("utf-16-be", "surrogatepass")


def _to_signed(value: int) -> int:
    return value - (1 << 64) if value >= 1 << 63 else value
