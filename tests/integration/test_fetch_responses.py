"""Fetch start positions, size limits and tagged fields."""

import struct
import time

from tests.integration.conftest import address
from tests.support.brokers.process import BrokerProcess
from tests.support.clients.raw_client import RawClient, fetch_row, fetch_values, produce_values
from tests.support.formats import batches

PROPERTIES = {"message.max.bytes": "2000000"}


def _check_fetch_starts(client: RawClient, topic: str) -> None:
    for version in client.supported_versions("fetch", 4, client.max_version("fetch")):
        for offset, base in enumerate([0, 0, 2, 2]):
            result = client.fetch(topic, offset, version=version)
            assert result.error_code == 0
            first, *_ = batches.parse(result.records)
            assert first.base_offset == base, (version, offset)
            assert first.has_valid_crc
        started = time.monotonic()
        at_end = client.fetch(topic, 4, version=version, max_wait_ms=300)
        assert (at_end.error_code, at_end.records) == (0, b"")
        assert 0.25 < time.monotonic() - started < 10
        assert client.fetch(topic, 5, version=version).error_code == 1


def test_fetch_inside_batch_returns_whole_batch(broker: BrokerProcess, client: RawClient, make_name) -> None:
    topic, rolled = make_name(), make_name("rolled")
    now = int(time.time() * 1000)
    client.create_topic(topic)
    client.create_topic(rolled, segment_ms="1000")
    for name in (topic, rolled):
        client.append(name, batches.from_values("a0", "a1", timestamp=now - 60000))
        client.append(name, batches.from_values("b2", "b3", timestamp=now))
        _check_fetch_starts(client, name)
    segments = [file.name for file in (broker.data_directory / f"{rolled}-0").glob("*.log")]
    assert sorted(segments) == ["00000000000000000000.log", "00000000000000000002.log"]
    broker.restart()
    with RawClient(address(broker)) as new_client:
        for name in (topic, rolled):
            new_client.wait_for_topic(name, 1)
            _check_fetch_starts(new_client, name)


def _fetch_partitions(client: RawClient, version: int, topics: dict[str, list[dict]], **limits: int):
    requested = []
    for name, rows in topics.items():
        named = {"topic_id": client.topic(name).topic_id} if version >= 13 else {"topic": name}
        requested.append({**named, "partitions": rows})
    response = client.request("fetch", version, **fetch_values(requested, version=version, **limits))
    return [row for entry in response.responses for row in entry.partitions]


def test_first_batch_ignores_size_limits(client: RawClient, make_name) -> None:
    topic = make_name()
    client.create_topic(topic, 3)
    batch = batches.of_size(900_000)
    for partition in range(3):
        client.append(topic, batch, partition)
    for version in client.supported_versions("fetch", 4, 11, 12, client.max_version("fetch")):
        [alone] = _fetch_partitions(client, version, {topic: [fetch_row(0, 0, partition_max_bytes=1)]}, max_bytes=1)
        assert alone.error_code == 0
        assert alone.records[21:] == batch[21:]
        rows = [fetch_row(partition, 0, partition_max_bytes=1) for partition in (2, 0, 1)]
        first, *others = _fetch_partitions(client, version, {topic: rows}, max_bytes=1)
        assert (first.partition_index, first.error_code, len(first.records)) == (2, 0, 900_000)
        assert [(row.partition_index, row.error_code, row.records) for row in others] == [(0, 0, b""), (1, 0, b"")]


