"""Record batches compared with two client libraries, and the fast scan compared with full decoding."""

import pytest
from aiokafka.record.default_records import DefaultRecordBatch as AioBatch
from aiokafka.record.default_records import DefaultRecordBatchBuilder as AioBuilder
from hypothesis import example, given, settings
from hypothesis import strategies as st
from kafka.record.default_records import DefaultRecordBatch as PythonBatch
from kafka.record.default_records import DefaultRecordBatchBuilder as PythonBuilder

from odradek.protocol.records.batch import HEADER_SIZE, LOG_APPEND_TIME_BIT, has_valid_crc, parse_header
from odradek.protocol.records.builder import build_batch, encode_record
from odradek.protocol.records.compression import CompressionType
from odradek.protocol.records.errors import RecordsError
from odradek.protocol.records.record import find_by_timestamp, iter_records, iter_uncompressed_records
from odradek.protocol.records.scan import max_record_body_size, scan_records
from odradek.protocol.records.varint import encode_varint, read_varint, read_varlong
from tests.support.runner.sweeps import sized

TIME = 1700000000000

contents = (
    st.none() | st.binary(max_size=40) | st.binary(min_size=60, max_size=70) | st.binary(min_size=130, max_size=300)
)
names = st.text(max_size=6)
header_lists = st.lists(st.tuples(names, st.none() | st.binary(max_size=9)), max_size=3)
timestamps = st.integers(TIME, TIME + 20) | st.integers(0, 2**50)
rows = st.tuples(contents, contents, header_lists, timestamps)
row_lists = st.lists(rows, min_size=1, max_size=12)


@st.composite
def repeating_rows(draw):
    """Generate runs of identically shaped records."""
    out = []
    for _ in range(draw(st.integers(1, 4))):
        key, value, headers, _ = draw(rows)
        step = draw(st.sampled_from([0, 0, 1, 5, 70, -1]))
        start = TIME + draw(st.integers(0, 100))
        out += [(key, value, headers, start + step * index) for index in range(draw(st.integers(1, 90)))]
    return out


def parsed(batch) -> list:
    return [(r.offset, r.timestamp, r.key, r.value, [*r.headers]) for r in iter_records(batch)]


def expected(records, base_offset=0) -> list:
    return [
        (base_offset + index, timestamp, key, value, list(headers))
        for index, (key, value, headers, timestamp) in enumerate(records)
    ]


@settings(max_examples=sized(15, full=40), deadline=None)
@pytest.mark.parametrize("codec", CompressionType)
@given(records=row_lists)
def test_clients_read_what_we_build(codec, records):
    batch = bytes(build_batch(records, codec=codec, base_offset=40))
    for reader in (PythonBatch, AioBatch):
        client_batch = reader(batch)
        assert client_batch.validate_crc()
        decoded = [(r.offset, r.timestamp, r.key, r.value, list(r.headers)) for r in client_batch]
        assert decoded == expected(records, 40)
    assert parsed(batch) == expected(records, 40)


@settings(max_examples=sized(15, full=40), deadline=None)
@pytest.mark.parametrize("codec", CompressionType)
@pytest.mark.parametrize("builder_class", [PythonBuilder, AioBuilder])
@given(records=row_lists)
def test_we_read_what_clients_build(builder_class, codec, records):
    builder = builder_class(
        magic=2,
        compression_type=int(codec),
        is_transactional=0,
        producer_id=-1,
        producer_epoch=-1,
        base_sequence=-1,
        batch_size=1 << 20,
    )
    for index, (key, value, headers, timestamp) in enumerate(records):
        builder.append(index, timestamp=timestamp, key=key, value=value, headers=headers)
    batch = bytes(builder.build())
    header = parse_header(batch)
    assert has_valid_crc(batch, 0, header) and header.record_count == len(records)
    assert parsed(batch) == expected(records)


def scan_batch(batch):
    header = parse_header(batch)
    return scan_records(memoryview(batch)[HEADER_SIZE:], header.record_count)


