"""One backup: takes the cut, holds its files, and reads them into an archive.

The cut is the metadata image and the end of every log, in one event loop iteration. It is consistent, because each
append that depends on another one, such as an offset commit or a transaction marker, is made later on that same loop.
"""

from __future__ import annotations

import asyncio
import errno
import logging
import os.path
from collections.abc import AsyncGenerator, Callable, Iterator
from contextlib import closing, suppress
from functools import partial
from itertools import chain
from typing import NamedTuple, TypeVar

from odradek._version import VERSION
from odradek.broker.background.backup import archive
from odradek.broker.background.backup.archive import CHUNK_BYTES, Manifest, Member, PartitionEntry
from odradek.broker.background.backup.errors import BackupError
from odradek.broker.background.backup.source import BackupSource
from odradek.broker.coordinator.group.coordinator import GroupCoordinator
from odradek.broker.metadata.backup_state import get_backup_state
from odradek.broker.metadata.features import METADATA_VERSION
from odradek.broker.metadata.image import MetadataImage
from odradek.broker.metadata.snapshot import encode_snapshot, image_records
from odradek.broker.partition.errors import PartitionError
from odradek.broker.partition.partition import Partition
from odradek.broker.runtime.executors import Pool
from odradek.broker.runtime.slicing import sliced
from odradek.broker.runtime.stalls import unless_stalled
from odradek.broker.runtime.tasks import TaskOwner
from odradek.broker.runtime.timeouts import timeout
from odradek.storage.checkpoints.checkpoint_file import format_leader_epochs
from odradek.storage.env.disk import Disk
from odradek.storage.env.held_files import HeldFiles
from odradek.storage.env.sectors import BLOCK_BYTES, BadSector
from odradek.storage.errors import StorageFailure
from odradek.storage.log.bad_sectors import create_read_failure
from odradek.storage.log.cut import LogCut
from odradek.storage.segment.names import DELETE_DIR_SUFFIX, LEADER_EPOCH_CHECKPOINT, LOG_SUFFIX, suffixed_dir_name
from odradek.storage.segment.retention_limits import get_retention_limits
from odradek.storage.types import TopicPartition

T = TypeVar("T")

CUT_TIMEOUT_S = 30.0
CHECK_INTERVAL_S = 0.1
RETAINED_FILES_LOG = TopicPartition("__backup", 0)
"""The retained files are in a directory that is named like this deleted log, so that any startup removes them."""

logger = logging.getLogger(__name__)


class _Cut(NamedTuple):
    image: MetadataImage
    groups: list[str]
    logs: list[LogCut]
    cleaner_offsets: list[int | None]
    """One for each log."""
    unwritten: list[tuple[Partition, int]]
    """The partitions that have appends only in memory, with their end offsets."""


def _raise_trim_threshold() -> None:
    """Make glibc reuse the pages of chunks without faults. It adapts its thresholds to the largest freed block."""
    bytes(8 * CHUNK_BYTES)


