"""Restores the bytes that segments lack after a crash or a power failure, before their logs are loaded.

Replay compares each entry with its segment, and writes it again if they differ, so it is idempotent. The comparison
reads the page cache, so every log is rewritten first (see `odradek.storage.checkpoints.rewrite`). Ordinary log recovery
then rebuilds the indexes, the leader epochs and the producer state.

An entry applies only to a log with its topic ID, at or above the recovery point, and to one of these segments:

- A segment with a roll marker. Flushing and compaction remove the marker, and retention removes the segment.
- The last segment, which is never compacted or deleted.
- A later segment, or the first one of a new log, whose creation the power failure has undone.
"""

from __future__ import annotations

import logging
import os.path
from bisect import bisect_left
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from functools import partial

from odradek.config.constants import LONG_MAX
from odradek.protocol.records.batch import HEADER_SIZE, BatchHeader, has_valid_crc, iter_batches, parse_header
from odradek.protocol.records.errors import RecordsError
from odradek.storage.checkpoints.checkpoint_file import read_leader_epochs
from odradek.storage.checkpoints.flush_state import create_roll_marker, parse_roll_markers
from odradek.storage.checkpoints.metadata_files import read_partition_metadata, write_partition_metadata
from odradek.storage.checkpoints.rewrite import rewrite_file, rewrite_unflushed
from odradek.storage.env.fs import File, FileSystem
from odradek.storage.env.sectors import BLOCK_BYTES, BadSector, iter_spans, salvage
from odradek.storage.errors import CorruptCheckpoint, DiskFull, StorageFailure
from odradek.storage.journal.files import JournalEntry, JournalReader, list_journal_files
from odradek.storage.segment.names import (
    LEADER_EPOCH_CHECKPOINT,
    LOG_SUFFIX,
    PARTITION_METADATA,
    parse_segment_file,
    segment_file_name,
)
from odradek.storage.segment.quarantine import mark_damaged
from odradek.storage.types import TopicPartition

KEPT_SUFFIX = ".kept"
"""Marks a journal file that may hold the only copy of some records, but is not replayed again."""
KEPT_ADVICE = (
    "records from the last minute before a power failure, or the latest ones of a killed busy broker, may be missing; "
    "send any missing records again, and then move the file out of the log directory"
)
MAX_BUFFERED_BYTES = 8 * 1024 * 1024

logger = logging.getLogger(__name__)


@dataclass(frozen=True)
class ReplayTarget:
    """A log that is not loaded yet, with its checkpointed offsets."""

    tp: TopicPartition
    path: str
    recovery_point: int = 0
    cleaner_offset: int = 0
    new_topic_id: bytes | None = None
    """The topic ID in `first-flushes`, if the log may never have been flushed."""
    is_future: bool = False
    """A future log has no entries, and is only rewritten."""


