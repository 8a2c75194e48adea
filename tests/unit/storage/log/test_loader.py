import logging
import os
import shutil
from contextlib import suppress

import pytest

from odradek.config.views import LogConfig
from odradek.storage.env.posix import PosixFile, PosixFileSystem
from odradek.storage.errors import InconsistentTopicId, OutOfOrderSequence, StorageFailure
from odradek.storage.log.partition_log import PartitionLog
from odradek.storage.stats import StorageStats
from tests.support.sim.logs import (
    NOW,
    TP,
    append,
    append_marker,
    batch,
    file_names,
    offset_for_timestamp,
    read_all,
    read_base_offsets,
)

BATCH_SIZE = len(batch())
SMALL_SEGMENTS = {"segment_bytes": 10 * BATCH_SIZE, "index_interval_bytes": 2 * BATCH_SIZE}


def build_log(open_log, count: int = 35, **options):
    log = open_log(**{**SMALL_SEGMENTS, **options})
    log.assign_epoch(0)
    for n in range(count):
        append(log, timestamp=NOW + n)
    return log


def crash(log) -> None:
    """Leave the files as a killed process does: index files at full length, nothing trimmed."""
    log.close_without_flush()


def segment_path(log, base: int, extension: str) -> str:
    return os.path.join(log.path, f"{base:020d}{extension}")


def assert_log_intact(log, count: int) -> None:
    log.advance_high_watermark(log.log_end_offset)
    assert log.log_end_offset == count
    assert read_base_offsets(log) == list(range(count))
    assert read_base_offsets(log, max_bytes=1) == list(range(count))
    for n in range(0, count, 7):
        assert offset_for_timestamp(log, NOW + n, max_offset=count).offset == n


@pytest.mark.parametrize("clean", [True, False])
@pytest.mark.parametrize("validate", [True, False])
def test_restart_preserves_log(open_log, clean, validate):
    log = build_log(open_log)
    before = read_all(log)
    if clean:
        log.close()
    else:
        crash(log)
    reopened_log = open_log(clean=clean, validate_on_open=validate, high_watermark=35, **SMALL_SEGMENTS)
    assert read_all(reopened_log) == before
    assert_log_intact(reopened_log, 35)
    assert reopened_log.recovery_point == (35 if clean else 0)
    assert reopened_log.epoch_entries() == [(0, 0)]
    assert append(reopened_log).base_offset == 35


def test_clean_startup_skips_recovery_unless_validating(open_log):
    build_log(open_log).close()
    stats = StorageStats()
    open_log(clean=True, validate_on_open=False, stats=stats, **SMALL_SEGMENTS)
    assert stats.recovered_segments == 0
    open_log(clean=True, validate_on_open=True, stats=stats, **SMALL_SEGMENTS)
    assert stats.recovered_segments == 1
    open_log(clean=False, recovery_point=25, stats=stats, **SMALL_SEGMENTS)
    assert stats.recovered_segments == 3


class ReadCountingFS(PosixFileSystem):
    """Counts the bytes read of each `.log`."""

    def __init__(self) -> None:
        super().__init__()
        self.read_bytes: dict[int, int] = {}

    def open(self, path: str, *, create: bool = False, writable: bool = True) -> PosixFile:
        file = super().open(path, create=create, writable=writable)
        return ReadCountingFile(self, os.dup(file.fd), path) if path.endswith(".log") else file


class ReadCountingFile(PosixFile):
    def __init__(self, owner: ReadCountingFS, fd: int, path: str) -> None:
        super().__init__(fd, path)
        self._counts = owner.read_bytes
        self._base = int(os.path.basename(path)[:20])
        self._counts.setdefault(self._base, 0)

    def read_at(self, size: int, position: int) -> bytes:
        data = super().read_at(size, position)
        self._counts[self._base] += len(data)
        return data

    def read_into(self, buffer: memoryview, position: int) -> int:
        bytes_read = super().read_into(buffer, position)
        self._counts[self._base] += bytes_read
        return bytes_read


