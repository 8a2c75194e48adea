"""Tests for buffered reading and validation of source segments."""

import pytest

from odradek.protocol.records.builder import build_batch
from odradek.protocol.records.errors import CorruptBatch
from odradek.storage.compaction.source import SourceSegmentReader
from odradek.storage.compaction.task import SourceSegment
from tests.support.formats.batches import legacy_message


@pytest.fixture
def source(fs, tmp_path):
    """Return a function that creates a segment reader over the given bytes."""

    def source_(
        data: bytes, *, window: int = 1000, size: int | None = None, end: int = 1000, on_read=lambda size: None
    ):
        (tmp_path / f"{0:020d}.log").write_bytes(data)
        segment = SourceSegment(0, len(data) if size is None else size)
        return SourceSegmentReader(fs, str(tmp_path), segment, end_offset=end, buffer_bytes=window, on_read=on_read)

    return source_


BATCHES = [
    legacy_message(b"v", key=b"k", magic=0, offset=0),
    *[bytes(build_batch([(b"k", b"v" * size)], base_offset=n + 1)) for n, size in enumerate((0, 700, 3, 90, 5000, 1))],
    legacy_message(b"v", key=b"k", magic=1, offset=50),
]


@pytest.mark.parametrize("window", [1, 61, 62, 100, 333, 4000, 1 << 20])
def test_every_batch_is_read_once_for_any_buffer_size(source, window):
    sizes = []
    found = list(source(b"".join(BATCHES), window=window, on_read=sizes.append).batches())
    assert [batch.data() for batch in found] == BATCHES
    assert [batch.base_offset for batch in found] == [0, 1, 2, 3, 4, 5, 6, 50]
    assert sum(sizes) == len(b"".join(BATCHES)) and 0 not in sizes


def test_reading_can_start_at_any_batch(source):
    found = list(source(b"".join(BATCHES)).batches(len(BATCHES[0]) + len(BATCHES[1])))
    assert [batch.base_offset for batch in found] == [2, 3, 4, 5, 6, 50]


@pytest.mark.parametrize("cut", [1, 30, 61, 90])
@pytest.mark.parametrize("window", [61, 10_000])
def test_truncated_batch_is_corrupt(source, window, cut):
    with pytest.raises(CorruptBatch):
        list(source(b"".join(BATCHES[:6])[:-cut], window=window).batches())


def test_file_shorter_than_segment_size_is_corrupt(source):
    data = b"".join(BATCHES)
    with pytest.raises(CorruptBatch):
        list(source(data[: -len(BATCHES[-1])], size=len(data)).batches())


def test_trailing_zeros_are_corrupt(source):
    with pytest.raises(CorruptBatch):
        list(source(BATCHES[1] + bytes(100)).batches())


def test_bytes_beyond_segment_size_are_ignored(source):
    found = list(source(BATCHES[1] + bytes(100), size=len(BATCHES[1])).batches())
    assert len(found) == 1


@pytest.mark.parametrize(("order", "end"), [((1, 1), 1000), ((2, 1), 1000), ((1, 2, 3), 3)])
def test_out_of_order_or_out_of_range_offsets_are_corrupt(source, order, end):
    with pytest.raises(CorruptBatch):
        list(source(b"".join(BATCHES[n] for n in order), end=end).batches())
