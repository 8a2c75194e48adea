"""Journaled partitions in two log directories on a CrashFS. All I/O runs on the event loop, under test control."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

from odradek.broker.partition.acknowledgement import DONE
from odradek.broker.partition.journal import Journal
from odradek.broker.partition.partition import Partition
from odradek.config.views import LogConfig
from odradek.storage.dirs.manager import LogManager
from odradek.storage.env.disk import Disk
from odradek.storage.env.disk_fs import DiskFileSystem
from odradek.storage.env.posix import PosixFileSystem
from odradek.storage.env.threads import Threads
from odradek.storage.types import TopicPartition
from tests.support.formats.batches import parse_records
from tests.support.harnesses.log_dir_moves import LogDirMoveHarness
from tests.support.harnesses.partition_host import NODE_ID
from tests.support.runner.sweeps import SEED, sized
from tests.support.runner.waiting import settle
from tests.support.sim.crash_fs import CrashFS
from tests.support.sim.faulty_fs import FaultyFS
from tests.support.sim.logs import read_all
from tests.support.sim.rng import SeededRng

DIR_NAMES = ("a", "b")


def create_config(**fields: Any) -> LogConfig:
    return LogConfig(**{"journal_enable": True, "segment_index_bytes": 1200} | fields)


def create_silent_journal() -> SimpleNamespace:
    """Return a `PartitionWal` that accepts every batch and never commits."""
    return SimpleNamespace(append=lambda *entry: True, request_commit=lambda: None)


class JournalThread(Threads):
    """Replaces a journal's thread and its queue. Calls run in the next event loop iteration unless they are held."""

    def __init__(self) -> None:
        self.is_held = False
        self.calls: list[Callable[[], None]] = []

    def start(self, name: str, function: Callable[[], object]) -> Any:
        assert name == "journal"

    def monotonic_s(self) -> float:
        """Writes take no time, so that a busy machine causes no commit delay."""
        return 0.0

    def create_queue(self) -> JournalThread:
        return self

    def put(self, call: Callable[[], None] | None) -> None:
        if call is not None:
            self.calls.append(call)
        if not self.is_held:
            self.release()

    def release(self) -> None:
        """Run the calls that are held now."""
        while self.calls:
            asyncio.get_running_loop().call_soon(self.calls.pop(0))


class JournalHarness(LogDirMoveHarness):
    """`journal` and `log_dir` belong to the first directory, in which topics are created."""

    def __init__(self, tmp_path: Path, crash_fs: CrashFS | None = None) -> None:
        self._image = tmp_path / "image"
        self.paths = [tmp_path / "disk" / name for name in DIR_NAMES]
        for path in self.paths:
            path.mkdir(parents=True, exist_ok=True)
        self.crash_fs = crash_fs or CrashFS(str(tmp_path / "disk"), direct_block_bytes=512)
        self.faults: Any = FaultyFS(self.crash_fs)
        self.thread = JournalThread()
        disks = [Disk(str(path), threads=self.thread) for path in self.paths]
        super().__init__(*self.paths, fs=DiskFileSystem(self.faults, disks, Mock()), page_cache_bytes=0)
        for log_dir in self.logs.dirs:
            log_dir.disk.journal_file_bytes = 1 << 20
            self.disk.journals[log_dir.disk] = Journal(
                fs=self.host.fs,
                log_dir=log_dir,
                flusher=self.disk.flusher,
                executors=self.executors,
                first_generation=1,
                on_failure=self.host.manager.handle_storage_failure,
            )
        self.log_dir = self.logs.dirs[0]
        self.journal = self.disk.journals[self.log_dir.disk]

    async def create_topic(self, name: str = "t", **config: Any) -> Partition:
        """Create a partition with one flushed record, so that its later appends use the journal."""
        partition = self.create(name, self.paths[0], batches=0, config=create_config(**config))
        await self.produce(partition)
        return partition

    def create_new_topic(self, name: str = "t", *, incarnation: int = 1, **config: Any) -> Partition:
        """Create an empty partition that is listed in `first-flushes`, as a broker does."""
        tp = TopicPartition(name, 0)
        self.logs.set_preferred_dir(tp, self.log_dir.path)
        partition = self.host.create(name, incarnation=incarnation, config=create_config(**config))
        self.log_dir.record_new_logs({tp: partition.topic_id})
        partition.acknowledgement.attach(partition.log)  # a broker creates the partition after that step
        return partition

    async def produce(self, partition: Partition, count: int = 1) -> None:
        """Append distinct records, and wait for each one as acks=all does."""
        for _ in range(count):
            self.append(partition, b"%s %100d" % (partition.topic_id, partition.log.log_end_offset))
            await self.wait_for_acknowledgement(partition)

    async def wait_for_acknowledgement(self, partition: Partition) -> None:
        await self.run_until(lambda: partition.acknowledgement.check(partition.log.log_end_offset, -1) == DONE)

    def hold_flushes(self) -> None:
        self.executors.is_blocked = lambda pool: True

    async def release(self) -> None:
        """Stop holding flushes and journal writes."""
        self.thread.is_held, self.executors.is_blocked = False, lambda pool: False
        self.thread.release()
        self.executors.release(len(self.executors.waiting))
        await settle()

    def list_files(self) -> list[Path]:
        return sorted(self.paths[0].glob("*.journal*"))

    def check_power_failures(self, *partitions: Partition) -> None:
        """Check that a power failure now keeps the visible records, and adds only pending ones, without a gap."""
        for seed in (None, *range(SEED, SEED + sized(4, full=40))):
            self.crash_fs.write_crash_image(str(self._image), seed)
            paths = [str(self._image / name) for name in DIR_NAMES]
            logs = LogManager(PosixFileSystem(), self.clock, SeededRng(1), paths)
            logs.open_dirs(NODE_ID)
            logs.load_all(lambda tp: self.host.configs[tp.topic])
            try:
                assert not list(self._image.glob("*/*.journal*")), f"SEED={seed}"
                for partition in partitions:
                    before, log = partition.log, logs.logs[partition.tp]
                    log.advance_high_watermark(log.log_end_offset)
                    assert log.topic_id == before.topic_id, f"SEED={seed}"
                    assert log.log_start_offset == before.log_start_offset, f"SEED={seed}"
                    visible, recovered = parse_records(read_all(before)), parse_records(read_all(log))
                    assert recovered[: len(visible)] == visible, f"SEED={seed}"
                    assert len(recovered) - len(visible) == log.log_end_offset - before.high_watermark, f"SEED={seed}"
                    assert log.log_end_offset <= before.log_end_offset, f"SEED={seed}"
            finally:
                logs.close(clean=False)

    async def close(self) -> None:
        self.faults.faults.clear()
        await self.release()
        await super().close()
        await settle()
