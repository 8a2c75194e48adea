"""Model-based test of compaction with random keys, tombstones, codecs, transactions and offset map sizes.

After each cleaning:

- Each stored record equals the one appended at its offset, and batches keep their order and offset ranges.
- A read_committed consumer sees the same final value for every key.
- Tombstones are removed only after delete.retention.ms.
- Records above the cleaned range are kept, and records superseded within it are removed.
"""

from __future__ import annotations

import random
import shutil
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from pathlib import Path

from hypothesis import given, settings
from hypothesis import strategies as st

from odradek.config.views import LogConfig
from odradek.protocol.records.batch import has_valid_crc, iter_batches
from odradek.protocol.records.builder import build_batch
from odradek.protocol.records.record import Record, iter_records
from odradek.storage.compaction.offset_map import SLOT_BYTES
from odradek.storage.env.posix import PosixFileSystem
from odradek.storage.log.partition_log import PartitionLog
from tests.support.harnesses.clocks import ManualClock
from tests.support.runner.sweeps import sized
from tests.support.sim.compaction import SMALL_CLEANER_CONFIG, clean
from tests.support.sim.logs import TP, append_marker, offset_for_timestamp, read_all
from tests.support.sim.rng import SeededRng

DELETE_RETENTION_MS = 1000
PRODUCERS = (1, 2)
CONFIG = LogConfig(
    segment_bytes=1500,
    index_interval_bytes=150,
    segment_index_bytes=4096,
    cleanup_policy=frozenset({"compact"}),
    delete_retention_ms=DELETE_RETENTION_MS,
    message_timestamp_after_max_ms=(1 << 63) - 1,
)
APPEND_TIME = replace(CONFIG, message_timestamp_type="LogAppendTime")

STEP_WEIGHTS = {
    "plain": 6,
    "idempotent": 2,
    "transactional": 5,
    "end": 4,
    "roll": 5,
    "time": 2,
    "clean": 4,
    "restart": 1,
}
STEPS = 60


def random_steps(rand: random.Random) -> Iterator[tuple[str, int, int]]:
    """Yield random (kind, variant, amount) steps."""
    for _ in range(STEPS):
        (kind,) = rand.choices([*STEP_WEIGHTS], [*STEP_WEIGHTS.values()])
        yield kind, rand.randint(0, 4), rand.choice((2, 3, 5, 9, 12, 100))


@dataclass
class Model:
    """All appended records, transaction outcomes and cleaner progress."""

    records: dict[int, Record] = field(default_factory=dict)
    ranges: list[tuple[int, int]] = field(default_factory=list)  # (base, last offset) of all batches
    pending: dict[int, list[int]] = field(default_factory=lambda: {producer: [] for producer in PRODUCERS})
    aborted: set[int] = field(default_factory=set)
    sequences: dict[int, int] = field(default_factory=dict)
    checkpoint: int = 0
    delete_horizons: dict[int, int] = field(default_factory=dict)  # tombstone offset -> earliest removal time

    def add(self, batch: bytes) -> list[int]:
        """Add a stored batch and return the offsets of its records."""
        header = next(header for _, header in iter_batches(batch))
        self.ranges.append((header.base_offset, header.last_offset))
        added = {record.offset: record for record in iter_records(batch)}
        self.records.update(added)
        return list(added)

    def newest(self, below: int | None = None, from_offset: int = 0) -> dict[bytes, int]:
        """Return key → offset of its newest record that is not aborted."""
        result = {}
        for offset, record in self.records.items():
            if offset not in self.aborted and from_offset <= offset and (below is None or offset < below):
                result[record.key] = offset
        return result


