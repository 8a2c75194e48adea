"""Keeps the files of a backup readable while retention, compaction, moves and topic deletion continue.

While a disk has `HeldFiles`, all its renames and unlinks pass through that object. A held file is followed through
renames, including those of its directory. Instead of being unlinked, it is *retained*: moved to a separate directory
until the backup has read it. This needs neither hard links nor open descriptors.

Holding a file never fails the operation that would have changed it. It sets `HeldFiles.failure` instead.
"""

from __future__ import annotations

import os.path
from collections.abc import Callable
from contextlib import ExitStack, suppress
from typing import NamedTuple, TypeVar

from odradek.storage.env.posix import PosixFileSystem
from odradek.storage.env.threads import Threads

T = TypeVar("T")


class HeldDir:
    """The held files of one partition directory, which are identified by their original names.

    Args:
        contains: Returns whether a name is the original name of a held file.

    Attributes:
        locations: By original name, the current name of a renamed file, the path of a retained file, or an empty
            string for a released file.
    """

    __slots__ = ("_contains", "_original_names", "locations", "path")

    def __init__(self, path: str, contains: Callable[[str], bool]) -> None:
        self.path = path
        self._contains = contains
        self.locations: dict[str, str] = {}
        self._original_names: dict[str, str] = {}  # by location

    def find(self, name: str) -> str | None:
        """Return the original name of the held file that now has this name, if there is one."""
        if name in self._original_names:
            return self._original_names[name]
        return name if name not in self.locations and self._contains(name) else None

    def set_location(self, original_name: str, location: str) -> None:
        """Update an entry of `locations`."""
        self._original_names.pop(self.locations.get(original_name, ""), None)
        self.locations[original_name] = location
        if location:
            self._original_names[location] = original_name


class _HeldFile(NamedTuple):
    directory: HeldDir
    original_name: str


class HeldFiles:
    """The held files of one log directory. All methods except `hold` block, and may run in any thread.

    Args:
        retained_dir: Is created for the first retained file. Startup must delete a directory with this name.

    Attributes:
        failure: Why the files are no longer held, or an empty string.
        retained_bytes: The disk space that only the backup still needs.
    """

    def __init__(self, posix: PosixFileSystem, threads: Threads, retained_dir: str) -> None:
        self._posix = posix
        self._retained_dir = retained_dir
        self._lock = threads.create_lock()  # makes each change of a file atomic with the update of its location
        self._dirs: dict[str, HeldDir] = {}  # by current path
        self._retained_sizes: dict[str, int] = {}  # by path
        self._retained_count = 0
        self.retained_bytes = 0
        self.failure = ""

    def hold(self, directory: HeldDir) -> None:
        """Add a directory, before this object is assigned to its disk."""
        self._dirs[directory.path] = directory

    def check_space(self, free_bytes: int) -> None:
        """Fail if the retained files take more than half of the space that would be free without them."""
        if self.retained_bytes > max(free_bytes, 0):
            log_dir = os.path.dirname(self._retained_dir)
            self.failure = f"{log_dir} needs the disk space of deleted files that the backup has not read yet"

    def access(self, directory: HeldDir, name: str, call: Callable[[str], T]) -> T:
        """Pass the current path of a held file to a short call, such as `open`."""
        with self._lock:
            return call(os.path.join(directory.path, directory.locations.get(name, name)))

    def release(self, directory: HeldDir, name: str | None = None) -> None:
        """Stop holding a file, or the directory with all its remaining files. May raise OSError."""
        paths = []
        with self._lock:
            for each in list(directory.locations) if name is None else [name]:
                if (path := directory.locations.get(each, "")) in self._retained_sizes:
                    self.retained_bytes -= self._retained_sizes.pop(path)
                    paths.append(path)
                directory.set_location(each, "")
            if name is None:
                self._dirs.pop(directory.path, None)
                directory.locations.clear()
        for path in paths:  # without the lock, because a rename must not wait for the deletion of a large file
            self._posix.unlink(path)

    def close(self) -> None:
        """Release all files. May raise OSError."""
        with self._lock:
            self._dirs = {}
            paths, self._retained_sizes = self._retained_sizes, {}
        for path in paths:
            self._posix.unlink(path)
        self._posix.remove_dir(self._retained_dir)

    def unlink(self, path: str) -> None:
        """Unlink a file, or retain it if it is held."""
        if os.path.dirname(path) not in self._dirs:
            return self._posix.unlink(path)
        # Without the lock, a compaction could rename a held file to this name between the check and the unlink.
        # A rename must not wait while a large file is freed, so an open descriptor postpones that.
        with ExitStack() as stack:
            with suppress(OSError):
                stack.callback(self._posix.open(path, writable=False).close)
            with self._lock:
                self._retain(path)
                self._posix.unlink(path)

    def rename(self, source: str, target: str) -> None:
        """Rename a file or a directory, and update the locations of the held files."""
        if source not in self._dirs and self._find(source) is None and self._find(target) is None:
            return self._posix.rename(source, target)
        with self._lock:
            # A second compaction overwrites the `.deleted` files of the first. A file that still has its original name
            # is overwritten only by a repaired version, and that replacement must stay atomic.
            if (held := self._find(target)) is not None and held.original_name != os.path.basename(target):
                self._retain(target)
            try:
                self._posix.rename(source, target)
            except OSError as error:
                if not isinstance(error, FileNotFoundError):  # the caller may postpone the rename
                    self.failure = f"cannot rename {source}: {error.strerror}"
                raise
            if (held := self._find(source)) is not None:
                held.directory.set_location(held.original_name, os.path.basename(target))
            elif (directory := self._dirs.pop(source, None)) is not None:
                directory.path, self._dirs[target] = target, directory

    def _find(self, path: str) -> _HeldFile | None:
        parent, name = os.path.split(path)
        if self.failure or (directory := self._dirs.get(parent)) is None:
            return None
        return None if (original_name := directory.find(name)) is None else _HeldFile(directory, original_name)

    def _retain(self, path: str) -> None:
        if (held := self._find(path)) is None or not self._posix.exists(path):
            return
        self._retained_count += 1
        target = os.path.join(self._retained_dir, str(self._retained_count))
        try:
            size_bytes = self._posix.file_size(path)
            self._posix.make_dirs(self._retained_dir)
            self._posix.rename(path, target)
            self._retained_sizes[target] = size_bytes
            self.retained_bytes += size_bytes
            held.directory.set_location(held.original_name, target)
            self.check_space(self._posix.space(target).usable_bytes)
        except OSError as error:
            self.failure = f"cannot keep {path}: {error.strerror}"
