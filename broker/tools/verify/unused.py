"""Recognizes logs that were never written and differ only in their partition, so that one check covers many."""

from __future__ import annotations

import os.path
from collections.abc import Callable
from contextlib import suppress

from odradek.broker.tools.verify.context import LogCheckContext, LogCheckResult, LogContentType
from odradek.broker.tools.verify.findings import Finding
from odradek.broker.tools.verify.overlay import read_sparse_file
from odradek.storage.checkpoints.metadata_files import format_partition_metadata
from odradek.storage.env.fs import FileSystem
from odradek.storage.segment import names
from odradek.storage.types import TopicPartition

_INDEXES = {names.segment_file_name(0, suffix) for suffix in (names.INDEX_SUFFIX, names.TIME_INDEX_SUFFIX)}
_MAX_SIZES = {
    names.segment_file_name(0, names.LOG_SUFFIX): 0,
    names.PARTITION_METADATA: 100,
    names.LEADER_EPOCH_CHECKPOINT: 100,
}


class UnusedLogCache:
    """Remembers the latest unused log whose check had no findings."""

    def __init__(self, fs: FileSystem) -> None:
        self._fs = fs
        self._latest: tuple[object, LogCheckResult] | None = None

    def check(
        self, context: LogCheckContext, run_check: Callable[[], tuple[LogCheckResult, list[Finding]]]
    ) -> tuple[LogCheckResult, list[Finding]]:
        """Return what `run_check` returns, without calling it if the log is equal to the remembered one."""
        fingerprint = _create_fingerprint(self._fs, context)
        if self._latest is not None and self._latest[0] == fingerprint:
            result = self._latest[1]
            surviving = result.surviving and result.surviving._replace(topic_id=context.topic_id)
            return result._replace(tp=context.tp, directory=context.directory, surviving=surviving), []
        result, findings = run_check()
        if fingerprint is not None and not findings and not result.size_bytes:  # a running broker may have appended
            self._latest = fingerprint, result
        return result, findings


def _create_fingerprint(fs: FileSystem, context: LogCheckContext) -> object:
    """Return all inputs of a log's check apart from its partition and topic id, or None if it may have been written."""
    if context.content_type is not LogContentType.USER_DATA or context.is_future or not any(context.topic_id or b""):
        return None
    with suppress(OSError):  # the check reports it
        entries = fs.list_dir(context.directory)
        if all(e.is_file and (e.name in _INDEXES or e.size_bytes <= _MAX_SIZES.get(e.name, -1)) for e in entries):
            files = {entry.name: read_sparse_file(fs, os.path.join(context.directory, entry.name)) for entry in entries}
            if files.pop(names.PARTITION_METADATA, None) == (format_partition_metadata(context.topic_id or b""), 0):
                return files, context._replace(tp=TopicPartition("", 0), directory="", topic_id=None)
    return None
