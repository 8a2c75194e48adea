"""Fetch, fetch sessions, leader epoch checks and ListOffsets."""

import os
import threading
import time

import pytest

from tests.support.clients.raw_client import RawClient, fetch_row, fetch_values, produce_values
from tests.support.formats import batches
from tests.support.formats.batches import Record


def _fetch(client: RawClient, rows: dict[str, list[dict]], version: int = 11, **options):
    topics = [{"topic": name, "partitions": partitions} for name, partitions in rows.items()]
    return client.request("fetch", version, **fetch_values(topics, version=version, **options))


def _response_partitions(response) -> list[tuple[str, int]]:
    return [(entry.topic, row.partition_index) for entry in response.responses for row in entry.partitions]


def test_first_batch_ignores_size_limits(client: RawClient, make_name) -> None:
    topic = make_name()
    client.create_topic(topic)
    client.append(topic, batches.of_size(500_000))
    result = client.fetch(topic, 0, max_bytes=1000, partition_max_bytes=1000)
    assert len(result.records) == 500_000


def test_partition_beyond_max_bytes_is_empty(client: RawClient, make_name) -> None:
    topic = make_name()
    client.create_topic(topic, 2)
    for partition in range(2):
        client.append(topic, batches.of_size(500_000), partition)
    rows = _fetch(client, {topic: [fetch_row(0, 0), fetch_row(1, 0)]}, max_bytes=600_000).responses[0].partitions
    whole = [len(batches.parse(row.records)) for row in rows]
    assert whole == [1, 0]
    assert [row.error_code for row in rows] == [0, 0]


def test_offset_inside_batch_returns_whole_batch(client: RawClient, make_name) -> None:
    topic = make_name()
    client.create_topic(topic)
    client.append(topic, batches.from_values(*(str(number) for number in range(10))))
    [batch] = batches.parse(client.fetch(topic, 7).records)
    assert (batch.base_offset, batch.next_offset) == (0, 10)


@pytest.mark.parametrize("version", [4, 11, 12, 17])
def test_fetch_at_log_end_waits(client: RawClient, make_name, version: int) -> None:
    topic = make_name()
    client.create_topic(topic)
    client.append(topic, batches.from_values("v"))
    started = time.monotonic()
    result = client.fetch(topic, 1, version=version, max_wait_ms=500)
    assert 0.45 <= time.monotonic() - started < 10
    assert (result.error_code, result.records) == (0, b"")
    assert (result.high_watermark, result.last_stable_offset) == (1, 1)


def test_produce_completes_delayed_fetch(client: RawClient, connect, make_name) -> None:
    topic = make_name()
    client.create_topic(topic)
    other = connect()
    appended: list[float] = []

    def produce() -> None:
        other.append(topic, batches.from_values("late"))
        appended.append(time.monotonic())

    timer = threading.Timer(0.1, produce)
    timer.start()
    result = client.fetch(topic, 0, max_wait_ms=20000)
    response_time = time.monotonic()
    timer.join()
    assert [record.value for record in batches.parse_records(result.records)] == [b"late"]
    assert response_time - appended[0] < 10  # half of max_wait_ms


def test_fetch_waits_for_min_bytes(client: RawClient, connect, make_name) -> None:
    topic = make_name()
    client.create_topic(topic)
    client.append(topic, batches.from_values("small"))
    started = time.monotonic()
    result = client.fetch(topic, 0, max_wait_ms=400, min_bytes=100_000)
    assert 0.35 <= time.monotonic() - started < 10
    assert len(batches.parse(result.records)) == 1


@pytest.mark.parametrize("version", [4, 7, 11, 12, 17])
def test_fetch_beyond_log_end_returns_offset_out_of_range(client: RawClient, make_name, version: int) -> None:
    topic = make_name()
    client.create_topic(topic)
    client.append(topic, batches.from_values("v"))
    result = client.fetch(topic, 2, version=version)
    assert (result.error_code, result.high_watermark, result.last_stable_offset, result.records) == (1, -1, -1, b"")
    if version >= 5:
        assert result.log_start_offset == -1


