"""State and primitives for randomized, model-based log simulations.

A step is one random operation that is applied to both a real log and its reference model. All randomness comes from one
generator, so a seed reproduces a run. See log_steps, log_cleaning and log_restarts for the steps, log_checks for the
assertions and log_runner for the main loop.
"""

from __future__ import annotations

import os
import random
from collections.abc import Callable, Mapping, Sequence

from odradek.config.constants import LONG_MAX
from odradek.config.views import LogConfig
from odradek.protocol.records.batch import LOG_APPEND_TIME_BIT
from odradek.protocol.records.builder import build_batch
from odradek.storage.dirs.manager import LogManager
from odradek.storage.log.retention import SegmentDeletion
from odradek.storage.types import AppendOrigin
from tests.support.harnesses.clocks import ManualClock
from tests.support.sim.crash_fs import CrashFS
from tests.support.sim.log_model import LogModel, StoredBatch, replay, stored_batches
from tests.support.sim.logs import TP
from tests.support.sim.rng import SeededRng

IDEMPOTENT_PRODUCER_IDS, TRANSACTIONAL_PRODUCER_IDS = (1, 2), (11, 12, 13)
TOPIC_ID = bytes(range(16))
CONFIG = LogConfig(
    segment_bytes=1500,
    segment_ms=40_000,
    index_interval_bytes=150,
    segment_index_bytes=4096,
    retention_ms=60_000,
    retention_bytes=6000,
    file_delete_delay_ms=5000,
    delete_retention_ms=10_000,
    message_timestamp_after_max_ms=LONG_MAX,
    max_message_bytes=1200,
    writeback_window_bytes=0,
)
"""Small limits, so that segment rolls, full indexes and deletions are frequent."""

CONFIG_CHOICES: dict[str, Sequence[object]] = {
    "segment_bytes": (1300, 1500, 2500, 5000),
    "segment_ms": (5000, 40_000, 604_800_000),
    "segment_jitter_ms": (0, 1000),
    "segment_index_bytes": (36, 60, 4096),
    "index_interval_bytes": (0, 150, 4096),
    "preallocate": (False, True),
    "tail_cache_bytes": (0, 300, 1 << 20),
    "flush_messages": (1, 5, LONG_MAX),
    "flush_ms": (0, 2000, LONG_MAX),
    "flush_on_append": (False, False, True),
    "validate_on_open": (False, True),
    "retention_ms": (-1, 0, 20_000, 60_000),
    "retention_bytes": (-1, 0, 4000, 8000),
    "file_delete_delay_ms": (0, 5000),
    "cleanup_policy": tuple(map(frozenset, (["delete"], ["compact"], ["compact"], ["compact", "delete"], []))),
    "delete_retention_ms": (0, 10_000),
    "min_compaction_lag_ms": (0, 0, 5000),
    "max_compaction_lag_ms": (3000, LONG_MAX),
    "compression_type": ("producer", "producer", "producer", "uncompressed", "gzip", "snappy", "lz4", "zstd"),
    "message_timestamp_type": ("CreateTime", "CreateTime", "LogAppendTime"),
    "writeback_window_bytes": (0, 700),
    "page_cache_budget_bytes": (None, 4096),
    "timestamp_scan_window_bytes": (1, 200, 65536),
    "read_buffer_cap_bytes": (1, 4096),
}

Rows = list[tuple[bytes, bytes | None, list[tuple[str, bytes]], int]]  # key, value, headers, timestamp


