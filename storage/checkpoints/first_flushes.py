"""A list of the logs that have flushed records but are not in the checkpoint files yet.

Everything else that a flush leaves is in the partition directory. If that is removed after a crash, only this file
distinguishes the partition from one whose log was never created. Kafka ignores it. A log directory move
adds an entry in its destination. Startup and the offline tools find lost logs with the same functions.

A log that uses the journal also gets an entry with offset 0 when it is created. Replay takes the topic ID
from it, so the first append need not wait for the syncs of the log's own files.

Checkpoints have no topic IDs. If a `-delete` or `-stray` directory has a log's name, the log's entry is therefore kept
to show which of the two the checkpoints describe.

See docs/design/adr/0020-non-destructive-recovery.md.
"""

from __future__ import annotations

import logging
import os.path
import re
from collections.abc import Callable, Iterable, Mapping
from contextlib import AbstractContextManager, closing, suppress

from odradek.storage.checkpoints.checkpoint_file import MAX_CHECKPOINT_BYTES, replace_file
from odradek.storage.checkpoints.metadata_files import read_partition_metadata
from odradek.storage.env.fs import File, FileSystem
from odradek.storage.env.sectors import salvage
from odradek.storage.errors import CorruptCheckpoint, DiskFull
from odradek.storage.segment.names import (
    DELETE_DIR_SUFFIX,
    FIRST_FLUSHES_FILE,
    FUTURE_DIR_SUFFIX,
    LOG_SUFFIX,
    STRAY_DIR_SUFFIX,
    parse_partition_dir,
    parse_segment_file,
)
from odradek.storage.types import TopicPartition

_ENTRY = re.compile(rb"\n([\w.-]{1,249}) (\d{1,10}) (\d{1,18})(?: ([0-9a-f]{32}))?(?=\n)")
_UNTRUNCATED_TOPIC_LENGTH = 200  # a `-delete` or `-stray` name keeps at least this much of the topic name

logger = logging.getLogger(__name__)


def _format_entry(tp: TopicPartition, offset: int, topic_id: bytes | None) -> bytes:
    suffix = f" {topic_id.hex()}" if topic_id else ""
    return f"\n{tp.topic} {tp.partition} {offset}{suffix}\n".encode()  # the first newline ends a torn entry


def _read_entries(fs: FileSystem, log_dir: str) -> tuple[dict[TopicPartition, int], dict[TopicPartition, bytes | None]]:
    """Return the offsets and the topic IDs in the file."""
    try:
        with closing(fs.open(os.path.join(log_dir, FIRST_FLUSHES_FILE), writable=False)) as file:
            content = salvage(file.read_at, min(file.size(), MAX_CHECKPOINT_BYTES), 0, set())
    except FileNotFoundError:
        return {}, {}
    entries = {TopicPartition(entry[1].decode(), int(entry[2])): entry for entry in _ENTRY.finditer(content)}
    return (
        {tp: int(entry[3]) for tp, entry in entries.items()},
        {tp: bytes.fromhex(entry[4].decode()) for tp, entry in entries.items() if entry[4]},
    )


def read_first_flushes(fs: FileSystem, log_dir: str) -> dict[TopicPartition, int]:
    """Return the offsets in the file of `log_dir`, skipping invalid entries. May raise OSError."""
    return _read_entries(fs, log_dir)[0]


def _truncate_topic(tp: TopicPartition) -> TopicPartition:
    return TopicPartition(tp.topic[:_UNTRUNCATED_TOPIC_LENGTH], tp.partition)


def _group_leftovers(names: Iterable[str]) -> dict[TopicPartition, list[str]]:
    """Return the names of the `-delete` and `-stray` directories by partition, with truncated topic names."""
    leftovers: dict[TopicPartition, list[str]] = {}
    for name in names:
        if name.endswith((DELETE_DIR_SUFFIX, STRAY_DIR_SUFFIX)) and (parsed := parse_partition_dir(name)) and parsed.tp:
            leftovers.setdefault(_truncate_topic(parsed.tp), []).append(name)
    return leftovers


def was_never_written(fs: FileSystem, path: str) -> bool:
    """Return whether the log at `path` has no segments other than an empty one at offset 0. May raise OSError."""
    for entry in fs.list_dir(path):
        segment = parse_segment_file(entry.name)
        if segment is not None and (
            segment.base_offset > 0 or (segment.extension == LOG_SUFFIX and entry.size_bytes > 0)
        ):
            return False
    return True


