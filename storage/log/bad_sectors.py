"""Turns a read error in a running broker into a check of the segment, which records the damage or rebuilds an index."""

from __future__ import annotations

import errno
import logging
import os
from collections.abc import Mapping

from odradek.storage.env.sectors import BadSector
from odradek.storage.errors import StorageFailure
from odradek.storage.log.partition_log import PartitionLog
from odradek.storage.segment.names import parse_partition_dir, parse_segment_file
from odradek.storage.types import TopicPartition

logger = logging.getLogger(__name__)


def create_read_failure(path: str) -> StorageFailure:
    """Return the failure for a bad sector that another process or thread has found in a file."""
    error = BadSector(errno.EIO, os.strerror(errno.EIO), path)
    failure = StorageFailure(f"cannot read: {error}", path)
    failure.__cause__ = error
    return failure


def contain_bad_sector(failure: StorageFailure, logs: Mapping[TopicPartition, PartitionLog]) -> bool:
    """Request a check if the cause of a failure is a bad sector in one of `logs`.

    Returns:
        False if the log directory must go offline. That includes a cluster's cache, whose records have another copy.
    """
    error = failure.os_error
    if not isinstance(error, BadSector):
        return False
    log_dir, name = os.path.split(os.path.dirname(error.filename))  # a moved log's open files keep their old names
    parsed = parse_partition_dir(name)
    log = None if parsed is None or parsed.tp is None else logs.get(parsed.tp)
    if log is None or os.path.dirname(log.path) != log_dir or log.config.is_cache:
        return False
    try:
        _request_check(log, error)
    except StorageFailure as roll_failure:
        return roll_failure.is_transient  # the next read error repeats the request
    return True


def _request_check(log: PartitionLog, error: BadSector) -> None:
    state, file = log._state, parse_segment_file(os.path.basename(error.filename))
    segment = None if file is None else state.segments.floor(file.base_offset)
    if segment is None or file is None or segment.base_offset != file.base_offset or state.is_closed:
        return  # a reader has kept a deleted file open
    if segment.is_active:
        for index in (segment.offset_index.file, segment.time_index.file):  # the roll writes to both
            state.with_storage_errors("roll", index.replace_bad_sectors)
        log.roll()
    if not segment.is_check_requested:
        logger.warning("checking segment after a read error partition=%s reason=%s", log.tp, error)
    if not segment.is_active:  # an empty segment is not rolled
        segment.is_trusted, segment.is_check_requested = False, True
    if state.stats.request_check is not None:
        state.stats.request_check(log.tp)
