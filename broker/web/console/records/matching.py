"""The search conditions on one key or value. Those on decoded data are evaluated in a schema process."""

from __future__ import annotations

import json
import re
from collections.abc import Sequence
from typing import Any, NamedTuple

from odradek.broker.schemas import operations
from odradek.broker.schemas.formats.framing import Encoded
from odradek.broker.schemas.formats.model import InvalidValue, SchemaSource
from odradek.broker.web.console.records.content import (
    MAX_TEXT_BYTES,
    Preview,
    format_error,
    is_cheap_to_parse,
    preview_content,
    remove_schema_id,
)
from odradek.protocol.records.schema_id import SchemaId

_DECODER = json.JSONDecoder(parse_int=str, parse_float=str, parse_constant=str)
"""Numbers are compared as they are written."""
_LITERALS = {"true": True, "false": False, "null": None}


class ContentFilter:
    """The conditions `key`, `text` and `field` of a RecordQuery.

    Attributes:
        escape_prefix: JSON that has the text only in an escaped form contains these bytes.
    """

    def __init__(self, *, key: bytes, is_whole_key: bool, text: bytes, field: str) -> None:
        self.key, self.is_whole_key, self.text, self.field = key, is_whole_key, text, field
        self.escape_prefix = b"\\" if re.search(rb'["/\\\x00-\x1f]', text) else b"\\u"
        self._escaped_text = json.dumps(text.decode(errors="surrogateescape"), ensure_ascii=False)[1:-1]
        self._quoted_key = json.dumps(key.decode(errors="replace"), ensure_ascii=False).encode()
        path, separator, value = map(str.strip, field.partition("="))
        self._path = path + "."
        unquoted = value[1:-1] if len(value) > 1 and value[0] == value[-1] == '"' else value
        self._field_values = (unquoted, _LITERALS.get(value, unquoted)) if separator else None

    def has_key(self, data: bytes, *, is_decoded: bool = False) -> bool:
        """Return whether a key matches. A decoded string also matches without its quotes."""
        if not self.is_whole_key:
            return self.key in data
        return data == self.key or (is_decoded and data == self._quoted_key)

    def has_text(self, data: bytes, *, is_decoded: bool = False) -> bool:
        """Return whether the data contains the text, either literally or with JSON escapes."""
        if self.text in data:
            return True
        if self.escape_prefix not in data or not (is_decoded or is_cheap_to_parse(data)):
            return False
        try:
            return self._escaped_text in json.dumps(_parse(data), ensure_ascii=False, separators=(",", ":"))
        except (ValueError, RecursionError):
            return False

    def has_field(self, data: bytes) -> bool:
        """Return whether JSON, or the payload of its Connect envelope, has the field. The caller bounds the size."""
        try:
            document = _parse(data)
            is_envelope = isinstance(document, dict) and document.keys() == {"schema", "payload"}
            return self._find([document["payload"], document] if is_envelope else document, self._path)
        except (ValueError, RecursionError):
            return False

    def _find(self, node: Any, path: str) -> bool:
        """Follow a path in which a period ends each name. Names may also contain periods."""
        if not path and self._field_values is None:
            return node is not None
        if isinstance(node, list):
            if not path:
                return any(value in node for value in self._field_values or ())
            return any(self._find(item, path) for item in node if item and type(item) is dict)
        if isinstance(node, dict):
            return any(self._find(node[name], path[len(name) + 1 :]) for name in node if path.startswith(name + "."))
        return not path and node in (self._field_values or ())


def _parse(data: bytes) -> Any:
    return _DECODER.decode(remove_schema_id(data).decode())


class Decoded(NamedTuple):
    """The beginning of a decoded key or value and the conditions that it meets, or the reason why decoding failed."""

    preview: Preview | None = None
    has_key: bool = False
    has_text: bool = False
    has_field: bool = False
    error: str = ""
    schema_id: SchemaId | None = None
    """The schema with which decoding failed."""


NOT_DECODED = Decoded()
ASSUMED_MATCH = Decoded(has_key=True, has_text=True, has_field=True)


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
            has_key=conditions.has_key(text, is_decoded=True),
            has_text=conditions.has_text(text, is_decoded=True),
            has_field=bool(conditions.field) and conditions.has_field(text),
        )
        results.append(decoded)
    return results


def decode_for_display(source: SchemaSource, item: Encoded) -> bytes:
    """Decode a key or value in a schema process, up to one byte more than a page shows. Raises SchemaError."""
    (text,) = operations.decode(source, [item.payload])
    if isinstance(text, InvalidValue):
        raise text
    return text[: MAX_TEXT_BYTES + 1]
