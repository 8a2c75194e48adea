"""CrashFS: a file system that simulates a power failure at a chosen call.

It wraps a real directory, numbers every mutating call, and tracks durable state (file contents and directory entries as
of their last fsync) separately from pending changes. The chosen call and all later ones raise `SimulatedCrash`.

`write_crash_image` then builds the state that a restart would find: everything durable, plus a seeded selection of
pending changes. A file keeps a prefix of its unsynced writes, possibly with the last one torn, or occasionally an
arbitrary subset, since the kernel writes pages back in any order. A directory keeps a prefix of its unsynced creations,
renames and removals.

Entries and contents persist independently, so a rename can survive without the file's data. A renamed file may appear
under both names, but a directory rename is atomic. Losing a directory's entry loses its contents. `root` and its
initial contents are durable.
"""

from __future__ import annotations

import os
import random
import shutil
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import TypeVar

from odradek.storage.env.fs import Buffer, DirEntry
from odradek.storage.env.posix import PosixFile, PosixFileSystem

T = TypeVar("T")

SECTOR_BYTES = 512


class SimulatedCrash(BaseException):
    """A simulated power failure. Derives from BaseException so that I/O error handlers do not catch it."""


@dataclass
class Content:
    """The bytes of a file. Those between the end of `data` and `size` are a hole, as in a preallocated index."""

    data: bytearray = field(default_factory=bytearray)
    size: int = 0

    def copy(self) -> Content:
        return Content(self.data.copy(), self.size)

    def apply(self, changes: list[tuple[str, int, bytes]]) -> None:
        """Replay writes and truncations."""
        for kind, position, data in changes:
            if kind == "truncate":
                del self.data[position:]
            elif data:
                self.data.extend(bytes(max(position - len(self.data), 0)))
                self.data[position : position + len(data)] = data
            self.size = position if kind == "truncate" else max(self.size, position + len(data))


@dataclass
class Inode:
    """A file's durable content and its pending writes and truncations. Only the simulator uses the other fields."""

    durable: Content = field(default_factory=Content)
    pending: list[tuple[str, int, bytes]] = field(default_factory=list)
    mtime_ms: int = 0
    allocated_bytes: int = 0
    reference_count: int = 1  # its name and its open descriptors
    is_cached: bool = True
    failed_pages: frozenset[int] = frozenset()  # clean in the page cache, although they have not reached the disk
    bad_pages: frozenset[int] = frozenset()  # unreadable until they are overwritten
    error_count: int = 0  # of failed writebacks
    is_error_unseen: bool = False

    def sync(self, last: tuple[str, int, bytes] | None = None) -> None:
        """Make the pending changes durable, up to and including `last` if it is given."""
        self.durable.apply(_take_through(self.pending, last))


@dataclass
class Directory:
    """A directory's durable entries, current entries and pending atomic changes (None removes a name)."""

    durable: dict[str, Entry] = field(default_factory=dict)
    current: dict[str, Entry] = field(default_factory=dict)
    pending: list[dict[str, Entry | None]] = field(default_factory=list)

    def record_changes(self, *changes: dict[str, Entry | None]) -> None:
        for change in changes:
            apply_entry_changes(self.current, change)
            self.pending.append(change)

    def sync(self, last: dict[str, Entry | None] | None = None) -> None:
        """Make the pending changes durable, up to and including `last` if it is given."""
        for change in _take_through(self.pending, last):
            apply_entry_changes(self.durable, change)


Entry = Inode | Directory


def _take_through(pending: list[T], last: T | None) -> list[T]:
    count = len(pending) if last is None else next((i + 1 for i, each in enumerate(pending) if each is last), 0)
    taken = pending[:count]
    del pending[:count]
    return taken


class _TotalLoss(random.Random):
    """Makes the choices with which no unsynced change survives."""

    def random(self) -> float:
        return 1.0

    def randint(self, a: int, b: int) -> int:
        return a


class CrashFile:
    """A real file that records each mutation before applying it."""

    def __init__(self, fs: CrashFS, file: PosixFile, inode: Inode) -> None:
        self._fs = fs
        self._file = file
        self._inode = inode
        self.path = file.path

    @property
    def fd(self) -> int:
        return self._file.fd

    def read_at(self, size: int, position: int) -> bytes:
        self._fs.ensure_alive()
        return self._file.read_at(size, position)

    def read_into(self, buffer: memoryview, position: int) -> int:
        self._fs.ensure_alive()
        return self._file.read_into(buffer, position)

    def write_at(self, data: Buffer, position: int) -> None:
        content = bytes(data)
        self._fs.record_mutation(lambda: self._inode.pending.append(("write", position, content)))
        self._file.write_at(content, position)

    def writev_at(self, buffers: Sequence[Buffer], position: int) -> None:
        self.write_at(b"".join(map(bytes, buffers)), position)

    def truncate(self, size: int) -> None:
        self._fs.record_mutation(lambda: self._inode.pending.append(("truncate", size, b"")))
        self._file.truncate(size)

    def reserve(self, size: int) -> None:
        self._fs.record_mutation(lambda: None)
        self._fs.reservations.append((self.path, size))

    def size(self) -> int:
        self._fs.ensure_alive()
        return self._file.size()

    def sync(self) -> None:
        self._fs.record_mutation(lambda: None)
        self._inode.sync()

    def write_and_sync(self, data: Buffer, position: int) -> None:
        self.write_at(data, position)
        self.sync()

    def pin(self) -> None:
        self._file.pin()

    def unpin(self) -> None:
        self._file.unpin()

    def close(self) -> None:
        self._file.close()


