"""Group commit: one sync of a log directory's journal makes the appends to all its partitions durable.

The event loop copies each append into a buffer, and a thread writes one buffer at a time. The appends that arrive
meanwhile form the next write. Two files take turns. When one is full or old, a checkpoint flushes the logs that it
covers, while the writes continue in the other. An idle journal deletes its files.

An append that the journal cannot take is flushed in its own segment instead. That one rule covers a very large batch, a
full buffer, a full journal and a full disk. It also applies backpressure, because such a flush is slower.

A busy journal lets the partitions coalesce their small writes for a short time, because replay would restore them.

See docs/design/adr/0045-journal.md.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Final, Protocol

from odradek.broker.partition.partition import Partition
from odradek.broker.runtime.descriptors import retry_transient_io
from odradek.broker.runtime.executors import Executors, Pool
from odradek.broker.runtime.tasks import TaskOwner
from odradek.broker.runtime.waiting import gather_inline
from odradek.protocol.records.batch import to_bytes
from odradek.storage.dirs.log_dir import LogDir
from odradek.storage.env.disk import STALL_POLL_INTERVAL_S
from odradek.storage.env.fs import Buffer, FileSystem
from odradek.storage.env.threads import BlockingQueue
from odradek.storage.errors import StorageFailure
from odradek.storage.journal.files import (
    ENTRY_HEADER,
    JournalFile,
    create_frame,
    get_max_file_bytes,
    round_up_to_blocks,
)
from odradek.storage.log.partition_log import PartitionLog

MAX_BATCH_BYTES = 256 * 1024
"""Writing a larger batch twice costs more than a sync of its own."""
MAX_BUFFER_BYTES: Final = 8 * 1024 * 1024
MAX_DELAYED_BYTES: Final = 1024 * 1024
"""A larger buffer is written even if no commit was requested."""
MAX_DELAY_S: Final = 0.05
"""How long an append stays in the buffer if neither a response nor a consumer depends on it."""
MIN_COMMIT_DELAY_S: Final = 0.0005
MAX_COMMIT_DELAY_S: Final = 0.005
COMMIT_DELAY_FRACTION: Final = 0.25
"""Of the time that a sync takes. See `Journal._delay_next_write`."""
MIN_COALESCING_APPENDS = 200
"""Per MAX_DELAY_S. At a lower rate, coalescing would save little CPU time."""
COALESCING_S = 0.5
COALESCED_BATCHES: Final = 16
MIN_COALESCED_BYTES: Final = 32 * 1024
MAX_COALESCED_BYTES: Final = 256 * 1024
"""A log's buffer holds about COALESCED_BATCHES, within these limits. A consumer's read may copy all of them."""
MAX_COALESCED_BYTES_PER_DIR = 32 * 1024 * 1024
"""Once a quarter is reserved, further logs get the smallest buffer, so that there is space for many."""
MIN_COALESCING_SPARE_BYTES = 256 * 1024 * 1024
"""The write of a coalesced append follows its acknowledgement, so it should not find the disk full."""
MIN_GENERATION_S = 2.0
MIN_GENERATION_BYTES = 8 * 1024 * 1024
GENERATION_BYTES_PER_LOG = 1024 * 1024
"""A file grows until its generation has reached all three values, which makes the cost of its checkpoint small."""
EXPIRY_INTERVAL_FRACTION: Final = 0.4
"""The interval of `Journal.expire_entries`, relative to the checkpoint interval. An entry survives three calls."""
MAX_CHECKPOINT_CONCURRENCY: Final = 4
MAX_LOGS_PER_FLUSH: Final = 8
CONCURRENT_CHECKPOINT_BYTES: Final = 4 * 1024 * 1024
"""Large flushes run one at a time, because the disk queues the journal's writes behind them."""
SLOW_SYNC_S: Final = 0.02
SLOW_SYNC_COUNT: Final = 100
"""The warning is logged once, when the slow syncs of some period outnumber the fast ones by this count."""

