"""Record views return the fields that were encoded."""

import pytest

from odradek.protocol.records.batch import HEADER_SIZE, parse_header
from odradek.protocol.records.builder import build_batch, encode_record
from odradek.protocol.records.errors import InvalidBatch
from odradek.protocol.records.record import iter_records
from odradek.protocol.records.varint import read_int32, read_int64
from odradek.protocol.records.view import view_records

SHAPES = [
    (b"k", b"v"),
    (None, b"v"),
    (b"", b""),
    (b"k", None),
    (b"k" * 70, b"v" * 300, [("h", b"x"), ("g", None)]),
    (b"k" * 9000, None, [("h", b"x" * 200)]),
    (b"k", b"v" * 20000),
]


def test_scan_matches_iter_records():
    records = [(*shape, *[()] * (3 - len(shape)), 1000 + 97 * n) for n, shape in enumerate(SHAPES * 20)]
    batch = bytes(build_batch(records, base_offset=5))
    header = parse_header(batch)
    rows = list(view_records(batch, header.record_count, HEADER_SIZE, len(batch)))
    expected = list(iter_records(batch))
    assert [(5 + row.offset_delta, row.key(), not row.is_tombstone) for row in rows] == [
        (r.offset, r.key, r.value is not None) for r in expected
    ]
    assert [header.base_timestamp + row.timestamp_delta for row in rows] == [r.timestamp for r in expected]
    assert rows[-1].end == len(batch)
    start = HEADER_SIZE
    for row, record in zip(rows, records, strict=True):
        whole = encode_record(row.offset_delta, row.timestamp_delta, record[0], record[1], record[2])
        assert batch[start : row.end] == whole
        assert (row.key(), row.value(), row.headers()) == (record[0], record[1], tuple(record[2]))
        start = row.end
        assert whole.endswith(batch[row.offset_delta_start : row.end])


def test_deltas_of_every_length_are_read():
    deltas = [0, 63, 64, 8191, 8192, 1 << 20, 1 << 31, 1 << 40]
    section = b"".join(
        encode_record(min(n, (1 << 31) - 1), sign * n, b"k", b"v", ()) for n in deltas for sign in (1, -1)
    )
    rows = list(view_records(section, 2 * len(deltas), 0, len(section)))
    assert [row.timestamp_delta for row in rows] == [sign * n for n in deltas for sign in (1, -1)]
    assert [row.offset_delta for row in rows[::2]] == [min(n, (1 << 31) - 1) for n in deltas]


def test_bytes_outside_range_are_ignored():
    batch = bytes(build_batch([(b"a", b"1"), (b"b", b"2")]))
    window = b"x" * 10 + batch + b"y" * 10
    rows = list(view_records(window, 2, 10 + HEADER_SIZE, 10 + len(batch)))
    assert [row.key() for row in rows] == [b"a", b"b"]


@pytest.mark.parametrize("count", [1, 3])
def test_wrong_record_count_is_rejected(count):
    batch = bytes(build_batch([(b"a", b"1"), (b"b", b"2")]))
    with pytest.raises(InvalidBatch):
        list(view_records(batch, count, HEADER_SIZE, len(batch)))


@pytest.mark.parametrize("section", [b"", b"\x01", b"\x0c\0\0\0\x7e", b"\x0c\0\0\0\x0e\x01\0", b"\x80", b"\x06\0\0\0"])
def test_malformed_record_is_rejected(section):
    with pytest.raises(InvalidBatch):
        list(view_records(section, 1, 0, len(section)))


@pytest.mark.parametrize(("read", "size"), [(read_int32, 4), (read_int64, 8)])
def test_fixed_width_integers_are_signed_and_bounds_checked(read, size):
    limit = 1 << (8 * size - 1)
    for value in (-limit, -113, -1, 0, 0x01020304, 0x80000000 % limit, limit - 1):  # -113 is mypyc's error value
        assert read(b"x" + value.to_bytes(size, "big", signed=True), 1) == value
    with pytest.raises(IndexError):
        read(bytes(size), 1)
