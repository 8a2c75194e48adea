"""The exception raised for invalid configuration."""

from __future__ import annotations


class InvalidConfig(Exception):
    """A config key or value was rejected.

    Args:
        message: One-line description that names the key and the value.
    """

    def __init__(self, message: str) -> None:
        super().__init__(message)
        self.message = message


def invalid_value(name: str, value: object, reason: str) -> InvalidConfig:
    """Create an InvalidConfig in Kafka's message format, which tools and tests match on.

    Args:
        value: Rejected value. It appears in the message, so it must not be a secret.
    """
    return InvalidConfig(f"Invalid value {value} for configuration {name}: {reason}")
