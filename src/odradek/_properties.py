"""The syntax of Java properties files, for config files and `meta.properties`.

Mirrors java.util.Properties.load. A Java string consists of UTF-16 code units, so two escapes can form one character.
A lone surrogate is read as "?", which is what Kafka sends or stores when it encodes one.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from typing import NamedTuple

_LINE_END = re.compile(r"\r\n|\n|\r")
_WHITESPACE = " \t\f"
_CONTROL_CHARACTERS = {"t": "\t", "n": "\n", "r": "\r", "f": "\f"}


class MalformedEscape(ValueError):
    """A Unicode escape lacks some of its four hexadecimal digits. Unlike the line, the number cannot be a secret."""

    def __init__(self, line_number: int) -> None:
        super().__init__(r"Malformed \uxxxx encoding")
        self.line_number = line_number


class Property(NamedTuple):
    """An entry, and the numbers of its first and last lines. The value keeps its trailing whitespace."""

    key: str
    value: str
    line_number: int
    last_line_number: int
    escaped_value: str


def parse_properties(text: str) -> Iterator[Property]:
    """Yield the entries in order, including those whose key is repeated later.

    Raises:
        MalformedEscape: A Unicode escape is incomplete.
    """
    for first, last, line in _logical_lines(text):
        key, value = _split_key_value(line)
        yield Property(_unescape(key, first), _unescape(value, first), first, last, value)


def format_properties(properties: Mapping[str, str]) -> bytes:
    """Return the content of a properties file. It is ASCII, so it does not depend on the reader's encoding."""
    lines = (
        re.sub(r"[^!-~]|[\\=:#!]", _escape, key) + "=" + re.sub(r"^[ #]|(?<= )#|[^ -~]|\\", _escape, value) + "\n"
        for key, value in properties.items()
    )
    return "".join(lines).encode("ascii")


def set_properties(text: str, changes: Mapping[str, str | None]) -> str:
    """Replace, append or, for None, remove entries. Comments and other entries are kept. May raise MalformedEscape."""
    text = text.rstrip("\r\n")
    text += "\n\n" if text.endswith("\\") else "\n"  # an appended entry must not continue the last one
    lines = [f"{line}\n" for line in _LINE_END.split(text)[:-1]]
    entries = {key: "" if value is None else format_properties({key: value}).decode() for key, value in changes.items()}
    for key, _, first, last, _ in parse_properties(text):
        if key in changes:
            lines[first - 1 : last] = [entries.pop(key, ""), *[""] * (last - first)]
    return "".join([*lines, *entries.values()])


def _logical_lines(text: str) -> Iterator[tuple[int, int, str]]:
    """Yield (first line number, last line number, content) with continuation lines joined, without comments."""
    pending = ""
    first_line_number = 0
    for line_number, raw in enumerate(_LINE_END.split(text), start=1):
        line = raw.lstrip(_WHITESPACE)
        if not pending:
            if not line or line[0] in "#!":
                continue
            first_line_number = line_number
        backslashes = len(line) - len(line.rstrip("\\"))
        if backslashes % 2:
            # An odd number of trailing backslashes continues the line. Each pair is one escaped backslash.
            pending += line[:-1]
            continue
        yield first_line_number, line_number, pending + line
        pending = ""
    if pending:
        yield first_line_number, line_number, pending


def _split_key_value(line: str) -> tuple[str, str]:
    """Split at the first unescaped "=", ":" or whitespace. Whitespace may be followed by one "=" or ":"."""
    position = 0
    while position < len(line) and line[position] not in "=:" + _WHITESPACE:
        position += 2 if line[position] == "\\" else 1
    key, rest = line[:position], line[position:].lstrip(_WHITESPACE)
    if rest[:1] in ("=", ":"):
        rest = rest[1:].lstrip(_WHITESPACE)
    return key, rest


def _unescape(text: str, line_number: int) -> str:
    def replace(match: re.Match[str]) -> str:
        escaped = match[1]
        if escaped == "u":
            raise MalformedEscape(line_number)
        return chr(int(escaped[1:], 16)) if len(escaped) == 5 else _CONTROL_CHARACTERS.get(escaped, escaped)

    if "\\" not in text:
        return text
    code_units = re.sub(r"\\(u[0-9a-fA-F]{4}|.)", replace, text).encode("utf-16-be", "surrogatepass")
    return code_units.decode("utf-16-be", "surrogatepass").encode("utf-8", "replace").decode()


def _escape(match: re.Match[str]) -> str:
    character = match[0]
    if " " <= character <= "~":
        return "\\" + character
    return "\\u" + character.encode("utf-16-be", "surrogatepass").hex(" ", 2).replace(" ", "\\u")
