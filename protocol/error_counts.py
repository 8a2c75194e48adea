"""Extraction of the error codes in a response.

A function is generated for each response type. It visits only fields that can contain an error code.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from odradek.protocol.codec.primitives import ArrayType
from odradek.protocol.codec.schema import field_specs

ERROR_FIELDS = frozenset(("error_code", "partition_error_code"))

ErrorCollector = Callable[[Any, list[int]], None]
"""Appends the non-zero value of every ERROR_FIELDS field in a response to a list."""


def compile_error_collector(message_type: type) -> ErrorCollector:
    """Generate the error collector for a response type.

    Args:
        message_type: Response class.

    Returns:
        A function of (response, codes) that appends to `codes`. Callers should cache it.
    """
    scope: dict[str, Any] = {}
    body = _generate_statements(message_type, "message", 1)
    exec("\n".join(("def find(message, found):", *(body or ["    pass"]))), scope)
    collector: ErrorCollector = scope["find"]
    return collector


def _generate_statements(message_type: type, variable: str, depth: int) -> list[str]:
    """Return the source lines that visit one struct; empty if it contains no error code."""
    indent = "    " * depth
    lines: list[str] = []
    for name, spec in field_specs(message_type).items():
        attribute = f"{variable}.{name}"
        if name in ERROR_FIELDS:
            lines += [f"{indent}if {attribute}:", f"{indent}    found.append({attribute})"]
            continue
        loop_variable = f"inner_{depth}"
        if isinstance(spec.codec, ArrayType):
            element, loop_header = spec.codec.element, f"{indent}for {loop_variable} in {attribute} or ():"
        else:
            element, loop_header = (
                spec.codec,
                f"{indent}for {loop_variable} in ({attribute},) if {attribute} is not None else ():",
            )
        if isinstance(element, type) and (loop_body := _generate_statements(element, loop_variable, depth + 1)):
            lines += [loop_header, *loop_body]
    return lines
