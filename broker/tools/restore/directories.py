"""Claims the log directories for a restore or an export, and keeps a broker from starting on an incomplete one.

RESTORE_IN_PROGRESS_FILE is written to the metadata directory before any other file and is removed last. It lists the
ids of the directories being written, which are the only ones that the next restore may empty.
"""

from __future__ import annotations

import os.path
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path

from odradek.broker.tools.inventory import Progress
from odradek.broker.tools.restore.plan import RestoreError
from odradek.config.views import BrokerConfig
from odradek.protocol.uuids import format_uuid
from odradek.storage.checkpoints.checkpoint_file import TMP_SUFFIX, replace_file
from odradek.storage.checkpoints.metadata_files import read_meta_properties, write_clean_shutdown
from odradek.storage.dirs.log_dir import LogDir
from odradek.storage.dirs.manager import normalize_path
from odradek.storage.dirs.reconciliation import ensure_distinct_dirs
from odradek.storage.env.clock import SystemRng
from odradek.storage.env.fs import DirEntry, FileSystem
from odradek.storage.errors import CorruptCheckpoint
from odradek.storage.segment.names import LOCK_FILE, META_PROPERTIES, RESTORE_IN_PROGRESS_FILE

_IGNORED_NAMES = (
    *(LOCK_FILE, "lost+found", RESTORE_IN_PROGRESS_FILE),
    *(RESTORE_IN_PROGRESS_FILE + TMP_SUFFIX, META_PROPERTIES + TMP_SUFFIX),
)
_RESTORE_ADVICE = "pass --catalog-only if only the catalog is damaged"


class TargetDirs:
    """The directories of `log.dirs` and `metadata.log.dir`, which need not exist.

    Raises:
        InconsistentDirs: A directory is listed twice.
    """

    def __init__(self, fs: FileSystem, config: BrokerConfig, *, not_empty_advice: str = _RESTORE_ADVICE) -> None:
        self._fs = fs
        self._not_empty_advice = not_empty_advice
        self._node_id = config.node_id
        self.log_dirs = [LogDir(fs, normalize_path(path)) for path in config.log_dirs]
        by_path = {log_dir.path: log_dir for log_dir in self.log_dirs}
        path = normalize_path(config.metadata_log_dir)
        self.metadata_dir = by_path.setdefault(path, LogDir(fs, path))
        ensure_distinct_dirs(fs, self.log_dirs)
        self.all = list(by_path.values())
        self._marker_path = os.path.join(path, RESTORE_IN_PROGRESS_FILE)

    @contextmanager
    def lock(self, *, create: bool) -> Iterator[None]:
        """Keep brokers and other tools out, or raise RestoreError. Without `create`, no file is created."""
        with ExitStack() as locks:
            for log_dir in self.all:
                path = os.path.join(log_dir.path, LOCK_FILE)
                if create:
                    self._fs.make_dirs(log_dir.path)
                try:
                    if create or self._fs.exists(path):
                        locks.callback(self._fs.lock(path).release)
                except BlockingIOError:
                    raise RestoreError(f"{log_dir.path} is in use by a broker or another tool; stop it first") from None
            yield

    @contextmanager
    def write(self, cluster_id: str) -> Iterator[None]:
        """Create, lock and format the directories. If the block fails, remove everything that the restore created."""
        self.check_empty()  # before `lock` creates a file
        lock_files = [Path(log_dir.path, LOCK_FILE) for log_dir in self.all]
        missing = {path for file in lock_files for path in (file, *file.parents) if not os.path.lexists(path)}
        try:
            with self.lock(create=True):
                self.check_empty()  # from here on, the contents belong to this restore
                try:
                    self.begin(cluster_id)
                    yield
                except BaseException:
                    with suppress(OSError):  # the marker then stays, and keeps a broker from starting
                        self._discard()
                    raise
        except BaseException:
            for path in sorted(missing, reverse=True):
                with suppress(OSError):  # another process is using it
                    if path in lock_files:
                        lock = self._fs.lock(str(path))
                        path.unlink()
                        lock.release()
                    else:
                        path.rmdir()
            raise

    def _discard(self) -> None:
        for log_dir in self.all:
            self._empty(log_dir.path)
            self._fs.unlink(os.path.join(log_dir.path, META_PROPERTIES + TMP_SUFFIX))
        self._fs.unlink(self._marker_path + TMP_SUFFIX)
        self._fs.unlink(self._marker_path)

    def check_empty(self) -> None:
        """Raise RestoreError if a directory has files that an interrupted restore did not write."""
        ids = self._fs.read_file(self._marker_path).decode("latin-1") if self._fs.exists(self._marker_path) else ""
        for log_dir in self.all:
            if not (entries := self._list(log_dir.path)):
                continue
            with suppress(CorruptCheckpoint):
                properties = read_meta_properties(self._fs, log_dir.path)
                if properties and properties.directory_id and format_uuid(properties.directory_id) in ids.split():
                    continue
            raise RestoreError(
                f"{log_dir.path} is not empty: it contains {entries[0].name}; move its contents elsewhere (even a "
                f"failed startup creates files), or {self._not_empty_advice}"
            )

    def begin(self, cluster_id: str) -> None:
        """Remove what an interrupted restore wrote, and format the directories. Requires `lock`."""
        self.check_empty()
        for log_dir in self.all:
            self._fs.sync_dir(os.path.dirname(log_dir.path))
            self._empty(log_dir.path)
            log_dir.init_meta_properties(cluster_id, self._node_id, SystemRng())
        ids = "".join(f"{format_uuid(log_dir.directory_id)}\n" for log_dir in self.all)
        replace_file(self._fs, self._marker_path, ids.encode())
        for log_dir in self.all:
            log_dir.persist_meta_properties()

    def commit(self, progress: Progress) -> None:
        """Make all files durable, and then allow a broker to start. All logs must be closed."""
        for log_dir in self.all:
            with progress("syncing", len(self._fs.list_dir(log_dir.path))) as counter:
                sync_tree(self._fs, log_dir.path, counter.advance)
            write_clean_shutdown(self._fs, log_dir.path, -1)
        self._fs.unlink(self._marker_path)
        self._fs.sync_dir(self.metadata_dir.path)

    def _list(self, path: str) -> list[DirEntry]:
        """Return a directory's entries, except those that a new directory may have and nested target directories."""
        return [
            entry
            for entry in (self._fs.list_dir(path) if self._fs.exists(path) else ())
            if entry.name not in _IGNORED_NAMES
            and not any(f"{other.path}/".startswith(os.path.join(path, entry.name, "")) for other in self.all)
        ]

    def _empty(self, path: str) -> None:
        # meta.properties is removed last, because it identifies the directory if this restore is interrupted too.
        for entry in self._list(path):
            child = os.path.join(path, entry.name)
            if entry.is_dir:
                self._empty(child)
                self._fs.remove_dir(child)
            elif entry.name != META_PROPERTIES:
                self._fs.unlink(child)
        self._fs.sync_dir(path)
        self._fs.unlink(os.path.join(path, META_PROPERTIES))
        self._fs.sync_dir(path)


def sync_tree(fs: FileSystem, path: str, on_entry: Callable[[], None] = lambda: None) -> None:
    """Make a directory and everything in it durable. `on_entry` is called for each of its own entries."""
    for entry in fs.list_dir(path):
        on_entry()
        child = os.path.join(path, entry.name)
        if entry.name in _IGNORED_NAMES:
            continue  # closing the lock file would release the lock
        if entry.is_dir:
            sync_tree(fs, child)
        else:
            with closing(fs.open(child)) as file:
                file.sync()
    fs.sync_dir(path)
