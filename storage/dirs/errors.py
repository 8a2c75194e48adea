"""Log directory errors that prevent startup. Each message names the affected directory."""

from __future__ import annotations

from odradek.storage.errors import StorageError
from odradek.storage.types import TopicPartition


class InconsistentDirs(StorageError):
    """The log directories are inconsistent with each other or with the config."""


class NoUsableDir(StorageError):
    """None of the log directories can be created, read and locked."""


class DuplicateLog(StorageError):
    """Two log directories both hold a current log, or both hold a future log, of the same partition."""

    def __init__(self, tp: TopicPartition, first_path: str, second_path: str) -> None:
        super().__init__(
            f"Duplicate log directories for topic-partition {tp} found: {first_path} and {second_path}; "
            "remove the one that should not be served"
        )
