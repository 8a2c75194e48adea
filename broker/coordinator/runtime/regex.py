"""Compilation of client-supplied regular expressions.

Matching many strings is slow, so callers do it in an executor. See Kafka's TopicRegexResolver and
TransactionStateManager.listTransactionStates, and docs/design/adr/0010-re2-for-client-patterns.md.
"""

from __future__ import annotations

from typing import Any

from odradek.broker.coordinator.errors import InvalidRegularExpression
from odradek.config import regex

MAX_NAMED_GROUPS = 32
"""RE2 always captures these, and its memory limit does not cover that."""


def compile_regex(expression: str, field_name: str) -> Any:
    """Compile a client-supplied regular expression.

    Args:
        expression: The pattern.
        field_name: Name of the request field, for the error message.

    Returns:
        The compiled pattern.

    Raises:
        InvalidRegularExpression: The pattern does not compile.
    """
    try:
        pattern = regex.compile_pattern(expression, captures=False)
        if pattern.groups > MAX_NAMED_GROUPS:
            raise regex.InvalidRegularExpression(f"more than {MAX_NAMED_GROUPS} named groups")
    except regex.InvalidRegularExpression as error:
        raise InvalidRegularExpression(
            f"{field_name} `{expression}` is not a valid regular expression: {error}."
        ) from None
    return pattern
