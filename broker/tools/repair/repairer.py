"""Repairs a broker's log directories: verifies them, plans a repair for each finding, and applies the plan.

While files are being changed, a log directory contains REPAIR_IN_PROGRESS_FILE, which lists the logs under repair.
After a crash it stops the broker from starting on partly rebuilt indexes, and makes the next repair redo those logs.
"""

from __future__ import annotations

import os.path
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress

from odradek.broker.metadata.errors import CorruptMetadata
from odradek.broker.metadata.snapshot import BOOTSTRAP_FILE, bootstrap_paths
from odradek.broker.tools.repair.log import LogRepair, list_marked_segments
from odradek.broker.tools.repair.metadata import plan_snapshots
from odradek.broker.tools.repair.plan import Change, RepairError, replace_saving_original
from odradek.broker.tools.verify.context import LogCheckContext, LogCheckResult, LogContentType
from odradek.broker.tools.verify.directory import LogDirContents
from odradek.broker.tools.verify.findings import Finding
from odradek.broker.tools.verify.verifier import LogDirVerifier, VerificationReport
from odradek.storage.checkpoints.checkpoint_file import format_offsets, replace_file
from odradek.storage.checkpoints.metadata_files import (
    format_partition_metadata,
    is_same_topic_id,
    read_partition_metadata,
)
from odradek.storage.env.fs import FileSystem
from odradek.storage.errors import CorruptCheckpoint
from odradek.storage.segment import names
from odradek.storage.types import TopicPartition

_UNREPAIRABLE = (
    *("identity", "duplicate-log", "missing-log", "unreadable", "unsupported-cluster"),
    *("producer-sequence", "producer-epoch", "record-timestamps"),  # these batches are intact
    *("remote-catalog", "remote-gap", "journal", "journal-kept"),
)
_REPAIRED_AFTER_CRASH = ("batch-", "segment-", "index-", "timeindex-", "txnindex", "snapshot")
"""Prefixes of the info findings that are repaired too. Startup would drop the intact batches after unflushed damage."""


@contextmanager
def lock_log_dirs(fs: FileSystem, paths: Sequence[str]) -> Iterator[None]:
    """Keep brokers and other repairs out of log directories.

    Args:
        paths: Absolute paths of the log directories.

    Raises:
        RepairError: A path is not a log directory, or is in use.
    """
    with ExitStack() as locks:
        for path in paths:
            if not fs.exists(os.path.join(path, names.META_PROPERTIES)):
                raise RepairError(f"{path} is not a log directory: it has no {names.META_PROPERTIES}")
            try:
                locks.callback(fs.lock(os.path.join(path, names.LOCK_FILE)).release)
            except BlockingIOError:
                raise RepairError(f"{path} is in use by a broker or another repair; stop it first") from None
        yield


