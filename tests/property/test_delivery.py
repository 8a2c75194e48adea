"""Model-based test that scheduled delivery never releases a batch early or loses one.

The rules append, truncate, roll, apply retention, restart, switch the delivery mode, move the clock in both directions,
change the clock uncertainty and apply delayed search results. A consumer reads below the watermark throughout.

The delivery watermark is the offset of the first batch whose timestamp is not yet due. Batches below it are released,
which means visible to consumers.
"""

from __future__ import annotations

import shutil
import tempfile
from dataclasses import replace
from typing import NamedTuple

from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from odradek.config.constants import LONG_MAX
from odradek.config.views import LogConfig
from odradek.protocol.records.batch import iter_batches
from odradek.storage.delivery import watermark
from odradek.storage.delivery.search import PendingBatchSearch
from odradek.storage.errors import InvalidTimestamp
from odradek.storage.log.partition_log import PartitionLog
from odradek.storage.types import AppendOrigin
from tests.support.harnesses.clocks import ManualClock
from tests.support.runner.sweeps import sized
from tests.support.sim.crash_fs import CrashFS
from tests.support.sim.logs import TP, batch
from tests.support.sim.rng import SeededRng

UNCERTAINTIES = (1, 250, 5000)
MAX_DELAY_MS = 20_000
CONFIG = LogConfig(
    delivery_mode="scheduled",
    delivery_max_delay_ms=-1,
    message_timestamp_after_max_ms=LONG_MAX,
    segment_bytes=700,
    segment_ms=30_000,
    index_interval_bytes=0,
    retention_ms=20_000,
    retention_bytes=2000,
    file_delete_delay_ms=0,
    writeback_window_bytes=0,
)

delays = st.one_of(st.integers(-3000, 3000), st.sampled_from([-1_000_000, 10_000, MAX_DELAY_MS, MAX_DELAY_MS + 1]))


class Batch(NamedTuple):
    """One batch of the model."""

    base: int
    last: int
    time: int


