"""Turns untrusted keys, values and headers into text, indented JSON and hex dumps of bounded size."""

from __future__ import annotations

import codecs
import json
import re
from typing import NamedTuple

from odradek.broker.client.record_filter import format_binary_key
from odradek.protocol.records.schema_id import SchemaId, remove_schema_id

MAX_PREVIEW_BYTES = 240
MAX_TEXT_BYTES = 256 * 1024
MAX_HEX_BYTES = 16 * 1024
MAX_JSON_TOKENS = 40_000
MAX_INLINE_JSON_ELEMENTS = 5_000
MAX_JSON_DEPTH = 32

_INVISIBLE = re.compile(
    "[\x00-\x08\x0b-\x1f\x7f-\x9f\xad\u061c\u180e\u200b\u200e\u200f\u2028-\u202e\u2060-\u206f\ufeff\ufff9-\ufffb"
    "\U000e0000-\U000e007f]"
)
"""Control characters other than tab and newline, and the characters that hide or reorder text."""
_BINARY = re.compile(rb"[\x00-\x08\x0e-\x1a]")
_JSON_TOKEN = re.compile(r'"(?:[^"\\]++|\\.)*+"|\{\s*+\}|\[\s*+\]|[{}\[\],:]|[^\s{}\[\],:"]++')
_ENVELOPE_START = re.compile(rb'\s*+\{\s*+"schema"\s*+:\s*+(?=[{n])')
_ENVELOPE_PAYLOAD = re.compile(r'\s*+,\s*+"payload"\s*+:\s*+')
_JSON_DECODER = json.JSONDecoder(parse_int=str)
_HEX_LINE_BYTES = 16
_PRINTABLE_ASCII = bytes(byte if 0x20 <= byte < 0x7F else ord(".") for byte in range(256))


class Preview(NamedTuple):
    """The beginning of a key or value as text, and its full size."""

    text: str
    size_bytes: int
    schema_id: SchemaId | None = None
    is_payload: bool = False
    """Whether the text is the payload of a Connect envelope."""
    error: str = ""
    """Why the data could not be decoded with its schema."""
    key_type: str = ""
    """"int32", "int64" or "uuid" if the text is a binary key read as that type."""


class Content(NamedTuple):
    """A key or value in one of the formats payload, json, text and hex, or a key as its type."""

    format: str
    formats: tuple[str, ...]
    """The formats in which it can be shown."""
    tokens: list[tuple[str, str]]
    """(CSS class, text) pairs. Only JSON has more than one."""
    size_bytes: int
    shown_bytes: int
    is_truncated: bool


def to_text(data: bytes, max_bytes: int) -> str:
    """Decode the first `max_bytes` as UTF-8, with escapes for invalid bytes and invisible characters."""
    is_complete = len(data) <= max_bytes
    text, _ = codecs.utf_8_decode(data[:max_bytes], "backslashreplace", is_complete)
    return _escape_invisible(text) + ("" if is_complete else "\u2026")


def format_error(error: Exception, max_bytes: int = MAX_PREVIEW_BYTES) -> str:
    """Return an error message that may quote a record or a schema, without its final period."""
    return to_text(str(error).removesuffix(".").encode(errors="backslashreplace"), max_bytes)


def _escape_invisible(text: str) -> str:
    """Escape characters as UTF-8 bytes, which is the form that the filters accept."""
    return _INVISIBLE.sub(lambda match: "".join(f"\\x{byte:02x}" for byte in match[0].encode()), text)


def preview(data: bytes | None, max_bytes: int = MAX_PREVIEW_BYTES) -> Preview | None:
    """Return the first `max_bytes` of the data, or None if it is null."""
    return None if data is None else Preview(to_text(data, max_bytes), len(data))


def preview_content(data: bytes) -> Preview:
    """Return the beginning of a key or value, or of its payload if it is a Connect envelope."""
    payload = find_connect_payload(data)
    return Preview(to_text(payload or data, MAX_PREVIEW_BYTES), len(data), is_payload=bool(payload))


def preview_key(data: bytes) -> Preview:
    """Like `preview_content`, but show a binary integer or UUID as such."""
    key_type, text = format_binary_key(data)
    return Preview(text, len(data), key_type=key_type) if key_type else preview_content(data)


