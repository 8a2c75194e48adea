import errno
import os

import pytest

from odradek.storage.errors import CorruptIndex
from odradek.storage.segment.indexes import MAX_BUFFERED_ENTRIES, OffsetIndex, TimeIndex
from odradek.storage.segment.txn_index import AbortedTxn, TransactionIndex, encode_aborted_txns
from tests.support.sim.faulty_fs import FaultyFS


def test_index_files_are_rounded_down_to_whole_entries_and_trimmed(fs, tmp_path):
    for max_bytes, offset_bytes, time_bytes in ((300, 296, 300), (100, 96, 96)):
        offsets = OffsetIndex(fs, str(tmp_path / f"{max_bytes}.index"), 0, max_bytes)
        times = TimeIndex(fs, str(tmp_path / f"{max_bytes}.timeindex"), 0, max_bytes)
        offsets.file.make_writable(max_bytes)
        times.file.make_writable(max_bytes)
        assert os.path.getsize(offsets.file.path) == offset_bytes
        assert os.path.getsize(times.file.path) == time_bytes
        offsets.append(5, 100)
        times.maybe_append(7, 5)
        offsets.file.close()
        times.file.close()
        assert os.path.getsize(offsets.file.path) == 8
        assert os.path.getsize(times.file.path) == 12


def test_golden_entries(fs, tmp_path):
    offsets = OffsetIndex(fs, str(tmp_path / "a.index"), 100, 80)
    offsets.file.make_writable(80)
    offsets.append(142, 4096)
    offsets.file.close()
    assert (tmp_path / "a.index").read_bytes().hex() == "0000002a00001000"
    times = TimeIndex(fs, str(tmp_path / "a.timeindex"), 100, 120)
    times.file.make_writable(120)
    times.maybe_append(1_700_000_000_000, 142)
    times.file.close()
    assert (tmp_path / "a.timeindex").read_bytes().hex() == "0000018bcfe568000000002a"


def test_lookup_matches_linear_scan_across_pages(fs, tmp_path):
    count = 2000
    index = OffsetIndex(fs, str(tmp_path / "a.index"), 1000, 8 * count)
    index.file.make_writable(8 * count)
    entries = [(1000 + 3 * n, 50 * n) for n in range(1, count)]
    for offset, position in entries:
        index.append(offset, position)
    for target in (1000, 1002, 1003, 1004, 2500, 2501, 1000 + 3 * count, 1 << 30):
        expected = max((position for offset, position in entries if offset <= target), default=0)
        assert index.lookup(target) == expected
    for limit in (0, 49, 50, 51, 777, 50 * count):
        assert index.boundary_at_or_before(limit) == max((p for _, p in entries if p <= limit), default=0)


def test_append_rejects_non_increasing_offset_and_full_index(fs, tmp_path):
    index = OffsetIndex(fs, str(tmp_path / "a.index"), 0, 16)
    index.file.make_writable(16)
    index.append(1, 10)
    with pytest.raises(CorruptIndex):
        index.append(1, 20)
    index.append(2, 20)
    assert index.file.is_full()
    with pytest.raises(CorruptIndex):
        index.append(3, 30)


def test_writable_index_has_at_least_one_slot(fs, tmp_path):
    index = OffsetIndex(fs, str(tmp_path / "a.index"), 0, 7)
    index.file.make_writable(7)
    index.append(1, 10)
    assert index.file.is_full()


def test_sanity_check_detects_zero_tail_bad_position_and_partial_entry(fs, tmp_path):
    def load_index(content: bytes) -> OffsetIndex:
        path = tmp_path / "b.index"
        path.write_bytes(content)
        index = OffsetIndex(fs, str(path), 10, 800)
        index.load(len(content))
        return index

    good = bytes.fromhex("0000000500000064")
    load_index(good).sanity_check(101)
    with pytest.raises(CorruptIndex, match="outside"):
        load_index(good).sanity_check(100)
    with pytest.raises(CorruptIndex, match="not above the base"):
        load_index(good + bytes(8)).sanity_check(101)
    with pytest.raises(CorruptIndex, match="multiple"):
        load_index(good[:5])


