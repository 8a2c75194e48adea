"""Batch validation errors, and the stored form of accepted batches."""

import itertools
import random

import cramjam
import lz4.frame
import pytest
import xxhash

from odradek._compiled import is_compiled
from odradek.config.views import LogConfig
from odradek.protocol.records.batch import HEADER_SIZE, BatchHeader, TimestampType, has_valid_crc, parse_header
from odradek.protocol.records.builder import assemble_batch, build_batch, encode_record
from odradek.protocol.records.compression import CompressionType, compress
from odradek.protocol.records.control import build_marker
from odradek.protocol.records.record import iter_records
from odradek.storage.errors import (
    CorruptRecord,
    InvalidRecord,
    InvalidTimestamp,
    RecordTooLarge,
    UnsupportedCompression,
)
from odradek.storage.log.validator import InlineLimitExceeded, try_skip_validation, validate
from odradek.storage.types import AppendOrigin

NOW = 1700000000000
HOUR = 3_600_000
DEFAULT_CONFIG = LogConfig()
CODEC_NAMES = {
    CompressionType.NONE: "uncompressed",
    CompressionType.GZIP: "gzip",
    CompressionType.SNAPPY: "snappy",
    CompressionType.LZ4: "lz4",
    CompressionType.ZSTD: "zstd",
}


def make_batch(*values, **options):
    return build_batch([(b"k", value) for value in values or (b"a", b"b", b"c")], **({"timestamp": NOW} | options))


def modify_batch(batch: bytearray, payload: bytes | None = None, **fields) -> bytearray:
    header = parse_header(batch)._replace(**fields)
    return assemble_batch(header, bytes(batch[61:]) if payload is None else payload)


def accept(batch, config=DEFAULT_CONFIG, **options):
    return validate(memoryview(batch), config=config, now_ms=NOW, **options)


def assert_rejected(error, batch, config=DEFAULT_CONFIG, **options):
    before = bytes(batch)
    with pytest.raises(error) as exc_info:
        accept(batch, config, **options)
    assert bytes(batch) == before
    return exc_info.value


def stored_bytes(batch, result) -> bytes:
    return bytes(batch if result.buffer is None else result.buffer)


@pytest.mark.parametrize("codec", CompressionType)
def test_valid_batch_is_stored_unchanged(codec):
    batch = make_batch(codec=codec)
    before = bytes(batch)
    result = accept(batch)
    assert result.buffer is None and bytes(batch) == before
    assert result.header == parse_header(before)


def test_crc_mismatch_is_corrupt():
    batch = make_batch()
    batch[20] ^= 1
    assert_rejected(CorruptRecord, batch)


def test_crc_is_checked_before_record_count():
    batch = make_batch()
    batch[60] ^= 1
    assert_rejected(CorruptRecord, batch)


