"""Segments with an offset overflow are split without losing readable data."""

import os
import struct

import pytest

from odradek.protocol.records.batch import patch_offset_and_epoch
from odradek.protocol.records.control import build_marker
from tests.support.sim.logs import NOW, append, batch, file_names, read_all
from tests.support.sim.logs import batch_headers as headers_of

OVERFLOW = 1 << 31
SMALL = {"segment_bytes": 1 << 20, "index_interval_bytes": 100}


def batch_at(offset: int, **fields) -> bytes:
    data = batch(timestamp=NOW, **fields)
    patch_offset_and_epoch(data, 0, offset, 0)
    return bytes(data)


def abort_at(offset: int, producer_id: int) -> bytes:
    data = bytearray(
        build_marker(is_abort=True, producer_id=producer_id, producer_epoch=0, coordinator_epoch=0, timestamp=NOW)
    )
    patch_offset_and_epoch(data, 0, offset, 0)
    return bytes(data)


def write(log, base: int, batches: list[bytes], extension: str = ".log") -> None:
    with open(os.path.join(log.path, f"{base:020d}{extension}"), "wb") as file:
        file.write(b"".join(batches))


def build_overflowed_log(open_log, offsets, *, later: int | None = None):
    """Build a log with an offset overflow and no indexes, as an old broker could have written."""
    log = open_log(**SMALL)
    log.close_without_flush()
    for name in file_names(log):
        os.unlink(os.path.join(log.path, name))
    write(log, 0, [batch_at(offset) for offset in offsets])
    if later is not None:
        write(log, later, [batch_at(later)])
        offsets = [*offsets, later]
    return log, list(offsets)


def read_offsets(log) -> list[int]:
    log.advance_high_watermark(log.log_end_offset)
    return [header.base_offset for header in headers_of(read_all(log))]


def segment_base_offsets(log) -> list[int]:
    return [int(name[:20]) for name in file_names(log) if name.endswith(".log")]


CASES = {
    "in the middle": [*range(5), OVERFLOW + 3, OVERFLOW + 4],
    "at the smallest overflowing offset": [0, OVERFLOW - 1, OVERFLOW],
    "with the first batch": [OVERFLOW + 1, OVERFLOW + 2],
    "twice": [0, OVERFLOW + 3, OVERFLOW + 9, 3 * OVERFLOW, 3 * OVERFLOW + 1],
}


@pytest.mark.slow
@pytest.mark.parametrize("later", [None, 7 * OVERFLOW])
@pytest.mark.parametrize("how", ["unclean", "clean", "validated", "below the recovery point"])
@pytest.mark.parametrize("case", CASES)
def test_split_preserves_batches_and_removes_overflow(open_log, case, how, later):
    _, offsets = build_overflowed_log(open_log, CASES[case], later=later)
    clean = how in ("clean", "validated")
    reopened_log = open_log(
        clean=clean,
        validate_on_open=how == "validated",
        recovery_point=offsets[-1] + 1 if how == "below the recovery point" else 0,
        **SMALL,
    )
    assert reopened_log.log_end_offset == offsets[-1] + 1
    assert read_offsets(reopened_log) == offsets
    bases = segment_base_offsets(reopened_log)
    for offset in offsets:
        assert 0 <= offset - max(base for base in bases if base <= offset) < OVERFLOW
    assert not [name for name in file_names(reopened_log) if name.endswith((".swap", ".cleaned", ".deleted"))]
    assert append(reopened_log).base_offset == offsets[-1] + 1
    reopened_log.close()
    final_log = open_log(clean=True, **SMALL)
    assert segment_base_offsets(final_log) == bases
    assert read_offsets(final_log) == [*offsets, offsets[-1] + 1]


