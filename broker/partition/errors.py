"""Errors raised by partition operations."""

from __future__ import annotations

import asyncio

from odradek.broker.runtime.errors import AlreadyReportedError
from odradek.protocol.errors import ErrorCode, KafkaError


class PartitionError(KafkaError):
    """Base class for partition errors."""


class UnknownPartition(PartitionError, code=ErrorCode.UNKNOWN_TOPIC_OR_PARTITION):
    """No such topic or partition."""


class UnknownTopicId(PartitionError, code=ErrorCode.UNKNOWN_TOPIC_ID):
    """No topic has this id."""


class InconsistentTopicIdRequested(PartitionError, code=ErrorCode.INCONSISTENT_TOPIC_ID):
    """The request's topic id differs from the log's, because the topic was deleted and recreated."""


class NotLeader(PartitionError, code=ErrorCode.NOT_LEADER_OR_FOLLOWER):
    """The partition exists, but this broker is not its leader.

    Args:
        leader_id: The current leader, or -1 if there is none.
    """

    def __init__(self, leader_id: int, leader_epoch: int) -> None:
        super().__init__(f"led by broker {leader_id} in epoch {leader_epoch}")
        self.leader_id = leader_id
        self.leader_epoch = leader_epoch


class PartitionOpening(NotLeader):
    """This broker leads the partition in a cluster, but has not opened it yet.

    Args:
        leader_id: This broker.
        done: Completes when the opening has ended, successfully or not. Shared, so it must not be cancelled.
    """

    def __init__(self, leader_id: int, leader_epoch: int, done: asyncio.Future[None]) -> None:
        super().__init__(leader_id, leader_epoch)
        self.args = (f"broker {leader_id} is still opening the partition",)
        self.done = done


class LeaseExpired(PartitionError, code=ErrorCode.NOT_LEADER_OR_FOLLOWER):
    """This broker cannot reach its cluster's database, so another broker may have taken the partition over."""

    def __init__(self) -> None:
        super().__init__("This broker has lost contact with the cluster's database.")


class FencedLeaderEpoch(PartitionError, code=ErrorCode.FENCED_LEADER_EPOCH):
    """The request's leader epoch is older than the current one."""


class UnknownLeaderEpoch(PartitionError, code=ErrorCode.UNKNOWN_LEADER_EPOCH):
    """The request's leader epoch is newer than the current one."""


class NotEnoughReplicas(PartitionError, code=ErrorCode.NOT_ENOUGH_REPLICAS):
    """The ISR is smaller than min.insync.replicas for an acks=all append."""


class NotEnoughReplicasAfterAppend(PartitionError, code=ErrorCode.NOT_ENOUGH_REPLICAS_AFTER_APPEND):
    """The ISR shrank below min.insync.replicas while an acks=all append was waiting."""


class ProduceTimeout(PartitionError, code=ErrorCode.REQUEST_TIMED_OUT):
    """A batch was appended, but did not become durable within the request's timeout."""


class PartitionOffline(PartitionError, AlreadyReportedError, code=ErrorCode.KAFKA_STORAGE_ERROR):
    """The log directory of the partition has failed."""


class HighWatermarkBehind(PartitionError, AlreadyReportedError, code=ErrorCode.KAFKA_STORAGE_ERROR):
    """The high watermark is below acknowledged records, because the local disk has not written them yet."""


class DeleteRecordsTimeout(PartitionError, code=ErrorCode.REQUEST_TIMED_OUT):
    """A new log start offset was not committed within the request's timeout. It may still take effect."""


class DeleteRecordsPolicyViolation(PartitionError, code=ErrorCode.POLICY_VIOLATION):
    """The topic's cleanup.policy does not allow DeleteRecords."""


class ReadOnlyTopic(PartitionError, code=ErrorCode.POLICY_VIOLATION):
    """The topic is being mirrored."""

    def __init__(self, topic: str) -> None:
        super().__init__(f"Topic {topic} is a read-only mirror until it is promoted with `odradek mirrors promote`.")


class DeliveryWatermarkTimeout(PartitionError, code=ErrorCode.REQUEST_TIMED_OUT):
    """The request timed out while a log with scheduled delivery was being searched for due records."""


class RemoteLookupTimeout(PartitionError, code=ErrorCode.REQUEST_TIMED_OUT):
    """The request timed out while the remote tier was being searched."""


class LogDirMoveError(PartitionError):
    """Base class for rejected log directory moves."""


class LogDirMoveUnsupported(LogDirMoveError, code=ErrorCode.POLICY_VIOLATION):
    """The broker is a member of a cluster, so its logs are only a cache."""


class FutureLogNameTooLong(LogDirMoveError, code=ErrorCode.INVALID_TOPIC_EXCEPTION):
    """The future log's directory name would exceed the file system limit."""


class LogDirNotFound(LogDirMoveError, code=ErrorCode.LOG_DIR_NOT_FOUND):
    """The path is not in log.dirs."""


class LogDirOffline(LogDirMoveError, code=ErrorCode.KAFKA_STORAGE_ERROR):
    """The target directory is offline, or another offline directory may hold the partition's future log."""


class LogDirCordoned(LogDirMoveError, code=ErrorCode.INVALID_REPLICA_ASSIGNMENT):
    """The directory is cordoned and accepts no new logs."""


class ReplicaNotAvailable(LogDirMoveError, code=ErrorCode.REPLICA_NOT_AVAILABLE):
    """This broker has no replica of the partition. A replica created later uses the requested directory."""