@pytest.mark.parametrize("is_sound", [True, False])
def test_time_index_with_zero_tail_is_corrupt(fs, tmp_path, is_sound):
    path = tmp_path / "b.timeindex"
    path.write_bytes(bytes(12) + (bytes.fromhex("000000000000000900000001") if is_sound else bytes(24)))
    index = TimeIndex(fs, str(path), 0, 800)
    index.load(path.stat().st_size)
    if is_sound:
        index.sanity_check()  # The timestamps are close to 0 but valid, because they ascend.
    else:
        with pytest.raises(CorruptIndex, match="out of order"):
            index.sanity_check()


def test_negative_time_index_timestamp_is_corrupt(fs, tmp_path):
    """Missing timestamps are never indexed. Such an entry would make scheduled delivery expose records early."""
    path = tmp_path / "b.timeindex"
    path.write_bytes(bytes.fromhex("800000000000000000000001"))
    index = TimeIndex(fs, str(path), 0, 800)
    index.load(12)
    with pytest.raises(CorruptIndex, match="out of order"):
        index.sanity_check()


def test_time_index_skips_older_timestamps_and_reserves_final_slot(fs, tmp_path):
    index = TimeIndex(fs, str(tmp_path / "a.timeindex"), 0, 36)
    index.file.make_writable(36)
    index.maybe_append(5, 1)
    index.maybe_append(5, 2)
    index.maybe_append(4, 3)
    assert index.file.count == 1
    assert not index.is_full()
    index.maybe_append(6, 4)
    assert index.is_full()
    index.maybe_append(9, 9, is_final=True)
    assert index.lookup(8) == (6, 4)
    assert index.lookup(4) == (-1, 0)
    assert index.lookup(9) == (9, 9)
    index.truncate_to(9)
    assert (index.last_timestamp, index.last_offset) == (6, 4)


def test_truncating_writable_index_zeroes_removed_entries(fs, tmp_path):
    index = OffsetIndex(fs, str(tmp_path / "a.index"), 0, 80)
    index.file.make_writable(80)
    for n in range(1, 6):
        index.append(n, n * 10)
    index.truncate_to(3)
    assert index.last_offset == 2
    assert (tmp_path / "a.index").read_bytes()[16:] == bytes(64)


def test_txn_index_collects_overlapping_entries_and_reports_completion(fs, tmp_path):
    index = TransactionIndex(fs, str(tmp_path / "a.txnindex"), 0)
    assert index.entries() == []
    assert not (tmp_path / "a.txnindex").exists()
    index.append(AbortedTxn(7, 0, 10, 11))
    index.append(AbortedTxn(8, 5, 20, 30))
    assert index.collect_aborted(0, 5) == ([AbortedTxn(7, 0, 10, 11)], True)
    assert index.collect_aborted(11, 40) == ([AbortedTxn(8, 5, 20, 30)], False)
    index.truncate_to(20)
    assert index.entries() == [AbortedTxn(7, 0, 10, 11)]
    (tmp_path / "a.txnindex").write_bytes(b"\0" * 34)
    with pytest.raises(CorruptIndex):
        index.sanity_check()


def buffered_index(fs, tmp_path, count: int) -> OffsetIndex:
    index = OffsetIndex(fs, str(tmp_path / "w.index"), 0, 8000)
    index.file.make_writable(8000)
    for n in range(1, count + 1):
        index.append(n, 100 * n)
    return index


def entries_on_disk(index: OffsetIndex) -> int:
    """Count the entries written to the file."""
    with open(index.file.path, "rb") as file:
        return len(file.read().rstrip(b"\0") + bytes(7)) // 8


def test_entries_are_buffered_up_to_limit(fs, tmp_path):
    index = buffered_index(fs, tmp_path, MAX_BUFFERED_ENTRIES - 1)
    assert (entries_on_disk(index), index.file.written_bytes) == (0, 0)
    index.append(MAX_BUFFERED_ENTRIES, 10_000)
    assert entries_on_disk(index) == MAX_BUFFERED_ENTRIES
    assert index.file.written_bytes == 8 * MAX_BUFFERED_ENTRIES


