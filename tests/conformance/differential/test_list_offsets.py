"""ListOffsets by timestamp and by sentinel value matches Kafka on the same data."""

from __future__ import annotations

import time
from collections.abc import Iterable
from typing import Any

import pytest

from tests.support.brokers.pair import BrokerPair
from tests.support.brokers.process import BrokerProcess
from tests.support.clients.admin import delete_records, set_configs
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.faults.disk import active_base_offset, wait_until_cleaned
from tests.support.formats import batches
from tests.support.formats.batches import Record
from tests.support.runner.sweeps import sampled

pytestmark = pytest.mark.jvm

NOW = int(time.time() * 1000)
START = NOW - 3_600_000
LATEST, EARLIEST, MAX_TIMESTAMP, EARLIEST_LOCAL, LATEST_TIERED, EARLIEST_PENDING = range(-1, -7, -1)
MIN_VERSION_BY_SENTINEL = {
    LATEST: 1,
    EARLIEST: 1,
    MAX_TIMESTAMP: 7,
    EARLIEST_LOCAL: 8,
    LATEST_TIERED: 9,
    EARLIEST_PENDING: 11,
}
# Out of order within and across batches, with duplicate and missing timestamps.
BATCH_TIMESTAMP_DELTAS = [
    (0, 10, 20),
    (15, 5),
    (30,),
    (30, 30, 25),
    (100, 50, 90, 100),
    (60,),
    (-START - 1, 200),  # the first one's timestamp is -1
    (150, 150),
    (199, 200, 201, 200),
]


def _fill(client: RawClient, topic: str, codec: int) -> None:
    for times in BATCH_TIMESTAMP_DELTAS:
        records = [Record(b"v%d" % delta_ms, b"k", timestamp=START + delta_ms) for delta_ms in times]
        client.append(topic, batches.build(records, codec=codec))


def _list_offsets(client: RawClient, topic: str, timestamps: Iterable[int]) -> dict[Any, Any]:
    """Look up all sentinel values and the given timestamps in each version."""
    observed: dict[Any, Any] = {}
    for version in client.supported_versions("list_offsets", 1, 5, 7, 8, 9, 11):
        for timestamp in (*MIN_VERSION_BY_SENTINEL, *timestamps):
            result = client.list_offset(topic, timestamp, version=version)
            epoch = result.leader_epoch if version >= 4 else None
            observed[version, timestamp] = (result.error_code, result.offset, result.timestamp, epoch)
    return observed


def _timestamps_around(*times: int) -> list[int]:
    return sorted({START + delta_ms + delta for delta_ms in times for delta in (-1, 0, 1)} | {0, 2**63 - 1})


LOOKUP_TIMESTAMPS = _timestamps_around(
    *(delta_ms for times in BATCH_TIMESTAMP_DELTAS for delta_ms in times if delta_ms >= 0)
)


@pytest.mark.parametrize("segments", ["one", "many"])
@pytest.mark.parametrize("codec", sampled(batches.CODECS, one_in=2))
def test_create_time(pair: BrokerPair, unique: str, codec: str, segments: str) -> None:
    configs = {"segment_ms": "1"} if segments == "many" else {}

    def run(broker: BrokerProcess, client: RawClient) -> Any:
        client.create_topic(unique, retention_ms="-1", **configs)
        _fill(client, unique, batches.CODECS[codec])
        return _list_offsets(client, unique, LOOKUP_TIMESTAMPS)

    assert (pair.assert_same(run)[7, MAX_TIMESTAMP])[1:3] == (20, START + 201)


