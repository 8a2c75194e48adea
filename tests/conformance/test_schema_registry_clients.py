"""The schema registry clients of confluent-kafka, franz-go and Confluent's Java library, on one node and on three."""

from __future__ import annotations

import itertools
import json
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from confluent_kafka import Consumer, Producer, TopicPartition
from confluent_kafka.schema_registry import Schema, SchemaReference, SchemaRegistryClient, SchemaRegistryError
from confluent_kafka.schema_registry.avro import AvroDeserializer, AvroSerializer
from confluent_kafka.schema_registry.json_schema import JSONDeserializer, JSONSerializer
from confluent_kafka.schema_registry.protobuf import ProtobufDeserializer, ProtobufSerializer
from confluent_kafka.serialization import MessageField, SerializationContext
from google.protobuf import descriptor_pb2, json_format, message_factory

from tests.support.brokers.clustered_broker import CLUSTER_PROPERTIES
from tests.support.brokers.process import ROOT, BrokerProcess
from tests.support.clients.stock.franz_go import build_program
from tests.support.services import java

SUPPORT = ROOT / "tests" / "support"
VERSIONS = {
    "first": {"item": "string"},
    "compatible": {"item": "string", "note": "string"},
    "incompatible": {"item": "boolean", "note": "string"},
}
"""The fields that each version of an order has in addition to its customer, whose schema is a reference."""
ORDERS = {
    "first": {"customer": {"name": "Žofie"}, "item": "spool"},
    "compatible": {"customer": {"name": "Josef"}, "item": "thread", "note": "tangled"},
    "incompatible": {"customer": {"name": "Frieda"}, "item": True, "note": "lost"},
}


class Registry:
    """Enables the registry on brokers that have not yet started."""

    def __init__(self, *brokers: BrokerProcess) -> None:
        self.bootstrap = brokers[0].bootstrap
        self.urls = [broker.enable_schema_registry() for broker in brokers]
        self._clients = itertools.cycle([SchemaRegistryClient({"url": url}) for url in self.urls])

    def next_client(self) -> SchemaRegistryClient:
        """Return a client with empty caches, for the next broker."""
        client = next(self._clients)
        client.clear_caches()
        return client


class Format:
    """The schemas of one test in one format, and confluent-kafka's serializers for them."""

    schema_type: str
    reference_name: str
    customer_text: str
    serializer_class: Any
    deserializer_class: Any

    def __init__(self, topic: str, directory: Path) -> None:
        self.directory = directory
        self.subject, self.customer_subject = f"{topic}-value", f"shop/{topic}.customer"
        self.context = SerializationContext(topic, MessageField.VALUE)
        self.customer = Schema(self.customer_text, self.schema_type)
        references = [SchemaReference(self.reference_name, self.customer_subject, 1)]
        self.orders = {
            version: Schema(self.format_order(fields), self.schema_type, references)
            for version, fields in VERSIONS.items()
        }

    def format_order(self, fields: dict[str, str]) -> str:
        raise NotImplementedError

    def serialize(self, client: SchemaRegistryClient, version: str, config: dict[str, bool] | None = None) -> bytes:
        serializer = self.serializer_class(schema_registry_client=client, schema_str=self.orders[version], conf=config)
        return serializer(ORDERS[version], self.context)

    def deserialize(self, client: SchemaRegistryClient, data: bytes) -> dict[str, Any]:
        """Read an order with the compatible version, and omit empty fields."""
        deserializer = self.deserializer_class(schema_registry_client=client, schema_str=self.orders["compatible"])
        return {name: value for name, value in deserializer(data, self.context).items() if value}


class Avro(Format):
    schema_type, reference_name = "AVRO", "shop.Customer"
    customer_text = '{"type": "record", "name": "shop.Customer", "fields": [{"name": "name", "type": "string"}]}'
    serializer_class, deserializer_class = AvroSerializer, AvroDeserializer

    def format_order(self, fields: dict[str, str]) -> str:
        optional = [{"name": name, "type": ["null", kind], "default": None} for name, kind in fields.items()]
        customer = {"name": "customer", "type": self.reference_name}
        return json.dumps({"type": "record", "name": "Order", "namespace": "shop", "fields": [customer, *optional]})


class Json(Format):
    schema_type, reference_name = "JSON", "customer.json"
    customer_text = '{"type": "object", "properties": {"name": {"type": "string"}}}'
    serializer_class, deserializer_class = JSONSerializer, JSONDeserializer

    def format_order(self, fields: dict[str, str]) -> str:
        properties = {"customer": {"$ref": self.reference_name}} | {name: {"type": fields[name]} for name in fields}
        return json.dumps({"title": "Order", "type": "object", "properties": properties, "additionalProperties": False})