def select_lost_logs(
    fs: FileSystem, log_dir: str, names: Iterable[str], offsets: Mapping[TopicPartition, int]
) -> dict[TopicPartition, int]:
    """Return the entries whose partition has neither a segment nor a future log.

    Call it only after an unclean shutdown. Otherwise Kafka may have used the directory since they were written.

    Args:
        names: The subdirectories of `log_dir`.
        offsets: The entries.
    """
    lost = dict(offsets)
    for name in names if lost else ():
        parsed = parse_partition_dir(name)
        if parsed is None or parsed.tp not in lost or parsed.suffix not in ("", FUTURE_DIR_SUFFIX):
            continue
        if parsed.suffix or any(LOG_SUFFIX in entry.name for entry in fs.list_dir(os.path.join(log_dir, name))):
            del lost[parsed.tp]
    return lost


class MissingLogs:
    """The logs that had records according to a log directory's recovery points, but have no partition directory.

    Args:
        names: The subdirectories of `log_dir`.
        recovery_points: The checkpoint, together with the result of `select_lost_logs`.
    """

    def __init__(
        self, fs: FileSystem, log_dir: str, names: Iterable[str], recovery_points: Mapping[TopicPartition, int]
    ) -> None:
        names = list(names)
        self._missing = {tp for tp, offset in recovery_points.items() if offset > 0}
        for name in names:
            if (parsed := parse_partition_dir(name)) and parsed.tp and parsed.suffix in ("", FUTURE_DIR_SUFFIX):
                self._missing.discard(parsed.tp)
        self._missing = set(self._missing)  # releases the space of the removed entries
        self._leftover_ids: dict[TopicPartition, list[bytes | None]] = {}
        # The `-delete` directories that have records, by topic ID and partition index. A move leaves one in its source.
        self.copies: dict[tuple[bytes | None, int], list[str]] = {}
        for tp, leftovers in _group_leftovers(names).items():
            for name in leftovers:
                path, topic_id = os.path.join(log_dir, name), None
                with suppress(OSError, CorruptCheckpoint):
                    topic_id = read_partition_metadata(fs, path)
                    if topic_id and name.endswith(DELETE_DIR_SUFFIX) and not was_never_written(fs, path):
                        self.copies.setdefault((topic_id, tp.partition), []).append(path)
                self._leftover_ids.setdefault(tp, []).append(topic_id)
        self._flushed_ids: dict[TopicPartition, bytes | None] = {}
        if self._missing:
            with suppress(OSError):  # reported when the offsets are read
                self._flushed_ids = {
                    tp: id_ for tp, id_ in _read_entries(fs, log_dir)[1].items() if tp in self._missing
                }

    def has_leftover(self, tp: TopicPartition) -> bool:
        """Return whether there is a `-delete` or `-stray` directory with the name of `tp`."""
        return _truncate_topic(tp) in self._leftover_ids

    def includes(self, tp: TopicPartition, topic_id: bytes | None) -> bool:
        """Return whether a partition's log is missing.

        The recovery point may belong to a deleted topic of the same name. The topic ID of the entry decides. Without
        one, a `-delete` or `-stray` directory explains the recovery point, unless one has the partition's own topic ID.

        Args:
            topic_id: The topic ID in the metadata.
        """
        if tp not in self._missing:
            return False
        if topic_id is not None and tp in self._flushed_ids:
            return self._flushed_ids[tp] == topic_id
        ids = self._leftover_ids.get(_truncate_topic(tp))
        return not ids or (topic_id is not None and topic_id in ids)

    def remove(self, tp: TopicPartition) -> None:
        """Forget `tp`, whose loss has been handled."""
        self._missing.discard(tp)