class LogDirRepairer:
    """Repairs what a verifier found. The caller holds the directory locks. `plan` only reads, and `apply` writes.

    Args:
        verifier: A verifier that has run. For `apply`, it must have been created after `replay_journals`.
        accept_metadata_loss: Whether to reconstruct the cluster metadata if some of it is lost.
    """

    def __init__(self, verifier: LogDirVerifier, report: VerificationReport, *, accept_metadata_loss: bool) -> None:
        self._fs = verifier.replayed_fs
        self._verifier = verifier
        self._report = report
        self._accept_metadata_loss = accept_metadata_loss
        self._changes: list[Change] = []
        self._files: dict[str, bytes | None] = {}  # new contents of small files; None removes a file
        self._checkpoints: dict[str, bytes] = {}
        self.logs: list[LogRepair] = []

    def plan(self, on_progress: Callable[[int], None]) -> list[Change]:
        """Decide what to change.

        Args:
            on_progress: Called with the number of bytes read since the previous call.

        Returns:
            The changes, and the damage that cannot be repaired.

        Raises:
            RepairError: A meta.properties file or the only copy of the bootstrap records is corrupt, or the directories
                belong to different brokers.
            OSError: A file cannot be read.
        """
        findings: dict[str, list[Finding]] = {}
        for finding in self._report.findings:
            if finding.kind == "identity":
                raise RepairError(f"{finding.path}: {finding.description}; correct or restore this file first")
            if finding.kind == "restore-interrupted":
                raise RepairError(f"{finding.path}: a restore was interrupted; {finding.description}")
            if finding.is_error and finding.kind in _UNREPAIRABLE:
                self._changes.append(Change("unrepaired", finding.path, finding.description, finding.position))
            elif finding.kind == "journal-replay":
                self._changes.append(Change("restored", finding.path, finding.description))
            elif finding.is_error or finding.kind.startswith(_REPAIRED_AFTER_CRASH):
                directory = finding.path if self._fs.is_dir(finding.path) else os.path.dirname(finding.path)
                findings.setdefault(directory, []).append(finding)
        results = {result.directory: result for result in self._report.results}
        for log_dir in self._verifier.log_dirs:
            end_offsets = {}
            interrupted = self._read_interrupted(log_dir.path)
            for log in log_dir.logs:
                result, found = results.get(log.path), findings.get(log.path, [])
                if log.dir_suffix and any(finding.is_error for finding in found):
                    self._changes.append(Change("unrepaired", log.path, "damaged copy from an unfinished move"))
                if result is None or log.dir_suffix:
                    continue
                if not result.segment_count and self._report_copies(log.tp, log.path):
                    continue
                context = self._verifier.build_context(log_dir, log)._replace(may_have_gaps=result.may_have_gaps)
                try:
                    is_interrupted = os.path.basename(log.path) in interrupted
                    end_offsets[log.tp] = self._plan_log(context, result, found, is_interrupted, on_progress)
                except (RepairError, CorruptMetadata, OSError) as error:
                    self._changes.append(Change("unrepaired", log.path, str(error)))
            for log in self._verifier.lost_logs:
                if os.path.dirname(log.path) == log_dir.path and not self._report_copies(log.tp, log.path):
                    repair = LogRepair(self._fs, self._verifier.build_context(log_dir, log))
                    repair.plan(on_progress)
                    self.logs.append(repair)
                    self._changes += repair.changes
            self._plan_log_dir(log_dir, {finding.path for finding in findings.get(log_dir.path, ())}, end_offsets)
            self._check_bootstrap_records(log_dir.path)
        return self._changes

    def _check_bootstrap_records(self, log_dir: str) -> None:
        """Without its damaged bootstrap records, a new broker would start with default levels and without its users."""
        if self._accept_metadata_loss or self._verifier.is_bootstrapped:
            return
        for path in bootstrap_paths(os.path.join(log_dir, f"{names.CLUSTER_METADATA_TOPIC}-0")):
            if path in self._files:
                raise RepairError(
                    f"{path} is damaged, and may have the only copy of the initial feature levels and users; "
                    "restore it, or pass all log directories and --accept-metadata-loss"
                )

    def _read_interrupted(self, log_dir: str) -> list[str]:
        path = os.path.join(log_dir, names.REPAIR_IN_PROGRESS_FILE)
        return self._fs.read_file(path).decode("latin-1").split() if self._fs.exists(path) else []

    def _plan_log(
        self,
        context: LogCheckContext,
        result: LogCheckResult,
        findings: list[Finding],
        is_interrupted: bool,
        on_progress: Callable[[int], None],
    ) -> int:
        """Plan the repair of a log if it needs one, and return its end offset."""
        fs, kinds = self._fs, {finding.kind for finding in findings}
        if "partition-metadata" in kinds:
            kinds.remove("partition-metadata")
            self._plan_topic_id(context)
        is_damaged = result.is_corrupt or context.parameters.recovery_point > result.end_offset
        is_damaged = is_damaged or (
            not result.segment_count and context.parameters.high_watermark > context.log_start_offset
        )
        if not (kinds or is_interrupted or is_damaged or list_marked_segments(fs, context.directory)):
            return result.end_offset
        if any(entry.name.endswith(names.SWAP_SUFFIX) for entry in fs.list_dir(context.directory)):
            raise RepairError("a compaction was interrupted; start and stop the broker to complete it")
        log = LogRepair(self._fs, context, result.kept_end_offset)
        if not log.segments and context.content_type is LogContentType.METADATA:
            name = names.segment_file_name(max(log.recorded_end_offsets, default=0), names.LOG_SUFFIX)
            raise RepairError(f"all segments are missing; restore them, or create an empty file {name}")
        log.plan(on_progress)
        if context.content_type is LogContentType.METADATA:
            self._files |= plan_snapshots(
                fs, log, self._verifier.log_dirs, self._verifier.catalog, accept_loss=self._accept_metadata_loss
            )
            if "quorum-state" in kinds:
                path = os.path.join(context.directory, names.QUORUM_STATE)
                self._plan_file(path, None, "startup takes the quorum epoch from the log")
        self.logs.append(log)
        self._changes += log.changes
        return log.end_offset

    def _report_copies(self, tp: TopicPartition, path: str) -> bool:
        """Report whether a lost log has a `-delete` copy, which startup would delete once an empty log exists."""
        if copies := self._verifier.find_copies(tp):
            description = f"the log is lost, but has an earlier copy to restore or remove: {', '.join(copies)}"
            self._changes.append(Change("unrepaired", path, description))
        return bool(copies)

    def _plan_topic_id(self, context: LogCheckContext) -> None:
        """Correct partition.metadata, unless the log may belong to a deleted topic of the same name."""
        path, stored, expected = os.path.join(context.directory, names.PARTITION_METADATA), None, context.topic_id
        with suppress(CorruptCheckpoint):
            stored = read_partition_metadata(self._fs, context.directory)
        if expected is None:
            self._plan_file(path, None, "startup takes the topic id from the metadata")
        elif stored and any(stored) and not is_same_topic_id(stored, expected):
            self._changes.append(Change("unrepaired", path, "the log has the id of another topic"))
        else:
            self._plan_file(path, format_partition_metadata(expected), "topic id")

    def _plan_log_dir(self, log_dir: LogDirContents, damaged: set[str], end_offsets: dict[TopicPartition, int]) -> None:
        if (path := os.path.join(log_dir.path, BOOTSTRAP_FILE)) in damaged:
            self._plan_file(path, None, "corrupt, and needed only for the first startup")
        if (path := os.path.join(log_dir.path, names.CLEAN_SHUTDOWN_FILE)) in damaged:
            self._plan_file(path, b"", "clean shutdown marker")
        for name, stored in log_dir.checkpoints.items():
            path = os.path.join(log_dir.path, name)
            offsets, description = dict(stored) or dict(self._salvage_checkpoint(path)), "checkpoint"
            for tp, offset in offsets.items():
                if offset < 0 or (
                    offset > end_offsets.get(tp, offset) and (path in damaged or log_dir.had_clean_shutdown)
                ):
                    # Too high a log start offset would delete records, and a cleaner offset would skip them.
                    is_end = name in (names.RECOVERY_POINT_CHECKPOINT, names.HIGH_WATERMARK_CHECKPOINT)
                    offsets[tp] = end_offsets.get(tp, 0) if is_end else 0
                    if name == names.LOG_START_CHECKPOINT:
                        description += f"; {tp} starts at its first segment, including any records that were deleted"
            if offsets != stored or (path in damaged and not stored):
                self._checkpoints[path] = format_offsets(offsets)
                self._changes.append(Change("rebuilt", path, description))

    def _salvage_checkpoint(self, path: str) -> Iterator[tuple[TopicPartition, int]]:
        with suppress(FileNotFoundError):
            for line in self._fs.read_file(path).splitlines():
                with suppress(ValueError):
                    topic, partition, offset = line.decode("ascii").split()
                    yield TopicPartition(topic, int(partition)), int(offset)

    def _plan_file(self, path: str, content: bytes | None, description: str) -> None:
        self._files[path] = content
        self._changes.append(Change("removed" if content is None else "rebuilt", path, description))

    def apply(self, on_progress: Callable[[int], None]) -> None:
        """Make the planned changes durably.

        Args:
            on_progress: Called with 1 after each of `logs`.

        Raises:
            OSError, StorageError: A write failed. The repair must be run again.
        """
        fs = self._fs
        markers = []
        for log_dir in self._verifier.log_dirs:
            paths = [os.path.split(log.context.directory) for log in self.logs]
            log_names = {name for parent, name in paths if parent == log_dir.path}
            unfinished = {
                name
                for name in self._read_interrupted(log_dir.path)
                if name not in log_names and fs.exists(os.path.join(log_dir.path, name))
            }
            marker = os.path.join(log_dir.path, names.REPAIR_IN_PROGRESS_FILE)
            if log_names:
                replace_file(fs, marker, "\n".join(sorted(log_names | unfinished)).encode())
            if not unfinished:
                markers.append(marker)
        # A reconstructed snapshot comes first, because the placeholders in the metadata log hide the loss.
        for path, content in self._files.items():
            replace_saving_original(fs, path, content)
        for log in self.logs:
            log.apply()
            on_progress(1)
        for path, content in self._checkpoints.items():
            replace_saving_original(fs, path, content)
        for marker in markers:
            fs.unlink(marker)
            fs.sync_dir(os.path.dirname(marker))
