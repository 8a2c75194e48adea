"""Reading, searching, recovering and indexing logs written by Kafka before 0.11."""

import os
import struct

import pytest

from odradek.config.views import LogConfig
from odradek.protocol.records.compression import (
    CompressionType,
    compress,
    decompress,
    fix_lz4_header_checksum,
)
from odradek.protocol.records.errors import CorruptBatch
from odradek.protocol.records.legacy import decode_legacy_records
from odradek.storage.errors import CorruptRecord
from odradek.storage.log.partition_log import PartitionLog
from odradek.storage.segment.log_file import parse_header_any_magic
from tests.support.formats.batches import legacy_message
from tests.support.formats.legacy_message_sets import APPEND_TIME_MS, BASE_OFFSET, GOLDEN, RECORDS, TIMESTAMPS
from tests.support.sim.logs import NOW, TP, append, batch_headers, offset_for_timestamp, offset_of_max_timestamp


def split_messages(data: bytes) -> list[bytes]:
    """Split a message set into its top-level messages."""
    result = []
    while data:
        end = 12 + int.from_bytes(data[8:12], "big")
        result.append(data[:end])
        data = data[end:]
    return result


def with_last_offset(data: bytes, offset: int) -> bytes:
    """Renumber a message set so that its last offset is `offset`."""
    messages = split_messages(data)
    return b"".join(
        struct.pack(">q", offset - len(messages) + 1 + index) + message[8:] for index, message in enumerate(messages)
    )


def wrapper(nested: bytes, *, magic: int = 1, codec: int = 1, offset: int = 9, timestamp: int = NOW) -> bytes:
    compressed = compress(codec, nested) if codec < 4 else nested
    return legacy_message(compressed, magic=magic, attributes=codec, offset=offset, timestamp=timestamp)


@pytest.fixture
def open_legacy_log(fs, clock, rng, tmp_path):
    """Return a function that opens a log from a mapping of base offset to segment content."""

    def opener(segments: dict[int, bytes] | None = None, *, clean: bool = False, **options) -> PartitionLog:
        path = tmp_path / "t-0"
        path.mkdir(exist_ok=True)
        for base, content in (segments or {}).items():
            (path / f"{base:020}.log").write_bytes(content)
        open_args = {name: options.pop(name) for name in ("recovery_point", "high_watermark") if name in options}
        log = PartitionLog.open(fs, clock, rng, str(path), TP, LogConfig(**options), clean=clean, **open_args)
        log.advance_high_watermark(log.log_end_offset)
        return log

    return opener


# --- messages ---


@pytest.mark.parametrize(("magic", "codec", "has_append_time"), GOLDEN)
def test_decodes_java_message_sets(magic, codec, has_append_time):
    messages = split_messages(GOLDEN[magic, codec, has_append_time])
    assert len(messages) == (3 if codec == "none" else 1)
    records = [record for message in messages for record in decode_legacy_records(message)]
    assert [record.offset for record in records] == [100, 101, 102]
    assert [(record.key, record.value) for record in records] == list(RECORDS)
    times = [-1] * 3 if not magic else [APPEND_TIME_MS] * 3 if has_append_time else list(TIMESTAMPS)
    assert [record.timestamp for record in records] == times
    headers = [parse_header_any_magic(message, 0) for message in messages]
    assert max(header.max_timestamp for header in headers) == max(times)
    assert [header.last_offset for header in headers] == ([100, 101, 102] if codec == "none" else [102])


@pytest.mark.parametrize("has_content_size", [False, True])
def test_only_v0_tolerates_wrong_lz4_header_checksum(has_content_size):
    import lz4.frame

    frame = bytearray(lz4.frame.compress(b"text" * 9, block_linked=False, store_size=has_content_size))
    pos = 14 if has_content_size else 6
    frame[pos] ^= 0x55
    with pytest.raises(CorruptBatch):
        decompress(CompressionType.LZ4, bytes(frame))
    assert decompress(CompressionType.LZ4, fix_lz4_header_checksum(bytes(frame))) == b"text" * 9
    nested = legacy_message(b"v", magic=0, offset=9)
    for magic in (0, 1):
        compressed = bytearray(compress(CompressionType.LZ4, nested if not magic else legacy_message(b"v", magic=1)))
        compressed[6] ^= 0x55
        message = legacy_message(bytes(compressed), magic=magic, attributes=3, offset=9)
        if magic:
            with pytest.raises(CorruptBatch):
                decode_legacy_records(message)
        else:
            assert [record.offset for record in decode_legacy_records(message)] == [9]


