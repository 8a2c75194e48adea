"""Validation, storage and retrieval of produced record batches."""

import itertools
import os
import time
from collections.abc import Iterable

import pytest

from tests.support.brokers.process import BrokerProcess
from tests.support.clients.raw_client import RawClient, produce_values
from tests.support.clients.stock import PYTHON_CLIENTS
from tests.support.formats import batches
from tests.support.formats.batches import Record

NOW = int(time.time() * 1000)
THREE_RECORDS = [Record(b"one", timestamp=NOW), Record(b"two", timestamp=NOW + 1), Record(b"three", timestamp=NOW + 2)]
VALID_BATCH = batches.build(THREE_RECORDS)


def _overrunning_record() -> bytes:
    section = b"".join(batches.encode_record(record, delta, NOW) for delta, record in enumerate(THREE_RECORDS))
    return batches.varint(batches.read_varint(section, 0)[0] + 200) + section[1:]


def _batch_with_bad_crc() -> bytes:
    corrupt = bytearray(VALID_BATCH)
    corrupt[17] ^= 1
    return bytes(corrupt)


# name: (records, error code; None = any but 0)
MALFORMED: dict[str, tuple[bytes, int | None]] = {
    "crc off by one bit": (_batch_with_bad_crc(), 2),
    "two batches": (VALID_BATCH + VALID_BATCH, 87),
    "count 5 with 3 records": (batches.build(THREE_RECORDS, count=5), 87),
    "last offset delta 9": (batches.build(THREE_RECORDS, last_offset_delta=9), 87),
    "count 0": (batches.build(THREE_RECORDS, count=0), 87),
    "control bit": (batches.build(THREE_RECORDS, attributes=batches.CONTROL), 87),
    "producer without sequence": (batches.build(THREE_RECORDS, producer_id=7, producer_epoch=0), 87),
    "magic 1": (batches.legacy_message(b"old", magic=1, timestamp=NOW), 87),
    "record past the end": (batches.build(THREE_RECORDS, section=_overrunning_record()), None),
    "gzip of noise": (batches.build(THREE_RECORDS, codec=batches.GZIP, section=bytes(range(90))), None),
    "empty": (b"", None),
    "cut 10 bytes short": (VALID_BATCH[:-10], None),
}


@pytest.mark.parametrize("compression", ["producer", "gzip"])
def test_malformed_batches_are_rejected_without_side_effects(client: RawClient, make_name, compression: str) -> None:
    topic = make_name()
    client.create_topic(topic, 2, compression_type=compression)
    for version in client.supported_versions("produce", 3, 8, 9, 12):
        for name, (data, code) in MALFORMED.items():
            values = produce_values(topic, {0: data, 1: VALID_BATCH})
            rows = client.request("produce", version, **values).responses[0].partition_responses
            found = {row.index: row for row in rows}
            assert found[1].error_code == 0, name
            rejected = found[0]
            assert rejected.error_code != 0 if code is None else rejected.error_code == code, (name, rejected)
            assert rejected.base_offset == -1, name
    assert client.end_offset(topic, 0) == 0
    assert client.append(topic, VALID_BATCH, 0) == 0


def test_broker_overwrites_only_offset_and_leader_epoch(broker: BrokerProcess, client: RawClient, make_name) -> None:
    topic = make_name()
    client.create_topic(topic)
    epoch = client.topic(topic).partitions[0].leader_epoch
    sent = [batches.build(THREE_RECORDS, partition_leader_epoch=value) for value in (0, 7, -1)]
    sent.append(batches.build(THREE_RECORDS, producer_id=-5))
    for number, batch in enumerate(sent):
        assert client.append(topic, batch) == 3 * number
    stored = client.fetch_all(topic)
    for number, (batch, found) in enumerate(zip(sent, batches.parse(stored), strict=True)):
        assert (found.base_offset, found.partition_leader_epoch) == (3 * number, epoch)
        assert found.has_valid_crc
        assert found.raw[8:12] == batch[8:12]
        assert found.raw[16:] == batch[16:]
    assert (broker.data_directory / f"{topic}-0" / f"{0:020}.log").read_bytes()[: len(stored)] == stored
    # Kafka rejects a non-zero base offset even though it would overwrite it.
    assert client.produce(topic, batches.build(THREE_RECORDS, base_offset=12345)).error_code == 87


def _null_and_empty(keys: Iterable[bytes | None]) -> list[Record]:
    headers = ((b"h", None), (b"h", b""), (b"", b"x"), (b"h", b"2"))
    found = [Record(value, key, headers) for key, value in itertools.product(keys, (None, b"", b"v"))]
    many = tuple((b"k%d" % number, b"%d" % number) for number in range(1000))
    found += [Record(b"many", b"key", many), Record(b"none", b"key", ())]
    for delta, record in enumerate(found):
        record.timestamp = NOW + delta
    return found


@pytest.mark.parametrize("time_type", ["CreateTime", "LogAppendTime"])
@pytest.mark.parametrize("compression", ["producer", "gzip", "lz4"])
@pytest.mark.parametrize("policy", ["delete", "compact"])
def test_null_and_empty_fields_round_trip(
    client: RawClient, make_name, compression: str, time_type: str, policy: str
) -> None:
    topic = make_name()
    client.create_topic(topic, compression_type=compression, message_timestamp_type=time_type, cleanup_policy=policy)
    sent = _null_and_empty((b"", b"k") if policy == "compact" else (None, b"", b"k"))
    started = int(time.time() * 1000)
    client.append(topic, batches.build(sent))
    [stored] = batches.parse(client.fetch_all(topic))
    assert stored.has_valid_crc
    assert stored.codec == batches.CODECS.get(compression, batches.NONE)
    for expected, found in zip(sent, stored.records(), strict=True):
        assert (found.key, found.value, found.headers) == (expected.key, expected.value, expected.headers)
        if time_type == "CreateTime":
            assert found.timestamp == expected.timestamp
        else:
            assert started <= found.timestamp <= time.time() * 1000


