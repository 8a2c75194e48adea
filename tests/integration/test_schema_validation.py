"""Schema validation on running brokers, with the built-in registry and with an external one."""

import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from uuid import UUID

import pytest
from confluent_kafka import KafkaError, Producer
from confluent_kafka.schema_registry import Schema, SchemaRegistryClient

from tests.support.formats import batches
from tests.support.runner.ports import free_port

LISTENER = "odradek.schema.registry.listener"


@pytest.fixture(params=["single node", pytest.param("cluster", marks=pytest.mark.external)])
def start_broker(request: pytest.FixtureRequest):
    """Start brokers with the properties that a function returns, and create a topic with a partition on each."""

    def start(create_properties):
        if request.param == "cluster":
            cluster = request.getfixturevalue("cluster_factory")(size=2, start=False)
            for node_id in (1, 2):
                cluster[node_id].properties |= create_properties()
            cluster.start()
            cluster.create_topic("t", 2, confluent_value_schema_validation="true")
            assert set(cluster.leaders("t")) == {1, 2}
            return cluster[cluster.leader_of("t")]
        broker = request.getfixturevalue("broker_factory")(create_properties())
        with broker.connect() as client:
            client.create_topic("t", 2, confluent_value_schema_validation="true")
        return broker

    return start


def test_only_live_ids_of_the_topics_subject_are_accepted(start_broker) -> None:
    broker = start_broker(lambda: {LISTENER: f"127.0.0.1:{free_port()}"})
    producer = Producer({"bootstrap.servers": broker.bootstrap})

    def send(schema_id: int, guid: str = "") -> set[int]:
        errors, headers = [], {"__value_schema_id": b"\1" + UUID(guid).bytes} if guid else {}
        for index in range(2):
            producer.produce(
                "t", schema_id.to_bytes(5), partition=index, headers=headers, callback=lambda e, _: errors.append(e)
            )
        assert producer.flush(60) == 0
        return {0 if error is None else error.code() for error in errors}

    assert send(1) == {KafkaError.INVALID_RECORD}
    with SchemaRegistryClient({"url": f"http://{broker.properties[LISTENER]}"}) as registry:
        assert registry.register_schema("t-value", Schema('"int"')) == 1
        assert send(1) == {0}
        foreign_id = registry.register_schema("other-value", Schema('"string"'))
        deleted_id = registry.register_schema("t-value", Schema('"long"'))
        registry.delete_version("t-value", 2)
        assert send(0, registry.get_latest_version("t-value").guid) == {0}
        assert send(1, registry.get_latest_version("other-value").guid) == {KafkaError.INVALID_RECORD}
    assert send(foreign_id) == send(deleted_id) == send(2**31 - 1) == {KafkaError.INVALID_RECORD}


def test_idempotent_producer_keeps_its_order_while_the_registry_fails(start_broker) -> None:
    paths = []

    class Registry(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            paths.append(self.path)
            self.send_response(200 if paths.count(self.path) > 2 else 503)
            self.end_headers()
            self.wfile.write(b'[{"subject": "t-value", "version": 1}]')

    values = [(1 if index % 8 else 2 + index).to_bytes(5) + bytes([index]) for index in range(32)]
    with ThreadingHTTPServer(("127.0.0.1", 0), Registry) as server:
        threading.Thread(target=server.serve_forever, args=(0.05,)).start()
        try:
            broker = start_broker(lambda: {"odradek.schema.registry.url": f"http://127.0.0.1:{server.server_port}"})
            options = {"enable.idempotence": True, "batch.num.messages": 1, "retry.backoff.ms": 1}
            producer = Producer({"bootstrap.servers": broker.bootstrap, **options})
            for value in values:
                producer.produce("t", value, partition=0)
            assert producer.flush(60) == 0
        finally:
            server.shutdown()
    assert len(paths) >= 5 * 3
    with broker.connect() as client:
        assert [record.value for batch in batches.parse(client.fetch_all("t")) for record in batch.records()] == values
