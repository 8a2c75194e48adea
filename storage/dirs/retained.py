"""The logs of deleted topics that can still be undeleted.

A retained log is a `-delete` directory whose name has the topic ID in place of random digits, so Kafka and earlier
releases delete it at startup. The log was flushed before it was renamed. The metadata decides how long it stays.
"""

from __future__ import annotations

import os.path
from collections.abc import Iterable
from contextlib import suppress
from typing import NamedTuple

from odradek.storage.dirs.log_dir import LogDir
from odradek.storage.env.fs import FileSystem
from odradek.storage.log.partition_log import PartitionLog
from odradek.storage.segment.names import DELETE_DIR_SUFFIX, LOG_SUFFIX, parse_partition_dir

MAX_ACTIVE_BYTES = 1024 * 1024


class RetainedLog(NamedTuple):
    """A retained log, and the total size of its `.log` files."""

    log_dir: LogDir
    path: str
    size_bytes: int


def seal(log: PartitionLog) -> None:
    """Roll a large active segment, because undeleting a log recovers its last segment. May raise StorageError."""
    if log.active_segment.size > MAX_ACTIVE_BYTES:
        log.roll()


class RetainedLogs:
    """The retained logs of all log directories. Only the event loop thread changes it after startup.

    Attributes:
        topic_ids: The topics whose logs are retained when they are deleted, or when startup finds them.
        by_topic: The logs by topic ID and partition index.
    """

    def __init__(self, fs: FileSystem) -> None:
        self._fs = fs
        self.topic_ids: set[bytes] = set()
        self.by_topic: dict[bytes, dict[int, RetainedLog]] = {}

    def add(self, topic_id: bytes, index: int, log: RetainedLog) -> None:
        """Register a log that has been renamed."""
        self.by_topic.setdefault(topic_id, {})[index] = log

    def find(self, topic_id: bytes | None, index: int) -> RetainedLog | None:
        """Return the retained log of a partition, if there is one."""
        return self.by_topic.get(topic_id or b"", {}).get(index)

    def remove(self, topic_id: bytes, index: int) -> None:
        """Forget a log that has become a current log again."""
        del self.by_topic[topic_id][index]
        if not self.by_topic[topic_id]:
            del self.by_topic[topic_id]

    def measure(self, log_dir: LogDir) -> dict[bytes, int]:
        """Return the size that each topic has in a log directory, omitting those that have no log there."""
        sizes: dict[bytes, int] = {}
        for topic_id, logs in self.by_topic.items():
            if local := [log.size_bytes for log in logs.values() if log.log_dir is log_dir]:
                sizes[topic_id] = sum(local)
        return sizes

    def claim(self, log_dir: LogDir, paths: Iterable[str]) -> set[str]:
        """Register the retained logs among the `-delete` directories at startup, and return their paths. Blocks."""
        claimed = set()
        topic_ids = {f"{topic_id.hex()}{DELETE_DIR_SUFFIX}": topic_id for topic_id in self.topic_ids}
        for path in paths:
            topic_id, parsed = topic_ids.get(path.rpartition(".")[2]), parse_partition_dir(os.path.basename(path))
            if topic_id is not None and parsed is not None and parsed.tp is not None:
                size_bytes = 1  # an unreadable log must not count as empty
                with suppress(OSError):
                    size_bytes = sum(each.size_bytes for each in self._fs.list_dir(path) if LOG_SUFFIX in each.name)
                self.add(topic_id, parsed.tp.partition, RetainedLog(log_dir, path, size_bytes))
                claimed.add(path)
        return claimed