SNAPPY_RECORDS = [Record(os.urandom(1000) + bytes(1000), timestamp=NOW) for _ in range(50)]
UNCOMPRESSED_RECORDS = b"".join(
    batches.encode_record(record, delta, NOW) for delta, record in enumerate(SNAPPY_RECORDS)
)
XERIAL_CHUNK_SIZES = (1, 32 * 1024, 64 * 1024)


@pytest.mark.sampled(one_in=3)
@pytest.mark.parametrize("compression", ["gzip", "producer", "snappy"])
def test_raw_and_xerial_snappy_are_accepted(
    broker: BrokerProcess, client: RawClient, make_name, compression: str
) -> None:
    topic = make_name()
    client.create_topic(topic, compression_type=compression, max_message_bytes="2000000")
    sent = []
    xerial_sections = [batches.xerial_snappy(UNCOMPRESSED_RECORDS, size) for size in XERIAL_CHUNK_SIZES]
    for section in (batches.raw_snappy(UNCOMPRESSED_RECORDS), *xerial_sections):
        sent.append(batches.build(SNAPPY_RECORDS, codec=batches.SNAPPY, section=section))
        client.append(topic, sent[-1])
    found = batches.parse(client.fetch_all(topic))
    for batch, stored in zip(sent, found, strict=True):
        assert stored.codec == (batches.GZIP if compression == "gzip" else batches.SNAPPY)
        if compression != "gzip":
            assert stored.section == batch[batches.HEADER_SIZE :]
        assert [record.value for record in stored.records()] == [record.value for record in SNAPPY_RECORDS]
    values = [record.value for record in SNAPPY_RECORDS] * len(sent)
    for name, library in PYTHON_CLIENTS.items():
        assert [record.value for record in library.read(broker.bootstrap, topic, len(values))] == values, name


def test_legacy_produce_versions_close_connection(client: RawClient, connect, make_name) -> None:
    topic = make_name()
    client.create_topic(topic)
    for version in (0, 1, 2):
        # These versions have no schema, so encode by hand: acks, timeout, topic, partition and a wrapper message.
        inner = batches.legacy_message(b"v", magic=min(version, 1))
        frame = batches.lz4_frame(inner, old_checksum=version < 2)
        wrapper = batches.legacy_message(frame, magic=min(version, 1), attributes=batches.LZ4)
        old = connect()
        name = len(topic).to_bytes(2, "big") + topic.encode()
        body = b"\x00\x01\x00\x00\x10\x00\x00\x00\x00\x01" + name + b"\x00\x00\x00\x01\x00\x00\x00\x00"
        body += len(wrapper).to_bytes(4, "big") + wrapper
        _, data = old.custom_frame(0, version, body, flexible=False)
        old.socket.sendall(data)
        old.expect_close()
    assert client.end_offset(topic) == 0


def test_legacy_lz4_checksum_is_rejected_in_v2_batch(client: RawClient, make_name) -> None:
    topic = make_name()
    client.create_topic(topic)
    uncompressed = b"".join(batches.encode_record(record, delta, NOW) for delta, record in enumerate(THREE_RECORDS))
    wrong = batches.lz4_frame(uncompressed, old_checksum=True)
    assert wrong[:7] != batches.lz4_frame(uncompressed)[:7]
    for version in client.supported_versions("produce", 9, 12):
        result = client.produce(topic, batches.build(THREE_RECORDS, codec=batches.LZ4, section=wrong), version=version)
        assert result.error_code != 0
    assert client.end_offset(topic) == 0
    client.append(topic, batches.build(THREE_RECORDS, codec=batches.LZ4))


@pytest.mark.parametrize("compression", ["producer", "zstd"])
def test_zstd_with_old_api_versions(client: RawClient, make_name, compression: str) -> None:
    topic = make_name()
    client.create_topic(topic, compression_type=compression)
    batch = batches.build(THREE_RECORDS, codec=batches.ZSTD)
    for version in client.supported_versions("produce", 3, 6):
        assert client.produce(topic, batch, version=version).error_code == 76
    assert client.end_offset(topic) == 0
    assert client.append(topic, batch, version=7) == 0
    # Kafka no longer returns error 76 for old Fetch versions; all of them get the stored batch.
    for version in client.supported_versions("fetch", 4, 9, 10):
        [stored] = batches.parse(client.fetch(topic, 0, version=version).records)
        assert stored.codec == batches.ZSTD
        assert [record.value for record in stored.records()] == [record.value for record in THREE_RECORDS]


def test_max_message_bytes_boundary(client: RawClient, make_name) -> None:
    topic = make_name()
    client.create_topic(topic, 2, max_message_bytes="50000")
    assert client.append(topic, batches.of_size(50_000)) == 0
    assert client.produce(topic, batches.of_size(50_001)).error_code == 10
    compressible = batches.build([Record(bytes(200_000), timestamp=NOW)], codec=batches.GZIP)
    assert len(compressible) < 2000
    assert client.append(topic, compressible) == 1
    values = produce_values(topic, {0: batches.of_size(50_001), 1: batches.from_values("small")})
    rows = client.request("produce", 9, **values).responses[0].partition_responses
    assert {row.index: row.error_code for row in rows} == {0: 10, 1: 0}
    assert client.end_offset(topic) == 2