class CrashDirectFile(CrashFile):
    """An O_DIRECT file. Writes must be block-aligned and are not durable until synced."""

    def __init__(self, fs: CrashFS, file: PosixFile, inode: Inode, block_bytes: int) -> None:
        super().__init__(fs, file, inode)
        self.block_bytes = block_bytes

    def write_at(self, data: Buffer, position: int) -> None:
        assert position % self.block_bytes == len(data) % self.block_bytes == 0, (position, len(data))
        if data:
            super().write_at(data, position)


class CrashFS:
    """A FileSystem over `root` that crashes at mutating call number `crash_at` (0-based; None: never)."""

    def __init__(self, root: str, *, crash_at: int | None = None, direct_block_bytes: int | None = None) -> None:
        self._real = PosixFileSystem()
        self.root = root
        self.crash_at = crash_at
        self.direct_block_bytes = direct_block_bytes  # None if direct I/O is unsupported
        self.reservations: list[tuple[str, int]] = []
        self.calls = 0
        self.has_crashed = False
        self._root = Directory()
        self._load_existing(self._root, root)

    def _load_existing(self, directory: Directory, path: str) -> None:
        """Record a directory's existing contents as durable."""
        for entry in self._real.list_dir(path) if self._real.is_dir(path) else ():
            child_path = os.path.join(path, entry.name)
            if entry.is_dir:
                node: Entry = Directory()
                self._load_existing(node, child_path)
            else:
                data = self._real.read_file(child_path)
                node = Inode(Content(bytearray(data), len(data)))
            directory.current[entry.name] = directory.durable[entry.name] = node

    def find(self, path: str) -> Entry | None:
        node: Entry | None = self._root
        for name in self._path_components(path):
            node = node.current.get(name) if isinstance(node, Directory) else None
        return node

    def _path_components(self, path: str) -> list[str]:
        if path == self.root:
            return []
        root, relative = path[: len(self.root)], path[len(self.root) + 1 :]
        assert root == self.root and path[len(root)] == os.sep and os.pardir not in relative, path
        return relative.split(os.sep)

    def _get_directory(self, path: str) -> Directory:
        directory = self.find(path)
        if not isinstance(directory, Directory):
            raise FileNotFoundError(2, "No such directory", path)
        return directory

    def _get_inode(self, path: str) -> Inode:
        inode = self.find(path)
        if not isinstance(inode, Inode):
            raise FileNotFoundError(2, "No such file", path)
        return inode

    def ensure_alive(self) -> None:
        if self.has_crashed:
            raise SimulatedCrash

    def record_mutation(self, record) -> None:
        """Count and record a mutating call. The call that crashes may or may not take effect."""
        self.ensure_alive()
        if self.calls == self.crash_at:
            record()
            self.has_crashed = True
            raise SimulatedCrash
        self.calls += 1
        record()

    def _set_entry(self, path: str, entry: Entry | None) -> None:
        directory = self._get_directory(os.path.dirname(path))
        self.record_mutation(lambda: directory.record_changes({os.path.basename(path): entry}))

    # --- FileSystem interface ---

    def open(self, path: str, *, create: bool = False, writable: bool = True) -> CrashFile:
        self.ensure_alive()
        if create and self.find(path) is None:
            self._set_entry(path, Inode())
        return CrashFile(self, self._real.open(path, create=create, writable=writable), self._get_inode(path))

    def open_direct(self, path: str) -> CrashDirectFile | None:
        self.ensure_alive()
        if self.direct_block_bytes is None:
            return None
        return CrashDirectFile(self, self._real.open(path), self._get_inode(path), self.direct_block_bytes)

    def read_file(self, path: str) -> bytes:
        self.ensure_alive()
        return self._real.read_file(path)

    def write_file(self, path: str, data: bytes, *, sync: bool = True) -> None:
        file = self.open(path, create=True)
        file.truncate(0)
        file.write_at(data, 0)
        if sync:
            file.sync()
        file.close()

    def list_dir(self, path: str) -> list[DirEntry]:
        self.ensure_alive()
        return self._real.list_dir(path)

    def exists(self, path: str) -> bool:
        self.ensure_alive()
        return self._real.exists(path)

    def is_dir(self, path: str) -> bool:
        self.ensure_alive()
        return self._real.is_dir(path)

    def file_size(self, path: str) -> int:
        self.ensure_alive()
        return self._real.file_size(path)

    def allocated_bytes(self, path: str) -> int:
        return self._real.allocated_bytes(path)

    def mtime_ms(self, path: str) -> int:
        return self._real.mtime_ms(path)

    def set_mtime_ms(self, path: str, mtime_ms: int) -> None:
        self._real.set_mtime_ms(path, mtime_ms)

    def rename(self, source: str, target: str) -> None:
        self.ensure_alive()
        moved = self.find(source)
        if moved is None:
            raise FileNotFoundError(2, "No such file", source)
        directory = self._get_directory(os.path.dirname(source))
        destination = self._get_directory(os.path.dirname(target))
        new, old = os.path.basename(target), os.path.basename(source)
        if destination is not directory:
            assert not isinstance(moved, Directory), "moving a directory to another parent is not simulated"
            self._set_entry(target, moved)
            self._set_entry(source, None)
        elif isinstance(moved, Directory):
            self.record_mutation(lambda: directory.record_changes({new: moved, old: None}))
        else:
            self.record_mutation(lambda: directory.record_changes({new: moved}, {old: None}))
        self._real.rename(source, target)

    def unlink(self, path: str) -> None:
        self.ensure_alive()
        if self.find(path) is not None:
            self._set_entry(path, None)
        self._real.unlink(path)

    def make_dirs(self, path: str) -> None:
        self.ensure_alive()
        if self.find(path) is None:
            self.make_dirs(os.path.dirname(path))
            self._set_entry(path, Directory())
        self._real.make_dirs(path)

    def remove_dir(self, path: str) -> None:
        self.ensure_alive()
        self._real.remove_dir(path)
        if self.find(path) is not None:
            self._set_entry(path, None)

    def sync_dir(self, path: str) -> None:
        directory = self._get_directory(path)
        self.record_mutation(lambda: None)
        directory.sync()

    def take_write_error(self, path: str) -> bool:
        return False

    def drop_cached(self, path: str, position: int, size: int) -> None:
        self.ensure_alive()
        self._real.drop_cached(path, position, size)

    def lock(self, path: str):
        self.ensure_alive()
        return self._real.lock(path)

    def open_dir(self, path: str):
        self.ensure_alive()
        return self._real.open_dir(path)

    def space(self, path: str):
        self.ensure_alive()
        return self._real.space(path)

    def realpath(self, path: str) -> str:
        return self._real.realpath(path)

    # --- state after the crash ---

    def write_crash_image(self, target: str, seed: int | None) -> None:
        """Write the post-crash state to `target`. `seed` selects the surviving unsynced changes; None loses all."""
        shutil.rmtree(target, ignore_errors=True)
        self._rebuild(self._root, target, _TotalLoss() if seed is None else random.Random(seed), {})

    def lose_power(self, rng: random.Random) -> None:
        """Replace the files under `root` with a post-crash state. No file may be in use."""
        shutil.rmtree(self.root)
        self._root = self._rebuild(self._root, self.root, rng, {})

    def _rebuild(
        self, directory: Directory, target: str, rng: random.Random, contents: dict[int, Content]
    ) -> Directory:
        os.makedirs(target)
        names = dict(directory.durable)
        for change in directory.pending[: rng.randint(0, len(directory.pending))]:
            apply_entry_changes(names, change)
        for name, entry in names.items():
            path = os.path.join(target, name)
            if isinstance(entry, Directory):
                names[name] = self._rebuild(entry, path, rng, contents)
                continue
            if id(entry) not in contents:
                contents[id(entry)] = surviving_content(entry, rng)
            with open(path, "wb") as file:
                file.write(contents[id(entry)].data)
                file.truncate(contents[id(entry)].size)
            names[name] = replace(entry, durable=contents[id(entry)].copy(), pending=[], is_cached=False)
        return Directory(names, dict(names))


def apply_entry_changes(names: dict[str, Entry], change: dict[str, Entry | None]) -> None:
    """Apply one atomic change to a directory's entries."""
    for name, entry in change.items():
        if entry is None:
            names.pop(name, None)
        else:
            names[name] = entry


def surviving_content(inode: Inode, rng: random.Random) -> Content:
    """Return a file's content after a crash: a possibly torn prefix of its writes, or a subset with holes."""
    content = inode.durable.copy()
    if rng.random() < 0.25:
        for kind, position, data in inode.pending:
            is_lost = kind == "write" and rng.random() < 0.3
            content.apply([("size", position + len(data), b"") if is_lost else (kind, position, data)])
        return content
    count = rng.randint(0, len(inode.pending))
    content.apply(inode.pending[:count])
    if count < len(inode.pending) and inode.pending[count][0] == "write" and rng.random() < 0.5:
        kind, position, data = inode.pending[count]
        surviving_bytes = rng.randint(0, len(data))
        if rng.random() < 0.5:
            surviving_bytes -= surviving_bytes % SECTOR_BYTES
        content.apply([(kind, position, data[:surviving_bytes])])
    return content