def test_split_divides_transaction_index(open_log):
    log, _ = build_overflowed_log(open_log, [])
    transactional = {"producer_epoch": 0, "base_sequence": 0, "is_transactional": True}
    batches = [batch_at(0, producer_id=1, **transactional), abort_at(1, 1), batch_at(2, producer_id=2, **transactional)]
    batches += [
        abort_at(OVERFLOW + 5, 2),
        batch_at(OVERFLOW + 6, producer_id=3, **transactional),
        abort_at(OVERFLOW + 7, 3),
    ]
    write(log, 0, batches)
    entries = [(0, 1, 0, 1, 2), (0, 2, 2, OVERFLOW + 5, OVERFLOW + 6), (0, 3, OVERFLOW + 6, OVERFLOW + 7, OVERFLOW + 8)]
    write(log, 0, [struct.pack(">hqqqq", *entry) for entry in entries], ".txnindex")
    reopened_log = open_log(clean=True, validate_on_open=False, **SMALL)
    assert segment_base_offsets(reopened_log) == [0, OVERFLOW + 5]
    assert reopened_log.transactions.collect_aborted(0, reopened_log.log_end_offset) == [
        (1, 0),
        (2, 2),
        (3, OVERFLOW + 6),
    ]
    assert [os.path.getsize(os.path.join(log.path, f"{base:020d}.txnindex")) for base in (0, OVERFLOW + 5)] == [34, 68]


@pytest.mark.parametrize("recovery_point", [0, 9 * OVERFLOW])
def test_split_with_corrupt_transaction_index_recovers_both_parts(open_log, recovery_point):
    log, _ = build_overflowed_log(open_log, [])
    transactional = {"producer_epoch": 0, "base_sequence": 0, "is_transactional": True}
    batches = [batch_at(0, producer_id=1, **transactional), abort_at(1, 1)]
    batches += [batch_at(OVERFLOW + 6, producer_id=3, **transactional), abort_at(OVERFLOW + 7, 3)]
    write(log, 0, batches)
    write(log, 0, [bytes(68)], ".txnindex")
    write(log, 8 * OVERFLOW, [batch_at(8 * OVERFLOW)])
    reopened_log = open_log(recovery_point=recovery_point, **SMALL)
    assert segment_base_offsets(reopened_log) == [0, OVERFLOW + 6, 8 * OVERFLOW]
    reopened_log.advance_high_watermark(reopened_log.log_end_offset)
    assert reopened_log.transactions.collect_aborted(0, reopened_log.log_end_offset) == [(1, 0), (3, OVERFLOW + 6)]


def test_corruption_after_split_point_is_skipped_after_unclean_shutdown(open_log):
    log, _ = build_overflowed_log(open_log, [])
    corrupt = bytearray(batch_at(OVERFLOW + 6))
    corrupt[-1] ^= 1
    write(log, 0, [batch_at(0), batch_at(OVERFLOW + 5), bytes(corrupt), batch_at(OVERFLOW + 7)])
    write(log, 4 * OVERFLOW, [batch_at(4 * OVERFLOW)])
    reopened_log = open_log(**SMALL)
    assert read_offsets(reopened_log) == [0, OVERFLOW + 5, OVERFLOW + 7, 4 * OVERFLOW]
    assert segment_base_offsets(reopened_log) == [0, OVERFLOW + 5, 4 * OVERFLOW]


def test_corruption_before_overflow_is_corrected_after_clean_shutdown(open_log):
    log, _ = build_overflowed_log(open_log, [])
    torn = bytearray(batch_at(1))
    torn[8:12] = bytes(4)
    start = len(batch_at(0)) * 2
    write(log, 0, [batch_at(0), bytes(torn), batch_at(OVERFLOW + 7)])
    write(log, 0, [struct.pack(">ii", 7, start)], ".index")
    write(log, 0, [struct.pack(">qi", NOW, 0)], ".timeindex")
    reopened_log = open_log(clean=True, validate_on_open=False, **SMALL)
    assert read_offsets(reopened_log) == [0, 1, OVERFLOW + 7]
