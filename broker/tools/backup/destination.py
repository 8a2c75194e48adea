"""The places in which `odradek backup create` stores an archive."""

from __future__ import annotations

import glob
import os
import stat
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import BinaryIO

from odradek import _platform
from odradek.broker.background.backup.archive import ArchiveReader
from odradek.broker.background.backup.errors import BackupError
from odradek.storage.env.posix import PosixFileSystem

ABANDONED_AFTER_S = 600
OVERHEAD_BYTES_PER_PARTITION = 4096
SPACE_FACTOR = 1.1
"""The free space that an archive requires, relative to its size."""
NEW_SUFFIX, BEFORE_REPAIR_SUFFIX = ".new", ".before-repair"


class Destination:
    """Standard output ("-"), a pipe or a device. Subclasses also know their previous backup.

    Attributes:
        acceptance_advice: How to make the next backup replace the previous one, without destroying that one.
    """

    acceptance_advice = ""

    def __init__(self, path: str) -> None:
        self.path = path

    @contextmanager
    def open_output(self) -> Iterator[BinaryIO]:
        """Yield the stream for an archive. The block must call `commit`, unless it raises an exception."""
        with open(sys.stdout.fileno() if self.path == "-" else self.path, "wb", closefd=self.path != "-") as file:
            if file.isatty():
                raise BackupError("a backup cannot be written to a terminal; with `docker exec`, omit -t")
            if is_file := is_regular_file(file):  # the shell has created it
                with suppress(PermissionError):
                    os.fchmod(file.fileno(), 0o600)
            yield file
            file.flush()
            if is_file:
                _platform.fsync(file.fileno())

    def prepare(self, output: BinaryIO, reader: ArchiveReader) -> None:
        """Raise BackupError if the archive whose manifest has arrived would fill its volume."""
        if shortage := _describe_shortage(output, reader):
            raise BackupError(shortage)

    @contextmanager
    def open_previous(self) -> Iterator[BinaryIO | None]:
        """Yield the archive that the new one would replace, or None. The block may stop reading at any time."""
        yield None

    def commit(self, *, replaces_previous: bool) -> str:
        """Keep the complete archive, and return a sentence about any other archive that remains, or an empty string."""
        return ""

    def estimate_max_log_bytes(self, reader: ArchiveReader) -> int:
        """Return the size of the logs up to which later backups fit, or 0 if it is unknown. Call it last."""
        return 0


class FileDestination(Destination):
    """A file that is replaced atomically. An archive that must not replace it is stored with NEW_SUFFIX."""

    def __init__(self, path: str) -> None:
        super().__init__(os.path.realpath(path))
        self._directory = os.path.dirname(self.path)
        self._new_path, self._before_repair_path = self.path + NEW_SUFFIX, self.path + BEFORE_REPAIR_SUFFIX
        self._supersedes_new_file = False
        self.acceptance_advice = f"move {self.path} to another place"

    @contextmanager
    def open_output(self) -> Iterator[BinaryIO]:
        """See `Destination`."""
        for partial in glob.glob(f"{glob.escape(self.path)}.????????.partial"):
            with suppress(OSError):
                if time.time() - os.stat(partial).st_mtime > ABANDONED_AFTER_S:  # its process was killed
                    os.unlink(partial)
        prefix = f"{os.path.basename(self.path)}."
        descriptor, self._partial_path = tempfile.mkstemp(".partial", prefix, self._directory)  # mode 0600
        try:
            with open(descriptor, "wb") as self._file:
                yield self._file
        finally:
            PosixFileSystem().unlink(self._partial_path)

    def prepare(self, output: BinaryIO, reader: ArchiveReader) -> None:
        """See `Destination`."""
        # If it is no ancestor, it may have records that no other copy has, as after a restore of the previous backup.
        with suppress(OSError, BackupError), open(self._new_path, "rb") as file:
            self._supersedes_new_file = reader.manifest.descends_from(ArchiveReader(file).manifest)
        if self._supersedes_new_file and _describe_shortage(output, reader):
            os.unlink(self._new_path)
        if shortage := _describe_shortage(output, reader):
            raise BackupError(f"{shortage}. {self._describe_other_files()}".rstrip(". "))

    @contextmanager
    def open_previous(self) -> Iterator[BinaryIO | None]:
        """See `Destination`."""
        with open(self.path if os.path.exists(self.path) else os.devnull, "rb") as file:
            yield file

    def commit(self, *, replaces_previous: bool) -> str:
        """See `Destination`."""
        fs, follows_repair = PosixFileSystem(), replaces_previous and self._supersedes_new_file
        self._file.flush()
        _platform.fsync(self._file.fileno())
        if follows_repair and os.path.exists(self.path):  # only that backup still has the records that were damaged
            os.replace(self.path, self._before_repair_path)
        os.replace(self._partial_path, self.path if replaces_previous else self._new_path)
        fs.sync_dir(self._directory)
        if follows_repair:
            fs.unlink(self._new_path)
        if replaces_previous:
            return self._describe_other_files()
        return f"{self.path} was kept, and the new backup is {self._new_path}."

    def _describe_other_files(self) -> str:
        paths = filter(os.path.exists, (self._new_path, self._before_repair_path))
        return " ".join(f"The earlier backup {path} takes {os.path.getsize(path):,} bytes." for path in paths)

    def estimate_max_log_bytes(self, reader: ArchiveReader) -> int:
        """See `Destination`."""
        return estimate_max_log_bytes(self._directory, reader.manifest.log_dirs, reader.log_bytes)


def choose_destination(path: str) -> Destination:
    """Return the destination for the argument of `odradek backup create`, or raise BackupError."""
    if os.path.islink(path) and os.lstat(path).st_uid not in (0, os.geteuid()):
        raise BackupError(f"{path} is a symbolic link that another user has created")
    is_stream = path == "-" or (os.path.exists(path) and not os.path.isfile(path))
    return Destination(path) if is_stream else FileDestination(path)


def is_regular_file(file: BinaryIO) -> bool:
    """Return False for a pipe or a device."""
    return stat.S_ISREG(os.fstat(file.fileno()).st_mode)


def _describe_shortage(output: BinaryIO, reader: ArchiveReader) -> str:
    if is_regular_file(output) and (space := os.fstatvfs(output.fileno())).f_blocks:
        size_bytes = reader.log_bytes + OVERHEAD_BYTES_PER_PARTITION * len(reader.partitions)
        needed_bytes, free_bytes = int(SPACE_FACTOR * size_bytes), space.f_bavail * space.f_frsize
        if needed_bytes > free_bytes:
            return f"the backup needs {needed_bytes:,} bytes, and its destination has {free_bytes:,} free"
    return ""


def estimate_max_log_bytes(directory: str, log_dirs: list[str], log_bytes: int = 0) -> int:
    """Return the size of the logs up to which a directory has space for the previous archive and the next one.

    Args:
        directory: Holds a backup of `log_bytes`. If it is on the volume of a log directory, the logs need space too.

    Raises:
        OSError: The directory does not exist.
    """
    space = PosixFileSystem().space(directory)
    copies = 2 if any(os.path.exists(path) and os.stat(path).st_dev == space.device_id for path in log_dirs) else 1
    return int((space.usable_bytes + copies * log_bytes) / (copies + SPACE_FACTOR)) if space.total_bytes else 0