def is_cheap_to_parse(data: bytes) -> bool:
    """Return whether the data is small enough to be parsed and searched as JSON on the event loop."""
    return len(data) <= MAX_INLINE_JSON_ELEMENTS or (
        len(data) <= MAX_TEXT_BYTES and sum(map(data.count, b",[{")) <= MAX_INLINE_JSON_ELEMENTS
    )


def find_connect_payload(data: bytes) -> bytes:
    """Return the unchanged payload of `{"schema": ..., "payload": ...}` from Connect's JsonConverter, or else b""."""
    if not (start := _ENVELOPE_START.match(data, 0, MAX_PREVIEW_BYTES)) or not is_cheap_to_parse(data):
        return b""
    try:
        text = data.decode()
        _, end = _JSON_DECODER.raw_decode(text, start.end())
        if not (name := _ENVELOPE_PAYLOAD.match(text, end)):
            return b""
        _, end = _JSON_DECODER.raw_decode(text, name.end())
    except (ValueError, RecursionError):
        return b""
    return text[name.end() : end].encode() if text[end:].strip() == "}" else b""


def format_content(
    data: bytes | None, requested_format: str, decoded: bytes = b"", key_type: str = ""
) -> Content | None:
    """Format a key or value. Call this in an executor.

    Args:
        data: The key or value.
        requested_format: If it is empty or does not apply, the most readable format is used.
        decoded: The data as JSON, if it has been decoded with its schema.
        key_type: See `Preview.key_type`.

    Returns:
        The content, or None if the data is null.
    """
    if data is None:
        return None
    document = decoded or remove_schema_id(data)
    tokens, payload = indent_json(document), find_connect_payload(document)
    sources = {"payload": payload} if payload else {}
    if tokens or decoded:
        sources["json"] = document
    if key_type:
        sources[key_type] = format_binary_key(data)[1].encode()
    default = next(iter(sources), None) or _guess_format(data)
    sources |= {"text": data, "hex": data}
    chosen = requested_format if requested_format in sources else default
    source, max_bytes = sources[chosen], MAX_HEX_BYTES if chosen == "hex" else MAX_TEXT_BYTES
    if chosen == "payload":
        tokens = indent_json(payload)
    if chosen == "hex":
        tokens = [("", _hex_dump(source[:max_bytes]))]
    elif chosen == "text" or not tokens:
        tokens = [("", to_text(source, max_bytes))]
    return Content(chosen, tuple(sources), tokens, len(data), min(len(source), max_bytes), len(source) > max_bytes)


def _guess_format(data: bytes) -> str:
    try:
        codecs.utf_8_decode(data[:MAX_HEX_BYTES], "strict", len(data) <= MAX_HEX_BYTES)
    except UnicodeDecodeError:
        return "hex"
    return "hex" if _BINARY.search(data, 0, MAX_HEX_BYTES) else "text"


def _hex_dump(data: bytes) -> str:
    lines = ((start, data[start : start + _HEX_LINE_BYTES]) for start in range(0, len(data), _HEX_LINE_BYTES))
    return "\n".join(
        f"{start:04x}  {line[:8].hex(' '):23}  {line[8:].hex(' '):23}  {line.translate(_PRINTABLE_ASCII).decode()}"
        for start, line in lines
    )


def indent_json(data: bytes) -> list[tuple[str, str]]:
    """Return the tokens of a JSON object or array, or nothing if it is invalid, too large or too deep.

    Only the white space changes. Serializing the parsed value would round numbers and drop duplicate names.
    """
    if len(data) > MAX_TEXT_BYTES or data.lstrip()[:1] not in (b"{", b"["):
        return []
    try:
        text = data.decode()
        json.loads(text, parse_int=str)
    except (ValueError, RecursionError):
        return []
    tokens: list[tuple[str, str]] = []
    depth = 0
    for match in _JSON_TOKEN.finditer(text):
        token = match[0]
        if token in ("{", "[", ","):
            depth += token != ","
            tokens.append(("", f"{token}\n{'  ' * depth}"))
        elif token in ("}", "]"):
            depth -= 1
            tokens.append(("", f"\n{'  ' * depth}{token}"))
        elif token == ":":
            tokens[-1:] = [("json-name", tokens[-1][1]), ("", ": ")]
        elif token[0] in "{[":
            tokens.append(("", token[0] + token[-1]))
        else:
            tokens.append(("json-string" if token[0] == '"' else "json-literal", _escape_invisible(token)))
        if depth > MAX_JSON_DEPTH or len(tokens) > MAX_JSON_TOKENS:
            return []
    return tokens
