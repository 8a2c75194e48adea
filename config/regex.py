"""Compilation of untrusted regular expressions with RE2.

RE2 matches in linear time and limits the memory used by each pattern. Patterns over the limit are rejected. See
docs/design/adr/0010-re2-for-client-patterns.md.
"""

from __future__ import annotations

import re
from functools import cache
from typing import Any

DEFAULT_MAX_MEMORY_BYTES = 1024 * 1024


class InvalidRegularExpression(Exception):
    """The pattern is not valid RE2 syntax or exceeds the memory limit."""


def quote_names(expression: str) -> str:
    """Escape the dots in each alternative that is a legal topic name, so that `a.b|c.*` does not match `a-b`."""
    if "(" in expression:  # the alternatives may be only parts of a name
        return expression
    return "|".join(
        part.replace(".", r"\.") if re.fullmatch(r"(?!\.\.?$)[\w.-]+", part, re.ASCII) else part
        for part in expression.split("|")
    )


@cache
def _options(max_memory_bytes: int, captures: bool) -> Any:
    import re2

    options = re2.Options()
    options.max_mem = max_memory_bytes
    options.never_capture = not captures
    options.log_errors = False
    return options


def compile_pattern(expression: str, max_memory_bytes: int = DEFAULT_MAX_MEMORY_BYTES, *, captures: bool = True) -> Any:
    """Compile a regular expression.

    Args:
        expression: Pattern in RE2 syntax.
        max_memory_bytes: Memory limit for the compiled pattern.
        captures: False if unnamed groups need not be captured. Capturing takes quadratic time and memory.

    Returns:
        An object with the same methods as `re.Pattern`.

    Raises:
        InvalidRegularExpression: The pattern is invalid or too large.
    """
    # Imported lazily because most brokers never receive a regular expression.
    import re2

    try:
        return re2.compile(expression, _options(max_memory_bytes, captures))
    except re2.error as error:
        reason = error.args[0].decode("utf-8", "replace") if isinstance(error.args[0], bytes) else error.args[0]
        raise InvalidRegularExpression(reason) from None
