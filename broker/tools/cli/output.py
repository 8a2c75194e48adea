"""Helpers for writing text, JSON and bytes to standard output."""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

from odradek.broker.tools.cli.terminal import TerminalStream, escape_controls


def print_lines(lines: Iterable[str]) -> None:
    """Print each line followed by a newline."""
    write = sys.stdout.write
    for line in lines:
        write(f"{line}\n")


def print_warning(message: str) -> None:
    """Print a one-line warning to standard error."""
    print(f"odradek: warning: {message}", file=sys.stderr)


def print_json(value: Any) -> None:
    """Print one value as one line of JSON."""
    sys.stdout.write(json.dumps(value, ensure_ascii=False, separators=(",", ":")) + "\n")


def write_stdout_bytes(data: bytes | bytearray) -> None:
    """Write all bytes to stdout and flush, escaped on a terminal. With PYTHONUNBUFFERED, this takes several writes."""
    if isinstance(sys.stdout, TerminalStream):
        data = escape_controls(data.decode(errors="backslashreplace")).encode()
    rest = memoryview(data)
    while rest:
        rest = rest[sys.stdout.buffer.write(rest) :]
    sys.stdout.buffer.flush()


def to_printable(text: str) -> str:
    """Escape the control characters in untrusted text, which a terminal would interpret."""
    return "".join(character if character.isprintable() else ascii(character)[1:-1] for character in text)


def format_names(names: Sequence[str], max_count: int) -> str:
    """Join the first `max_count` untrusted names with commas, and count the others."""
    more = f" and {len(names) - max_count:,} more" if len(names) > max_count else ""
    return to_printable(", ".join(names[:max_count])) + more


def format_time(time_ms: int) -> str:
    """Format epoch milliseconds as an ISO 8601 time in UTC."""
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(time_ms // 1000))


def format_broker_ids(broker_ids: Iterable[int]) -> str:
    """Join broker ids with commas."""
    return ",".join(map(str, broker_ids))


class Column(NamedTuple):
    """A column's header and minimum width. If `min_width` is 0, the cells are not padded."""

    header: str
    min_width: int = 0


def format_table(columns: Sequence[Column], rows: Iterable[Sequence[object]]) -> list[str]:
    """Return the lines of a table, with each column as wide as its longest cell. None is shown as "-"."""
    cells = [["-" if cell is None else str(cell) for cell in row] for row in rows]
    widths = [
        max(column.min_width, *(len(row[index]) for row in cells), 0) if column.min_width else 0
        for index, column in enumerate(columns)
    ]
    headers = [column.header for column in columns]
    return [" ".join(f"{cell:<{width}}" for cell, width in zip(row, widths, strict=True)) for row in (headers, *cells)]
