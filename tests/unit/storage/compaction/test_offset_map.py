"""Tests that compare OffsetMap with a dict, at all load factors and with hash collisions."""

import random

import pytest

from odradek.storage.compaction import offset_map
from odradek.storage.compaction.offset_map import SLOT_BYTES, OffsetMap


def put(table, key, offset):
    assert not table.put_until_full([(offset, key)], table.slot_count + 1)


def test_unknown_key_returns_minus_one():
    assert OffsetMap(1000).get(b"k") == -1


def test_slot_size_is_24_bytes():
    assert OffsetMap(1000).slot_count == 1000 // 24


@pytest.mark.parametrize("slots", [1, 2, 3, 17, 1000])
def test_full_map_matches_dict(slots):
    rng = random.Random(slots)
    keys = [rng.randbytes(rng.randint(0, 20)) for _ in range(slots * 3)]
    distinct = list(dict.fromkeys(keys))[:slots]
    table, expected = OffsetMap(slots * SLOT_BYTES), {}
    for offset in range(slots * 5):
        key = rng.choice(distinct)
        put(table, key, offset)
        expected[key] = offset
        assert table.entry_count == len(expected)
    for key in keys:
        assert table.get(key) == expected.get(key, -1)


def test_offset_zero_and_large_offsets_are_kept():
    table = OffsetMap(10 * SLOT_BYTES)
    put(table, b"a", 0)
    put(table, b"b", (1 << 63) - 1)
    assert (table.get(b"a"), table.get(b"b")) == (0, (1 << 63) - 1)


def test_colliding_hash_prefixes_use_distinct_slots(monkeypatch):
    class Digest:
        def __init__(self, key: bytes, *, usedforsecurity: bool) -> None:
            self._key = key

        def digest(self) -> bytes:
            return b"\1" * 15 + self._key

    monkeypatch.setattr(offset_map, "md5", Digest)
    table = OffsetMap(20 * SLOT_BYTES)
    for n in range(20):
        put(table, bytes([n]), n)
    assert [table.get(bytes([n])) for n in range(21)] == [*range(20), -1]


def test_more_keys_than_slots_raises_assertion_error():
    table = OffsetMap(2 * SLOT_BYTES)
    put(table, b"a", 1)
    put(table, b"b", 2)
    put(table, b"a", 3)
    with pytest.raises(AssertionError):
        put(table, b"c", 4)


def test_put_all_stops_at_max_entries():
    table = OffsetMap(20 * SLOT_BYTES)
    assert not table.put_until_full([(5, b"a"), (6, b"b"), (8, b"a")], 3)
    assert (table.entry_count, table.latest_offset) == (2, 8)
    assert table.put_until_full([(9, b"c"), (10, b"a"), (11, b"d")], 3), "a full map rejects even known keys"
    assert (table.entry_count, table.latest_offset) == (3, 9)
    assert [table.get(key) for key in (b"a", b"b", b"c", b"d")] == [8, 6, 9, -1]