class Driver:
    """Applies steps to both the log and the model."""

    def __init__(self, root: Path, rand: random.Random) -> None:
        self.root = root
        self.rand = rand
        self.fs = PosixFileSystem()
        self.clock = ManualClock()
        self.model = Model()
        self.log = self.open(clean=True)

    def open(self, *, clean: bool) -> PartitionLog:
        return PartitionLog.open(
            self.fs,
            self.clock,
            SeededRng(1),
            str(self.root / "t-0"),
            TP,
            CONFIG,
            high_watermark=1 << 60,
            recovery_point=0,
            clean=clean,
        )

    def step(self, kind: str, variant: int, amount: int) -> None:
        producer = PRODUCERS[variant % len(PRODUCERS)]
        if kind == "plain":
            self.append(codec=variant)
        elif kind == "idempotent":
            self.append(codec=variant, producer_id=9)
        elif kind == "transactional":
            self.model.pending[producer] += self.append(producer_id=producer, is_transactional=True)
        elif kind == "end":
            self.end(producer, is_abort=amount < 9)
        elif kind == "roll":
            self.log.roll()
        elif kind == "time":
            self.clock.wall_ms += amount * DELETE_RETENTION_MS // 9
        elif kind == "clean":
            self.clean(slots=amount)
        else:
            self.restart(clean=variant % 2 == 0)

    def append(self, **fields) -> list[int]:
        rows = [self.row() for _ in range(self.rand.randint(1, 6))]
        if "producer_id" in fields:
            producer = fields["producer_id"]
            fields |= {"producer_epoch": 0, "base_sequence": self.model.sequences.get(producer, 0)}
            self.model.sequences[producer] = fields["base_sequence"] + len(rows)
        self.log.config = APPEND_TIME if self.rand.random() < 0.2 else CONFIG
        base_offset = self.log.append(build_batch(rows, **fields), leader_epoch=0).base_offset
        self.log.config = CONFIG
        self.log.advance_high_watermark(self.log.log_end_offset)
        return self.model.add(self.stored_at(base_offset))

    def row(self) -> tuple[bytes, bytes | None, list[tuple[str, bytes]], int]:
        rand = self.rand
        value = None if rand.random() < 0.2 else rand.randbytes(rand.randint(0, 60))
        key = b"%d" % (rand.randint(0, 5) if rand.random() < 0.8 else rand.randint(6, 40))
        return key, value, [("h", rand.randbytes(3))], self.clock.now_ms() + rand.randint(-40, 40)

    def stored_at(self, offset: int) -> bytes:
        result = self.log.read(offset, max_bytes=1, max_offset=self.log.log_end_offset, min_one_batch=True)
        data = result.region.read()
        result.region.release()
        return data

    def end(self, producer: int, *, is_abort: bool) -> None:
        if not self.model.pending[producer]:
            return
        offset = append_marker(self.log, producer, is_abort=is_abort).base_offset
        self.model.ranges.append((offset, offset))
        if is_abort:
            self.model.aborted.update(self.model.pending[producer])
        self.model.pending[producer] = []

    def clean(self, slots: int) -> None:
        cleaner = SMALL_CLEANER_CONFIG._replace(dedupe_buffer_size=slots * SLOT_BYTES)
        start = self.model.checkpoint
        result = clean(self.log, self.fs, self.clock, start, cleaner)
        if result is None:
            return
        assert start < result.end_offset <= self.log.log_end_offset
        self.model.checkpoint = result.end_offset
        seen = {record.offset for record in self.check()}
        superseding = self.model.newest(result.end_offset, start)
        for offset, record in self.model.records.items():
            if offset >= result.end_offset and offset not in self.model.aborted:
                assert offset in seen or self.has_expired(offset), offset
            if offset < superseding.get(record.key, 0) and offset not in self.model.aborted:
                assert offset not in seen, offset
            if offset < result.groups[-1].sources[-1].base_offset and offset in self.model.aborted:
                assert offset not in seen, offset
            if record.value is None and offset in seen:
                self.model.delete_horizons.setdefault(offset, self.clock.now_ms() + DELETE_RETENTION_MS)

    def has_expired(self, offset: int) -> bool:
        return self.model.delete_horizons.get(offset, self.clock.now_ms() + 1) <= self.clock.now_ms()

    def check(self) -> list[Record]:
        """Compare everything stored with the model; return the data records."""
        model, log = self.model, self.log
        assert not any(segment.file_suffix for segment in log._state.segments)
        data = read_all(log)
        last = -1
        result: list[Record] = []
        ranges = set(model.ranges)
        for position, header in iter_batches(data):
            assert has_valid_crc(data, position, header)
            assert (header.base_offset, header.last_offset) in ranges
            assert header.base_offset > last
            last = header.last_offset
            batch = list(iter_records(data, position, header))
            assert len(batch) == header.record_count
            if not header.is_control:
                result += batch
                assert not batch or header.max_timestamp == max(record.timestamp for record in batch)
        for record in result:
            assert record == model.records[record.offset]
        stored = {record.offset for record in result}
        for offset in model.newest().values():
            if offset not in stored:
                assert model.records[offset].value is None, offset
                assert self.has_expired(offset), offset
        aborted = self.aborted_on_read(data)
        assert stored & model.aborted == aborted
        return result

    def aborted_on_read(self, data: bytes) -> set[int]:
        """Return the offsets that a read_committed consumer skips, using the client algorithm."""
        log = self.log
        starts = sorted(
            (first, producer) for producer, first in log.transactions.collect_aborted(0, log.log_end_offset)
        )
        active: set[int] = set()
        skipped: set[int] = set()
        for position, header in iter_batches(data):
            while starts and starts[0][0] <= header.last_offset:
                active.add(starts.pop(0)[1])
            if header.is_control:
                active.discard(header.producer_id)
            elif header.is_transactional and header.producer_id in active:
                skipped.update(record.offset for record in iter_records(data, position, header))
        return skipped

    def restart(self, *, clean: bool) -> None:
        end, stable = self.log.log_end_offset, self.log.last_stable_offset
        producers = self.producers()
        if clean:
            self.log.close()
        else:
            self.log.flush()
            self.log.close_without_flush()
        self.log = self.open(clean=clean)
        assert (self.log.log_start_offset, self.log.log_end_offset) == (0, end)
        assert self.log.last_stable_offset == stable
        assert self.producers() == producers
        self.check()

    def producers(self) -> dict[int, tuple[int, int, int]]:
        """Return each producer's epoch, last sequence and last offset."""
        return {
            entry.producer_id: (entry.producer_epoch, entry.last_sequence, entry.last_offset)
            for entry in self.log.active_producers()
        }

    def finish(self) -> None:
        """Check offset and timestamp lookups for all remaining records, then close the log."""
        log = self.log
        remaining = self.check()
        for offset in range(log.log_end_offset):
            next_offset = next((record.offset for record in remaining if record.offset >= offset), None)
            if next_offset is None:
                break
            result = log.read(offset, max_bytes=1, max_offset=log.log_end_offset, min_one_batch=True)
            header = next(header for _, header in iter_batches(result.region.read()))
            result.region.release()
            assert header.last_offset >= offset and header.base_offset <= next_offset
        for record in remaining:
            match = offset_for_timestamp(log, record.timestamp, max_offset=log.log_end_offset)
            assert match is not None and match.offset <= record.offset and match.timestamp >= record.timestamp
        log.close()


@settings(max_examples=sized(25, full=100))
@given(st.integers(0, (1 << 32) - 1))
def test_compaction_preserves_latest_value_per_key(seed):
    rand = random.Random(seed)
    root = Path(tempfile.mkdtemp())
    try:
        driver = Driver(root, rand)
        for step in random_steps(rand):
            driver.step(*step)
        driver.finish()
    finally:
        shutil.rmtree(root)
