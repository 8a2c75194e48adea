"""The write-ahead log (WAL) of one writer: rows in PostgreSQL that hold appended batches or name objects that do.

Consecutive batches of a partition form an entry. An entry is *ready* once it can be committed: it is inline or its
object is uploaded, and all earlier entries of its partition are ready. One commit is in flight at a time, and the next
takes the ready entries in order. Nothing on the inline path waits for a timer.

An object is registered by the commit that refers to it, so all its entries become ready together. That cannot deadlock:
only one object is open at a time, and a partition that has entered it stays in it until it closes. An object therefore
depends only on older ones.

An object is closed when it is full, or after a short time if the store has kept up with the earlier ones. A busy store
therefore gets fewer and larger objects.

If an upload fails or is slow, its entries are committed inline, and the object is left to the orphan sweep.

An offload can link to an entry in an object instead of uploading it again, which keeps the whole object. That is
offered only for objects with a few partitions of one topic, whose records are deleted at about the same time.
"""

from __future__ import annotations

import asyncio
import logging
from bisect import bisect_left
from collections import deque
from collections.abc import Callable, Sequence
from typing import Final

from odradek.broker.cluster.context import ClusterContext
from odradek.broker.cluster.wal.format import INLINE, DirectoryEntry, compute_checksum, encode_directory
from odradek.broker.cluster.wal.limits import InlineBudget, WalCapacity
from odradek.broker.cluster.writer import NewObject
from odradek.broker.metadata.image import NO_LEADER
from odradek.broker.metadata.topic_names import INTERNAL_TOPICS
from odradek.broker.partition.errors import NotLeader, PartitionError
from odradek.broker.partition.partition import Partition
from odradek.broker.runtime.instruments import Histogram
from odradek.broker.runtime.timeouts import timeout
from odradek.protocol.records.batch import LOG_OVERHEAD, NO_TIMESTAMP, PARTIAL_HEADER
from odradek.storage.env.fs import Buffer
from odradek.storage.errors import RemoteStorageError, StorageFailure
from odradek.storage.log.upload import OffsetRange, StoredChunk
from odradek.storage.remote.metadata import TopicIdPartition
from odradek.storage.remote.read_index import CHUNK_BYTES, ChunkLocation
from odradek.storage.segment.indexes import MAX_RELATIVE_OFFSET

logger: Final = logging.getLogger(__name__)

MAX_INLINE_BYTES: Final = 1 << 20
"""Limits the payload of a row, unless it is a single batch or an entry whose upload has failed."""
MAX_OBJECT_BYTES: Final = 8 << 20
MAX_LINKED_PARTITIONS: Final = 16
OBJECT_LINGER_S = 0.05
MAX_PENDING_UPLOADS: Final = 2
"""While this many uploads are in flight, the open object is closed only when it is full."""
UPLOAD_TIMEOUT_S = 3.0
UPLOAD_BACKOFF_S = 10.0
"""After a failed upload, everything is inline for this long. Then one object at a time is tried until one succeeds."""


class _Stream:
    """The appends of one attached partition."""

    __slots__ = (
        "acknowledgement",
        "blocked",
        "end_offset",
        "id",
        "is_attached",
        "is_internal",
        "open_entry",
        "partition",
        "stored",
    )

    def __init__(self, partition_id: TopicIdPartition, partition: Partition) -> None:
        self.id = partition_id
        self.partition = partition
        self.is_internal = partition_id.topic in INTERNAL_TOPICS
        self.is_attached = True
        self.end_offset = partition.log.log_end_offset
        self.open_entry: _Entry | None = None  # the latest entry, while batches can be added to it
        self.blocked: list[_Entry] = []  # the entries that are not ready, in order
        self.stored: list[StoredChunk] = []  # the committed entries that an offload may link to


class _Entry:
    """Consecutive batches of a partition. They are inline unless `object` is set."""

    __slots__ = (
        "base_offset",
        "batch_count",
        "checksum",
        "chunks",
        "end_offset",
        "max_timestamp",
        "object",
        "position",
        "size",
        "stream",
    )

    def __init__(self, stream: _Stream, base_offset: int, wal_object: _WalObject | None) -> None:
        self.stream = stream
        self.base_offset = self.end_offset = base_offset
        self.batch_count = self.size = self.checksum = 0
        self.max_timestamp = NO_TIMESTAMP
        self.chunks: list[Buffer] = []
        self.object = wal_object
        self.position = 0  # in the object or payload


