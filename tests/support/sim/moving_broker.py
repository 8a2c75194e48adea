"""A broker simulation without networking, for crash tests of log directory moves.

It runs the real AlterReplicaLogDirs and storage code on CrashFS, a file system that simulates power failures. A run
ends when its scenario completes or the disk crashes, and the next run starts from the surviving state.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Awaitable, Callable, Mapping
from pathlib import Path
from typing import Any

from odradek.config.views import AlterLogDirsConfig, LogConfig
from odradek.protocol.records.builder import build_batch
from odradek.storage.checkpoints.checkpoint_file import replace_file
from odradek.storage.producers.verification import VERIFICATION_DISABLED
from odradek.storage.types import AppendOrigin, TopicPartition
from tests.support.harnesses.clocks import NOW_MS
from tests.support.harnesses.log_dir_moves import LogDirMoveHarness
from tests.support.runner.waiting import settle
from tests.support.sim.crash_fs import CrashFS, SimulatedCrash
from tests.support.sim.log_model import StoredBatch, stored_batches
from tests.support.sim.logs import read_all

TOPIC = "t"
TP = TopicPartition(TOPIC, 0)
DIRECTORIES = ("a", "b", "c")
METADATA = "metadata"
CONFIG = LogConfig(
    segment_bytes=900,
    segment_index_bytes=1200,
    index_interval_bytes=200,
    file_delete_delay_ms=1_000,
    retention_ms=-1,
    writeback_window_bytes=0,
)
MOVE_CONFIG = AlterLogDirsConfig(threads=1, backoff_ms=0, chunk_bytes=400)
MAX_SCENARIO_ITERATIONS = 20_000
PRODUCER_ID = 7


class PartitionHistory:
    """The appends and acknowledgements of the partition across all runs."""

    def __init__(self) -> None:
        self.stored: list[StoredBatch] = []  # every batch, as it was stored
        self.in_flight_value: bytes | None = None  # the value of a batch whose append has not returned
        self.durable_end = 0  # everything below was flushed
        self.visible_end = 0  # everything below was readable and therefore acknowledged
        self.acked_log_start = 0  # highest acknowledged DeleteRecords offset
        self.requested_log_start = 0  # highest requested DeleteRecords offset
        self.setup_call_count = 0  # file system calls before the first move

    @property
    def end(self) -> int:
        return self.stored[-1].last + 1 if self.stored else 0


class MovingBroker(LogDirMoveHarness):
    """One run of the broker. Call `start` first."""

    def __init__(
        self, root: Path, fs: CrashFS, history: PartitionHistory, *, config: LogConfig = CONFIG, seed: int
    ) -> None:
        self.root = root
        self.history = history
        super().__init__(*(root / name for name in DIRECTORIES), config=MOVE_CONFIG, fs=fs, seed=seed)
        self.fs = fs
        self.host.configs[TOPIC] = config
        self._metadata = str(root / METADATA / "file")

    @property
    def partition(self) -> Any:
        return self.host.manager.get(*TP)

    async def start(self) -> None:
        """Load the log, record its directory, become leader and resume any move."""
        if self.fs.exists(self._metadata):
            metadata = json.loads(self.fs.read_file(self._metadata))
            log_dir = self.logs.dir_for_partition(TP)
            directory_id = bytes.fromhex(metadata["directory"]) if log_dir is None else log_dir.directory_id
            self._write_metadata(metadata["epoch"] + 1, directory_id)
            self.host.publish_initial_image({TOPIC: 1}, self._epoch, directory_id=directory_id)
        else:
            self.logs.set_preferred_dir(TP, str(self.root / DIRECTORIES[0]))
            self.host.create(TOPIC)
            log_dir = self.logs.dir_for_partition(TP)
            assert log_dir is not None
            self._write_metadata(0, log_dir.directory_id)
        await self.moves.start()

    def _write_metadata(self, epoch: int, directory_id: bytes) -> None:
        self._epoch = epoch
        content = {"epoch": epoch, "directory": directory_id.hex()}
        replace_file(self.fs, self._metadata, json.dumps(content).encode())  # type: ignore[arg-type]

    async def _assign(self, directories: Mapping[TopicPartition, bytes]) -> None:
        await asyncio.sleep(0)
        self._write_metadata(self._epoch, directories[TP])

    # --- client operations ---

    def produce(self, *, is_idempotent: bool = False, is_transactional: bool = False) -> None:
        """Append a batch of two records, unless appends are paused."""
        partition, history = self.partition, self.history
        if not partition.admission.has_append_capacity:
            return
        value = b"%d" % history.end
        fields: dict[str, Any] = {}
        if is_idempotent or is_transactional:
            fields = {"producer_id": PRODUCER_ID + is_transactional, "producer_epoch": 0}
            fields |= {
                "base_sequence": self._next_sequence(fields["producer_id"]),
                "is_transactional": is_transactional,
            }
        batch = build_batch([(b"k", value), (b"l", value * 10)], timestamp=NOW_MS + history.end, **fields)
        history.in_flight_value = value
        with partition.log.transactions.use_guard(VERIFICATION_DISABLED):
            result = partition.append(batch)
        assert result.base_offset == history.end
        self._record_append(result.base_offset)

    def end_transaction(self, marker: bytes) -> None:
        """Append a control batch, unless appends are paused."""
        if self.partition.admission.has_append_capacity:
            self.history.in_flight_value = b""
            result = self.partition.append(marker, origin=AppendOrigin.COORDINATOR)
            self._record_append(result.base_offset)

    def _next_sequence(self, producer_id: int) -> int:
        sent = [
            batch.header.base_sequence + len(batch.records)
            for batch in self.history.stored
            if batch.header.producer_id == producer_id and not batch.header.is_control
        ]
        return sent[-1] if sent else 0

    def _record_append(self, base_offset: int) -> None:
        log = self.partition.log
        result = log.read(base_offset, max_bytes=1, max_offset=log.log_end_offset, min_one_batch=True)
        self.history.stored += stored_batches(bytes(result.region.read()))
        result.region.release()
        self.history.in_flight_value = None
        self._record_offsets()

    async def delete_records(self, offset: int) -> None:
        """Durably delete the records below an offset."""
        await self.run_until(
            lambda: self.partition.admission.has_append_capacity and self.partition.log.high_watermark >= offset
        )
        self.history.requested_log_start = offset
        self.partition.delete_records(offset)
        await self.checkpoints.checkpoint_log_start_offsets()
        self.history.acked_log_start = max(self.history.acked_log_start, offset)

    async def apply_retention(self) -> None:
        """Delete the segments below the log start offset."""
        partition = self.partition
        await self.run_until(lambda: partition.admission.has_append_capacity)
        while (deletion := partition.log.delete_old_segments(self.clock.now_ms())) is not None:
            deletion.rename()
            partition.log.complete_deletion(deletion)

    # --- running ---

    async def run_scenario(self, scenario: Callable[[MovingBroker], Awaitable[None]]) -> None:
        """Start the broker and run a scenario, raising SimulatedCrash if the disk crashes first."""
        task = asyncio.ensure_future(self._start_and_run(scenario))
        for _ in range(MAX_SCENARIO_ITERATIONS):
            if task.done() or self.fs.has_crashed:
                break
            self._record_offsets()
            await asyncio.sleep(0)
        else:
            raise AssertionError("the scenario did not finish")
        if self.fs.has_crashed:
            task.cancel()
            raise SimulatedCrash
        await task
        self._record_offsets()

    async def _start_and_run(self, scenario: Callable[[MovingBroker], Awaitable[None]]) -> None:
        await self.start()
        await scenario(self)

    def _record_offsets(self) -> None:
        partition, history = self.host.manager.find(TP), self.history
        if partition is not None:
            history.durable_end = max(history.durable_end, partition.log.recovery_point)
            history.visible_end = max(history.visible_end, partition.log.high_watermark)

    async def wait_until_visible(self) -> None:
        """Wait until all appended records are readable."""
        await self.run_until(lambda: self.partition.log.high_watermark == self.history.end)

    async def wait_until_idle(self) -> None:
        """Wait for all moves to finish, then purge deleted logs and rewrite the checkpoints."""
        await self.run_until(lambda: not self.moves.active_moves(), MAX_SCENARIO_ITERATIONS)
        await settle(20)
        self.clock.wall_ms += CONFIG.file_delete_delay_ms
        await self.checkpoints.purge()
        await self.checkpoints.checkpoint_all()

    def readable_batches(self) -> list[StoredBatch]:
        """Return the batches that consumers can read."""
        return stored_batches(read_all(self.partition.log))

    def partition_dirs(self) -> list[str]:
        """Return the relative path of every directory that belongs to the partition."""
        return [f"{name}/{path.name}" for name in DIRECTORIES for path in (self.root / name).glob(f"{TP}*")]
