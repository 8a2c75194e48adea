"""Random records that are exported and imported keep their bytes, or are rejected. Other libraries encode them."""

from __future__ import annotations

import json
import math
import re
import struct
import subprocess
import sys
from collections.abc import Iterator
from decimal import Decimal
from io import BytesIO
from random import Random

import fastavro
import pytest
from confluent_kafka.schema_registry import SchemaRegistryClient
from confluent_kafka.schema_registry.avro import AvroDeserializer
from confluent_kafka.serialization import SerializationContext
from google.protobuf.descriptor_pb2 import FileDescriptorSet
from google.protobuf.message_factory import GetMessages
from grpc_tools import protoc

from odradek.testing import BrokerFailed, EmbeddedBroker, Record
from tests.support.runner.sweeps import SEED, sized

RECORD_COUNT = sized(200, full=5000)
LONG_FRACTION = "1.123456789012345678"
DECIMAL = {"type": "bytes", "logicalType": "decimal", "precision": 38, "scale": 18}
AVRO_FIELDS = {
    "id": "long",
    "amount": DECIMAL,
    "ratio": "float",
    "rates": {"type": "map", "values": "double"},
    "at": {"type": "long", "logicalType": "timestamp-micros"},
    "choices": {"type": "array", "items": ["null", "int", "float", "long", "double", "string", "bytes"]},
}
AVRO = {"type": "record", "name": "R", "fields": [{"name": name, "type": kind} for name, kind in AVRO_FIELDS.items()]}
PROTOBUF = """syntax = "proto3";
message R {
  int32 id = 1; uint64 count = 2; sint64 delta = 3; float ratio = 4; map<int64, double> rates = 5; bytes data = 6;
  repeated R children = 7; oneof choice { string text = 8; double number = 9; } %s
}
message Other { string name = 1; int32 id = 2; }"""


@pytest.fixture(scope="module")
def broker() -> Iterator[EmbeddedBroker]:
    with EmbeddedBroker(schema_registry=True) as broker:
        yield broker


def run(broker: EmbeddedBroker, *arguments: str, lines: bytes = b"") -> subprocess.CompletedProcess[bytes]:
    command = [sys.executable, "-m", "odradek", *arguments, "-b", broker.bootstrap_servers]
    return subprocess.run(command, input=lines, capture_output=True, timeout=120, check=False)


def random_int(random: Random, bits: int) -> int:
    limit = 1 << random.choice([bits, random.randint(1, bits)]) - 1
    return random.choice([-limit, limit - 1, random.randrange(-limit, limit)])


def random_float(random: Random, code: str) -> float:
    (number,) = struct.unpack(code, random.randbytes(struct.calcsize(code)))
    special = random.choice([-0.0, math.inf, -math.inf, math.nan, 0.1, 2.0**-149, 3.4028234663852886e38])
    return special if math.isnan(number) or random.random() < 0.3 else number


def random_text(random: Random) -> str:
    return "".join(random.choices(["a", "1", "é", "\0", '"', "\\", "\n", "\u2028", "😀", "NaN"], k=random.randrange(4)))


def create_avro(random: Random) -> bytes:
    branches = [
        None,
        ("int", random_int(random, 32)),
        ("long", random_int(random, 64)),
        ("float", random_float(random, "f")),
        ("double", random_float(random, "d")),
        ("string", random_text(random)),
        ("bytes", random.randbytes(2)),
    ]
    record = {
        "id": random_int(random, 64),
        "amount": Decimal(f"{random_int(random, 126) | 1}e-18"),  # odd, because fastavro pads some negative powers of 2
        "ratio": random_float(random, "f"),
        "rates": {random_text(random): random_float(random, "d") for _ in range(2)},
        "at": random_int(random, 64),
        "choices": random.sample(branches, 3),
    }
    fastavro.schemaless_writer(stream := BytesIO(), AVRO, record)
    return stream.getvalue()


def create_protobuf_fields(random: Random, depth: int = 0) -> dict[str, object]:
    fields = {
        "id": random_int(random, 32),
        "count": abs(random_int(random, 65) + 1) % 2**64,
        "delta": random_int(random, 64),
        "ratio": random_float(random, "f"),
        "rates": {random_int(random, 64): random_float(random, "d") for _ in range(2)},
        "data": random.randbytes(random.randrange(5)),
        "children": [create_protobuf_fields(random, depth + 1) for _ in range(random.randrange(3 - depth))],
        "added": random_int(random, 64),  # unknown to the registered schema
        **random.choice([{"text": random_text(random)}, {"number": random_float(random, "d")}]),
    }
    return {name: value for name, value in fields.items() if random.random() < 0.7}


def create_json(random: Random) -> bytes:
    digits, fraction = random_int(random, 100), random.randrange(10**20)
    numbers = [f"{digits}", f"{digits}.{fraction}", f"0.{fraction}0E{random.randint(-400, 400)}", "-0", "-0.0", "10.50"]
    text = json.dumps(random_text(random), ensure_ascii=False)
    return f'{{"text":{text},"numbers":[{",".join(random.sample(numbers, 3))}]}}'.encode()


