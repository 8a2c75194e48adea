"""The refusals and failures of operations, and their error messages."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from odradek.broker.client.errors import ClientError
from odradek.protocol.errors import ErrorCode

EXPLANATIONS = {
    ErrorCode.UNKNOWN_MEMBER_ID: "The group has active members. Stop all of its consumers, then apply again.",
    ErrorCode.NON_EMPTY_GROUP: "The group has active members. Stop all of its consumers, then apply again.",
    ErrorCode.TOPIC_AUTHORIZATION_FAILED: "Your ACLs do not allow this on the topic.",
    ErrorCode.GROUP_AUTHORIZATION_FAILED: "Your ACLs do not allow this on the group.",
    ErrorCode.CLUSTER_AUTHORIZATION_FAILED: "Your ACLs do not allow this on the cluster.",
    ErrorCode.INCONSISTENT_TOPIC_ID: "The topic was deleted and created again after you opened this page.",
    ErrorCode.REQUEST_TIMED_OUT: "The request timed out. It may still take effect, so check before you try again.",
}


class OperationError(ClientError):
    """An operation was refused or has failed.

    Args:
        field: The name of the input that caused the error, if any.
    """

    def __init__(self, message: str, field: str = "") -> None:
        super().__init__(message)
        self.field = field


def describe_error(code: int, message: str | None = None) -> str:
    """Explain an error code, using the response's error message if it has one."""
    error = ErrorCode.for_code(code)
    return f"{EXPLANATIONS.get(error) or message or error.text} ({error.name})"


def check_results(results: Iterable[Any]) -> None:
    """Raise OperationError for the first result of a change that has an error code."""
    results = list(results)
    if failures := [result for result in results if result.error_code]:
        applied_count = len(results) - len(failures)
        note = f" The other {applied_count} of {len(results)} partitions were changed." if applied_count else ""
        raise OperationError(describe_error(failures[0].error_code, getattr(failures[0], "error_message", None)) + note)
