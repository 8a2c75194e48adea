"""Log directory moves over real logs, with executor calls run on the event loop under test control."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, NamedTuple

from odradek.broker.background.checkpoints import CheckpointScheduler
from odradek.broker.background.moves.manager import AlterLogDirsManager
from odradek.broker.background.moves.move import LogDirMove
from odradek.broker.partition.partition import Partition
from odradek.broker.runtime.executors import Pool
from odradek.config.views import AlterLogDirsConfig, LogConfig, LogManagerConfig
from odradek.protocol.records.builder import build_batch
from odradek.storage.env.disk import Disk
from odradek.storage.errors import StorageFailure
from odradek.storage.types import TopicPartition
from tests.support.harnesses.clocks import NOW_MS
from tests.support.harnesses.log_cleaner import CleanerHarness
from tests.support.harnesses.partition_host import PartitionHost
from tests.support.sim.logs import read_all

CONFIG = AlterLogDirsConfig(threads=1, backoff_ms=1_000)


class PoolInstance(NamedTuple):
    kind: Pool
    path: Path | None
    is_move: bool


class BlockableExecutors:
    """Runs each call in the next event loop iteration, or on release if its pool is blocked."""

    def __init__(self) -> None:
        self.is_blocked: Callable[[PoolInstance], bool] = lambda pool: False
        self.waiting: list[tuple[PoolInstance, asyncio.Event]] = []

    async def run(self, kind: Pool, call: Callable[[], Any], **disks: Disk) -> Any:
        pool = PoolInstance(kind, Path(disks["disk"].path) if disks else None, "source_disk" in disks)
        if self.is_blocked(pool):
            released = asyncio.Event()
            self.waiting.append((pool, released))
            await released.wait()
        else:
            await asyncio.sleep(0)
        return call()

    def release(self, count: int = 1) -> None:
        """Release the `count` oldest blocked calls."""
        for _ in range(count):
            self.waiting.pop(0)[1].set()


class LogDirMoveHarness:
    """Partitions in several log directories, their moves, and the resulting directory assignments."""

    def __init__(self, *directories: Path, config: AlterLogDirsConfig = CONFIG, **options: Any) -> None:
        self.executors: Any = BlockableExecutors()
        self.host = PartitionHost(*directories, executors=self.executors, **options)
        assert self.host.disk is not None
        self.disk = self.host.disk
        self.logs, self.clock = self.host.logs, self.host.clock
        self.cleaner = CleanerHarness(self.host).cleaner
        self.checkpoints = CheckpointScheduler(
            self.logs, self.host.manager, self.disk.flusher, self.executors, self.clock, LogManagerConfig()
        )
        self.assigned: list[tuple[TopicPartition, bytes]] = []
        self.before_assigned: Callable[[], None] = lambda: None
        self.moves = AlterLogDirsManager(
            ensure_fits=lambda partition, log_dir: asyncio.sleep(0),
            logs=self.logs,
            partitions=self.host.manager,
            cleaner=self.cleaner,
            durability=self.disk,
            checkpoints=self.checkpoints,
            executors=self.executors,
            monotonic_ns=self.clock.monotonic_ns,
            config=config,
            assign_directories=self._assign,
        )

    async def _assign(self, directories: Mapping[TopicPartition, bytes]) -> None:
        await asyncio.sleep(0)
        self.before_assigned()
        self.assigned += directories.items()

    def create(self, topic: str, path: Path, *, batches: int = 10, config: LogConfig | None = None) -> Partition:
        """Create a topic with one partition in a directory and fill it."""
        self.logs.set_preferred_dir(TopicPartition(topic, 0), str(path))
        partition = self.host.create(topic, config=config)
        for _ in range(batches):
            self.append(partition)
        return partition

    def append(self, partition: Partition, value: bytes = b"v" * 100) -> int:
        """Append a batch; return its offset."""
        return partition.append(build_batch([(b"k", value)], timestamp=NOW_MS)).base_offset

    def get_move(self, partition: Partition) -> LogDirMove:
        """Return the partition's move in progress."""
        [move] = [move for move in self.moves.active_moves() if move.tp == partition.tp]
        return move

    async def run_until(self, condition: Callable[[], Any], iterations: int = 2_000) -> None:
        """Run the event loop until the condition holds."""
        for _ in range(iterations):
            if condition():
                return
            await asyncio.sleep(0)
        raise AssertionError("condition was not met")

    async def close(self) -> None:
        """Release all blocked calls, stop the moves and close the logs."""
        self.executors.is_blocked = lambda pool: False
        self.executors.release(len(self.executors.waiting))
        await self.moves.close()
        await self.disk.close()
        self.logs.close(clean=False)

    def log_dir_name(self, partition: Partition) -> str:
        """Return the name of the directory that a partition is served from."""
        log_dir = self.logs.dir_for_partition(partition.tp)
        assert log_dir is not None and partition.log is self.logs.logs[partition.tp]
        assert partition.log.path == f"{log_dir.path}/{partition.tp}"
        return Path(log_dir.path).name

    def fail(self, path: Path) -> None:
        """Take a log directory offline."""
        self.host.manager.handle_storage_failure(StorageFailure("simulated disk failure", str(path)))
        self.moves.abort_obsolete_moves()


def read_log_bytes(partition: Partition) -> bytes:
    """Return all bytes that consumers can read."""
    return read_all(partition.log)


def normalized_dir_names(path: Path) -> list[str]:
    """List the partition directory names with their unique ids removed."""
    names = [name for name in os.listdir(path) if os.path.isdir(path / name)]
    return sorted(name.split(".")[0] + name[name.rindex("-") :] * ("." in name) for name in names)


def cleaner_pause_count(harness: LogDirMoveHarness, topic: str) -> int:
    """Return the partition's pause count in the log cleaner."""
    return harness.cleaner._pause_counts[TopicPartition(topic, 0)]
