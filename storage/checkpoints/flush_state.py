"""Files in a partition directory that record for recovery what was flushed, without an fsync of their own.

- `flushed-offset` is overwritten after each flush. It survives a process crash. After a power failure it may be stale
  or invalid, but it is never too high.
- An empty `<offset>.unflushed` file, the roll marker, records that a segment ended at this offset when it rolled and
  has been neither flushed nor compacted since. It is created before the next segment, and directory changes persist
  in order, so that segment cannot survive a power failure without it.

Kafka ignores both. See docs/design/adr/0020-non-destructive-recovery.md.
"""

from __future__ import annotations

import os.path
import re
from collections.abc import Iterable
from contextlib import closing, suppress
from struct import Struct
from typing import NamedTuple

from odradek.protocol.records.crc import crc32c
from odradek.storage.checkpoints.checkpoint_file import read_bounded
from odradek.storage.env.fs import FileSystem
from odradek.storage.errors import CorruptCheckpoint, DiskFull
from odradek.storage.segment.names import FLUSHED_OFFSET_FILE, UNFLUSHED_SUFFIX, segment_file_name

_FIELDS = Struct(">q?")  # followed by their CRC-32C
_ROLL_MARKER = re.compile(r"\d{20}" + re.escape(UNFLUSHED_SUFFIX))


class FlushedOffset(NamedTuple):
    """The content of `flushed-offset`."""

    offset: int
    """The batches below this offset are durable. It is the end of a batch or the base offset of a segment."""
    is_truncated: bool = False
    """Whether the log was truncated after its last flush, so that higher checkpointed offsets are stale."""

    def encode(self) -> bytes:
        """Return the content of the file."""
        fields = _FIELDS.pack(*self)
        return fields + crc32c(fields).to_bytes(4, "big")


def read_flushed_offset(fs: FileSystem, directory: str) -> FlushedOffset | None:
    """Read `flushed-offset`.

    Args:
        directory: The partition directory.

    Returns:
        The content, or None if the file is missing or invalid.
    """
    try:
        data = read_bounded(fs, os.path.join(directory, FLUSHED_OFFSET_FILE))
    except (FileNotFoundError, CorruptCheckpoint):
        return None
    flushed = FlushedOffset(*_FIELDS.unpack_from(data.ljust(_FIELDS.size)))
    return flushed if flushed.encode() == data else None


def write_flushed_offset(fs: FileSystem, directory: str, flushed: FlushedOffset) -> None:
    """Overwrite `flushed-offset` in place. Only a truncation is fsynced, because it lowers the offset.

    Args:
        directory: Path of the partition directory.

    Raises:
        OSError: A file operation failed.
    """
    with closing(fs.open(os.path.join(directory, FLUSHED_OFFSET_FILE), create=True)) as file:
        file.write_at(flushed.encode(), 0)
        if flushed.is_truncated:
            file.sync()
            fs.sync_dir(directory)


def parse_roll_markers(names: Iterable[str]) -> set[int]:
    """Return the offsets of the roll markers among the file `names` of a partition directory."""
    return {int(name.removesuffix(UNFLUSHED_SUFFIX)) for name in names if _ROLL_MARKER.fullmatch(name)}


def create_roll_marker(fs: FileSystem, directory: str, end_offset: int, *, is_required: bool = False) -> None:
    """Mark a rolled segment as not yet flushed. Does not fsync.

    Args:
        directory: Path of the partition directory.
        end_offset: The offset after the segment's last batch, which names the marker.
        is_required: Whether the journal's replay depends on it. Otherwise it is omitted if the disk is full.

    Raises:
        OSError: The file could not be created.
    """
    path = os.path.join(directory, segment_file_name(end_offset, UNFLUSHED_SUFFIX))
    if is_required:
        fs.open(path, create=True).close()
    else:
        with suppress(DiskFull):  # the roll with which retention frees space must not depend on it
            fs.write_file(path, b"", sync=False)


def remove_roll_markers(fs: FileSystem, directory: str, end_offsets: Iterable[int]) -> None:
    """Remove roll markers, ignoring missing ones. Does not fsync.

    Args:
        directory: Path of the partition directory.
        end_offsets: The offsets that were passed to `create_roll_marker`.

    Raises:
        OSError: A file could not be removed.
    """
    for end_offset in end_offsets:
        fs.unlink(os.path.join(directory, segment_file_name(end_offset, UNFLUSHED_SUFFIX)))
