"""`odradek produce` converts its input in blocks. What it stores and reports does not depend on their boundaries."""

from __future__ import annotations

import base64
import io
import json
import random
import signal
import sys
from collections.abc import Iterator
from pathlib import Path

import fastavro
import pytest

from odradek.broker.client.connection import BrokerConnection
from odradek.broker.client.producer import TopicProducer
from odradek.broker.tools.cli import main, produce
from odradek.protocol.records.partitioner import partition_for_key
from odradek.testing import EmbeddedBroker

LINE_COUNT, BAD_LINE = 300, 251
SCHEMA = {
    "type": "record",
    "name": "Order",
    "fields": [
        {"name": "id", "type": "long"},
        {"name": "note", "type": ["null", "string"], "default": None},
        {"name": "prices", "type": {"type": "map", "values": {"type": "array", "items": "double"}}},
    ],
}


@pytest.fixture(scope="module")
def kafka() -> Iterator[EmbeddedBroker]:
    with EmbeddedBroker(schema_registry=True) as broker:
        yield broker


@pytest.fixture
def run(kafka: EmbeddedBroker, unique: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    kafka.create_topic(unique, 3)
    monkeypatch.setattr(produce, "READ_CHUNK_BYTES", 3000)

    def run(data: bytes, *options: str) -> int:
        (path := tmp_path / "input").write_bytes(data)
        with path.open() as stdin:
            monkeypatch.setattr(sys, "stdin", stdin)
            return main(["produce", unique, "-b", kafka.bootstrap_servers, "--batch-size", "1000", *options])

    return run


def create_line(rng: random.Random, mode: str, schema_id: int) -> tuple[bytes, tuple[bytes, bytes | None, list]]:
    """Return a line with the key, the value and the headers that it stands for."""
    key, text = f"kéy-{rng.randrange(20)}", "".join(rng.choices('aé日"\\ ', k=rng.choice([0, 5, 200])))
    order = {"id": rng.getrandbits(63), "prices": {text[:3]: [rng.random(), 10.5]}} | rng.choice([{}, {"note": text}])
    binary = rng.randbytes(9).translate(None, b"\r\n")
    if mode == "keyed":
        value = rng.choice([text.encode(), binary])
        return b"h:1\t%b\t%b" % (key.encode(), value), (key.encode(), value, [("h", b"1")])
    if mode == "json":
        compact = json.dumps(order, ensure_ascii=False, separators=(",", ":")).encode()
        encoded = {"base64": base64.b64encode(binary).decode()}
        data, value = rng.choice([(text, text.encode()), (None, None), (order, compact), (encoded, binary)])
        headers = rng.choice([[], [("é", b"1")]])
        document = {"key": key, "value": data, "headers": {name: "1" for name, _ in headers}}
        return json.dumps(document).encode(), (key.encode(), value, headers)
    fastavro.schemaless_writer(stream := io.BytesIO(), SCHEMA, order)
    line = f"{key}\t{json.dumps(order)}" if mode == "avro" else json.dumps({"key": key, "value": order})
    return line.encode(), (key.encode(), schema_id.to_bytes(5) + stream.getvalue(), [])


@pytest.mark.parametrize(
    ("mode", "options", "bad_line", "reason"),
    [
        ("keyed", "--property parse.key=true --property parse.headers=true", b"h\tk\tv", "pair 'h'"),
        ("json", "--json -z zstd", b'{"value": "a", "value": "b"}', "'value' twice"),
        ("json", "--json", b'{"value": "a", "timestamp": 5}', "days old"),
        ("avro", "--property parse.key=true", b'k\t{"id": true}', "/id: True is not a valid long"),
        ("json-avro", "--json", b'{"value": {"id": 1, "prices": {"a": [1e-400]}}}', "/prices/a/0: a double cannot"),
    ],
)
def test_lines_are_stored_up_to_the_first_invalid_one(kafka, unique, run, capsys, mode, options, bad_line, reason):
    rng, schema_id = random.Random(mode), 0
    if "avro" in mode:
        schema_id = kafka.register_schema(f"{unique}-value", SCHEMA)
        options += f" --schema-registry {kafka.schema_registry_url}"
    lines, expected = map(list, zip(*(create_line(rng, mode, schema_id) for _ in range(LINE_COUNT)), strict=True))
    lines[BAD_LINE - 1 : BAD_LINE + 1] = bad_line, b"a later error"
    assert run(b"\xef\xbb\xbf" + b"".join(line + rng.choice([b"\n", b"\r\n"]) for line in lines), *options.split()) == 1
    error = capsys.readouterr().err
    assert reason in error and f"line number {BAD_LINE}" in error and f"already written: {BAD_LINE - 1}" in error
    stored = [(record.partition, (record.key, record.value, record.headers)) for record in kafka.read(unique)]
    placed = [(partition_for_key(record[0], 3), record) for record in expected[: BAD_LINE - 1]]
    assert stored == sorted(placed, key=lambda pair: pair[0])


@pytest.mark.parametrize(("owner", "name"), [(TopicProducer, "_close_batch"), (BrokerConnection, "_receive_exactly")])
def test_ctrl_c_while_sending_delivers_each_line_that_was_read_once(kafka, unique, run, monkeypatch, owner, name):
    original, read, chunks = getattr(owner, name), produce.StandardInput.read, []
    signals = [signal.SIGINT]

    def interrupt(*arguments):
        result = original(*arguments)
        if len(chunks) > 3 and signals:
            signal.raise_signal(signals.pop())
        return result

    monkeypatch.setattr(owner, name, interrupt)
    monkeypatch.setattr(produce.StandardInput, "read", lambda self: chunks.append(read(self)) or chunks[-1])
    assert run(b"".join(b"%09d\n" % number for number in range(10_000))) == 130
    lines = b"".join(chunks).splitlines()
    assert len(lines) < 10_000 and sorted(record.value for record in kafka.read(unique)) == lines
    assert signal.getsignal(signal.SIGINT) is signal.default_int_handler
