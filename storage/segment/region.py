"""Byte ranges of a segment that can be put in a Fetch response without being copied.

A `FileRegion` is sent with sendfile. It pins its file (holds a reference that keeps it open), so the descriptor
survives a roll, deletion, truncation or close. A `MemoryRegion` holds recent direct I/O appends that are still cached
in memory, or records from the remote tier. The holder of a region must release it.
"""

from __future__ import annotations

import errno
from typing import Final

from odradek.storage.env.fs import File, read_incrementally
from odradek.storage.env.io_queue import QueuedFile
from odradek.storage.errors import DiskBusy

INITIAL_BUFFER_BYTES: Final = 4 * 1024 * 1024


class FileRegion:
    """Bytes [position, position + size) of a file, pinned until released.

    Args:
        file: An open `.log` file.
        position: Start of the range in the file.
        size: Length of the range in bytes.

    Raises:
        DiskBusy: The file's queued creation has not run yet.
    """

    __slots__ = ("_file", "fd", "position", "queued_file", "size")

    def __init__(self, file: File, position: int, size: int) -> None:
        self.queued_file = file if isinstance(file, QueuedFile) else None
        if self.queued_file is not None and self.queued_file.fd < 0:
            raise DiskBusy(errno.EBUSY, "the file is not open yet", file.path)
        file.pin()
        self._file: File | None = file
        self.fd = file.fd
        self.position = position
        self.size = size

    def __len__(self) -> int:
        return self.size

    @property
    def path(self) -> str:
        """The path of the file at the time it was opened."""
        assert self._file is not None, "region was released"
        return self._file.path

    def read(self, initial_bytes: int = INITIAL_BUFFER_BYTES) -> bytes:
        """Read the region into memory, for callers that cannot use sendfile. Blocks on disk I/O.

        Args:
            initial_bytes: Maximum initial allocation (odradek.log.read.buffer.cap.bytes).

        Returns:
            The bytes of the region, or fewer if the file has been truncated.
        """
        assert self._file is not None, "region was released"
        return read_incrementally(self._file, self.size, self.position, initial_bytes=initial_bytes)

    def read_at(self, size: int, position: int) -> bytes:
        """Read `size` bytes at a file position within the region. Blocks on disk I/O."""
        assert self._file is not None, "region was released"
        return self._file.read_at(size, position)

    def truncate(self, size: int) -> None:
        """Keep only the first `size` bytes."""
        self.size = size

    def duplicate(self) -> FileRegion:
        """Return a region for the same bytes that must be released separately."""
        assert self._file is not None, "region was released"
        return FileRegion(self._file, self.position, self.size)

    def release(self) -> None:
        """Unpin the file. Idempotent."""
        file, self._file = self._file, None
        if file is not None:
            file.unpin()

    def __repr__(self) -> str:
        return f"FileRegion(fd={self.fd}, position={self.position}, size={self.size})"


class MemoryRegion:
    """An in-memory copy of a file's bytes starting at `position`.

    Args:
        data: The copied bytes, which must not change.
        position: File position of the first byte.
    """

    __slots__ = ("data", "position")

    def __init__(self, data: bytes | memoryview, position: int) -> None:
        self.data = data
        self.position = position

    def __len__(self) -> int:
        return len(self.data)

    def read(self, initial_bytes: int = INITIAL_BUFFER_BYTES) -> bytes:
        """Return the bytes without any I/O."""
        return self.data if isinstance(self.data, bytes) else bytes(self.data)

    def truncate(self, size: int) -> None:
        """Keep only the first `size` bytes."""
        self.data = self.data[:size]

    def release(self) -> None:
        """Do nothing. Provided for compatibility with `FileRegion`."""

    def __repr__(self) -> str:
        return f"MemoryRegion(position={self.position}, size={len(self.data)})"


Region = FileRegion | MemoryRegion
