"""The refusals and failures of operations, and their error messages."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from odradek.broker.client.errors import ClientError
from odradek.protocol.errors import ErrorCode

RECREATED_TOPIC = "The topic was deleted and created again in the meantime."
MAY_TAKE_EFFECT = "The change may still take effect, so check before you try again."
EXPLANATIONS = {
    ErrorCode.UNKNOWN_MEMBER_ID: "The group has active members. Stop all of its consumers, then try again.",
    ErrorCode.NON_EMPTY_GROUP: "The group is not empty. Stop all of its consumers, then try again.",
    ErrorCode.TOPIC_AUTHORIZATION_FAILED: "Topic authorization failed. Your ACLs do not allow this on the topic.",
    ErrorCode.GROUP_AUTHORIZATION_FAILED: "Group authorization failed. Your ACLs do not allow this on the group.",
    ErrorCode.CLUSTER_AUTHORIZATION_FAILED: "Cluster authorization failed. Your ACLs do not allow this on the cluster.",
    ErrorCode.INCONSISTENT_TOPIC_ID: RECREATED_TOPIC,
    ErrorCode.UNKNOWN_TOPIC_ID: "The topic was deleted in the meantime.",
}
_UNCERTAIN_ERRORS = (
    ErrorCode.COORDINATOR_LOAD_IN_PROGRESS,
    ErrorCode.COORDINATOR_NOT_AVAILABLE,
    ErrorCode.KAFKA_STORAGE_ERROR,
    ErrorCode.NETWORK_EXCEPTION,
    ErrorCode.NOT_CONTROLLER,
    ErrorCode.NOT_COORDINATOR,
    ErrorCode.NOT_ENOUGH_REPLICAS_AFTER_APPEND,
    ErrorCode.NOT_LEADER_OR_FOLLOWER,
    ErrorCode.REQUEST_TIMED_OUT,
    ErrorCode.UNKNOWN_SERVER_ERROR,
)
"""A broker also returns these after it has started to store a change, or to the retry of such a change."""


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


def is_uncertain(code: int) -> bool:
    """Return whether a change that has failed with an error code may still take effect."""
    return code in _UNCERTAIN_ERRORS


def note_outcome(code: int, message: str) -> str:
    """Add to the error message of a change that it may still take effect, if that is so."""
    return f"{message} {MAY_TAKE_EFFECT}" if is_uncertain(code) and MAY_TAKE_EFFECT not in message else message


def check_results(results: Iterable[Any]) -> None:
    """Raise OperationError for the first result of a change that has an error code."""
    results = list(results)
    if failures := [result for result in results if result.error_code]:
        applied_count = len(results) - len(failures)
        note = f" The other {applied_count} of {len(results)} partitions were changed." if applied_count else ""
        failure = next((result for result in failures if is_uncertain(result.error_code)), failures[0])
        message = describe_error(failure.error_code, getattr(failure, "error_message", None))
        raise OperationError(note_outcome(failure.error_code, message) + note)
