"""Key-to-partition mapping and on-demand creation of the internal topics."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from functools import lru_cache
from struct import Struct
from typing import Final

from odradek.broker.metadata.image import MetadataDelta, MetadataImage
from odradek.broker.runtime.errors import exc_info_if_unexpected

VERSION_SIZE: Final = 2
_pack_version: Final = Struct(">h").pack

logger = logging.getLogger(__name__)

MAX_CACHED_KEY_LENGTH: Final = 256
"""Keys longer than this use only a small cache, to bound memory: an id can be 32 KiB."""


def java_string_hash(text: str) -> int:
    """Compute Java's String.hashCode, a signed 32-bit hash of the UTF-16 code units."""
    result = 0
    units = text.encode("utf-16-be", "surrogatepass")
    for index in range(0, len(units), 2):
        result = (31 * result + (units[index] << 8 | units[index + 1])) & 0xFFFFFFFF
    return result - (1 << 32) if result >= 1 << 31 else result


def partition_for(key: str, partition_count: int, suffix: str = "") -> int:
    """Map a coordinator key to a partition of its internal topic.

    As in Kafka's Utils.abs, a hash of Integer.MIN_VALUE is treated as 0.

    Args:
        key: Group id or transactional id.
        partition_count: Partition count of the internal topic; must be positive.
        suffix: A short ASCII continuation of the key. Calls that differ only in their suffix hash `key` once.

    Returns:
        The partition that stores the key's state.
    """
    compute = _cached_partition_for if len(key) <= MAX_CACHED_KEY_LENGTH else _partition_for
    return compute(key, partition_count, suffix)


def _partition_for(key: str, partition_count: int, suffix: str = "") -> int:
    unsigned: int = (_cached_hash(key) * 31 ** len(suffix) + java_string_hash(suffix)) & 0xFFFFFFFF
    absolute = min(unsigned, (1 << 32) - unsigned)
    return (absolute if absolute < 1 << 31 else 0) % partition_count


_cached_hash = lru_cache(maxsize=16)(java_string_hash)
_cached_partition_for: Final = lru_cache(maxsize=16_384)(_partition_for)


def leaders_if_changed(delta: MetadataDelta, image: MetadataImage, topic: str) -> list[int] | None:
    """Return the topic's leader ids in partition order, or None if the delta changes no partition of it."""
    changed = (*delta.created_partitions, *delta.changed_partitions)
    if all(entry.topic.name != topic for entry in changed):
        return None
    return [partition.leader for partition in image.topics_by_name[topic].partitions]


class InternalTopicCreator:
    """Creates internal topics on demand, with at most one attempt in flight per topic."""

    def __init__(self, exists: Callable[[str], bool], create: Callable[[str], Awaitable[object]]) -> None:
        self._exists = exists
        self._create = create
        # In-flight creations. Concurrent callers wait on the future.
        self._pending_creations: dict[str, asyncio.Future[None]] = {}

    async def ensure_exists(self, topic: str) -> bool:
        """Create a topic if it does not exist.

        Returns:
            True if the topic exists now. False if creation failed; the caller may retry later.
        """
        if self._exists(topic):
            return True
        attempt = self._pending_creations.get(topic)
        if attempt is not None:
            await asyncio.shield(attempt)
            return self._exists(topic)
        attempt = self._pending_creations[topic] = asyncio.get_running_loop().create_future()
        try:
            await self._create(topic)
        except Exception as error:
            logger.error(
                "failed to create internal topic topic=%s reason=%s",
                topic,
                error,
                exc_info=exc_info_if_unexpected(error),
            )
        finally:
            del self._pending_creations[topic]
            attempt.set_result(None)
        return self._exists(topic)


def java_string_length(text: str) -> int:
    """Return Java's String.length(), the number of UTF-16 code units."""
    return len(text) if text.isascii() else len(text.encode("utf-16-le", "surrogatepass")) // 2


def prefix_version(version: int, body: bytes) -> bytes:
    """Prepend the int16 that starts a coordinator record key (the record type) or value (the version)."""
    return _pack_version(version) + body
