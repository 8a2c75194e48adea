"""Simulates a power failure at every mutating call of a cleaning pass; the swap must be atomic.

After each crash the log must have the same start and end offsets, the latest value of every key, intact and ordered
batches, and no temporary files. Remaining aborted data must still be indexed as aborted. Further cleaning must produce
the same result as an uninterrupted run.
"""

import contextlib
import glob
import itertools
import os

import pytest

from odradek.config.views import LogConfig
from odradek.protocol.records.batch import has_valid_crc, iter_batches
from odradek.protocol.records.builder import build_batch
from odradek.storage.compaction.task import CleaningResult
from odradek.storage.env.posix import PosixFileSystem
from odradek.storage.log.partition_log import PartitionLog
from odradek.storage.log.swap import remove_temp_files
from tests.support.harnesses.clocks import ManualClock
from tests.support.runner.sweeps import SEED, sampled
from tests.support.sim.compaction import (
    SMALL_CLEANER_CONFIG,
    clean,
    plan_cleaning,
    run_cleaning,
    stored_batches,
    stored_records,
)
from tests.support.sim.crash_fs import CrashFS, SimulatedCrash
from tests.support.sim.logs import NOW, TP, append_marker, read_all
from tests.support.sim.rng import SeededRng

pytestmark = pytest.mark.usefixtures("no_fsync")

CONFIG = LogConfig(
    segment_bytes=700,
    segment_index_bytes=1200,
    index_interval_bytes=100,
    cleanup_policy=frozenset({"compact"}),
    delete_retention_ms=0,
)
SEEDS_PER_CALL = 2
LOG_END = 37  # after fill()


def open_log(fs, root: str, *, clean: bool, end_offset: int = LOG_END) -> PartitionLog:
    return PartitionLog.open(
        fs,
        ManualClock(),
        SeededRng(1),
        os.path.join(root, "t-0"),
        TP,
        CONFIG,
        recovery_point=end_offset,
        high_watermark=end_offset,
        topic_id=bytes(range(16)),
        clean=clean,
    )


def fill(root: str) -> None:
    """Eight small segments with superseded keys, tombstones and transactions that span segments."""
    log = open_log(PosixFileSystem(), root, clean=True, end_offset=0)
    sequence = 0
    for n in range(16):
        records = [(b"k%d" % (n % 5), b"%d" % n), (b"u%d" % n, None if n % 5 == 0 else b"v" * 20)]
        fields = {}
        if n % 4 < 2:
            fields = {"producer_id": 7, "producer_epoch": 0, "base_sequence": sequence, "is_transactional": True}
            sequence += len(records)
        log.append(build_batch(records, timestamp=NOW + n, **fields), leader_epoch=0)
        if n % 4 == 2:
            append_marker(log, 7, is_abort=n % 8 == 2)
        if n % 2:
            log.roll()
    log.append(build_batch([(b"end", b"end")], timestamp=NOW), leader_epoch=0)
    log.advance_high_watermark(log.log_end_offset)
    log.close()


def latest_values(log: PartitionLog) -> dict[bytes, tuple[int, bytes | None]]:
    """Return the final state seen by a read_committed consumer, excluding deleted keys."""
    aborted = log.transactions.collect_aborted(log.log_start_offset, log.log_end_offset)
    remaining: dict[bytes, tuple[int, bytes | None]] = {}
    open_since: dict[int, int] = {}
    starts = sorted((first, producer) for producer, first in aborted)
    for header, records in stored_batches(read_all(log)):
        while starts and starts[0][0] <= header.last_offset:
            first, producer = starts.pop(0)
            open_since[producer] = first
        if header.is_control:
            open_since.pop(header.producer_id, None)
            continue
        if header.is_transactional and header.producer_id in open_since:
            continue
        for record in records:
            remaining.pop(record.key, None)
            if record.value is not None:
                remaining[record.key] = (record.offset, record.value)
    return remaining


def check(root: str, expected, final: bytes, context: str) -> None:
    fs = PosixFileSystem()
    log = check_content(root, expected, context)
    for _ in range(3):
        clean(log, fs, ManualClock())
    assert latest_values(log) == expected, context
    assert stored_records(read_all(log)) == stored_records(final), context
    log.close_without_flush()


