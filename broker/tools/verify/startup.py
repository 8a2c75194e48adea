"""Predicts the next startup by running the broker's own startup code on an overlay of the files.

No recovery rule is repeated here. A prediction is the difference between the real files and the overlay, together with
the damage or the error that the loader reports.

See docs/design/adr/0020-non-destructive-recovery.md.
"""

from __future__ import annotations

import logging
import os.path
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import cache
from typing import NamedTuple

from odradek.broker.coordinator.consistency import describe_log
from odradek.broker.metadata.errors import MetadataError
from odradek.broker.metadata.image import MetadataImage
from odradek.broker.metadata.loader import METADATA_LOG_KIND, metadata_log_path, open_metadata_log
from odradek.broker.tools.files import list_files
from odradek.broker.tools.verify.context import LogCheckContext
from odradek.broker.tools.verify.findings import StartupAction
from odradek.broker.tools.verify.overlay import OverlayFileSystem
from odradek.config.keys.extensions import UNSUPPORTED_FEATURES
from odradek.config.keys.security import STANDARD_AUTHORIZER
from odradek.config.views import BrokerConfig
from odradek.storage.checkpoints.metadata_files import MetaProperties
from odradek.storage.dirs.loader import LogDirLoader, LogFactory, LogToLoad
from odradek.storage.dirs.log_dir import LogDir
from odradek.storage.dirs.manager import LogManager
from odradek.storage.env.clock import SystemClock, SystemRng
from odradek.storage.env.fs import FileSystem
from odradek.storage.errors import StorageError, StorageFailure
from odradek.storage.journal.replay import JournalReplay
from odradek.storage.log.partition_log import PartitionLog
from odradek.storage.producers.state import DEFAULT_PRODUCER_ID_EXPIRATION_MS
from odradek.storage.segment.damage import DamagedRange
from odradek.storage.segment.names import INDEX_SUFFIXES, LOG_SUFFIX, SNAPSHOT_SUFFIX
from odradek.storage.stats import LoadProgress, StorageStats

DERIVED_SUFFIXES = (*INDEX_SUFFIXES, SNAPSHOT_SUFFIX)
"""The files that startup can rebuild from the batches."""


class Location(NamedTuple):
    """A byte of a segment. The locations of one log sort in log order."""

    path: str
    position: int


class StartupFailure(NamedTuple):
    """An error that startup raises, and its consequence."""

    action: StartupAction
    error: Exception