class _WalObject:
    """An object from its first batch until its commit, or until its entries fall back to inline."""

    __slots__ = ("has_lingered", "is_closed", "is_committed", "linkable_key", "size_bytes", "streams", "uploaded")

    def __init__(self) -> None:
        self.streams: dict[_Stream, list[_Entry]] = {}
        self.size_bytes = 0
        self.has_lingered = False
        self.is_closed = asyncio.Event()
        self.uploaded: NewObject | None = None
        self.linkable_key: str | None = None
        self.is_committed = asyncio.Event()


class WriteAheadLog:
    """Commits the appends of the attached partitions. Implements `PartitionWal`.

    Args:
        on_offload_due: Called when the WAL has grown enough for an offload, and then not until after `on_trimmed`.
        get_limit_error: Returns an error message while the store must not take more records from producers.

    Attributes:
        committed_sequence: The number of the latest committed row, or 0.
        capacity: The size of the WAL and its limits.
        commit_seconds: The duration of commits, including retries.
        upload_seconds: The duration of successful uploads.
        inline_bytes: The size of all batches that were committed inline.
        object_bytes: The size of all batches that were committed in objects.
        failed_upload_count: The number of uploads that failed or were too slow.
    """

    def __init__(
        self,
        context: ClusterContext,
        on_offload_due: Callable[[], None],
        get_limit_error: Callable[[], str | None] = lambda: None,
    ) -> None:
        self._context = context
        self._get_limit_error = get_limit_error
        self._loop = asyncio.get_running_loop()
        self._budget = InlineBudget(context.config.inline_bytes_per_second)
        self._streams: dict[Partition, _Stream] = {}
        self._ready: deque[_Entry] = deque()
        self._has_ready = asyncio.Event()
        self._open_object: _WalObject | None = None
        self._blocked_objects: list[_WalObject] = []  # those whose entries are not ready, oldest first
        self._upload_retry_s: float | None = None  # set while the latest upload has failed
        self._tasks = context.tasks.create_child()
        self._is_offload_requested = False
        self._is_closed = False
        self._commit_started_s: float | None = None
        self.committed_sequence = 0
        self._on_offload_due = on_offload_due
        self.capacity = WalCapacity(context.config.offload_bytes)
        self.commit_seconds = Histogram()
        self.upload_seconds = Histogram()
        self.inline_bytes = 0
        self.object_bytes = 0
        self.failed_upload_count = 0

    @property
    def pending_commit_s(self) -> float:
        """The age of the commit in flight, including its retries, or 0 if there is none."""
        return 0.0 if self._commit_started_s is None else self._loop.time() - self._commit_started_s

    @property
    def is_half_full(self) -> bool:
        """See `OffloadableWal`."""
        return self.capacity.is_half_full

    def start(self) -> None:
        """Start committing. The writer must be registered."""
        self._tasks.spawn("wal", self._run())

    async def close(self) -> None:
        """Stop immediately, and fail the uncommitted appends. The commit in flight may still succeed."""
        self._stop()
        await self._tasks.close()

    def attach(self, partition_id: TopicIdPartition, partition: Partition) -> None:
        """Hold each further append of a partition until it is committed.

        Args:
            partition_id: A partition that this writer owns.
            partition: Its log must be restored and replayed, because all its records count as committed.
        """
        partition.attach_wal(self)
        self._streams[partition] = _Stream(partition_id, partition)
        if self._is_closed:
            self.detach(partition)

    def detach(self, partition: Partition) -> None:
        """Fail a partition's uncommitted and later appends. Only those in the commit in flight may still be stored."""
        stream = self._streams.pop(partition, None)
        if stream is not None:
            stream.is_attached = False
            if partition.failure is None:
                leader_id = NO_LEADER if partition.is_leader else partition.leader_id
                partition.fail_waiting_requests(NotLeader(leader_id, partition.leader_epoch))

    async def wait_committed(self, partition: Partition, end_offset: int) -> None:
        """Wait until a partition's records below `end_offset` are committed.

        Raises:
            WriterFenced: The writer has failed. DatabaseRegressed is also possible.
            PartitionError: The partition was detached, deleted or went offline first.
        """
        try:
            await partition.acknowledgement.sync(end_offset)
        except PartitionError:
            if self._context.writer.failure is not None:
                raise self._context.writer.failure from None
            raise

    def end_entry(self, partition: Partition) -> None:
        """Begin a new entry for a partition, so that a remote segment that ends here has only whole entries."""
        if (stream := self._streams.get(partition)) is not None:
            stream.open_entry = None

    def get_stored_chunks(self, partition: Partition, offloaded_offset: int) -> Sequence[StoredChunk]:
        """Return the committed entries that a remote segment may link to, and forget the offloaded ones."""
        if (stream := self._streams.get(partition)) is None:
            return ()
        del stream.stored[: bisect_left(stream.stored, offloaded_offset, key=lambda chunk: chunk.offsets.start_offset)]
        return stream.stored

    def on_trimmed(self, sequence: int) -> None:
        """Record that an offload has deleted the rows up to and including `sequence`, which may resume producers."""
        self.capacity.trim(sequence)
        self._is_offload_requested = False
        self._request_offload_if_due()

    # --- appends ---

    @property
    def is_paused(self) -> bool:
        """See `WalCapacity`."""
        return self.capacity.is_full and not self.capacity.is_rejecting

    async def wait_for_capacity(self) -> None:
        """See `WalCapacity`."""
        await self.capacity.wait()

    def check_append(self, is_from_client: bool) -> str | None:
        """See `WalCapacity`."""
        if self.capacity.is_rejecting if is_from_client else not self.capacity.has_reserve:
            return "The write-ahead log is full, because PostgreSQL or the object store is too slow."
        return self._get_limit_error() if is_from_client else None

    def request_commit(self) -> None:
        """Do nothing, because every batch is committed as soon as possible."""

    def append(self, partition: Partition, batch: Buffer, base_offset: int, end_offset: int) -> bool:
        """See `PartitionWal`. A flush cannot replace a commit here, so the result is always True."""
        self._add_batch(partition, batch, base_offset, end_offset)
        return True

    def _add_batch(self, partition: Partition, batch: Buffer, base_offset: int, end_offset: int) -> None:
        stream, size = self._streams[partition], len(batch)
        if base_offset != stream.end_offset:  # an append has failed halfway, so only another broker can continue
            self.detach(partition)
            self._context.tasks.report_failure("wal", StorageFailure("the log is ahead of the WAL", partition.log.path))
            return
        wal_object = self._choose_object(stream, size)
        entry = stream.open_entry
        if (
            entry is None
            or entry.object is not wal_object
            or entry.size + size > (MAX_INLINE_BYTES if wal_object is None else CHUNK_BYTES)
            or end_offset - entry.base_offset > MAX_RELATIVE_OFFSET  # an entry is replayed into one segment
            or (wal_object is not None and partition.log.active_segment.base_offset > entry.base_offset)
        ):
            entry = stream.open_entry = _Entry(stream, base_offset, wal_object)
            if wal_object is not None:
                wal_object.streams.setdefault(stream, []).append(entry)
            if wal_object is not None or stream.blocked:
                stream.blocked.append(entry)
            else:
                self._ready.append(entry)
                self._has_ready.set()
        entry.chunks.append(bytes(batch))
        entry.checksum = compute_checksum(batch, entry.checksum)
        entry.size += size
        position = batch_count = 0
        while position < size:
            _, length, _, _, _, _, _, max_timestamp, _ = PARTIAL_HEADER.unpack_from(batch, position)
            entry.max_timestamp = max(entry.max_timestamp, max_timestamp)
            position += length + LOG_OVERHEAD
            batch_count += 1
        entry.batch_count += batch_count
        entry.end_offset = stream.end_offset = end_offset
        self.capacity.add_uncommitted(size, batch_count)
        if wal_object is not None:
            wal_object.size_bytes += size
            if wal_object.size_bytes >= MAX_OBJECT_BYTES:
                self._close_object(wal_object)

    def _choose_object(self, stream: _Stream, size: int) -> _WalObject | None:
        """Return the object for a batch, or None to store it inline."""
        wal_object, now_s, retry_s = self._open_object, self._loop.time(), self._upload_retry_s
        is_store_usable = retry_s is None or (now_s >= retry_s and not self._blocked_objects)
        is_inline = self._budget.admit(stream.id, size, now_s, is_forced=stream.is_internal or not is_store_usable)
        if is_inline and (wal_object is None or stream not in wal_object.streams):
            return None
        if wal_object is None:
            wal_object = self._open_object = _WalObject()
            self._blocked_objects.append(wal_object)
            self._tasks.spawn("wal upload", self._write_object(wal_object))
        return wal_object

    # --- objects ---

    def _close_object(self, wal_object: _WalObject) -> None:
        if self._open_object is wal_object:
            self._open_object = None
            wal_object.is_closed.set()
            for stream in wal_object.streams:
                stream.open_entry = None

    def _close_object_if_due(self) -> None:
        wal_object = self._open_object
        upload_count = sum(other is not wal_object and other.uploaded is None for other in self._blocked_objects)
        if wal_object is not None and wal_object.has_lingered and upload_count < MAX_PENDING_UPLOADS:
            self._close_object(wal_object)

    def _end_linger(self, wal_object: _WalObject) -> None:
        wal_object.has_lingered = True
        self._close_object_if_due()

    async def _write_object(self, wal_object: _WalObject) -> None:
        timer = self._loop.call_later(OBJECT_LINGER_S, self._end_linger, wal_object)
        try:
            await wal_object.is_closed.wait()
        finally:
            timer.cancel()
        if not wal_object.streams:  # it has fallen back together with an earlier object
            return
        with self._context.writer.new_object("wal") as new_object:
            if await self._upload(wal_object, new_object.key):
                wal_object.uploaded = new_object._replace(size=wal_object.size_bytes)
                streams = wal_object.streams
                if len(streams) <= MAX_LINKED_PARTITIONS and len({stream.id.topic_id for stream in streams}) == 1:
                    wal_object.linkable_key = new_object.key
                self._unblock_entries()
                await wal_object.is_committed.wait()

    async def _upload(self, wal_object: _WalObject, key: str) -> bool:
        started_s = self._loop.time()
        # The timeout alone would fall back late, because a cancelled `put` first discards its partial object.
        timer = self._loop.call_later(UPLOAD_TIMEOUT_S, self._fall_back, wal_object, "the upload is too slow")
        try:
            async with timeout(UPLOAD_TIMEOUT_S):
                # Passed as bytes, because a streamed upload would wait for other large uploads.
                await self._context.store.put(key, _join_entries(wal_object))
        except (RemoteStorageError, TimeoutError) as error:
            self._fall_back(wal_object, str(error) or "the upload is too slow")
        finally:
            timer.cancel()
        if not wal_object.streams:
            return False
        self.upload_seconds.observe(self._loop.time() - started_s)
        if self._upload_retry_s is not None:
            self._upload_retry_s = None
            logger.info("write-ahead log uses the object store again")
        return True

    def _fall_back(self, wal_object: _WalObject, reason: str) -> None:
        """Store an object's entries inline. Idempotent.

        The entries of the open object are also stored inline, because they may have waited for this object.
        """
        if not wal_object.streams:
            return
        if self._upload_retry_s is None:
            logger.warning("write-ahead log falls back to inline commits reason=%s", reason)
        self._upload_retry_s = self._loop.time() + UPLOAD_BACKOFF_S
        self.failed_upload_count += 1
        self._make_inline(wal_object)
        if self._open_object is not None:
            self._make_inline(self._open_object)
        self._unblock_entries()

    def _make_inline(self, wal_object: _WalObject) -> None:
        self._close_object(wal_object)
        self._blocked_objects.remove(wal_object)
        streams, wal_object.streams = wal_object.streams, {}
        for stream, entries in streams.items():
            for entry in entries:
                entry.object = None
            self._unblock_inline_entries(stream)

    def _unblock_entries(self) -> None:
        """Make the uploaded objects ready that follow no blocked entry, and then the inline entries after them."""
        for wal_object in tuple(self._blocked_objects):
            streams = wal_object.streams
            if wal_object.uploaded is None or any(stream.blocked[0].object is not wal_object for stream in streams):
                continue
            self._blocked_objects.remove(wal_object)
            wal_object.streams = {}  # breaks the reference cycle with the entries
            for stream, entries in streams.items():
                self._ready += entries
                del stream.blocked[: len(entries)]
            for stream in streams:  # only now, because an inline entry may be the start of another commit
                self._unblock_inline_entries(stream)
        if self._ready:
            self._has_ready.set()
        self._close_object_if_due()

    def _unblock_inline_entries(self, stream: _Stream) -> None:
        while stream.blocked and stream.blocked[0].object is None:
            self._ready.append(stream.blocked.pop(0))

    # --- commits ---

    async def _run(self) -> None:
        try:
            while True:
                while self._ready:
                    await self._commit(self._take_ready_entries())
                self._has_ready.clear()
                await self._has_ready.wait()
        finally:
            self._stop()

    def _take_ready_entries(self) -> list[_Entry]:
        entries: list[_Entry] = []
        inline_bytes = 0
        while self._ready:
            entry = self._ready[0]
            if entry.object is None:
                if inline_bytes and inline_bytes + entry.size > MAX_INLINE_BYTES:
                    break
                inline_bytes += entry.size
            if entry.stream.open_entry is entry:
                entry.stream.open_entry = None
            entries.append(self._ready.popleft())
        return entries

    async def _commit(self, entries: list[_Entry]) -> None:
        directory: list[DirectoryEntry] = []
        payload: list[Buffer] = []
        sources: dict[_WalObject, int] = {}
        inline_bytes = size_bytes = batch_count = 0
        for entry in entries:
            stream, size = entry.stream, entry.size
            source = INLINE if entry.object is None else sources.setdefault(entry.object, len(sources) + 1)
            if not stream.is_attached:
                self.capacity.add_uncommitted(-size, -entry.batch_count)
                continue
            if source == INLINE:
                entry.position = inline_bytes
                inline_bytes += size
                payload += entry.chunks
            size_bytes += size
            batch_count += entry.batch_count
            offsets, location = (entry.base_offset, entry.end_offset), (source, entry.position, size)
            directory.append(
                DirectoryEntry(stream.id.topic_id, stream.id.partition, *offsets, *location, entry.checksum)
            )
        if directory:
            objects = [wal_object.uploaded for wal_object in sources if wal_object.uploaded is not None]
            self._commit_started_s = self._loop.time()
            await self._context.database.commit_wal(
                self.committed_sequence + 1, encode_directory(directory), b"".join(payload), objects
            )
            self.commit_seconds.observe(self.pending_commit_s)
            self._commit_started_s = None
            self.committed_sequence += 1
            self.inline_bytes += inline_bytes
            self.object_bytes += size_bytes - inline_bytes
            for entry in entries:
                if entry.stream.is_attached:
                    if entry.object is not None and entry.object.linkable_key is not None:
                        entry.stream.stored.append(_describe_entry(entry, entry.object.linkable_key))
                    entry.stream.partition.acknowledgement.on_committed(entry.end_offset)
            self.capacity.add_row(size_bytes, batch_count)
            self._request_offload_if_due()
        for wal_object in sources:
            wal_object.is_committed.set()

    def _request_offload_if_due(self) -> None:
        if self.capacity.is_offload_due and not self._is_offload_requested:
            self._is_offload_requested = True
            self._on_offload_due()

    def _stop(self) -> None:
        self._is_closed = True
        for partition in tuple(self._streams):
            self.detach(partition)
        self._ready.clear()
        self.capacity.reject_waiters()


def _describe_entry(entry: _Entry, key: str) -> StoredChunk:
    offsets, location = OffsetRange(entry.base_offset, entry.end_offset), ChunkLocation(key, entry.position)
    return StoredChunk(offsets, entry.max_timestamp, entry.size, entry.checksum, location)


def _join_entries(wal_object: _WalObject) -> bytes:
    """Return the content of a closed object. Its entries become views of it, so that they are in memory only once."""
    entries = [entry for stream_entries in wal_object.streams.values() for entry in stream_entries]
    content = b"".join([chunk for entry in entries for chunk in entry.chunks])
    view, position = memoryview(content), 0
    for entry in entries:
        entry.position = position
        position += entry.size
        entry.chunks = [view[entry.position : position]]
    return content
