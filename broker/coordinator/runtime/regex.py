"""Compilation of client-supplied regular expressions.

Matching many strings is slow, so callers do it in an executor. See Kafka's TopicRegexResolver and
TransactionStateManager.listTransactionStates, and docs/design/adr/0010-re2-for-client-patterns.md.
"""

from __future__ import annotations

import re
from typing import Any

from odradek.broker.coordinator.errors import InvalidRegularExpression
from odradek.config import regex

MAX_NAMED_GROUPS = 32
"""RE2 always captures these, and its memory limit does not cover that."""
MAX_COMPLEXITY = 1200
"""RE2 holds the GIL while it compiles, expands a pattern before it checks the size, and can take quadratic time."""
UNICODE_CLASS_COMPLEXITY = 40
_REPETITION_BOUND = re.compile(r"[{,]([0-9]{1,4}),?\}")


def _estimate_complexity(expression: str) -> int:
    """Count the operators that are expensive to compile. Escaped ones count too, so that no parser is needed."""
    return (
        sum(map(expression.count, "([?"))
        + sum(map(int, _REPETITION_BOUND.findall(expression)))
        + UNICODE_CLASS_COMPLEXITY * expression.lower().count(r"\p")
    )


def compile_regex(expression: str, field_name: str) -> Any:
    """Compile a client-supplied regular expression.

    Args:
        field_name: Name of the request field, for the error message.

    Returns:
        The compiled pattern.

    Raises:
        InvalidRegularExpression: The pattern does not compile.
    """
    try:
        if _estimate_complexity(expression) > MAX_COMPLEXITY:
            raise regex.InvalidRegularExpression("too many groups, character classes or repetitions")
        pattern = regex.compile_pattern(expression, captures=False)
        if pattern.groups > MAX_NAMED_GROUPS:
            raise regex.InvalidRegularExpression(f"more than {MAX_NAMED_GROUPS} named groups")
    except regex.InvalidRegularExpression as error:
        raise InvalidRegularExpression(
            f"{field_name} `{expression}` is not a valid regular expression: {error}."
        ) from None
    return pattern
