"""A bounded map from record key to its latest offset. Mirrors Kafka's SkimpyOffsetMap.

Each 24-byte table slot holds a key's 128-bit hash and an offset; equal hashes count as equal keys. The hash is Python's
randomly keyed SipHash, applied twice. Kafka's MD5 is slower, and has known collisions that would delete a live key.
Double hashing keeps lookups in a nearly full table at about ten probes. The table is an anonymous memory mapping, so
untouched pages use no memory.

The map starts as a dict of whole keys, which is faster but needs seven times the memory. When the dict exceeds its
budget, its entries move to the table for the rest of the pass.

A bitmap of two bytes per slot records which offsets were replaced. Within its range, the cleaner filters records
without looking up their keys, and drops a batch of replaced records without decompressing it.
"""

from __future__ import annotations

import mmap
import sys
from typing import TYPE_CHECKING, Final

from odradek._platform import advise_huge_pages

if TYPE_CHECKING:
    from mypy_extensions import i64

SLOT_BYTES: Final = 24
NOT_FOUND: Final = -1

_SLOT_WORDS: Final = 3  # the two halves of the hash, both 0 in an empty slot, and the offset
_DICT_ENTRY_BYTES: Final = 140  # a bytes header, an int and a dict entry
_HASH_PROBES: Final = 32  # later probes are linear, which reaches every slot


def hash_key(key: bytes) -> tuple[i64, i64]:
    """Return two independent 64-bit hashes of a key, which are valid only within this process."""
    return hash(key), hash(key + b"\x00")


class OffsetMap:
    """Maps keys to offsets. `latest_offset` is the highest offset that the map covers, initially -1.

    Args:
        memory_bytes: Size of the hash table.
        first_offset: First offset that the bitmap covers.
        dict_bytes: Memory budget of the dict.
    """

    def __init__(self, memory_bytes: int, first_offset: int = 0, dict_bytes: int = 0) -> None:
        self.slot_count = memory_bytes // SLOT_BYTES
        assert self.slot_count > 0, memory_bytes
        assert sys.hash_info.width >= 64, "compaction requires a 64-bit Python"
        self._table = mmap.mmap(-1, self.slot_count * SLOT_BYTES, mmap.MAP_PRIVATE)
        advise_huge_pages(self._table, enabled=True)  # avoids a TLB miss per lookup
        self._words = memoryview(self._table).cast("q")
        self._dict: dict[bytes, int] = {}
        self._free_dict_bytes = dict_bytes  # the table is in use unless this is positive
        # Eight bits per item. Compiled code indexes a list several times faster than a bytearray.
        self._replaced = [0] * (self.slot_count // 4 + 1)
        self._bitmap_start, self._bitmap_end = first_offset, first_offset + 8 * len(self._replaced)
        self.entry_count = 0
        self.latest_offset = NOT_FOUND  # advanced by put; the caller advances it past skipped batches

    def put(self, key: bytes, offset: int) -> None:
        """Set the latest offset of a key. The table must have a free slot if the key is new."""
        previous = self._put_in_dict(key, offset) if self._free_dict_bytes > 0 else self._put_in_table(key, offset)
        if previous == NOT_FOUND:
            self.entry_count += 1
        elif self._bitmap_start <= previous < self._bitmap_end:
            bit: i64 = previous - self._bitmap_start
            self._replaced[bit >> 3] |= 1 << (bit & 7)
        self.latest_offset = offset

    def _put_in_dict(self, key: bytes, offset: int) -> int:
        previous = self._dict.get(key, NOT_FOUND)
        self._dict[key] = offset
        if previous == NOT_FOUND:
            self._free_dict_bytes -= len(key) + _DICT_ENTRY_BYTES
            if self._free_dict_bytes <= 0:
                for moved_key, moved_offset in self._dict.items():
                    self._put_in_table(moved_key, moved_offset)
                self._dict.clear()
        return previous

    def _put_in_table(self, key: bytes, offset: int) -> int:
        high, low = hash_key(key)
        index, previous = self._find(high, low)
        if previous == NOT_FOUND:
            assert index != NOT_FOUND, "the offset map is full"
            self._words[index], self._words[index + 1] = high, low
        self._words[index + 2] = offset
        return previous

    def get(self, key: bytes) -> int:
        """Return the latest offset of a key, or -1 if it is not in the map."""
        if self._free_dict_bytes > 0:
            return self._dict.get(key, NOT_FOUND)
        high, low = hash_key(key)
        return self._find(high, low)[1]

    def is_in_bitmap(self, first_offset: int, last_offset: int) -> bool:
        """Return whether the bitmap covers an inclusive range, so that `is_replaced` misses no replacement in it."""
        return self._bitmap_start <= first_offset <= last_offset < self._bitmap_end

    def is_replaced(self, first_offset: int, last_offset: int) -> bool:
        """Return True if `put` replaced every offset in an inclusive range, or False if that is not known."""
        if not self.is_in_bitmap(first_offset, last_offset):
            return False
        bit: i64 = first_offset - self._bitmap_start
        last_bit: i64 = last_offset - self._bitmap_start
        while bit <= last_bit and self._replaced[bit >> 3] & 1 << (bit & 7):
            bit += 1
        return bit > last_bit

    def disable_bitmap(self) -> None:
        """Make `is_replaced` always return False, because an offset may not identify a single record."""
        self._bitmap_end = self._bitmap_start

    def _find(self, high: i64, low: i64) -> tuple[int, int]:
        """Return the word index and offset of the matching slot, or the index of the first empty slot and -1."""
        words = self._words
        slot_count: i64 = self.slot_count
        slot, step = high % slot_count, low % slot_count
        for attempt in range(_HASH_PROBES + slot_count):
            slot = (slot + (step if attempt < _HASH_PROBES else 1)) % slot_count
            index = slot * _SLOT_WORDS
            slot_high: i64 = words[index]
            if slot_high == high and low == words[index + 1]:
                return index, words[index + 2]
            if slot_high == 0 and words[index + 1] == 0:
                return index, NOT_FOUND
        return NOT_FOUND, NOT_FOUND

    def close(self) -> None:
        """Release the memory."""
        self._dict.clear()
        self._replaced.clear()
        self._words.release()
        self._table.close()