def check_content(root: str, expected, context: str) -> PartitionLog:
    log = open_log(PosixFileSystem(), root, clean=False)
    last = -1
    for segment in log._state.segments:  # includes data that is invisible to readers
        data = segment.log.read(0, segment.log.size)
        for position, header in iter_batches(data):
            assert has_valid_crc(data, position, header), context
            assert header.base_offset > last, context
            last = header.last_offset
    assert latest_values(log) == expected, context
    assert (log.log_start_offset, log.log_end_offset) == (0, LOG_END), context
    leftovers = [name for name in os.listdir(log.path) if name.endswith((".cleaned", ".swap", ".deleted"))]
    assert not leftovers, context
    return log


def test_crash_during_cleaning_leaves_old_or_new_segments(tmp_path):
    baseline = tmp_path / "baseline"
    (baseline / "t-0").mkdir(parents=True)
    fill(str(baseline))
    start = CrashFS(str(baseline))
    root = tmp_path / "root"
    start.write_crash_image(str(root), 1)
    fs = CrashFS(str(root))
    log = open_log(fs, str(root), clean=True)
    expected = latest_values(log)
    before = fs.calls
    result = clean(log, fs, ManualClock())
    calls = fs.calls
    assert len(result.groups) > 2
    clean(log, fs, ManualClock())
    clean(log, fs, ManualClock())
    final = read_all(log)
    assert latest_values(log) == expected
    log.close_without_flush()
    for crash_at in sampled(range(before, calls), one_in=3):
        attempt = tmp_path / "attempt"
        start.write_crash_image(str(attempt), 1)
        fs = CrashFS(str(attempt), crash_at=crash_at)
        log = open_log(fs, str(attempt), clean=True)
        with pytest.raises(SimulatedCrash):
            clean(log, fs, ManualClock())
        for seed in range(SEED, SEED + SEEDS_PER_CALL):
            after = str(tmp_path / "after")
            fs.write_crash_image(after, seed)
            check(after, expected, final, f"crash_at={crash_at} SEED={seed}")


def test_crash_during_a_split_keeps_every_batch(tmp_path):
    def split(log: PartitionLog, fs) -> None:
        task, _ = log.compaction.create_split_task(4, 1, SMALL_CLEANER_CONFIG)  # data, an abort marker, and more data
        assert log.compaction.install(run_cleaning(task, fs, ManualClock()))

    root, after = str(tmp_path / "root"), str(tmp_path / "after")
    os.makedirs(os.path.join(root, "t-0"))
    fill(root)
    start, fs = CrashFS(root), CrashFS(root)
    log = open_log(fs, root, clean=True)
    before, data, expected, segment_count = fs.calls, read_all(log), latest_values(log), log.segment_count
    split(log, fs)
    assert (log.segment_count, read_all(log), latest_values(log)) == (segment_count + 2, data, expected)
    crash_points = range(before, fs.calls)
    log.close_without_flush()
    for crash_at in crash_points:
        start.write_crash_image(root, 1)
        fs = CrashFS(root, crash_at=crash_at)
        with pytest.raises(SimulatedCrash):
            split(open_log(fs, root, clean=True), fs)
        for seed in range(SEED, SEED + SEEDS_PER_CALL):
            fs.write_crash_image(after, seed)
            log = check_content(after, expected, f"crash_at={crash_at} SEED={seed}")
            assert read_all(log) == data
            log.close_without_flush()


@pytest.mark.parametrize("steps", [1, 3, 4])
def test_log_recovers_from_crash_during_swap_recovery(tmp_path, steps):
    """The broker crashes during a swap, and again at every call of the following startup."""
    root = tmp_path / "root"
    (root / "t-0").mkdir(parents=True)
    fill(str(root))
    posix = PosixFileSystem()
    log = open_log(posix, str(root), clean=True)
    expected = latest_values(log)
    result = run_cleaning(plan_cleaning(log, NOW), posix, ManualClock())
    swap = log.compaction.plan_swap(result.groups[1], result.truncation_count)
    for step in (swap.stage, swap.switch, swap.mark_sources_deleted, swap.commit)[:steps]:
        step()
    for name in os.listdir(log.path):
        if name.endswith(".cleaned") and not name.startswith(f"{result.groups[1].sources[0].base_offset:020d}"):
            os.unlink(os.path.join(log.path, name))
    log.close_without_flush()
    saved = CrashFS(str(root))
    uninterrupted = tmp_path / "undisturbed"
    saved.write_crash_image(str(uninterrupted), 1)
    fs = CrashFS(str(uninterrupted))
    log = open_log(fs, str(uninterrupted), clean=False)
    for _ in range(3):
        clean(log, fs, ManualClock())
    final = read_all(log)
    log.close_without_flush()
    for crash_at in range(fs.calls):
        attempt = tmp_path / "attempt"
        saved.write_crash_image(str(attempt), 1)
        crashing = CrashFS(str(attempt), crash_at=crash_at)
        try:
            open_log(crashing, str(attempt), clean=False)
        except SimulatedCrash:
            pass
        else:
            return
        for seed in range(SEEDS_PER_CALL):
            after = str(tmp_path / "after")
            crashing.write_crash_image(after, seed)
            check(after, expected, final, f"crash_at={crash_at} seed={seed}")


