"""Turns untrusted keys, values and headers into text, indented JSON and hex dumps of bounded size."""

from __future__ import annotations

import codecs
import json
import re
from typing import NamedTuple

MAX_PREVIEW_BYTES = 240
MAX_TEXT_BYTES = 256 * 1024
MAX_HEX_BYTES = 16 * 1024
MAX_JSON_TOKENS = 40_000
MAX_JSON_DEPTH = 32
SCHEMA_PREFIX_SIZE = 5
"""Confluent's serializers start with a zero byte and a 32-bit schema id."""
FORMATS = ("json", "text", "hex")

_INVISIBLE = re.compile(
    "[\x00-\x08\x0b-\x1f\x7f-\x9f\xad\u061c\u180e\u200b\u200e\u200f\u2028-\u202e\u2060-\u206f\ufeff\ufff9-\ufffb"
    "\U000e0000-\U000e007f]"
)
"""Control characters other than tab and newline, and the characters that hide or reorder text."""
_BINARY = re.compile(rb"[\x00-\x08\x0e-\x1a]")
_JSON_TOKEN = re.compile(r'"(?:[^"\\]++|\\.)*+"|\{\s*+\}|\[\s*+\]|[{}\[\],:]|[^\s{}\[\],:"]++')
_HEX_LINE_BYTES = 16
_PRINTABLE_ASCII = bytes(byte if 0x20 <= byte < 0x7F else ord(".") for byte in range(256))


class Preview(NamedTuple):
    """The beginning of a key or value as text, and its full size."""

    text: str
    size_bytes: int


class Content(NamedTuple):
    """A key or value in one of FORMATS."""

    format: str
    formats: tuple[str, ...]
    """The formats in which it can be shown."""
    tokens: list[tuple[str, str]]
    """(CSS class, text) pairs. Only JSON has more than one."""
    size_bytes: int
    shown_bytes: int
    schema_id: int | None


def to_text(data: bytes, max_bytes: int) -> str:
    """Decode the first `max_bytes` as UTF-8, with escapes for invalid bytes and invisible characters."""
    is_complete = len(data) <= max_bytes
    text, _ = codecs.utf_8_decode(data[:max_bytes], "backslashreplace", is_complete)
    return _escape_invisible(text) + ("" if is_complete else "\u2026")


def _escape_invisible(text: str) -> str:
    """Escape characters as UTF-8 bytes, which is the form that the filters accept."""
    return _INVISIBLE.sub(lambda match: "".join(f"\\x{byte:02x}" for byte in match[0].encode()), text)


def preview(data: bytes | None, start: int = 0, max_bytes: int = MAX_PREVIEW_BYTES) -> Preview | None:
    """Return up to `max_bytes` of a key or value from position `start`, or None if it is null."""
    return None if data is None else Preview(to_text(data[start : start + max_bytes + 1], max_bytes), len(data))


def find_schema_id(data: bytes | None) -> int | None:
    """Return the schema id if the data looks like the Confluent wire format.

    Eight bytes are more likely a big-endian long, and registries do not assign ids as high as 2^24.
    """
    if data is None or len(data) <= SCHEMA_PREFIX_SIZE or len(data) == 8 or not data.startswith(b"\0\0"):
        return None
    return int.from_bytes(data[1:SCHEMA_PREFIX_SIZE]) or None


def format_content(data: bytes | None, requested_format: str) -> Content | None:
    """Format a key or value. Call this in an executor.

    Args:
        data: The key or value.
        requested_format: One of FORMATS. If it is empty or does not apply, the most readable format is used.

    Returns:
        The content, or None if the data is null.
    """
    if data is None:
        return None
    schema_id = find_schema_id(data)
    tokens = _indent_json(data if schema_id is None else data[SCHEMA_PREFIX_SIZE:])
    formats = FORMATS if tokens else FORMATS[1:]
    chosen = requested_format if requested_format in formats else "json" if tokens else _guess_format(data)
    shown_bytes = len(data)
    if chosen == "text":
        tokens, shown_bytes = [("", to_text(data, MAX_TEXT_BYTES))], min(len(data), MAX_TEXT_BYTES)
    elif chosen == "hex":
        tokens, shown_bytes = [("", _hex_dump(data[:MAX_HEX_BYTES]))], min(len(data), MAX_HEX_BYTES)
    return Content(chosen, formats, tokens, len(data), shown_bytes, schema_id)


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


def _indent_json(data: bytes) -> list[tuple[str, str]]:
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
