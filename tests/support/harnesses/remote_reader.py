"""A remote reader over real logs and an in-memory object store that tests can pause and damage."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager
from itertools import count
from pathlib import Path
from typing import Any

from crc32c import crc32c

from odradek.broker.partition.partition import Partition
from odradek.broker.remote.cache import CacheDisks, PackCache
from odradek.broker.remote.reader import RemoteLogReader
from odradek.broker.remote.stats import RemoteStats
from odradek.broker.runtime.limits import ResourceLimits
from odradek.config.views import LogConfig, RemoteReaderConfig
from odradek.storage.env.posix import PosixFileSystem
from odradek.storage.errors import RemoteObjectMissing
from odradek.storage.remote.layout import LOG_SUFFIX, data_range, make_segment_id, read_index_range
from odradek.storage.remote.metadata import ObjectRange, RemoteLog, RemoteSegment, TopicIdPartition
from odradek.storage.remote.read_index import Chunk, ReadIndex, encode_read_index
from odradek.storage.segment.names import REMOTE_INDEX_CACHE_DIR
from tests.support.formats import batches
from tests.support.harnesses.partition_host import PartitionHost
from tests.support.runner.waiting import wait_until

TIERED = LogConfig(remote_storage_enable=True, local_retention_bytes=0, retention_ms=-1)


class FakeStore:
    """Serves range requests from memory.

    Attributes:
        is_open: Requests wait while this is not set.
        failure: Raised by every request if set.
    """

    def __init__(self) -> None:
        self.objects: dict[str, bytes] = {}
        self.requests: list[ObjectRange] = []
        self.is_open = asyncio.Event()
        self.is_open.set()
        self.failure: Exception | None = None

    async def get_range(self, location: ObjectRange) -> memoryview:
        self.requests.append(location)
        await self.is_open.wait()
        if self.failure is not None:
            raise self.failure
        if location.key not in self.objects:
            raise RemoteObjectMissing(location.key)
        return memoryview(self.objects[location.key])[location.position :][: location.size]

    get_partial_range = get_range

    @property
    def data_requests(self) -> list[ObjectRange]:
        """The requests for batches, as opposed to indexes."""
        return [request for request in self.requests if request.key.endswith(LOG_SUFFIX)]


class TieredHost:
    """Partitions whose segments the test moves to the remote tier. Backoffs and leases use the manual clock."""

    def __init__(self, host: PartitionHost) -> None:
        self.host = host
        self.store = FakeStore()
        self.packs = PackCache()
        self.stats = RemoteStats()
        self.config = RemoteReaderConfig(fetch_max_wait_ms=600_000)  # so that a missed wakeup fails the test
        self.limits = ResourceLimits()
        self.pinned_files = self.limits.pinned_files
        self.spare_bytes = 1 << 40
        self.cache_dir = Path(host.logs.dirs[0].path, REMOTE_INDEX_CACHE_DIR)
        self._segment_numbers = count()
        self.reader = RemoteLogReader(
            store=self.store,  # type: ignore[arg-type]
            disks=CacheDisks(
                fs=PosixFileSystem(pinned_files=self.pinned_files),
                online_dirs=host.logs.online_dirs,
                spare_bytes=lambda log_dir: self.spare_bytes,
                executors=host.executors,
            ),
            packs=self.packs,
            executors=host.executors,
            config=lambda: self.config,
            stats=self.stats,
            limits=self.limits,
            now_ms=host.clock.now_ms,
            now_s=lambda: host.clock.wall_ms / 1000,
        )

    def configure(self, **values: Any) -> None:
        self.config = self.config._replace(**values)

    def advance_seconds(self, seconds: float) -> None:
        self.host.clock.wall_ms += int(seconds * 1000)

    def create(self, name: str, partitions: int = 1, config: LogConfig = TIERED) -> Partition:
        """Create a tiered topic and return its partition 0."""
        first = self.host.create(name, partitions, config=config)
        for index in range(partitions):
            self.host.manager.get(name, index).log.attach_remote_log(RemoteLog())
        return first

    def upload(self, partition: Partition, appended: Iterable[bytes] = (), *, chunk_batches: int = 2) -> RemoteSegment:
        """Append batches, then roll the only local segment and move it to the remote tier."""
        for batch in appended:
            partition.append(bytearray(batch))
        log = partition.log
        (path,) = Path(log.path).glob("*.log")
        log.roll()
        log.flush()
        txn_path = path.with_suffix(".txnindex")
        aborted = txn_path.read_bytes() if txn_path.exists() else b""
        segment = self.store_segment(
            partition, int(path.stem), log.log_end_offset, path.read_bytes(), aborted, chunk_batches
        )
        assert log.remote is not None
        log.remote.replace((), [segment])
        while (deletion := log.delete_old_segments(self.host.clock.now_ms())) is not None:
            deletion.rename()
            log.complete_deletion(deletion)
        assert log.local_log_start_offset == segment.end_offset
        return segment

    def store_segment(
        self, partition: Partition, base_offset: int, end_offset: int, data: bytes, aborted: bytes, chunk_batches: int
    ) -> RemoteSegment:
        """Write the objects of a segment, without adding it to the catalog."""
        chunks, position, parsed = [], 0, batches.parse(data)
        for start in range(0, len(parsed), chunk_batches):
            group = parsed[start : start + chunk_batches]
            raw, max_timestamp = b"".join(batch.raw for batch in group), max(batch.max_timestamp for batch in group)
            chunks.append(Chunk(group[-1].next_offset, max_timestamp, position, len(raw), crc32c(raw)))
            position += len(raw)
        segment_id = make_segment_id(1, next(self._segment_numbers))
        index = encode_read_index(segment_id, ReadIndex(tuple(chunks), aborted))
        max_timestamp = max((chunk.max_timestamp for chunk in chunks), default=-1)
        segment = RemoteSegment(
            partition=TopicIdPartition(partition.topic_id, *partition.tp),
            segment_id=segment_id,
            base_offset=base_offset,
            end_offset=end_offset,
            max_timestamp=max_timestamp if max_timestamp >= 0 else self.host.clock.now_ms(),
            leader_epochs=((partition.leader_epoch, base_offset),),
            size=len(data),
            read_index_position=0,
            read_index_size=len(index),
        )
        self.store.objects |= {data_range(segment).key: data, read_index_range(segment).key: index}
        return segment

    async def settle(self) -> None:
        """Wait until no download or deletion of a cache file is running."""
        await wait_until(lambda: not any(task.get_name().startswith("remote-") for task in asyncio.all_tasks()))


@asynccontextmanager
async def open_tiered_host(host: PartitionHost) -> AsyncIterator[TieredHost]:
    """Yield a TieredHost, and check afterwards that its cache leaves no file open or on disk."""
    tiered = TieredHost(host)
    yield tiered
    await tiered.reader.close()
    assert tiered.pinned_files.used == 0
    assert not tiered.cache_dir.is_dir() or not list(tiered.cache_dir.iterdir())
