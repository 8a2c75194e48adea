"""Truncates the text of a view. Every template, JSON document and reply to another broker passes through here.

Readers refer to the broker's own strings, which costs no memory. Only output would repeat them for each row.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from odradek.broker.runtime.names import MAX_NAME_BYTES, shorten_name

MAX_TEXT_LENGTH = 2_048
NAME_SUFFIXES = ("_id", "name", "topic", "protocol", "principal", "user")
"""Fields with these endings hold names, which stay distinct when they are shortened."""
EXEMPT_FIELDS = ("tokens", "next_url")
"""A record's content and the link that continues a search have their own limits."""

_NUMBER_TYPES = frozenset((int, float, bool, type(None)))
_SHORT_LENGTH = MAX_NAME_BYTES // 4


def truncate_view(value: Any, field: str = "", shorten: Callable[[str], str] = shorten_name) -> Any:
    """Return a view with short names and text. Call this in an executor.

    Args:
        value: Nested tuples, named tuples, lists and dicts, which are copied only if they change. Other objects are
            kept. That includes a `Form`, because submitting a truncated value would store it.
        field: The name under which `value` is stored.
        shorten: Applied to names.
    """
    if field in EXEMPT_FIELDS:
        return value
    if isinstance(value, str):
        if field.endswith(NAME_SUFFIXES):
            return shorten(value)
        return value if len(value) <= MAX_TEXT_LENGTH else value[: MAX_TEXT_LENGTH - 1] + "…"
    if type(value) is dict:
        return {key: truncate_view(item, key if type(key) is str else field, shorten) for key, item in value.items()}
    if not isinstance(value, (tuple, list)):
        return value
    fields, copy = getattr(value, "_fields", None), None
    for index, item in enumerate(value):
        if type(item) in _NUMBER_TYPES or (type(item) is str and len(item) <= _SHORT_LENGTH):
            continue
        if (truncated := truncate_view(item, fields[index] if fields else field, shorten)) is not item:
            copy = copy or list(value)
            copy[index] = truncated
    return value if copy is None else type(value)(*copy) if fields else type(value)(copy)
