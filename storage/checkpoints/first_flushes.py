"""A journal of the logs that have flushed records but are not in the checkpoint files yet.

Everything else that a flush leaves is in the partition directory. If that is removed after a crash, only this file
distinguishes the partition from one whose log was never created. Kafka ignores it.

See docs/design/adr/0020-non-destructive-recovery.md.
"""

from __future__ import annotations

import os.path
import re
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, closing

from odradek.storage.checkpoints.checkpoint_file import replace_file
from odradek.storage.env.fs import FileSystem
from odradek.storage.segment.names import FIRST_FLUSHES_FILE
from odradek.storage.types import TopicPartition

_ENTRY = re.compile(rb"^([\w.-]+) (\d{1,10}) (\d{1,18})\n", re.MULTILINE)


def _format_entry(tp: TopicPartition, offset: int) -> bytes:
    return f"\n{tp.topic} {tp.partition} {offset}\n".encode()  # the first newline ends a torn entry


class FirstFlushJournal:
    """The `first-flushes` file of a log directory. Thread-safe; all methods may block and raise OSError.

    An entry is appended after the flush and is not fsynced, so it survives a process crash and is never too early.

    Args:
        fs: File system.
        log_dir: Path of the log directory.
        lock: Held while the file is written.
    """

    def __init__(self, fs: FileSystem, log_dir: str, lock: AbstractContextManager[object]) -> None:
        self._fs = fs
        self._path = os.path.join(log_dir, FIRST_FLUSHES_FILE)
        self._lock = lock
        self.offsets: dict[TopicPartition, int] = {}  # the end offset of each first flush
        self.checkpoints: tuple[Mapping[TopicPartition, int], ...] = ({},)  # recovery points and high watermarks

    def load(self) -> None:
        """Read the entries, skipping invalid ones. Like a checkpoint, an unreadable file counts as empty."""
        try:
            entries = _ENTRY.findall(self._fs.read_file(self._path))
        except OSError:
            return
        self.offsets = {TopicPartition(topic.decode(), int(index)): int(offset) for topic, index, offset in entries}

    def _is_checkpointed(self, tp: TopicPartition) -> bool:
        return all(offsets.get(tp) for offsets in self.checkpoints)

    def record(self, tp: TopicPartition, offset: int) -> None:
        """Append an entry, unless the journal or the checkpoints already show that the log has records.

        Args:
            tp: The partition.
            offset: Its log is durable below this offset.
        """
        if tp not in self.offsets and not self._is_checkpointed(tp):
            with self._lock, closing(self._fs.open(self._path, create=True)) as file:
                file.write_at(_format_entry(tp, offset), file.size())
                self.offsets[tp] = offset

    def retain(self, has_log: Callable[[TopicPartition], bool]) -> None:
        """Durably remove the entries that the checkpoints have replaced, and those that `has_log` rejects."""
        with self._lock:
            kept = {tp: offset for tp, offset in self.offsets.items() if has_log(tp) and not self._is_checkpointed(tp)}
            if len(kept) == len(self.offsets):
                return
            if kept:
                replace_file(self._fs, self._path, b"".join([_format_entry(*entry) for entry in kept.items()]))
            else:
                self._fs.unlink(self._path)
                self._fs.sync_dir(os.path.dirname(self._path))
            self.offsets = kept