@pytest.mark.parametrize("short", [b"", b"\x04\x22\x4d\x18", bytes(20), b"\x04\x22\x4d\x18\x68\x40\x00"])
def test_checksum_fix_ignores_non_lz4_data(short):
    assert fix_lz4_header_checksum(short) == short


INNER = legacy_message(b"v", magic=1, offset=0) + legacy_message(b"v", magic=1, offset=1)


@pytest.mark.parametrize(
    "message",
    [
        wrapper(wrapper(INNER, offset=1)),
        wrapper(b""),
        wrapper(INNER, codec=4),
        wrapper(INNER[:-1]),
        wrapper(legacy_message(b"v", magic=1, offset=7), offset=6),
        legacy_message(None, magic=1, attributes=1, offset=3),
        legacy_message(b"no gzip", magic=1, attributes=1, offset=3),
        legacy_message(b"v", magic=1)[:-1],
    ],
)
def test_malformed_wrappers_are_corrupt(message):
    with pytest.raises(CorruptBatch):
        decode_legacy_records(message)


def test_wrapper_offset_zero_keeps_inner_offsets():
    assert [record.offset for record in decode_legacy_records(wrapper(INNER, offset=0))] == [0, 1]
    assert [record.offset for record in decode_legacy_records(wrapper(INNER, offset=9))] == [8, 9]


def test_undefined_attribute_bits_are_ignored():
    header = parse_header_any_magic(legacy_message(b"v", magic=1, attributes=0x70, offset=3), 0)
    assert not header.is_control and not header.is_transactional and not header.codec


# --- logs ---


@pytest.mark.parametrize(("magic", "codec", "has_append_time"), GOLDEN)
@pytest.mark.parametrize("clean", [False, True])
def test_golden_segment_is_recovered_served_and_searched(open_legacy_log, magic, codec, has_append_time, clean):
    golden = GOLDEN[magic, codec, has_append_time]
    log = open_legacy_log({BASE_OFFSET: golden}, clean=clean)
    assert (log.log_start_offset, log.log_end_offset) == (100, 103)
    assert log.size_bytes == len(golden)
    assert log.latest_epoch == -1
    served = read_from(log, 100)
    assert served == golden
    expected = [-1] * 3 if not magic else [APPEND_TIME_MS] * 3 if has_append_time else list(TIMESTAMPS)
    for timestamp in (0, *TIMESTAMPS, TIMESTAMPS[0] + 1, APPEND_TIME_MS, APPEND_TIME_MS + 1):
        result = offset_for_timestamp(log, timestamp, max_offset=103)
        hits = [(time, 100 + pos, -1) for pos, time in enumerate(expected) if time >= timestamp]
        assert result == (hits[0] if hits else None), timestamp
    largest = offset_of_max_timestamp(log, 103)
    assert largest == ((max(expected), 100 + expected.index(max(expected)), -1) if magic else None)


def read_from(log: PartitionLog, offset: int, max_bytes: int = 1 << 20, **options) -> bytes:
    result = log.read(
        offset, max_bytes=max_bytes, max_offset=options.get("bound", log.high_watermark), min_one_batch=True
    )
    if result.region is None:
        return b""
    data: bytes = result.region.read()
    result.region.release()
    return data


def mixed_log() -> tuple[bytes, list[tuple[int, int, int]]]:
    """Return a segment of all golden sets and each message's (first offset, last offset, position)."""
    content, locations = b"", []
    offset = -1
    for _ in range(9):
        for key, golden in GOLDEN.items():
            for message in split_messages(with_last_offset(golden, offset + 3)):
                count = 1 if key[1] == "none" else 3
                if not key[0] and key[1] != "none":
                    continue  # The inner offsets of a v0 wrapper are absolute, so it cannot be renumbered.
                offset += count
                message = struct.pack(">q", offset) + message[8:]
                locations.append((offset - count + 1, offset, len(content)))
                content += message
    return content, locations