@pytest.mark.parametrize(
    "use",
    [
        lambda index: index.file.prepare_flush(),
        lambda index: index.file.sync(),
        lambda index: index.file.close(),
    ],
)
def test_buffer_is_written_before_sync_or_trim(fs, tmp_path, use):
    index = buffered_index(fs, tmp_path, 5)
    use(index)
    assert entries_on_disk(index) == 5


def test_lookup_reads_buffered_entries_without_writing(fs, tmp_path):
    index = buffered_index(fs, tmp_path, MAX_BUFFERED_ENTRIES + 5)
    last = MAX_BUFFERED_ENTRIES + 5
    assert [index.lookup(n) for n in (1, last - 6, last - 5, last - 4, last, last + 9)] == [
        100 * n for n in (1, last - 6, last - 5, last - 4, last, last)
    ]
    assert index.boundary_at_or_before(100 * last - 1) == 100 * last - 100
    assert [index.entry(slot) for slot in range(last)] == [(n, 100 * n) for n in range(1, last + 1)]
    assert entries_on_disk(index) == MAX_BUFFERED_ENTRIES


def test_entry_can_be_truncated_after_write_failure(tmp_path):
    fs = FaultyFS()
    index = buffered_index(fs, tmp_path, MAX_BUFFERED_ENTRIES - 1)
    fs.inject_fault("write", tmp_path, ".index", code=errno.ENOSPC)
    with pytest.raises(OSError, match="No space"):
        index.append(MAX_BUFFERED_ENTRIES, 10_000)
    index.truncate_to(MAX_BUFFERED_ENTRIES)
    assert (index.file.count, index.lookup(MAX_BUFFERED_ENTRIES)) == (MAX_BUFFERED_ENTRIES - 1, 3100)
    fs.faults.clear()
    index.append(MAX_BUFFERED_ENTRIES, 10_000)
    assert entries_on_disk(index) == MAX_BUFFERED_ENTRIES


def test_buffer_survives_release_and_rename(fs, tmp_path):
    index = buffered_index(fs, tmp_path, 5)
    index.file.close_without_trim()
    os.rename(index.file.path, tmp_path / "renamed.index")
    index.file.set_path(str(tmp_path / "renamed.index"))
    index.append(6, 600)
    assert [index.entry(slot) for slot in range(6)] == [(n, 100 * n) for n in range(1, 7)]


def test_truncation_includes_buffered_entries(fs, tmp_path):
    index = buffered_index(fs, tmp_path, MAX_BUFFERED_ENTRIES + 5)
    index.truncate_to(MAX_BUFFERED_ENTRIES + 3)
    index.truncate_to(4)
    assert (index.file.count, index.last_offset) == (3, 3)
    index.append(9, 900)
    index.file.close()
    assert entries_on_disk(index) == 4
    index.append(10, 1000)
    index.file.replace(b"\0\0\0\1\0\0\0\2")
    assert index.entry(0) == (1, 2)


@pytest.mark.slow
@pytest.mark.parametrize("start_offset", [0, 2047, 2048, 2049, 20_000, 39_999, 40_000])
@pytest.mark.parametrize("count", [1, 3000])
def test_txn_index_lookup_reads_only_a_part_of_a_large_file(fs, tmp_path, monkeypatch, start_offset, count):
    transactions = [AbortedTxn(offset, offset, offset + 1, offset + 2) for offset in range(0, 40_000, 2)]
    data = encode_aborted_txns(transactions[:-1])
    (tmp_path / "a.txnindex").write_bytes(data)
    index = TransactionIndex(fs, str(tmp_path / "a.txnindex"), 0)
    index.load(len(data))
    index.append(transactions[-1])
    file_class, sizes = type(index.prepare_flush()), []
    read_at = file_class.read_at
    monkeypatch.setattr(file_class, "read_at", lambda file, size, at: sizes.append(size) or read_at(file, size, at))
    upper_bound = start_offset + count
    expected = [txn for txn in transactions if txn.last_offset >= start_offset and txn.first_offset < upper_bound]
    assert index.collect_aborted(start_offset, upper_bound) == (expected, upper_bound <= 40_000)
    assert 0 < sum(sizes) < len(data) // 4