def _open_session(client: RawClient, topic: str, version: int = 11):
    rows = [fetch_row(partition, 0) for partition in range(3)]
    return _fetch(client, {topic: rows}, version, session_id=0, session_epoch=0)


@pytest.fixture
def session_topic(client: RawClient, make_name) -> str:
    """A topic with three partitions and data in partition 1."""
    topic = make_name("three")
    client.create_topic(topic, 3)
    client.append(topic, batches.from_values("v"), 1)
    return topic


def test_full_fetch_opens_session(client: RawClient, session_topic: str) -> None:
    response = _open_session(client, session_topic)
    assert response.error_code == 0
    assert response.session_id != 0
    assert sorted(_response_partitions(response)) == [(session_topic, 0), (session_topic, 1), (session_topic, 2)]
    assert {row.partition_index for row in response.responses[0].partitions if row.records} == {1}


def test_incremental_fetch_returns_only_changes(client: RawClient, session_topic: str) -> None:
    session = _open_session(client, session_topic).session_id
    moved = {session_topic: [fetch_row(1, 1)]}
    response = _fetch(client, moved, session_id=session, session_epoch=1)
    assert (response.error_code, response.session_id, _response_partitions(response)) == (0, session, [])
    client.append(session_topic, batches.from_values("w"), 2)
    response = _fetch(client, {}, session_id=session, session_epoch=2)
    assert _response_partitions(response) == [(session_topic, 2)]
    forgotten = [{"topic": session_topic, "partitions": [2]}]
    response = _fetch(client, {}, session_id=session, session_epoch=3, forgotten_topics_data=forgotten)
    assert _response_partitions(response) == []
    rows = {session_topic: [fetch_row(0, 77)]}
    for epoch in (4, 5):  # an error is repeated in every response
        response = _fetch(client, rows if epoch == 4 else {}, session_id=session, session_epoch=epoch)
        assert [(row.partition_index, row.error_code) for row in response.responses[0].partitions] == [(0, 1)]


def test_wrong_session_epoch_and_unknown_session_are_rejected(client: RawClient, session_topic: str) -> None:
    session = _open_session(client, session_topic).session_id
    assert _fetch(client, {session_topic: [fetch_row(1, 1)]}, session_id=session, session_epoch=1).error_code == 0
    repeated = _fetch(client, {}, session_id=session, session_epoch=1)
    assert (repeated.error_code, repeated.session_id, repeated.responses) == (71, 0, [])
    unknown = _fetch(client, {}, session_id=12345, session_epoch=1)
    assert (unknown.error_code, unknown.session_id, unknown.responses) == (70, 0, [])


def test_session_cannot_mix_topic_names_and_ids(client: RawClient, session_topic: str) -> None:
    session = _open_session(client, session_topic, 12).session_id
    response = client.request("fetch", 13, **fetch_values([], version=13, session_id=session, session_epoch=1))
    assert (response.error_code, response.responses) == (106, [])


def test_final_epoch_closes_session(client: RawClient, session_topic: str) -> None:
    session = _open_session(client, session_topic).session_id
    response = _fetch(client, {session_topic: [fetch_row(1, 0)]}, session_id=session, session_epoch=-1)
    assert (response.error_code, response.session_id, _response_partitions(response)) == (0, 0, [(session_topic, 1)])
    assert _fetch(client, {}, session_id=session, session_epoch=1).error_code == 70


def test_session_without_partitions_is_closed(client: RawClient, session_topic: str) -> None:
    session = _open_session(client, session_topic).session_id
    forgotten = [{"topic": session_topic, "partitions": [0, 1, 2]}]
    response = _fetch(client, {}, session_id=session, session_epoch=1, forgotten_topics_data=forgotten)
    assert (response.error_code, response.session_id, response.responses) == (0, 0, [])
    assert _fetch(client, {}, session_id=session, session_epoch=2).error_code == 70