def test_reads_return_complete_messages(open_legacy_log):
    content, locations = mixed_log()
    assert len(content) > 8192
    log = open_legacy_log({0: content}, index_interval_bytes=300)
    assert log.log_end_offset == locations[-1][1] + 1
    ends = [position for _, _, position in locations[1:]] + [len(content)]
    for first, last, position in locations:
        for offset in range(first, last + 1):
            for max_bytes in (1, 500, 1 << 20):
                data = read_from(log, offset, max_bytes)
                assert content[position : position + len(data)] == data
                assert position + len(data) in ends
                assert len(data) <= max_bytes or position + len(data) == min(end for end in ends if end > position)
    assert read_from(log, 0, bound=locations[40][0] + 1) == content[: locations[40][2]]


def test_clean_restart_reuses_indexes(open_legacy_log):
    content, _ = mixed_log()
    log = open_legacy_log({0: content}, index_interval_bytes=300)
    end = log.log_end_offset
    times = [offset_for_timestamp(log, time, max_offset=end) for time in (0, *TIMESTAMPS, APPEND_TIME_MS)]
    log.roll()
    append(log)
    log.close()
    names = {
        name: os.stat(os.path.join(log.path, name)).st_mtime_ns for name in os.listdir(log.path) if "index" in name
    }
    reopened_log = open_legacy_log(clean=True)
    assert reopened_log.log_end_offset == end + 1
    assert [
        offset_for_timestamp(reopened_log, time, max_offset=end) for time in (0, *TIMESTAMPS, APPEND_TIME_MS)
    ] == times
    assert read_all_bytes(reopened_log)[: len(content)] == content
    reopened_log.close_without_flush()
    sealed = [name for name in names if name.startswith("0" * 20)]
    assert sealed and all(os.stat(os.path.join(log.path, name)).st_mtime_ns == names[name] for name in sealed)


def read_all_bytes(log: PartitionLog) -> bytes:
    offset, data = log.log_start_offset, b""
    while offset < log.high_watermark:
        chunk = read_from(log, offset)
        data += chunk
        last = chunk
        while last:
            header = parse_header_any_magic(last, 0)
            offset = header.next_offset
            last = last[header.size_bytes :]
    return data


@pytest.mark.parametrize("clean", [False, True])
def test_segment_without_timestamps_is_not_reindexed_on_startup(open_legacy_log, caplog, clean):
    content = b"".join(legacy_message(bytes(100), magic=0, offset=offset) for offset in range(300))
    log = open_legacy_log({0: content}, index_interval_bytes=1000)
    log.roll()
    append(log)
    log.close()
    caplog.clear()
    reopened_log = open_legacy_log(clean=clean, recovery_point=301, high_watermark=301)
    assert (reopened_log.log_end_offset, reopened_log.segment_count) == (301, 2)
    assert offset_for_timestamp(reopened_log, 0, max_offset=301).offset == 300
    assert offset_of_max_timestamp(reopened_log, 301).offset == 300
    assert read_from(reopened_log, 250)[:8] == struct.pack(">q", 250)
    assert "rebuilding" not in caplog.text
    os.unlink(os.path.join(reopened_log.path, "00000000000000000000.timeindex"))
    reopened_log.close()
    assert offset_for_timestamp(open_legacy_log(clean=True), 0, max_offset=301).offset == 300


def test_empty_time_index_is_rebuilt_if_records_have_timestamps(open_log):
    log = open_log()
    append(log, 3)
    log.roll()
    append(log)
    log.close()
    with open(os.path.join(log.path, "00000000000000000000.timeindex"), "wb"):
        pass
    reopened_log = open_log(clean=True, high_watermark=4)
    assert offset_for_timestamp(reopened_log, NOW, max_offset=4).offset == 0
    assert os.path.getsize(os.path.join(log.path, "00000000000000000000.timeindex")) == 12


