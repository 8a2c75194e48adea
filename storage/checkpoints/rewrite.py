"""Makes the disk match the page cache after an unclean shutdown, before recovery reads a log.

After a failed writeback, Linux keeps the data in the page cache and marks it as clean. A later fsync succeeds without
writing it, and it disappears at the next eviction or reboot. The error is reported only once, and the previous process
may or may not have seen it. Everything that is not known to be flushed is therefore written again.

Checkpoints and metadata snapshots need no rewrite, because they are synced before they get their name.

See Rebello and others, "Can Applications Recover from fsync Failures?" (2020).
"""

from __future__ import annotations

import os.path
from bisect import bisect_left
from contextlib import closing, suppress

from odradek.protocol.records.errors import CorruptBatch
from odradek.storage.checkpoints.flush_state import read_flushed_offset
from odradek.storage.env.fs import FileSystem
from odradek.storage.errors import DiskFull
from odradek.storage.segment.indexes import OFFSET_ENTRY
from odradek.storage.segment.log_file import LogFile
from odradek.storage.segment.names import (
    FLUSHED_OFFSET_FILE,
    INDEX_SUFFIX,
    LOG_SUFFIX,
    PARTITION_METADATA,
    SNAPSHOT_SUFFIX,
    TIME_INDEX_SUFFIX,
    parse_segment_file,
)

CHUNK_BYTES = 2 * 1024 * 1024
"""The largest unit of the page cache. Linux evicts only the units that a range covers completely."""


def rewrite_file(fs: FileSystem, path: str, start: int = 0) -> None:
    """Write a file's content again, from the byte position `start`, and sync it. Blocks and may raise OSError."""
    with closing(fs.open(path)) as file:
        # 1. Collect an error that no process has seen. It would otherwise fail the next sync, even on a healthy disk.
        with suppress(OSError):
            file.sync()
        size = file.size()
        for chunk_start in range(start - start % CHUNK_BYTES, size, CHUNK_BYTES):
            position = max(start, chunk_start)
            data = file.read_at(chunk_start + CHUNK_BYTES - position, position)
            # 2. Evict the pages, because the file system's state for them may also assume that their write succeeded.
            fs.drop_cached(path, chunk_start, CHUNK_BYTES)
            if position + len(data) == size or data != bytes(CHUNK_BYTES):  # a sparse file must not grow
                file.write_at(data, position)
        file.sync()


def rewrite_unflushed(fs: FileSystem, directory: str, recovery_point: int = 0) -> None:
    """Rewrite the parts of a log that are not known to be flushed. Its batches and its topic ID are then durable.

    Args:
        directory: The partition directory of a log that is not open. The caller must sync its parent.
        recovery_point: The checkpointed offset below which the indexes are flushed too.

    Raises:
        OSError: The disk still fails, or is full.
    """
    names = [entry.name for entry in fs.list_dir(directory) if entry.is_file]
    flushed_offset = recovery_point
    if FLUSHED_OFFSET_FILE in names and (recorded := read_flushed_offset(fs, directory)) is not None:
        flushed_offset = (min if recorded.is_truncated else max)(recovery_point, recorded.offset)
    files = {name: file for name in names if (file := parse_segment_file(name)) is not None and not file.suffix}
    base_offsets = [file.base_offset for file in files.values() if file.extension == LOG_SUFFIX]
    # A roll changes the files of the previous segment, even if all of its batches were flushed.
    segments = base_offsets[max(bisect_left(base_offsets, flushed_offset) - 1, 0) :]
    has_new_files = not segments or segments[-1] >= flushed_offset
    starts = {
        name: _find_position(fs, os.path.join(directory, name), file.base_offset, flushed_offset)
        for name, file in files.items()
        if file.extension == LOG_SUFFIX and file.base_offset in segments
    }
    is_flushed = not has_new_files and recovery_point >= flushed_offset and set(starts.values()) == {None}
    for name, (base_offset, extension, _) in files.items():
        path = os.path.join(directory, name)
        if base_offset not in segments or (extension == SNAPSHOT_SUFFIX and base_offset < flushed_offset):
            continue
        if extension in (INDEX_SUFFIX, TIME_INDEX_SUFFIX) and base_offset == segments[-1]:
            if not is_flushed or fs.take_write_error(path):  # closing an index changes it, even after its flush
                fs.unlink(path)  # recovery rebuilds these large, sparse files, and a new file has no unreported error
                with suppress(DiskFull):
                    fs.write_file(path, b"", sync=False)
        elif not is_flushed and (start := starts.get(name, 0)) is not None:
            rewrite_file(fs, path, start)
    if PARTITION_METADATA in names and flushed_offset <= min(base_offsets, default=flushed_offset):
        rewrite_file(fs, os.path.join(directory, PARTITION_METADATA))
    if has_new_files:
        fs.sync_dir(directory)


def _find_position(fs: FileSystem, path: str, base_offset: int, offset: int) -> int | None:
    """Return the position after a segment's batches below `offset`, or None if no bytes follow them."""
    position = 0
    with suppress(OSError), closing(fs.open(path.removesuffix(LOG_SUFFIX) + INDEX_SUFFIX, writable=False)) as index:

        def read_entry(slot: int) -> tuple[int, ...]:
            return OFFSET_ENTRY.unpack(index.read_at(OFFSET_ENTRY.size, slot * OFFSET_ENTRY.size))

        slots = range(index.size() // OFFSET_ENTRY.size)  # the unused slots at the end are zero
        if count := bisect_left(slots, True, key=lambda slot: not 0 < read_entry(slot)[0] < offset - base_offset):
            position = max(read_entry(count - 1)[1], 0)
    with closing(LogFile(fs, path, fs.file_size(path))) as log, suppress(CorruptBatch):
        for start, header in log.headers(position):
            if header.last_offset >= offset:
                break
            position = start + header.size_bytes
    return position if position < log.size else None
