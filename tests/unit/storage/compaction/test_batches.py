"""Tests for the header fields and records of rebuilt batches."""

from pathlib import Path

import pytest

from odradek.protocol.records.batch import HEADER_SIZE, TimestampType, has_valid_crc, parse_header
from odradek.protocol.records.builder import build_batch
from odradek.protocol.records.compression import decompress
from odradek.protocol.records.record import iter_records
from odradek.protocol.records.view import view_records
from odradek.storage.compaction.batches import build_empty_batch, rebuild_batch

TIMESTAMP_MS = 1_700_000_000_000
HORIZON = TIMESTAMP_MS + 123_456_789
RECORDS = [
    (b"a", b"1", [("h", b"x")], TIMESTAMP_MS + 5),
    (b"b", None, [], TIMESTAMP_MS + 3),
    (b"c", b"3", [], TIMESTAMP_MS + 900),
    (b"d", b"4", [], TIMESTAMP_MS + 3),
]


def build(codec=0, **fields):
    fields = {"base_offset": 40, "producer_id": 7, "producer_epoch": 2, "base_sequence": 9, "leader_epoch": 6} | fields
    return bytes(build_batch(RECORDS, codec=codec, **fields))


def rebuild(batch: bytes, *indexes: int, horizon: int | None = None, level: int | None = None) -> bytes:
    header = parse_header(batch)
    section = bytes(decompress(header.codec, batch[HEADER_SIZE:]))
    rows = list(view_records(section, header.record_count, 0, len(section)))
    return bytes(
        rebuild_batch(
            header, section, [rows[n].start for n in indexes], new_horizon_ms=horizon, compression_level=level
        )
    )


@pytest.mark.parametrize("codec", range(5))
@pytest.mark.parametrize("kept", [(0,), (1, 2), (0, 1, 2, 3), (3,), (0, 3)])
@pytest.mark.parametrize("horizon", [None, HORIZON])
def test_retained_records_are_unchanged(codec, kept, horizon):
    batch = build(codec)
    new = rebuild(batch, *kept, horizon=horizon)
    before = list(iter_records(batch))
    assert list(iter_records(new)) == [before[n] for n in kept]
    assert has_valid_crc(new, 0, parse_header(new))


@pytest.mark.parametrize("codec", range(5))
def test_header_preserves_offset_epoch_and_producer_fields(codec):
    old, new = (
        parse_header(build(codec, is_transactional=True)),
        parse_header(rebuild(build(codec, is_transactional=True), 1, 3)),
    )
    for field in ("base_offset", "last_offset_delta", "partition_leader_epoch", "producer_id", "producer_epoch"):
        assert getattr(new, field) == getattr(old, field)
    assert (new.base_sequence, new.attributes, new.record_count) == (9, old.attributes, 2)


def test_timestamps_derive_from_retained_records_without_delete_horizon():
    new = parse_header(rebuild(build(), 1, 3))
    assert (new.base_timestamp, new.max_timestamp) == (TIMESTAMP_MS + 3, TIMESTAMP_MS + 3)


def test_delete_horizon_sets_base_timestamp_and_attribute():
    new = parse_header(rebuild(build(), 1, 2, horizon=HORIZON))
    assert (new.base_timestamp, new.max_timestamp, new.attributes & 0x40) == (HORIZON, TIMESTAMP_MS + 900, 0x40)


def test_delete_horizon_survives_later_rebuild():
    first = rebuild(build(), 1, 2, horizon=HORIZON)
    second = rebuild(first, 0)
    header = parse_header(second)
    assert (header.base_timestamp, header.attributes & 0x40) == (HORIZON, 0x40)
    assert [(record.key, record.timestamp) for record in iter_records(second)] == [(b"b", TIMESTAMP_MS + 3)]


@pytest.mark.parametrize("horizon", [None, HORIZON])
def test_log_append_time_is_preserved(horizon):
    batch = build(timestamp_type=TimestampType.LOG_APPEND_TIME)
    new = rebuild(batch, 0, 1, horizon=horizon)
    header = parse_header(new)
    assert [record.timestamp for record in iter_records(new)] == [TIMESTAMP_MS + 900] * 2
    assert header.timestamp_type is TimestampType.LOG_APPEND_TIME
    assert header.base_timestamp == (TIMESTAMP_MS + 900 if horizon is None else HORIZON)


def test_missing_timestamps_are_preserved():
    batch = bytes(build_batch([(b"a", b"1"), (b"b", b"2")]))
    header = parse_header(rebuild(batch, 1))
    assert (header.base_timestamp, header.max_timestamp) == (-1, -1)


def test_compression_level_is_applied():
    records = [(b"%d" % n, b"some text " * 50 + b"%d" % (n * 7919)) for n in range(200)]
    batch = bytes(build_batch(records, codec=4))
    assert len(rebuild(batch, *range(199), level=19)) < len(rebuild(batch, *range(199), level=-50))


def test_empty_batch_matches_golden_bytes():
    """A two-record transactional batch with both records removed."""
    batch = bytes.fromhex(
        "0000000000000005000000450000000302ca315c1c0010000000010000018bcfe568000000018bcfe56805"
        "000000000000000700017fffffff0000000210000000026b02760014000a0201010202680278"
    )
    assert build_empty_batch(parse_header(batch)).hex() == (
        "0000000000000005000000310000000302ba695c04001000000001ffffffffffffffff0000018bcfe56805"
        "000000000000000700017fffffff00000000"
    )


def test_rebuilt_batches_match_kafka_byte_for_byte():
    lines = Path(__file__).with_name("filtered_by_kafka.txt").read_text().splitlines()
    vectors = [line.split() for line in lines if not line.startswith("#")]
    assert len(vectors) > 20
    for text, offsets, is_discardable_marker, retain_empty, now_ms, retention_ms, expected in vectors:
        batch = bytes.fromhex(text)
        header = parse_header(batch)
        kept = {int(offset) for offset in offsets.split(",") if offset != "-"}
        rows = list(view_records(batch, header.record_count, HEADER_SIZE, len(batch)))
        retained = [row for row in rows if header.base_offset + row.offset_delta in kept]
        needs_horizon = is_discardable_marker == "1" or any(row.is_tombstone for row in retained)
        if not retained:
            new = build_empty_batch(header) if retain_empty == "1" else b""
        elif len(retained) == len(rows) and not needs_horizon:
            new = batch
        else:
            horizon = int(now_ms) + int(retention_ms) if needs_horizon else None
            new = rebuild_batch(
                header, batch, [row.start for row in retained], new_horizon_ms=horizon, compression_level=None
            )
        assert (bytes(new).hex() or "-") == expected


def test_empty_batch_has_no_codec_or_delete_horizon():
    header = parse_header(rebuild(build(3), 1, horizon=HORIZON))
    empty = parse_header(build_empty_batch(header))
    assert (empty.attributes, empty.record_count, empty.last_offset) == (0, 0, 43)


@pytest.mark.parametrize("horizon", [None, HORIZON, 2**63 - 1 + HORIZON])
def test_extreme_timestamp_or_horizon_leaves_the_batch_readable(horizon):
    timestamps = (TIMESTAMP_MS, TIMESTAMP_MS - 2**63 + 1, TIMESTAMP_MS + 5)
    batch = bytes(build_batch([(b"k", None, [], timestamp) for timestamp in timestamps]))
    ancient, recent = iter_records(rebuild(batch, 1, 2, horizon=horizon))
    assert ancient.timestamp < -(2**62)
    assert recent.timestamp == timestamps[2]