class JournalReplay:
    """The replay of one log directory's journal. The methods block, and may raise OSError or StorageFailure.

    Attributes:
        postponed: The logs whose replay has found the disk full. The journal must not change until none is left.
        problem: Why the journal may hold records that were not restored, or an empty string.
        added_bytes: How much the segments have grown.
        unsynced_logs: The work that waits for `sync_logs`, with its log.
    """

    def __init__(self, fs: FileSystem, directory: str) -> None:
        self._fs = fs
        self._directory = directory
        self.postponed: dict[TopicPartition, ReplayTarget] = {}
        self.problem = ""
        self.restored_bytes = self.added_bytes = 0
        self.unsynced_logs: deque[tuple[ReplayTarget, Callable[[], None]]] = deque()
        self._paths: list[str] = []
        self._incomplete: dict[TopicPartition, ReplayTarget] = {}

    def run(self, targets: Sequence[ReplayTarget]) -> None:
        """Run all steps in the calling thread, as after an unclean shutdown."""
        self.plan_rewrites(targets)
        self.sync_logs()
        self.restore(targets)
        self.sync_logs()
        self.finish()

    def plan_rewrites(self, targets: Iterable[ReplayTarget]) -> None:
        """Queue the rewrite of each log for `sync_logs`. After an unclean shutdown, it must precede `restore`."""
        self._incomplete = {}
        self.unsynced_logs += [
            (target, partial(rewrite_unflushed, self._fs, target.path, target.recovery_point)) for target in targets
        ]

    def restore(self, targets: Iterable[ReplayTarget], *, had_clean_shutdown: bool = False) -> None:
        """Write the missing entries of `targets` to their segments, and queue the changed files for `sync_logs`.

        Args:
            had_clean_shutdown: Shows that another broker has used the directory, because our own clean shutdown deletes
                the journal. The entries are then only compared with the segments.
        """
        self._paths = list_journal_files(self._fs, self._directory)
        if self._paths:
            logger.info("replaying journal dir=%s files=%d", self._directory, len(self._paths))
            targets = [target for target in targets if not target.is_future and target.tp not in self._incomplete]
            self._replay(JournalReader(self._fs, self._paths), targets, is_read_only=had_clean_shutdown)

    def sync_logs(self, on_log: Callable[[], None] = lambda: None) -> None:
        """Do the queued work, and call `on_log` before that of each log. May run in several threads concurrently.

        Raises only StorageFailure, after which no further step may run.
        """
        while True:
            try:
                target, sync = self.unsynced_logs.popleft()
            except IndexError:
                return
            on_log()
            try:
                sync()
            except DiskFull:  # a copy-on-write file system needs space even for a rewrite
                if not target.is_future:  # whose unflushed records are copied again
                    self._incomplete[target.tp] = target
            except OSError as error:
                self.unsynced_logs.clear()
                raise StorageFailure(f"cannot rewrite the log {target.path}: {error}", target.path) from error

    def finish(self) -> None:
        """Remove the journal unless a log is postponed."""
        if self._paths:
            logger.info("journal replayed dir=%s restored_bytes=%d", self._directory, self.restored_bytes)
        if self._incomplete or self.problem:  # the files stay, and the sync of the last frame may have failed
            for path in self._paths:
                with suppress(DiskFull):
                    rewrite_file(self._fs, path)
        if self._incomplete:
            self.postponed = self._incomplete
        else:
            self.remove_journal()

    def remove_journal(self) -> None:
        """Delete the replayed files, or rename them if there is a problem. Raises only StorageFailure."""
        try:
            for path in filter(self._fs.exists, self._paths):  # an earlier attempt may have found the disk full
                if self.problem:
                    self._fs.rename(path, kept := path + KEPT_SUFFIX)
                    logger.error("keeping a journal; %s path=%s reason=%s", KEPT_ADVICE, kept, self.problem)
                else:
                    self._fs.unlink(path)
                self._fs.sync_dir(self._directory)
        except OSError as error:
            raise StorageFailure(f"cannot remove the replayed journal: {error}", self._directory) from error
        self.postponed = {}  # last, because a running broker then starts a new journal

    def _replay(self, reader: JournalReader, targets: Iterable[ReplayTarget], *, is_read_only: bool) -> None:
        by_id: dict[tuple[bytes | None, int], _LogReplay] = {}
        for target in targets:
            log = _LogReplay(self._fs, target, is_read_only=is_read_only)
            topic_id = log.read_topic_id()
            if topic_id is not None or target.recovery_point:  # a new log may have no topic ID yet
                by_id[topic_id, target.tp.partition] = log
        buffered_bytes = 0
        for entry in reader:
            replay = by_id.get((entry.topic_id, entry.partition))
            if replay is not None and (is_read_only or entry.start_offset >= replay.target.recovery_point):
                replay.follows_damage = reader.is_damaged
                replay.add(entry)
                buffered_bytes += len(entry.data)
            elif replay is None and (unidentified := by_id.get((None, entry.partition))):
                self.problem = f"the topic ID of {unidentified.target.tp} is unreadable"
            if buffered_bytes > MAX_BUFFERED_BYTES:
                buffered_bytes = 0
                for replay in by_id.values():
                    replay.apply_buffered()
        for replay in by_id.values():
            replay.apply_buffered()
            if replay.unsynced_paths:
                self.unsynced_logs.append((replay.target, replay.sync))
            if replay.is_disk_full:
                self._incomplete[replay.target.tp] = replay.target
            self.restored_bytes += replay.restored_bytes
            self.added_bytes += replay.added_bytes
            if replay.has_bad_sector:
                self.problem = f"the log of {replay.target.tp} has a bad sector"
            if replay.has_diverged:
                self.problem = f"the log of {replay.target.tp} lacks records of the journal, and has been changed since"
        if reader.is_damaged:
            self.problem = "the journal is damaged"


