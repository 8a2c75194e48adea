"""Helpers for writing text, JSON and bytes to standard output."""

from __future__ import annotations

import json
import sys
from collections.abc import Iterable
from typing import Any


def print_lines(lines: Iterable[str]) -> None:
    """Print each line followed by a newline."""
    write = sys.stdout.write
    for line in lines:
        write(f"{line}\n")


def print_json(value: Any) -> None:
    """Print one value as one line of JSON."""
    sys.stdout.write(json.dumps(value, ensure_ascii=False, separators=(",", ":")) + "\n")


def write_stdout_bytes(data: bytes | bytearray) -> None:
    """Write all bytes to stdout and flush. With PYTHONUNBUFFERED, this can take several writes."""
    rest = memoryview(data)
    while rest:
        rest = rest[sys.stdout.buffer.write(rest) :]
    sys.stdout.buffer.flush()


def format_broker_ids(broker_ids: Iterable[int]) -> str:
    """Join broker ids with commas."""
    return ",".join(map(str, broker_ids))