def test_max_bytes_applies_across_partitions(client: RawClient, make_name) -> None:
    topic, partitions, batches_per_partition = make_name(), 100, 100
    client.create_topic(topic, partitions)
    batch = batches.of_size(10_000)
    for _ in range(batches_per_partition):
        values = produce_values(topic, dict.fromkeys(range(partitions), batch))
        rows = client.request("produce", 9, **values).responses[0].partition_responses
        assert {row.error_code for row in rows} == {0}
    position = dict.fromkeys(range(partitions), 0)
    while any(offset < batches_per_partition for offset in position.values()):
        rows = [
            fetch_row(p, o, partition_max_bytes=1_000_000) for p, o in position.items() if o < batches_per_partition
        ]
        results = _fetch_partitions(client, 11, {topic: rows}, max_bytes=5_000_000)
        total = 0
        for row in results:
            assert row.error_code == 0
            total += len(row.records)
            complete_batches = batches.parse(row.records)
            assert complete_batches or not row.records, "a partial batch must follow a complete batch"
            for found in complete_batches:
                assert found.base_offset == position[row.partition_index]
                position[row.partition_index] = found.next_offset
        assert 0 < total <= 5_000_000 + 10_000
    assert set(position.values()) == {batches_per_partition}


def _check_responses(client: RawClient, topic: str) -> None:
    for version in client.supported_versions("fetch", 4, 11, 12, 13, 15, 16, client.max_version("fetch")):
        rows = _fetch_partitions(client, version, {topic: [fetch_row(0, 0), fetch_row(77, 0)]})
        assert [row.error_code for row in rows] == [0, 3]
        for row in rows:
            assert row.seen_tags == []
        failed = rows[1]
        assert (failed.high_watermark, failed.last_stable_offset, failed.records) == (-1, -1, b"")
    for version in client.supported_versions("produce", 3, 8, 9, 10, 12):
        values = produce_values(topic, {0: batches.from_values("v"), 77: batches.from_values("v")})
        rows = client.request("produce", version, **values).responses[0].partition_responses
        assert [(row.index, row.error_code) for row in rows] == [(0, 0), (77, 3)]
        if version >= 9:
            assert all(row.seen_tags == [] for row in rows)
    for version in client.supported_versions("metadata"):
        assert [row.error_code for row in client.metadata([topic, "missing"], version=version).topics] == [0, 3]


def test_responses_contain_only_tags_defined_for_version(broker_factory, make_name) -> None:
    # The parser consumes each response completely and fails on an undefined or misplaced tag.
    broker = broker_factory({"auto.create.topics.enable": "false"})
    with RawClient(address(broker)) as client:
        topic = make_name()
        client.create_topic(topic)
        client.append(topic, batches.from_values("v"))
        _check_responses(client, topic)
        for version in client.supported_versions("api_versions"):
            names = {"client_software_name": "probe", "client_software_version": "1.0"} if version >= 3 else {}
            assert client.request("api_versions", version, **names).error_code == 0


def test_unknown_request_tags_are_skipped(client: RawClient, make_name) -> None:
    topic = make_name()
    client.create_topic(topic)
    response = client.request(
        "metadata",
        9,
        header_tags={999: b"abc"},
        topics=[{"name": topic, "extra_tags": {999: b"xyz"}}],
        extra_tags={999: b"123"},
        allow_auto_topic_creation=False,
    )
    assert [(row.name, row.error_code) for row in response.topics] == [(topic, 0)]


def test_unknown_leader_epoch_error_has_no_tagged_fields(client: RawClient, make_name) -> None:
    topic = make_name()
    client.create_topic(topic)
    epoch = client.topic(topic).partitions[0].leader_epoch
    for version in client.supported_versions("fetch", 12, 15, 16, client.max_version("fetch")):
        [row] = _fetch_partitions(client, version, {topic: [fetch_row(0, 0, current_leader_epoch=epoch + 100)]})
        assert row.error_code == 75
        assert row.seen_tags == []


def test_trailing_request_bytes_are_ignored(client: RawClient) -> None:
    correlation_id, data = client.frame("metadata", 1, topics=[])
    longer = struct.pack(">i", len(data) - 4 + 5) + data[4:] + b"extra"
    client.socket.sendall(longer)
    assert client.receive("metadata", 1)[0] == correlation_id
