"""The directory of a WAL row, which locates the row's batches in its payload or in its objects.

All integers are big-endian:

    version (1 byte) | CRC-32C of the entries (4) | entries

    entry: topic id (16) | partition (4) | base offset (8) | end offset (8) | source (2) | position (4) | size (4) |
           CRC-32C of the batches (4)

An entry covers consecutive batches of one partition. They have their own checksum, because a batch's CRC covers neither
its offset nor its leader epoch. A partition's entries are in offset order.
"""

import struct
from collections.abc import Iterable
from typing import Final, NamedTuple

from odradek.protocol.records.crc import crc32c

VERSION: Final = 1
INLINE: Final = 0

_HEADER: Final = struct.Struct(">BI")
_ENTRY: Final = struct.Struct(">16siqqHIII")


class DirectoryEntry(NamedTuple):
    """The location of the offsets [base_offset, end_offset). `source` is INLINE, or 1 + an index of `object_keys`."""

    topic_id: bytes
    partition: int
    base_offset: int
    end_offset: int
    source: int
    position: int
    size: int
    checksum: int


def compute_checksum(data: bytes | bytearray | memoryview, previous: int = 0) -> int:
    """Continue the CRC-32C `previous` over `data`. Holds the GIL, because reacquiring it would take longer."""
    return crc32c(data, previous, 0)


def encode_directory(entries: Iterable[DirectoryEntry]) -> bytes:
    """Return the directory that lists `entries`."""
    body = b"".join([_ENTRY.pack(*entry) for entry in entries])
    return _HEADER.pack(VERSION, compute_checksum(body)) + body


def decode_directory(directory: bytes) -> list[DirectoryEntry]:
    """Return the entries of a directory, or raise ValueError if it is damaged or has another version."""
    body = memoryview(directory)[_HEADER.size :]
    if len(directory) < _HEADER.size or directory[0] != VERSION:
        raise ValueError(f"its directory does not have version {VERSION}")
    if len(body) % _ENTRY.size or _HEADER.unpack_from(directory)[1] != compute_checksum(body):
        raise ValueError("its directory has a wrong checksum")
    return list(map(DirectoryEntry._make, _ENTRY.iter_unpack(body)))