def create_payloads(schema_type: str, tmp_path) -> tuple[object, list[bytes]]:
    """Return a schema and its payloads. The last two are unusual."""
    random = Random(SEED)
    if schema_type == "AVRO":
        payloads = [create_avro(random) for _ in range(RECORD_COUNT)]
        empty = {"id": 0, "ratio": 0, "rates": {}, "at": 0, "choices": []}
        fastavro.schemaless_writer(too_long := BytesIO(), AVRO, empty | {"amount": b"\x7f" * 20})
        return AVRO, [*payloads, payloads[0] + b"trailing", too_long.getvalue()]
    if schema_type == "JSON":
        return {}, [*(create_json(random) for _ in range(RECORD_COUNT)), b'{"a":1,"a":2}', b'"\xff"']
    (tmp_path / "r.proto").write_text(PROTOBUF % "int64 added = 10;")
    assert protoc.main(["protoc", f"-I{tmp_path}", f"-o{tmp_path / 'set'}", "r.proto"]) == 0
    message_class = GetMessages(FileDescriptorSet.FromString((tmp_path / "set").read_bytes()).file)["R"]
    messages = (message_class(**create_protobuf_fields(random)) for _ in range(RECORD_COUNT))
    payloads = [b"\0" + message.SerializeToString(deterministic=True) for message in messages]
    return PROTOBUF % "", [*payloads, b"\0\x42\1\xff", b"\0\x08"]


@pytest.mark.parametrize("schema_type", ["AVRO", "JSON", "PROTOBUF"])
def test_export_and_import_keep_the_bytes(broker: EmbeddedBroker, unique: str, schema_type: str, tmp_path):
    schema, payloads = create_payloads(schema_type, tmp_path)
    schema_id = broker.register_schema(f"{unique}-value", schema, schema_type=schema_type)
    values = [schema_id.to_bytes(5) + payload for payload in payloads]
    broker.produce(unique, *values)
    registry = f"--schema-registry={broker.schema_registry_url}"
    raw, decoded = (run(broker, "consume", unique, "-e", "--json", *options).stdout for options in ([], [registry]))
    assert decoded.count(b'"valueSchemaId"') >= RECORD_COUNT
    # With --value-schema, the decoded JSON is encoded again, and the exported bytes are not used.
    for index, (lines, *options) in enumerate([[raw], [decoded], [decoded, registry, f"--value-schema={schema_id}"]]):
        broker.create_topic(copy := f"{unique}-{index}")
        result = run(broker, "produce", copy, "--json", *options, lines=lines)
        copied = [record.value for record in broker.read(copy)]
        assert copied == values[: len(copied)]
        if len(copied) < len(values):
            assert options and len(copied) >= RECORD_COUNT, result.stderr
            assert result.returncode == 1 and b"line number %d" % (len(copied) + 1) in result.stderr
    originals = values[: RECORD_COUNT // 4]
    if schema_type != "JSON":  # Python's numbers do not keep spellings such as 10.50
        assert [broker.encode(schema_id, broker.decode(value)) for value in originals] == originals


@pytest.mark.parametrize("is_json", [False, True])
def test_produce_keeps_the_digits_of_a_decimal(broker: EmbeddedBroker, unique: str, is_json: bool):
    broker.register_schema(f"{unique}-value", AVRO | {"fields": [{"name": "amount", "type": DECIMAL}]})
    template = '{"value": {"amount": %s}}\n' if is_json else '{"amount": %s}\n'
    lines = (template % LONG_FRACTION + template % f"{LONG_FRACTION}9").encode()
    options = [f"--schema-registry={broker.schema_registry_url}", *["--json"] * is_json]
    result = run(broker, "produce", unique, *options, lines=lines)
    assert result.returncode == 1 and b"decimal(38,18)" in result.stderr
    (record,) = broker.read(unique)
    with SchemaRegistryClient({"url": broker.schema_registry_url}) as client:
        read = AvroDeserializer(client)(record.value, SerializationContext(unique, "value"))
    assert read == {"amount": Decimal(LONG_FRACTION)}


def test_edited_export_changes_only_the_edited_part(broker: EmbeddedBroker, unique: str):
    protobuf = broker.register_schema(f"{unique}-p", PROTOBUF % "", schema_type="PROTOBUF").to_bytes(5) + b"\2\2"
    json_prefix = broker.register_schema(f"{unique}-j", {}, schema_type="JSON").to_bytes(5)

    def create_records(digit: int) -> list[Record]:
        message = bytes([0x10, digit]) + b"\x48\7"  # the second message type, with an unknown field
        return [
            Record(protobuf + message),
            Record(message, headers=[("__value_schema_id", protobuf)]),
            Record(json_prefix + f'{{"a":{LONG_FRACTION}{digit},"b":10.50}}'.encode()),
        ]

    broker.produce(unique, *create_records(1))
    options = (unique, "--json", f"--schema-registry={broker.schema_registry_url}")
    lines = run(broker, "consume", *options, "-e").stdout
    edited = lines.replace(b'"id":1', b'"id":2').replace(b"6781,", b"6782,")
    assert run(broker, "produce", *options, lines=edited).stderr == b""
    result = run(broker, "produce", *options, lines=re.sub(rb',"@unknown":"[^"]*"', b"", edited))
    assert result.returncode == 1 and b"@unknown" in result.stderr
    assert broker.read(unique) == create_records(1) + create_records(2)


def test_fixture_keeps_long_fractions(broker: EmbeddedBroker, unique: str):
    text = f'{{"a": {LONG_FRACTION}, "b": 0.5}}'
    broker.produce(unique, text)
    (value,) = broker.read_json(unique)
    assert (str(value["a"]), value) == (LONG_FRACTION, json.loads(text))
    assert broker.produce_json(unique, value)[0].text == text
    data = broker.encode(broker.register_schema(unique, {}, schema_type="JSON"), value)
    assert data[5:].decode() == text.replace(" ", "") and str(broker.decode(data)["a"]) == LONG_FRACTION
    with pytest.raises(BrokerFailed, match="cannot hold"):
        broker.encode(broker.register_schema(f"{unique}-double", '"double"'), 2**53 + 1)
