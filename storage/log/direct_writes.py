"""Deferred writes: direct I/O for preallocated logs, and buffered I/O for very large batches.

A direct write blocks on the disk, so a log owned by the event loop keeps appends in memory and writes them in another
thread, one write at a time and in order. Appends that arrive during a write are combined into the next write. The high
watermark does not pass a record until it is written, so consumers never see data that a process crash would lose.

After a roll, the rest of the old segment is written before any of the new segment. Direct writes are padded to whole
blocks, so the last write to the old segment also removes the padding at the end of its file. If the process dies before
that write, recovery finds that the segment is incomplete and deletes the later segments.

Writing a very large batch to the page cache would block the event loop too. A log therefore defers that write, and
the writes that follow it, until nothing is left unwritten. Cluster mode never defers a write, because an offload reads
the files as soon as the write-ahead log has committed their records.
"""

from __future__ import annotations

from odradek.storage.errors import StorageFailure
from odradek.storage.log.state import LogState
from odradek.storage.segment.direct_io import MAX_COPIED_BYTES, DirectWrite
from odradek.storage.segment.log_file import LogFile

MAX_INLINE_WRITE_BYTES = MAX_COPIED_BYTES
"""The write of a client's larger batch is deferred, except in cluster mode."""


class DirectWritePlan:
    """One direct write. After it runs, all offsets below `target_offset` are written."""

    __slots__ = ("_write", "file", "target_offset")

    def __init__(self, file: LogFile, write: DirectWrite, target_offset: int) -> None:
        self.file = file
        self._write = write
        self.target_offset = target_offset

    def run(self) -> None:
        """Perform the write. Blocks on disk I/O; may run in any thread.

        Raises:
            StorageFailure: The write failed.
        """
        try:
            self._write.run()
        except OSError as error:
            raise StorageFailure(f"cannot write: {error}", self.file.path) from error

    def complete(self) -> None:
        """Apply a successful write to the file's state. Call on the event loop thread."""
        self.file.on_write_completed(self._write)

    def release(self) -> None:
        """Drop the references that keep the files open, after a failed write. Call on the event loop thread."""
        self._write.release()


class LogDirectWrites:
    """Creates the direct writes of one log and applies their results.

    Not thread-safe; use it on the event loop thread.
    """

    __slots__ = ("_queue", "_state")

    def __init__(self, state: LogState) -> None:
        self._state = state
        self._queue = state.write_queue

    def enable_deferred_writes(self) -> None:
        """Keep direct I/O appends and very large batches in memory. The caller must run what `plan` returns."""
        self._queue.is_deferred = True
        if not self._state.config.is_cache:
            self._queue.max_inline_bytes = MAX_INLINE_WRITE_BYTES

    @property
    def has_unwritten(self) -> bool:
        """Whether any appends are still only in memory."""
        return bool(self._queue.files)

    @property
    def unwritten_bytes(self) -> int:
        """The number of appended bytes that are still only in memory."""
        appenders = (file.direct_appender for file in self._queue.files)
        return sum(appender.cache.end - appender.written_bytes for appender in appenders if appender is not None)

    @property
    def written_end_offset(self) -> int:
        """The first offset whose direct I/O write is still pending, or the log end offset if there is none."""
        return self._state.written_end_offset

    def plan(self) -> DirectWritePlan | None:
        """Return the next write, or None if everything is written, a write is in progress or the log is closed."""
        return None if self._state.is_closed else self._plan()

    def _plan(self) -> DirectWritePlan | None:
        files = self._queue.files
        if not files:
            return None
        file = files[0]
        write = file.direct_appender.plan() if file.direct_appender is not None else None
        return None if write is None else DirectWritePlan(file, write, _file_end_offset(self._state, file))

    def on_write_completed(self, plan: DirectWritePlan) -> None:
        """Complete a successful write, allowing its records to become visible.

        Args:
            plan: The write, after its `run` returned.
        """
        plan.complete()
        self._queue.written_end_offset = min(plan.target_offset, self._state.offsets.log_end_offset)

    def on_write_failed(self, plan: DirectWritePlan) -> None:
        """Release the files of a failed write. The log is unusable afterwards.

        Args:
            plan: The write whose `run` raised.
        """
        plan.release()

    def drain(self) -> None:
        """Write all unwritten appends synchronously.

        Raises:
            StorageFailure: A write failed, or another write is in progress.
        """
        while self._queue.files:
            plan = self._plan()
            if plan is None:
                raise StorageFailure("a write is still running", self._state.path)
            try:
                plan.run()
            except StorageFailure:
                plan.release()
                raise
            self.on_write_completed(plan)


def _file_end_offset(state: LogState, file: LogFile) -> int:
    """Return the offset after a file's last batch, including unwritten batches."""
    end_offset = state.offsets.log_end_offset
    for segment in reversed(list(state.segments)):
        if segment.log is file:
            break
        end_offset = segment.base_offset
    return end_offset
