import random

import pytest

from odradek.storage.segment.direct_io import TailCache


def push_chunks(cache: TailCache, *sizes: int) -> TailCache:
    for size in sizes:
        cache.push(bytes([cache.end % 251]) * size)
        cache.evict(cache.end)
    return cache


def test_evicts_oldest_chunks_and_keeps_newest():
    cache = push_chunks(TailCache(0, 100), 60, 60)
    assert (cache.start, cache.end) == (60, 120)
    push_chunks(cache, 500)
    assert (cache.start, cache.end) == (120, 620)
    push_chunks(cache, 40)
    assert (cache.start, cache.end) == (620, 660)
    push_chunks(cache, 60)
    assert (cache.start, cache.end) == (620, 720)


def test_zero_capacity_keeps_newest_chunk():
    cache = push_chunks(TailCache(7, 0), 10, 20, 30)
    assert (cache.start, cache.end) == (37, 67)


def test_unwritten_chunks_are_never_evicted():
    cache = TailCache(0, 100)
    for _ in range(5):
        cache.push(bytes(60))
        cache.evict(written_bytes=60)
    assert (cache.start, cache.end) == (60, 300)
    cache.evict(written_bytes=200)
    assert cache.start == 180
    cache.evict(written_bytes=300)
    assert cache.start == 240


def test_covers_only_fully_cached_ranges():
    cache = push_chunks(TailCache(100, 100), 60, 60)
    assert (cache.start, cache.end) == (160, 220)
    assert cache.covers(160, 220) and cache.covers(200, 200)
    assert not cache.covers(159, 170)
    assert not cache.covers(100, 220)
    assert not cache.covers(200, 221)


def test_truncate_shortens_chunk_or_empties_cache():
    cache = push_chunks(TailCache(0, 1000), 10, 10, 10)
    cache.truncate(15)
    assert (cache.start, cache.end, cache.read(0, 15)) == (0, 15, bytes(10) + bytes([10]) * 5)
    cache.truncate(10)
    assert (cache.start, cache.end, cache.read(0, 10)) == (0, 10, bytes(10))
    push_chunks(cache, 2000)
    assert cache.start == 10
    cache.truncate(10)
    assert (cache.start, cache.end) == (10, 10)
    push_chunks(cache, 5)
    cache.truncate(3)
    assert (cache.start, cache.end) == (3, 3)


def test_small_appends_share_a_chunk():
    cache = push_chunks(TailCache(0, 8 << 20), *[80] * 1000)
    assert len(cache.views(0, cache.end)) == 10


@pytest.mark.parametrize("max_bytes", [300, 100_000])
def test_cache_matches_model(max_bytes):
    rand = random.Random(1)
    cache, model = TailCache(0, max_bytes), bytearray()
    for _ in range(3000):
        if rand.random() < 0.05:
            del model[rand.randint(0, len(model)) :]
            cache.truncate(len(model))
        else:
            chunk = rand.randbytes(rand.randint(1, 40))
            model += chunk
            cache.push(chunk)
            cache.evict(cache.end)
        if rand.random() < 0.05:
            written_bytes = rand.choice([cache.end, rand.randint(cache.start, cache.end)])
            cache.evict_written(written_bytes)
            assert written_bytes - 100 < cache.start <= written_bytes
        assert cache.end == len(model)
        assert cache.end - cache.start <= max_bytes
        start = rand.randint(cache.start, cache.end)
        end = rand.randint(start, cache.end)
        assert cache.read(start, end) == model[start:end]
