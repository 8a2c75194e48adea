"""Tests for parallel log loading and closing, and for progress reporting."""

from __future__ import annotations

import asyncio
import shutil
import threading
from collections.abc import Callable
from pathlib import Path

import pytest

from odradek.broker.background.recovery import MIN_SYNC_THREADS, PROGRESS_INTERVAL_MS, LogRecoveryManager
from odradek.broker.runtime.executors import Executors
from odradek.config.views import LogConfig
from odradek.storage.dirs.manager import LogManager
from odradek.storage.env.posix import PosixFileSystem
from odradek.storage.log.partition_log import PartitionLog
from odradek.storage.types import TopicPartition
from tests.support.harnesses.clocks import ManualClock
from tests.support.harnesses.journal import JournalHarness, create_config
from tests.support.sim.groups import run_inline
from tests.support.sim.logs import append, batch
from tests.support.sim.rng import SeededRng

CONFIG = LogConfig()


class _Timer:
    def __init__(self) -> None:
        self.is_cancelled = False

    def cancel(self) -> None:
        self.is_cancelled = True


class _Scheduler:
    """Records scheduled callbacks for the test to invoke."""

    def __init__(self) -> None:
        self.due: list[tuple[float, Callable[[], None], _Timer]] = []

    def call_later(self, delay_ms: float, callback: Callable[[], None]) -> _Timer:
        self.due.append((delay_ms, callback, _Timer()))
        return self.due[-1][2]


class Startup:
    """A log manager with opened directories, ready to load."""

    def __init__(self, *paths: Path, threads: int = 3, fs: PosixFileSystem | None = None) -> None:
        self.clock = ManualClock()
        self.logs = LogManager(fs or PosixFileSystem(), self.clock, SeededRng(1), [str(path) for path in paths])
        self.logs.open_dirs(1)
        self.scheduler = _Scheduler()
        self.executors = Executors()
        self.recovery = LogRecoveryManager(
            self.logs,
            self.executors,
            self.scheduler,  # type: ignore[arg-type]
            threads,
            self.clock.monotonic_ns,
        )


def create_logs_and_crash(*paths: Path, count: int = 20) -> None:
    """Create logs of different sizes, then shut down uncleanly."""
    startup = Startup(*paths)
    startup.logs.load_all(lambda tp: CONFIG)
    for number in range(count):
        log = startup.logs.create(TopicPartition("t", number), bytes(16), CONFIG)
        for _ in range(number + 1):
            append(log)
    startup.logs.close(clean=False)


def snapshot_state(logs: LogManager) -> list[tuple[TopicPartition, str, int, int]]:
    return [(tp, log.path, log.log_end_offset, log.recovery_point) for tp, log in logs.logs.items()]


async def test_parallel_loading_matches_sequential_loading(tmp_path: Path) -> None:
    paths = [tmp_path / name for name in "abc"]
    create_logs_and_crash(*paths)
    sequential = Startup(*paths)
    sequential.logs.load_all(lambda tp: CONFIG)
    expected, scanned = snapshot_state(sequential.logs), sequential.logs.stats.scanned_bytes
    sequential.logs.close(clean=False)
    assert len(expected) == 20
    for threads in (1, 2, 7):
        startup = Startup(*paths, threads=threads)
        await startup.recovery.load(lambda tp: CONFIG, run_inline)
        assert snapshot_state(startup.logs) == expected
        assert startup.logs.stats.scanned_bytes == scanned == 210 * len(batch())
        assert [len(loader.worker_progress) for loader in startup.recovery.loaders] == [threads] * 3
        assert startup.recovery.describe_progress() == ""
        startup.logs.close(clean=False)