class DeliveryStateMachine(RuleBasedStateMachine):
    """A log and its model, a list of batches."""

    def __init__(self) -> None:
        super().__init__()
        self.root = tempfile.mkdtemp(prefix="odradek-delivery-")
        self.fs = CrashFS(self.root)
        self.clock = ManualClock()
        self.config = CONFIG
        self.batches: list[Batch] = []
        self.end = 0
        self.released = 0  # highest reported watermark; lowered by truncation or restart
        self.position = 0  # The consumer's next offset.
        self.searches: list[tuple[object, PendingBatchSearch, int]] = []

    @initialize(steps=st.sampled_from([9, 20, 512]))
    def open(self, steps: int) -> None:
        self.real_steps = (watermark.MAX_STEPS, watermark.INLINE_LATENESS_STEPS)
        watermark.MAX_STEPS, watermark.INLINE_LATENESS_STEPS = steps, steps // 2
        self.log = self._open(clean=False)

    def teardown(self) -> None:
        if hasattr(self, "log"):
            self.log.close()
            watermark.MAX_STEPS, watermark.INLINE_LATENESS_STEPS = self.real_steps
        shutil.rmtree(self.root)

    def _open(self, *, clean: bool, start: int = 0, high_watermark: int = 0) -> PartitionLog:
        return PartitionLog.open(
            self.fs,
            self.clock,
            SeededRng(1),
            f"{self.root}/t-0",
            TP,
            self.config,
            clean=clean,
            log_start_offset=start,
            high_watermark=high_watermark,
        )

    # --- the model ---

    @property
    def start(self) -> int:
        return self.log.log_start_offset

    def expected_watermark_range(self, now_ms: int) -> tuple[int, int]:
        """Return the lowest and highest correct watermark at `now_ms`. They differ only across an offset gap."""
        offset = max(self.released, self.start)
        for entry in self.batches:
            if entry.last < offset:
                continue
            if entry.time + self.config.delivery_clock_uncertainty_ms > now_ms:
                return offset, max(offset, entry.base)
            offset = entry.last + 1
        return offset, self.end

    def check_watermark(self, now_ms: int) -> None:
        """Check the log's watermark against the model."""
        if self.log.delivery is None:
            return
        watermark = self.log.delivery.watermark
        assert max(self.released, self.start) <= watermark <= self.expected_watermark_range(now_ms)[1]
        self.released = watermark

    # --- appends ---

    @rule(delay=delays, count=st.integers(1, 3), size=st.sampled_from([1, 1, 150]))
    def append(self, delay: int, count: int, size: int) -> None:
        self._append(self.clock.now_ms() + delay, count, b"v" * size)

    @rule(delays=st.lists(delays, min_size=5, max_size=20))
    def append_many(self, delays: list[int]) -> None:
        for delay in delays:
            self._append(self.clock.now_ms() + delay, 1, b"v")

    @rule(time=st.sampled_from([0, 10**11, LONG_MAX - 10]))
    def append_extreme_timestamp(self, time: int) -> None:
        self._append(time, 1, b"v")

    def _append(self, time: int, count: int, value: bytes) -> None:
        newest = time + count - 1
        largest = max((entry.time for entry in self._stored_batches()), default=-1)
        config = self.log.config
        expect_rejection = config.is_scheduled and (
            newest < 10**11
            or (0 <= config.delivery_max_delay_ms < newest - self.clock.now_ms())
            or (config.delivery_schedule_monotonic and newest < largest)
        )
        try:
            result = self.log.append(batch(count, timestamp=time, value=value), leader_epoch=0)
        except InvalidTimestamp:
            assert expect_rejection
            return
        assert not expect_rejection and result.base_offset == self.end
        self._record_batch(Batch(self.end, self.end + count - 1, newest))

    def _stored_batches(self) -> list[Batch]:
        first = self.log.first_segment_base_offset
        return [entry for entry in self.batches if entry.base >= first]

    @rule(delay=delays, gap=st.integers(0, 5))
    def replicate(self, delay: int, gap: int) -> None:
        self.replicate_one(delay, gap)

    def replicate_one(self, delay: int, gap: int) -> None:
        records = batch(timestamp=self.clock.now_ms() + delay)
        base = self.end + gap
        records[:8] = base.to_bytes(8, "big")
        self.log.append(records, leader_epoch=0, origin=AppendOrigin.REPLICATION)
        self._record_batch(Batch(base, base, self.clock.now_ms() + delay))

    def _record_batch(self, entry: Batch) -> None:
        self.batches.append(entry)
        self.end = entry.last + 1
        self.log.advance_high_watermark(self.end)
        self.check_watermark(self.clock.now_ms())

    # --- clock and watermark ---

    @rule(ms=st.sampled_from([1, 50, 250, 1000, 5000, 30_000]))
    def wait(self, ms: int) -> None:
        self.clock.wall_ms += ms

    @precondition(lambda self: self.log.delivery is not None and self.log.delivery.pending_timestamp is not None)
    @rule(ms=st.sampled_from([-1, 0]))
    def wait_for_pending_batch(self, ms: int) -> None:
        due_ms = self.log.delivery.pending_timestamp + self.config.delivery_clock_uncertainty_ms
        if due_ms < 1 << 60:
            self.clock.wall_ms = due_ms + ms
            self.advance_to_the_end()

    @rule(ms=st.sampled_from([1, 1000, 60_000]))
    def set_clock_back(self, ms: int) -> None:
        self.clock.wall_ms -= ms

    @precondition(lambda self: self.log.delivery is not None)
    @rule()
    def advance(self) -> None:
        before = self.log.delivery.watermark
        assert self.log.delivery.advance(self.clock.now_ms()) is (self.log.delivery.watermark > before)
        self.check_watermark(self.clock.now_ms())

    @precondition(lambda self: self.log.delivery is not None)
    @rule()
    def advance_to_the_end(self) -> None:
        now = self.clock.now_ms()
        lowest, highest = self.expected_watermark_range(now)
        self.log.delivery.advance(now)
        while (search := self.log.delivery.plan_search(now)) is not None:
            self.log.delivery.apply_search_result(search, search.run())
            self.log.delivery.advance(now)
        assert lowest <= self.log.delivery.watermark <= highest
        pending = next((entry.time for entry in self.batches if entry.last >= lowest), None)
        assert self.log.delivery.pending_timestamp == pending
        self.check_watermark(now)

    @precondition(lambda self: self.log.delivery is not None)
    @rule()
    def plan(self) -> None:
        search = self.log.delivery.plan_search(self.clock.now_ms())
        if search is not None:
            self.searches.append((search.run(), search, self.config.delivery_clock_uncertainty_ms))

    @precondition(lambda self: self.log.delivery is not None and self.searches)
    @rule()
    def apply_search(self) -> None:
        result, search, uncertainty_ms = self.searches.pop()
        self.log.delivery.apply_search_result(search, result)
        # The uncertainty may have changed since the search was created.
        extra_uncertainty_ms = self.config.delivery_clock_uncertainty_ms - uncertainty_ms
        self.check_watermark(max(self.clock.now_ms(), search.now_ms + extra_uncertainty_ms))

    # --- truncation and retention ---

    @rule(share=st.integers(0, 10), delays=st.tuples(delays, delays))
    def truncate(self, share: int, delays: tuple[int, int]) -> None:
        self.log.truncate_to(offset := self.start + (self.end - self.start) * share // 10)
        self._truncate_model(offset)
        self._append(self.clock.now_ms() + delays[0], 1, b"w")
        self.replicate_one(delays[1], 0)

    def truncate_fully(self) -> None:
        offset = self.end + 5
        self.log.truncate_fully_and_start_at(offset)
        self.batches.clear()
        self.end = self.released = self.position = offset

    def _truncate_model(self, offset: int) -> None:
        self.batches = [entry for entry in self.batches if entry.last < offset]
        self.end = offset
        self.released = min(self.released, offset)
        self.position = min(self.position, offset)

    def roll(self) -> None:
        self.log.roll()

    @rule(share=st.integers(0, 10))
    def delete_records(self, share: int) -> None:
        self.log.increment_log_start_offset(self.start + (self.log.consumable_end_offset - self.start) * share // 10)
        self.released = max(self.released, self.start)

    def apply_retention(self) -> None:
        end = self.log.consumable_end_offset
        while (deletion := self.log.delete_old_segments(self.clock.now_ms())) is not None:
            deletion.rename()
            self.log.complete_deletion(deletion)
        assert self.start <= end

    @rule(what=st.sampled_from(["empty", "roll", "retain", "flip"]))
    def run_maintenance(self, what: str) -> None:
        {
            "empty": self.truncate_fully,
            "roll": self.roll,
            "retain": self.apply_retention,
            "flip": self.toggle_delivery_mode,
        }[what]()

    # --- config and restarts ---

    @rule(
        uncertainty=st.sampled_from(UNCERTAINTIES), max_delay=st.sampled_from([-1, MAX_DELAY_MS]), strict=st.booleans()
    )
    def configure(self, uncertainty: int, max_delay: int, strict: bool) -> None:
        self.config = replace(
            self.config,
            delivery_clock_uncertainty_ms=uncertainty,
            delivery_max_delay_ms=max_delay,
            delivery_schedule_monotonic=strict,
        )
        self.log.config = self.config

    def toggle_delivery_mode(self) -> None:
        self.config = replace(self.config, delivery_mode="immediate" if self.log.delivery is not None else "scheduled")
        self.log.config = self.config

    @rule(clean=st.booleans())
    def restart(self, clean: bool) -> None:
        start, high_watermark = self.start, self.log.high_watermark
        self.log.close()
        self.log = self._open(clean=clean, start=start, high_watermark=high_watermark)
        assert (self.batches[-1].last + 1 if self.batches else 0) <= self.log.log_end_offset <= self.end
        self.end = self.log.log_end_offset  # a trailing offset gap is lost on restart
        self.position = min(self.position, self.end)
        self.released = self.start
        self.check_watermark(self.clock.now_ms())

    # --- the consumer ---

    @rule()
    def consume(self) -> None:
        """Read all released batches and compare them with the model. Only deleted ones may be skipped."""
        log = self.log
        self.position = max(self.position, self.start)
        bound = log.consumable_end_offset
        while self.position < bound:
            result = log.read(self.position, max_bytes=300, max_offset=bound, min_one_batch=True)
            if result.region is None:
                assert not [entry for entry in self.batches if self.position <= entry.last < bound]
                return
            data = result.region.read()
            result.region.release()
            for _, header in iter_batches(data):
                expected = next(entry for entry in self.batches if entry.last >= self.position)
                assert (header.base_offset, header.last_offset) == expected[:2]
                assert header.max_timestamp == expected.time
                self.position = expected.last + 1

    @invariant()
    def watermark_is_on_batch_boundary(self) -> None:
        if hasattr(self, "log") and self.log.delivery is not None:
            watermark = self.log.delivery.watermark
            inside = [entry for entry in self.batches if entry.base < watermark <= entry.last]
            assert not inside or watermark == self.start


TestDeliveries = DeliveryStateMachine.TestCase
TestDeliveries.settings = settings(
    max_examples=sized(25, full=100),
    stateful_step_count=60,
    deadline=None,
    suppress_health_check=[HealthCheck.too_slow],
)
