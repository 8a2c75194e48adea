"""Storage exceptions, with the error codes that clients receive for them."""

import errno
from collections.abc import Sequence
from typing import NamedTuple

from odradek import _platform
from odradek.protocol.errors import ErrorCode, KafkaError

DISK_FAILURE_ERRNOS = frozenset((errno.EIO, errno.EROFS, _platform.EUCLEAN))
"""Errnos that indicate a failed disk. Lack of space, memory or descriptors is excluded: it may be transient."""
DESCRIPTOR_ERRNOS = frozenset((errno.EMFILE, errno.ENFILE))
"""The process or the system has run out of file descriptors."""
SPACE_ERRNOS = frozenset((errno.ENOSPC, errno.EDQUOT))


class DiskFull(OSError, KafkaError, code=ErrorCode.KAFKA_STORAGE_ERROR):
    """An operation other than an fsync found no space, and may be retried."""


class DiskBusy(OSError, KafkaError, code=ErrorCode.KAFKA_STORAGE_ERROR):
    """The event loop gave up waiting for a read, which may be retried."""


class SyncFailed(OSError, KafkaError, code=ErrorCode.KAFKA_STORAGE_ERROR):
    """An fsync found no space. It must not be retried, because the kernel may have dropped the dirty pages."""


class StorageError(KafkaError):
    """Base class of all storage exceptions."""


class RecordError(NamedTuple):
    """The index of a rejected record within its batch, and the error message."""

    batch_index: int
    message: str


class OffsetOutOfRange(StorageError, code=ErrorCode.OFFSET_OUT_OF_RANGE):
    """A fetch offset or new log start offset is outside [log_start_offset, log_end_offset].

    Args:
        log_start_offset: Lowest valid offset.
        log_end_offset: Highest valid offset.
    """

    def __init__(self, requested_offset: int, log_start_offset: int, log_end_offset: int) -> None:
        super().__init__(f"offset {requested_offset} is outside [{log_start_offset}, {log_end_offset}]")


class StorageFailure(StorageError, code=ErrorCode.KAFKA_STORAGE_ERROR):
    """A file operation failed. Unless the failure is transient, its log directory can no longer be trusted.

    Args:
        message: The operation that failed and the reason.
        path: The affected file or directory, which determines the log directory to take offline. None if the error
            concerns no particular directory.
    """

    def __init__(self, message: str, path: str | None = None) -> None:
        super().__init__(message)
        self.path = path

    @property
    def is_transient(self) -> bool:
        """Whether the cause is a shortage that will pass, so that the log directory stays online.

        An operation that can fail in this way must leave the log in a state from which it can be retried.
        """
        cause = self.os_error
        return cause is not None and (isinstance(cause, DiskFull | DiskBusy) or cause.errno in DESCRIPTOR_ERRNOS)

    @property
    def is_busy(self) -> bool:
        """Whether the cause is DiskBusy, so that the operation can be retried when the disk has responded."""
        return isinstance(self.os_error, DiskBusy)

    @property
    def os_error(self) -> OSError | None:
        """The error that caused the failure, if any."""
        cause = self.__cause__ if self.__suppress_context__ else self.__context__  # mypyc ignores `raise ... from`
        return cause if isinstance(cause, OSError) else None


class DirLocked(StorageError, code=ErrorCode.KAFKA_STORAGE_ERROR):
    """Another process holds the lock of a log directory."""

    def __init__(self, path: str) -> None:
        super().__init__(f"log directory {path} is locked by another process")
        self.path = path


class CorruptCheckpoint(StorageError, code=ErrorCode.KAFKA_STORAGE_ERROR):
    """A checkpoint file has an unknown version, a wrong entry count or a malformed line.

    Args:
        reason: Description of the defect, without the path.
    """

    def __init__(self, path: str, reason: str) -> None:
        super().__init__(f"{path}: {reason}")
        self.path = path
        self.reason = reason


class CorruptIndex(StorageError, code=ErrorCode.KAFKA_STORAGE_ERROR):
    """An index file is malformed or inconsistent with its segment and must be rebuilt.

    Args:
        reason: Description of the defect, without the path.
    """

    def __init__(self, path: str, reason: str) -> None:
        super().__init__(f"{path}: {reason}")
        self.path = path
        self.reason = reason


class IndexTooSmall(StorageError, code=ErrorCode.KAFKA_STORAGE_ERROR):
    """No segment can be created because segment.index.bytes is smaller than one index entry.

    The log can still be read.

    Args:
        index_bytes: The configured segment.index.bytes.
        needed_bytes: The smallest value that would work.
    """

    def __init__(self, index_bytes: int, needed_bytes: int) -> None:
        super().__init__(f"segment.index.bytes={index_bytes} is too small for a new segment: {needed_bytes} are needed")


class CorruptSnapshot(StorageError, code=ErrorCode.KAFKA_STORAGE_ERROR):
    """A producer snapshot has an unknown version, a wrong CRC or a wrong length."""


class InconsistentTopicId(StorageError, code=ErrorCode.INCONSISTENT_TOPIC_ID):
    """A partition directory belongs to a topic with a different topic ID.

    Args:
        path: Path of the partition directory.
        expected: The topic ID that the caller supplied.
        found: The topic ID in `partition.metadata`.
    """

    def __init__(self, path: str, expected: bytes, found: bytes) -> None:
        super().__init__(f"{path} holds topic id {found.hex()}, expected {expected.hex()}")
        self.path = path


class AppendRejected(StorageError):
    """Base class of errors caused by the content of an appended batch."""


class CorruptRecord(AppendRejected, code=ErrorCode.CORRUPT_MESSAGE):
    """The CRC, size field or compressed payload is invalid."""