async def test_slow_startup_logs_progress(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    create_logs_and_crash(tmp_path, count=3)
    startup = Startup(tmp_path, threads=1)
    seen, loop = [], asyncio.get_running_loop()

    async def report_progress() -> None:
        startup.clock.wall_ms += 1_000
        ((delay_ms, report, _),) = startup.scheduler.due[-1:]
        assert delay_ms == PROGRESS_INTERVAL_MS
        report()
        seen.append(startup.recovery.describe_progress())

    def record_progress(tp: TopicPartition) -> LogConfig:
        asyncio.run_coroutine_threadsafe(report_progress(), loop).result()
        return CONFIG

    with caplog.at_level("INFO"):
        await startup.recovery.load(record_progress, run_inline)
    size = len(batch())
    prefix = (
        f"dir={tmp_path} remaining_logs={{}} total_logs=3 scanned_bytes={{}} total_bytes={6 * size} "
        f"rate_bytes_per_s={{}}"
    )
    assert seen == [
        prefix.format(3, 0, 0),
        prefix.format(2, size, size // 2) + " eta_s=10",
        prefix.format(1, 3 * size, size) + " eta_s=3",
    ]
    lines = [record.getMessage() for record in caplog.records]
    assert [line for line in lines if line.startswith("loading logs")] == [f"loading logs {line}" for line in seen]
    assert (
        f"logs loaded dir={tmp_path} count=3 clean=False scanned_bytes={6 * size} truncated_bytes=0 took_s=3.000"
        in lines
    )
    assert startup.scheduler.due[-1][2].is_cancelled
    assert startup.recovery.elapsed_seconds == 3.0
    startup.clock.wall_ms += 60_000
    assert startup.recovery.elapsed_seconds == 3.0
    startup.logs.close(clean=False)


@pytest.mark.parametrize(("configured", "closing"), [(2, MIN_SYNC_THREADS), (12, 12)])
async def test_close_runs_in_parallel_and_writes_clean_shutdown_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, configured: int, closing: int
) -> None:
    create_logs_and_crash(tmp_path, count=closing)
    startup = Startup(tmp_path, threads=1)
    await startup.recovery.load(lambda tp: CONFIG, run_inline)
    logs = list(startup.logs.logs.values())
    barrier = threading.Barrier(closing)
    close = PartitionLog.close

    def close_at_barrier(log: PartitionLog) -> None:
        barrier.wait(10)  # blocks until all threads have arrived
        close(log)

    monkeypatch.setattr(PartitionLog, "close", close_at_barrier)
    startup.recovery.thread_count = configured
    await startup.recovery.close()
    assert all(log.is_closed for log in logs)
    assert startup.logs.dirs[0].is_online
    restarted = Startup(tmp_path)
    await restarted.recovery.load(lambda tp: CONFIG, run_inline)
    assert restarted.recovery.loaders[0].had_clean_shutdown
    restarted.logs.close(clean=False)


@pytest.mark.parametrize("fails", [False, True])
async def test_replayed_logs_are_synced_in_parallel_before_the_journal_is_deleted(tmp_path: Path, fails: bool) -> None:
    node, seen = JournalHarness(tmp_path), []
    for number in range(2 * MIN_SYNC_THREADS):
        await node.produce(await node.create_topic(f"t{number}"))
    directory = shutil.copytree(node.paths[0], tmp_path / "killed")
    await node.close()
    barrier = threading.Barrier(MIN_SYNC_THREADS, lambda: seen.append(startup.recovery.describe_progress()))

    def run_sync(sync: object, fd: int, path: str) -> None:
        if path.endswith(".log"):
            barrier.wait(10)
            if fails:
                raise OSError("injected")

    startup = Startup(directory, threads=1, fs=PosixFileSystem(run_sync))
    await startup.recovery.load(lambda tp: create_config(), run_inline)
    assert f"logs_to_sync={MIN_SYNC_THREADS}" in seen[0]
    assert any(directory.glob("*.journal")) == fails != startup.logs.dirs[0].is_online
    assert all(log.durability.is_directory_durable for log in startup.logs.logs.values())  # appends need no flush
    startup.logs.close(clean=False)
