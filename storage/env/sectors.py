"""Bad sectors: blocks that cannot be read, on a disk that otherwise works.

An ordinary read raises `BadSector`. Code that validates what it reads can `salvage` the other blocks instead, and then
handles the unreadable ones like any other corrupt bytes.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from typing import Final

BLOCK_BYTES: Final = 4096
MAX_FOLIO_BYTES: Final = 2 * 1024 * 1024
"""The largest unit of the page cache. Linux evicts only the units that a range covers completely."""
_FILLER: Final = b"\xff"  # invalid in every format, whereas zeros would look like a torn write or unused space


class BadSector(OSError):
    """A read failed twice with EIO, although the device can read another file. `filename` is always set."""


def salvage(read_at: Callable[[int, int], bytes], size: int, position: int, bad_blocks: set[int]) -> bytes:
    """Read a byte range, with invalid bytes in place of the unreadable blocks.

    Args:
        read_at: The file's `read_at` method.
        bad_blocks: Receives the positions of the unreadable blocks. Those that it already has are not read again,
            because a disk can take seconds to give up.
    """
    if not has_bad_block(bad_blocks, position, size):
        with suppress(BadSector):
            return read_at(size, position)
    data = bytearray()
    for block in _list_blocks(position, size):
        start, end = max(block, position), min(block + BLOCK_BYTES, position + size)
        try:
            data += _FILLER * (end - start) if block in bad_blocks else read_at(end - start, start)
        except BadSector:
            bad_blocks.add(block)
            data += _FILLER * (end - start)
    return bytes(data)


def has_bad_block(bad_blocks: Collection[int], position: int, size: int) -> bool:
    """Return whether a byte range overlaps one of the blocks that `salvage` has found."""
    return bool(bad_blocks) and any(block in bad_blocks for block in _list_blocks(position, size))


def iter_spans(bad_blocks: Collection[int], start: int, end: int) -> Iterator[tuple[int, int]]:
    """Yield the start and end of each part of a byte range that is outside `bad_blocks`."""
    for block in [*sorted(bad_blocks), end]:
        if start < min(block, end):
            yield start, min(block, end)
        start = max(start, block + BLOCK_BYTES)


def _list_blocks(position: int, size: int) -> range:
    return range(position - position % BLOCK_BYTES, position + size if size > 0 else 0, BLOCK_BYTES)
