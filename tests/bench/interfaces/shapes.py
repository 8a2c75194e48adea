"""The kinds of records that the suite uses, and their schemas."""

import functools
import json
import random
from collections.abc import Callable
from typing import Any, NamedTuple

from tests.bench.harness.records import SEED

Value = dict[str, Any]
RARE_TOTAL = 999.5
"""Only the first record of a block has this total, and only that record has the shape's needle."""

PROTOBUF_SCHEMA = """syntax = "proto3";
message Order {
  int64 id = 1; string customer = 2; string status = 3; double total = 4; bool gift = 5; string note = 6;
}
"""
_JSON_TYPES = {int: "integer", str: "string", float: "number", bool: "boolean"}
_AVRO_TYPES = {int: "long", str: "string", float: "double", bool: "boolean"}


def create_order(rng: random.Random, total: float, note: str) -> Value:
    customer, status = f"customer-{rng.randrange(10**5)}", rng.choice(("new", "paid", "shipped"))
    order = {"id": rng.getrandbits(40), "customer": customer, "status": status}
    return order | {"total": total, "gift": rng.random() < 0.1, "note": note}


def create_nested_order(rng: random.Random, total: float, note: str) -> Value:
    items = [{"sku": f"A-{rng.randrange(1000)}", "count": rng.randint(1, 9)} for _ in range(rng.randint(1, 4))]
    return {
        "source": {"service": "web", "tags": ["eu", "v2"]},
        "data": create_order(rng, total, note) | {"items": items},
    }


class Shape(NamedTuple):
    """A kind of record.

    Attributes:
        create: Returns a value with the given total and note.
        words: The number of words in a note.
        field: The path of the total.
        share: A factor for the number of records, which keeps the size of a topic with large values.
        schema_type: The format in the rows with a schema. A shape with another format than Avro has only those rows.
    """

    create: Callable[[random.Random, float, str], Value] = create_order
    words: int = 14
    letters: str = "etaoinshrdlucmfwypvbgk"
    needle: str = "quixotic"
    field: str = "total"
    share: float = 1.0
    codec: str = "none"
    schema_type: str = "AVRO"


SHAPES = {
    "orders": Shape(),
    "5kb": Shape(words=700, share=0.04),
    "tiny": Shape(lambda _, total, note: {"total": total, "note": note}, words=0),
    "nested": Shape(create_nested_order, words=2, field="data.total"),
    "unicode": Shape(words=8, letters="aeioěščřáíéжщыяλπ東京語", needle="žluťoučký"),
    **{codec: Shape(codec=codec) for codec in ("gzip", "snappy", "lz4", "zstd")},
    "protobuf": Shape(schema_type="PROTOBUF"),
    "json-schema": Shape(schema_type="JSON"),
}


class Block(NamedTuple):
    """The distinct records that an input repeats. They are more than a batch holds."""

    values: list[Value]
    lines: list[str]
    totals: list[float]


@functools.cache
def generate_block(shape: Shape, count: int) -> Block:
    rng = random.Random(SEED)
    words = ["".join(rng.choices(shape.letters, k=rng.randint(3, 9))) for _ in range(500)]
    totals = [RARE_TOTAL, *(rng.randrange(41_000) / 100 for _ in range(count - 1))]
    notes = [" ".join(rng.choices(words, k=shape.words)) for _ in totals]
    notes[0] += shape.needle
    values = [shape.create(rng, total, note) for total, note in zip(totals, notes, strict=True)]
    return Block(values, [json.dumps(value, ensure_ascii=False, separators=(",", ":")) for value in values], totals)


def infer_avro_schema(value: Any, name: str = "order") -> Any:
    if isinstance(value, dict):
        fields = [{"name": key, "type": infer_avro_schema(item, key)} for key, item in value.items()]
        return {"type": "record", "name": name.title(), "fields": fields}
    if isinstance(value, list):
        return {"type": "array", "items": infer_avro_schema(value[0], name)}
    return _AVRO_TYPES[type(value)]


def create_schema(schema_type: str, value: Value) -> str:
    """Return the schema of a value. Only Avro supports other values than those of `create_order`."""
    if schema_type == "JSON":
        properties = {key: {"type": _JSON_TYPES[type(item)]} for key, item in value.items()}
        return json.dumps({"type": "object", "properties": properties, "required": list(value)})
    return PROTOBUF_SCHEMA if schema_type == "PROTOBUF" else json.dumps(infer_avro_schema(value))
