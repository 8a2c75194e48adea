"""Resynchronisation after damage in a segment, and the quarantine."""

import struct
from itertools import product

import pytest

from odradek.protocol.records.control import build_marker, parse_marker
from odradek.protocol.records.errors import RecordsError
from odradek.storage.segment.damage import UNUSED_SPACE, DamagedRange, StreamChecker, iter_segment
from odradek.storage.segment.log_file import LogFile
from odradek.storage.segment.quarantine import quarantine
from tests.support.faults.corruption import patch_batch
from tests.support.formats import batches


@pytest.fixture
def scan(fs, tmp_path):
    """Return a function that splits file content into its usable batches and its damaged ranges."""

    def scanner(content, end_offset=None, **options):
        (tmp_path / "log").write_bytes(content)
        log = LogFile(fs, str(tmp_path / "log"), len(content))
        items = list(iter_segment(log, 0, end_offset, **options))
        log.close()
        assert [item.position for item in items] + [len(content)] == [0] + [item.position + item.size for item in items]
        usable = [item.restored if isinstance(item, DamagedRange) else item for item in items]
        return [bytes(batch.data()) for batch in usable if batch], [i for i in items if isinstance(i, DamagedRange)]

    return scanner


def batch(offset, value=b"value", **options):
    return batches.from_values(value, b"second", base_offset=offset, partition_leader_epoch=3, **options)


