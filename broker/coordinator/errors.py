"""Exceptions that the coordinators raise to fail a request."""

from __future__ import annotations

from odradek.protocol.errors import ErrorCode, KafkaError


class CoordinatorError(KafkaError):
    """Base class for coordinator errors that are returned to the client.

    Except for WriteFailed, these errors normally mean that the request was rejected before any record was written.
    """


class CoordinatorLoadInProgress(CoordinatorError, code=ErrorCode.COORDINATOR_LOAD_IN_PROGRESS):
    """The coordinator is still loading the internal topic partition that the request needs."""


class CoordinatorNotAvailable(CoordinatorError, code=ErrorCode.COORDINATOR_NOT_AVAILABLE):
    """The coordinator is shutting down, or its internal topic is being created."""


class NotCoordinator(CoordinatorError, code=ErrorCode.NOT_COORDINATOR):
    """This broker is not the coordinator for the group or transactional id."""


class InvalidGroupId(CoordinatorError, code=ErrorCode.INVALID_GROUP_ID):
    """The group id is empty."""


class InvalidSessionTimeout(CoordinatorError, code=ErrorCode.INVALID_SESSION_TIMEOUT):
    """The session timeout is outside the range that the broker allows."""


class GroupIdNotFound(CoordinatorError, code=ErrorCode.GROUP_ID_NOT_FOUND):
    """The group does not exist, or is not of the type that the request requires.

    Args:
        reason: Error message for the client, or None for "Group <id> not found."
    """

    def __init__(self, group_id: str, reason: str | None = None) -> None:
        super().__init__(reason or f"Group {group_id} not found.")
        self.group_id = group_id


class NonEmptyGroup(CoordinatorError, code=ErrorCode.NON_EMPTY_GROUP):
    """The group still has members."""


class UnknownMemberId(CoordinatorError, code=ErrorCode.UNKNOWN_MEMBER_ID):
    """The member id is unknown to the group, or is required and missing."""


class FencedInstanceId(CoordinatorError, code=ErrorCode.FENCED_INSTANCE_ID):
    """Another member has registered with this group instance id."""


class IllegalGeneration(CoordinatorError, code=ErrorCode.ILLEGAL_GENERATION):
    """The generation id in the request is not the current one."""


class RebalanceInProgress(CoordinatorError, code=ErrorCode.REBALANCE_IN_PROGRESS):
    """The group is rebalancing."""


class ApiError(CoordinatorError):
    """Coordinator error whose Kafka error code is chosen at the raise site.

    Args:
        reason: Start of the exception message; the name of the code is appended to it.
    """

    def __init__(self, error_code: ErrorCode, reason: str) -> None:
        super().__init__(f"{reason}: {error_code.name}")
        self.error_code = error_code


class TransactionVerificationFailed(ApiError):
    """Transaction verification failed for a transactional offset commit."""

    def __init__(self, error_code: ErrorCode) -> None:
        super().__init__(error_code, "transaction verification failed")


class InvalidRequest(CoordinatorError, code=ErrorCode.INVALID_REQUEST):
    """A request field has an invalid value."""


class UnsupportedVersion(CoordinatorError, code=ErrorCode.UNSUPPORTED_VERSION):
    """The member must use a newer request version."""


class UnsupportedAssignor(CoordinatorError, code=ErrorCode.UNSUPPORTED_ASSIGNOR):
    """The requested server-side assignor is not available."""


class InvalidRegularExpression(CoordinatorError, code=ErrorCode.INVALID_REGULAR_EXPRESSION):
    """A client-supplied regular expression does not compile."""


class GroupMaxSizeReached(CoordinatorError, code=ErrorCode.GROUP_MAX_SIZE_REACHED):
    """The group has reached its maximum size."""


class FencedMemberEpoch(CoordinatorError, code=ErrorCode.FENCED_MEMBER_EPOCH):
    """The member epoch is fenced. The member must abandon its partitions and rejoin."""


class StaleMemberEpoch(CoordinatorError, code=ErrorCode.STALE_MEMBER_EPOCH):
    """The member epoch is stale. The member can retry after a heartbeat updates it."""


class UnreleasedInstanceId(CoordinatorError, code=ErrorCode.UNRELEASED_INSTANCE_ID):
    """A static instance id is still held by another member."""


class InconsistentGroupProtocol(CoordinatorError, code=ErrorCode.INCONSISTENT_GROUP_PROTOCOL):
    """The member's protocols are incompatible with the group's."""


class StreamsInvalidTopology(CoordinatorError, code=ErrorCode.STREAMS_INVALID_TOPOLOGY):
    """The topology of a streams group is malformed, or its partition counts cannot be derived."""


class WriteFailed(ApiError):
    """A write to the coordinator's internal topic could not be completed.

    The records may nevertheless be in the log: the partition can be unloaded after a successful append, and a write
    that is split into several batches can fail after the first ones were appended.
    """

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
    # The records to write exceed the maximum batch size. Retrying cannot help.
    ErrorCode.MESSAGE_TOO_LARGE: ErrorCode.UNKNOWN_SERVER_ERROR,
    ErrorCode.RECORD_LIST_TOO_LARGE: ErrorCode.UNKNOWN_SERVER_ERROR,
    ErrorCode.INVALID_FETCH_SIZE: ErrorCode.UNKNOWN_SERVER_ERROR,
}


def map_append_error(code: ErrorCode) -> ErrorCode:
    """Map an internal topic append error to the error code returned to the client."""
    return _APPEND_ERROR_CODES.get(code, code)
