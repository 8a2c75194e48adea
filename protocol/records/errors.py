"""Exceptions for corrupt, malformed or oversized record data."""


class RecordsError(Exception):
    """Base class for errors in record data."""


class CorruptBatch(RecordsError):
    """A batch has an invalid size, magic, CRC or compressed payload."""


class InvalidBatch(RecordsError):
    """A batch contains malformed records, although its size, CRC and compression may be valid."""


class RecordBodyTooLarge(RecordsError):
    """A record in a compressed batch exceeds the per-record size limit.

    Args:
        size_bytes: Decompressed size of the record, excluding its length prefix.
        limit_bytes: Value of max.decompressed.message.bytes.
    """

    def __init__(self, size_bytes: int, limit_bytes: int) -> None:
        super().__init__(f"a compressed record of {size_bytes} bytes exceeds the configured limit of {limit_bytes}")


class DecompressedTooLarge(RecordsError):
    """A batch's decompressed records exceed the size limit.

    Args:
        limit_bytes: The limit that was exceeded. The full size is unknown, because decompression stops early.
    """

    def __init__(self, limit_bytes: int) -> None:
        super().__init__(f"decompressed records exceed {limit_bytes} bytes")


class InlineLimitExceeded(Exception):
    """A batch needs more CPU time than the event loop can spare. It may be valid: retry in an executor."""


class PoolLimitExceeded(Exception):
    """A batch needs more time or memory than a shared thread pool can spare. Retry in the serial executor."""