class BackupStream:
    """A backup, from its cut to the release of its files.

    Attributes:
        time_ms: The time of the cut.
        failure: Why the backup has ended early, or an empty string.
    """

    def __init__(self, source: BackupSource, groups: GroupCoordinator) -> None:
        self._source = source
        self._groups = groups
        self._held_files: dict[Disk, HeldFiles] = {}
        self._tasks = TaskOwner("backup")
        self._has_ended = asyncio.Event()
        self.time_ms = 0
        self.failure = ""

    async def read(self) -> AsyncGenerator[bytes, None]:
        """Yield the archive in chunks of about CHUNK_BYTES, or raise BackupError."""
        unreadable_paths: set[str] = set()
        read_log = partial(self._read_log, unreadable_paths=unreadable_paths)
        try:
            _raise_trim_threshold()
            cut, writer = await self._wait_for_cut(), archive.ArchiveWriter()
            logs_by_disk: dict[Disk, list[LogCut]] = {disk: [] for disk in self._held_files}
            async for log in sliced(cut.logs):
                logs_by_disk[log.disk].append(log)
            parts: list[tuple[Disk | None, Iterator[bytes]]] = [(None, writer.encode(self._describe(cut)))]
            for disk, logs in logs_by_disk.items():
                parts.append((disk, writer.encode(chain.from_iterable(map(read_log, logs)))))
            for source_disk, pieces in parts:
                while chunk := await self._read_chunk(source_disk, pieces):
                    yield chunk
            async for log in sliced(cut.logs):
                if log.was_truncated:
                    raise BackupError(f"{log.tp} was truncated during the backup; try again")
            pieces = writer.finish()
            while chunk := await self._read_chunk(None, pieces):
                yield chunk
        except (BackupError, OSError, StorageFailure, PartitionError) as error:
            self._update_failure()  # prefer the cause to a missing file that results from it
            self.failure = self.failure or str(error) or "the logs were not ready in time"
            raise BackupError(self.failure) from None
        finally:
            for path in sorted(unreadable_paths):
                self._source.partitions.handle_storage_failure(create_read_failure(path))
            await self.abort("")

    async def abort(self, reason: str) -> None:
        """Make `read` fail with this reason, unless it has ended. Wait until the files are released."""
        self.failure = self.failure or reason
        self._has_ended.set()
        await self._tasks.join()

    # --- the cut ---

    async def _wait_for_cut(self) -> _Cut:
        async with timeout(CUT_TIMEOUT_S):
            while (cut := self._try_cut()) is None:  # noqa: ASYNC110 - nothing signals the end of these short states
                await asyncio.sleep(CHECK_INTERVAL_S)
            for partition, end_offset in cut.unwritten:
                await partition.acknowledgement.wait_until_written(end_offset)
        return cut

    def _try_cut(self) -> _Cut | None:
        """Take the cut and hold its files. Return None while groups are loading or a topic is being deleted."""
        source, image = self._source, self._source.controller.image
        if self._update_failure():
            raise BackupError(self.failure)
        if offline := source.partitions.list_offline():
            raise BackupError(f"partition {min(offline)} is offline; repair it, or delete its topic")
        if self._groups.is_loading or any(log_dir.disk.postponed_renames for log_dir in source.logs.dirs):
            return None
        groups = [group.group_id for shard in self._groups.shards() for group in shard.all_groups()]
        cut = _Cut(image, groups, [], [], [])
        held_files = {log_dir.disk: self._create_held_files(log_dir.disk) for log_dir in source.logs.dirs}
        for name, topic in sorted(image.topics_by_name.items()):
            for index in range(len(topic.partitions)):
                partition = source.partitions.find((name, index))
                if partition is None or (log := partition.log).topic_id != topic.topic_id:
                    return None
                log.write_coalesced()
                cut.logs.append(log_cut := LogCut(log))
                cut.cleaner_offsets.append(source.logs.cleaner_checkpoint(log.tp))
                held_files[log.disk].hold(log_cut.directory)
                if log.write_queue.files:
                    cut.unwritten.append((partition, log_cut.end_offset))
        self.time_ms, self._held_files = source.clock.now_ms(), held_files
        for disk, files in held_files.items():
            disk.held_files = files
        self._tasks.spawn("hold", self._hold_until_end())
        return cut

    def _create_held_files(self, disk: Disk) -> HeldFiles:
        name = suffixed_dir_name(RETAINED_FILES_LOG, self._source.rng.random_bytes(16).hex(), DELETE_DIR_SUFFIX)
        return HeldFiles(self._source.posix, disk.threads, os.path.join(disk.path, name))

    # --- holding the files ---

    def _update_failure(self) -> str:
        """Update and return `failure`."""
        for log_dir in self._source.logs.dirs:
            if not log_dir.is_online:
                self.failure = self.failure or f"log directory {log_dir.path} is offline"
        for disk, files in self._held_files.items():
            files.check_space(0 if disk.is_full else disk.spare_bytes)
            self.failure = self.failure or files.failure
        return self.failure

    async def _hold_until_end(self) -> None:
        """Run independently of `read`, which a stalled client suspends."""
        while not self._has_ended.is_set() and not self._update_failure():
            with suppress(TimeoutError):
                async with timeout(CHECK_INTERVAL_S):
                    await self._has_ended.wait()
        await asyncio.gather(*(self._release(disk, files) for disk, files in self._held_files.items()))

    async def _release(self, disk: Disk, files: HeldFiles) -> None:
        disk.held_files = None
        close = partial(self._source.executors.run, Pool.METADATA, partial(disk.tracker.track, files.close), disk=disk)
        try:
            await unless_stalled(close, disk)
        except (OSError, StorageFailure) as error:
            logger.warning("the next startup removes the files of a backup dir=%s reason=%s", disk.path, error)

    # --- reading ---

    async def _read_chunk(self, disk: Disk | None, pieces: Iterator[bytes]) -> bytes:
        def read() -> bytes:
            chunk, size_bytes = [], 0
            while size_bytes < CHUNK_BYTES and (piece := next(pieces, None)) is not None:
                chunk.append(piece)
                size_bytes += len(piece)
            return b"".join(chunk)

        run = partial(self._source.executors.run, Pool.BACKGROUND, read, disk=disk)
        chunk = await (run() if disk is None else unless_stalled(run, disk))
        # Check after the read, which may have found another file under a name that is no longer held.
        if self._update_failure():
            raise BackupError(self.failure)
        return chunk

    def _describe(self, cut: _Cut) -> Iterator[Member]:
        """Yield the members that precede the logs. Runs in an executor."""
        source, image = self._source, cut.image
        paths = [log_dir.disk.path for log_dir in source.logs.dirs]
        state = get_backup_state(image)
        manifest = Manifest(
            format_version=archive.FORMAT_VERSION,
            odradek_version=VERSION,
            time_ms=self.time_ms,
            cluster_id=image.cluster_id,
            node_id=source.node_id,
            log_dirs=paths,
            object_store_url=source.object_store_url,
            groups=sorted(cut.groups),
            history=state.history,
            restored_ms=state.restored_ms,
        )
        entries = []
        for log, cleaner_offset in zip(cut.logs, cut.cleaner_offsets, strict=True):
            retention_ms = get_retention_limits(log.config).retention_ms
            entry = PartitionEntry(
                *log.tp,
                log_dir=paths.index(log.disk.path),
                start_offset=log.start_offset,
                local_start_offset=log.local_start_offset,
                end_offset=log.end_offset,
                cleaner_offset=-1 if cleaner_offset is None else cleaner_offset,
                size_bytes=log.size_bytes,
                retention_ms=-1 if retention_ms is None else retention_ms,
                is_damaged=log.is_damaged,
                is_contiguous=log.is_contiguous,
            )
            entries.append(entry)
        yield archive.encode_manifest(manifest, entries)
        del entries
        snapshot = encode_snapshot(
            image_records(image.without_deleted_topics()),
            metadata_version=image.features[METADATA_VERSION],
            epoch=image.epoch,
            last_timestamp_ms=image.last_timestamp_ms,
            now_ms=image.last_timestamp_ms,
        )
        yield archive.create_member(archive.METADATA, snapshot)

    def _read_log(self, cut: LogCut, unreadable_paths: set[str]) -> Iterator[Member]:
        """Yield the files of a log, and release each one after it has been read. Runs in an executor."""
        posix, disk, tp = self._source.posix, cut.disk, cut.tp
        files = self._held_files[disk]

        def run(call: Callable[[], T]) -> T:
            result: T = (
                disk.tracker.track(call) if disk.queue is None else disk.queue.run(call, disk.path, is_read=True)
            )
            return result

        def access(name: str, call: Callable[[str], T]) -> T:
            return run(partial(files.access, cut.directory, name, call))

        def read_range(name: str, position: int, size_bytes: int) -> bytes:
            """Replace the unreadable or missing blocks of a segment with zeros, which the client reports as damage."""
            # The file is not kept open, or a stalled client would prevent a full disk from freeing its space.
            with closing(access(name, partial(posix.open, writable=False))) as file:
                try:
                    data = run(partial(file.read_at, size_bytes, position))
                except OSError as error:
                    if isinstance(error, BadSector):
                        unreadable_paths.add(os.path.join(cut.directory.path, name))
                    if error.errno != errno.EIO or not name.endswith(LOG_SUFFIX):
                        raise BackupError(f"cannot read {name} of {tp}: {error.strerror}") from None
                    end, data = position + size_bytes, b""
                    if size_bytes > BLOCK_BYTES:
                        starts = range(position, end, BLOCK_BYTES)
                        data = b"".join(read_range(name, start, min(BLOCK_BYTES, end - start)) for start in starts)
            if len(data) < size_bytes and not name.endswith(LOG_SUFFIX):
                raise BackupError(f"{name} of {tp} is shorter than expected; try again")
            return data.ljust(size_bytes, b"\0")

        def read(name: str, size_bytes: int) -> Iterator[bytes]:
            for position in range(0, size_bytes, CHUNK_BYTES):
                yield read_range(name, position, min(CHUNK_BYTES, size_bytes - position))

        # An epoch without records is omitted, so that a restart does not change the bytes of an idle log.
        if epochs := [(epoch, offset) for epoch, offset in cut.epochs if offset < cut.end_offset]:
            yield archive.create_member(f"{tp}/{LEADER_EPOCH_CHECKPOINT}", format_leader_epochs(epochs))
        for name, size_bytes in cut.list_files():
            if size_bytes is None:
                with suppress(FileNotFoundError):
                    size_bytes = access(name, posix.file_size)
            if size_bytes is not None:
                mtime_s = max(access(name, posix.mtime_ms) // 1000, 0) if name.endswith(LOG_SUFFIX) else 0
                yield Member(f"{tp}/{name}", size_bytes, mtime_s, read(name, size_bytes))
                run(partial(files.release, cut.directory, name))
        run(partial(files.release, cut.directory))