_pack_entry_header: Final = ENTRY_HEADER.pack

logger: Final = logging.getLogger(__name__)


class Flusher(Protocol):
    """The part of LogFlusher that a checkpoint uses."""

    async def flush_batches(self, partitions: Sequence[Partition]) -> None:
        """Flush logs of one disk without their indexes, and wait until each flush succeeds or fails."""


class _Generation:
    """A journal file, and the end offset of each partition's entries in it."""

    def __init__(self, file: JournalFile) -> None:
        self.file = file
        self.started_s = asyncio.get_running_loop().time()
        self.position = 0
        self.end_offsets: dict[Partition, int] = {}


class Journal:
    """The journal of one log directory. Implements `PartitionWal`. The first write creates its thread and its file.

    Args:
        first_generation: A random number below 2**62.
        on_failure: Takes the directory offline, unless the failure is transient.
    """

    def __init__(
        self,
        *,
        fs: FileSystem,
        log_dir: LogDir,
        flusher: Flusher,
        executors: Executors,
        first_generation: int,
        on_failure: Callable[[StorageFailure], None],
    ) -> None:
        self._fs = fs
        self._log_dir = log_dir
        self._disk = log_dir.disk
        self._flusher = flusher
        self._executors = executors
        self._on_failure = on_failure
        self._next_generation = first_generation
        self._sequence = 0
        self._buffer: list[bytes] = []
        self._buffered_bytes = 0
        self._end_offsets: dict[Partition, int] = {}  # of the entries in the buffer
        self._is_commit_requested = False
        self._timer: asyncio.TimerHandle | None = None
        self._recent_append_count = 0  # since the timer was started
        self._coalescing: dict[Partition, asyncio.TimerHandle] = {}
        self._coalescing_bytes = 0
        self._commit_delay: asyncio.TimerHandle | None = None
        self._entry_count = self._written_entry_count = self._expected_entry_count = 0
        self._previous_sync_s = 0.0
        self._writes: BlockingQueue[Callable[[], None] | None] | None = None
        self._writing: _Generation | None = None  # has a write in flight
        self._active: _Generation | None = None
        self._sealed: _Generation | None = None  # its logs have yet to be flushed
        self._reusable: list[JournalFile] = []  # oldest first
        # The partitions of the last two flushed generations, whose files are reusable or being reused.
        self._flushed_partitions: tuple[set[Partition], set[Partition]] = (set(), set())
        self._checkpoint_lock = asyncio.Lock()
        self._tasks = TaskOwner("journal")
        self._is_recycling = self._is_closed = False
        self._has_switched_files = False  # since the last call of `expire_entries`
        self._slow_sync_count = 0

    # --- writes ---

    def append(self, partition: Partition, batch: Buffer, base_offset: int, end_offset: int) -> bool:
        """See `PartitionWal`."""
        size = len(batch)
        if size > MAX_BATCH_BYTES or self._buffered_bytes > MAX_BUFFER_BYTES or self._is_closed:
            return False
        segment = partition.log.active_segment
        header = _pack_entry_header(
            partition.topic_id, partition.tp.partition, base_offset, segment.base_offset, segment.log.size - size, size
        )
        self._buffer.append(header)
        self._buffer.append(to_bytes(batch))
        self._buffered_bytes += len(header) + size
        self._recent_append_count += 1
        if not partition.max_coalesced_bytes and self._recent_append_count > MIN_COALESCING_APPENDS:
            self._start_coalescing(partition, size)
        self._end_offsets[partition] = end_offset
        self._entry_count += 1
        if self._entry_count == self._expected_entry_count:
            self._end_commit_delay()
        if self._buffered_bytes > MAX_DELAYED_BYTES:
            self._end_commit_delay()
            self.request_commit()
        elif self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(MAX_DELAY_S, self._on_timer)
        return True

    def _on_timer(self) -> None:
        self._timer, self._recent_append_count = None, 0
        self.request_commit()

    def _start_coalescing(self, partition: Partition, batch_bytes: int) -> None:
        disk, max_bytes = self._disk, MIN_COALESCED_BYTES
        if 4 * self._coalescing_bytes < MAX_COALESCED_BYTES_PER_DIR:
            max_bytes = min(max(COALESCED_BATCHES * batch_bytes, max_bytes), MAX_COALESCED_BYTES)
        if (
            disk.queue is None  # a queue merges the writes itself
            and self._coalescing_bytes + max_bytes <= MAX_COALESCED_BYTES_PER_DIR
            and partition not in self._coalescing
            and disk.spare_bytes >= MIN_COALESCING_SPARE_BYTES
        ):
            partition.max_coalesced_bytes = max_bytes
            self._coalescing_bytes += max_bytes
            loop = asyncio.get_running_loop()
            self._coalescing[partition] = loop.call_later(COALESCING_S, self._stop_coalescing, partition, max_bytes)

    def _stop_coalescing(self, partition: Partition, max_bytes: int) -> None:
        del self._coalescing[partition]
        self._coalescing_bytes -= max_bytes
        partition.stop_coalescing()

    def request_commit(self) -> None:
        """See `PartitionWal`."""
        if not self._is_commit_requested and self._end_offsets:
            self._is_commit_requested = True
            self._schedule_write()

    def _schedule_write(self) -> None:
        if self._is_commit_requested and self._writing is None and self._commit_delay is None:
            asyncio.get_running_loop().call_soon(self._start_write)  # shared by the requests of this loop iteration

    def _delay_next_write(self, sync_s: float) -> None:
        """On a slow disk, wait briefly for the clients that a write has acknowledged, like PostgreSQL's commit_delay.

        Otherwise their next appends would just miss a write, and wait for two syncs. The delay ends after as many
        appends as were acknowledged, so that a single synchronous producer is not delayed.
        """
        delay_s = min(COMMIT_DELAY_FRACTION * min(sync_s, self._previous_sync_s), MAX_COMMIT_DELAY_S)
        self._previous_sync_s = sync_s
        if delay_s >= MIN_COMMIT_DELAY_S and self._buffered_bytes <= MAX_DELAYED_BYTES:
            self._expected_entry_count = self._entry_count + self._written_entry_count
            self._commit_delay = asyncio.get_running_loop().call_later(delay_s, self._end_commit_delay)

    def _end_commit_delay(self) -> None:
        if self._commit_delay is not None:
            self._commit_delay.cancel()
            self._commit_delay = None
            self._schedule_write()

    def _start_write(self) -> None:
        frame, end_offsets = create_frame(self._buffer), self._end_offsets
        frame_bytes = round_up_to_blocks(len(frame))
        self._buffer, self._buffered_bytes, self._end_offsets, self._is_commit_requested = [], 0, {}, False
        self._written_entry_count, self._entry_count = self._entry_count, 0
        generation = self._writing = self._find_space(frame_bytes)
        if generation is None:
            _flush_instead(end_offsets)
            return
        generation.end_offsets.update(end_offsets)
        if self._writes is None:
            self._writes = self._disk.threads.create_queue()
            self._disk.threads.start("journal", partial(_run_calls, self._writes))
        write = partial(generation.file.write, frame, generation.position, self._sequence)
        on_done = partial(self._on_written, generation, frame_bytes, end_offsets)
        self._writes.put(partial(self._write, write, asyncio.get_running_loop(), on_done))

    def _find_space(self, frame_bytes: int) -> _Generation | None:
        """Return the file for the next frame, or None if the journal is full or unavailable."""
        log_dir, max_bytes, active = self._log_dir, self._disk.journal_file_bytes, self._active
        if (budget := self._disk.budget) is not None:
            max_bytes = min(max_bytes, get_max_file_bytes(budget.max_bytes))
        if frame_bytes > max_bytes or self._is_closed or not log_dir.is_online or log_dir.journal_replay.postponed:
            return None
        if active is not None:
            end_position = active.position + frame_bytes
            if end_position <= max_bytes and (end_position <= active.file.size_bytes or self._may_grow(active)):
                return active
            if not self._is_recycling:
                self._is_recycling = True
                self._tasks.spawn("checkpoint", self._recycle())
            if self._sealed is not None:
                return None
            self._sealed, self._has_switched_files = active, True
        reused = self._reusable.pop(0) if self._reusable else None
        self._active = _Generation(JournalFile(self._fs, log_dir.path, self._next_generation, reused))
        self._next_generation += 1
        return self._active

    def _may_grow(self, active: _Generation) -> bool:
        return (
            self._sealed is not None  # the other file is not reusable yet
            or active.position < max(MIN_GENERATION_BYTES, GENERATION_BYTES_PER_LOG * len(active.end_offsets))
            or asyncio.get_running_loop().time() < active.started_s + MIN_GENERATION_S
        )

    def _write(
        self,
        write: Callable[[], None],
        loop: asyncio.AbstractEventLoop,
        on_done: Callable[[StorageFailure | None, float], None],
    ) -> None:
        """Run in the journal's thread."""
        failure, started_s = None, self._disk.threads.monotonic_s()
        try:
            write()
        except Exception as error:
            failure = error if isinstance(error, StorageFailure) else StorageFailure(repr(error), self._disk.path)
        with suppress(RuntimeError):  # the event loop was closed while the disk hung
            loop.call_soon_threadsafe(on_done, failure, self._disk.threads.monotonic_s() - started_s)

    def _on_written(
        self,
        generation: _Generation,
        frame_bytes: int,
        end_offsets: dict[Partition, int],
        failure: StorageFailure | None,
        seconds: float,
    ) -> None:
        if failure is None:
            generation.position += frame_bytes
            self._sequence += 1
            self._warn_if_slow(seconds)
            self._delay_next_write(seconds)
            for partition, end_offset in end_offsets.items():
                partition.acknowledgement.on_committed(end_offset)
        else:
            self._on_failure(failure)
            _flush_instead(end_offsets)
        self._writing = None
        self._schedule_write()  # after the woken requests, whose next appends then share the write

    def _warn_if_slow(self, seconds: float) -> None:
        if self._slow_sync_count < SLOW_SYNC_COUNT:
            self._slow_sync_count = max(0, self._slow_sync_count + (1 if seconds > SLOW_SYNC_S else -1))
            if self._slow_sync_count == SLOW_SYNC_COUNT:
                logger.warning(
                    "disk syncs slowly, which delays acks=all and transactions; use a faster disk or larger batches, "
                    "or accept losses in a power failure with acks=1, the topic config journal.enable=false or "
                    "odradek.log.journal.enable=false dir=%s sync_ms=%.0f",
                    self._disk.path,
                    seconds * 1000,
                )

    # --- checkpoints ---

    def may_have_entries(self, partition: Partition) -> bool:
        """Return False if no file has an entry of the partition."""
        unflushed = [each.end_offsets for each in (self._sealed, self._active) if each is not None]
        return any(partition in partitions for partitions in (*self._flushed_partitions, *unflushed))

    async def expire_entries(self) -> None:
        """Keep deleted records from staying in the journal, and leave an idle broker without one. Call it periodically.

        A busy journal keeps its files, because growing them again would double the bytes that it writes.
        """
        has_switched_files, self._has_switched_files = self._has_switched_files, False
        with suppress(StorageFailure):  # it has been handled, and the next call tries again
            if self._active is None or not (self._active.position or self._writing):
                await self.checkpoint()
            elif not has_switched_files:
                async with self._checkpoint_lock:
                    await self._flush_sealed()
                    self._sealed, self._active = self._active, None
                    await self._flush_sealed()

    async def checkpoint(self) -> None:
        """Flush the logs that have entries, and delete the files that were written before this call.

        Raises:
            StorageFailure: The disk is full, stalled or offline. The directory has been taken offline if necessary.
        """
        async with self._checkpoint_lock:
            await self._flush_sealed()
            self._sealed, self._active = self._active, None
            await self._delete_reusable()
            await self._flush_sealed()
            await self._delete_reusable()
            self._flushed_partitions = (set(), set())

    async def _delete_reusable(self) -> None:
        files, self._reusable = self._reusable, []
        for file in files:
            await self._change_file(file.delete)

    async def _change_file(self, change: Callable[[], None]) -> None:
        try:
            await retry_transient_io(partial(self._executors.run, Pool.METADATA, change, disk=self._disk))
        except StorageFailure as failure:
            self._on_failure(failure)
            raise

    async def _recycle(self) -> None:
        async with self._checkpoint_lock:
            with suppress(StorageFailure):  # the next write that finds no space tries again
                await self._flush_sealed()
            self._is_recycling = False

    async def _flush_sealed(self) -> None:
        """Make the sealed file reusable. Its entries can stay, because replaying them again would be harmless."""
        sealed = self._sealed
        if sealed is None:
            return
        entries = list(sealed.end_offsets.items())
        small_count = 1 + CONCURRENT_CHECKPOINT_BYTES // (1 + sealed.position // len(entries))
        concurrency = min(small_count, MAX_CHECKPOINT_CONCURRENCY)
        size = min(1 + (len(entries) - 1) // concurrency, small_count, MAX_LOGS_PER_FLUSH)
        groups = [entries[start : start + size] for start in range(0, len(entries), size)]
        is_flushed = all(await gather_inline(map(self._flush_logs, groups), max_suspended=concurrency))
        while self._writing is sealed and self._is_responding():  # noqa: ASYNC110 - a stall sets no event
            await asyncio.sleep(STALL_POLL_INTERVAL_S)
        if not is_flushed or not self._is_responding():
            raise self._disk.unavailable_error()
        await self._change_file(partial(sealed.file.truncate_old_frames, sealed.position))
        self._flushed_partitions = (self._flushed_partitions[1], set(sealed.end_offsets))
        self._reusable.append(sealed.file)
        self._sealed = None

    async def _flush_logs(self, end_offsets: list[tuple[Partition, int]]) -> bool:
        """Return whether the logs no longer need their entries, because they are flushed, deleted or moved."""
        logs = [(each, each.log, end) for each, end in end_offsets]
        await self._flusher.flush_batches(
            [each for each, log, end in logs if log.disk is self._disk and not _is_obsolete(log, end)]
        )
        return all(_is_obsolete(log, end) for _, log, end in logs)

    def _is_responding(self) -> bool:
        return self._log_dir.is_online and not self._disk.is_stalled

    async def close(self) -> None:
        """Commit the buffer and stop. The files are deleted once the logs are closed."""
        self.request_commit()
        while (self._writing is not None or self._is_commit_requested) and self._is_responding():  # noqa: ASYNC110
            await asyncio.sleep(STALL_POLL_INTERVAL_S)
        self.stop()
        await self._tasks.close()

    def stop(self) -> None:
        """Reject later appends, and close the files without waiting for the disk."""
        self._end_commit_delay()
        for timer in (self._timer, *self._coalescing.values()):
            if timer is not None:
                timer.cancel()
        self._coalescing.clear()
        if self._writes is not None and not self._is_closed:
            for file in [*self._reusable, *[each.file for each in (self._sealed, self._active) if each is not None]]:
                self._writes.put(file.close)
            self._writes.put(None)
        self._is_closed = True


def _is_obsolete(log: PartitionLog, end_offset: int) -> bool:
    return log.is_closed or log.recovery_point >= end_offset


def _flush_instead(end_offsets: dict[Partition, int]) -> None:
    for partition, end_offset in end_offsets.items():
        partition.acknowledgement.flush_instead_of_commit(end_offset)


def _run_calls(calls: BlockingQueue[Callable[[], None] | None]) -> None:
    while (call := calls.get()) is not None:
        call()
        call = None  # frees the frame while the thread is idle
