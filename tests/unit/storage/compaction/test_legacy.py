"""Tests for compacting v0 and v1 messages written by brokers before Kafka 0.11."""

import os
from dataclasses import replace

import pytest

from odradek.protocol.records.legacy import decode_legacy_records
from odradek.protocol.records.record import Record
from odradek.storage.compaction.batches import UNCHANGED
from odradek.storage.compaction.legacy import filter_legacy
from odradek.storage.env.posix import PosixFileSystem
from odradek.storage.segment.log_file import LogFile, has_valid_crc, parse_header_any_magic
from tests.support.formats import batches
from tests.support.sim.compaction import clean
from tests.unit.storage.compaction.conftest import COMPACT

TIMESTAMP_MS = 1_600_000_000_000


def single_message(offset: int, key: bytes | None, value: bytes | None, magic: int = 1) -> bytes:
    return batches.legacy_message(value, key=key, magic=magic, offset=offset, timestamp=TIMESTAMP_MS + offset)


def wrapper_message(
    first: int, *records: tuple[bytes | None, bytes | None], magic: int, codec: int, attributes: int = 0
) -> bytes:
    inner = b"".join(
        batches.legacy_message(
            value, key=key, magic=magic, offset=n if magic else first + n, timestamp=TIMESTAMP_MS + first + n
        )
        for n, (key, value) in enumerate(records)
    )
    last = first + len(records) - 1
    return batches.legacy_message(
        batches.compress(codec, inner),
        magic=magic,
        attributes=codec | attributes,
        offset=last,
        timestamp=TIMESTAMP_MS + last,
    )


def keep(*offsets: int):
    return lambda key, offset: offset in offsets


def validate_and_parse(message: bytes) -> list[Record]:
    header = parse_header_any_magic(message, 0)
    assert len(message) == header.size_bytes
    assert has_valid_crc(header, memoryview(message))
    return decode_legacy_records(message)


@pytest.mark.parametrize("magic", [0, 1])
def test_single_message_is_retained_or_removed(magic):
    message = single_message(5, b"k", b"v", magic)
    assert filter_legacy(message, keep(5), retain_tombstones=True, compression_levels={}).message is UNCHANGED
    assert filter_legacy(message, keep(), retain_tombstones=True, compression_levels={}).message is None


@pytest.mark.parametrize("is_retained", [True, False])
def test_tombstone_follows_retain_tombstones_flag(is_retained):
    found = filter_legacy(
        single_message(5, b"k", None), keep(5), retain_tombstones=is_retained, compression_levels={}
    ).message
    assert found is (UNCHANGED if is_retained else None)


@pytest.mark.parametrize("codec", [batches.GZIP, batches.SNAPPY, batches.LZ4])
@pytest.mark.parametrize("magic", [0, 1])
def test_wrapper_is_recompressed_with_same_magic_and_codec(magic, codec):
    message = wrapper_message(10, (b"a", b"1"), (b"b", b"2"), (b"c", b"3"), (b"d", b"4"), magic=magic, codec=codec)
    before = decode_legacy_records(message)
    new = filter_legacy(message, keep(11, 12), retain_tombstones=True, compression_levels={}).message
    assert validate_and_parse(new) == before[1:3]
    header = parse_header_any_magic(new, 0)
    assert (header.magic, header.attributes & 7, header.base_offset) == (magic, codec, 12)
    assert header.max_timestamp == (TIMESTAMP_MS + 12 if magic else -1)
    assert (
        filter_legacy(message, keep(10, 11, 12, 13), retain_tombstones=True, compression_levels={}).message is UNCHANGED
    )
    assert filter_legacy(message, keep(), retain_tombstones=True, compression_levels={}).message is None


