"""A fixed-size hash table from record key to its latest offset. Mirrors Kafka's SkimpyOffsetMap.

Each 24-byte slot holds the key's MD5 hash and an offset; equal hashes are treated as equal keys. The first four bytes
of the hash select the slot. After a collision, bytes 1-4, 2-5 and so on select the next slots to try, which keeps
lookups in a nearly full table at about ten probes. Once the hash is exhausted, probing is linear. The table is an
anonymous memory mapping, so untouched pages use no memory.
"""

from __future__ import annotations

import mmap
from collections.abc import Sequence
from struct import Struct
from typing import Final

try:
    # CPython's built-in MD5 has a quarter to a half of the setup cost of the OpenSSL version in hashlib.
    from _md5 import md5  # type: ignore[import-not-found,unused-ignore]
except ImportError:  # this interpreter was built without the _md5 module
    from hashlib import md5

SLOT_BYTES: Final = 24
NOT_FOUND: Final = -1

_SLOT: Final = Struct("16sq")
_PROBE: Final = Struct(">I")
_EMPTY_HASH: Final = bytes(16)
_HASH_PROBES: Final = 13  # number of overlapping four-byte slices in a sixteen-byte hash

_read_slot: Final = _SLOT.unpack_from
_write_slot: Final = _SLOT.pack_into
_read_probe: Final = _PROBE.unpack_from


class OffsetMap:
    """Maps keys to offsets. `latest_offset` is the highest offset that the map covers, initially -1."""

    __slots__ = ("_table", "entry_count", "latest_offset", "slot_count")

    def __init__(self, memory_bytes: int) -> None:
        self.slot_count = memory_bytes // SLOT_BYTES
        assert self.slot_count > 0, memory_bytes
        self._table = mmap.mmap(-1, self.slot_count * SLOT_BYTES)
        self.entry_count = 0
        self.latest_offset = NOT_FOUND  # advanced by put_until_full; the caller advances it past skipped batches

    def put_until_full(self, keys: Sequence[tuple[int, bytes]], max_entries: int) -> bool:
        """Insert (offset, key) pairs in order until the map holds `max_entries`, which must not exceed `slot_count`.

        Returns:
            True if the map became full before all pairs were inserted.
        """
        table, slot_count = self._table, self.slot_count
        entry_count, latest_offset = self.entry_count, self.latest_offset
        try:
            for offset, key in keys:
                if entry_count >= max_entries:
                    return True
                digest = md5(key, usedforsecurity=False).digest()
                hash_prefix: int = _read_probe(digest)[0]
                position = hash_prefix % slot_count * SLOT_BYTES
                slot_hash = _read_slot(table, position)[0]
                if slot_hash != digest:
                    if slot_hash != _EMPTY_HASH:
                        position, slot_hash = self._probe(digest)
                    if slot_hash != digest:
                        assert slot_hash == _EMPTY_HASH, "the offset map is full"
                        entry_count += 1
                _write_slot(table, position, digest, offset)
                latest_offset = offset
        finally:
            self.entry_count, self.latest_offset = entry_count, latest_offset
        return False

    def get(self, key: bytes) -> int:
        """Return the latest offset of a key, or -1 if it is not in the map."""
        digest = md5(key, usedforsecurity=False).digest()
        hash_prefix: int = _read_probe(digest)[0]
        slot_hash, offset = _read_slot(self._table, hash_prefix % self.slot_count * SLOT_BYTES)
        if slot_hash == digest:
            result: int = offset
            return result
        if slot_hash == _EMPTY_HASH:
            return NOT_FOUND
        position, slot_hash = self._probe(digest)
        return _read_slot(self._table, position)[1] if slot_hash == digest else NOT_FOUND

    def _probe(self, digest: bytes) -> tuple[int, bytes]:
        """Return the (position, stored hash) of the matching slot or the first empty one.

        If the table is full and has no match, return the last slot probed.
        """
        slot, slot_hash = 0, _EMPTY_HASH
        for attempt in range(_HASH_PROBES + self.slot_count):
            slot = _read_probe(digest, attempt)[0] if attempt < _HASH_PROBES else slot + 1
            slot %= self.slot_count
            slot_hash = _read_slot(self._table, slot * SLOT_BYTES)[0]
            if slot_hash in (digest, _EMPTY_HASH):
                break
        return slot * SLOT_BYTES, slot_hash

    def close(self) -> None:
        """Release the table's memory."""
        self._table.close()
