"""Client exceptions and error code helpers. Messages are single lines intended for users."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TypeVar

from odradek.protocol.errors import ERRORS_BY_CODE

Result = TypeVar("Result")


class ClientError(Exception):
    """Base class of all client errors."""

    def __init__(self, message: str) -> None:
        super().__init__(message)
        self.message = message


class BrokerConnectionError(ClientError):
    """A broker is unreachable, disconnected or timed out. A retry may succeed."""


class ConnectionClosedError(BrokerConnectionError):
    """A broker closed the connection instead of responding."""


class AuthenticationError(ClientError):
    """The broker rejected the credentials, or a certificate is not trusted. This is never retried."""


class UnsupportedApiError(ClientError):
    """The broker and the client have no version of an API in common."""


class ResponseError(ClientError):
    """A broker responded with an error code.

    Args:
        message: Error message. None uses the default message for the code.
    """

    def __init__(self, code: int, message: str | None = None) -> None:
        super().__init__(message or format_error_code(code))
        self.code = code


class UnknownPartitionError(ResponseError):
    """The topic or partition is not in the cluster metadata. `ClusterClient` does not retry this error."""


def format_error_code(code: int) -> str:
    """Return the default message and the name of a Kafka error code.

    Returns:
        "message (NAME)", or a generic message for an unknown code.
    """
    error = ERRORS_BY_CODE.get(code)
    if error is None:
        return f"The broker returned unknown error code {code}."
    return f"{error.text} ({error.name})"


def is_retriable(code: int) -> bool:
    """Return whether a Kafka error code is retriable.

    Returns:
        True if a retry may succeed. False for an unknown code.
    """
    error = ERRORS_BY_CODE.get(code)
    return error is not None and error.retriable


def raise_for_error(code: int, message: str | None = None) -> None:
    """Raise an exception for a non-zero error code.

    Args:
        message: The broker's error message. None uses the default message for the code.

    Raises:
        ResponseError: The code is not 0.
    """
    if code:
        raise ResponseError(code, message)


def single_result(results: Sequence[Result]) -> Result:
    """Return the only result in the response to a single-item request.

    Raises:
        ClientError: There is not exactly one result.
    """
    if len(results) != 1:
        raise ClientError(f"Expected 1 result from the broker, but received {len(results)}.")
    return results[0]