@settings(max_examples=sized(40, full=100), deadline=None)
@given(records=repeating_rows() | row_lists)
def test_scan_matches_full_decoding(records):
    batch = build_batch(records)
    deltas = [timestamp - records[0][3] for *_, timestamp in records]
    keyless = [index for index, (key, *_) in enumerate(records) if key is None]
    assert scan_batch(batch) == (min(deltas), max(deltas), keyless[0] if keyless else -1)
    section = memoryview(batch)[HEADER_SIZE:]
    bodies = [
        len(encode_record(i, deltas[i], key, value, headers)) for i, (key, value, headers, _) in enumerate(records)
    ]
    assert len(section) == sum(bodies)
    largest = max_record_body_size(section, len(records))
    assert largest + len(encode_varint(largest)) == max(bodies)


@settings(max_examples=sized(40, full=100), deadline=None)
@given(
    records=repeating_rows() | row_lists,
    pick=st.integers(0, 50),
    later=st.integers(-2, 2),
    skipped=st.integers(-1, 60),
    has_append_time=st.booleans(),
)
def test_timestamp_lookup_matches_full_decoding(records, pick, later, skipped, has_append_time):
    batch = build_batch(records)
    header = parse_header(batch)._replace(base_offset=1000)
    if has_append_time:
        header = header._replace(attributes=header.attributes | LOG_APPEND_TIME_BIT)
    section = memoryview(batch)[HEADER_SIZE:]
    timestamp = records[pick % len(records)][3] + later
    start_offset = 1000 + skipped
    decoded = [(entry.timestamp, entry.offset) for entry in iter_uncompressed_records(header, section)]
    expected = next((entry for entry in decoded if entry[0] >= timestamp and entry[1] >= start_offset), None)
    assert find_by_timestamp(header, section, timestamp, start_offset) == expected


@pytest.mark.parametrize("count", [64, 65, 8191, 8192, 8193, 16385, 20000])
@pytest.mark.parametrize("value_size", [0, 1, 70])
def test_scan_handles_every_offset_delta_width(count, value_size):
    batch = build_batch([(None, bytes(value_size), None, TIME + index // 9) for index in range(count)])
    assert scan_batch(batch) == (0, (count - 1) // 9, 0)


@settings(max_examples=sized(40, full=100), deadline=None)
@given(
    records=repeating_rows(),
    position=st.integers(0, 10_000),
    byte=st.integers(0, 255),
    cut=st.sampled_from([0, 0, 0, 1, 7]),
)
@example(records=[(None, None, [], 1_700_000_000_000)], position=0, byte=0, cut=7)
def test_scan_and_decoding_agree_on_corrupt_records(records, position, byte, cut):
    batch = build_batch(records)
    header = parse_header(batch)
    section = bytearray(batch[HEADER_SIZE : len(batch) - cut])
    if section:  # the largest truncation removes a minimal record entirely
        section[position % len(section)] = byte
    assert scan_outcome(section, header) == decode_outcome(section, header)


@settings(max_examples=sized(40, full=100), deadline=None)
@given(section=st.binary(max_size=200), count=st.integers(1, 12))
@example(section=bytes([12, 0, 0, 0, 1, 1, 0]), count=1)
def test_scan_and_decoding_agree_on_arbitrary_bytes(section, count):
    header = parse_header(build_batch([(None, None)], timestamp=TIME))._replace(record_count=count)
    assert scan_outcome(section, header) == decode_outcome(section, header)


def scan_outcome(section, header):
    try:
        return scan_records(section, header.record_count)
    except RecordsError:
        return "rejected"


def decode_outcome(section, header):
    try:
        records = list(iter_uncompressed_records(header, section))
    except RecordsError:
        return "rejected"
    if [record.offset - header.base_offset for record in records] != list(range(len(records))):
        return "rejected"
    deltas = [record.timestamp - header.base_timestamp for record in records]
    keyless = [index for index, record in enumerate(records) if record.key is None]
    return min(deltas), max(deltas), keyless[0] if keyless else -1


@settings(max_examples=sized(40, full=100), deadline=None)
@given(value=st.integers(-(2**63), 2**63 - 1))
@example(value=2**31 - 1)
@example(value=-(2**31))
def test_varints_round_trip(value):
    assert read_varlong(encode_varint(value), 0) == (value, len(encode_varint(value)))
    if -(2**31) <= value < 2**31:
        assert read_varint(b"\0" + encode_varint(value), 1) == (value, 1 + len(encode_varint(value)))
