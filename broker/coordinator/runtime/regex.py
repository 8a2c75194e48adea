"""Compilation of client-supplied regular expressions.

Matching many strings is slow, so callers do it in an executor. See Kafka's TopicRegexResolver and
TransactionStateManager.listTransactionStates, and docs/design/adr/0010-re2-for-client-patterns.md.
"""

from __future__ import annotations

from typing import Any

from odradek.broker.coordinator.errors import InvalidRegularExpression
from odradek.config import regex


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
        return regex.compile_pattern(expression)
    except regex.InvalidRegularExpression as error:
        raise InvalidRegularExpression(
            f"{field_name} `{expression}` is not a valid regular expression: {error}."
        ) from None
