"""Checkpoint files: a version line, a count line and one entry per line. Mirrors Kafka's CheckpointFile.

Offset checkpoints (recovery points, high watermarks, log start offsets) have `topic partition offset` entries. A
`leader-epoch-checkpoint` has `epoch startOffset` entries, ascending in both.

Files are replaced atomically:

1. Write and fsync `<name>.tmp`, or the rename could expose an empty file.
2. Rename it over the old file, so that readers see either version in full.
3. Fsync the directory, or the rename could be lost after the caller has relied on it.
"""

from __future__ import annotations

import itertools
import logging
import os.path
from collections.abc import Callable, Iterable, Mapping

from odradek.storage.env.fs import FileSystem
from odradek.storage.errors import CorruptCheckpoint
from odradek.storage.types import TopicPartition

VERSION = "0"
TMP_SUFFIX = ".tmp"

FLUSH_TMP_SUFFIX = ".save" + TMP_SUFFIX
"""Suffix of the temporary file when a flush writes the leader epoch checkpoint.

It differs from TMP_SUFFIX because another thread may be writing the same checkpoint.
"""

MAX_CHECKPOINT_BYTES = 64 << 20
"""Size limit of a file with one line per partition or epoch. It fits 200,000 partitions with the longest names."""
MAX_METADATA_FILE_BYTES = 1 << 20
"""Size limit of a file with a fixed set of fields."""

logger = logging.getLogger(__name__)


def read_bounded(fs: FileSystem, path: str, max_bytes: int = MAX_METADATA_FILE_BYTES) -> bytes:
    """Return the contents of a small file. Blocks on disk I/O.

    Raises:
        CorruptCheckpoint: The file is larger than `max_bytes`.
    """
    if fs.file_size(path) > max_bytes:
        raise CorruptCheckpoint(path, f"is larger than {max_bytes} bytes")
    return fs.read_file(path)


def move_aside(fs: FileSystem, directory: str, name: str) -> None:
    """Rename a directory entry that is not a regular file, so that a file with its name can be written.

    Args:
        directory: Path of the directory, which is not fsynced.
        name: The entry. It becomes `<name>.<number>.original`, with the lowest unused number.

    Raises:
        OSError: A file operation failed.
    """
    path, names = os.path.join(directory, name), {entry.name for entry in fs.list_dir(directory)}
    target = next(target for number in itertools.count(1) if (target := f"{name}.{number}.original") not in names)
    logger.warning("renaming entry that is not a regular file path=%s to=%s", path, target)
    fs.rename(path, os.path.join(directory, target))


def replace_file(fs: FileSystem, path: str, content: bytes) -> None:
    """Atomically and durably replace a file. Blocks on disk I/O.

    Args:
        path: Path of the file, which need not exist.
    """
    tmp_path = path + TMP_SUFFIX
    fs.write_file(tmp_path, content)
    fs.rename(tmp_path, path)
    fs.sync_dir(os.path.dirname(path))


def _format_checkpoint(entries: Iterable[str]) -> bytes:
    """Serialize entries in the checkpoint file format."""
    lines = list(entries)
    return "\n".join((VERSION, str(len(lines)), *lines, "")).encode("ascii")


def format_offsets(offsets: Mapping[TopicPartition, int]) -> bytes:
    """Return the contents of an offset checkpoint file with these `offsets`."""
    return _format_checkpoint(f"{tp.topic} {tp.partition} {offset}" for tp, offset in offsets.items())


def format_leader_epochs(entries: Iterable[tuple[int, int]]) -> bytes:
    """Return the content of a leader epoch checkpoint with the given (epoch, start offset) pairs."""
    return _format_checkpoint(f"{epoch} {start_offset}" for epoch, start_offset in entries)


def read_entries(fs: FileSystem, path: str) -> list[list[str]]:
    """Return a checkpoint file's entries, split into fields. A missing or empty file has none.

    Raises:
        CorruptCheckpoint: The size, encoding, version or entry count is invalid.
    """
    try:
        content = read_bounded(fs, path, MAX_CHECKPOINT_BYTES)
    except FileNotFoundError:
        return []
    if not content:
        return []
    try:
        lines = content.decode("ascii").splitlines()
    except UnicodeDecodeError as error:
        raise CorruptCheckpoint(path, "is not text") from error
    if lines[0].strip() != VERSION:
        raise CorruptCheckpoint(path, f"unsupported version {lines[0]!r:.80}")
    try:
        count = int(lines[1])
    except (IndexError, ValueError) as error:
        raise CorruptCheckpoint(path, "has no count line") from error
    entries = [line.split() for line in lines[2:] if line.strip()]
    if len(entries) != count:
        raise CorruptCheckpoint(path, f"declares {count} entries but has {len(entries)}")
    return entries


def read_leader_epochs(fs: FileSystem, path: str) -> list[tuple[int, int]]:
    """Read the `leader-epoch-checkpoint` file at `path`.

    Args:
        path: Path of the file in a partition directory.

    Returns:
        Ascending (epoch, start offset) pairs; empty if the file is missing or empty.

    Raises:
        CorruptCheckpoint: The file is malformed or its entries are out of order.
    """
    entries: list[tuple[int, int]] = []
    for fields in read_entries(fs, path):
        try:
            epoch, start_offset = map(int, fields)
        except ValueError as error:
            raise CorruptCheckpoint(path, f"malformed line {' '.join(fields)!r:.320}") from error
        if epoch < 0 or start_offset < 0 or (entries and (epoch <= entries[-1][0] or start_offset < entries[-1][1])):
            raise CorruptCheckpoint(path, f"entry {epoch} {start_offset} is out of order")
        entries.append((epoch, start_offset))
    return entries


def write_leader_epochs(
    fs: FileSystem,
    path: str,
    entries: Iterable[tuple[int, int]],
    *,
    tmp_suffix: str = TMP_SUFFIX,
    should_commit: Callable[[], bool] = lambda: True,
) -> None:
    """Atomically replace a leader epoch checkpoint without syncing its directory. Blocks on disk I/O.

    Args:
        entries: Ascending (epoch, start offset) pairs.
        tmp_suffix: Temporary file suffix. Concurrent callers must use different suffixes.
        should_commit: Called just before the rename; if it returns False, the write is discarded.
    """
    tmp_path = path + tmp_suffix
    fs.write_file(tmp_path, format_leader_epochs(entries))
    if should_commit():
        fs.rename(tmp_path, path)
    else:
        fs.unlink(tmp_path)


def read_offsets(fs: FileSystem, path: str) -> dict[TopicPartition, int]:
    """Read the offset checkpoint file at `path`.

    Args:
        path: Path of the file in a log directory.

    Returns:
        The offset of each partition; empty if the file is missing or empty.

    Raises:
        CorruptCheckpoint: The file is malformed.
    """
    offsets = {}
    for fields in read_entries(fs, path):
        try:
            topic, partition, offset = fields
            offsets[TopicPartition(topic, int(partition))] = int(offset)
        except ValueError as error:
            raise CorruptCheckpoint(path, f"malformed line {' '.join(fields)!r:.320}") from error
    return offsets


def write_offsets(fs: FileSystem, path: str, offsets: Mapping[TopicPartition, int]) -> None:
    """Atomically and durably replace the offset checkpoint file at `path`. Blocks on disk I/O.

    Args:
        path: Path of the file in a log directory.
        offsets: The complete new contents; entries of other partitions are dropped.

    Raises:
        OSError: The file could not be replaced.
    """
    replace_file(fs, path, format_offsets(offsets))
