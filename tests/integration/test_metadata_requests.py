"""Metadata requests, topic auto-creation, advertised addresses and topic IDs."""

import os
import threading
from collections.abc import Callable

import pytest

from tests.integration.conftest import address
from tests.support.brokers.process import BrokerProcess
from tests.support.clients.raw_client import RawClient, eventually, fetch_row, fetch_values
from tests.support.clients.stock import PYTHON_CLIENTS
from tests.support.clients.stock.base import ProducerRecord
from tests.support.clients.stock.librdkafka import LibrdkafkaConsumer, LibrdkafkaProducer
from tests.support.formats import batches
from tests.support.runner.ports import free_port

PROPERTIES = {"num.partitions": "3"}


@pytest.mark.parametrize("version", [0, 1, 4, 12])
def test_null_topic_list_returns_all_topics(client: RawClient, make_name, version: int) -> None:
    names = {make_name("all") for _ in range(3)}
    for name in names:
        client.create_topic(name)
    response = client.metadata(None, version=version)
    assert names <= {topic.name for topic in response.topics}
    assert all(topic.error_code == 0 for topic in response.topics)


@pytest.mark.parametrize("version", [1, 4, 12])
def test_empty_topic_list_returns_no_topics(client: RawClient, version: int) -> None:
    before = client.topic_names()
    response = client.metadata([], version=version)
    assert response.topics == []
    assert [broker.node_id for broker in response.brokers] == [1]
    assert response.controller_id == 1
    if version >= 2:
        assert len(response.cluster_id) == 22
    assert client.topic_names() == before


ILLEGAL_NAMES = ["a b", "", ".", "..", "x" * 250, "naïve", "sl/ash"]


def test_auto_creation_rejects_invalid_names(broker: BrokerProcess, client: RawClient, make_name) -> None:
    before = client.topic_names()
    good, unwanted = make_name("ok"), make_name("nope")
    response = client.metadata([good, *ILLEGAL_NAMES], version=4, create=True)
    codes = {topic.name: topic.error_code for topic in response.topics}
    assert codes.pop(good) in (0, 3, 5)
    assert codes == dict.fromkeys(ILLEGAL_NAMES, 17)
    assert client.metadata([unwanted], version=4, create=False).topics[0].error_code == 3
    client.wait_for_topic(good, 3)
    assert client.topic_names() - before == {good}
    folders = {name.rpartition("-")[0] for name in os.listdir(broker.data_directory) if name[-1:].isdigit()}
    assert folders - before - {"__cluster_metadata"} == {good}


def test_auto_creation_rejects_colliding_name(client: RawClient, make_name) -> None:
    name = make_name("m.n")
    client.create_topic(name)
    colliding_name = name.replace(".", "_")
    response = client.metadata([colliding_name], version=4, create=True)
    assert response.topics[0].error_code != 0
    assert colliding_name not in client.topic_names()


def test_auto_creation_disabled(broker_factory) -> None:
    off = broker_factory({"auto.create.topics.enable": "false"})
    with RawClient(address(off)) as client:
        for _ in range(3):
            assert client.metadata(["nope2"], version=4, create=True).topics[0].error_code == 3
        assert client.topic_names() == set()