@pytest.mark.parametrize("config", [DEFAULT_CONFIG, LogConfig(compression_type="gzip")])
@pytest.mark.parametrize(
    ("error", "batch"),
    [
        (InvalidRecord, make_batch() + make_batch()),
        (InvalidRecord, modify_batch(make_batch(), record_count=5)),
        (InvalidRecord, modify_batch(make_batch(), record_count=5, last_offset_delta=4)),
        (InvalidRecord, modify_batch(make_batch(), record_count=2, last_offset_delta=1)),
        (InvalidRecord, modify_batch(make_batch(), last_offset_delta=9)),
        (InvalidRecord, modify_batch(make_batch(), record_count=0)),
        (InvalidRecord, modify_batch(make_batch(), record_count=0, last_offset_delta=-1)),
        (InvalidRecord, modify_batch(make_batch(), record_count=-1, last_offset_delta=-2)),
        (InvalidRecord, modify_batch(make_batch(), record_count=2**31 - 1, last_offset_delta=2**31 - 2)),
        (InvalidRecord, make_batch(is_control=True)),
        (InvalidRecord, modify_batch(make_batch(), producer_id=7, producer_epoch=0, base_sequence=-1)),
        (InvalidRecord, make_batch(base_offset=5)),
        (InvalidRecord, modify_batch(make_batch(), attributes=5)),
        (InvalidRecord, b""),
        (InvalidRecord, bytes(8) + (22).to_bytes(4, "big") + bytes(4) + b"\x01" + bytes(17)),
        (InvalidRecord, bytes(8) + (92).to_bytes(4, "big") + bytes(4) + b"\x00" + bytes(87)),
        (InvalidRecord, modify_batch(make_batch(), payload=b"\x7e" + bytes(make_batch()[62:]))),
        (CorruptRecord, modify_batch(make_batch(), payload=bytes(range(40)), attributes=1)),
        (CorruptRecord, modify_batch(make_batch(), magic=3)),
        (CorruptRecord, bytes(8) + (10).to_bytes(4, "big") + bytes(4) + b"\x02" + bytes(20)),
        (InvalidRecord, make_batch()[:-10]),
        (InvalidRecord, make_batch()[:40]),
        (InvalidRecord, make_batch()[:9]),
    ],
)
def test_malformed_batches_are_rejected(config, error, batch):
    assert_rejected(error, batch, config)


@pytest.mark.parametrize("codec", CompressionType)
@pytest.mark.parametrize(
    "payload",
    [
        encode_record(0, 0, None, b"a") + encode_record(2, 0, None, b"b"),
        encode_record(1, 0, None, b"a") + encode_record(1, 0, None, b"b"),
        encode_record(0, 0, None, b"a"),
        encode_record(0, 0, None, b"a") + encode_record(1, 0, None, b"b") + b"\0",
        encode_record(0, 0, None, b"a") + encode_record(1, 0, None, b"b")[:-1],
        encode_record(0, 0, None, b"a") + bytes((14, 0, 0, 2, 1, 1, 2, 1)),
        b"",
    ],
)
def test_malformed_records_are_detected_with_every_codec(codec, payload):
    batch = modify_batch(make_batch(b"a", b"b"), payload=compress(codec, payload), attributes=int(codec))
    assert_rejected(InvalidRecord, batch)


@pytest.mark.parametrize("epoch", [0, 7, -1])
@pytest.mark.parametrize("producer_id", [-1, -5])
def test_any_leader_epoch_and_negative_producer_id_are_accepted(epoch, producer_id):
    batch = make_batch(leader_epoch=epoch, producer_id=producer_id)
    assert accept(batch).buffer is None


def test_zstd_needs_produce_version_7():
    batch = make_batch(codec=CompressionType.ZSTD)
    assert_rejected(UnsupportedCompression, batch, request_version=6)
    assert accept(batch, request_version=7).buffer is None


def test_size_limit_applies_to_batch_as_sent():
    batch = make_batch(bytes(50_000))
    size = len(batch)
    assert accept(batch, LogConfig(max_message_bytes=size)).buffer is None
    error = assert_rejected(RecordTooLarge, batch, LogConfig(max_message_bytes=size - 1))
    assert (error.size_bytes, error.limit_bytes) == (size, size - 1)
    assert (
        accept(make_batch(bytes(200_000), codec=CompressionType.GZIP), LogConfig(max_message_bytes=50_000)).buffer
        is None
    )
    assert_rejected(RecordTooLarge, make_batch(b""), LogConfig(max_message_bytes=0))


def test_recompression_can_exceed_size_limit():
    batch = make_batch(bytes(200_000), codec=CompressionType.GZIP)
    assert_rejected(RecordTooLarge, batch, LogConfig(max_message_bytes=50_000, compression_type="uncompressed"))
    noise = random.Random(7).randbytes(4000)
    plain = make_batch(noise)
    assert_rejected(RecordTooLarge, plain, LogConfig(max_message_bytes=len(plain), compression_type="gzip"))


