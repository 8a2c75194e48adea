"""The quarantine: copies of the bytes that recovery or repair removes from a log or overwrites.

It is a subdirectory of the partition directory, because Kafka ignores those but refuses to start with an unknown
directory in a log directory. It is deleted with its partition.
"""

from __future__ import annotations

import logging
import os.path

from odradek.storage.env.fs import FileSystem

QUARANTINE_DIR = "quarantine"
MAX_FILES = 100
_SAVED_SUFFIX = ".saved"  # deleted, oldest first, when the quarantine is full
_ORIGINAL_SUFFIX = ".original"  # deleted only by the operator
_COPY_BYTES = 1 << 20

logger = logging.getLogger(__name__)


def quarantine(
    fs: FileSystem, path: str, position: int = 0, end: int | None = None, *, max_bytes: int | None = None
) -> str:
    """Durably copy a byte range of a file to the quarantine of its directory. Blocks on disk I/O.

    Args:
        fs: File system.
        path: A file in a partition directory. It is not changed.
        position: Start of the range.
        end: End of the range, or None for the end of the file.
        max_bytes: Older copies are deleted until the quarantine has at most this size and MAX_FILES files; the new
            copy is kept even if it is larger. With None, the copy is not counted and is never deleted automatically.

    Returns:
        The path of the copy: `quarantine/<sequence number>-<file name>-<position>.saved`, or `.original` if `max_bytes`
        is None.

    Raises:
        OSError: The copy is not durable, so the caller must keep the original.
    """
    parent, name = os.path.split(path)
    directory = os.path.join(parent, QUARANTINE_DIR)
    fs.make_dirs(directory)
    entries = [entry for entry in fs.list_dir(directory) if entry.name[:8].isdecimal()]
    sequence = max((int(entry.name[:8]) for entry in entries), default=0) + 1
    suffix = _ORIGINAL_SUFFIX if max_bytes is None else _SAVED_SUFFIX
    target = os.path.join(directory, f"{sequence:08d}-{name}-{position}{suffix}")
    end = fs.file_size(path) if end is None else end
    try:
        _copy(fs, path, target, position, end)
    except OSError:
        fs.unlink(target)
        raise
    if max_bytes is not None:
        total_bytes = end - position
        saved = [entry for entry in entries if entry.name.endswith(_SAVED_SUFFIX)]
        for count, entry in enumerate(reversed(saved), start=2):
            total_bytes += entry.size_bytes
            if total_bytes > max_bytes or count > MAX_FILES:
                logger.warning("deleting old quarantine file path=%s", os.path.join(directory, entry.name))
                fs.unlink(os.path.join(directory, entry.name))
    fs.sync_dir(directory)
    fs.sync_dir(parent)
    return target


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