@pytest.mark.parametrize(
    ("clean", "validate", "recovery_point", "expected"),
    [
        (True, False, 0, {30: 1}),  # Reads from the last index entry, to find the log end.
        (True, True, 0, {30: 5}),  # Reads the whole active segment.
        # Reads from the recovery point, plus the end of the previous segment.
        (False, False, 25, {10: 1, 20: 10, 30: 5}),
        (False, True, 0, {0: 10, 10: 10, 20: 10, 30: 5}),
    ],
)
def test_startup_reads_only_required_data(clock, rng, tmp_path, open_log, clean, validate, recovery_point, expected):
    log = build_log(open_log)
    if clean:
        log.close()
    else:
        crash(log)
    fs = ReadCountingFS()
    config = LogConfig(validate_on_open=validate, **SMALL_SEGMENTS)
    reopened_log = PartitionLog.open(fs, clock, rng, log.path, TP, config, clean=clean, recovery_point=recovery_point)
    assert reopened_log.log_end_offset == 35
    # Finding the log end also reads the batches after the last index entry (up to four here).
    assert fs.read_bytes.keys() == expected.keys()
    for base, batches in expected.items():
        assert (batches - 1) * BATCH_SIZE < fs.read_bytes[base] <= (batches + 4) * BATCH_SIZE


@pytest.mark.parametrize("recovery_point", [0, 35])
def test_lost_write_truncates_only_above_recovery_point(open_log, recovery_point):
    log = build_log(open_log)
    crash(log)
    with open(segment_path(log, 10, ".log"), "r+b") as file:
        file.seek(4 * BATCH_SIZE)
        file.write(bytes(BATCH_SIZE))
    reopened_log = open_log(recovery_point=recovery_point, **SMALL_SEGMENTS)
    if recovery_point:
        assert reopened_log.log_end_offset == 35
        return
    assert_log_intact(reopened_log, 14)
    assert [name for name in file_names(reopened_log) if name.endswith(".log")] == [
        "00000000000000000000.log",
        "00000000000000000010.log",
    ]
    assert append(reopened_log).base_offset == 14