def test_replication_and_raft_are_checked_only_for_corruption():
    marker = build_marker(
        is_abort=True, producer_id=1, producer_epoch=0, coordinator_epoch=0, timestamp=NOW, base_offset=9
    )
    for origin in (AppendOrigin.REPLICATION, AppendOrigin.RAFT):
        assert accept(marker, LogConfig(max_message_bytes=1), origin=origin).header.base_offset == 9
        corrupt = bytearray(marker)
        corrupt[-1] ^= 1
        assert_rejected(CorruptRecord, corrupt, origin=origin)


@pytest.mark.parametrize(
    ("config", "is_skipped"),
    [
        (LogConfig(), True),
        (LogConfig(compression_type="uncompressed"), True),
        (LogConfig(compression_type="lz4"), False),
        (LogConfig(message_timestamp_type="LogAppendTime"), False),
        (LogConfig(max_message_bytes=HEADER_SIZE), False),
    ],
)
def test_validation_of_an_own_batch_is_skipped_only_if_it_would_change_nothing(config, is_skipped):
    batch = make_batch(b"value")
    skipped = try_skip_validation(batch, config)
    assert (skipped is not None) == is_skipped
    if skipped is not None:
        validated = accept(batch, config, origin=AppendOrigin.COORDINATOR)
        assert (skipped.header, skipped.buffer) == (validated.header, validated.buffer)


def test_coordinator_markers_and_batches_without_sequence_are_stored_unchanged():
    config = LogConfig(compression_type="gzip", cleanup_policy=frozenset({"compact"}))
    marker = build_marker(is_abort=True, producer_id=1, producer_epoch=0, coordinator_epoch=0, timestamp=NOW)
    assert accept(marker, config, origin=AppendOrigin.COORDINATOR).buffer is None
    offsets = make_batch(producer_id=1, producer_epoch=0, is_transactional=True)
    assert accept(offsets, origin=AppendOrigin.COORDINATOR).buffer is None


@pytest.mark.parametrize("codec", CompressionType)
def test_keys_are_required_on_compacted_topics(codec):
    config = LogConfig(cleanup_policy=frozenset({"compact", "delete"}))
    batch = build_batch([(b"k", b"v"), (None, b"v"), (b"", None), (None, None)], timestamp=NOW, codec=codec)
    error = assert_rejected(InvalidRecord, batch, config)
    assert [index for index, _ in error.record_errors] == [1, 3]
    assert error.message.startswith("One or more records have been rejected due to 2 record errors in total")
    assert accept(batch).buffer is None


@pytest.mark.parametrize("codec", [CompressionType.NONE, CompressionType.LZ4])
@pytest.mark.parametrize("second", [NOW - 2 * HOUR, NOW + 2 * HOUR, 1_700_000_000, NOW - HOUR - 1, NOW + HOUR + 1])
def test_out_of_range_timestamps_are_reported_per_record(codec, second):
    config = LogConfig(message_timestamp_before_max_ms=HOUR, message_timestamp_after_max_ms=HOUR)
    rows = [(None, b"v", (), NOW), (None, b"v", (), second), (None, b"v", (), NOW + 1)]
    batch = build_batch(rows, codec=codec)
    error = assert_rejected(InvalidTimestamp, batch, config)
    assert error.message == "One or more records have been rejected due to invalid timestamp"
    assert [index for index, _ in error.record_errors] == [1]
    stamped = accept(bytes(batch), LogConfig(message_timestamp_type="LogAppendTime"))
    assert stamped.header.max_timestamp == NOW


def test_boundary_and_missing_timestamps_are_accepted():
    config = LogConfig(message_timestamp_before_max_ms=HOUR, message_timestamp_after_max_ms=HOUR)
    rows = [(None, b"v", (), NOW - HOUR), (None, b"v", (), NOW + HOUR), (None, b"v", (), -1)]
    assert accept(build_batch(rows), config).header.max_timestamp == NOW + HOUR
    assert accept(build_batch([(None, b"v")]), config).header.max_timestamp == -1


