"""`odradek consume` works on batches. Seeded tests compare it with a reference that handles one record at a time."""

from __future__ import annotations

import base64
import json
from collections.abc import Callable, Iterator
from contextlib import suppress
from random import Random

import pytest
from confluent_kafka import Producer
from confluent_kafka.schema_registry import Schema, SchemaRegistryClient

from odradek.broker.client import consumer
from odradek.broker.schemas import blocking
from odradek.broker.schemas.process import SchemaProcess
from odradek.protocol.records.record import Record
from odradek.testing import EmbeddedBroker
from odradek.testing import Record as NewRecord
from tests.support.clients import cli

TOPIC = "mixed"
WORDS = ["needle", "Needle", "Zoë", "日本", "😀", 'a"b', "a/b", "a\\b", "\needle", "42", "", "\x1f"]
ODD_JSON = [rb'"\u006eeedle"', rb'["\u000aeedle", 1, 2]', rb'"a\/b"', rb' ["\u00CB", "Zo\u00EB", 4.2e1] ', b'{"n":9} x']


def create_data(random: Random) -> bytes | None:
    document = {"n": random.randrange(10), "nested": [{"word": random.choice(WORDS)}]}
    as_json = json.dumps(document, ensure_ascii=random.random() < 0.5).encode()
    return random.choice([None, b"\xff\0", random.choice(WORDS).encode(), random.choice(ODD_JSON), as_json, as_json])


@pytest.fixture(scope="module")
def broker() -> Iterator[EmbeddedBroker]:
    with EmbeddedBroker(schema_registry=True) as broker:
        yield broker


@pytest.fixture(scope="module")
def records(broker: EmbeddedBroker) -> list[Record]:
    """The committed records of a partition that has every codec, aborted transactions and markers."""
    broker.create_topic(TOPIC, partitions=1)
    random, committed = Random(1), []

    def on_delivery(error: object, message) -> None:
        assert error is None
        offsets.append(message.offset())

    for codec in ("none", "gzip", "snappy", "lz4", "zstd"):
        config = {"compression.type": codec, "batch.num.messages": random.choice([1, 9]), "transactional.id": codec}
        producer = Producer({"bootstrap.servers": broker.bootstrap_servers, **config})
        producer.list_topics(TOPIC, timeout=30)
        producer.init_transactions(30)
        for is_committed in (False, True):
            producer.begin_transaction()
            offsets, sent = [], []
            for _ in range(40):
                key, value, timestamp = create_data(random), create_data(random), 4 * 10**11 + random.randrange(10**6)
                headers = [(random.choice(["h", "ë"]), create_data(random)) for _ in range(random.choice([0, 0, 2]))]
                producer.produce(TOPIC, value, key, timestamp=timestamp, headers=headers, on_delivery=on_delivery)
                sent.append((timestamp, key, value, tuple(headers)))
            assert producer.flush(30) == 0
            (producer.commit_transaction if is_committed else producer.abort_transaction)(30)
            if is_committed:
                committed += [Record(offset, *fields) for offset, fields in zip(offsets, sent, strict=True)]
    broker.read(TOPIC, at_least=len(committed))  # waits for the last marker
    return committed


