"""Broker-side recompression (compression.type), verified with independent decoders."""

import gzip
import random
from itertools import pairwise

import cramjam
import lz4.frame
import pytest
import zstandard

from odradek.config.views import LogConfig
from odradek.protocol.records.builder import build_batch
from odradek.storage.errors import CorruptRecord, InvalidRecord, RecordTooLarge
from odradek.storage.log.append import AppendResult
from tests.support.formats import batches
from tests.support.formats.batches import CODECS, Record
from tests.support.sim.logs import NOW, read_all

NAMES = {number: name for name, number in CODECS.items()}
RECORDS = [
    Record(value, key, headers, NOW + index * 7 - 20)
    for index, (key, value, headers) in enumerate(
        [
            (b"k", b"text that repeats, " * 40, ()),
            (None, b"", ((b"h", None), (b"h", b"x"))),
            (b"", None, ((b"", b""),)),
            (b"k" * 200, random.Random(4).randbytes(70_000), ()),
            *((b"%d" % number, b'{"id":%d,"name":"somebody"}' % number, ()) for number in range(300)),
        ]
    )
]


def append_and_read_back(log, batch: bytes) -> tuple[AppendResult, batches.Batch]:
    """Append a client batch and return the result and the stored batch."""
    base = log.log_end_offset
    result = log.append(bytearray(batch), leader_epoch=3)
    log.advance_high_watermark(log.log_end_offset)
    (stored,) = batches.parse(read_all(log, start=base))
    assert stored.has_valid_crc
    assert (stored.base_offset, stored.partition_leader_epoch) == (base, 3)
    return result, stored


def expected_records(records: list[Record], base: int, time: int | None = None) -> list[Record]:
    """Return the records as a consumer should see them."""
    return [
        Record(
            record.value, record.key, tuple(record.headers), record.timestamp if time is None else time, base + index
        )
        for index, record in enumerate(records)
    ]


@pytest.mark.slow
@pytest.mark.parametrize("time_type", ["CreateTime", "LogAppendTime"])
@pytest.mark.parametrize("target", ["producer", *CODECS])
@pytest.mark.parametrize("source", CODECS)
def test_conversion_between_all_codecs_preserves_records(open_log, source, target, time_type):
    log = open_log(compression_type=target, message_timestamp_type=time_type)
    for number in range(2):
        sent = batches.build(
            RECORDS, codec=CODECS[source], producer_id=9, producer_epoch=1, base_sequence=number * len(RECORDS)
        )
        result, stored = append_and_read_back(log, sent)
        is_unchanged = target in ("producer", source)
        assert NAMES[stored.codec] == (source if is_unchanged else target)
        time = NOW if time_type == "LogAppendTime" else None
        assert stored.records() == expected_records(RECORDS, result.base_offset, time)
        assert (stored.producer_id, stored.producer_epoch) == (9, 1)
        assert (stored.base_sequence, stored.count) == (number * len(RECORDS), len(RECORDS))
        assert stored.max_timestamp == (time or max(record.timestamp for record in RECORDS))
        assert stored.base_timestamp == RECORDS[0].timestamp
        assert result.log_append_time_ms == (NOW if time else -1)
        if is_unchanged:
            assert stored.section == batches.parse(sent)[0].section
            if time is None:
                assert stored.raw[21:] == sent[21:]


def test_matching_codec_is_not_recompressed_for_level(open_log):
    section = b"".join(
        batches.encode_record(record, index, RECORDS[0].timestamp) for index, record in enumerate(RECORDS)
    )
    log = open_log(compression_type="gzip", compression_gzip_level=9)
    sent = batches.build(RECORDS, codec=batches.GZIP, section=gzip.compress(section, 1))
    assert append_and_read_back(log, sent)[1].raw[21:] == sent[21:]