class NoSpaceForRecovery(CorruptRecord):
    """A log cannot be loaded until its disk has free space.

    Args:
        message: What could not be written.
        needed_bytes: The space that recovery needs, as far as known.
    """

    def __init__(self, message: str, needed_bytes: int = 0) -> None:
        super().__init__(message)
        self.needed_bytes = needed_bytes


class ChecksumMismatch(CorruptRecord):
    """The computed CRC of a batch differs from the CRC in its header."""


class RecordTooLarge(AppendRejected, code=ErrorCode.MESSAGE_TOO_LARGE):
    """A batch is larger than max.message.bytes."""

    def __init__(self, size_bytes: int, limit_bytes: int) -> None:
        super().__init__(
            f"The record batch size is {size_bytes} bytes which exceeds the maximum configured value of {limit_bytes}"
        )
        self.size_bytes = size_bytes
        self.limit_bytes = limit_bytes


class RecordListTooLarge(AppendRejected, code=ErrorCode.RECORD_LIST_TOO_LARGE):
    """A batch does not fit into one segment.

    Args:
        limit_bytes: The log's segment.bytes.
    """

    def __init__(self, size_bytes: int, limit_bytes: int) -> None:
        super().__init__(
            f"Message batch size is {size_bytes} bytes in append to partition which exceeds the "
            f"maximum configured segment size of {limit_bytes}"
        )
        self.size_bytes = size_bytes


class UnsupportedCompression(AppendRejected, code=ErrorCode.UNSUPPORTED_COMPRESSION_TYPE):
    """The codec is not allowed at this request version."""


class RecordValidationError(AppendRejected):
    """A batch failed validation.

    Args:
        message: Error message for the batch as a whole.
        record_errors: The invalid records; empty if the error is not specific to any record.
    """

    def __init__(self, message: str, record_errors: Sequence[RecordError] = ()) -> None:
        super().__init__(message)
        self.message = message
        self.record_errors: list[RecordError] = list(record_errors)


class InvalidRecord(RecordValidationError, code=ErrorCode.INVALID_RECORD):
    """The batch header or record structure is invalid."""


class InvalidMagic(InvalidRecord):
    """The batch uses an unsupported legacy message format."""


class InvalidOffsets(InvalidRecord):
    """The offsets, sequence numbers or record count in the batch header are inconsistent."""


class MissingKeys(InvalidRecord):
    """Records without a key were produced to a compacted topic."""


class InvalidSchemaId(InvalidRecord):
    """A record without a registered schema id was produced to a topic that validates schemas."""

    def __init__(self, batch_index: int, reason: str) -> None:
        super().__init__(f"Record {batch_index} failed schema validation: {reason}", [RecordError(batch_index, reason)])


class InvalidTimestamp(RecordValidationError, code=ErrorCode.INVALID_TIMESTAMP):
    """A timestamp is out of range, or the producer set the timestamp type."""


class ProducerStateError(AppendRejected):
    """Base class of errors from producer state validation."""


class OutOfOrderSequence(ProducerStateError, code=ErrorCode.OUT_OF_ORDER_SEQUENCE_NUMBER):
    """A batch's first sequence does not follow the producer's last sequence."""


class InvalidProducerEpoch(ProducerStateError, code=ErrorCode.INVALID_PRODUCER_EPOCH):
    """A batch or marker carries an epoch older than the producer's."""


class InvalidTxnState(ProducerStateError, code=ErrorCode.INVALID_TXN_STATE):
    """A transactional batch is unverified, or a non-transactional batch arrived during a transaction."""


class TransactionCoordinatorFenced(ProducerStateError, code=ErrorCode.TRANSACTION_COORDINATOR_FENCED):
    """A transaction marker has a stale coordinator epoch."""


class RecordsLost(StorageError, code=ErrorCode.CORRUPT_MESSAGE):
    """A consumer's read would pass offsets whose records are lost, and lost.offsets.accepted does not list them."""

    def __init__(self, offsets: range) -> None:
        super().__init__(f"the records at offsets {offsets.start} to {offsets.stop - 1} are lost")
        self.offsets = offsets


class CheckPending(StorageError, code=ErrorCode.KAFKA_STORAGE_ERROR):
    """The result depends on a segment that is being checked. The partition's waiters are woken afterwards."""


class LogClosed(StorageError, code=ErrorCode.KAFKA_STORAGE_ERROR):
    """The log was closed or deleted; nothing can be read from or written to it."""


class UncleanableLog(StorageError, code=ErrorCode.KAFKA_STORAGE_ERROR):
    """A log cannot be compacted and retrying will not help. Its data is left unchanged.

    Args:
        reason: Description of the corrupt data or the exceeded limit.
    """

    def __init__(self, reason: str) -> None:
        super().__init__(reason)
        self.reason = reason


class RemoteStorageError(StorageError, code=ErrorCode.KAFKA_STORAGE_ERROR):
    """The remote tier is unavailable or damaged. It never takes a log directory offline."""


class RemoteObjectMissing(RemoteStorageError):
    """The object store is reachable but does not have the object."""


class CorruptRemoteObject(RemoteStorageError):
    """An object does not match its checksum or its catalog entry."""


class CorruptCatalog(RemoteStorageError):
    """Records of `__remote_log_metadata` are damaged or missing."""


class ForeignCatalog(RemoteStorageError):
    """`__remote_log_metadata` has records that Odradek did not write, such as those of Kafka with a storage plugin."""


class OffsetInRemoteTier(StorageError, code=ErrorCode.KAFKA_STORAGE_ERROR):
    """A read's offset is in [log_start_offset, local_log_start_offset), so only the remote tier can serve it."""
