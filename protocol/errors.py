"""Kafka error codes, the base class of the exceptions that have one, and the exceptions for malformed protocol data.

Each ErrorCode member is declared as `NAME = code, retriable, text`. An error is retriable if its exception in the Java
client extends RetriableException. Mirrors org.apache.kafka.common.protocol.Errors.
"""

from enum import IntEnum, unique


class ProtocolError(Exception):
    """A peer sent malformed data. Its connection is closed without a response."""


class MessageTooLarge(ProtocolError):
    """A message has more elements than the decoder's caller allows."""


@unique
class ErrorCode(IntEnum):
    """A Kafka error code, with its default message and whether it is retriable."""

    retriable: bool
    text: str

    def __new__(cls, code: int, retriable: bool, text: str) -> "ErrorCode":
        """Create a member whose integer value is `code`."""
        member = int.__new__(cls, code)
        member._value_ = code
        member.retriable = retriable
        member.text = text
        return member

    @staticmethod
    def for_code(code: int) -> "ErrorCode":
        """Return the member for the code in a response, or UNKNOWN_SERVER_ERROR if only a later release defines it."""
        return ERRORS_BY_CODE.get(code, ErrorCode.UNKNOWN_SERVER_ERROR)

    @staticmethod
    def for_exception(failure: BaseException) -> "ErrorCode":
        """Return the code of a KafkaError, or UNKNOWN_SERVER_ERROR for any other exception."""
        return failure.error_code if isinstance(failure, KafkaError) else ErrorCode.UNKNOWN_SERVER_ERROR

    UNKNOWN_SERVER_ERROR = -1, False, "The broker encountered an unexpected error."
    NONE = 0, False, "No error."
    OFFSET_OUT_OF_RANGE = 1, False, "The offset is outside the partition's offset range."
    CORRUPT_MESSAGE = 2, True, "A record batch failed its checksum, is malformed or exceeds a size limit."
    UNKNOWN_TOPIC_OR_PARTITION = 3, True, "This broker does not host the topic or partition."
    INVALID_FETCH_SIZE = 4, False, "The requested fetch size is not valid."
    LEADER_NOT_AVAILABLE = 5, True, "The partition currently has no leader."
    NOT_LEADER_OR_FOLLOWER = 6, True, "This broker is not the leader or a follower of the requested partition."
    REQUEST_TIMED_OUT = 7, True, "The request timed out."
    BROKER_NOT_AVAILABLE = 8, False, "The broker is unavailable."
    REPLICA_NOT_AVAILABLE = 9, True, "The partition's replica is unavailable."
    MESSAGE_TOO_LARGE = 10, False, "The batch exceeds the topic's or the broker's maximum message size."
    STALE_CONTROLLER_EPOCH = 11, False, "The controller has moved to another node."
    OFFSET_METADATA_TOO_LARGE = 12, False, "The metadata string of the committed offset is too long."
    NETWORK_EXCEPTION = 13, True, "The connection broke before a response arrived."
    COORDINATOR_LOAD_IN_PROGRESS = 14, True, "The coordinator is still loading its state."
    COORDINATOR_NOT_AVAILABLE = 15, True, "No coordinator is available."
    NOT_COORDINATOR = 16, True, "This broker does not coordinate the group or transaction."
    INVALID_TOPIC_EXCEPTION = 17, False, "The topic may not be used for this operation."
    RECORD_LIST_TOO_LARGE = 18, False, "The batch exceeds the topic's segment size."
    NOT_ENOUGH_REPLICAS = 19, True, "There are fewer in-sync replicas than required."
    NOT_ENOUGH_REPLICAS_AFTER_APPEND = 20, True, "The records were written to too few in-sync replicas."
    INVALID_REQUIRED_ACKS = 21, False, "The acks value must be -1, 0 or 1."
    ILLEGAL_GENERATION = 22, False, "The generation ID does not match the group's current generation."
    INCONSISTENT_GROUP_PROTOCOL = 23, False, "The member's protocol type or protocols do not match those of the group."
    INVALID_GROUP_ID = 24, False, "The group id is not valid."
    UNKNOWN_MEMBER_ID = 25, False, "The group has no such member."
    INVALID_SESSION_TIMEOUT = 26, False, "The session timeout is outside the range the broker allows."
    REBALANCE_IN_PROGRESS = 27, False, "The group is rebalancing; the member must rejoin."
    INVALID_COMMIT_OFFSET_SIZE = 28, False, "The offset commit exceeds the maximum batch size."
    TOPIC_AUTHORIZATION_FAILED = 29, False, "No permission for the topic."
    GROUP_AUTHORIZATION_FAILED = 30, False, "No permission for the group."
    CLUSTER_AUTHORIZATION_FAILED = 31, False, "No permission for the cluster."
    INVALID_TIMESTAMP = 32, False, "A record timestamp is outside the window the topic accepts."
    UNSUPPORTED_SASL_MECHANISM = 33, False, "The SASL mechanism is not enabled."
    ILLEGAL_SASL_STATE = 34, False, "The request is not valid in the current SASL state."
    UNSUPPORTED_VERSION = 35, False, "The version of the API is not supported."
    TOPIC_ALREADY_EXISTS = 36, False, "The topic already exists."
    INVALID_PARTITIONS = 37, False, "The number of partitions is not valid."
    INVALID_REPLICATION_FACTOR = 38, False, "The replication factor is below one or above the number of brokers."
    INVALID_REPLICA_ASSIGNMENT = 39, False, "The replica assignment is not valid."
    INVALID_CONFIG = 40, False, "The configuration is not valid."
    NOT_CONTROLLER = 41, True, "This node is not the active controller."
    INVALID_REQUEST = 42, False, "The request is inconsistent or incomplete."
    UNSUPPORTED_FOR_MESSAGE_FORMAT = 43, False, "The broker's message format does not support the request."
    POLICY_VIOLATION = 44, False, "A policy of the broker forbids the request."
    OUT_OF_ORDER_SEQUENCE_NUMBER = 45, False, "The batch has an out-of-order sequence number."
    DUPLICATE_SEQUENCE_NUMBER = 46, False, "The batch repeats a sequence number that was written before."
    INVALID_PRODUCER_EPOCH = 47, False, "The producer's epoch is older than the one known for its id."
    INVALID_TXN_STATE = 48, False, "The request is not valid in the current transaction state."
    INVALID_PRODUCER_ID_MAPPING = 49, False, "The producer id does not belong to the transactional id."
    INVALID_TRANSACTION_TIMEOUT = 50, False, "The transaction timeout is above the broker's limit or not positive."
    CONCURRENT_TRANSACTIONS = 51, True, "Another operation on the same transaction is in progress."
    TRANSACTION_COORDINATOR_FENCED = 52, False, "The marker comes from a coordinator that has been replaced."
    TRANSACTIONAL_ID_AUTHORIZATION_FAILED = 53, False, "No permission for the transactional id."
    SECURITY_DISABLED = 54, False, "Security features are disabled."
    OPERATION_NOT_ATTEMPTED = 55, False, "The operation was skipped because another one of the same request failed."
    KAFKA_STORAGE_ERROR = 56, True, "The partition's log directory is full, is stalled or has failed."
    LOG_DIR_NOT_FOUND = 57, False, "The broker has no such log directory."
    SASL_AUTHENTICATION_FAILED = 58, False, "SASL authentication failed."
    UNKNOWN_PRODUCER_ID = 59, False, "The broker keeps no state for this producer id."
    REASSIGNMENT_IN_PROGRESS = 60, False, "The partition is being reassigned."
    DELEGATION_TOKEN_AUTH_DISABLED = 61, False, "Delegation tokens are not enabled."
    DELEGATION_TOKEN_NOT_FOUND = 62, False, "The delegation token is unknown."
    DELEGATION_TOKEN_OWNER_MISMATCH = 63, False, "The principal is neither owner nor renewer of the token."
    DELEGATION_TOKEN_REQUEST_NOT_ALLOWED = 64, False, "Token requests are not allowed on this kind of connection."
    DELEGATION_TOKEN_AUTHORIZATION_FAILED = 65, False, "No permission for the delegation token."
    DELEGATION_TOKEN_EXPIRED = 66, False, "The delegation token has expired."
    INVALID_PRINCIPAL_TYPE = 67, False, "The principal type is not supported."
    NON_EMPTY_GROUP = 68, False, "The group still has members."
    GROUP_ID_NOT_FOUND = 69, False, "The group is unknown."
    FETCH_SESSION_ID_NOT_FOUND = 70, True, "The fetch session is unknown."
    INVALID_FETCH_SESSION_EPOCH = 71, True, "The epoch of the fetch session is not the expected one."
    LISTENER_NOT_FOUND = 72, True, "The leader has no listener matching the one used by the request."
    TOPIC_DELETION_DISABLED = 73, False, "Topic deletion is disabled."
    FENCED_LEADER_EPOCH = 74, True, "The leader epoch of the request is older than the broker's."
    UNKNOWN_LEADER_EPOCH = 75, True, "The leader epoch of the request is newer than the broker's."
    UNSUPPORTED_COMPRESSION_TYPE = 76, False, "The version of the request does not allow this compression."
    STALE_BROKER_EPOCH = 77, False, "The broker epoch has changed."
    OFFSET_NOT_AVAILABLE = 78, True, "The leader does not know its high watermark yet."
    MEMBER_ID_REQUIRED = 79, False, "The member must join again with the id it was given."
    PREFERRED_LEADER_NOT_AVAILABLE = 80, True, "The preferred leader is not available."
    GROUP_MAX_SIZE_REACHED = 81, False, "The group has reached its maximum size."
    FENCED_INSTANCE_ID = 82, False, "Another member has registered with the same static instance id."
    ELIGIBLE_LEADERS_NOT_AVAILABLE = 83, True, "No eligible leader is available."
    ELECTION_NOT_NEEDED = 84, True, "The partition does not need a leader election."
    NO_REASSIGNMENT_IN_PROGRESS = 85, False, "The partition is not being reassigned."
    GROUP_SUBSCRIBED_TO_TOPIC = 86, False, "The group is subscribed to the topic."
    INVALID_RECORD = 87, False, "A record in the batch failed validation."
    UNSTABLE_OFFSET_COMMIT = 88, True, "An open transaction has offsets for the partition."
    THROTTLING_QUOTA_EXCEEDED = 89, True, "The quota has been exceeded."
    PRODUCER_FENCED = 90, False, "A newer producer with the same transactional id has taken over."
    RESOURCE_NOT_FOUND = 91, False, "The named resource is unknown."
    DUPLICATE_RESOURCE = 92, False, "The request names a resource twice."
    UNACCEPTABLE_CREDENTIAL = 93, False, "The credential does not meet the requirements."
    INCONSISTENT_VOTER_SET = 94, False, "Sender and receiver do not agree on the set of voters."
    INVALID_UPDATE_VERSION = 95, False, "The update carries the wrong version."
    FEATURE_UPDATE_FAILED = 96, False, "The finalized features could not be updated."
    PRINCIPAL_DESERIALIZATION_FAILURE = 97, False, "The principal in a forwarded request could not be read."
    SNAPSHOT_NOT_FOUND = 98, False, "The metadata snapshot is unknown."
    POSITION_OUT_OF_RANGE = 99, False, "The position is beyond the end of the snapshot."
    UNKNOWN_TOPIC_ID = 100, True, "This broker does not know the topic id."
    DUPLICATE_BROKER_REGISTRATION = 101, False, "The broker id is in use."
    BROKER_ID_NOT_REGISTERED = 102, False, "The broker id is not registered."
    INCONSISTENT_TOPIC_ID = 103, True, "The topic ID does not match the log's topic ID."
    INCONSISTENT_CLUSTER_ID = 104, False, "The request is meant for another cluster."
    TRANSACTIONAL_ID_NOT_FOUND = 105, False, "The transactional id is unknown."
    FETCH_SESSION_TOPIC_ID_ERROR = 106, True, "The fetch session mixes topic names and topic ids."
    INELIGIBLE_REPLICA = 107, False, "The replica may not join the in-sync set."
    NEW_LEADER_ELECTED = 108, False, "The change made another broker the leader."
    OFFSET_MOVED_TO_TIERED_STORAGE = 109, False, "The offset is found in remote storage only."
    FENCED_MEMBER_EPOCH = 110, False, "The coordinator has fenced the member's epoch; it must join again."
    UNRELEASED_INSTANCE_ID = 111, False, "The static instance id still belongs to another member."
    UNSUPPORTED_ASSIGNOR = 112, False, "The broker does not know the assignor, or the group cannot use it."
    STALE_MEMBER_EPOCH = 113, False, "The member's epoch is out of date."
    MISMATCHED_ENDPOINT_TYPE = 114, False, "The request reached the wrong kind of endpoint."
    UNSUPPORTED_ENDPOINT_TYPE = 115, False, "This kind of endpoint is not supported."
    UNKNOWN_CONTROLLER_ID = 116, False, "The controller id is unknown."
    UNKNOWN_SUBSCRIPTION_ID = 117, False, "The telemetry subscription is out of date."
    TELEMETRY_TOO_LARGE = 118, False, "The telemetry payload is too large."
    INVALID_REGISTRATION = 119, False, "The controller rejected the registration."
    TRANSACTION_ABORTABLE = 120, False, "The transaction must be aborted before the producer can continue."
    INVALID_RECORD_STATE = 121, False, "The acknowledgement is not valid in the record's delivery state."
    SHARE_SESSION_NOT_FOUND = 122, True, "The share session is unknown."
    INVALID_SHARE_SESSION_EPOCH = 123, True, "The epoch of the share session is not the expected one."
    FENCED_STATE_EPOCH = 124, False, "The share group's state epoch is out of date."
    INVALID_VOTER_KEY = 125, False, "The voter key does not match the receiver's key."
    DUPLICATE_VOTER = 126, False, "The voter is already in the voter set."
    VOTER_NOT_FOUND = 127, False, "The voter is not in the voter set."
    INVALID_REGULAR_EXPRESSION = 128, False, "The regular expression is not valid."
    REBOOTSTRAP_REQUIRED = 129, False, "The client has to start again from its bootstrap servers."
    STREAMS_INVALID_TOPOLOGY = 130, False, "The topology is not valid."
    STREAMS_INVALID_TOPOLOGY_EPOCH = 131, False, "The topology epoch is not valid."
    STREAMS_TOPOLOGY_FENCED = 132, False, "The topology epoch is out of date."
    SHARE_SESSION_LIMIT_REACHED = 133, True, "The maximum number of share sessions has been reached."
    GROUP_DELETION_FAILED = 134, False, "The group could not be deleted."
    STREAMS_TOPOLOGY_DESCRIPTION_UPDATE_FAILED = 135, False, "The topology description could not be stored."
    CONTROLLER_ID_NOT_REGISTERED = 136, False, "No controller with this ID is registered."


ERRORS_BY_CODE = {int(error): error for error in ErrorCode}


class KafkaError(Exception):
    """Base class of the exceptions that a client receives as an error code. Mirrors Kafka's ApiException.

    A subclass declares its code, or inherits that of its base class:

        class NotCoordinator(CoordinatorError, code=ErrorCode.NOT_COORDINATOR): ...

    Attributes:
        error_code: The code of the class, unless the instance sets its own.
    """

    error_code = ErrorCode.UNKNOWN_SERVER_ERROR

    def __init_subclass__(cls, code: ErrorCode | None = None) -> None:
        """Store the `code` of the class statement."""
        super().__init_subclass__()
        if code is not None:
            cls.error_code = code
