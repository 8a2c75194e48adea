"""Tests that compare OffsetMap with a dict, at all load factors and with hash collisions."""

import hashlib
import random

import pytest

from odradek.storage.compaction import offset_map
from odradek.storage.compaction.offset_map import SLOT_BYTES, OffsetMap


def test_unknown_key_returns_minus_one():
    assert OffsetMap(1000).get(b"k") == -1


def test_slot_size_is_24_bytes():
    assert OffsetMap(1000).slot_count == 1000 // 24


@pytest.mark.slow
@pytest.mark.parametrize("slots", [1, 2, 3, 17, 1000])
@pytest.mark.parametrize("dict_bytes", [0, 1, 1000, 1 << 20])
def test_full_map_matches_dict(slots, dict_bytes):
    rng = random.Random(slots)
    keys = [rng.randbytes(rng.randint(0, 20)) for _ in range(slots * 3)]
    distinct = list(dict.fromkeys(keys))[:slots]
    table, expected = OffsetMap(slots * SLOT_BYTES, dict_bytes=dict_bytes), {}
    for offset in range(slots * 5):
        key = rng.choice(distinct)
        table.put(key, offset)
        expected[key] = offset
        assert table.entry_count == len(expected)
    for key in keys:
        assert table.get(key) == expected.get(key, -1)


def test_offset_zero_and_large_offsets_are_kept():
    table = OffsetMap(10 * SLOT_BYTES)
    table.put(b"a", 0)
    table.put(b"b", (1 << 63) - 1)
    assert (table.get(b"a"), table.get(b"b")) == (0, (1 << 63) - 1)


def test_keys_with_the_same_md5_are_distinct():
    first = b"TEXTCOLLBYfGiJUETHQ4hAcKSMd5zYpgqf1YRDhkmxHkhPWptrkoyz28wnI9V0aHeAuaKnak"  # found by Marc Stevens
    second = first.replace(b"hAc", b"hEc")
    assert hashlib.md5(first).digest() == hashlib.md5(second).digest()
    table = OffsetMap(10 * SLOT_BYTES)
    table.put(first, 1)
    table.put(second, 2)
    assert (table.get(first), table.get(second)) == (1, 2)


@pytest.mark.pure  # compiled functions cannot be patched
def test_keys_with_the_same_probe_sequence_use_distinct_slots(monkeypatch):
    monkeypatch.setattr(offset_map, "hash_key", lambda key: (1, 20 * key[0]))
    table = OffsetMap(20 * SLOT_BYTES)
    for n in range(20):
        table.put(bytes([n]), n)
    assert [table.get(bytes([n])) for n in range(21)] == [*range(20), -1]


def test_more_keys_than_slots_raises_assertion_error():
    table = OffsetMap(2 * SLOT_BYTES)
    table.put(b"a", 1)
    table.put(b"b", 2)
    table.put(b"a", 3)
    with pytest.raises(AssertionError):
        table.put(b"c", 4)


def test_replaced_offsets_are_known_only_within_the_bitmap():
    table = OffsetMap(4 * SLOT_BYTES, 100)
    for offset in range(98, 120):
        table.put(b"once" if offset == 105 else b"k", offset)
    assert [n for n in range(200) if table.is_replaced(n, n)] == [*range(100, 105), *range(106, 116)]
    assert table.is_replaced(106, 115)
    assert not any(table.is_replaced(*bounds) for bounds in [(99, 101), (104, 106), (106, 116), (102, 101)])
