import logging
import os

import pytest

from odradek.config.views import LogConfig
from odradek.protocol.records.builder import build_batch
from odradek.protocol.records.errors import CorruptBatch
from odradek.storage.segment import recovery
from odradek.storage.segment.recovery import recover_segment
from odradek.storage.segment.segment import MAX_OPEN_SEALED_SEGMENTS, LogSegment, LogSegments
from odradek.storage.stats import LoadProgress


def batch_at(offset: int, count: int = 1, timestamp: int = 1000, value: bytes = b"v" * 20) -> bytes:
    records = [(b"k", value, (), timestamp + n) for n in range(count)]
    return bytes(build_batch(records, base_offset=offset, leader_epoch=0))


def append(segment: LogSegment, batch: bytes, last_offset: int, timestamp: int) -> None:
    segment.append(batch, len(batch), last_offset, timestamp)


def new_segment(fs, directory, base=0, **config) -> LogSegment:
    return LogSegment(fs, str(directory), base, LogConfig(**config), created_ms=0, jitter_ms=0)


def build_segment(fs, directory, count=100, base=0, **config) -> LogSegment:
    segment = new_segment(fs, directory, base, **config)
    segment.create_files()
    for offset in range(base, base + count):
        append(segment, batch_at(offset, timestamp=1000 + offset), offset, 1000 + offset)
    return segment


def test_zero_interval_indexes_every_batch_except_first(fs, tmp_path):
    segment = build_segment(fs, tmp_path, 10, index_interval_bytes=0)
    assert segment.offset_index.file.count == 9
    assert segment.offset_index.entry(0)[0] == 1


def test_batch_is_indexed_after_interval_is_exceeded(fs, tmp_path):
    size = len(batch_at(0))
    segment = build_segment(fs, tmp_path, 10, index_interval_bytes=3 * size)
    assert [segment.offset_index.entry(n) for n in range(2)] == [(4, 4 * size), (8, 8 * size)]
    assert [segment.time_index.entry(n) for n in range(2)] == [(1004, 4), (1008, 8)]


def test_locate_finds_every_offset_before_and_after_reload(fs, tmp_path):
    segment = build_segment(fs, tmp_path, 200, index_interval_bytes=500)
    size = len(batch_at(0))
    assert [segment.locate(offset) for offset in range(200)] == [n * size for n in range(200)]
    assert segment.locate(200) is None
    segment.seal()
    segment.release_files()
    reloaded = LogSegment(fs, str(tmp_path), 0, LogConfig(), created_ms=0, jitter_ms=0, log_size=segment.size)
    reloaded.set_index_sizes(
        os.path.getsize(reloaded.offset_index.file.path), os.path.getsize(reloaded.time_index.file.path), 0
    )
    assert [reloaded.locate(offset) for offset in range(200)] == [n * size for n in range(200)]
    assert reloaded.largest_timestamp == 1199
    assert reloaded.next_offset() == 200


def test_locate_end_returns_batch_boundary_within_limit(fs, tmp_path):
    segment = build_segment(fs, tmp_path, 100, index_interval_bytes=700)
    size = len(batch_at(0))
    for position in (0, 7 * size, 90 * size):
        for max_bytes in (0, size - 1, size, size + 1, 5 * size, 50 * size, 1000 * size):
            end = segment.locate_end(position, max_bytes)
            assert end % size == 0
            assert position <= end <= min(position + max_bytes, segment.size)
            if max_bytes >= size:
                assert end > position
            assert segment.locate_end(position, max_bytes, min_one_batch=True) == max(end, position + size)


def test_iterates_batches_larger_than_window(fs, tmp_path):
    segment = new_segment(fs, tmp_path)
    segment.create_files()
    for offset, length in enumerate((10, 50_000, 1_500_000, 10)):
        append(segment, batch_at(offset, value=bytes(length)), offset, 1)
    assert [header.base_offset for _, header in segment.log.headers()] == [0, 1, 2, 3]
    assert [view.base_offset for view in segment.log.batches()] == [0, 1, 2, 3]
    batches = [(view.position, len(view.data())) for view in segment.log.batches(window_bytes=64)]
    assert batches[0][0] == 0
    assert sum(size for _, size in batches) == segment.size
    assert segment.log.find_batch(3, 0) == batches[3][0]


