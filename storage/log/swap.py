"""Crash-safe replacement of source segments with cleaned segments. Mirrors Kafka's LocalLog.replaceSegments.

1. stage (any thread): rename `.cleaned` to `.swap`, highest base offset first. A crash during this step leaves a
   `.cleaned` file at or below every `.swap` file of the group, so recovery removes them all and keeps the old segments.
2. switch (event loop thread): replace the old segments with the `.swap` segments in memory. From now on, recovery
   deletes the old segments and completes the renames.
3. mark_sources_deleted (any thread): rename the old files to `.deleted`, along with producer snapshots that no longer
   match a segment's base offset.
4. commit (event loop thread): remove the `.swap` suffix, lowest base offset first and `.log` before its indexes,
   because recovery deletes every unsuffixed file in the range of a `.log.swap`. Schedule the old files for deletion.
5. sync (any thread): make the renames durable. Only then may the cleaner checkpoint cover the group.

Groups must be installed sequentially in ascending order, and nothing else may remove or rename the log's segments in
the meantime. No `.cleaned` file from an earlier pass may exist, because recovery would treat any `.swap` file above it
as incomplete.

Recovery unlinks `.deleted` files, `.cleaned` files, and every `.swap` file at or above the lowest `.cleaned` file. All
other `.swap` files are complete. Their sources are deleted before they are renamed, so recovery is idempotent. Segment
splitting relies on the same recovery.
"""

from __future__ import annotations

import logging
import os.path
from contextlib import suppress

from odradek.protocol.records.errors import CorruptBatch
from odradek.storage.compaction.task import CleanedGroup
from odradek.storage.env.fs import FileSystem
from odradek.storage.errors import StorageFailure
from odradek.storage.log.retention import SegmentDeletion, complete_deletion, detach_segments
from odradek.storage.log.state import LogState
from odradek.storage.segment.log_file import LogFile
from odradek.storage.segment.names import (
    CLEANED_SUFFIX,
    DELETED_SUFFIX,
    INDEX_SUFFIXES,
    LOG_SUFFIX,
    SEGMENT_SUFFIXES,
    SNAPSHOT_SUFFIX,
    SWAP_SUFFIX,
    SegmentFileName,
    is_kraft_snapshot,
    parse_segment_file,
    segment_file_name,
)
from odradek.storage.segment.segment import LogSegment

logger = logging.getLogger(__name__)


class SegmentSwap:
    """Installs one cleaned group. Call each step once, in the order given in the module docstring."""

    __slots__ = ("_deletion", "_directory", "_group", "_has_missing_files", "_installed", "_state", "_truncation_count")

    def __init__(self, state: LogState, group: CleanedGroup, truncation_count: int) -> None:
        self._state = state
        self._group = group
        self._truncation_count = truncation_count
        self._directory = state.path
        self._has_missing_files = False  # set by stage
        self._deletion: SegmentDeletion | None = None  # set by switch
        self._installed: list[LogSegment] = []  # set by switch

    def is_valid(self) -> bool:
        """Return whether the source segments are still in the log. Call on the thread that owns the log."""
        return self._find_sources() is not None

    def _find_sources(self) -> list[LogSegment] | None:
        state = self._state
        if state.truncation_count != self._truncation_count or state.path != self._directory:
            return None
        sources = []
        for base_offset, log_bytes in self._group.sources:
            segment = state.segments.floor(base_offset)
            if segment is None or segment.base_offset != base_offset or segment.log.size != log_bytes:
                return None
            if segment is state.segments.active:
                return None
            sources.append(segment)
        return sources

    def stage(self) -> None:
        """Step 1: rename `.cleaned` files to `.swap`. Blocking; may run in any thread.

        Missing files mean that the partition directory was removed; `switch` then returns False.

        Raises:
            StorageFailure: A rename failed.
        """
        try:
            for segment in reversed(self._group.segments):
                for extension in SEGMENT_SUFFIXES:
                    if extension is not SEGMENT_SUFFIXES[-1] or segment.txn_index_bytes:
                        source = self._path(segment.base_offset, extension, CLEANED_SUFFIX)
                        self._state.fs.rename(source, self._path(segment.base_offset, extension, SWAP_SUFFIX))
        except FileNotFoundError:
            self._has_missing_files = True
        except OSError as error:
            raise StorageFailure(f"cannot install cleaned segments: {error}", self._directory) from error

    def switch(self) -> bool:
        """Step 2: replace the source segments in memory.

        Returns:
            False if the log was truncated or the sources were removed. Only `abort` may be called after that.
        """
        sources = self._find_sources()
        if sources is None or self._has_missing_files:
            return False
        state = self._state
        base_offsets = {segment.base_offset for segment in self._group.segments}
        self._deletion = detach_segments(state, sources, retained_snapshots=base_offsets)
        for cleaned in self._group.segments:
            segment = state.new_segment(cleaned.base_offset, cleaned.log_bytes)
            segment.set_index_sizes(cleaned.index_bytes, cleaned.time_index_bytes, cleaned.txn_index_bytes)
            segment.set_file_suffix(SWAP_SUFFIX)
            state.segments.add(segment)
            self._installed.append(segment)
        return True

    def mark_sources_deleted(self) -> None:
        """Step 3: rename the source files to `.deleted`. Blocking; may run in any thread.

        Raises:
            StorageFailure: A rename failed.
        """
        assert self._deletion is not None, "switch() must be called first"
        self._deletion.rename()

    def commit(self) -> None:
        """Step 4: remove the `.swap` suffixes and schedule deletion of the sources. One rename per file.

        Raises:
            StorageFailure: A rename failed.
        """
        assert self._deletion is not None, "switch() must be called first"
        try:
            for segment in self._installed:
                segment.change_file_suffix("")
        except OSError as error:
            raise StorageFailure(f"cannot install cleaned segments: {error}", self._directory) from error
        complete_deletion(self._state, self._deletion)

    def sync(self) -> None:
        """Step 5: fsync the partition directory. Blocking; may run in any thread.

        Raises:
            StorageFailure: The fsync failed.
        """
        try:
            self._state.fs.sync_dir(self._directory)
        except OSError as error:
            raise StorageFailure(f"cannot install cleaned segments: {error}", self._directory) from error

    def abort(self) -> None:
        """Remove the files of a group that will not be installed. Blocking; may run in any thread.

        Raises:
            StorageFailure: A file could not be removed.
        """
        try:
            # Mark the group as incomplete first, and remove that mark last. Otherwise, after a crash in between,
            # recovery would install the remaining `.swap` files as if they were the whole group.
            for segment in self._group.segments[:1]:
                staged = self._path(segment.base_offset, LOG_SUFFIX, SWAP_SUFFIX)
                with suppress(FileNotFoundError):  # not staged yet
                    self._state.fs.rename(staged, self._path(segment.base_offset, LOG_SUFFIX, CLEANED_SUFFIX))
            for suffix in (SWAP_SUFFIX, CLEANED_SUFFIX):
                for segment in self._group.segments:
                    for extension in SEGMENT_SUFFIXES:
                        self._state.fs.unlink(self._path(segment.base_offset, extension, suffix))
        except OSError as error:
            raise StorageFailure(f"cannot remove cleaned segments: {error}", self._directory) from error

    def run(self) -> bool:
        """Run all steps synchronously. Return False if the group was stale and has been removed."""
        self.stage()
        if not self.switch():
            self.abort()
            return False
        self.mark_sources_deleted()
        self.commit()
        self.sync()
        return True

    def _path(self, base_offset: int, extension: str, suffix: str) -> str:
        return os.path.join(self._directory, segment_file_name(base_offset, extension, suffix))


