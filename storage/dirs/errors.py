"""Log directory errors that prevent startup. Each message names the affected directory."""

from __future__ import annotations

from odradek.storage.errors import StorageError
from odradek.storage.types import TopicPartition


class InconsistentDirs(StorageError):
    """The log directories are inconsistent with each other or with the config."""


class NoUsableDir(StorageError):
    """None of the log directories can be created, read and locked."""


class DuplicateLog(StorageError):
    """Two directories hold a current log of the same partition."""

    def __init__(self, tp: TopicPartition, first: str, second: str) -> None:
        super().__init__(
            f"Duplicate log directories for topic-partition {tp} found: {first} and {second}; "
            "remove the one that should not be served"
        )
        self.tp = tp
        self.first = first
        self.second = second
