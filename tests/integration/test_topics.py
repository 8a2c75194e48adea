"""Metadata requests and topic creation, expansion and deletion."""

import os

import pytest

from tests.integration.conftest import address
from tests.support.brokers.process import BrokerProcess
from tests.support.clients import tool_host
from tests.support.clients.raw_client import RawClient, eventually, fetch_row, fetch_values
from tests.support.formats import batches

NO_OPERATIONS = -2147483648


def _create(client: RawClient, name: str, *, version: int = 7, validate_only: bool = False, **fields):
    topic = {"name": name, "num_partitions": 1, "replication_factor": 1} | fields
    [result] = client.request(
        "create_topics", version, topics=[topic], timeout_ms=15000, validate_only=validate_only
    ).topics
    assert result.name == name
    return result


def test_metadata_with_null_and_empty_topic_lists(client: RawClient, make_name) -> None:
    topic = make_name()
    client.create_topic(topic)
    assert topic in {row.name for row in client.metadata(None, version=1).topics}
    assert client.metadata([], version=1).topics == []
    assert topic in {row.name for row in client.metadata([], version=0).topics}


def test_auto_creation_never_returns_topic_without_partitions(client: RawClient, make_name) -> None:
    topic = make_name()

    def fetch_metadata():
        [row] = client.metadata([topic], create=True).topics
        assert row.error_code in (0, 3, 5)
        assert row.partitions or row.error_code != 0, "error 0 without partitions"
        return row if row.error_code == 0 and row.partitions[0].error_code == 0 else None

    found = eventually(fetch_metadata)
    assert len(found.partitions) == 1
    assert found.topic_id != bytes(16)


def test_auto_creation_requires_request_flag(client: RawClient, make_name) -> None:
    topic = make_name()
    for _ in range(3):
        assert client.metadata([topic], create=False).topics[0].error_code == 3
    assert topic not in client.topic_names()


def test_metadata_by_unknown_id(client: RawClient) -> None:
    unknown_id = os.urandom(16)
    [row] = client.request("metadata", 12, topics=[{"topic_id": unknown_id, "name": None}]).topics
    assert (row.error_code, row.name, row.topic_id, row.partitions) == (100, None, unknown_id, [])


def test_metadata_by_id_and_name(client: RawClient, make_name) -> None:
    topic, other = make_name(), make_name()
    topic_id = client.create_topic(topic)
    client.create_topic(other)
    response = client.request("metadata", 12, topics=[{"topic_id": topic_id, "name": None}])
    assert [(row.error_code, row.name) for row in response.topics] == [(0, topic)]
    mixed = [{"topic_id": topic_id, "name": None}, {"topic_id": bytes(16), "name": other}]
    assert [row.name for row in client.request("metadata", 12, topics=mixed).topics] == [topic]


@pytest.mark.parametrize("version", [10, 11])
def test_null_topic_name_is_rejected_before_v12(client: RawClient, version: int) -> None:
    [row] = client.request("metadata", version, topics=[{"topic_id": bytes(16), "name": None}]).topics
    assert row.error_code == 42


@pytest.mark.jvm
def test_kafka_topics_tool_creates_and_describes(broker: BrokerProcess, client: RawClient, make_name) -> None:
    topic = make_name()
    common = ("--bootstrap-server", broker.bootstrap, "--topic", topic)
    tool_host.run("kafka-topics", "--create", "--partitions", "3", *common)
    output = tool_host.run("kafka-topics", "--describe", *common)
    head, *rows = [line for line in output.splitlines() if line.strip()]
    fields = dict(part.split(": ", 1) for part in head.split("\t") if ": " in part)
    assert len(fields["TopicId"]) == 22
    assert fields["PartitionCount"].strip() == "3"
    assert len(rows) == 3
    for row in rows:
        assert "Leader: 1\tReplicas: 1\tIsr: 1" in row


