"""The script that a user would write instead of `odradek produce` and `consume` with a schema.

Usage: peer.py BOOTSTRAP TOPIC SCHEMA_TYPE SCHEMA_ID (produce CODEC | consume COUNT)

It reads the file `schema`, or protoc's output `schema.pb`, from the current directory instead of asking the registry.
"""

import io
import json
import sys
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any

from confluent_kafka import OFFSET_BEGINNING, Consumer, Producer, TopicPartition

PARTITIONS = 6
FETCH_SETTINGS = {"fetch.wait.max.ms": 5, "queued.min.messages": 10_000_000, "queued.max.messages.kbytes": 2_097_151}
"""By default, librdkafka waits 500 ms at the end of a partition, and pauses for a second when its queue is full."""

Codec = tuple[Callable[[Any], bytes], Callable[[bytes], Any]]


def load_avro(path: Path, header: bytes) -> Codec:
    from fastavro import parse_schema, schemaless_reader, schemaless_writer

    schema = parse_schema(json.loads(path.read_bytes()))

    def encode(value: Any) -> bytes:
        schemaless_writer(buffer := io.BytesIO(), schema, value)
        return header + buffer.getvalue()

    return encode, lambda data: schemaless_reader(io.BytesIO(data[5:]), schema)


def load_protobuf(path: Path, header: bytes) -> Codec:
    from google.protobuf import descriptor_pb2, json_format, message_factory

    files = descriptor_pb2.FileDescriptorSet.FromString(path.with_suffix(".pb").read_bytes())
    order = message_factory.GetMessages(files.file)["Order"]
    return (
        lambda value: header + b"\0" + json_format.ParseDict(value, order()).SerializeToString(),
        lambda data: json_format.MessageToDict(order.FromString(data[6:])),
    )


def load_json_schema(path: Path, header: bytes) -> Codec:
    from jsonschema import Draft7Validator

    validator = Draft7Validator(json.loads(path.read_bytes()))

    def encode(value: Any) -> bytes:
        validator.validate(value)
        return header + json.dumps(value).encode()

    return encode, lambda data: json.loads(data[5:])


def load_codec(schema_type: str, schema_id: int, directory: Path) -> Codec:
    """Return the functions that encode and decode a value in Confluent's wire format."""
    load = {"AVRO": load_avro, "PROTOBUF": load_protobuf, "JSON": load_json_schema}[schema_type]
    return load(directory / "schema", b"\0" + schema_id.to_bytes(4))


def send(bootstrap: str, topic: str, values: Iterable[bytes], codec: str = "none") -> None:
    producer = Producer({"bootstrap.servers": bootstrap, "compression.type": codec, "queue.buffering.max.messages": 0})
    producer.list_topics(topic)  # otherwise librdkafka may look the topic up a second later
    for value in values:
        producer.produce(topic, value)
    producer.flush()


def receive(bootstrap: str, topic: str, count: int) -> Iterator[bytes]:
    consumer = Consumer({"bootstrap.servers": bootstrap, "group.id": "-", "enable.auto.commit": False} | FETCH_SETTINGS)
    consumer.list_topics(topic)
    consumer.assign([TopicPartition(topic, index, OFFSET_BEGINNING) for index in range(PARTITIONS)])
    while count:
        messages = consumer.consume(min(count, 1000), 60)
        assert messages, f"{count} records are missing"
        count -= len(messages)
        yield from (message.value() for message in messages)
    consumer.close()


def main(bootstrap: str, topic: str, schema_type: str, schema_id: str, action: str, argument: str) -> None:
    encode, decode = load_codec(schema_type, int(schema_id), Path())
    if action == "produce":
        send(bootstrap, topic, (encode(json.loads(line)) for line in sys.stdin), argument)
    else:
        sys.stdout.writelines(json.dumps(decode(data)) + "\n" for data in receive(bootstrap, topic, int(argument)))


if __name__ == "__main__":
    main(*sys.argv[1:])
