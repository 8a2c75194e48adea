"""Formats and compares schemas. This runs in a schema process, because difflib needs quadratic time or more."""

from __future__ import annotations

import json
from collections.abc import Iterable
from contextlib import suppress
from difflib import unified_diff
from itertools import islice
from typing import NamedTuple

from odradek.broker.schemas.formats.model import PROTOBUF, SchemaError
from odradek.broker.web.console.records.content import MAX_TEXT_BYTES, indent_json, to_text
from odradek.protocol.stored.schema_registry import SchemaDefinition

MAX_COMPARED_LINES = 10_000
CONTEXT_LINES = 5
_CLASS_BY_PREFIX = {"+": "diff-added", "-": "diff-removed", "@": "diff-position", " ": "diff-context"}


class Listing(NamedTuple):
    """Text as (CSS class, text) pairs."""

    tokens: list[tuple[str, str]]
    is_truncated: bool = False


def format_schema(schema: SchemaDefinition) -> Listing:
    """Return the text of a schema, indented if it is JSON."""
    tokens = indent_json(schema.text.encode(errors="backslashreplace"))
    return Listing(tokens) if tokens else _truncate([("", schema.text)])


def format_for_editing(schema: SchemaDefinition) -> str:
    """Return the whole text of a schema. JSON is indented, unless the escapes of a listing would change its value."""
    indented = "".join(text for _, text in format_schema(schema).tokens)
    with suppress(ValueError, RecursionError):
        if json.loads(indented) == json.loads(schema.text):
            return indented
    return schema.text


def compare_schemas(old: SchemaDefinition, new: SchemaDefinition) -> Listing:
    """Return the lines of a unified diff of the types, references and texts, or raise SchemaError."""
    lines = islice(unified_diff(_split(old), _split(new), n=CONTEXT_LINES, lineterm=""), 2, None)  # without file names
    return _truncate((_CLASS_BY_PREFIX[line[0]], line + "\n") for line in lines)


def _split(schema: SchemaDefinition) -> list[str]:
    text = schema.text
    if schema.schema_type != PROTOBUF:
        with suppress(ValueError):
            text = json.dumps(json.loads(text), ensure_ascii=False, indent=2)
    if text.count("\n") > MAX_COMPARED_LINES:
        raise SchemaError(f"a version has more than {MAX_COMPARED_LINES:,} lines")
    references = (f"// reference {each.name}: {each.subject}, version {each.version}" for each in schema.references)
    return [f"// {schema.schema_type}", *references, *text.rstrip().split("\n")]


def _truncate(tokens: Iterable[tuple[str, str]]) -> Listing:
    kept, remaining_bytes = [], MAX_TEXT_BYTES
    for css_class, text in tokens:
        data = text.encode(errors="backslashreplace")
        kept.append((css_class, to_text(data, remaining_bytes)))
        remaining_bytes -= len(data)
        if remaining_bytes < 0:
            break
    return Listing(kept, is_truncated=remaining_bytes < 0)
