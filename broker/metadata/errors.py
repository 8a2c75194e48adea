"""Metadata and controller errors. Their messages are returned to clients and printed by admin tools."""

from __future__ import annotations

from odradek.broker.runtime.errors import AlreadyReportedError
from odradek.protocol.errors import ErrorCode, KafkaError


class MetadataError(KafkaError):
    """Base class for metadata errors."""

    def detached(self) -> MetadataError:
        """Return this error without the tracebacks that would form a reference cycle with a list of results."""
        self.__cause__ = self.__context__ = None
        return self.with_traceback(None)


class InvalidRequest(MetadataError, code=ErrorCode.INVALID_REQUEST):
    """The request is malformed or inconsistent."""


class InvalidTopic(MetadataError, code=ErrorCode.INVALID_TOPIC_EXCEPTION):
    """The topic name is illegal or collides with another topic."""


class TopicAlreadyExists(MetadataError, code=ErrorCode.TOPIC_ALREADY_EXISTS):
    """The topic already exists."""


class UnknownTopicOrPartition(MetadataError, code=ErrorCode.UNKNOWN_TOPIC_OR_PARTITION):
    """The topic or partition does not exist."""


class TopicIdNotFound(MetadataError, code=ErrorCode.UNKNOWN_TOPIC_ID):
    """No topic has this id."""


class InvalidPartitions(MetadataError, code=ErrorCode.INVALID_PARTITIONS):
    """The partition count is invalid."""


class InvalidReplicationFactor(MetadataError, code=ErrorCode.INVALID_REPLICATION_FACTOR):
    """The replication factor is invalid or cannot be satisfied."""


class InvalidReplicaAssignment(MetadataError, code=ErrorCode.INVALID_REPLICA_ASSIGNMENT):
    """The manual replica assignment is invalid."""


class NoReassignmentInProgress(MetadataError, code=ErrorCode.NO_REASSIGNMENT_IN_PROGRESS):
    """There is no reassignment to cancel."""


class ElectionNotNeeded(MetadataError, code=ErrorCode.ELECTION_NOT_NEEDED):
    """The partition has the leader that an election would choose."""


class PreferredLeaderNotAvailable(MetadataError, code=ErrorCode.PREFERRED_LEADER_NOT_AVAILABLE):
    """The preferred replica cannot lead."""


class EligibleLeadersNotAvailable(MetadataError, code=ErrorCode.ELIGIBLE_LEADERS_NOT_AVAILABLE):
    """No replica can lead."""


class InvalidUpdateVersion(MetadataError, code=ErrorCode.INVALID_UPDATE_VERSION):
    """The feature is unknown or cannot be set to this level."""


class BrokerIdNotRegistered(MetadataError, code=ErrorCode.BROKER_ID_NOT_REGISTERED):
    """No broker is registered with this id."""


class ControllerIdNotRegistered(MetadataError, code=ErrorCode.CONTROLLER_ID_NOT_REGISTERED):
    """No controller is registered with this id."""


class UnsupportedVersion(MetadataError, code=ErrorCode.UNSUPPORTED_VERSION):
    """The operation is not supported at the current version."""


class DuplicateResource(MetadataError, code=ErrorCode.DUPLICATE_RESOURCE):
    """The request lists the same resource twice."""


class ResourceNotFound(MetadataError, code=ErrorCode.RESOURCE_NOT_FOUND):
    """The resource does not exist."""


class UnacceptableCredential(MetadataError, code=ErrorCode.UNACCEPTABLE_CREDENTIAL):
    """The credential does not meet the requirements."""


class UnsupportedMechanism(MetadataError, code=ErrorCode.UNSUPPORTED_SASL_MECHANISM):
    """The SASL mechanism is unknown."""


class SecurityDisabled(MetadataError, code=ErrorCode.SECURITY_DISABLED):
    """No authorizer is configured."""


class TopicAuthorizationFailed(MetadataError, code=ErrorCode.TOPIC_AUTHORIZATION_FAILED):
    """The client lacks a permission on the topic."""

    def __init__(self, message: str = "Topic authorization failed.") -> None:
        super().__init__(message)


class GroupAuthorizationFailed(MetadataError, code=ErrorCode.GROUP_AUTHORIZATION_FAILED):
    """The client lacks a permission on the group."""

    def __init__(self, message: str = "Group authorization failed.") -> None:
        super().__init__(message)


class ClusterAuthorizationFailed(MetadataError, code=ErrorCode.CLUSTER_AUTHORIZATION_FAILED):
    """The client lacks a permission on the cluster."""

    def __init__(self, message: str = "Cluster authorization failed.") -> None:
        super().__init__(message)


class InvalidConfiguration(MetadataError, code=ErrorCode.INVALID_CONFIG):
    """The config key, value or operation is invalid."""


class PolicyViolation(MetadataError, code=ErrorCode.POLICY_VIOLATION):
    """The request exceeds a per-request limit."""


class MetadataLimitReached(PolicyViolation):
    """The change does not fit into `odradek.state.memory.bytes`."""


class ThrottlingQuotaExceeded(MetadataError, code=ErrorCode.THROTTLING_QUOTA_EXCEEDED):
    """The controller mutation quota is exceeded. Has no message."""


class TopicDeletionDisabled(MetadataError, code=ErrorCode.TOPIC_DELETION_DISABLED):
    """`delete.topic.enable` is false."""


class UnsupportedMetadataVersion(MetadataError, code=ErrorCode.KAFKA_STORAGE_ERROR):
    """The metadata log needs a newer broker than this one."""


class UnsupportedVoterSet(MetadataError, code=ErrorCode.KAFKA_STORAGE_ERROR):
    """This node is not the only voter of the quorum that wrote the metadata log."""


class UnsupportedCluster(MetadataError, code=ErrorCode.KAFKA_STORAGE_ERROR):
    """The log directories belong to a Kafka cluster that depends on a feature that this broker lacks."""


class CorruptMetadata(MetadataError, code=ErrorCode.KAFKA_STORAGE_ERROR):
    """The metadata log or a snapshot cannot be replayed."""


class ControllerClosed(MetadataError, AlreadyReportedError, code=ErrorCode.NOT_CONTROLLER):
    """The controller stopped, or its log failed, before the operation was committed."""


class ControllerUnavailable(ControllerClosed):
    """The operation was not committed, because the shared metadata log is unreachable or busy. It may be retried."""


class CommitTimeout(ControllerUnavailable, code=ErrorCode.REQUEST_TIMED_OUT):
    """The operation was sent to the shared metadata log, and may still take effect."""
