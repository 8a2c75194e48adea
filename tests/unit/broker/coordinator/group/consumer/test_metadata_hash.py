"""Invalidation and size limit of the topic metadata hash cache."""

from __future__ import annotations

import dataclasses

import pytest

from odradek.broker.coordinator.group.consumer import metadata_hash
from odradek.broker.coordinator.group.consumer.metadata_hash import TopicHashCache, topic_hash
from odradek.broker.metadata.image import MetadataImage, PartitionImage, TopicImage

PARTITION = PartitionImage(1, 0, 0, (1,), (1,), (bytes(16),))


def image_of(**partition_counts: int) -> MetadataImage:
    topics = {
        name: TopicImage(name, name.encode().rjust(16, b"\0"), (PARTITION,) * count)
        for name, count in partition_counts.items()
    }
    return MetadataImage("c", topics, {topic.topic_id: topic for topic in topics.values()})


def test_topic_change_updates_hash_and_clears_cache() -> None:
    hashes, before, after = TopicHashCache(), image_of(a=1, b=1), image_of(a=1, b=2)
    first = hashes.group_hash(["a", "b"], before)
    assert hashes.group_hash(("b", "a", "missing"), before) == first
    assert len(hashes._group_hashes) == 2
    assert hashes.group_hash(["a", "b"], after) not in (first, 0)
    assert len(hashes._group_hashes) == 1
    assert hashes.group_hash(["a", "b"], before) == first
    assert hashes.group_hash([], dataclasses.replace(before, end_offset=9)) == 0
    assert topic_hash(before.topics_by_name["b"], {}) != topic_hash(after.topics_by_name["b"], {})


def test_cache_is_bounded_by_topic_name_count(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(metadata_hash, "MAX_CACHED_TOPIC_NAMES", 100)
    hashes, image = TopicHashCache(), image_of(a=1)
    for number in range(50):
        names = ["a", *(f"{number}-{other}" for other in range(20))]
        assert hashes.group_hash(names, image) == hashes.group_hash(["a"], image)
        assert 1 <= len(hashes._group_hashes) <= 5
    hashes.group_hash([f"large-{number}" for number in range(1000)], image)
    assert len(hashes._group_hashes) == 0


async def test_preloaded_topics_are_not_hashed_again(monkeypatch: pytest.MonkeyPatch) -> None:
    hashes, image, names = TopicHashCache(), image_of(a=1, b=2), ["a", "b", "missing"]
    expected = TopicHashCache().group_hash(names, image)
    await hashes.preload(names, lambda: image)
    monkeypatch.delattr(metadata_hash, "topic_hash")
    assert hashes.group_hash(names, image) == expected