@pytest.mark.pure  # the patched constant is inlined in compiled builds
def test_multi_segment_group_is_installed_atomically(tmp_path, monkeypatch):
    monkeypatch.setattr("odradek.storage.compaction.output.MAX_SEGMENT_BYTES", 400)
    root = tmp_path / "root"
    (root / "t-0").mkdir(parents=True)
    fill(str(root))
    saved = CrashFS(str(root))
    attempt = str(tmp_path / "attempt")

    def begin(crash_at: int | None) -> tuple[CrashFS, PartitionLog, CleaningResult]:
        """Write the first group."""
        saved.write_crash_image(attempt, 1)
        fs = CrashFS(attempt, crash_at=crash_at)
        log = open_log(fs, attempt, clean=True)
        result = run_cleaning(plan_cleaning(log, NOW)._replace(segment_bytes=1500), fs, ManualClock())
        (group, *_) = result.groups
        assert not {segment.base_offset for segment in group.segments[1:]} & {
            segment.base_offset for segment in group.sources
        }
        for later in result.groups[1:]:
            log.compaction.plan_swap(later, result.truncation_count).abort()
        return fs, log, result._replace(groups=(group,))

    fs, log, result = begin(None)
    expected = latest_values(log)
    before = fs.calls
    assert log.compaction.install(result)
    assert fs.calls - before > 20
    log.close_without_flush()
    for crash_at in range(before, fs.calls):
        crashing, log, result = begin(crash_at)
        with pytest.raises(SimulatedCrash):
            log.compaction.install(result)
        for seed in range(SEEDS_PER_CALL):
            after = str(tmp_path / "after")
            crashing.write_crash_image(after, seed)
            check_content(after, expected, f"crash_at={crash_at} seed={seed}")


@pytest.mark.pure  # the patched constant is inlined in compiled builds
@pytest.mark.parametrize("remover", ["recovery", "abort"])
def test_crash_while_discarding_staged_group_keeps_old_segments(tmp_path, monkeypatch, remover):
    """Recovery must not mistake the remaining `.swap` files of a partly removed group for a complete swap."""
    monkeypatch.setattr("odradek.storage.compaction.output.MAX_SEGMENT_BYTES", 400)
    list_dir = CrashFS.list_dir
    monkeypatch.setattr(CrashFS, "list_dir", lambda fs, path: sorted(list_dir(fs, path), key=lambda entry: entry.name))
    root, attempt, after = (str(tmp_path / name) for name in ("root", "attempt", "after"))
    os.makedirs(os.path.join(root, "t-0"))
    fill(root)
    saved = CrashFS(root)

    for completed_calls in itertools.count():
        saved.write_crash_image(attempt, 1)
        fs = CrashFS(attempt)
        log = open_log(fs, attempt, clean=True)
        expected = latest_values(log)
        result = run_cleaning(plan_cleaning(log, NOW)._replace(segment_bytes=1500), fs, ManualClock())
        assert len(result.groups[0].segments) > 1
        swap, *later_swaps = (log.compaction.plan_swap(group, result.truncation_count) for group in result.groups)
        for later in later_swaps:
            later.abort()
        swap.stage()
        if remover == "recovery":  # staging was interrupted before the first segment
            for path in glob.glob(os.path.join(log.path, f"{0:020d}.*.swap")):
                fs.rename(path, path.removesuffix(".swap") + ".cleaned")
        log.close_without_flush()
        fs.sync_dir(log.path)

        fs.crash_at = fs.calls + completed_calls
        with contextlib.suppress(SimulatedCrash):
            swap.abort() if remover == "abort" else remove_temp_files(fs, log.path)
            break
        for seed in range(6):
            fs.write_crash_image(after, seed)
            check_content(after, expected, f"{completed_calls=} {seed=}").close_without_flush()
    assert completed_calls > 5
