"""The names and the content of snapshot objects.

A snapshot is a sequence of frames. All integers are big-endian:

    frame: size of the body (4 bytes) | CRC-32C of this and all earlier bodies (4) | body
    body:  zstd(name | 0 | data)

The first frame is named HEADER and holds a JSON document. The last is named END. The others are named after a table,
and together hold its rows in the binary format of PostgreSQL's COPY.
"""

from __future__ import annotations

import re
import struct
from collections.abc import AsyncIterator, Callable
from typing import Final, NamedTuple

import zstandard

from odradek.broker.remote.store import ObjectStore
from odradek.protocol.records.crc import crc32c
from odradek.storage.errors import CorruptRemoteObject
from odradek.storage.remote.layout import SNAPSHOTS_PREFIX
from odradek.storage.remote.metadata import ObjectRange

HEADER: Final = ":header"
END: Final = ":end"
FRAME_BYTES: Final = 1 << 20
"""The most data in one frame."""
READ_BYTES: Final = 8 << 20
MAX_TIME_DIGITS: Final = 13
"""Objects with longer numbers in their names were not written by a cluster, and are ignored."""

_MAX_BODY_BYTES: Final = 2 << 20
_FRAME_HEADER: Final = struct.Struct(">II")
_KEY: Final = re.compile(rf"{SNAPSHOTS_PREFIX}/(\d{{1,{MAX_TIME_DIGITS}}})-(\d{{1,{MAX_TIME_DIGITS}}})", re.ASCII)


class Snapshot(NamedTuple):
    """A snapshot in the store. A later one compares as greater."""

    generation: int
    logical_time: int
    key: str
    size_bytes: int
    modified_ms: int

    @property
    def time_ms(self) -> int:
        """When it was taken. The logical time is too late after a clock jump, and `modified_ms` in a copied store."""
        return min(self.logical_time, self.modified_ms)

    @property
    def name(self) -> str:
        """The key without its prefix."""
        return self.key.partition("/")[2]


class Frame(NamedTuple):
    """A piece of a snapshot."""

    name: str
    data: bytes


def encode_frame(frame: Frame, previous_checksum: int) -> tuple[bytes, int]:
    """Return a frame's bytes and its checksum, given the previous frame's checksum or 0. Takes milliseconds."""
    body = zstandard.compress(b"%s\0%s" % (frame.name.encode(), frame.data), 1)
    checksum = crc32c(body, previous_checksum)
    return _FRAME_HEADER.pack(len(body), checksum) + body, checksum


async def list_snapshots(store: ObjectStore) -> list[Snapshot]:
    """Return the snapshots in a store, oldest first, or raise RemoteStorageError."""
    matches = [(_KEY.fullmatch(info.key), info) async for info in store.list(SNAPSHOTS_PREFIX)]
    return sorted(
        Snapshot(int(match[1]), int(match[2]), info.key, info.size, info.modified_ms)
        for match, info in matches
        if match
    )


async def read_frames(store: ObjectStore, snapshot: Snapshot, on_read: Callable[[int], None]) -> AsyncIterator[Frame]:
    """Yield a snapshot's frames up to END, and pass the size of each download to `on_read`. Blocks the event loop.

    Raises:
        CorruptRemoteObject: The snapshot is damaged or incomplete.
        RemoteStorageError: It cannot be downloaded.
    """
    buffer, position, checksum, name = bytearray(), 0, 0, ""

    async def read(size: int) -> bytes:
        nonlocal position
        while len(buffer) < size:
            if not (count := min(READ_BYTES, snapshot.size_bytes - position)):
                raise CorruptRemoteObject("it is incomplete")
            buffer.extend(await store.get_range(ObjectRange(snapshot.key, position, count)))
            position += count
            on_read(count)
        data = bytes(buffer[:size])
        del buffer[:size]
        return data

    while name != END:
        size, expected = _FRAME_HEADER.unpack(await read(_FRAME_HEADER.size))
        if not 0 < size <= _MAX_BODY_BYTES or (checksum := crc32c(body := await read(size), checksum)) != expected:
            raise CorruptRemoteObject("it has a wrong checksum")
        try:
            content = zstandard.ZstdDecompressor().stream_reader(body).read(_MAX_BODY_BYTES)
        except zstandard.ZstdError:
            raise CorruptRemoteObject("it cannot be decompressed") from None
        encoded_name, _, data = content.partition(b"\0")
        name = encoded_name.decode(errors="replace")
        yield Frame(name, data)
