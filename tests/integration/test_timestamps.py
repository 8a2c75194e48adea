"""Timestamp validation, CreateTime and LogAppendTime."""

import random
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.support.brokers.process import BrokerProcess
from tests.support.clients.admin import set_configs
from tests.support.clients.raw_client import RawClient, eventually, produce_values
from tests.support.clients.stock import PYTHON_CLIENTS
from tests.support.formats import batches
from tests.support.formats.batches import Record

HOUR_MS = 3_600_000
INVALID_TIMESTAMP = 32
TYPE_LOG_APPEND_TIME = 1


def _now() -> int:
    return int(time.time() * 1000)


def _batch_with_timestamp(middle_timestamp: int, codec: int = batches.NONE) -> bytes:
    """Build three records: the middle one has the given timestamp and the others the current time."""
    now = _now()
    records = [Record(b"v", timestamp=timestamp) for timestamp in (now, middle_timestamp, now)]
    # Set max_timestamp as a real client would.
    return batches.build(records, codec=codec, max_timestamp=max(now, middle_timestamp))


def _out_of_bounds() -> dict[str, int]:
    return {
        "two hours in the past": _now() - 2 * HOUR_MS,
        "two hours in the future": _now() + 2 * HOUR_MS,
        "seconds instead of milliseconds": 1_700_000_000,
    }


@pytest.mark.parametrize("codec", [batches.NONE, batches.LZ4], ids=["uncompressed", "lz4"])
def test_out_of_range_timestamp_rejects_batch(client: RawClient, make_name, codec: int) -> None:
    topic = make_name()
    bounds = {"message_timestamp_before_max_ms": str(HOUR_MS), "message_timestamp_after_max_ms": str(HOUR_MS)}
    client.create_topic(topic, **bounds)
    for version in client.supported_versions("produce", *range(3, 13)):
        for name, timestamp in _out_of_bounds().items():
            batch = _batch_with_timestamp(timestamp, codec)
            values = produce_values(topic, {0: batch})
            [result] = client.request("produce", version, **values).responses[0].partition_responses
            assert (result.error_code, result.base_offset) == (INVALID_TIMESTAMP, -1), (version, name)
            if version >= 8:
                assert [row.batch_index for row in result.record_errors] == [1], (version, name)
                assert result.error_message
    assert client.end_offset(topic) == 0
    client.append(topic, _batch_with_timestamp(-1, codec))
    client.append(topic, _batch_with_timestamp(_now() - HOUR_MS + 60_000, codec))
    client.append(topic, _batch_with_timestamp(_now() + HOUR_MS - 60_000, codec))

    set_configs(client, topic, message_timestamp_type="LogAppendTime")
    eventually(
        lambda: client.produce(topic, _batch_with_timestamp(_now(), codec)).log_append_time_ms != -1,
        what="LogAppendTime to apply",
    )
    for timestamp in (*_out_of_bounds().values(), -1):
        assert client.produce(topic, _batch_with_timestamp(timestamp, codec)).error_code == 0


def _sample_batch(codec: int) -> bytes:
    return batches.build([Record(b"v%d" % number, timestamp=5 + number) for number in range(3)], codec=codec)


@pytest.mark.parametrize("codec", [batches.NONE, batches.GZIP], ids=["uncompressed", "gzip"])
def test_log_append_time_is_returned_stored_and_indexed(
    broker: BrokerProcess, client: RawClient, make_name, codec: int
) -> None:
    topic = make_name()
    client.create_topic(topic, message_timestamp_type="LogAppendTime", retention_ms="-1")
    result = client.produce(topic, _sample_batch(codec))
    assert (result.error_code, result.base_offset) == (0, 0)
    appended = result.log_append_time_ms
    assert abs(_now() - appended) < 5000
    [stored] = batches.parse(client.fetch_all(topic))
    assert stored.attributes == codec | batches.LOG_APPEND_TIME
    assert (stored.max_timestamp, stored.has_valid_crc) == (appended, True)
    assert [record.value for record in stored.records()] == [b"v0", b"v1", b"v2"]
    for timestamp in (0, 5, appended):
        found = client.list_offset(topic, timestamp)
        assert (found.error_code, found.offset, found.timestamp) == (0, 0, appended), timestamp
    assert client.list_offset(topic, appended + 1).offset == -1
    assert _consume_timestamps(broker.bootstrap, topic) == [(appended, TYPE_LOG_APPEND_TIME)] * 9


def test_log_append_time_never_falls_when_small_batches_overtake_large_ones(
    broker: BrokerProcess, client: RawClient, make_name
) -> None:
    topic, rng = make_name(), random.Random(0)
    client.create_topic(topic, message_timestamp_type="LogAppendTime")
    large = batches.from_values(*(rng.randbytes(40) * 4 for _ in range(14_000)), codec=batches.LZ4)
    with broker.connect() as bulk_client, ThreadPoolExecutor(1) as executor:
        bulk = executor.submit(lambda: [bulk_client.append(topic, large) for _ in range(10)])
        while not bulk.done():
            client.append(topic, batches.from_values(b"small"))
        bulk.result()
    stored = batches.parse(client.fetch_all(topic))
    timestamps = [batch.max_timestamp for batch in stored]
    assert timestamps == sorted(timestamps)
    assert all(batch.has_valid_crc for batch in stored)


@pytest.mark.parametrize("codec", [batches.NONE, batches.GZIP], ids=["uncompressed", "gzip"])
def test_create_time_is_preserved(broker: BrokerProcess, client: RawClient, make_name, codec: int) -> None:
    topic = make_name()
    client.create_topic(topic, message_timestamp_type="CreateTime", retention_ms="-1")
    result = client.produce(topic, _sample_batch(codec))
    assert (result.error_code, result.log_append_time_ms) == (0, -1)
    [stored] = batches.parse(client.fetch_all(topic))
    assert (stored.attributes, stored.max_timestamp, stored.has_valid_crc) == (codec, 7, True)
    found = client.list_offset(topic, 6)
    assert (found.offset, found.timestamp) == (1, 6)
    assert _consume_timestamps(broker.bootstrap, topic) == [(5, 0), (6, 0), (7, 0)] * 3


def _consume_timestamps(bootstrap: str, topic: str) -> list[tuple[int, int]]:
    """Read three records by each client; return their timestamps and types (0 CreateTime, 1 LogAppendTime)."""
    records = [record for library in PYTHON_CLIENTS.values() for record in library.read(bootstrap, topic, 3)]
    return [(record.timestamp_ms, record.timestamp_type) for record in records]