def test_concurrent_auto_creation(broker: BrokerProcess, client: RawClient, make_name) -> None:
    shared = make_name("shared")
    private_topics = [make_name("own") for _ in range(20)]
    libraries = list(PYTHON_CLIENTS.values())
    failures: list[BaseException] = []
    barrier = threading.Barrier(20)

    def work(index: int) -> None:
        barrier.wait()
        try:
            with libraries[index % 3].producer(broker.bootstrap) as producer:
                topics = (shared, private_topics[index])
                producer.send_records(
                    [ProducerRecord(topic, b"%d" % number) for topic in topics for number in range(10)]
                )
        except BaseException as failure:
            failures.append(failure)

    threads = [threading.Thread(target=work, args=(index,)) for index in range(20)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(30)
    assert failures == []
    listed = [topic.name for topic in client.metadata(None).topics]
    assert len(listed) == len(set(listed))
    for topic, records in [(shared, 200), *((name, 10) for name in private_topics)]:
        assert len(client.topic(topic).partitions) == 3
        assert sum(client.end_offset(topic, partition) for partition in range(3)) == records


def _two_listeners(broker: BrokerProcess, is_reference: bool) -> dict[str, tuple[str, int]]:
    inner, outer = broker.port, free_port()
    extra = f",CONTROLLER://127.0.0.1:{broker.controller_port}" if is_reference else ""  # type: ignore[attr-defined]
    broker.properties |= {
        "listeners": f"INT://127.0.0.1:{inner},EXT://127.0.0.1:{outer}{extra}",
        "advertised.listeners": f"INT://127.0.0.1:{inner},EXT://localhost:{outer}",
        "listener.security.protocol.map": "INT:PLAINTEXT,EXT:PLAINTEXT,CONTROLLER:PLAINTEXT",
        "inter.broker.listener.name": "INT",
    }
    return {"INT": ("127.0.0.1", inner), "EXT": ("localhost", outer)}


def _coordinator_addresses(client: RawClient, version: int, key_type: int) -> set[tuple[str, int]]:
    key_type_field = {"key_type": key_type} if version else {}
    keys = {"coordinator_keys": ["who"]} if version >= 4 else {"key": "who"}

    def lookup():
        response = client.request("find_coordinator", version, **keys, **key_type_field)
        found = response.coordinators if version >= 4 else [response]
        return {(row.host, row.port) for row in found} if all(row.error_code == 0 for row in found) else None

    return eventually(lookup, what="coordinator")


def test_advertised_addresses_match_listener(broker_factory, is_reference: bool) -> None:
    broker = broker_factory(start=False)
    listeners = _two_listeners(broker, is_reference)
    broker.start()
    for host, port in listeners.values():
        with RawClient(("127.0.0.1", port)) as client:
            for version in client.supported_versions("metadata"):
                assert [(row.host, row.port) for row in client.metadata([], version=version).brokers] == [(host, port)]
            cluster = client.request("describe_cluster", 0)
            assert [(row.host, row.port) for row in cluster.brokers] == [(host, port)]
            for version in (0, 3, 4):
                for key_type in (0, 1) if version and client.supports("end_txn", 0) else (0,):
                    assert _coordinator_addresses(client, version, key_type) == {(host, port)}
            transactions = client.supports("end_txn", 0)
        _check_produce_and_consume(f"127.0.0.1:{port}", f"through-{port}", transactional=transactions)


def _check_produce_and_consume(bootstrap: str, topic: str, *, transactional: bool) -> None:
    with LibrdkafkaProducer(bootstrap, topic if transactional else "") as producer:
        if transactional:
            producer.begin()
        producer.send_values(topic, [b"payload"])
        if transactional:
            producer.commit()
    with LibrdkafkaConsumer(bootstrap, group_id=topic, auto_offset_reset="earliest") as consumer:
        consumer.subscribe(topic)
        assert consumer.read(1)[0].value == b"payload"
        consumer.commit()


def _fetch_by_id(client: RawClient, version: int, topic_id: bytes, **session: int):
    rows = [{"topic_id": topic_id, "partitions": [fetch_row(0, 0)]}]
    return client.request("fetch", version, **fetch_values(rows, version=version, **session))


def test_unknown_topic_ids(client: RawClient) -> None:
    unknown_id = os.urandom(16)
    [topic] = client.request("metadata", 12, topics=[{"topic_id": unknown_id, "name": None}]).topics
    assert (topic.error_code, topic.topic_id, topic.name) == (100, unknown_id, None)
    for version in client.supported_versions("fetch", 13, client.max_version("fetch")):
        response = _fetch_by_id(client, version, unknown_id)
        assert [entry.topic_id for entry in response.responses] == [unknown_id]
        assert [row.error_code for row in response.responses[0].partitions] == [100]


def test_old_topic_id_never_returns_recreated_topic_data(
    client: RawClient, connect: Callable[..., RawClient], make_name
) -> None:
    topic = make_name()
    version = client.max_version("fetch")
    old_id = client.create_topic(topic)
    client.append(topic, batches.from_values("old"))
    session = connect()
    opened = _fetch_by_id(session, version, old_id, session_id=0, session_epoch=0)
    assert opened.session_id != 0
    client.delete_topic(topic)
    new_id = client.create_topic(topic)
    assert new_id != old_id
    client.append(topic, batches.from_values("new"))

    response = _fetch_by_id(client, version, old_id)
    assert [entry.topic_id for entry in response.responses] == [old_id]
    assert response.responses[0].partitions[0].error_code == 100

    values = fetch_values([], version=version, session_id=opened.session_id, session_epoch=1)
    response = session.request("fetch", version, **values)
    assert response.error_code == 0
    assert [entry.topic_id for entry in response.responses] == [old_id]
    [row] = response.responses[0].partitions
    assert row.error_code in (100, 103)
    assert not row.records