@pytest.mark.parametrize("codec", batches.CODECS)
def test_log_append_time(pair: BrokerPair, unique: str, codec: str) -> None:
    """The brokers' append times differ, so timestamps are compared by batch index."""

    def run(broker: BrokerProcess, client: RawClient) -> Any:
        client.create_topic(unique, message_timestamp_type="LogAppendTime", retention_ms="-1")
        appended: list[int] = []
        for times in BATCH_TIMESTAMP_DELTAS:
            records = [Record(b"v", b"k", timestamp=START + delta_ms) for delta_ms in times]
            eventually(lambda: not appended or time.time() * 1000 > appended[-1] + 1, interval_s=0.001)
            result = client.produce(unique, batches.build(records, codec=batches.CODECS[codec]))
            appended.append(result.log_append_time_ms)
        names = {timestamp: number for number, timestamp in enumerate(appended)}
        assert len(names) == len(appended)
        requested = [*range(-1, -7, -1), *appended, appended[-1] + 1, 0]
        found = [
            client.list_offset(unique, timestamp, version=max(7, MIN_VERSION_BY_SENTINEL.get(timestamp, 1)))
            for timestamp in requested
        ]
        return [(row.error_code, row.offset, names.get(row.timestamp, row.timestamp)) for row in found]

    pair.assert_same(run)


def test_empty_log(pair: BrokerPair, unique: str) -> None:
    def run(broker: BrokerProcess, client: RawClient) -> Any:
        client.create_topic(unique)
        return _list_offsets(client, unique, (0, START))

    pair.assert_same(run)


@pytest.mark.parametrize("start", [1, 7, 12, 20, 21])
def test_after_delete_records(pair: BrokerPair, unique: str, start: int) -> None:
    def run(broker: BrokerProcess, client: RawClient) -> Any:
        client.create_topic(unique, retention_ms="-1", segment_ms="50")
        _fill(client, unique, batches.LZ4)
        assert delete_records(client, unique, start).low_watermark == start
        eventually(lambda: not list((broker.data_directory / f"{unique}-0").glob("*.deleted")))
        return _list_offsets(client, unique, LOOKUP_TIMESTAMPS)

    ours, kafka = pair.run_on_both(run)
    for requested, response in ours.items():
        # Kafka searches only one segment, and returns nothing if the match there is below the log start offset.
        assert kafka[requested] == response or kafka[requested][:3] == (0, -1, -1), requested
        if requested[1] < 0 or start < 10:
            assert kafka[requested] == response, requested


def test_after_retention(pair: BrokerPair, unique: str, now: int) -> None:
    def run(broker: BrokerProcess, client: RawClient) -> Any:
        client.create_topic(unique, retention_ms="-1", segment_ms="1")
        for minutes in (60, 50, 40, 20, 10):
            records = [Record(b"v", timestamp=now - minutes * 60_000 + part) for part in (0, 2, 1)]
            client.append(unique, batches.build(records))
        set_configs(client, unique, retention_ms="1800000")
        eventually(lambda: client.start_offset(unique) == 9, what="expired")
        requested = [now - minutes * 60_000 + part for minutes in (60, 40, 20, 10) for part in (-1, 0, 1, 2, 3)]
        return _list_offsets(client, unique, requested)

    pair.assert_same(run)


@pytest.mark.parametrize("codec", sampled(batches.CODECS, one_in=3))
def test_after_compaction(pair: BrokerPair, unique: str, codec: str) -> None:
    """Every other batch keeps a record, because Kafka finds nothing in an empty segment."""

    def run(broker: BrokerProcess, client: RawClient) -> Any:
        configs = {"segment_ms": "100", "min_cleanable_dirty_ratio": "1"}
        client.create_topic(unique, cleanup_policy="compact", **configs)
        for number in range(40):
            keys = (b"k%d" % (number % 7), b"own-%d" % number if number % 2 == 0 else b"k0", b"k1")
            records = [Record(b"v", key, timestamp=START + number * 20 + part) for part, key in enumerate(keys)]
            client.append(unique, batches.build(records, codec=batches.CODECS[codec]))
        set_configs(client, unique, min_cleanable_dirty_ratio="0")
        wait_until_cleaned(broker, unique, active_base_offset(broker, unique))
        return _list_offsets(client, unique, _timestamps_around(*range(0, 820, 25)))

    pair.assert_same(run)