@pytest.mark.parametrize("damage", ["torn", "zeros", "flip", "huge", "zero-length", "negative"])
def test_recovery_truncates_at_first_invalid_batch(fs, tmp_path, damage):
    segment = build_segment(fs, tmp_path, 50, index_interval_bytes=300)
    size = len(batch_at(0))
    segment.release_files()
    path = tmp_path / "00000000000000000000.log"
    data = bytearray(path.read_bytes())
    last = len(data) - size
    expected = 49
    if damage == "torn":
        data += data[last : last + size // 2]
        expected = 50
    elif damage == "zeros":
        data += bytes(65536)
        expected = 50
    elif damage == "flip":
        data[-1] ^= 1
    else:
        data[last + 8 : last + 12] = {"huge": b"\x7f\xff\xff\xff", "zero-length": bytes(4), "negative": b"\xff" * 4}[
            damage
        ]
    path.write_bytes(data)
    reloaded = LogSegment(
        fs, str(tmp_path), 0, LogConfig(index_interval_bytes=300), created_ms=0, jitter_ms=0, log_size=len(data)
    )
    seen = []
    progress = LoadProgress()
    result = recover_segment(
        reloaded, lambda header, batch: seen.append(header.base_offset), progress, on_damage=lambda _: False
    )
    assert result.valid_bytes == expected * size
    assert result.next_offset == expected
    assert result.truncated_bytes == len(data) - expected * size
    assert progress.truncated_bytes == (0 if damage == "zeros" else result.truncated_bytes)
    assert seen == [0], "only the first batch starts a new epoch"
    assert path.stat().st_size == expected * size
    index_size = os.path.getsize(reloaded.offset_index.file.path)
    assert index_size == reloaded.offset_index.file.count * 8 > 0
    assert reloaded.largest_timestamp == 1000 + expected - 1
    assert reloaded.time_index.last_offset == expected - 1


@pytest.mark.parametrize("stray", [None, 0, 5000, 9999])
def test_zero_tail_is_padding_and_other_tail_is_corruption(fs, tmp_path, monkeypatch, caplog, stray):
    monkeypatch.setattr(recovery, "WINDOW_BYTES", 4096)
    build_segment(fs, tmp_path, 50).release_files()
    path = tmp_path / "00000000000000000000.log"
    size, tail = path.stat().st_size, bytearray(10_000)
    if stray is not None:
        tail[stray] = 1
    path.write_bytes(path.read_bytes() + tail)
    reloaded = LogSegment(fs, str(tmp_path), 0, LogConfig(), created_ms=0, jitter_ms=0, log_size=size + len(tail))
    progress = LoadProgress()
    with caplog.at_level(logging.INFO):
        result = recover_segment(reloaded, lambda header, batch: None, progress, on_damage=lambda _: False)
    assert (result.valid_bytes, result.truncated_bytes, path.stat().st_size) == (size, len(tail), size)
    log_entries = [(line.levelno, line.getMessage().endswith("reason=unused space")) for line in caplog.records]
    if stray is None:
        assert (log_entries, progress.truncated_bytes) == ([(logging.INFO, True)], 0)
    else:
        assert (log_entries, progress.truncated_bytes) == ([(logging.WARNING, False)], len(tail))


def test_corrupt_index_is_rebuilt_on_first_use(fs, tmp_path):
    segment = build_segment(fs, tmp_path, 100, index_interval_bytes=300)
    segment.seal()
    segment.release_files()
    index_path = tmp_path / "00000000000000000000.index"
    good = index_path.read_bytes()
    size = len(batch_at(0))
    for content in (b"", good[:5], good + bytes(4096), os.urandom(800), good.replace(good[-4:], b"\x7f\0\0\0")):
        index_path.write_bytes(content)
        reloaded = new_segment(fs, tmp_path, index_interval_bytes=300)
        reloaded.log.size = segment.size
        reloaded.set_index_sizes(len(content), os.path.getsize(tmp_path / "00000000000000000000.timeindex"), 0)
        assert reloaded.locate(77) == 77 * size
        reloaded.release_files()
        if content:
            assert index_path.stat().st_size % 8 == 0


def test_truncation_removes_spanning_batch_entirely(fs, tmp_path):
    segment = new_segment(fs, tmp_path, index_interval_bytes=0)
    segment.create_files()
    for offset in range(0, 30, 3):
        append(segment, batch_at(offset, 3, timestamp=1000 + offset), offset + 2, 1002 + offset)
    segment.truncate_to(10)
    assert segment.next_offset() == 9
    assert segment.largest_timestamp == 1008
    assert segment.offset_index.last_offset == 8


def test_pinned_region_stays_readable_after_unlink(fs, tmp_path):
    segment = build_segment(fs, tmp_path, 3)
    region = segment.log.region(0, segment.size)
    segment.unlink()
    assert not list(tmp_path.iterdir())
    assert region.read()[:8] == bytes(8)
    fd = region.fd
    region.release()
    region.release()
    with pytest.raises(OSError, match="Bad file"):
        os.fstat(fd)


def test_open_sealed_segments_are_limited(fs, tmp_path):
    segments = LogSegments(lambda segment: None)
    for base in range(0, 100, 10):
        segment = build_segment(fs, tmp_path, 10, base)
        segment.seal()
        segment.release_files()
        segments.add(segment)
    for segment in segments:
        segment.locate(segment.base_offset + 5)
        segments.mark_used(segment)
    assert sum(segment.log.file is not None for segment in segments) == MAX_OPEN_SEALED_SEGMENTS
    assert segments.floor(35).base_offset == 30
    assert segments.floor(-1) is None
    assert [s.base_offset for s in segments.overlapping(35, 60)] == [30, 40, 50]


@pytest.mark.parametrize("remainder", [0, 10, 70], ids=["between batches", "in header", "in records"])
@pytest.mark.parametrize("method", ["headers", "batches"])
def test_iterating_over_externally_truncated_file_reports_corruption(fs, tmp_path, method, remainder):
    log = build_segment(fs, tmp_path, 10).log
    os.truncate(log.path, 3 * len(batch_at(0)) + remainder)
    offsets = []
    with pytest.raises(CorruptBatch):
        offsets.extend((entry[1] if method == "headers" else entry).base_offset for entry in getattr(log, method)())
    assert offsets[:3] == [0, 1, 2]