@pytest.fixture(autouse=True)
def small_fetches(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(consumer, "MAX_PARTITION_FETCH_BYTES", 4000)


def consume(broker: EmbeddedBroker, *arguments: str, topic: str = TOPIC) -> str:
    return cli.run("consume", topic, "-e", *arguments, bootstrap=broker.bootstrap_servers)


def to_json(data: bytes | None) -> object:
    try:
        return None if data is None else data.decode()
    except UnicodeDecodeError:
        return {"base64": base64.b64encode(data).decode()}


def format_json(record: Record) -> str:
    document = {"topic": TOPIC, "partition": 0, "offset": record.offset, "timestamp": record.timestamp}
    document |= {"timestampType": "CreateTime", "leaderEpoch": 0}
    document |= {"key": to_json(record.key), "value": to_json(record.value)}
    document["headers"] = [[name, to_json(value)] for name, value in record.headers]
    return json.dumps(document, ensure_ascii=False, separators=(",", ":")) + "\n"


def parse(data: bytes | None) -> object:
    with suppress(ValueError):
        return json.loads((data or b"").decode())


def has_text(text: str) -> Callable[[Record], bool]:
    def is_in_escapes(data: bytes) -> bool:
        normalized = json.dumps(parse(data), ensure_ascii=False, separators=(",", ":"))
        return b"\\" in data and json.dumps(text, ensure_ascii=False)[1:-1] in normalized

    def matches(record: Record) -> bool:
        fields = [record.key or b"", record.value or b""]
        headers = [part for name, value in record.headers for part in (name.encode(), value or b"")]
        return any(text.encode() in part for part in fields + headers) or any(map(is_in_escapes, fields))

    return matches


SELECTIONS: list[tuple[tuple[str, ...], Callable[[Record], bool]]] = [
    ((), lambda record: True),
    (("--offset", "45"), lambda record: record.offset >= 45),
    *((("--text", text), has_text(text)) for text in [*filter(None, WORDS), "ë", "Ë", "1,2", "42.0"]),
    (("--key", r"\xff\x00"), lambda record: record.key == b"\xff\0"),
    (("--key-contains", "eedl"), lambda record: b"eedl" in (record.key or b"")),
    (("--header", "ë"), lambda record: "ë" in dict(record.headers)),
    (("--filter", "n>6.5"), lambda record: isinstance(value := parse(record.value), dict) and value["n"] > 6.5),
]


@pytest.mark.parametrize(("options", "matches"), SELECTIONS, ids=[ascii(options) for options, _ in SELECTIONS])
def test_json_of_selected_records(broker: EmbeddedBroker, records: list[Record], options, matches):
    expected = [format_json(record) for record in records if matches(record)]
    assert expected and consume(broker, "--json", *options) == "".join(expected)


def test_fields_of_records_that_can_be_deserialized(broker: EmbeddedBroker, records: list[Record]):
    def deserialize(data: bytes | None) -> str:
        return "null" if data is None else str(int.from_bytes(data, signed=True))

    lines = []
    for offset, timestamp, _, value, headers in records:
        if all(data is None or len(data) == 2 for data in [value, *(data for _, data in headers)]):
            pairs = ",".join(f"{name}:{deserialize(data)}" for name, data in headers) or "NO_HEADERS"
            lines.append(f"CreateTime:{timestamp}\tOffset:{offset}\t{pairs}\t{deserialize(value)}\n")
    options = [f"--property=print.{name}=true" for name in ("timestamp", "offset", "headers")]
    options += [f"--property={name}.deserializer=ShortDeserializer" for name in ("value", "headers")]
    assert lines and consume(broker, *options, "--skip-message-on-error") == "".join(lines)


def test_group_continues_after_the_last_printed_match(broker: EmbeddedBroker, records: list[Record]):
    matches = list(filter(has_text("needle"), records))
    options = ("--json", "--group", "search", "--text", "needle")
    assert consume(broker, *options, "-n", "3") == "".join(map(format_json, matches[:3]))
    assert broker.committed_offsets("search") == {(TOPIC, 0): matches[2].offset + 1}
    assert consume(broker, *options) == "".join(map(format_json, matches[3:]))
    assert broker.committed_offsets("search") == {(TOPIC, 0): records[-1].offset + 2}  # after the marker


def test_two_schema_processes_keep_the_order(broker: EmbeddedBroker, monkeypatch: pytest.MonkeyPatch):
    with SchemaRegistryClient({"url": broker.schema_registry_url}) as client:
        prefix = client.register_schema("numbers", Schema('"int"', "AVRO")).to_bytes(5)
    broker.create_topic("numbers", partitions=1)
    broker.produce("numbers", *(NewRecord(prefix + bytes([2 * n])) for n in range(21)))
    monkeypatch.setattr(blocking, "MIN_PARALLEL_ITEMS", 2)
    monkeypatch.setattr(blocking, "MAX_CALL_BYTES", 4)
    output = consume(broker, "--schema-registry", broker.schema_registry_url, topic="numbers")
    assert output.split() == list(map(str, range(21)))


def test_interleaved_schemas_are_each_loaded_once(broker: EmbeddedBroker, monkeypatch: pytest.MonkeyPatch):
    names = [f"f{index}" for index in range(150)]
    with SchemaRegistryClient({"url": broker.schema_registry_url}) as client:
        schemas = [{"type": "record", "name": "R", "fields": [{"name": name, "type": "int"}]} for name in names]
        ids = [client.register_schema(f"v{n}", Schema(json.dumps(each), "AVRO")) for n, each in enumerate(schemas)]
    broker.create_topic("versions", partitions=1)
    broker.produce("versions", *(NewRecord(each.to_bytes(5) + bytes([2 * n])) for n in range(3) for each in ids))
    calls, run = [], SchemaProcess.run
    monkeypatch.setattr(SchemaProcess, "run", lambda *arguments: calls.append(arguments) or run(*arguments))
    monkeypatch.setattr(consumer, "MAX_PARTITION_FETCH_BYTES", 1 << 20)
    monkeypatch.setattr(blocking, "MAX_CALL_ITEMS", 2)
    output = consume(broker, "--schema-registry", broker.schema_registry_url, "--text", ":", topic="versions")
    assert output == "".join(f'{{"{name}":{n}}}\n' for n in range(3) for name in names)
    assert [len(payloads) for *_, payloads in calls] == [0, 2, 1] * len(names)
