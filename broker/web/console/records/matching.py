"""Decodes keys and values in a schema process, and evaluates the search conditions there."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from odradek.broker.client.record_filter import ContentFilter, Findings
from odradek.broker.schemas import operations
from odradek.broker.schemas.formats.framing import Encoded
from odradek.broker.schemas.formats.model import InvalidValue, SchemaSource
from odradek.broker.web.console.records.content import (
    MAX_PREVIEW_BYTES,
    MAX_TEXT_BYTES,
    Preview,
    format_error,
    preview_content,
    to_text,
)
from odradek.protocol.records.schema_id import SchemaId


class Decoded(NamedTuple):
    """The beginning of a decoded key or value and the conditions that it meets, or the reason why decoding failed."""

    preview: Preview | None = None
    findings: Findings | None = None
    cells: tuple[str, ...] = ()
    error: str = ""
    schema_id: SchemaId | None = None
    """The schema with which decoding failed."""


NOT_DECODED = Decoded()
ASSUMED_MATCH = Decoded(findings=Findings(has_key=True, has_text=True, has_field=True))


def decode_and_match(source: SchemaSource, items: Sequence[Encoded], conditions: ContentFilter) -> list[Decoded]:
    """Decode keys or values in a schema process. The JSON is not returned, because it can be far larger."""
    results = []
    for item in items:
        (text,) = operations.decode(source, [item.payload])
        if isinstance(text, InvalidValue):
            results.append(Decoded(error=format_error(text), schema_id=item.schema_id))
            continue
        decoded = Decoded(
            preview=preview_content(text)._replace(size_bytes=len(item.data), schema_id=item.schema_id),
            findings=conditions.inspect_decoded(text),
            cells=preview_columns(conditions, text),
        )
        results.append(decoded)
    return results


def preview_columns(conditions: ContentFilter, data: bytes) -> tuple[str, ...]:
    """Return the beginning of each chosen field of a value."""
    return tuple(to_text(cell, MAX_PREVIEW_BYTES) for cell in conditions.select_columns(data))


def decode_for_display(source: SchemaSource, item: Encoded) -> bytes:
    """Decode a key or value in a schema process, up to one byte more than a page shows. Raises SchemaError."""
    (text,) = operations.decode(source, [item.payload])
    if isinstance(text, InvalidValue):
        raise text
    return text[: MAX_TEXT_BYTES + 1]


def decode_completely(source: SchemaSource, items: Sequence[Encoded]) -> list[bytes]:
    """Decode keys or values in a schema process. The JSON is empty if decoding fails or it is too large to show."""
    texts = []
    for item in items:
        (text,) = operations.decode(source, [item.payload])
        if isinstance(text, bytes) and source.schema_type == "JSON":
            text = item.payload  # keeps the white space and the escapes
        texts.append(text if isinstance(text, bytes) and len(text) <= MAX_TEXT_BYTES else b"")
    return texts
