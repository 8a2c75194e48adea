"""Key-to-partition mapping and on-demand creation of internal topics."""

import asyncio

import pytest

from odradek.broker.coordinator.runtime import internal_topics
from odradek.broker.coordinator.runtime.internal_topics import InternalTopicCreator, java_string_hash, partition_for


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("", 0),
        ("g", 103),
        ("test", 3556498),
        ("my-group", -1906497762),
        ("polygenelubricants", -(2**31)),
        ("\u00fcn\u00ef", 245821),
        ("\U0001f600x", 54959989),
    ],
)
def test_hash_matches_java_string_hash_code(text: str, expected: int) -> None:
    assert java_string_hash(text) == expected


def test_partition_uses_absolute_hash() -> None:
    assert partition_for("polygenelubricants", 50) == 0
    assert partition_for("test", 50) == 3556498 % 50
    assert all(0 <= partition_for(f"group-{n}", 50) < 50 for n in range(500))


async def test_concurrent_callers_create_topic_once_and_failure_is_retriable() -> None:
    created: list[str] = []
    failures = [RuntimeError("no directory")]

    async def create(topic: str) -> None:
        await asyncio.sleep(0)
        if failures:
            raise failures.pop()
        created.append(topic)

    topics = InternalTopicCreator(lambda topic: topic in created, create)
    assert await topics.ensure_exists("x") is False
    assert await asyncio.gather(*(topics.ensure_exists("x") for _ in range(5))) == [True] * 5
    assert created == ["x"]
    assert await topics.ensure_exists("x") is True


@pytest.mark.parametrize("key", ["", "polygene", "\U0001f600" * 300], ids=len)
def test_key_is_hashed_once_for_many_suffixes(key: str) -> None:
    suffixes = ["lubricants", *(f":{'A' * 22}:{index}" for index in range(20))]
    expected = [abs(java_string_hash(key + suffix)) % (1 << 31) % 50 for suffix in suffixes]
    internal_topics._cached_hash.cache_clear()
    assert [partition_for(key, 50, suffix) for suffix in suffixes] == expected
    assert internal_topics._cached_hash.cache_info().misses <= 1


def test_long_key_is_not_cached() -> None:
    internal_topics._cached_partition_for.cache_clear()
    key = "remembered".ljust(internal_topics.MAX_CACHED_KEY_LENGTH, "x")
    assert partition_for(key, 50) == abs(java_string_hash(key)) % 50
    assert partition_for(key + "x", 50) == abs(java_string_hash(key + "x")) % 50
    assert internal_topics._cached_partition_for.cache_info().currsize == 1