def test_colliding_topic_name_is_rejected(client: RawClient, make_name) -> None:
    dotted = make_name("a.b")
    assert _create(client, dotted).error_code == 0
    second = _create(client, dotted.replace(".", "_"))
    assert second.error_code == 17
    assert dotted in second.error_message


def test_create_topics_errors(client: RawClient, make_name) -> None:
    topic = make_name()
    assert _create(client, topic).error_code == 0
    assert _create(client, topic).error_code == 36
    assert _create(client, make_name(), replication_factor=2).error_code == 38
    assert _create(client, make_name(), num_partitions=0).error_code == 37
    assert _create(client, make_name(), replication_factor=0).error_code == 38
    unknown = _create(client, make_name(), configs=[{"name": "foo", "value": "1"}])
    assert (unknown.error_code, unknown.error_message) == (40, "Unknown topic config name: foo")
    assert _create(client, "a b").error_code == 17
    assert _create(client, "x" * 250).error_code == 17
    assert _create(client, "__cluster_metadata").error_code == 42


ASSIGNMENTS = {
    "partition gap": ({0: [1], 2: [1]}, 39),
    "no replica": ({0: []}, 39),
    "unknown broker": ({0: [99]}, 39),
    "broker twice": ({0: [1, 1]}, 39),
    "good": ({0: [1], 1: [1]}, 0),
}


@pytest.mark.parametrize("case", ASSIGNMENTS.values(), ids=ASSIGNMENTS)
def test_manual_replica_assignments(client: RawClient, make_name, case: tuple[dict[int, list[int]], int]) -> None:
    requested, code = case
    rows = [{"partition_index": index, "broker_ids": brokers} for index, brokers in requested.items()]
    assert _create(client, make_name(), num_partitions=-1, replication_factor=-1, assignments=rows).error_code == code
    assert _create(client, make_name(), num_partitions=-1, replication_factor=1, assignments=rows).error_code == 42


@pytest.mark.parametrize("version", [5, 7])
def test_validate_only_returns_configs_without_creating_topic(client: RawClient, make_name, version: int) -> None:
    topic = make_name()
    rows = [{"name": "retention.ms", "value": "5"}]
    result = _create(client, topic, version=version, validate_only=True, num_partitions=-1, configs=rows)
    assert (result.error_code, result.num_partitions, result.replication_factor) == (0, 1, 1)
    configs = {row.name: (row.value, row.config_source) for row in result.configs}
    assert configs["retention.ms"] == ("5", 1)
    assert configs["cleanup.policy"] == ("delete", 5)
    assert topic not in client.topic_names()


def test_topic_recreation_invalidates_fetch_session(client: RawClient, connect, make_name) -> None:
    topic, version = make_name(), 17
    old_id = client.create_topic(topic)
    client.append(topic, batches.from_values("old"))
    poller = connect()

    def poll(session_id: int, epoch: int, topic_id: bytes | None, wait_ms: int = 0):
        rows = [] if topic_id is None else [{"topic_id": topic_id, "partitions": [fetch_row(0, 0 if topic_id else 1)]}]
        values = fetch_values(rows, version=version, session_id=session_id, session_epoch=epoch, max_wait_ms=wait_ms)
        return poller.request("fetch", version, **values)

    opened = poll(0, 0, old_id)
    assert opened.session_id != 0
    assert batches.parse_records(opened.responses[0].partitions[0].records)[0].value == b"old"
    client.delete_topic(topic)
    new_id = client.create_topic(topic)
    client.append(topic, batches.from_values("new"))
    assert new_id != old_id
    stale = poll(opened.session_id, 1, None)
    assert stale.responses[0].partitions[0].error_code in (100, 103)
    renewed = poll(0, 0, new_id)
    assert [record.value for record in batches.parse_records(renewed.responses[0].partitions[0].records)] == [b"new"]