def test_timestamp_errors_win_over_missing_keys():
    config = LogConfig(cleanup_policy=frozenset({"compact"}))
    error = assert_rejected(
        InvalidTimestamp, build_batch([(None, b"v", (), NOW), (b"k", b"v", (), NOW + 2 * HOUR)]), config
    )
    assert [index for index, _ in error.record_errors] == [0, 1]


@pytest.mark.parametrize("codec", CompressionType)
@pytest.mark.parametrize("is_writable", [True, False])
def test_log_append_time_changes_only_header(codec, is_writable):
    rows = [(b"k", b"v", (), 5), (b"k", b"v", (), 6), (b"k", b"v", (), 7)]
    batch = build_batch(rows, codec=codec)
    sent = bytes(batch)
    given = batch if is_writable else sent
    result = accept(given, LogConfig(message_timestamp_type="LogAppendTime"))
    assert (result.buffer is None) is is_writable
    final = stored_bytes(given, result)
    assert final[61:] == sent[61:] and parse_header(final) == result.header
    assert has_valid_crc(final, 0, result.header)
    assert result.header.timestamp_type is TimestampType.LOG_APPEND_TIME
    assert result.header.base_timestamp == 5 and result.header.max_timestamp == NOW
    assert [record.timestamp for record in iter_records(final)] == [NOW] * 3


@pytest.mark.parametrize("codec", CompressionType)
@pytest.mark.parametrize("claimed", [-1, 0, NOW + 99 * HOUR])
def test_wrong_max_timestamp_is_corrected(codec, claimed):
    rows = [(b"k", b"v", (), NOW), (b"k", b"v", (), NOW + 8), (b"k", b"v", (), NOW - 3)]
    batch = modify_batch(build_batch(rows, codec=codec), max_timestamp=claimed)
    result = accept(batch)
    final = stored_bytes(batch, result)
    assert result.header.max_timestamp == NOW + 8 and result.buffer is None
    assert has_valid_crc(final, 0, parse_header(final))


def test_producers_must_not_set_the_append_time_bit():
    batch = make_batch(timestamp_type=TimestampType.LOG_APPEND_TIME)
    error = assert_rejected(InvalidTimestamp, batch, LogConfig(message_timestamp_type="LogAppendTime"))
    assert [index for index, _ in error.record_errors] == [0, 1, 2]
    assert_rejected(InvalidTimestamp, make_batch(timestamp_type=TimestampType.LOG_APPEND_TIME, timestamp=-1))
    late = make_batch(timestamp_type=TimestampType.LOG_APPEND_TIME, timestamp=NOW + 2 * HOUR)
    assert_rejected(InvalidTimestamp, late)
    assert accept(batch).header.timestamp_type is TimestampType.CREATE_TIME
    assert has_valid_crc(batch, 0, parse_header(batch))


@pytest.mark.parametrize(("source", "target"), list(itertools.product(CompressionType, CompressionType)))
def test_recompression_preserves_records_and_header_fields(source, target):
    rows = [
        (key, value, headers, NOW + index)
        for index, (key, value, headers) in enumerate(
            itertools.product(
                (None, b"", b"k"), (None, b"", b"v"), ([], [("h", None), ("h", b""), ("", b"x"), ("h", b"2")])
            )
        )
    ]
    rows.append((b"many", b"v", [(f"h{number}", b"x") for number in range(1000)], NOW))
    batch = build_batch(rows, codec=source, producer_id=9, producer_epoch=2, base_sequence=40, is_transactional=True)
    sent = bytes(batch)
    result = accept(batch, LogConfig(compression_type=CODEC_NAMES[target]))
    final = stored_bytes(batch, result)
    header = parse_header(final)
    assert has_valid_crc(final, 0, header) and header == result.header and header.codec == target
    assert list(iter_records(final)) == list(iter_records(sent))
    same = ("producer_id", "producer_epoch", "base_sequence", "last_offset_delta", "record_count", "max_timestamp")
    assert [getattr(header, name) for name in same] == [getattr(parse_header(sent), name) for name in same]
    assert header.is_transactional
    if source == target:
        assert final == sent