class LogSimulation:
    """A log, its reference model and the operations that apply to both."""

    initial_config = CONFIG
    config_choices: Mapping[str, Sequence[object]] = CONFIG_CHOICES

    def __init__(
        self, root: str, rng: random.Random, *, direct_block_bytes: int | None, defers_direct_writes: bool
    ) -> None:
        self.rng = rng
        self.clock = ManualClock()
        self.model = LogModel()
        self.config = self.initial_config
        self.epoch = 0
        self.trace: list[str] = []  # executed steps, reported on failure
        self.root = root
        self.incarnation = 0  # incremented by each machine crash; names the current disk image
        self.direct_block_bytes = direct_block_bytes
        self.defers_direct_writes = defers_direct_writes
        self.is_lagging = False  # the high watermark is frozen
        self.in_flight_append: tuple[int, Rows] | None = None  # may survive a crash although it never returned
        self.current_step = ""
        self.acked_log_start = 0  # lower bound for the log start offset after a restart
        self.requested_log_start = 0  # the corresponding upper bound
        self.requested_local_start = 0  # upper bound for a tiered log's local log start offset after a restart
        self.epochs_valid_from = 0  # deleted records that reappear after a crash may have no epoch entry
        self.cleaned_end_offset = 0
        self.may_lose_producer_state = False  # producer state may lag behind the latest batch
        self.is_writeback_due = False
        self.is_writing = False
        self.is_flushing = False
        self.fs = self.new_fs()
        self.manager = self._new_manager()
        self.log = self.manager.create(TP, TOPIC_ID, self.config)
        self.log.flush()
        self._attach_log()

    @property
    def path(self) -> str:
        return os.path.join(self.root, str(self.incarnation))

    @property
    def directories(self) -> list[str]:
        """The log directories, one of which contains the log."""
        return [self.path]

    @property
    def was_clean(self) -> bool:
        """Whether the log's directory was shut down cleanly before the last startup."""
        return self.manager.dir_for_partition(TP).had_clean_shutdown  # type: ignore[union-attr]

    def new_fs(self) -> CrashFS:
        for path in self.directories:
            os.makedirs(path, exist_ok=True)
        return CrashFS(self.path, direct_block_bytes=self.direct_block_bytes)

    def _new_manager(self) -> LogManager:
        manager = LogManager(self.fs, self.clock, SeededRng(self.rng.randrange(1 << 30)), self.directories)
        manager.open_dirs(1, "cluster")
        manager.load_all(lambda tp: self.config)
        return manager

    def reopen(self) -> None:
        self.manager = self._new_manager()
        self.log = self.manager.logs[TP]
        self._attach_log()

    def _attach_log(self) -> None:
        self.is_writing = self.is_flushing = False
        self.pending_deletion: tuple[SegmentDeletion, bool] | None = None
        if self.defers_direct_writes:
            self.log.direct_writes.enable_deferred_writes()
        self.log.durability.set_callbacks(on_rolled=lambda: None, on_writeback_due=self._on_writeback_due)

    def _on_writeback_due(self) -> None:
        self.is_writeback_due = True

    def has_producer(self, producer_id: int) -> bool:
        return producer_id in {entry.producer_id for entry in self.log.active_producers()}

    def finish_deletion(self) -> None:
        if self.pending_deletion is not None:
            (deletion, _), self.pending_deletion = self.pending_deletion, None
            deletion.rename()
            self.log.complete_deletion(deletion)
            if not self.config.remote_storage_enable:
                self.acked_log_start = max(self.acked_log_start, self.segment_base_offsets()[0])

    def maybe_interleave(self, steps: Sequence[Step]) -> None:
        """Randomly run one of `steps` in the middle of the current step."""
        if self.rng.random() < 0.3:
            current_step, step = self.current_step, self.rng.choice(steps)
            self.trace.append("- " + step.__name__)
            step(self)
            self.current_step = current_step

    def random_rows(self) -> Rows:
        rng = self.rng
        has_time = rng.random() < 0.95
        rows = []
        for _ in range(rng.choice((1, 1, 2, 5))):
            key = b"%d" % rng.randint(0, 9)
            value = None if rng.random() < 0.15 else rng.randbytes(rng.choice((0, 5, 60)))
            timestamp = self.clock.now_ms() + rng.randint(-2000, 2000) if has_time else -1
            rows.append((key, value, [("h", b"x")], timestamp))
        return rows

    def next_producer_fields(self, producer_id: int, *, bump: bool = False) -> dict[str, int]:
        producer = replay(self.model.appended).producers.get(producer_id)
        epoch, sequence = producer.epoch if producer is not None else 0, 0
        for entry in self.log.active_producers():
            if entry.producer_id == producer_id:
                epoch, sequence = entry.producer_epoch, entry.last_sequence + 1  # 0 if its batches were deleted
        if bump:
            epoch, sequence = epoch + 1, 0
        return {"producer_id": producer_id, "producer_epoch": epoch, "base_sequence": sequence}

    def append(self, rows: Rows, **fields) -> None:
        if "producer_id" in fields:
            rows = [(*row[:3], self.clock.now_ms() if row[3] < 0 else row[3]) for row in rows]
        batch = build_batch(rows, **fields)
        self.in_flight_append = (self.model.end, [row[:2] for row in rows])
        stored = self.append_bytes(batch)
        if not stored.header.attributes & LOG_APPEND_TIME_BIT:
            assert [record.timestamp for record in stored.records] == [row[3] for row in rows]
        else:
            assert {record.timestamp for record in stored.records} == {self.clock.now_ms()}
        assert [record[2:] for record in stored.records] == [(row[0], row[1], (("h", b"x"),)) for row in rows]

    def append_bytes(self, batch: bytearray, origin: AppendOrigin = AppendOrigin.CLIENT) -> StoredBatch:
        if origin is AppendOrigin.COORDINATOR:
            self.in_flight_append = (
                self.model.end,
                [record[2:4] for record in stored_batches(bytes(batch))[0].records],
            )
        result = self.log.append(
            bytes(batch) if self.rng.random() < 0.5 else batch, leader_epoch=self.epoch, origin=origin
        )
        assert not result.is_duplicate and result.base_offset == self.model.end
        read_result = self.log.read(
            result.base_offset, max_bytes=1, max_offset=self.log.log_end_offset, min_one_batch=True
        )
        (stored,) = stored_batches(read_bytes(read_result))
        assert (stored.base, stored.last) == (result.base_offset, result.last_offset)
        assert stored.header.partition_leader_epoch == self.epoch
        self.model.add([stored])
        self._after_append()
        return stored

    def _after_append(self) -> None:
        self.in_flight_append = None
        if self.log.durability.is_flush_due(self.log.recovery_point):
            self.flush()
        self.advance_high_watermark()

    def flush(self) -> None:
        if self.is_writing or self.is_flushing:
            return  # the broker never overlaps a flush with a write or another flush
        self.log.flush()
        self.model.durable = self.log.recovery_point
        assert self.model.durable == self.model.end

    def advance_high_watermark(self) -> None:
        if not self.is_lagging:
            self.log.advance_high_watermark(self.model.end)
        if not self.log.direct_writes.has_unwritten and not self.is_lagging:
            assert self.log.high_watermark == self.model.end
        assert self.model.high_watermark <= self.log.high_watermark
        self.model.high_watermark = self.log.high_watermark

    def before_retention(self) -> None:
        """Update the model's retention limit. A hook for subclasses."""

    def deletable_end(self) -> int:
        """Return the highest offset that DeleteRecords may use."""
        return self.model.high_watermark

    def check_extra_invariants(self) -> None:
        """Check subclass-specific invariants after each step."""

    def finish(self) -> None:
        """Run subclass-specific checks at the end of the simulation."""

    def segment_base_offsets(self) -> list[int]:
        return [segment.base_offset for segment in self.log._state.segments]

    def read_segments(self) -> list[StoredBatch]:
        """Read all batches directly from the segments, bypassing the indexes and the reader."""
        return [
            batch
            for segment in self.log._state.segments
            for batch in stored_batches(bytes(segment.log.read(0, segment.log.size)))
        ]


def read_bytes(read_result) -> bytes:
    if read_result.region is None:
        return b""
    data = bytes(read_result.region.read())
    read_result.region.release()
    return data


Step = Callable[[LogSimulation], None]