class LoadOutcome:
    """The predicted result of loading and recovering one log at startup.

    Args:
        overlay: The files after the log was loaded.
        directory: The partition directory.
        loaded: The log, which is closed here, or the reason why it was not loaded.

    Attributes:
        failure: Why the log was not loaded, if so. The following attributes are then empty.
        surviving: The result of `describe_log`.
        offsets: From the log start offset to the log end offset.
        leader_epochs: The (epoch, start offset) pairs.
        damage: The damage that the broker keeps and reports. A gap is located at the start of the next segment.
        restored: The batches that are corrected in place.
        truncation: The first byte that is removed from the end of the log, if any.
        has_quarantined_segments: Whether whole segments are moved to the quarantine.
        is_emptied: Whether all of them are, because the log ends below its start offset.
        removed_topic_ids: For the metadata log, the topics whose deletion startup replays.
    """

    def __init__(self, overlay: OverlayFileSystem, directory: str, loaded: PartitionLog | StartupFailure) -> None:
        self.overlay = overlay
        self.removed_topic_ids: frozenset[bytes] = frozenset()
        self.failure = loaded if isinstance(loaded, StartupFailure) else None
        self.surviving = None if isinstance(loaded, StartupFailure) else describe_log(loaded)
        self.offsets = range(-1, -1)
        self.leader_epochs: list[tuple[int, int]] = []
        self.damage: dict[Location, DamagedRange] = {}
        self.restored: set[Location] = set()
        self.truncation: Location | None = None
        self.has_quarantined_segments = self.is_emptied = False
        self._find_file_action = cache(self._compare_file)
        if isinstance(loaded, StartupFailure):
            return
        self.offsets = range(loaded.log_start_offset, loaded.log_end_offset)
        self.leader_epochs = loaded.epoch_entries()
        segments = list_files(overlay.base, directory, LOG_SUFFIX)
        for path, damage in loaded.damaged_ranges():
            next_path = None if damage.size else segments.get(damage.end_offset or -1)
            self.damage[Location(next_path, 0) if next_path else Location(path, damage.position)] = damage
        with suppress(StorageError):
            loaded.close()  # trims the preallocated indexes, so that they can be compared
        for path in segments.values():
            self.restored.update(Location(path, position) for position in overlay.written_positions(path))
        self.truncation = self._find_truncation(list(segments.values()))
        self.has_quarantined_segments = any(map(overlay.was_renamed, segments.values()))
        self.is_emptied = (
            self.has_quarantined_segments and not self.offsets and all(map(overlay.was_unlinked, segments.values()))
        )

    def _find_truncation(self, paths: list[str]) -> Location | None:
        overlay, truncation = self.overlay, None
        for path in reversed(paths):
            size = overlay.last_size(path)
            if size < overlay.base.file_size(path):
                return Location(path, size)
            if not overlay.was_unlinked(path) or (size and not overlay.was_renamed(path)):
                break  # kept, or replaced by other files that have its records
            truncation = Location(path, 0)
        return truncation

    def find_action(self, path: str, position: int | None) -> StartupAction | None:
        """Return what startup does to a byte of a file in the partition directory, or None if it does nothing."""
        if path.endswith(DERIVED_SUFFIXES):
            return None if self.failure else self._find_file_action(path)
        if self.failure:
            return self.failure.action
        if not path.endswith(LOG_SUFFIX):
            return None
        location = Location(path, position or 0)
        if self.truncation is not None and location >= self.truncation:
            return StartupAction.TRUNCATE if location == self.truncation else StartupAction.DISCARD
        if location in self.restored:
            return StartupAction.RESTORE
        if location in self.damage or any(
            start.path == path and kept.position <= location.position < kept.end_position and kept.size
            for start, kept in self.damage.items()
        ):
            return StartupAction.KEEP
        if self.overlay.was_unlinked(path) or 0 < self.overlay.last_size(path) <= location.position:
            return StartupAction.REMOVE
        return None

    def _compare_file(self, path: str) -> StartupAction | None:
        before, after = (fs.read_file(path) if fs.exists(path) else None for fs in (self.overlay.base, self.overlay))
        if before == after:
            is_obsolete = after is None and not self.overlay.exists(os.path.splitext(path)[0] + LOG_SUFFIX)
            return StartupAction.DISCARD if is_obsolete else None
        return StartupAction.REMOVE if after is None else StartupAction.REBUILD


def discover_logs(fs: FileSystem, path: str) -> LogDirLoader:
    """Return a loader that has read the checkpoints and the clean shutdown marker of a log directory."""
    loader = _create_loader(OverlayFileSystem(fs), path)
    with _without_logging():
        loader.discover_logs()
    return loader


def replay_journal(
    fs: FileSystem, path: str, *, rewrites_logs: bool, on_rewrite: Callable[[], None] = lambda: None
) -> JournalReplay:
    """Replay and remove a log directory's journal as startup does. This changes `fs`, so a prediction needs an overlay.

    Args:
        rewrites_logs: See `LogDirLoader.plan_replay`.
        on_rewrite: Called for each log that is rewritten.

    Raises:
        StorageFailure: The journal is still needed, because of an I/O error or a full disk.
    """
    loader = _create_loader(fs, path)
    with _without_logging():
        loader.discover_logs()
        loader.replay_journal(rewrites_logs=rewrites_logs, on_rewrite=on_rewrite)
    if loader.failure is not None or loader.log_dir.journal_replay.postponed:
        raise loader.failure or StorageFailure("no space to write the unflushed records", path)
    return loader.log_dir.journal_replay