class _LogReplay:
    """Applies the entries of one log. Adjacent entries are combined, so that they cost one read."""

    def __init__(self, fs: FileSystem, target: ReplayTarget, *, is_read_only: bool) -> None:
        self._fs = fs
        self._is_read_only = is_read_only
        self.target = target
        self._first: JournalEntry | None = None  # the location of `_data`
        self._data = bytearray()
        self._lost_topic_id: bytes | None = None
        self._base_offsets: list[int] = []
        self._roll_markers: set[int] = set()
        self.unsynced_paths: set[str] = set()
        self.restored_bytes = self.added_bytes = 0
        self.follows_damage = False  # entries may be missing because of a damaged frame
        self.has_diverged = self.is_disk_full = self.has_bad_sector = False

    def read_topic_id(self) -> bytes | None:
        """Return the log's topic ID. That of a new log is also known if a power failure has removed its file."""
        with suppress(CorruptCheckpoint):
            if topic_id := read_partition_metadata(self._fs, self.target.path):
                return topic_id
        self._lost_topic_id = self.target.new_topic_id
        return self._lost_topic_id

    def sync(self) -> None:
        paths = sorted(self.unsynced_paths)
        if not self.target.recovery_point:  # the log may be new
            paths.append(os.path.join(self.target.path, PARTITION_METADATA))
        for path in paths:
            with closing(self._fs.open(path)) as file:
                file.sync()
        self._fs.sync_dir(self.target.path)

    def add(self, entry: JournalEntry) -> None:
        first = self._first
        if (
            first is None
            or entry.segment_base_offset != first.segment_base_offset
            or entry.position != first.position + len(self._data)
        ):
            self.apply_buffered()
            self._first = entry._replace(data=memoryview(b""))
        self._data += entry.data

    def apply_buffered(self) -> None:
        first, data, self._first, self._data = self._first, self._data, None, bytearray()
        if first is not None and not self.has_diverged and not self.is_disk_full:
            try:
                self._apply(first._replace(data=memoryview(data)))
            except DiskFull:
                self.is_disk_full = True

    def _apply(self, entry: JournalEntry) -> None:
        base_offsets = self._base_offsets or self._list_segments()
        path = os.path.join(self.target.path, segment_file_name(entry.segment_base_offset, LOG_SUFFIX))
        if not base_offsets and (self._is_read_only or self.target.new_topic_id is None):
            self.has_diverged = True
        elif self._is_read_only:
            is_expired = entry.segment_base_offset < base_offsets[0]
            self.has_diverged = not is_expired and not self._has_survived(path, entry)
            return
        elif entry.segment_base_offset > max(base_offsets, default=-1) and (self.follows_damage or not entry.position):
            self.has_diverged = self._has_later_epoch(parse_header(entry.data))
            if not self.has_diverged:
                if base_offsets:
                    end_offset = entry.segment_base_offset if entry.position else entry.start_offset
                    create_roll_marker(self._fs, self.target.path, end_offset, is_required=True)
                    if self.follows_damage:
                        mark_damaged(self._fs, self.target.path, base_offsets[-1])
                self._fs.open(path, create=True).close()
                base_offsets.append(entry.segment_base_offset)
        if not self.has_diverged and self._is_unflushed(entry.segment_base_offset) and not self._is_compacted(entry):
            if self._lost_topic_id is not None:  # after the segment, whose absence would then look like its loss
                write_partition_metadata(self._fs, self.target.path, self._lost_topic_id)
                self._lost_topic_id = None
                self.unsynced_paths.add(path)
            with closing(self._fs.open(path)) as file:
                if self.follows_damage and _is_after_gap(file, entry.position):
                    # Recovery would otherwise take the gap for a torn write, and truncate the acknowledged batches.
                    mark_damaged(self._fs, self.target.path, entry.segment_base_offset)
                # An append that bypassed the journal may be lost. No later one was acknowledged in that case.
                if self.follows_damage or entry.position <= file.size():
                    self._restore(file, entry)

    def _has_survived(self, path: str, entry: JournalEntry) -> bool:
        """Return whether the log had an entry's batches when another broker took it over."""
        if self._is_compacted(entry):
            *_, (_, last) = iter_batches(entry.data)
            return not self._has_later_epoch(last)
        with suppress(FileNotFoundError, BadSector), closing(self._fs.open(path, writable=False)) as file:
            return file.read_at(len(entry.data), entry.position).startswith(entry.data)
        return False

    def _list_segments(self) -> list[int]:
        names = [entry.name for entry in self._fs.list_dir(self.target.path) if entry.is_file]
        logs = [parse_segment_file(name) for name in names if name.endswith(LOG_SUFFIX)]
        self._roll_markers = parse_roll_markers(names)
        self._base_offsets = sorted(log.base_offset for log in logs if log is not None)
        return self._base_offsets

    def _is_unflushed(self, base_offset: int) -> bool:
        index = bisect_left(self._base_offsets, base_offset)
        match self._base_offsets[index : index + 2]:
            case [last]:
                return last == base_offset
            case [sealed, end_offset] if sealed == base_offset:
                return any(sealed < marker <= end_offset for marker in self._roll_markers)
        return False

    def _is_compacted(self, entry: JournalEntry) -> bool:
        """Return whether Kafka, whose cleaner leaves the roll markers, has compacted the segment in a later epoch.

        The cleaner offset alone does not show compaction, because it also follows the log start offset.
        """
        may_be_compacted = entry.segment_base_offset < min(self.target.cleaner_offset, self._base_offsets[-1])
        return may_be_compacted and self._has_later_epoch(parse_header(entry.data)._replace(base_offset=LONG_MAX))

    def _restore(self, file: File, entry: JournalEntry) -> None:
        bad_blocks: set[int] = set()
        stored = salvage(file.read_at, len(entry.data), entry.position, bad_blocks)
        if stored.startswith(entry.data):
            return
        start, header = next(
            (start, header)
            for start, header in iter_batches(entry.data)
            if not stored.startswith(entry.data[start : start + header.size_bytes], start)
        )
        self.has_diverged = self._has_later_epoch(header) or _is_replaced(file, entry.position + start, header)
        if not self.has_diverged:
            self._write(file, entry._replace(position=entry.position + start, data=entry.data[start:]), bad_blocks)

    def _write(self, file: File, entry: JournalEntry, bad_blocks: set[int]) -> None:
        """Write an entry, except to the bad blocks that also hold other bytes. Only a whole block can replace one."""
        start, data, size = entry.position, entry.data, file.size()
        end = padded_end = start + len(data)
        if end >= size and end - end % BLOCK_BYTES in bad_blocks:
            data, padded_end = memoryview(bytes(data) + bytes(-end % BLOCK_BYTES)), end + -end % BLOCK_BYTES
        skipped = [block for block in bad_blocks if not start <= block <= padded_end - BLOCK_BYTES]
        self.has_bad_sector |= bool(skipped)
        for span_start, span_end in iter_spans(skipped, start, padded_end):
            file.write_at(data[span_start - start : span_end - start], span_start)
            self.restored_bytes += min(span_end, end) - span_start
        if padded_end > end and file.size() == padded_end:
            file.truncate(end)
        self.added_bytes += max(end - size, 0)
        self.unsynced_paths.add(file.path)

    def _has_later_epoch(self, lost: BatchHeader) -> bool:
        """Return whether a broker without a journal, such as Kafka, has begun an epoch in place of a lost batch."""
        try:
            epochs = read_leader_epochs(self._fs, os.path.join(self.target.path, LEADER_EPOCH_CHECKPOINT))
        except CorruptCheckpoint:
            return False
        return any(epoch > lost.partition_leader_epoch and offset <= lost.base_offset for epoch, offset in epochs)


def _is_after_gap(file: File, position: int) -> bool:
    """Return whether the bytes before a position are missing or zeros."""
    size = min(position, HEADER_SIZE)
    return position > file.size() or (size > 0 and not any(salvage(file.read_at, size, position - size, set())))


def _is_replaced(file: File, position: int, lost: BatchHeader) -> bool:
    """Return whether another intact batch is stored in place of a lost one."""
    try:
        stored = parse_header(file.read_at(HEADER_SIZE, position))
        is_candidate = stored.crc != lost.crc and stored.base_offset == lost.base_offset
        is_complete = position + stored.size_bytes <= file.size()
        return is_candidate and is_complete and has_valid_crc(file.read_at(stored.size_bytes, position), 0, stored)
    except (RecordsError, BadSector):
        return False