def test_topic_deletion_completes_delayed_fetch(client: RawClient, connect, make_name) -> None:
    topic = make_name()
    client.create_topic(topic)
    waiting = connect()
    values = fetch_values([{"topic": topic, "partitions": [fetch_row(0, 0)]}], version=11, max_wait_ms=25000)
    correlation_id = waiting.send("fetch", 11, **values)
    client.delete_topic(topic)
    waiting.socket.settimeout(10)
    response_id, response = waiting.receive("fetch", 11)
    assert response_id == correlation_id
    assert response.responses[0].partitions[0].error_code in (3, 6, 100)


def test_create_partitions(client: RawClient, make_name) -> None:
    topic = make_name()
    client.create_topic(topic, 3)
    client.append(topic, batches.from_values("kept"), 2)

    def grow(name: str, count: int) -> tuple[int, str | None]:
        requested = [{"name": name, "count": count, "assignments": None}]
        [row] = client.request("create_partitions", 3, topics=requested, timeout_ms=15000).results
        return row.error_code, row.error_message

    assert grow(topic, 3) == (37, "Topic already has 3 partition(s).")
    assert grow(topic, 2)[0] == 37
    assert grow(topic, 5)[0] == 0
    assert grow("missing", 5)[0] == 3
    client.wait_for_topic(topic, 5)
    assert client.end_offset(topic, 2) == 1


def test_describe_topic_partitions_pagination(client: RawClient, make_name) -> None:
    first, second = make_name("a"), make_name("b")
    client.create_topic(second, 2)
    client.create_topic(first, 3)

    def page(cursor):
        requested = [{"name": second}, {"name": first}]
        response = client.request(
            "describe_topic_partitions", 0, topics=requested, response_partition_limit=2, cursor=cursor
        )
        found = [(row.name, part.partition_index) for row in response.topics for part in row.partitions]
        next_cursor = response.next_cursor
        return found, next_cursor and (next_cursor.topic_name, next_cursor.partition_index)

    found, cursor = page(None)
    assert (found, cursor) == ([(first, 0), (first, 1)], (first, 2))
    found, cursor = page({"topic_name": first, "partition_index": 2})
    assert (found, cursor) == ([(first, 2), (second, 0)], (second, 1))
    found, cursor = page({"topic_name": second, "partition_index": 1})
    assert (found, cursor) == ([(second, 1)], None)


def test_describe_cluster_endpoint_types(client: RawClient) -> None:
    assert client.request("describe_cluster", 1, endpoint_type=2).error_code == 114
    assert client.request("describe_cluster", 1, endpoint_type=9).error_code == 115
    for version in client.supported_versions("describe_cluster"):
        response = client.request("describe_cluster", version, include_cluster_authorized_operations=version > 0)
        assert (response.error_code, response.controller_id, [row.broker_id for row in response.brokers]) == (0, 1, [1])
        assert len(response.cluster_id) == 22
        assert response.cluster_authorized_operations == (8096 if version > 0 else NO_OPERATIONS)


def test_authorized_operations_are_returned_only_on_request(client: RawClient, make_name) -> None:
    topic = make_name()
    client.create_topic(topic)
    for version in client.supported_versions("metadata", 8, 10, 12):
        options = {"include_topic_authorized_operations": True, "allow_auto_topic_creation": False}
        if version <= 10:
            options["include_cluster_authorized_operations"] = True
        response = client.request("metadata", version, topics=[{"name": topic}], **options)
        assert response.topics[0].topic_authorized_operations == 3576
        if version <= 10:
            assert response.cluster_authorized_operations == 8096
        assert client.metadata([topic], version=version).topics[0].topic_authorized_operations == NO_OPERATIONS


def test_cluster_id_survives_restart(broker: BrokerProcess, client: RawClient) -> None:
    before = client.metadata([]).cluster_id
    broker.restart()
    with RawClient(address(broker)) as new_client:
        assert new_client.metadata([]).cluster_id == before