def load_log(fs: FileSystem, context: LogCheckContext) -> LoadOutcome:
    """Load a log as startup does, and close it again. Blocks while recovery reads segments."""
    overlay = OverlayFileSystem(fs)
    to_load = LogToLoad(context.directory, context.tp, is_future=context.is_future)
    with _without_logging():
        _create_loader(overlay, os.path.dirname(context.directory), context).load(to_load, LoadProgress())
        if to_load.log is not None:
            return LoadOutcome(overlay, context.directory, to_load.log)
    if to_load.corruption is not None:
        action = StartupAction.ABANDON_MOVE if context.is_future else StartupAction.FAIL_PARTITION
        return LoadOutcome(overlay, context.directory, StartupFailure(action, to_load.corruption))
    assert to_load.failure is not None
    action = StartupAction.FAIL_DIRECTORY if isinstance(to_load.failure, StorageFailure) else StartupAction.FAIL_BROKER
    return LoadOutcome(overlay, context.directory, StartupFailure(action, to_load.failure))


def _create_loader(fs: FileSystem, path: str, context: LogCheckContext | None = None) -> LogDirLoader:
    def open_log(to_load: LogToLoad, loader: LogDirLoader, progress: LoadProgress) -> PartitionLog:
        assert context is not None
        factory = LogFactory(
            fs, SystemClock(), SystemRng(), producer_id_expiration_ms=DEFAULT_PRODUCER_ID_EXPIRATION_MS
        )
        return factory.load(to_load, context.config, context.parameters, progress)

    return LogDirLoader(fs, LogDir(fs, path), open_log)


def load_metadata(
    fs: FileSystem, log_dir: str, properties: MetaProperties, config: BrokerConfig, *, has_partition_logs: bool
) -> tuple[LoadOutcome, MetadataImage | None]:
    """Open and replay the metadata log as startup does.

    Args:
        log_dir: The log directory that holds the metadata log, or should hold it.

    Returns:
        The outcome, and the metadata unless startup fails.
    """
    overlay = OverlayFileSystem(fs)
    directory = LogDir(overlay, log_dir, METADATA_LOG_KIND)
    directory.properties, path = properties, metadata_log_path(directory)
    # The prediction is about the files, so assume a config that accepts the features in use.
    config = config._replace(
        node_id=properties.node_id,
        authorizer_class_name=STANDARD_AUTHORIZER,
        allow_unsupported=tuple(UNSUPPORTED_FEATURES),
    )
    try:
        with _without_logging():
            log = open_metadata_log(
                overlay,
                SystemClock(),
                SystemRng(),
                directory,
                properties.cluster_id,
                config,
                StorageStats(),
                lambda: has_partition_logs,
                rewrites_log=False,
            )
            image, _ = log.load()
            outcome = LoadOutcome(overlay, path, log.partition_log)
            outcome.removed_topic_ids = log.removed_ids
            return outcome, image
    except (MetadataError, StorageError, OSError) as error:
        return LoadOutcome(overlay, path, StartupFailure(StartupAction.FAIL_BROKER, error)), None


def open_log_dirs(fs: FileSystem, paths: Sequence[str], node_id: int) -> dict[str | None, StorageError]:
    """Run the startup steps that precede the loading of logs.

    Returns:
        The error for each directory that goes offline by its path, and the error that stops the broker under None.
    """
    logs = LogManager(OverlayFileSystem(fs), SystemClock(), SystemRng(), paths)
    errors: dict[str | None, StorageError] = {}
    with _without_logging():
        try:
            logs.open_dirs(node_id)
            for loader in logs.begin_loading(lambda tp: NotImplemented):
                loader.discover_logs()
                loader.mark_in_use()
            logs.resolve_duplicate_logs()
        except StorageError as error:
            errors[None] = error
        for loader in logs.loaders:
            if loader.failure is not None:
                loader.log_dir.fail(loader.failure)
    return errors | {log_dir.path: log_dir.failure for log_dir in logs.dirs if log_dir.failure is not None}


@contextmanager
def _without_logging() -> Iterator[None]:
    """Hide the broker's log messages, which would describe changes that are not made."""
    previous = logging.root.manager.disable
    logging.disable()
    try:
        yield
    finally:
        logging.disable(previous)
