"""The read index: everything that a reader needs to know about a remote segment besides its catalog entry.

A segment is divided at batch boundaries into chunks, which are the unit of download, verification and caching. The
index also lists every aborted transaction that overlaps the segment, including those whose marker is in a later
segment. These are known at upload time, because only segments below the last stable offset are uploaded. In
cluster mode it need list only those whose marker is in the segment; see `RemoteSegment.spanning_aborts`.

Layout, big-endian: CRC-32C u32 of the rest, version i16 = 0, segment id (16 bytes), chunk count i32, the chunks (end
offset i64, largest timestamp i64, position i64, size i32, CRC-32C u32), then aborted transactions as in a `.txnindex`.
In version 1, the chunks are stored in other objects, and are followed by their locations (position u32, key length u8,
key).
"""

from __future__ import annotations

from struct import Struct
from typing import Final, NamedTuple

from odradek.protocol.records.crc import crc32c
from odradek.storage.errors import CorruptRemoteObject
from odradek.storage.segment import txn_index

CHUNK_BYTES: Final = 4 * 1024 * 1024
"""The maximum size of a chunk, unless it consists of one larger batch."""

_CRC: Final = Struct(">I")
_HEADER: Final = Struct(">h16si")
_CHUNK: Final = Struct(">qqqiI")
_LOCATION: Final = Struct(">IB")


class Chunk(NamedTuple):
    """Consecutive whole batches of a remote segment."""

    end_offset: int
    """The offset after the last batch."""
    max_timestamp: int
    """The largest timestamp of the batches, or -1 if none has one."""
    position: int
    """Relative to the start of the segment's batches."""
    size: int
    crc: int


class ChunkLocation(NamedTuple):
    """The start of a chunk that is stored outside its segment's object."""

    key: str
    position: int


class ReadIndex(NamedTuple):
    """The chunks of a remote segment, in order, and its aborted transactions."""

    chunks: tuple[Chunk, ...]
    aborted_txns: bytes
    """Entries of a `.txnindex`, in the order of their markers; see `txn_index.decode_aborted_txns`."""
    locations: tuple[ChunkLocation, ...] = ()
    """One per chunk for a linked segment of cluster mode, and otherwise empty."""


def encode_read_index(segment_id: bytes, index: ReadIndex) -> bytes:
    """Return the stored form of the read index of the segment with the id `segment_id`."""
    chunks = b"".join(_CHUNK.pack(*chunk) for chunk in index.chunks)
    locations = b"".join(_LOCATION.pack(position, len(key)) + key.encode("ascii") for key, position in index.locations)
    body = _HEADER.pack(1 if locations else 0, segment_id, len(index.chunks)) + chunks + locations + index.aborted_txns
    return _CRC.pack(crc32c(body)) + body


def decode_read_index(segment_id: bytes, data: bytes) -> ReadIndex:
    """Verify and decode a read index.

    Args:
        segment_id: The id of the segment that the index must belong to.

    Raises:
        CorruptRemoteObject: The index is damaged, has an unknown version or belongs to another segment.
    """
    start = _CRC.size + _HEADER.size
    if len(data) < start or _CRC.unpack_from(data)[0] != crc32c(memoryview(data)[_CRC.size :]):
        raise CorruptRemoteObject("the read index does not match its checksum")
    version, stored_id, count = _HEADER.unpack_from(data, _CRC.size)
    if version not in (0, 1):
        raise CorruptRemoteObject(f"the read index has the unknown version {version}")
    if stored_id != segment_id:
        raise CorruptRemoteObject("the read index belongs to another segment")
    end = chunks_end = start + count * _CHUNK.size
    locations: list[ChunkLocation] = []
    while len(locations) < version * count and end + _LOCATION.size <= len(data):
        position, length = _LOCATION.unpack_from(data, end)
        end += _LOCATION.size + length
        locations.append(ChunkLocation(data[end - length : end].decode("ascii", "replace"), position))
    if not start <= end <= len(data) or len(locations) < version * count or (len(data) - end) % txn_index.ENTRY.size:
        raise CorruptRemoteObject("the read index has an invalid size")
    chunks = tuple(map(Chunk._make, _CHUNK.iter_unpack(data[start:chunks_end])))
    return ReadIndex(chunks, data[end:], tuple(locations))