def test_recompression_with_log_append_time():
    config = LogConfig(compression_type="zstd", message_timestamp_type="LogAppendTime")
    batch = make_batch(timestamp=5)
    result = accept(batch, config)
    assert result.header.codec == CompressionType.ZSTD and result.header.max_timestamp == NOW
    assert [record.timestamp for record in iter_records(stored_bytes(batch, result))] == [NOW] * 3


@pytest.mark.parametrize("chunk", [None, 1, 65536])
@pytest.mark.parametrize("target", ["producer", "gzip", "snappy"])
def test_snappy_in_both_framings(chunk, target):
    plain = make_batch(*(bytes((number,)) * 2000 for number in range(5 if chunk == 1 else 50)))
    section = bytes(plain[61:])
    if chunk is None:
        payload = bytes(cramjam.snappy.compress_raw(section))
    else:
        payload = bytes.fromhex("82534e41505059000000000100000001")
        for start in range(0, len(section), chunk):
            block = bytes(cramjam.snappy.compress_raw(section[start : start + chunk]))
            payload += len(block).to_bytes(4, "big") + block
    batch = modify_batch(plain, payload=payload, attributes=int(CompressionType.SNAPPY))
    sent = bytes(batch)
    final = stored_bytes(batch, accept(batch, LogConfig(compression_type=target)))
    assert list(iter_records(final)) == list(iter_records(plain))
    if target != "gzip":
        assert final == sent


def test_lz4_with_legacy_frame_checksum_is_rejected():
    plain = make_batch()
    frame = bytearray(
        lz4.frame.compress(plain[61:], store_size=False, block_size=lz4.frame.BLOCKSIZE_MAX64KB, block_linked=False)
    )
    assert accept(modify_batch(plain, payload=bytes(frame), attributes=3)).buffer is None
    frame[6] = (xxhash.xxh32(bytes(frame[:6]), seed=0).intdigest() >> 8) & 0xFF
    assert_rejected(CorruptRecord, modify_batch(plain, payload=bytes(frame), attributes=3))


def test_decompression_bomb_is_rejected():
    config = LogConfig(max_message_bytes=200_000, max_decompressed_batch_bytes=1 << 20)
    for codec in (CompressionType.GZIP, CompressionType.ZSTD):
        batch = make_batch(bytes(3 << 20), codec=codec)
        assert_rejected(InvalidRecord, batch, config)
        assert_rejected(RecordTooLarge, batch, LogConfig(max_message_bytes=200_000, compression_type="uncompressed"))


@pytest.mark.parametrize("compression_type", ["producer", "uncompressed"])
def test_max_message_bytes_raises_the_decompression_limit_only_to_the_request_size(compression_type):
    config = LogConfig(
        max_message_bytes=2**31 - 1,
        max_decompressed_batch_bytes=1000,
        max_request_bytes=100_000,
        compression_type=compression_type,
    )
    accept(make_batch(bytes(99_000), codec=CompressionType.ZSTD), config)
    assert_rejected(InvalidRecord, make_batch(bytes(100_000), codec=CompressionType.ZSTD), config)


@pytest.mark.parametrize(("max_request_bytes", "is_accepted"), [(100_000, True), (49_000, False)])
def test_record_size_limit_raises_the_batch_limit_only_to_the_request_size(max_request_bytes, is_accepted):
    config = LogConfig(
        max_message_bytes=1000,
        max_decompressed_batch_bytes=1000,
        max_decompressed_message_bytes=50_009,
        max_request_bytes=max_request_bytes,
    )
    batch = make_batch(bytes(50_000), codec=CompressionType.ZSTD)
    accept(batch, config) if is_accepted else assert_rejected(InvalidRecord, batch, config)