class Protobuf(Format):
    """The serializer sends descriptors instead of text, and finds the references in the imports."""

    schema_type, reference_name = "PROTOBUF", "customer.proto"
    customer_text = 'syntax = "proto3"; package shop; message Customer { string name = 1; }'

    def format_order(self, fields: dict[str, str]) -> str:
        lines = [f"{fields[name].replace('boolean', 'bool')} {name} = {tag};" for tag, name in enumerate(fields, 3)]
        return f"""
            syntax = "proto3";
            package shop;
            import "customer.proto";
            import "google/protobuf/timestamp.proto";
            message Unused {{ map<string, int32> counts = 1; optional string label = 2; }}
            message Order {{ Customer customer = 1; google.protobuf.Timestamp time = 2; {" ".join(lines)} }}
        """

    def _compile(self, version: str) -> Any:
        output = self.directory / version
        if not output.exists():
            (self.directory / self.reference_name).write_text(self.customer_text)
            (self.directory / "order.proto").write_text(self.orders[version].schema_str)
            command = [sys.executable, "-m", "grpc_tools.protoc", "-I.", "--include_imports", f"-o{output}"]
            subprocess.run([*command, "order.proto"], cwd=self.directory, check=True)
        files = descriptor_pb2.FileDescriptorSet.FromString(output.read_bytes()).file
        return message_factory.GetMessages(files)["shop.Order"]

    def serialize(self, client: SchemaRegistryClient, version: str, config: dict[str, bool] | None = None) -> bytes:
        order_class = self._compile(version)
        naming = {"reference.subject.name.strategy": lambda *_: self.customer_subject}
        serializer = ProtobufSerializer(order_class, client, naming | (config or {}))
        return serializer(order_class(**ORDERS[version]), self.context)

    def deserialize(self, client: SchemaRegistryClient, data: bytes) -> dict[str, Any]:
        deserializer = ProtobufDeserializer(self._compile("compatible"), schema_registry_client=client)
        return json_format.MessageToDict(deserializer(data, self.context))


@pytest.fixture(scope="module", params=["one-node", pytest.param("three-nodes", marks=pytest.mark.external)])
def registry(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Registry]:
    if request.param == "one-node":
        deployment = BrokerProcess(tmp_path_factory.mktemp("registry"))
        registry = Registry(deployment)
    else:
        deployment = request.getfixturevalue("module_cluster_factory")(CLUSTER_PROPERTIES, start=False)
        registry = Registry(*deployment.brokers.values())
    with closing(deployment):
        deployment.start()
        yield registry
    assert not deployment.logged_errors()


@pytest.fixture(params=[Avro, Json, Protobuf])
def schemas(request: pytest.FixtureRequest, unique: str, tmp_path: Path) -> Format:
    return request.param(unique, tmp_path)


@pytest.fixture(scope="module")
def franz_go(tmp_path_factory: pytest.TempPathFactory) -> str:
    return build_program(tmp_path_factory.mktemp("franz"), "registry")


def test_confluent_kafka_reads_the_records_of_an_evolving_schema(
    registry: Registry, schemas: Format, unique: str
) -> None:
    registry.next_client().register_schema(schemas.customer_subject, schemas.customer)
    producer = Producer({"bootstrap.servers": registry.bootstrap})
    for version in ("first", "compatible"):
        producer.produce(unique, schemas.serialize(registry.next_client(), version))
    assert producer.flush(30) == 0
    with pytest.raises(SchemaRegistryError) as rejected:
        schemas.serialize(registry.next_client(), "incompatible")
    assert rejected.value.http_status_code == 409

    config = {"bootstrap.servers": registry.bootstrap, "group.id": unique, "enable.auto.commit": False}
    with closing(Consumer(config)) as consumer:
        consumer.assign([TopicPartition(unique, 0, 0)])
        orders = [schemas.deserialize(registry.next_client(), each.value()) for each in consumer.consume(2, 30)]
    assert orders == [ORDERS["first"], ORDERS["compatible"]]
    assert registry.next_client().get_versions(schemas.subject) == [1, 2]
    assert registry.next_client().get_versions(schemas.customer_subject) == [1]


def check_serializer_uses_registered_schema(registry: Registry, schemas: Format) -> None:
    """Check that each way of selecting a schema finds the subject's latest version, which is the compatible one."""
    schema_id = registry.next_client().get_latest_version(schemas.subject).schema_id
    lookup = {"auto.register.schemas": False}
    for config in ({}, lookup, lookup | {"normalize.schemas": True}, lookup | {"use.latest.version": True}):
        data = schemas.serialize(registry.next_client(), "compatible", config)
        assert int.from_bytes(data[1:5]) == schema_id, config
    assert schemas.deserialize(registry.next_client(), data) == ORDERS["compatible"]


def test_confluent_kafka_uses_a_schema_that_was_registered_as_text(registry: Registry, schemas: Format) -> None:
    registry.next_client().register_schema(schemas.customer_subject, schemas.customer)
    registry.next_client().register_schema(schemas.subject, schemas.orders["compatible"])
    check_serializer_uses_registered_schema(registry, schemas)


def run_life_cycle(command: list[str], registry: Registry, schemas: Format) -> None:
    """Run a program that checks its own responses, and then use the schema that it has imported."""
    scenario = {"urls": registry.urls, "subject": schemas.subject, "dependency": schemas.customer.to_dict()}
    scenario |= {version: schema.to_dict() for version, schema in schemas.orders.items()}
    subprocess.run([*command, json.dumps(scenario)], check=True, timeout=java.TIMEOUT_S)
    assert registry.next_client().get_versions(schemas.subject) == [2]
    check_serializer_uses_registered_schema(registry, schemas)


@pytest.mark.external
def test_franz_go_evolves_deletes_and_imports_a_subject(registry: Registry, schemas: Format, franz_go: str) -> None:
    run_life_cycle([franz_go], registry, schemas)


@pytest.mark.jvm
def test_java_evolves_deletes_and_imports_a_subject(registry: Registry, unique: str, tmp_path: Path) -> None:
    source = SUPPORT / "jvm" / "registry" / "RegistryClient.java"
    command = java.program_command(source, classpath_file=java.REGISTRY_CLASSPATH_FILE)
    run_life_cycle(command, registry, Avro(unique, tmp_path))
