"""Error reporting: tracebacks for possible bugs, and one-line messages for operational errors."""

from __future__ import annotations

import os

from odradek.protocol.errors import ErrorCode, KafkaError
from odradek.storage.errors import DESCRIPTOR_ERRNOS, LogClosed, RemoteStorageError, StorageFailure


class AlreadyReportedError(Exception):
    """Base class for errors whose root cause has already been logged, and which need no traceback."""


class OperationalError(Exception):
    """Base class for errors of the configuration or of another service, which abort startup with their message."""


class BrokerStopping(KafkaError, AlreadyReportedError, code=ErrorCode.REQUEST_TIMED_OUT):
    """The work was abandoned because the broker is shutting down or restarting. Not logged as a failure.

    Its error code means that the outcome is unknown and that the client may retry.
    """


def is_descriptor_shortage(failure: BaseException) -> bool:
    """Return whether a system call or a lazy import failed for lack of file descriptors."""
    if isinstance(failure, ImportError):  # dlopen reports only a message
        return any(os.strerror(code) in str(failure) for code in DESCRIPTOR_ERRNOS)
    return isinstance(failure, OSError) and failure.errno in DESCRIPTOR_ERRNOS


def exc_info_if_unexpected(failure: BaseException) -> BaseException | None:
    """Choose the `exc_info` argument for logging an exception.

    Returns:
        The exception if it may indicate a bug, or None for disk and object store failures and their secondary errors.
    """
    if is_descriptor_shortage(failure):
        return None
    expected = (StorageFailure, RemoteStorageError, LogClosed, AlreadyReportedError)
    return None if isinstance(failure, expected) else failure


def format_startup_error(failure: BaseException) -> str:
    """Format a startup error for the operator.

    Returns:
        One line, which includes the effective user and group ids if the cause is a PermissionError.
    """
    text = " ".join(str(failure).split())
    cause: BaseException | None = failure
    while cause is not None:
        if isinstance(cause, PermissionError):
            remedy = ": give that user access, or run as the owner (`user:` in Compose)" if cause.filename else ""
            return f"{text}; this process runs as user {os.geteuid()}, group {os.getegid()}{remedy}"
        cause = cause.__cause__
    return text