def test_broken_v0_lz4_checksum_is_accepted_and_corrected():
    uncompressed = b"".join(
        batches.legacy_message(b"v", key=key, magic=0, offset=10 + n) for n, key in enumerate((b"a", b"b", b"c"))
    )
    frame = batches.lz4_frame(uncompressed, old_checksum=True)
    message = batches.legacy_message(frame, magic=0, attributes=batches.LZ4, offset=12)
    new = filter_legacy(message, keep(11), retain_tombstones=True, compression_levels={}).message
    assert [(record.offset, record.key) for record in validate_and_parse(new)] == [(11, b"b")]
    nested = batches.decompress(batches.LZ4, new[26:])
    assert nested == uncompressed[len(uncompressed) // 3 : 2 * len(uncompressed) // 3]


def test_wrapper_preserves_log_append_time():
    message = wrapper_message(10, (b"a", b"1"), (b"b", b"2"), (b"c", b"3"), magic=1, codec=1, attributes=8)
    new = filter_legacy(message, keep(10), retain_tombstones=True, compression_levels={}).message
    assert [(record.offset, record.timestamp) for record in validate_and_parse(new)] == [(10, TIMESTAMP_MS + 12)]
    assert parse_header_any_magic(new, 0).attributes == 9


@pytest.fixture
def legacy_log(open_log, put, fs, clock, tmp_path):
    """A log whose first segment holds the given legacy messages; a new segment follows."""

    def legacy_log_(*messages: bytes, config=COMPACT):
        directory = tmp_path / "t-0"
        directory.mkdir()
        (directory / f"{0:020d}.log").write_bytes(b"".join(messages))
        log = open_log(config)
        log.advance_high_watermark(log.log_end_offset)
        log.roll()
        put(log, (b"z", b"z"))
        return log

    return legacy_log_


def read_legacy_records(log) -> list[Record]:
    """Return the legacy records of the first segment."""
    path = os.path.join(log.path, f"{0:020d}.log")
    found: list[Record] = []
    for batch in LogFile(PosixFileSystem(), path, os.path.getsize(path)).batches():
        assert batch.has_valid_crc()
        if batch.is_legacy:
            found += decode_legacy_records(bytes(batch.data()))
    return found


def test_legacy_segment_is_compacted(legacy_log, fs, clock):
    log = legacy_log(
        single_message(0, b"a", b"1", 0),
        wrapper_message(1, (b"a", b"2"), (b"b", b"1"), (None, b"x"), magic=0, codec=1),
        single_message(4, b"b", b"2"),
        wrapper_message(5, (b"c", b"1"), (b"c", b"2"), (b"d", b"1"), magic=1, codec=2),
        single_message(8, b"d", None),
    )
    result = clean(log, fs, clock)
    assert [(record.offset, record.key, record.value) for record in read_legacy_records(log)] == [
        (1, b"a", b"2"),
        (3, None, b"x"),
        (4, b"b", b"2"),
        (6, b"c", b"2"),
        (8, b"d", None),
    ]
    assert (result.stats.records_read, result.stats.records_written) == (9, 5)


@pytest.mark.parametrize(("age_ms", "keys"), [(4999, [b"a", b"b"]), (5000, [b"b"])])
def test_legacy_tombstone_expires_by_segment_modification_time(legacy_log, put, fs, clock, age_ms, keys):
    log = legacy_log(single_message(0, b"a", None), single_message(1, b"b", b"1"))
    for key in (b"x", b"y"):
        log.roll()
        put(log, (key, b"1"))
    log.config = replace(log.config, segment_bytes=1)  # prevents segment merging
    fs.set_mtime_ms(os.path.join(log.path, f"{0:020d}.log"), 100_000)
    fs.set_mtime_ms(os.path.join(log.path, f"{2:020d}.log"), 100_000 + age_ms)
    clean(log, fs, clock, checkpoint=3)
    assert [record.key for record in read_legacy_records(log)] == keys


def test_legacy_tombstones_are_retained_without_clean_segment(legacy_log, fs, clock):
    log = legacy_log(single_message(0, b"a", None))
    log.config = replace(log.config, segment_bytes=1)
    fs.set_mtime_ms(os.path.join(log.path, f"{0:020d}.log"), 1)
    clean(log, fs, clock)
    assert [record.key for record in read_legacy_records(log)] == [b"a"]
