"""Coordinator exceptions, one class per protocol error.

`odradek.broker.api.errors` maps them to error codes. Coordinators receive that mapping as a function, because an
error for a
single member, partition or group of a request is returned as an ErrorCode inside the result.
"""

from __future__ import annotations

from odradek.protocol.errors import ErrorCode


class CoordinatorError(Exception):
    """A command was rejected without changing state or writing records."""


class CoordinatorLoadInProgress(CoordinatorError):
    """The shard is still replaying its partition."""


class CoordinatorNotAvailable(CoordinatorError):
    """The coordinator is shutting down, or its internal topic is being created."""


class NotCoordinator(CoordinatorError):
    """This broker has no active shard for the group or transactional id."""


class InvalidGroupId(CoordinatorError):
    """The group id is empty."""


class InvalidSessionTimeout(CoordinatorError):
    """The session timeout is outside the range that the broker allows."""


class GroupIdNotFound(CoordinatorError):
    """The group does not exist."""

    def __init__(self, group_id: str, reason: str | None = None) -> None:
        super().__init__(reason or f"Group {group_id} not found.")
        self.group_id = group_id


class NonEmptyGroup(CoordinatorError):
    """The group still has members."""


class UnknownMemberId(CoordinatorError):
    """The member id is unknown to the group, or is required and missing."""


class FencedInstanceId(CoordinatorError):
    """Another member has registered with this group instance id."""


class IllegalGeneration(CoordinatorError):
    """The generation id in the request is not the current one."""


class RebalanceInProgress(CoordinatorError):
    """The group is rebalancing."""


class ApiError(CoordinatorError):
    """Coordinator error whose Kafka error code is chosen at the raise site."""

    def __init__(self, error_code: ErrorCode, reason: str) -> None:
        super().__init__(f"{reason}: {error_code.name}")
        self.error_code = error_code


class TransactionVerificationFailed(ApiError):
    """Transaction verification failed for a transactional offset commit."""

    def __init__(self, error_code: ErrorCode) -> None:
        super().__init__(error_code, "transaction not verified")


class InvalidRequest(CoordinatorError):
    """A request field has an invalid value."""


class UnsupportedVersion(CoordinatorError):
    """The member must use a newer request version."""


class UnsupportedAssignor(CoordinatorError):
    """The requested server-side assignor is not available."""


class InvalidRegularExpression(CoordinatorError):
    """A client-supplied regular expression does not compile."""


class GroupMaxSizeReached(CoordinatorError):
    """The group has reached its maximum size."""


class FencedMemberEpoch(CoordinatorError):
    """The member epoch is fenced. The member must abandon its partitions and rejoin."""


class StaleMemberEpoch(CoordinatorError):
    """The member epoch is stale. The member can retry after a heartbeat updates it."""


class UnreleasedInstanceId(CoordinatorError):
    """A static instance id is still held by another member."""


class InconsistentGroupProtocol(CoordinatorError):
    """The member's protocols are incompatible with the group's."""


class WriteFailed(ApiError):
    """The records of a command could not be appended."""

    def __init__(self, error_code: ErrorCode) -> None:
        super().__init__(error_code, "append failed")


_APPEND_ERROR_CODES: dict[ErrorCode, ErrorCode] = {
    # The partition is temporarily unavailable, so the client should retry.
    ErrorCode.UNKNOWN_TOPIC_OR_PARTITION: ErrorCode.COORDINATOR_NOT_AVAILABLE,
    ErrorCode.NOT_ENOUGH_REPLICAS: ErrorCode.COORDINATOR_NOT_AVAILABLE,
    ErrorCode.REQUEST_TIMED_OUT: ErrorCode.COORDINATOR_NOT_AVAILABLE,
    # This broker no longer serves the partition, so the client should rediscover its coordinator.
    ErrorCode.NOT_LEADER_OR_FOLLOWER: ErrorCode.NOT_COORDINATOR,
    ErrorCode.KAFKA_STORAGE_ERROR: ErrorCode.NOT_COORDINATOR,
    # The group does not fit in one batch. Retrying cannot help.
    ErrorCode.MESSAGE_TOO_LARGE: ErrorCode.UNKNOWN_SERVER_ERROR,
    ErrorCode.RECORD_LIST_TOO_LARGE: ErrorCode.UNKNOWN_SERVER_ERROR,
    ErrorCode.INVALID_FETCH_SIZE: ErrorCode.UNKNOWN_SERVER_ERROR,
}


def map_append_error(code: ErrorCode) -> ErrorCode:
    """Map an internal topic append error to the error code returned to the client."""
    return _APPEND_ERROR_CODES.get(code, code)
