"""The quarantine: copies of the bytes that recovery or repair removes from a log or overwrites.

It is a subdirectory of the partition directory, because Kafka ignores those but refuses to start with an unknown
directory in a log directory. It is deleted with its partition.
"""

from __future__ import annotations

import logging
import os.path
from collections.abc import Callable, Collection, Sequence

from odradek.storage.env.fs import FileSystem
from odradek.storage.env.sectors import BadSector

QUARANTINE_DIR = "quarantine"
MAX_FILES = 100
_SAVED_SUFFIX = ".saved"  # deleted, oldest first, when the quarantine is full
_ORIGINAL_SUFFIX = ".original"  # deleted only by the operator
_MARKER_PREFIX = "damaged-"  # an empty file, named after the base offset of a segment that startup must check
_COPY_BYTES = 1 << 20

logger = logging.getLogger(__name__)


def quarantine(
    fs: FileSystem,
    path: str,
    position: int = 0,
    end: int | None = None,
    *,
    max_bytes: int | None = None,
    link: Callable[[str, str], None] | None = None,
) -> str:
    """Durably copy a byte range of a file to the quarantine of its directory. Blocks on disk I/O.

    Args:
        path: A file in a partition directory. It is not changed.
        position: Start of the range.
        end: End of the range, or None for the end of the file.
        max_bytes: Older copies are deleted until they have at most this size and MAX_FILES files; the new
            copy is always kept. With None, the copy is not counted and is never deleted automatically.
        link: Creates a hard link instead if the file has a bad sector, which may become readable again. The caller
            must then replace the file, and not write to it.

    Returns:
        The path of the copy: `quarantine/<sequence number>-<file name>-<position>.saved`, or `.original` if `max_bytes`
        is None.

    Raises:
        OSError: The copy is not durable, so the caller must keep the original.
    """
    [target] = _prepare(fs, [path], position, max_bytes)
    try:
        _copy(fs, path, target, position, fs.file_size(path) if end is None else end)
    except OSError as error:
        fs.unlink(target)
        if not isinstance(error, BadSector) or link is None:
            raise
        link(path, target)
    fs.sync_dir(os.path.dirname(target))
    return target


def move_to_quarantine(fs: FileSystem, paths: Sequence[str], *, max_bytes: int) -> None:
    """Rename files into the quarantine, which needs no free space. The caller must fsync their directory.

    Args:
        paths: Files in one partition directory.
        max_bytes: As for `quarantine`.
    """
    if paths:
        targets = _prepare(fs, paths, 0, max_bytes)
        for path, target in zip(paths, targets, strict=True):
            logger.warning("moving file to quarantine path=%s copy=%s", path, target)
            fs.rename(path, target)
        fs.sync_dir(os.path.dirname(targets[0]))


def mark_damaged(fs: FileSystem, partition_dir: str, base_offset: int) -> None:
    """Durably record that a segment is damaged. Idempotent.

    Args:
        partition_dir: Path of the partition directory. The marker is created in its quarantine directory.

    Raises:
        OSError: A file operation failed.
    """
    path = os.path.join(partition_dir, QUARANTINE_DIR, f"{_MARKER_PREFIX}{base_offset}")
    if not fs.exists(path):
        directory = _create_dir(fs, partition_dir)
        fs.write_file(path, b"")
        fs.sync_dir(directory)


def list_damaged(fs: FileSystem, partition_dir: str) -> set[int]:
    """Return the base offsets passed to `mark_damaged` for `partition_dir`, which must have a quarantine."""
    names = [entry.name for entry in fs.list_dir(os.path.join(partition_dir, QUARANTINE_DIR))]
    return {int(offset) for name in names if (offset := name.removeprefix(_MARKER_PREFIX)).isdecimal()}


def unmark_damaged(fs: FileSystem, partition_dir: str, base_offsets: Collection[int]) -> None:
    """Durably undo `mark_damaged`."""
    for base_offset in base_offsets:
        fs.unlink(os.path.join(partition_dir, QUARANTINE_DIR, f"{_MARKER_PREFIX}{base_offset}"))
    if base_offsets:
        fs.sync_dir(os.path.join(partition_dir, QUARANTINE_DIR))


def _create_dir(fs: FileSystem, partition_dir: str) -> str:
    directory = os.path.join(partition_dir, QUARANTINE_DIR)
    fs.make_dirs(directory)
    fs.sync_dir(partition_dir)
    return directory


def _prepare(fs: FileSystem, paths: Sequence[str], position: int, max_bytes: int | None) -> list[str]:
    """Delete the copies that exceed the limits, and return the paths for new copies of `paths`."""
    directory = _create_dir(fs, os.path.dirname(paths[0]))
    entries = [entry for entry in fs.list_dir(directory) if entry.name[:8].isdecimal()]
    sequence = max((int(entry.name[:8]) for entry in entries), default=0) + 1
    total_bytes = 0
    for count, entry in enumerate(entry for entry in reversed(entries) if entry.name.endswith(_SAVED_SUFFIX)):
        total_bytes += entry.size_bytes
        if max_bytes is not None and (total_bytes > max_bytes or count >= MAX_FILES):
            logger.warning("deleting old quarantine file path=%s", os.path.join(directory, entry.name))
            fs.unlink(os.path.join(directory, entry.name))
    suffix = _ORIGINAL_SUFFIX if max_bytes is None else _SAVED_SUFFIX
    return [os.path.join(directory, f"{sequence:08d}-{os.path.basename(path)}-{position}{suffix}") for path in paths]


def _copy(fs: FileSystem, source_path: str, target_path: str, start: int, end: int) -> None:
    source = fs.open(source_path, writable=False)
    try:
        target = fs.open(target_path, create=True)
        try:
            for position in range(start, end, _COPY_BYTES):
                target.write_at(source.read_at(min(_COPY_BYTES, end - position), position), position - start)
            target.sync()
        finally:
            target.close()
    finally:
        source.close()
