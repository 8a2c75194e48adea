"""Length-prefixed pickled messages between the broker and its cleaner processes.

Pickle is safe here because the socket pair is private to the broker and the child it spawned.

    broker → child   CleanRequest, SetRateRequest
    child → broker   any number of ProgressReport, then one CleanSuccess or CleanFailure per CleanRequest
"""

import pickle
from collections.abc import Iterator
from enum import Enum
from typing import Any, NamedTuple

LENGTH_PREFIX_BYTES = 4
MAX_MESSAGE_BYTES = 256 * 1024 * 1024
"""Enough for the state of a million producers; a larger length indicates a corrupt stream."""


class CleanRequest(NamedTuple):
    """Request to clean one log; `bytes_per_second` is this process's share of the cleaner I/O limit."""

    task: Any
    bytes_per_second: float


class SetRateRequest(NamedTuple):
    """Request to change the I/O rate limit."""

    bytes_per_second: float


class ProgressReport(NamedTuple):
    """Progress of the running task."""

    progress: Any


class CleanSuccess(NamedTuple):
    """The task succeeded and has written all of its `.cleaned` files."""

    result: Any


class CleanFailureKind(Enum):
    """The cause of a failed task, which determines how the broker handles it."""

    DATA = "data"
    """The log's contents cannot be cleaned; a retry would fail too."""
    BAD_SECTOR = "bad sector"
    """A file of the log has an unreadable block."""
    DISK = "disk"
    """The log directory has failed."""
    TRANSIENT = "other"
    """A retriable error such as lack of memory, a full disk or a missing file."""


class CleanFailure(NamedTuple):
    """The task failed and removed its unfinished output."""

    kind: CleanFailureKind
    reason: str
    details: str  # traceback; empty if the error is UncleanableLog, and the path for BAD_SECTOR


CleanerMessage = CleanRequest | SetRateRequest | ProgressReport | CleanSuccess | CleanFailure


class MalformedIpcMessage(Exception):
    """The peer sent bytes that are not a valid message."""


def encode_message(message: CleanerMessage) -> bytes:
    """Serialize a message with its length prefix."""
    body = pickle.dumps(message, protocol=pickle.HIGHEST_PROTOCOL)
    assert len(body) <= MAX_MESSAGE_BYTES, len(body)
    return len(body).to_bytes(LENGTH_PREFIX_BYTES, "big") + body


class IpcDecoder:
    """Incrementally decodes a byte stream into messages."""

    __slots__ = ("_buffer",)

    def __init__(self) -> None:
        self._buffer = bytearray()  # incomplete next message

    def feed(self, data: bytes) -> Iterator[CleanerMessage]:
        """Buffer `data` and yield every complete message.

        Raises:
            MalformedIpcMessage: A message is too large or cannot be unpickled.
        """
        buffer = self._buffer
        buffer += data
        while len(buffer) >= LENGTH_PREFIX_BYTES:
            end = LENGTH_PREFIX_BYTES + int.from_bytes(buffer[:LENGTH_PREFIX_BYTES], "big")
            if end > MAX_MESSAGE_BYTES:
                raise MalformedIpcMessage(f"message too large: {end} bytes")
            if len(buffer) < end:
                return
            body = bytes(buffer[LENGTH_PREFIX_BYTES:end])
            del buffer[:end]
            try:
                message = pickle.loads(body)
            except Exception as error:
                raise MalformedIpcMessage(f"cannot decode message: {error}") from error
            yield message
