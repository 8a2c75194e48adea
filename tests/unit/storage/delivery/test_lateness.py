"""Lateness is reported exactly once for each batch that was observed as pending.

With scheduled delivery, a batch is pending (hidden from consumers) until its timestamp is due. Lateness is a metric:
the time at which the batch was released to consumers minus the time at which it was due.
"""

import random
from collections import Counter
from collections.abc import Callable

import pytest

from odradek.storage.delivery import lateness, watermark
from odradek.storage.errors import LogClosed
from odradek.storage.log.partition_log import PartitionLog
from tests.support.sim.logs import NOW, append, append_marker, batch, delivery_state

UNCERTAINTY_MS = 250
BATCH_SIZE = len(batch())


class LatenessRecorder:
    """A histogram of the lateness reported inline and by background scans."""

    def __init__(self, log: PartitionLog) -> None:
        self.log = log
        self.histogram: Counter[int] = Counter()
        log._state.stats.observe_delivery_lateness = lambda lateness_ms: self.record(lateness_ms, 1)

    def record(self, lateness_ms: int, count: int) -> None:
        self.histogram[lateness_ms] += count

    def run_scans(self) -> int:
        """Run all queued lateness scans and return their number."""
        scan_count = 0
        while (scan := self.log.delivery.plan_lateness_scan()) is not None:
            scan_count += 1
            remainder = scan.run(self.record)
            if remainder is not None:
                self.log.delivery.requeue_lateness_scan(remainder)
        assert not self.log.delivery.has_pending_lateness_scan
        return scan_count


def release(log: PartitionLog, now_ms: int, *, by_search: bool = False) -> None:
    """Advance, optionally with searches, until the watermark stops lagging."""
    log.delivery.advance(now_ms)
    while log.delivery.is_lagging:
        if by_search and (search := log.delivery.plan_search(now_ms)) is not None:
            log.delivery.apply_search_result(search, search.run())
        log.delivery.advance(now_ms)


@pytest.mark.parametrize("by_search", [False, True], ids=["by advances", "by a search"])
def test_each_batch_of_large_release_is_reported_once(
    open_scheduled_log: Callable[..., PartitionLog], by_search: bool
) -> None:
    log = open_scheduled_log(segment_bytes=100 * BATCH_SIZE, index_interval_bytes=1 << 30)
    recorder = LatenessRecorder(log)
    for delay in [1000, *[400] * 1200, *[-UNCERTAINTY_MS] * 10, *[1000] * 300, 9000, *[500] * 20]:
        append(log, timestamp=NOW + delay)
    release(log, NOW + 1260, by_search=by_search)
    assert delivery_state(log) == (1511, NOW + 9000)
    assert 0 < recorder.histogram.total() < 1000
    recorder.run_scans()
    assert recorder.histogram == {10: 301, 610: 1200}, "already due and unreleased batches are excluded"


@pytest.mark.slow
@pytest.mark.pure  # compiled modules inline their constants
@pytest.mark.parametrize("seed", range(8))
def test_reported_lateness_is_independent_of_release_path(
    open_scheduled_log: Callable[..., PartitionLog], monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    def simulate(by_search: bool) -> Counter[int]:
        rng = random.Random(seed)
        log = open_scheduled_log(segment_bytes=10 * BATCH_SIZE)
        log.truncate_to(0)
        recorder, now_ms = LatenessRecorder(log), NOW
        for _ in range(30):
            for _ in range(rng.randrange(12)):
                append(log, timestamp=now_ms + rng.choice([-UNCERTAINTY_MS, 0, 100, 2000, rng.randrange(-500, 3000)]))
            now_ms += rng.randrange(600)
            release(log, now_ms, by_search=by_search)
            if rng.randrange(2):
                recorder.run_scans()
        recorder.run_scans()
        log.close()
        return recorder.histogram

    baseline = simulate(False)
    assert baseline
    monkeypatch.setattr(watermark, "MAX_STEPS", 9)
    monkeypatch.setattr(watermark, "INLINE_LATENESS_STEPS", 4)
    monkeypatch.setattr(lateness, "MAX_STEPS", 20)
    monkeypatch.setattr(lateness, "_CHUNK_STEPS", 12)
    monkeypatch.setattr(lateness, "MAX_SEGMENTS", 1)
    assert simulate(False) == simulate(True) == baseline


def test_markers_are_not_counted(open_scheduled_log: Callable[..., PartitionLog]) -> None:
    log = open_scheduled_log()
    recorder = LatenessRecorder(log)
    for number in range(400):
        sent = batch(
            1, timestamp=NOW + 5000, producer_id=7, producer_epoch=0, base_sequence=number, is_transactional=True
        )
        log.append(sent, leader_epoch=0)
        append_marker(log, 7, is_abort=False)
    release(log, NOW + 5000 + UNCERTAINTY_MS)
    recorder.run_scans()
    assert recorder.histogram == {0: 400}


def test_batches_due_at_startup_are_not_reported(open_scheduled_log: Callable[..., PartitionLog]) -> None:
    log = open_scheduled_log()
    for _ in range(600):
        append(log, timestamp=NOW + 1000)
    log.close()
    log = open_scheduled_log(clean=True, high_watermark=600)
    recorder = LatenessRecorder(log)
    release(log, NOW + 5000, by_search=True)
    assert delivery_state(log) == (600, None) and not recorder.run_scans() and not recorder.histogram


@pytest.mark.pure  # compiled modules inline their constants
def test_unmeasured_ranges_are_bounded(
    open_scheduled_log: Callable[..., PartitionLog], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(watermark, "MAX_UNMEASURED_RANGES", 2)
    log = open_scheduled_log()
    recorder = LatenessRecorder(log)
    for number in range(4):
        for _ in range(300):
            append(log, timestamp=NOW + number)
        release(log, NOW + number + UNCERTAINTY_MS)
    measured = recorder.histogram.total()
    assert recorder.run_scans() == 2 and recorder.histogram.total() == measured + 2 * (300 - measured // 4)


def test_deleted_and_truncated_batches_are_skipped(open_scheduled_log: Callable[..., PartitionLog]) -> None:
    log = open_scheduled_log(segment_bytes=100 * BATCH_SIZE)
    recorder = LatenessRecorder(log)
    for _ in range(1000):
        append(log, timestamp=NOW + 1000)
    release(log, NOW + 1000 + UNCERTAINTY_MS)
    measured = recorder.histogram.total()
    log.increment_log_start_offset(measured + 50)
    log.truncate_to(900)
    recorder.run_scans()
    assert recorder.histogram == {0: measured + 900 - (measured + 50)}


def test_closed_log_is_not_scanned(open_scheduled_log: Callable[..., PartitionLog], fs) -> None:
    log = open_scheduled_log()
    for _ in range(600):
        append(log, timestamp=NOW + 1000)
    release(log, NOW + 1000 + UNCERTAINTY_MS)
    scan = log.delivery.plan_lateness_scan()
    log.close()
    assert log.delivery.plan_lateness_scan() is None
    fs.rename(log.path, log.path + "-gone")
    with pytest.raises(LogClosed):
        scan.run(lambda lateness_ms, batches: None)
