"""Memory-bounded reading of untrusted log segments, snapshots and other files.

A batch above `MAX_BUFFERED_BYTES` is not loaded, so a corrupt length field cannot exhaust memory.
"""

from __future__ import annotations

import errno
import os
import os.path
import re
from typing import NamedTuple

from odradek.protocol.records.batch import BatchHeader
from odradek.protocol.records.control import ControlRecordType
from odradek.protocol.stored.raft import (
    KRaftVersionRecord,
    LeaderChangeMessage,
    SnapshotFooterRecord,
    SnapshotHeaderRecord,
    VotersRecord,
)
from odradek.storage.env.fs import FileSystem
from odradek.storage.env.posix import PosixFileSystem
from odradek.storage.segment.log_file import BatchView, LogFile
from odradek.storage.segment.names import parse_segment_file

METADATA_SNAPSHOT_NAME_PATTERN = re.compile(r"(\d{20})-(\d{10})\.checkpoint")
TXN_MARKER_TYPES = (ControlRecordType.ABORT, ControlRecordType.COMMIT)
KRAFT_CONTROL_TYPES: dict[int, tuple[str, str, type]] = {
    ControlRecordType.LEADER_CHANGE: ("LeaderChange: ", "leaderChange", LeaderChangeMessage),
    ControlRecordType.SNAPSHOT_HEADER: ("SnapshotHeader ", "snapshotHeader", SnapshotHeaderRecord),
    ControlRecordType.SNAPSHOT_FOOTER: ("SnapshotFooter ", "snapshotFooter", SnapshotFooterRecord),
    ControlRecordType.KRAFT_VERSION: ("KRaftVersion ", "kRaftVersion", KRaftVersionRecord),
    ControlRecordType.KRAFT_VOTERS: ("KRaftVoters ", "kRaftVoters", VotersRecord),
}
"""Maps a control type to (text label, JSON key, message class)."""

MAX_READ_FILE_BYTES = (1 << 31) - 1
"""Limit for files that are read whole. No valid index, snapshot or checkpoint is larger."""

MAX_BUFFERED_BYTES = 128 << 20
"""Memory limit for one batch, both as stored and after decompression."""


class SizeLimitedFileSystem(PosixFileSystem):
    """A file system that limits whole-file reads, because tools may be given arbitrary files."""

    __slots__ = ()

    def read_file(self, path: str) -> bytes:
        """Return a file's contents.

        Raises:
            OSError: The file is unreadable, not a regular file, or larger than MAX_READ_FILE_BYTES.
        """
        if os.stat(path).st_size > MAX_READ_FILE_BYTES:
            raise OSError(errno.EFBIG, "File too large", path)
        return super().read_file(path)


def find_data_end(fd: int) -> int:
    """Return the position after a file's last data. A file system that does not report holes gives the file size."""
    end = 0
    try:
        while (next_end := os.lseek(fd, os.lseek(fd, end, os.SEEK_DATA), os.SEEK_HOLE)) > end:
            end = next_end
    except OSError as error:
        if error.errno == errno.ENXIO:  # no data follows
            return end
        raise
    return os.fstat(fd).st_size


class FileBatch(NamedTuple):
    """A record batch and its position in a file."""

    position: int
    header: BatchHeader
    data: memoryview | None
    """The batch bytes, or None if the batch is too large to buffer."""
    is_crc_valid: bool = True


def open_segment(fs: FileSystem, path: str) -> LogFile:
    """Open a segment or metadata snapshot read-only, or raise OSError. The caller must close it."""
    file = fs.open(path, writable=False)
    log = LogFile(fs, path, file.size())
    log.file = file
    return log


def read_batch(log: LogFile, batch: BatchView) -> FileBatch:
    """Return a batch that a scan of `log` has found, reading the part that is not in the scan's buffer."""
    data: memoryview | None = batch.data()
    if batch.start + batch.size > len(batch.buffer):
        data = memoryview(log.read(batch.position, batch.size)) if batch.size <= MAX_BUFFERED_BYTES else None
    return FileBatch(batch.position, batch.header(), data)


def list_files(fs: FileSystem, directory: str, extension: str) -> dict[int, str]:
    """Return the paths of a log's files of one type by ascending base offset. The directory may be missing."""
    return {
        file.base_offset: os.path.join(directory, entry.name)
        for entry in (fs.list_dir(directory) if fs.exists(directory) else ())
        if entry.is_file and (file := parse_segment_file(entry.name))
        if file.extension == extension and not file.suffix
    }