class FirstFlushes:
    """The `first-flushes` file of a log directory. Thread-safe; all methods may block and raise OSError.

    A flush's entry is appended afterwards and is not fsynced, so it survives a process crash and is never too early.

    Args:
        lock: Held while the file is written.
    """

    def __init__(self, fs: FileSystem, log_dir: str, lock: AbstractContextManager[object]) -> None:
        self._fs = fs
        self._path = os.path.join(log_dir, FIRST_FLUSHES_FILE)
        self._lock = lock
        self.offsets: dict[TopicPartition, int] = {}  # the end offset of each first flush or moved log
        self.topic_ids: dict[TopicPartition, bytes | None] = {}
        self.new_topic_ids: dict[TopicPartition, bytes] = {}  # of the logs with a durable entry, until they are flushed
        self._pinned: set[TopicPartition] = set()  # checkpointed, but kept because of a `-delete` or `-stray` directory
        self.checkpoints: tuple[Mapping[TopicPartition, int], ...] = ({},)  # recovery points and high watermarks

    def load(self) -> None:
        """Read the entries. Like a checkpoint, an unreadable file is logged and counts as empty."""
        try:
            self.offsets, self.topic_ids = _read_entries(self._fs, os.path.dirname(self._path))
        except OSError as error:
            logger.warning("ignoring an unreadable checkpoint path=%s reason=%s", self._path, error)
        self.new_topic_ids = {tp: id_ for tp, id_ in self.topic_ids.items() if id_ and not self.offsets[tp]}

    def rewrite(self) -> None:
        """Replace the file after an unclean shutdown, because the writeback of its entries may have failed."""
        if self.offsets or self._fs.exists(self._path):  # every append to a bad sector would fail
            with self._lock, suppress(DiskFull):
                self._replace(self.offsets)

    def _is_checkpointed(self, tp: TopicPartition, offset: int) -> bool:
        return all(offsets.get(tp, 0) >= offset for offsets in self.checkpoints)

    def record(self, tp: TopicPartition, offset: int, topic_id: bytes | None) -> None:
        """Append an entry, unless the file or the checkpoints already show that the log has records.

        Args:
            offset: The partition's log is durable below this offset.
        """
        if not self.offsets.get(tp) and not self._is_checkpointed(tp, 1):
            self.append(tp, offset, topic_id)

    def append(self, tp: TopicPartition, offset: int, topic_id: bytes | None) -> None:
        """Append an entry, which replaces any earlier one of the partition.

        Args:
            offset: The partition's log is durable below this offset.

        Raises:
            OSError: The write failed.
        """
        with self._lock, closing(self._fs.open(self._path, create=True)) as file:
            self._append(file, {tp: topic_id}, offset)

    def record_new_logs(self, topic_ids: Mapping[TopicPartition, bytes]) -> None:
        """Make the names and the topic IDs of new logs durable, with two syncs for all of them."""
        with self._lock, closing(self._fs.open(self._path, create=True)) as file:
            self._fs.sync_dir(os.path.dirname(self._path))  # first, or an entry could describe a deleted log
            self._append(file, topic_ids, 0)
            file.sync()
            self.new_topic_ids.update(topic_ids)

    def is_new(self, tp: TopicPartition, topic_id: bytes | None) -> bool:
        """Return whether `record_new_logs` has covered a log that has not been flushed since."""
        return topic_id is not None and self.new_topic_ids.get(tp) == topic_id

    def on_flushed(self, tp: TopicPartition, topic_id: bytes | None) -> None:
        """Note that a log has made its own topic ID durable."""
        if self.is_new(tp, topic_id):
            self.new_topic_ids.pop(tp, None)

    def _append(self, file: File, topic_ids: Mapping[TopicPartition, bytes | None], offset: int) -> None:
        entries = b"".join(_format_entry(tp, offset, topic_id) for tp, topic_id in topic_ids.items())
        self.topic_ids.update(topic_ids)
        for tp in topic_ids:
            self.new_topic_ids.pop(tp, None)
        if (size := file.size()) + len(entries) > MAX_CHECKPOINT_BYTES:  # the entries would not be read
            self._replace(self.offsets | dict.fromkeys(topic_ids, offset))
        else:
            file.write_at(entries, size)
            self.offsets.update(dict.fromkeys(topic_ids, offset))

    def retain(self, has_log: Callable[[TopicPartition], bool]) -> None:
        """Durably remove the entries that the checkpoints have replaced, and those that `has_log` rejects."""
        with self._lock:
            kept = {tp: end for tp, end in self.offsets.items() if has_log(tp)}
            replaced = {
                tp for tp, end in kept.items() if self._is_checkpointed(tp, end) and tp not in self.new_topic_ids
            }
            if not replaced <= self._pinned:
                leftovers = _group_leftovers(entry.name for entry in self._fs.list_dir(os.path.dirname(self._path)))
                self._pinned = {tp for tp in replaced if _truncate_topic(tp) in leftovers}
            self._pinned &= replaced
            for tp in replaced - self._pinned:
                del kept[tp]
            if len(kept) < len(self.offsets):
                self._replace(kept)

    def _replace(self, offsets: dict[TopicPartition, int]) -> None:
        if offsets:
            entries = [_format_entry(tp, offset, self.topic_ids.get(tp)) for tp, offset in offsets.items()]
            replace_file(self._fs, self._path, b"".join(entries))
        else:
            self._fs.unlink(self._path)
            self._fs.sync_dir(os.path.dirname(self._path))
        for tp in self.offsets.keys() - offsets.keys():
            self.new_topic_ids.pop(tp, None)
        self.offsets = offsets
        self.topic_ids = {tp: self.topic_ids.get(tp) for tp in offsets}
