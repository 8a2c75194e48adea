"""A log cleaner over real logs, with fake worker processes that run in-process under test control."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

from odradek.broker.background.cleaner.child import CleanerProcessDied, CleaningFailed
from odradek.broker.background.cleaner.ipc import CleanFailure, CleanRequest
from odradek.broker.background.cleaner.log_cleaner import CleanerWorkerFactory, LogCleaner
from odradek.broker.background.cleaner.process import run_task
from odradek.broker.partition.partition import Partition
from odradek.broker.runtime.executors import Pool
from odradek.config.views import CleanerConfig, LogConfig
from odradek.protocol.records.builder import build_batch
from odradek.protocol.records.record import Record
from odradek.storage.compaction.rewrite import clean_segments
from odradek.storage.compaction.task import CleaningProgress
from odradek.storage.env.disk import Disk
from tests.support.harnesses.clocks import NOW_MS
from tests.support.harnesses.partition_host import PartitionHost
from tests.support.runner.waiting import settle
from tests.support.sim.compaction import stored_records
from tests.support.sim.logs import read_all
from tests.support.sim.rng import SeededRng

COMPACT = LogConfig(cleanup_policy=frozenset({"compact"}), file_delete_delay_ms=0)


class InlineExecutors:
    """Runs executor calls on the event loop, invoking a test hook before each."""

    def __init__(self) -> None:
        self.before: Callable[[Any], None] = lambda call: None

    async def run(self, pool: Pool, call: Callable[[], Any], **disks: Disk) -> Any:
        self.before(call)
        await asyncio.sleep(0)
        return call()


class FakeCleanerWorker:
    """An in-process replacement for a cleaner worker process."""

    def __init__(self, harness: CleanerHarness) -> None:
        self.harness = harness
        self.is_alive = True
        self.request: CleanRequest | None = None
        self.rates: list[float] = []
        self.report: Callable[[CleaningProgress], None] = lambda progress: None
        self.has_exited = False
        self._release: asyncio.Future[None] | None = None

    async def clean(self, request: CleanRequest, on_progress: Callable[[CleaningProgress], None]) -> Any:
        """Run the cleaning task once the test releases it."""
        if not self.is_alive:
            raise CleanerProcessDied("killed")
        self.request, self.report = request, on_progress
        self.rates = [request.bytes_per_second]
        self._release = asyncio.get_running_loop().create_future()
        if not self.harness.blocks_tasks:
            self._release.set_result(None)
        await self._release
        self.harness.passes.append(request.task.tp.topic)
        fs, clock = self.harness.hosted.fs, self.harness.hosted.clock
        outcome = run_task(lambda: clean_segments(request.task, fs, clock, report=on_progress))
        if isinstance(outcome, CleanFailure):
            raise CleaningFailed(*outcome)
        return outcome.result

    def proceed(self, failure: Exception | None = None) -> None:
        """Release the blocked task, or fail it with the given exception."""
        assert self._release is not None
        if failure is None:
            self._release.set_result(None)
        else:
            self._release.set_exception(failure)

    def set_rate(self, bytes_per_second: float) -> None:
        self.rates.append(bytes_per_second)

    def kill(self) -> None:
        self.is_alive = False
        if self._release is not None and not self._release.done():
            self._release.set_exception(CleanerProcessDied("killed"))

    async def wait_closed(self) -> None:
        assert not self.is_alive
        self.has_exited = True


class CleanerHarness:
    """A log cleaner with its logs and a record of its activity."""

    def __init__(self, hosted: PartitionHost, start_worker: CleanerWorkerFactory | None = None) -> None:
        self.hosted = hosted
        self.executors: Any = InlineExecutors()
        self.config = CleanerConfig(dedupe_buffer_size=1 << 22, io_buffer_size=1 << 15)
        self.workers: list[FakeCleanerWorker] = []
        self.blocks_tasks = False  # if set, tasks wait for proceed()
        self.spawn_error: OSError | None = None  # raised when starting a worker
        self.passes: list[str] = []  # topics in the order they were cleaned
        self.after_pass_calls: list[tuple[str, bool]] = []  # (topic, is_cleaning) after each completed pass
        self.cleaner = LogCleaner(
            logs=hosted.logs,
            partitions=hosted.manager,
            executors=self.executors,
            clock=hosted.clock,
            rng=SeededRng(5),
            config=lambda: self.config,
            start_child=start_worker or self._start,
            after_pass=self._after_pass,
        )

    async def _start(self) -> FakeCleanerWorker:
        if self.spawn_error is not None:
            raise self.spawn_error
        worker = FakeCleanerWorker(self)
        self.workers.append(worker)
        return worker

    async def _after_pass(self, partition: Partition) -> None:
        self.after_pass_calls.append((partition.tp[0], self.cleaner.is_cleaning(partition.tp)))

    def create(self, topic: str, *, segments: int = 3, config: LogConfig = COMPACT, keys: int = 2) -> Partition:
        """Create a log with an active segment and sealed segments that repeat a few keys."""
        partition = self.hosted.create(topic, config=config)
        for _ in range(segments):
            self.fill(partition, keys)
        return partition

    def fill(self, partition: Partition, keys: int = 2, rounds: int = 10) -> None:
        """Append records and roll the segment."""
        for number in range(rounds):
            records = [(b"%d" % key, b"%d" % number) for key in range(keys)]
            partition.append(build_batch(records, timestamp=NOW_MS))
        partition.log.roll()

    def tp(self, topic: str) -> Any:
        return self.hosted.manager.get(topic, 0).tp

    async def scan(self) -> None:
        """Trigger a cleaner scan and run the resulting passes until they finish or block."""
        await self.cleaner.scan()
        await settle()

    async def finish(self) -> None:
        """Run all passes in progress to completion."""
        for worker in self.workers:
            if worker._release is not None and not worker._release.done():
                worker.proceed()
        while self.cleaner.running_count:
            await settle(1)
        await settle()

    def records(self, topic: str) -> list[Record]:
        return stored_records(read_all(self.hosted.manager.get(topic, 0).log))

    def leftovers(self, topic: str) -> list[str]:
        """Return the names of leftover .cleaned and .swap files."""
        names = self.hosted.log_path(topic).iterdir()
        return sorted(path.name for path in names if path.suffix in (".cleaned", ".swap"))