def test_high_zstd_level_is_never_used_inline():
    accept(make_batch(b"v"), LogConfig(compression_type="zstd"), inline=True)
    config = LogConfig(compression_type="zstd", compression_zstd_level=22)
    assert_rejected(InlineLimitExceeded, make_batch(b"v"), config, inline=True)


def test_record_size_limit_applies_to_body_of_compressed_records():
    body = len(encode_record(0, 0, b"k", bytes(100))) - 2
    exact, below = (LogConfig(max_decompressed_message_bytes=limit) for limit in (body, body - 1))
    batch = make_batch(bytes(100), b"small", codec=CompressionType.GZIP)
    assert accept(batch, exact).buffer is None
    assert not assert_rejected(InvalidRecord, batch, below).record_errors
    assert accept(make_batch(bytes(100), b"small"), below).buffer is None


def test_timestamp_overflowing_int64_is_invalid():
    config = LogConfig(message_timestamp_after_max_ms=2**63 - 1)
    batch = modify_batch(build_batch([(None, b"v", (), NOW), (None, b"v", (), NOW + 99)]), base_timestamp=2**63 - 10)
    assert_rejected(InvalidRecord, batch, config)


def test_result_header_is_batch_header():
    assert isinstance(accept(make_batch()).header, BatchHeader)


@pytest.mark.parametrize("codec", CompressionType)
def test_ordinary_batch_is_validated_inline(codec):
    count = (500 if codec else 8000) if is_compiled() else 200
    batch = build_batch([(b"key", bytes(100), [("h", b"v")] * 3)] * count, timestamp=NOW, codec=codec)
    result = accept(batch, inline=True)
    assert (result.header, result.buffer) == (parse_header(batch), None)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("records", "codec", "compression_type"),
    [
        *[
            pytest.param([(b"k", bytes(3 << 20))], codec, "producer", id=f"large {codec.name}")
            for codec in CompressionType
        ],
        pytest.param([(b"k", None)] * 50_000, 0, "producer", id="records"),
        pytest.param([(b"k", None), (b"k", None, [("", None)] * 50_000)], 0, "producer", id="headers"),
        pytest.param([(b"k", bytes(5000))], 0, "gzip", id="compression"),
        pytest.param([(b"k", bytes(5000))], CompressionType.LZ4, "gzip", id="recompression"),
        pytest.param([(b"k", bytes(5000))], CompressionType.LZ4, "uncompressed", id="expansion"),
    ],
)
def test_expensive_batch_is_unchanged_inline_and_accepted_in_executor(records, codec, compression_type):
    batch = build_batch(records, timestamp=NOW - 1, codec=codec)
    config = LogConfig(
        max_message_bytes=4 << 20, compression_type=compression_type, message_timestamp_type="LogAppendTime"
    )
    assert_rejected(InlineLimitExceeded, batch, config, inline=True)
    assert accept(batch, config).header.max_timestamp == NOW


@pytest.mark.pure
def test_pure_python_scans_fewer_records_inline():
    assert_rejected(InlineLimitExceeded, make_batch(*[b"v"] * 5000), inline=True)


@pytest.mark.parametrize(("count", "inline_error"), [(3, InvalidTimestamp), (2000, InlineLimitExceeded)])
def test_record_errors_are_collected_inline_only_for_small_batches(count, inline_error):
    batch = make_batch(*[b"v"] * count, timestamp=NOW + 2 * HOUR)
    assert_rejected(inline_error, batch, inline=True)
    assert_rejected(InvalidTimestamp, batch)


@pytest.mark.parametrize("extreme", [2**63 - 1, -(2**63)])
def test_timestamp_that_would_wrap_into_the_allowed_range_is_rejected(extreme):
    batch = modify_batch(make_batch(b"v"), encode_record(0, extreme, b"k", b"v", ()), base_timestamp=extreme)
    assert_rejected(InvalidTimestamp, batch)