@pytest.mark.slow
@pytest.mark.parametrize("codec", [batches.NONE, batches.GZIP])
@pytest.mark.parametrize("index", [1, 2, 3])
def test_a_flipped_bit_costs_at_most_its_batch(scan, codec, index):
    log = [batch(offset, batch(offset + 2), codec=codec) for offset in range(0, 8, 2)]
    start = len(b"".join(log[:index]))
    for bit in [*range(17 * 8), *range(17 * 8, len(log[index]) * 8, 7)]:
        content = bytearray(b"".join(log))
        content[start + bit // 8] ^= 1 << bit % 8
        usable, damage = scan(content, 8, max_epoch=3)
        assert usable == (log if bit < 17 * 8 else log[:index] + log[index + 1 :]), bit
        assert [found[:4] for found in damage] == [(start, len(log[index]), 2 * index, 2 * index + 2)], bit


@pytest.mark.parametrize("prefix", [b"", b"envelope"])
@pytest.mark.parametrize("embedded_offset", [0, 2, 4, 100])
@pytest.mark.parametrize("garbage", [bytes(61), b"\xff" * 65])
def test_a_batch_in_a_record_value_is_skipped(scan, prefix, embedded_offset, garbage):
    host = batch(2, prefix + batch(embedded_offset, b"forged"))
    assert scan(batch(0) + garbage + host[len(garbage) :] + batch(4))[0] == [batch(0), batch(4)]
    assert scan(batch(0) + host[:-14])[0] == [batch(0)]


def test_batches_between_two_damaged_ranges_are_kept(scan):
    usable, damage = scan(batch(0) + bytes(100) + batch(4) + b"\xff" * 100 + batch(10) + bytes(5000))
    assert usable == [batch(0), batch(4), batch(10)]
    assert [found[2:4] for found in damage] == [(2, 4), (6, 10), (12, None)]
    assert damage[-1].reason == UNUSED_SPACE


@pytest.mark.parametrize(
    ("index", "options"), [(0, {}), (1, {}), (2, {"end_offset": 8}), (2, {"likely_end_offset": 8})]
)
def test_a_batch_does_not_take_the_offsets_of_the_damaged_batch_before_it(scan, index, options):
    log = [batch(offset) for offset in range(0, 8, 2)]
    damaged = [log[index][:-5] + bytes(5), batch(2 * index)]
    usable, damage = scan(b"".join(log[:index] + damaged + log[index + 2 :]), **options)
    assert usable == log[:index] + log[index + 1 :]
    assert [found[2:4] for found in damage] == [(2 * index, 2 * index + 2), (2 * index + 2, 2 * index + 4)]


@pytest.mark.slow
@pytest.mark.parametrize("offsets", [(0, 2, 4), (0, 50, 90), (200, 300, 302), (200, 500, 900), (9, 70_000, 70_002)])
@pytest.mark.parametrize("is_last", [False, True])
@pytest.mark.parametrize("has_end", [False, True])
def test_zeros_that_reach_a_base_offset_move_no_batch(scan, offsets, is_last, has_end):
    offsets = offsets[:2] if is_last else offsets
    log = [batch(offset, b"%d" % offset) for offset in offsets]
    for start, zeroed_offset_bytes in product((0, 30, 70), range(9)):
        content, end = bytearray(b"".join(log)), len(log[0]) + zeroed_offset_bytes
        content[start:end] = bytes(end - start)
        usable, _ = scan(content, offsets[-1] + 2 if has_end else None)
        assert usable in (log[1:], log[2:]), (start, zeroed_offset_bytes)
        if content.endswith(b"".join(log[1:])) and (has_end if is_last else offsets[2] == offsets[1] + 2):
            assert usable == log[1:], "the following offset confirms the intact batch"


@pytest.mark.parametrize("offset_bytes", [1, 4, 8])
@pytest.mark.parametrize("likely_end_offset", [-1, 6])
def test_garbage_that_reaches_the_last_base_offset_moves_no_batch(scan, offset_bytes, likely_end_offset):
    content = batch(0) + batch(2)[:-4] + b"\x0b" * (4 + offset_bytes) + batch(4)[offset_bytes:]
    usable, _ = scan(content, likely_end_offset=likely_end_offset)
    assert usable == ([batch(0), batch(4)] if likely_end_offset == 6 else [batch(0)])


def test_the_header_of_a_damaged_batch_corrects_the_offset_before_it(scan):
    assert scan(batch(0) + batch(1026)[:8] + batch(2)[8:] + batch(4)[:-3] + b"bad")[0] == [batch(0), batch(2)]


def test_an_intact_copy_of_a_damaged_batch_keeps_its_offsets(scan):
    assert scan(batch(0)[:-5] + bytes(5) + batch(0) + batch(2), 4)[0] == [batch(0), batch(2)]


@pytest.mark.parametrize("magic", [0, 1])
def test_legacy_messages_after_damage_are_kept(scan, magic):
    log = [batches.legacy_message(b"v" * 50, magic=magic, offset=offset) for offset in range(3)]
    assert scan(log[0] + b"\xff" * len(log[1]) + log[2])[0] == [log[0], log[2]]


def test_false_headers_cost_linear_work(fs, scan, monkeypatch):
    content = b"\xff" * 70 + (struct.pack(">qi", 0, 1 << 19) + batch(0)[12:64]) * (1 << 14)
    file = fs.open(__file__, writable=False)
    file.close()
    read_at, sizes = type(file).read_at, []
    monkeypatch.setattr(type(file), "read_at", lambda self, size, at: sizes.append(size) or read_at(self, size, at))
    assert scan(content)[0] == []
    assert 0 < sum(sizes) < 100 * len(content)


def test_the_quarantine_is_bounded_but_keeps_the_newest_copy_and_originals(fs, tmp_path):
    path = tmp_path / "0.log"
    path.write_bytes(b"0123456789")

    def save(*byte_range, **options):
        quarantine(fs, str(path), *byte_range, **options)
        return [file.read_bytes() for file in sorted(tmp_path.glob("quarantine/*"))]

    assert save(9) == [b"9"]
    assert save(0, 2, max_bytes=2) == [b"9", b"01"]
    assert save(2, 4, max_bytes=2) == [b"9", b"01", b"23"]
    assert save(4, 6, max_bytes=2) == [b"9", b"23", b"45"]
    assert save(max_bytes=1) == [b"9", b"0123456789"]


def test_leader_epochs_that_start_again_are_not_damage(scan):
    epochs = enumerate((5, 5, 0, 0, 1))
    log = [batches.from_values("v", base_offset=offset, partition_leader_epoch=epoch) for offset, epoch in epochs]
    assert scan(b"".join(log), max_epoch=1) == (log, [])


def test_marker_is_damage_exactly_if_it_cannot_be_replayed(scan, tmp_path):
    marker = build_marker(is_abort=True, producer_id=1, producer_epoch=0, coordinator_epoch=0, timestamp=0)
    path = tmp_path / "marker"
    for position, mask in [(22, 1), *product(range(57, len(marker)), (1, 2, 0x80))]:
        path.write_bytes(marker)
        content = patch_batch(path, 0, position, bytes([marker[position] ^ mask])).read_bytes()
        try:
            is_valid = parse_marker(content) is not None
        except RecordsError:
            is_valid = False
        assert scan(content)[0] == [content] * is_valid, (position, mask)

    path.write_bytes(marker[:8] + struct.pack(">i", 49) + marker[12:61])
    emptied_by_compaction = patch_batch(path, 0, 57, bytes(4)).read_bytes()
    assert scan(emptied_by_compaction) == ([emptied_by_compaction], [])


def check_stream(segments, end_offset, chunk_bytes, *, is_contiguous=False):
    checker = StreamChecker(end_offset, is_contiguous=is_contiguous)
    for base_offset, content in segments.items():
        checker.begin_segment(base_offset, len(content))
        for start in range(0, len(content), chunk_bytes):
            checker.update(bytes(content[start : start + chunk_bytes]))
    return checker.finish()


@pytest.mark.parametrize("chunk_bytes", [1, 7, 100, 10_000])
def test_a_stream_reports_each_changed_byte_with_its_batch(chunk_bytes):
    legacy = b"".join(batches.legacy_message(b"v" * 40 * offset, magic=offset, offset=offset) for offset in (0, 1))
    log = [batch(offset) for offset in (2, 4, 6)]
    assert check_stream({0: legacy, 2: b"".join(log), 8: b"", 20: batch(25)}, 30, chunk_bytes) == []
    for position in range(3 * len(log[0])):
        index, field = divmod(position, len(log[0]))
        if 12 <= field < 16:  # the leader epoch has no checksum
            continue
        content = bytearray(b"".join(log))
        content[position] ^= 0x40
        content += batch(8, bytes(3000))  # the fast path needs some bytes after a batch
        ranges = check_stream({0: legacy, 2: content, 10: batch(10)}, 12, chunk_bytes)
        expected = range(2 + 2 * index, 4 + 2 * index)
        is_length = 8 <= field < 12
        assert ranges == [expected] or (is_length and ranges[0].start == expected.start), position


def test_a_stream_reports_a_segment_that_overlaps_the_next_one():
    assert check_stream({0: batch(6), 4: batch(4)}, 10, 100) == [range(4, 8)]


@pytest.mark.parametrize("chunk_bytes", [7, 10_000])
def test_a_stream_reports_zeros_and_gaps_only_if_records_are_lost(chunk_bytes):
    assert check_stream({0: batch(0) + bytes(500), 2: batch(2)}, 4, chunk_bytes, is_contiguous=True) == []
    assert check_stream({0: batch(0) + bytes(500), 4: batch(4)}, 6, chunk_bytes) == [range(2, 4)]
    assert check_stream({0: batch(0), 4: batch(4)}, 6, chunk_bytes, is_contiguous=True) == [range(2, 4)]
