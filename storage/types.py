"""Value types shared by the storage packages."""

from enum import IntEnum
from typing import Final, NamedTuple

NO_OFFSET: Final = -1

BATCHES_TO_RETAIN: Final = 5
"""Number of recent batches whose metadata is kept per producer to detect duplicates.

An idempotent producer has at most this many requests in flight, so every retry is detected.
"""


class TopicPartition(NamedTuple):
    """A topic name and partition number."""

    topic: str
    partition: int

    def __str__(self) -> str:
        return f"{self.topic}-{self.partition}"


class AppendOrigin(IntEnum):
    """The source of an append, which determines validation and offset assignment."""

    CLIENT = 0
    """A produce request. Fully validated; the log assigns offsets."""
    COORDINATOR = 1
    """A group or transaction coordinator. Control batches are allowed and sequences are not checked."""
    RAFT = 2
    """The metadata log. Control batches and multiple batches are allowed; the log assigns offsets."""
    REPLICATION = 3
    """Batches copied from the leader. Offsets are preserved and producer state errors are only logged."""