@pytest.mark.parametrize("tail", [b"half", b"zeros"])
def test_torn_and_zeroed_tails_are_truncated(open_log, tail):
    log = build_log(open_log)
    crash(log)
    size = os.path.getsize(segment_path(log, 30, ".log"))
    with open(segment_path(log, 30, ".log"), "ab") as file:
        file.write(bytes(batch())[: BATCH_SIZE // 2] if tail == b"half" else bytes(65536))
    reopened_log = open_log(**SMALL_SEGMENTS)
    assert_log_intact(reopened_log, 35)
    assert os.path.getsize(segment_path(log, 30, ".log")) == size


def test_validate_on_open_reports_corruption_after_clean_shutdown(open_log):
    log = build_log(open_log)
    log.close()
    with open(segment_path(log, 30, ".log"), "r+b") as file:
        file.seek(-1, os.SEEK_END)
        file.write(b"\xff")
    for validate in (False, True):
        log = open_log(clean=True, validate_on_open=validate, **SMALL_SEGMENTS)
        assert (log.log_end_offset, len(log.damaged_ranges())) == (35, validate)


@pytest.mark.parametrize("recovery_point", [0, 35])
@pytest.mark.parametrize("clean", [True, False])
def test_corrupt_and_missing_indexes_are_rebuilt(open_log, recovery_point, clean):
    log = build_log(open_log, 55)
    if clean:
        log.close()
    else:
        crash(log)
    with open(segment_path(log, 0, ".index"), "r+b") as file:
        file.truncate(0)
    with open(segment_path(log, 10, ".index"), "r+b") as file:
        file.truncate(5)
    with open(segment_path(log, 20, ".index"), "ab") as file:
        file.write(bytes(4096))
    with open(segment_path(log, 30, ".index"), "wb") as file:
        file.write(os.urandom(4096))
    os.unlink(segment_path(log, 40, ".index"))
    os.unlink(segment_path(log, 40, ".timeindex"))
    with open(segment_path(log, 9999, ".index"), "wb") as file:
        file.write(bytes(8))
    os.mkdir(os.path.join(log.path, "folder"))
    with open(os.path.join(log.path, "notes.txt"), "wb") as file:
        file.write(b"mine")
    reopened_log = open_log(clean=clean, recovery_point=recovery_point, validate_on_open=False, **SMALL_SEGMENTS)
    assert_log_intact(reopened_log, 55)
    reopened_log.close()
    for base in range(0, 50, 10):
        entries = os.path.getsize(segment_path(log, base, ".index"))
        assert entries % 8 == 0
        assert entries < 4096
    assert not os.path.exists(segment_path(log, 9999, ".index"))
    assert {"folder", "notes.txt"} <= set(file_names(reopened_log))


def copy_segment(log, base: int, suffix: str) -> None:
    for extension in (".log", ".index", ".timeindex"):
        shutil.copy(segment_path(log, base, extension), segment_path(log, base, extension + suffix))


def test_half_written_cleaner_output_is_removed(open_log):
    log = build_log(open_log)
    log.close()
    copy_segment(log, 0, ".cleaned")
    with open(segment_path(log, 0, ".log.cleaned"), "r+b") as file:
        file.truncate(3 * BATCH_SIZE)
    copy_segment(log, 0, ".swap")  # This file belongs to the same unfinished split.
    reopened_log = open_log(clean=True, **SMALL_SEGMENTS)
    assert_log_intact(reopened_log, 35)
    assert not [name for name in file_names(reopened_log) if "cleaned" in name or "swap" in name]


@pytest.mark.parametrize("keep_originals", [True, False])
def test_complete_swaps_are_installed(open_log, keep_originals):
    log = build_log(open_log)
    log.close()
    copy_segment(log, 0, ".swap")
    if not keep_originals:
        for extension in (".log", ".index", ".timeindex"):
            os.unlink(segment_path(log, 0, extension))
    reopened_log = open_log(clean=True, **SMALL_SEGMENTS)
    assert_log_intact(reopened_log, 35)
    assert not [name for name in file_names(reopened_log) if "swap" in name]


def test_swap_replaces_all_source_segments(open_log):
    log = build_log(open_log)
    log.close()
    with open(segment_path(log, 0, ".log.swap"), "wb") as merged:
        for base in (0, 10):
            with open(segment_path(log, base, ".log"), "rb") as file:
                merged.write(file.read())
    reopened_log = open_log(clean=True, **SMALL_SEGMENTS)
    assert_log_intact(reopened_log, 35)
    assert reopened_log.segment_count == 3


def test_deleted_segment_files_are_removed_and_unrelated_files_kept(open_log):
    log = build_log(open_log)
    log.close()
    copy_segment(log, 0, ".deleted")
    with open(os.path.join(log.path, "mine.deleted"), "wb") as file:
        file.write(b"")
    with open(os.path.join(log.path, "00000000000000000007-0000000001.checkpoint.deleted"), "wb") as file:
        file.write(b"")
    reopened_log = open_log(clean=True, **SMALL_SEGMENTS)
    assert_log_intact(reopened_log, 35)
    assert [name for name in file_names(reopened_log) if "deleted" in name] == [
        "00000000000000000007-0000000001.checkpoint.deleted",
        "mine.deleted",
    ]


def test_deleted_files_are_logged_in_summary_and_cleaned_files_individually(open_log, caplog):
    log = build_log(open_log)
    log.close()
    copy_segment(log, 0, ".deleted")
    copy_segment(log, 10, ".deleted")
    copy_segment(log, 20, ".cleaned")
    pending = [name for name in file_names(log) if name.endswith(".deleted")]
    unfinished = [name for name in file_names(log) if name.endswith(".cleaned")]
    assert len(pending) > 2
    assert unfinished
    with caplog.at_level(logging.DEBUG):
        reopened_log = open_log(clean=True, **SMALL_SEGMENTS)
    assert_log_intact(reopened_log, 35)
    lines = {
        level: [line.getMessage() for line in caplog.records if line.levelno == level and "removing" in line.msg]
        for level in (logging.DEBUG, logging.INFO)
    }
    assert sorted(lines[logging.DEBUG]) == [
        f"removing a left-over file path={os.path.join(log.path, name)}" for name in sorted(pending)
    ]
    assert sorted(lines[logging.INFO]) == [
        *(f"removing a left-over file path={os.path.join(log.path, name)}" for name in sorted(unfinished)),
        f"removing files of pending deletions path={log.path} count={len(pending)}",
    ]


def test_log_ending_below_log_start_is_fully_truncated(open_log):
    log = build_log(open_log)
    log.close()
    reopened_log = open_log(clean=True, log_start_offset=100, **SMALL_SEGMENTS)
    assert (reopened_log.log_start_offset, reopened_log.log_end_offset, reopened_log.high_watermark) == (100, 100, 100)
    assert [name for name in file_names(reopened_log) if name.endswith(".log")] == ["00000000000000000100.log"]
    assert append(reopened_log).base_offset == 100


def test_checkpointed_offsets_are_clamped_to_log(open_log):
    build_log(open_log).close()
    log = open_log(clean=True, log_start_offset=12, high_watermark=99, **SMALL_SEGMENTS)
    assert (log.log_start_offset, log.high_watermark, log.log_end_offset) == (12, 35, 35)
    log.close()
    log = open_log(clean=True, high_watermark=-5, **SMALL_SEGMENTS)
    assert (log.log_start_offset, log.high_watermark) == (0, 0)


@pytest.mark.parametrize("damage", ["empty", "flip", "version", "delete"])
@pytest.mark.parametrize("clean", [True, False])
def test_corrupt_producer_snapshots_fall_back_to_replay(open_log, damage, clean):
    log = open_log(**SMALL_SEGMENTS)
    for sequence in range(0, 15, 5):
        append(log, 5, producer_id=4, producer_epoch=0, base_sequence=sequence)
    if clean:
        log.close()
    else:
        crash(log)
    for name in file_names(log):
        if name.endswith(".snapshot"):
            path = os.path.join(log.path, name)
            if damage == "delete":
                os.unlink(path)
                continue
            with open(path, "r+b") as file:
                data = bytearray(file.read())
                if damage == "empty":
                    file.truncate(0)
                else:
                    data[1 if damage == "version" else -1] ^= 0x63
                    file.seek(0)
                    file.write(data)
    reopened_log = open_log(clean=clean, high_watermark=15, **SMALL_SEGMENTS)
    assert append(reopened_log, 5, producer_id=4, producer_epoch=0, base_sequence=10).is_duplicate
    assert append(reopened_log, 5, producer_id=4, producer_epoch=0, base_sequence=15).base_offset == 15
    with pytest.raises(OutOfOrderSequence):
        append(reopened_log, 5, producer_id=4, producer_epoch=0, base_sequence=30)


def test_recovery_without_a_snapshot_finds_sequences_below_the_log_start(open_log):
    log = open_log()
    append(log, 5, producer_id=4, producer_epoch=0, base_sequence=0)
    append(log, 5)
    log.roll()
    append(log, 5)
    crash(log)
    for name in file_names(log):
        if name.endswith(".snapshot"):
            os.unlink(os.path.join(log.path, name))
    log = open_log(clean=False, log_start_offset=7, recovery_point=15)
    assert append(log, 5, producer_id=4, producer_epoch=0, base_sequence=0).is_duplicate


def transactional_log(open_log):
    log = open_log(**SMALL_SEGMENTS)
    for pid in range(8):
        for sequence in range(3):
            append(log, 1, producer_id=pid, producer_epoch=0, base_sequence=sequence, is_transactional=True)
        append_marker(log, pid, is_abort=pid % 2 == 0)
    append(log, 1, producer_id=77, producer_epoch=0, base_sequence=0, is_transactional=True)
    return log


@pytest.mark.parametrize("recovery_point", [0, 10**6])
def test_lost_transaction_indexes_are_rebuilt(open_log, caplog, recovery_point):
    log = transactional_log(open_log)
    end = log.log_end_offset
    expected = log.transactions.collect_aborted(0, end)
    assert expected == [(0, 0), (2, 8), (4, 16), (6, 24)]
    crash(log)
    indexes = [name for name in file_names(log) if name.endswith(".txnindex")]
    assert len(indexes) >= 2
    if recovery_point == 0:
        os.unlink(os.path.join(log.path, indexes[0]))
    else:
        with open(os.path.join(log.path, indexes[0]), "r+b") as file:
            file.write(bytes(34))
    with open(os.path.join(log.path, indexes[1]), "r+b") as file:
        file.truncate(10)
    caplog.clear()
    reopened_log = open_log(recovery_point=recovery_point, high_watermark=end, **SMALL_SEGMENTS)
    assert reopened_log.transactions.collect_aborted(0, end) == expected
    assert reopened_log.last_stable_offset == end - 1
    has_warning = any(each.levelname == "WARNING" and ".txnindex" in each.message for each in caplog.records)
    assert has_warning == (recovery_point > 0)  # an unflushed index is routine


@pytest.mark.parametrize("clean", [True, False])
def test_transactions_are_recovered_when_all_indexes_are_lost(open_log, clean):
    log = transactional_log(open_log)
    end = log.log_end_offset
    expected = log.transactions.collect_aborted(0, end)
    log.close() if clean else crash(log)
    for name in file_names(log):
        if name.endswith(("index", ".snapshot")):
            os.unlink(os.path.join(log.path, name))
    reopened_log = open_log(clean=clean, recovery_point=end, high_watermark=end, **SMALL_SEGMENTS)
    assert reopened_log.transactions.collect_aborted(0, end) == expected
    assert reopened_log.last_stable_offset == end - 1


def test_corrupt_epoch_checkpoint_is_rebuilt_from_batches(open_log):
    log = open_log(**SMALL_SEGMENTS)
    for epoch in range(3):
        log.assign_epoch(epoch)
        for _ in range(8):
            append(log, epoch=epoch)
    crash(log)
    with open(os.path.join(log.path, "leader-epoch-checkpoint"), "wb") as file:
        file.write(b"garbage")
    reopened_log = open_log(**SMALL_SEGMENTS)
    assert reopened_log.epoch_entries() == [(0, 0), (1, 8), (2, 16)]
    assert reopened_log.end_offset_for_epoch(1) == (1, 16)
    reopened_log.close()
    assert open_log(clean=True, **SMALL_SEGMENTS).epoch_entries() == [(0, 0), (1, 8), (2, 16)]


def test_epoch_without_batches_is_not_persisted(open_log):
    log = build_log(open_log)
    log.close()
    reopened_log = open_log(clean=True, **SMALL_SEGMENTS)
    reopened_log.assign_epoch(5)
    assert reopened_log.latest_epoch == 5
    reopened_log.close()
    assert open_log(clean=True, **SMALL_SEGMENTS).epoch_entries() == [(0, 0)]


def test_topic_id_is_persisted_and_checked(open_log):
    topic_id = bytes(range(16))
    open_log(topic_id=topic_id).close()
    assert open_log(clean=True).topic_id == topic_id
    with pytest.raises(InconsistentTopicId):
        open_log(clean=True, topic_id=bytes(16)[:15] + b"\x09")


@pytest.mark.timeout(20)
@pytest.mark.parametrize("clean", [True, False])
@pytest.mark.parametrize("extension", [".log", ".index", ".timeindex", ".txnindex", ".snapshot"])
def test_fifo_named_like_segment_file_warns_without_blocking(open_log, caplog, extension, clean):
    log = build_log(open_log)
    if clean:
        log.close()
    else:
        crash(log)
    path = segment_path(log, 10, extension)
    if os.path.exists(path):
        os.unlink(path)
    os.mkfifo(path)
    with caplog.at_level(logging.WARNING), suppress(StorageFailure):
        open_log(clean=clean, **SMALL_SEGMENTS)
    assert f"skipping non-regular file path={path}" in caplog.text


@pytest.mark.timeout(20)
def test_fifo_named_like_partition_metadata_fails_with_path(open_log):
    log = build_log(open_log)
    log.close()
    path = os.path.join(log.path, "partition.metadata")
    with suppress(FileNotFoundError):
        os.unlink(path)
    os.mkfifo(path)
    with pytest.raises(StorageFailure, match=f"Not a regular file: '{path}'"):
        open_log(**SMALL_SEGMENTS)