@pytest.mark.parametrize("damage", ["crc", "torn", "zeros", "length"])
@pytest.mark.parametrize("magic", [0, 1])
def test_recovery_truncates_after_a_lost_write_and_skips_other_corrupt_messages(open_legacy_log, magic, damage):
    good = b"".join(legacy_message(b"v" * 30, magic=magic, offset=offset, timestamp=NOW) for offset in range(5))
    bad = bytearray(legacy_message(b"v" * 30, magic=magic, offset=5, timestamp=NOW))
    if damage == "crc":
        bad[-1] ^= 1
    elif damage == "torn":
        del bad[-1]
    elif damage == "zeros":
        bad = bytearray(100)
    else:
        bad[8:12] = struct.pack(">i", 13)
    log = open_legacy_log({0: good + bytes(bad) + legacy_message(b"later", magic=magic, offset=6)})
    if damage == "zeros":
        assert (log.log_end_offset, log.size_bytes) == (5, len(good))
    else:
        assert log.log_end_offset == 7
        assert [found[:4] for _, found in log.damaged_ranges()] == [(len(good), len(bad), 5, 6)]


def test_recovery_truncates_at_non_increasing_offset(open_legacy_log):
    messages = [legacy_message(b"v", magic=1, offset=offset) for offset in (3, 4, 4)]
    assert open_legacy_log({3: b"".join(messages)}).log_end_offset == 5


def test_v2_batches_can_follow_legacy_messages(open_legacy_log):
    old = b"".join(
        legacy_message(b"v%d" % offset, magic=1, offset=offset, timestamp=NOW + offset) for offset in range(5)
    )
    log = open_legacy_log({0: old}, index_interval_bytes=10)
    append(log, 2, epoch=4, timestamp=NOW + 50)
    assert (log.segment_count, log.log_end_offset, log.latest_epoch) == (1, 7, 4)
    assert offset_for_timestamp(log, NOW + 3, max_offset=7) == (NOW + 3, 3, -1)
    assert offset_for_timestamp(log, NOW + 50, max_offset=7) == (NOW + 50, 5, 4)
    data = read_from(log, 0)
    assert data[: len(old)] == old
    assert [header.base_offset for header in batch_headers(data[len(old) :])] == [5]
    assert log.end_offset_for_epoch(3) == (3, 5)
    log.close()
    reopened_log = open_legacy_log(clean=False)
    assert (reopened_log.log_end_offset, reopened_log.latest_epoch) == (7, 4)
    assert reopened_log.truncate_to(3)
    assert (reopened_log.log_end_offset, offset_of_max_timestamp(reopened_log, 3)) == (3, (NOW + 2, 2, -1))


def test_truncation_within_wrapper_removes_it_entirely(open_legacy_log):
    golden = GOLDEN[1, "gzip", False]
    log = open_legacy_log({90: legacy_message(b"v", magic=1, offset=90, timestamp=NOW) + golden})
    assert log.truncate_to(101)
    assert log.size_bytes == len(legacy_message(b"v", magic=1, offset=90))
    assert log.log_end_offset == 101


def test_corrupt_wrapper_is_served_but_fails_search(open_legacy_log):
    message = legacy_message(b"no gzip", magic=1, attributes=1, offset=2, timestamp=NOW)
    log = open_legacy_log({0: message})
    assert read_from(log, 0) == message
    with pytest.raises(CorruptRecord):
        offset_for_timestamp(log, NOW, max_offset=3)


def test_legacy_segments_expire_by_timestamp_or_modification_time(open_legacy_log, clock, tmp_path):
    content = {
        0: legacy_message(b"v", magic=1, offset=0, timestamp=NOW - 10_000),
        1: legacy_message(b"v", magic=0, offset=1),
    }
    log = open_legacy_log(content, retention_ms=11_000)
    for base, age_ms in ((0, 99_000), (1, 0)):
        stamp_ns = (clock.now_ms() - age_ms) * 1_000_000
        os.utime(os.path.join(log.path, f"{base:020}.log"), ns=(stamp_ns, stamp_ns))
    assert log.delete_old_segments(clock.now_ms()) is None
    clock.wall_ms += 1001
    assert log.delete_old_segments(clock.now_ms()) is not None
    assert (log.log_start_offset, log.segment_count) == (1, 1)
    assert log.delete_old_segments(clock.now_ms()) is None
    clock.wall_ms += 10_000
    assert log.delete_old_segments(clock.now_ms()) is not None
    assert log.log_start_offset == 2