def test_newer_leader_epoch_is_rejected(client: RawClient, make_name) -> None:
    topic = make_name()
    client.create_topic(topic)
    epoch = client.topic(topic).partitions[0].leader_epoch
    for version in client.supported_versions("fetch", 9, 11, 12):
        higher = client.fetch(topic, 0, version=version, current_leader_epoch=epoch + 1)
        assert (higher.error_code, higher.high_watermark, higher.records) == (75, -1, b"")
        assert client.fetch(topic, 0, version=version, current_leader_epoch=epoch).error_code == 0
    for version in client.supported_versions("list_offsets", 4, 9):
        row = {"partition_index": 0, "timestamp": -1, "current_leader_epoch": epoch + 1}
        response = client.request("list_offsets", version, replica_id=-1, topics=[{"name": topic, "partitions": [row]}])
        assert response.topics[0].partitions[0].error_code == 75


def test_unknown_topic_id(client: RawClient, make_name) -> None:
    unknown_id = os.urandom(16)
    rows = [{"topic_id": unknown_id, "partitions": [fetch_row(0, 0)]}]
    response = client.request("fetch", 13, **fetch_values(rows, version=13))
    assert (response.responses[0].topic_id, response.responses[0].partitions[0].error_code) == (unknown_id, 100)


def _lookup(client: RawClient, topic: str, timestamp: int, version: int = 7) -> tuple[int, int, int]:
    result = client.list_offset(topic, timestamp, version=version)
    return result.error_code, result.offset, result.timestamp


@pytest.fixture
def timestamped_topic(client: RawClient, make_name) -> str:
    """A topic with record timestamps 5, 9 and 7."""
    topic = make_name("times")
    client.create_topic(topic, retention_ms="-1")
    client.append(topic, batches.build([Record(b"v", timestamp=timestamp) for timestamp in (5, 9, 7)]))
    return topic


def test_list_offsets_special_timestamps(client: RawClient, timestamped_topic: str) -> None:
    for version in client.supported_versions("list_offsets", 7, 8, 9, 10, 11):
        assert _lookup(client, timestamped_topic, -1, version) == (0, 3, -1)
        assert _lookup(client, timestamped_topic, -2, version) == (0, 0, -1)
        assert _lookup(client, timestamped_topic, -3, version) == (0, 1, 9)
        if version >= 8:
            assert _lookup(client, timestamped_topic, -4, version) == (0, 0, -1)
        if version >= 9:
            assert _lookup(client, timestamped_topic, -5, version) == (0, -1, -1)


def test_list_offsets_by_timestamp(client: RawClient, timestamped_topic: str, make_name) -> None:
    empty = make_name("empty")
    client.create_topic(empty)
    assert _lookup(client, timestamped_topic, 6) == (0, 1, 9)
    assert _lookup(client, timestamped_topic, 10) == (0, -1, -1)
    assert _lookup(client, empty, 0) == (0, -1, -1)
    assert [_lookup(client, empty, special) for special in (-1, -2, -3)] == [(0, 0, -1), (0, 0, -1), (0, -1, -1)]


def test_list_offsets_errors(client: RawClient, timestamped_topic: str) -> None:
    assert _lookup(client, timestamped_topic, -3, 6)[0] == 35
    rows = [{"partition_index": 0, "timestamp": timestamp} for timestamp in (-1, -2)]
    response = client.request(
        "list_offsets", 7, replica_id=-1, topics=[{"name": timestamped_topic, "partitions": rows}]
    )
    assert {row.error_code for row in response.topics[0].partitions} == {42}
    assert client.list_offset("missing", -1).error_code == 3
    assert client.list_offset(timestamped_topic, -1, 9).error_code == 3


def test_broker_survives_duplicate_partition_in_produce(client: RawClient, make_name) -> None:
    topic = make_name()
    client.create_topic(topic)
    rows = [{"index": 0, "records": batches.from_values("v")}] * 2
    values = produce_values(topic, {}) | {"topic_data": [{"name": topic, "partition_data": rows}]}
    client.send("produce", 9, **values)
    client.receive_frame()
    assert client.end_offset(topic) in (0, 1, 2)