# --- recovery ---


def remove_temp_files(fs: FileSystem, directory: str) -> None:
    """Remove `.deleted` files, `.cleaned` files and incomplete `.swap` files from a partition directory.

    Retention can leave thousands of `.deleted` files at any shutdown, so they are logged as a single count.
    """
    entries = [entry.name for entry in fs.list_dir(directory) if entry.is_file]
    parsed = {name: parse_segment_file(name) for name in entries}
    cleaned = [file.base_offset for file in parsed.values() if file is not None and file.suffix == CLEANED_SUFFIX]
    leftovers = [name for name in entries if _is_leftover(name, parsed[name], min(cleaned, default=None))]
    deleted_count = sum(name.endswith(DELETED_SUFFIX) for name in leftovers)
    if deleted_count:
        logger.info("removing files of pending deletions path=%s count=%d", directory, deleted_count)
    # Remove `.cleaned` files last: they mark the `.swap` files as incomplete, in case the broker crashes again.
    for name in sorted(leftovers, key=lambda name: name.endswith(CLEANED_SUFFIX)):
        level = logging.DEBUG if name.endswith(DELETED_SUFFIX) else logging.INFO
        logger.log(level, "removing a left-over file path=%s", os.path.join(directory, name))
        fs.unlink(os.path.join(directory, name))


def _is_leftover(name: str, file: SegmentFileName | None, min_cleaned_offset: int | None) -> bool:
    if name.endswith(DELETED_SUFFIX):
        return not is_kraft_snapshot(name) and file is not None
    if file is None or min_cleaned_offset is None:
        return False
    return file.suffix == CLEANED_SUFFIX or (file.suffix == SWAP_SUFFIX and file.base_offset >= min_cleaned_offset)


def complete_swaps(state: LogState) -> None:
    """Finish interrupted swaps: delete the replaced segments, then remove the `.swap` suffixes.

    Args:
        state: State of the log being loaded. `remove_temp_files` must have run first.
    """
    names = [entry.name for entry in state.fs.list_dir(state.path) if entry.is_file]
    files = {name: file for name in names if (file := parse_segment_file(name)) is not None}
    swaps = {name: file for name, file in files.items() if file.suffix == SWAP_SUFFIX}
    if not swaps:
        return
    replaced = [_read_offset_range(state, file) for file in swaps.values() if file.extension == LOG_SUFFIX]
    if replaced:
        start, end = min(first for first, _ in replaced), max(last for _, last in replaced)
        for name, file in files.items():
            is_segment = file.extension == LOG_SUFFIX or file.extension in INDEX_SUFFIXES
            if is_segment and not file.suffix and start <= file.base_offset < end:
                logger.info("removing file replaced by swap path=%s", os.path.join(state.path, name))
                state.fs.unlink(os.path.join(state.path, name))
    for name, file in swaps.items():
        if file.extension != SNAPSHOT_SUFFIX:
            target = segment_file_name(file.base_offset, file.extension)
            state.fs.rename(os.path.join(state.path, name), os.path.join(state.path, target))
    state.fs.sync_dir(state.path)


def _read_offset_range(state: LogState, swap: SegmentFileName) -> tuple[int, int]:
    """Return the [base offset, next offset) of a `.log.swap` file by scanning its batch headers."""
    path = os.path.join(state.path, segment_file_name(swap.base_offset, LOG_SUFFIX, SWAP_SUFFIX))
    log = LogFile(state.fs, path, state.fs.file_size(path))
    end = swap.base_offset + 1  # even an empty swap file replaces the segment with the same base offset
    try:
        for _, header in log.headers():
            end = max(end, header.next_offset)
    except CorruptBatch as error:
        logger.warning("corrupt batch in swap file path=%s reason=%s", path, error)
    finally:
        log.close()
    return swap.base_offset, end