@pytest.mark.slow
@pytest.mark.parametrize("target", ["gzip", "lz4", "zstd", "uncompressed"])
@pytest.mark.parametrize("chunk", [None, 1, 1000, 32768, 65536])
def test_all_snappy_framings_are_recompressed(open_log, target, chunk):
    records = RECORDS[4:60] if chunk == 1 else RECORDS
    section = b"".join(
        batches.encode_record(record, index, records[0].timestamp) for index, record in enumerate(records)
    )
    compressed = batches.raw_snappy(section) if chunk is None else batches.xerial_snappy(section, chunk)
    _, stored = append_and_read_back(
        open_log(compression_type=target), batches.build(records, codec=batches.SNAPPY, section=compressed)
    )
    assert NAMES[stored.codec] == target
    assert stored.records() == expected_records(records, 0)


@pytest.mark.parametrize("target", ["gzip", "uncompressed"])
@pytest.mark.parametrize(
    "options",
    [
        {"block_size": lz4.frame.BLOCKSIZE_MAX4MB},
        {"block_size": lz4.frame.BLOCKSIZE_MAX256KB, "store_size": True},
        {"content_checksum": True, "block_checksum": True},
        {"compression_level": 12},
    ],
)
def test_java_compatible_lz4_frames_are_accepted(open_log, target, options):
    section = b"".join(
        batches.encode_record(record, index, RECORDS[0].timestamp) for index, record in enumerate(RECORDS)
    )
    frame = lz4.frame.compress(section, block_linked=False, **({"store_size": False} | options))
    _, stored = append_and_read_back(
        open_log(compression_type=target), batches.build(RECORDS, codec=batches.LZ4, section=frame)
    )
    assert stored.records() == expected_records(RECORDS, 0)


@pytest.mark.parametrize("compression", ["producer", "gzip"])
@pytest.mark.parametrize("fault", ["linked blocks", "a dictionary", "a wrong header checksum", "another version"])
def test_java_incompatible_lz4_frames_are_rejected(open_log, fault, compression):
    section = b"".join(
        batches.encode_record(record, index, RECORDS[0].timestamp) for index, record in enumerate(RECORDS)
    )
    frame = bytearray(lz4.frame.compress(section, block_linked=fault == "linked blocks", store_size=False))
    if fault == "a dictionary":
        frame[4] |= 0x01
    elif fault == "a wrong header checksum":
        frame[6] ^= 0xFF
    elif fault == "another version":
        frame[4] ^= 0xC0
    log = open_log(compression_type=compression)
    with pytest.raises(CorruptRecord):
        log.append(bytearray(batches.build(RECORDS, codec=batches.LZ4, section=bytes(frame))), leader_epoch=0)
    assert log.log_end_offset == 0


def test_lz4_output_uses_independent_64_kib_blocks(open_log):
    _, stored = append_and_read_back(open_log(compression_type="lz4"), batches.build(RECORDS))
    info = lz4.frame.get_frame_info(stored.section)
    assert (info["block_linked"], info["block_size"], info["content_checksum"]) == (False, 64 * 1024, False)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("codec", "levels"),
    [
        ("gzip", [*range(1, 10), -1]),
        ("lz4", range(1, 18)),
        ("zstd", [-131072, -7, -1, *range(1, 23)]),
    ],
)
def test_every_level_is_read_by_other_implementations(open_log, codec, levels):
    decoders = {"gzip": cramjam.gzip.decompress, "lz4": cramjam.lz4.decompress, "zstd": cramjam.zstd.decompress}
    records = RECORDS[4:100]
    sent = batches.build(records)
    for level in levels:
        log = open_log(compression_type=codec, **{f"compression_{codec}_level": level})
        _, stored = append_and_read_back(log, sent)
        assert stored.codec == CODECS[codec]
        assert bytes(decoders[codec](stored.section)) == batches.parse(sent)[0].section, level
        log.truncate_to(0)
        log.close()


@pytest.mark.parametrize(("codec", "low", "high"), [("gzip", 1, 9), ("lz4", 9, 17), ("zstd", 1, 22)])
def test_higher_levels_compress_better(open_log, codec, low, high):
    words = b" ".join(b"word%d" % (number * number % 9973) for number in range(9_000))
    sizes = []
    log = open_log(compression_type=codec)
    for level in (low, high):
        log.config = LogConfig(compression_type=codec, **{f"compression_{codec}_level": level})
        sizes.append(len(append_and_read_back(log, batches.build([Record(words, timestamp=NOW)]))[1].raw))
    assert sizes[1] < sizes[0]


