"""Fault injection in an embedded broker, in a child process and in a thread."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import closing
from copy import copy
from typing import Any

import pytest
from confluent_kafka import Consumer, TopicPartition

from odradek.broker.client.client import ClusterClient
from odradek.protocol.api_keys import ApiKey
from odradek.protocol.codec.primitives import ArrayType, WireType
from odradek.protocol.codec.schema import field_specs
from odradek.protocol.errors import ErrorCode
from odradek.protocol.messages import REQUESTS
from odradek.testing import BrokerFailed, EmbeddedBroker, Record
from odradek.testing._error_responses import PARTITION_APIS, TOPIC_APIS, supports_errors, supports_groups
from tests.support.clients.raw_client import RawClient, fetch_row, fetch_values, produce_values
from tests.support.formats import batches

TIMEOUT_S = 30
TOPIC_FIELDS = ("topics", "topic_data", "v3_and_below_topics")
FOREVER_S = 3600
CODE = ErrorCode.NOT_ENOUGH_REPLICAS
# Flushing makes each Produce a delayed operation.
CONFIG = {"offsets.topic.num.partitions": 1, "odradek.log.flush.on.append": True}


@pytest.fixture(scope="module", params=["child", "thread"])
def shared(request: pytest.FixtureRequest) -> Iterator[EmbeddedBroker]:
    with EmbeddedBroker(CONFIG, topics=["faulty", "healthy"], in_process=request.param == "thread") as broker:
        yield broker


@pytest.fixture
def embedded(shared: EmbeddedBroker, unique: str) -> Iterator[EmbeddedBroker]:
    shared.create_topic(unique)
    yield shared
    shared.faults.clear()


def connect(broker: EmbeddedBroker, **options: Any) -> RawClient:
    host, port = broker.bootstrap_servers.split(":")
    return RawClient((host, int(port)), **options)


def send_record(client: RawClient, topic: str, value: str) -> None:
    client.send("produce", 9, **produce_values(topic, {0: batches.from_values(value)}))


def test_error_affects_only_its_topic_client_and_count(embedded: EmbeddedBroker, unique: str):
    batch = batches.from_values("a")
    fault = embedded.faults.error("Produce", CODE.name, topic=unique, client_id="app", times=2)
    with fault, connect(embedded, client_id="app") as app, connect(embedded) as other:
        assert app.produce("healthy", batch).error_code == other.produce(unique, batch).error_code == 0
        assert [app.produce(unique, batch).error_code for _ in range(3)] == [CODE, CODE, 0]
    assert (fault.count, len(embedded.read(unique))) == (2, 2)


def test_error_closes_the_connection_of_a_producer_without_acks(embedded: EmbeddedBroker, unique: str):
    with connect(embedded) as client, embedded.faults.error("Produce", CODE):
        client.send("produce", 9, **produce_values(unique, {0: batches.from_values("a")}, acks=0))
        client.expect_close()


def build_message(message_type: type, topic_ids: dict[str, bytes]) -> Any:
    """Build a request with one element in each array, or with one per topic."""
    message = message_type()
    for name, spec in field_specs(message_type).items():
        if not isinstance(spec.codec, ArrayType) or name == "forgotten_topics_data":
            continue
        element = spec.codec.element
        if isinstance(element, WireType):
            setattr(message, name, [element.default])
        elif name in TOPIC_FIELDS:
            setattr(message, name, [build_message(element, topic_ids) for _ in topic_ids])
            for entry, (topic, topic_id) in zip(getattr(message, name), topic_ids.items(), strict=True):
                for field, value in {"name": topic, "topic": topic, "topic_id": topic_id}.items():
                    if hasattr(entry, field):
                        setattr(entry, field, value)
        else:
            setattr(message, name, [build_message(element, topic_ids)])
    if hasattr(message, "acks"):
        message.acks = 1
    return message


def test_every_supported_api_returns_the_error_for_one_topic(embedded: EmbeddedBroker):
    with ClusterClient(embedded.bootstrap_servers) as client, connect(embedded) as raw:
        topic_ids = {name: raw.topic(name).topic_id for name in ("faulty", "healthy")}
        for number, (oldest, latest) in raw.versions().items():
            key = ApiKey(number)
            if not supports_errors(key) or key in (ApiKey.SASL_HANDSHAKE, ApiKey.SASL_AUTHENTICATE):
                continue
            latest = 3 if key == ApiKey.ADD_PARTITIONS_TO_TXN else latest  # later versions are for brokers
            for version in (max(oldest, min(3, latest)), latest):
                with embedded.faults.error(key.name, CODE, topic="faulty" if key in TOPIC_APIS else None):
                    response = repr(client.request(build_message(REQUESTS[key], topic_ids), max_version=version))
                assert response.count(f"error_code={CODE.value}") == 1, (version, response)
                if key in TOPIC_APIS:
                    assert "healthy" in response or repr(topic_ids["healthy"]) in response, (version, response)


def test_error_affects_only_its_partition(embedded: EmbeddedBroker, unique: str):
    embedded.create_topic(topic := f"{unique}-two", 2)
    with ClusterClient(embedded.bootstrap_servers) as client, connect(embedded) as raw:
        topic_id = raw.topic(topic).topic_id
        for key in PARTITION_APIS:
            request = build_message(REQUESTS[key], {topic: topic_id})
            (entry,) = next(filter(None, (getattr(request, name, None) for name in TOPIC_FIELDS)))
            partitions = entry.partition_data if key == ApiKey.PRODUCE else entry.partitions
            with embedded.faults.error(key.name, CODE, topic=topic, partition=1) as fault:
                assert f"code={CODE.value}" not in repr(
                    client.request(request, max_version=4 if key == ApiKey.FETCH else 3)
                )
                partitions.append(1 if partitions == [0] else copy(partitions[0]))
                for name in {"index", "partition", "partition_index"}.intersection(dir(partitions[1])):
                    setattr(partitions[1], name, 1)
                for version in (3, 3) if key == ApiKey.ADD_PARTITIONS_TO_TXN else (4, None):
                    response = repr(client.request(request, max_version=version))
                    codes = dict(re.findall(r"index=(\d),[^)]*?error_code=(-?\d+)", response))
                    assert int(codes["0"]) != int(codes["1"]) == CODE, response
                    assert response.count(topic) + response.count(repr(topic_id)) == 1, response
            assert fault.count == 2


def test_every_group_api_selects_by_group(embedded: EmbeddedBroker):
    with ClusterClient(embedded.bootstrap_servers) as client, connect(embedded) as raw:
        for key in filter(supports_groups, map(ApiKey, raw.versions())):
            with embedded.faults.delay(key.name, 0, group="selected") as fault:
                for group, expected_count in (("other", 0), ("selected", 1)):
                    request = build_message(REQUESTS[key], {})
                    for name in {"groups", "group_ids", "groups_names", "coordinator_keys"}.intersection(dir(request)):
                        if getattr(request, name) == [""]:
                            setattr(request, name, [group])
                    for holder in (request, *getattr(request, "groups", ())):
                        if hasattr(holder, "group_id"):
                            holder.group_id = group
                    client.request(request)
                    assert fault.count == expected_count, key


def test_error_affects_only_its_group_in_a_batched_request(embedded: EmbeddedBroker):
    with connect(embedded) as client:
        with embedded.faults.error("FindCoordinator", CODE, group="b"):
            found = client.request("find_coordinator", 4, key_type=0, coordinator_keys=["a", "b"]).coordinators
        assert {each.key: each.error_code == CODE for each in found} == {"a": False, "b": True}
        with embedded.faults.error("OffsetFetch", CODE, group="b"):
            groups = client.request("offset_fetch", 8, groups=[{"group_id": g, "topics": []} for g in "ab"]).groups
        assert {each.group_id: each.error_code == CODE for each in groups} == {"a": False, "b": True}


@pytest.mark.parametrize(
    ("filters", "expected"),
    [
        ([{"nth": 2}], ".x..."),
        ([{"nth": 2, "times": 2}], ".xx.."),
        ([{"nth": 3, "times": None}], "..xxx"),
        ([{"nth": 2}, {"nth": 4}], ".x.x."),
        ([{"times": 1}, {"times": 2}], "xxx.."),
    ],
)
def test_nth_request(embedded: EmbeddedBroker, unique: str, filters: list[Any], expected: str):
    faults = [embedded.faults.error("Produce", CODE, topic=unique, **where) for where in filters]
    with connect(embedded) as client:
        client.append("healthy", batch := batches.from_values("a"))
        assert "".join("x" if client.produce(unique, batch).error_code else "." for _ in expected) == expected
    assert sum(fault.count for fault in faults) == expected.count("x")


def test_metadata_error_applies_to_a_listing_of_all_topics(embedded: EmbeddedBroker, unique: str):
    with connect(embedded) as client:
        with embedded.faults.error("Metadata", "LEADER_NOT_AVAILABLE", topic=unique):
            assert [topic.name for topic in client.metadata(None).topics if topic.error_code] == [unique]
        assert not any(topic.error_code for topic in client.metadata(None).topics)


def test_fetch_fault_ends_sessions_because_they_hide_the_topics(embedded: EmbeddedBroker, unique: str):
    with connect(embedded) as client:
        full = fetch_values([{"topic": unique, "partitions": [fetch_row(0, 0)]}], version=11, session_epoch=0)
        session_id = client.request("fetch", 11, **full).session_id
        assert session_id
        with embedded.faults.error("Fetch", CODE, topic=unique):
            incremental = {**full, "topics": [], "session_id": session_id, "session_epoch": 1}
            assert client.request("fetch", 11, **incremental).error_code == ErrorCode.FETCH_SESSION_ID_NOT_FOUND
            response = client.request("fetch", 11, **full)
            assert (response.session_id, response.responses[0].partitions[0].error_code) == (0, CODE)


def test_stock_consumer_recovers_from_lost_fetch_responses(embedded: EmbeddedBroker, unique: str):
    embedded.produce(unique, "a")
    consumer = Consumer({"bootstrap.servers": embedded.bootstrap_servers, "group.id": unique})
    with closing(consumer), embedded.faults.drop_response("Fetch", topic=unique, times=1):
        consumer.assign([TopicPartition(unique, 0, 0)])
        assert consumer.poll(TIMEOUT_S).value() == b"a"


@pytest.mark.parametrize(("action", "expected"), [("disconnect", []), ("drop_response", [Record("a")])])
def test_connection_closes_before_or_after_the_append(
    embedded: EmbeddedBroker, unique: str, action: str, expected: list[Record]
):
    with connect(embedded) as client, getattr(embedded.faults, action)("Produce"):
        send_record(client, unique, "a")
        client.expect_close()
    assert embedded.read(unique) == expected


def test_delayed_request_proceeds_when_the_fault_is_removed(embedded: EmbeddedBroker, unique: str):
    with embedded.faults.delay("Produce", FOREVER_S, times=1) as fault:
        with connect(embedded) as client:
            send_record(client, unique, "delayed")
            fault.wait()
        embedded.produce(unique, "x" * 500)  # overwrites the shared receive buffer
        assert len(embedded.read(unique)) == 1
    assert embedded.read(unique, at_least=2)[1] == Record("delayed")


def test_delay_expires(embedded: EmbeddedBroker, unique: str):
    with connect(embedded) as client, embedded.faults.delay("Produce", 0.01):
        assert client.append(unique, batches.from_values("a")) == 0


def test_unused_fault_fails_its_block_and_spares_the_helpers(embedded: EmbeddedBroker, unique: str):
    with pytest.raises(AssertionError, match="no request"), embedded.faults.disconnect("Produce") as fault:
        embedded.produce(unique, "a")
        with pytest.raises(TimeoutError):
            fault.wait(timeout_s=0)


def test_invalid_faults_are_rejected(embedded: EmbeddedBroker):
    faults = embedded.faults
    for inject, reason in (
        (lambda: faults.disconnect("Publish"), "unknown API"),
        (lambda: faults.disconnect("Produce", topic=["t"]), "must be a string"),
        (lambda: faults.disconnect("Heartbeat", topic="t"), "topic is not supported"),
        (lambda: faults.disconnect("Metadata", partition=0), "partition is not supported"),
        (lambda: faults.disconnect("Produce", group="g"), "group is not supported"),
        (lambda: faults.disconnect("Fetch", nth=0), "nth"),
        (lambda: faults.disconnect("Fetch", times=0), "times"),
        (lambda: faults.delay("Fetch", float("nan")), "delay_s"),
        (lambda: faults.error("Fetch", "OOPS"), "unknown error"),
        (lambda: faults.error("DescribeConfigs", CODE), "cannot be injected"),
    ):
        with pytest.raises(ValueError, match=reason):
            inject()


def test_stop_ends_faults(embedded: EmbeddedBroker, unique: str):
    fault = embedded.faults.delay("Produce", FOREVER_S)
    with connect(embedded) as client:
        send_record(client, unique, "a")
        fault.wait()
        embedded.stop()
    with pytest.raises(BrokerFailed):
        embedded.faults.disconnect("Produce")
    embedded.start()
    with connect(embedded) as client:
        client.append(unique, batches.from_values("b"))
    assert fault.count == 1