def test_compression_level_is_per_codec():
    config = LogConfig(compression_gzip_level=4, compression_lz4_level=5, compression_zstd_level=6)
    assert [config.compression_level(name) for name in ("gzip", "lz4", "zstd", "snappy", "uncompressed")] == [
        *(4, 5, 6, None, None)
    ]


def test_config_change_affects_only_later_appends(open_log):
    log = open_log()
    sent = batches.build(RECORDS, codec=batches.ZSTD)
    before = append_and_read_back(log, sent)[1].raw
    log.config = LogConfig(compression_type="snappy", message_timestamp_type="LogAppendTime")
    after = append_and_read_back(log, sent)[1]
    assert (after.codec, after.max_timestamp) == (batches.SNAPPY, NOW)
    assert batches.parse(read_all(log, start=0))[0].raw == before


@pytest.mark.parametrize("codec", CODECS)
def test_size_limit_applies_before_and_after_recompression(open_log, codec):
    sent = batches.build(RECORDS, codec=CODECS[codec])
    log = open_log()
    for target in CODECS:
        log.config = LogConfig(compression_type=target)
        size = max(len(sent), len(append_and_read_back(log, sent)[1].raw))
        log.config = LogConfig(compression_type=target, max_message_bytes=size)
        append_and_read_back(log, sent)
        end = log.log_end_offset
        log.config = LogConfig(compression_type=target, max_message_bytes=size - 1)
        with pytest.raises(RecordTooLarge):
            log.append(bytearray(sent), leader_epoch=3)
        assert log.log_end_offset == end


@pytest.mark.parametrize("codec", ["gzip", "snappy", "lz4", "zstd"])
@pytest.mark.parametrize("target", ["producer", "uncompressed"])
def test_decompressed_record_limit_is_exact_and_only_for_compressed_batches(open_log, codec, target):
    record = Record(b"v" * 107, None, (), NOW)
    body = len(batches.encode_record(record, 0, NOW)) - 2  # Exclude the two-byte length varint.
    assert body == 114
    sent = batches.build([Record(b"small", None, (), NOW), record], codec=CODECS[codec])
    log = open_log(compression_type=target, max_decompressed_message_bytes=body)
    append_and_read_back(log, sent)
    log.config = LogConfig(compression_type=target, max_decompressed_message_bytes=body - 1)
    with pytest.raises(InvalidRecord) as exc_info:
        log.append(bytearray(sent), leader_epoch=3)
    assert not exc_info.value.record_errors
    assert log.log_end_offset == 2
    append_and_read_back(log, batches.build([record]))


def test_client_control_batch_is_rejected(open_log):
    log = open_log(compression_type="zstd")
    with pytest.raises(InvalidRecord):
        log.append(bytearray(batches.build(RECORDS, attributes=batches.CONTROL)), leader_epoch=3)
    assert log.log_end_offset == 0


def test_multi_member_streams_are_recompressed(open_log):
    section = b"".join(
        batches.encode_record(record, index, RECORDS[0].timestamp) for index, record in enumerate(RECORDS)
    )
    boundaries = (0, 1, 1, 5000, 70_000, len(section))
    parts = [section[start:end] for start, end in pairwise(boundaries)]
    members = {
        batches.GZIP: b"".join(gzip.compress(part) for part in parts),
        batches.ZSTD: b"".join(zstandard.ZstdCompressor().compress(part) for part in parts),
    }
    log = open_log(compression_type="lz4")
    for codec, stream in members.items():
        base = log.log_end_offset
        _, stored = append_and_read_back(log, batches.build(RECORDS, codec=codec, section=stream))
        assert stored.codec == batches.LZ4
        assert stored.records() == expected_records(RECORDS, base)


def test_broker_built_and_client_built_batches_are_stored_identically(open_log):

    log = open_log(compression_type="gzip")
    ours = build_batch([(record.key, record.value, (), record.timestamp) for record in RECORDS[4:9]])
    theirs = batches.build([Record(record.value, record.key, (), record.timestamp) for record in RECORDS[4:9]])
    assert append_and_read_back(log, bytes(ours))[1].raw[21:] == append_and_read_back(log, theirs)[1].raw[21:]
