"""Verifies a set of log directories, checking logs in parallel worker processes.

Processes are used because CRC and record checks are CPU-bound. Each worker is forked, so it inherits the list of logs.
The parent assigns a log to a worker by sending the log's position in that list over a pipe, and the worker sends back
progress and results. EOF on the pipe notifies the parent that the worker has died.

Damage is "recoverable" if a crash explains it and the next startup repairs it. Recoverable damage is reported with the
severity "info", and all other damage with the severity "error".
"""

from __future__ import annotations

import multiprocessing
import os.path
import signal
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import suppress
from functools import cached_property
from multiprocessing.connection import Connection, wait
from multiprocessing.context import ForkProcess
from typing import NamedTuple

from odradek.broker.tools.offline.verify.catalog import (
    RemoteTier,
    check_tiers,
    find_remote_log,
    read_catalog,
)
from odradek.broker.tools.offline.verify.context import COMPACTED_TOPICS, LogCheckContext, LogCheckResult
from odradek.broker.tools.offline.verify.directory import (
    DiscoveredLog,
    LogDirContents,
    check_checkpoint_offsets,
    check_meta_properties,
    is_locked,
    is_partition_dir,
    read_log_dir,
)
from odradek.broker.tools.offline.verify.findings import Finding, FindingCollector
from odradek.broker.tools.offline.verify.log import LogChecker
from odradek.broker.tools.offline.verify.metadata import MetadataDirChecker, ReplayedMetadata
from odradek.storage.checkpoints.flush_state import read_flushed_offset
from odradek.storage.env.fs import FileSystem
from odradek.storage.errors import CorruptCatalog, ForeignCatalog
from odradek.storage.remote.catalog_log import CATALOG_PARTITION, CatalogReplay
from odradek.storage.segment.names import (
    CLEANER_CHECKPOINT,
    CLUSTER_CACHE_FILE,
    CLUSTER_METADATA_TOPIC,
    LOG_SUFFIX,
    parse_partition_dir,
    partition_dir_name,
)
from odradek.storage.types import TopicPartition

_PROGRESS_INTERVAL_BYTES = 4 << 20
"""Number of bytes a worker reads between progress reports."""

LogResultAndFindings = tuple[LogCheckResult, list[Finding]]

_METADATA_PARTITION = TopicPartition(CLUSTER_METADATA_TOPIC, 0)


class WorkerDiedError(Exception):
    """A worker process exited prematurely, for example because the system ran out of memory."""


def check_logs(
    fs: FileSystem, contexts: Sequence[LogCheckContext], jobs: int, on_progress: Callable[[int], None]
) -> Iterator[LogResultAndFindings]:
    """Check logs in up to `jobs` processes and yield each log's result and findings when it is done.

    Raises:
        WorkerDiedError: A worker process died.
    """
    if jobs <= 1 or len(contexts) <= 1:
        for context in contexts:
            yield _check_log(fs, context, on_progress)
        return
    workers = _start_workers(fs, contexts, min(jobs, len(contexts)))
    try:
        yield from _collect_results(list(workers), len(contexts), on_progress)
    finally:
        for pipe, process in workers.items():
            pipe.close()
            process.terminate()
            process.join()


def _check_log(fs: FileSystem, context: LogCheckContext, on_progress: Callable[[int], None]) -> LogResultAndFindings:
    findings = FindingCollector()
    result = LogChecker(fs, context, findings, on_progress).run()
    return result, findings.to_list()


def _start_workers(
    fs: FileSystem, contexts: Sequence[LogCheckContext], worker_count: int
) -> dict[Connection, ForkProcess]:
    fork_context = multiprocessing.get_context("fork")
    workers: dict[Connection, ForkProcess] = {}
    for _ in range(worker_count):
        parent_pipe, child_pipe = fork_context.Pipe()
        process = fork_context.Process(
            target=_run_worker, args=(fs, contexts, child_pipe, [*workers, parent_pipe]), daemon=True
        )
        process.start()
        child_pipe.close()  # otherwise the parent would never see EOF
        workers[parent_pipe] = process
    return workers


def _collect_results(
    pipes: list[Connection], log_count: int, on_progress: Callable[[int], None]
) -> Iterator[LogResultAndFindings]:
    """Dispatch logs to idle workers and yield their results."""
    log_numbers = iter(range(log_count))
    for pipe in pipes:
        pipe.send(next(log_numbers))
    remaining = log_count
    while remaining:
        ready = wait(pipes)
        for pipe in [candidate for candidate in pipes if candidate in ready]:
            try:
                message: int | LogResultAndFindings = pipe.recv()
            except EOFError:
                raise WorkerDiedError from None
            if isinstance(message, int):
                on_progress(message)
                continue
            remaining -= 1
            next_log_number = next(log_numbers, None)
            if next_log_number is not None:
                pipe.send(next_log_number)
            yield message


def _run_worker(
    fs: FileSystem, contexts: Sequence[LogCheckContext], pipe: Connection, inherited_pipes: list[Connection]
) -> None:
    """Check logs on request until the pipe closes. The parent process handles Ctrl-C."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    for other in inherited_pipes:
        other.close()
    unreported_bytes = 0

    def on_progress(byte_count: int) -> None:
        nonlocal unreported_bytes
        unreported_bytes += byte_count
        if unreported_bytes >= _PROGRESS_INTERVAL_BYTES:
            pipe.send(unreported_bytes)
            unreported_bytes = 0

    try:
        while True:
            outcome = _check_log(fs, contexts[pipe.recv()], on_progress)
            pipe.send(unreported_bytes)
            unreported_bytes = 0
            pipe.send(outcome)
    except (EOFError, BrokenPipeError):
        return


class VerificationError(Exception):
    """Verification could not start or finish. Corruption is reported as a finding instead."""


class VerificationReport(NamedTuple):
    """The findings and per-log results of a verification."""

    findings: list[Finding]
    results: list[LogCheckResult]
    remote_tier: RemoteTier | None = None
    """None if the cluster metadata or the catalog is damaged or not among the checked directories."""

    @property
    def error_count(self) -> int:
        """Number of findings that are errors."""
        return sum(finding.is_error for finding in self.findings)


class LogDirVerifier:
    """Verifies a broker's log directories. Each instance runs once.

    Args:
        fs: File system.
        paths: Log directories or individual partition directories.
        topics: Topics to check. Empty means all.
        jobs: Maximum number of worker processes. 1 checks logs in this process.
        force: Whether to check directories that a running broker has locked.

    Raises:
        VerificationError: A directory is unreadable, or is locked and `force` is not set.
    """

    def __init__(
        self,
        fs: FileSystem,
        paths: Sequence[str],
        *,
        topics: Collection[str] = (),
        jobs: int = 1,
        force: bool = False,
    ) -> None:
        self._fs = fs
        self._topics = frozenset(topics)
        self._jobs = jobs
        self._findings = FindingCollector()
        self._metadata = ReplayedMetadata()
        self.catalog: CatalogReplay | None = None  # set by `run`
        # Paths that name a single partition directory. The other logs in the same log directory are not checked.
        self._standalone_partition_dirs: list[str] = []
        self.log_dirs: list[LogDirContents] = []
        self.lost_logs: list[DiscoveredLog] = []  # had records, but have no directory; set by `run`
        self._results: list[LogCheckResult] = []
        self._scan_paths(paths, force=force)

    def _scan_paths(self, paths: Sequence[str], *, force: bool) -> None:
        for path in dict.fromkeys(os.path.abspath(path) for path in paths):
            try:
                if is_partition_dir(self._fs, path):
                    self._standalone_partition_dirs.append(path)
                    directory = os.path.dirname(path)
                else:
                    directory = path
                    self._fs.list_dir(path)
            except OSError as error:
                raise VerificationError(f"cannot read {path}: {error.strerror}") from error
            if self._fs.exists(os.path.join(directory, CLUSTER_CACHE_FILE)):
                raise VerificationError(
                    f"{directory} is the cache of a cluster, not its data; restart the broker to discard it"
                )
            if not force and is_locked(directory):
                raise VerificationError(
                    f"{directory} is in use by a broker; stop it, verify a copy, or use --force and expect "
                    "false positives for writes in progress"
                )
            if directory == path:
                self.log_dirs.append(read_log_dir(self._fs, path, self._findings))

    @property
    def size_bytes(self) -> int:
        """Total size of the segments to check."""
        partition_dirs = [log.path for directory in self.log_dirs for log in directory.logs if self._is_selected(log)]
        return sum(
            _log_size_bytes(self._fs, partition_dir)
            for partition_dir in (*partition_dirs, *self._standalone_partition_dirs)
        )

    def run(self, on_progress: Callable[[int], None] = lambda count: None) -> VerificationReport:
        """Run all checks. I/O errors are recorded as findings instead of being raised.

        Args:
            on_progress: Called with the number of bytes read since the previous call.

        Returns:
            The report, with findings sorted by path and position.

        Raises:
            VerificationError: A worker process died.
        """
        check_meta_properties(self.log_dirs, self._findings)
        self._read_metadata(on_progress)
        self._read_catalog()
        contexts = [
            self.build_context(directory, log)
            for directory in self.log_dirs
            for log in self._selected_topic_logs(directory)
        ]
        contexts += [self._build_standalone_context(path) for path in self._standalone_partition_dirs]
        try:
            for result, log_findings in check_logs(self._fs, contexts, self._jobs, on_progress):
                self._results.append(result)
                self._findings.extend(log_findings)
        except WorkerDiedError as error:
            raise VerificationError("a worker process exited unexpectedly; retry with --jobs 1") from error
        self._check_log_placement()
        remote_tier = self._check_remote_tier(contexts)
        for directory in self.log_dirs:
            results = {
                result.tp: result for result in self._results if os.path.dirname(result.directory) == directory.path
            }
            check_checkpoint_offsets(directory, results, self._findings, all_topics_checked=not self._topics)
        findings = sorted(self._findings.to_list(), key=lambda finding: (finding.path, finding.position or 0))
        return VerificationReport(findings, self._results, remote_tier)

    def _is_selected(self, log: DiscoveredLog) -> bool:
        return not self._topics or log.tp.topic in self._topics

    def _selected_topic_logs(self, directory: LogDirContents) -> list[DiscoveredLog]:
        """Return the logs that match the topic filter, except the metadata log, which is checked separately."""
        return [log for log in directory.logs if self._is_selected(log) and log.tp != _METADATA_PARTITION]

    # --- the cluster's metadata

    def _read_metadata(self, on_progress: Callable[[int], None]) -> None:
        """Check and replay the metadata log. Its findings are dropped if the topic filter excludes
        `__cluster_metadata`.
        """
        for directory in self.log_dirs:
            for log in directory.logs:
                if log.tp == _METADATA_PARTITION and not log.dir_suffix:
                    self._read_metadata_log(directory, log, on_progress)

    def _read_metadata_log(
        self, directory: LogDirContents, log: DiscoveredLog, on_progress: Callable[[int], None]
    ) -> None:
        is_selected = self._is_selected(log)
        findings = self._findings if is_selected else FindingCollector()
        # The recovery point is left at 0, because after an unclean shutdown the whole metadata log is recovered.
        flushed_offset = self._read_flushed_offset(directory, log)
        context = LogCheckContext(log.tp, log.path, directory.had_clean_shutdown, flushed_offset=flushed_offset)
        checker = LogChecker(self._fs, context, findings, on_progress if is_selected else lambda count: None)
        result = checker.run()
        try:
            snapshot_end_offset, snapshot_records = MetadataDirChecker(self._fs, log.path, findings).run(
                result.start_offset
            )
        except OSError as error:
            findings.add_io_error(log.path, error)
            return
        if is_selected:
            self._results.append(result)
        self._metadata.replay(snapshot_records)
        self._metadata.replay(
            (offset, record) for offset, record in checker.metadata_records if offset >= snapshot_end_offset
        )
        self._metadata.is_complete = not result.is_corrupt and snapshot_end_offset >= result.start_offset

    # --- the remote tier

    @cached_property
    def _has_catalog_log(self) -> bool:
        return any(log.tp == CATALOG_PARTITION for directory in self.log_dirs for log in directory.logs)

    def _read_catalog(self) -> None:
        """Set `catalog`, unless it is damaged, was written by Kafka or is in a directory that was not passed."""
        if self._metadata.is_complete and CATALOG_PARTITION.topic not in self._metadata.topic_ids():
            self.catalog = CatalogReplay(0)
            return
        logs = [log for directory in self.log_dirs for log in directory.logs if log.tp.topic == CATALOG_PARTITION.topic]
        if any(log.tp.partition and _log_size_bytes(self._fs, log.path) for log in logs):
            return  # only Kafka uses the other partitions
        for directory in self.log_dirs:
            for log in directory.logs:
                if log.tp == CATALOG_PARTITION and not log.dir_suffix:
                    try:
                        self.catalog = read_catalog(self._fs, self.build_context(directory, log))
                    except ForeignCatalog:
                        return
                    except (CorruptCatalog, OSError) as error:
                        self._findings.add_error("remote-catalog", log.path, str(error))

    def _check_remote_tier(self, contexts: Sequence[LogCheckContext]) -> RemoteTier | None:
        """Check that each tiered log has every offset in one of its tiers."""
        properties = next((d.meta_properties for d in self.log_dirs if d.meta_properties), None)
        if self.catalog is None or properties is None or not self._metadata.is_complete:
            return None
        tier = RemoteTier(properties.cluster_id, self.catalog, [])
        results = {result.directory: result for result in self._results}
        for context in contexts:
            if context.is_tiered and os.path.basename(context.directory) == str(context.tp):  # not a future log
                local_start_offset = results[context.directory].start_offset
                tier.segments.extend(check_tiers(self.catalog, context, local_start_offset, self._findings))
        return tier

    # --- logs

    def build_context(self, directory: LogDirContents, log: DiscoveredLog) -> LogCheckContext:
        """Return the expected state of a `log` in `directory`. Requires that `run` has read the metadata."""
        may_have_gaps = (
            log.tp.topic in COMPACTED_TOPICS
            or self._metadata.is_compacted(log.tp.topic)
            or log.tp in directory.checkpoints[CLEANER_CHECKPOINT]
        )
        topic_id = self._metadata.topic_ids().get(log.tp.topic) if self._metadata.is_complete else None
        had_clean_shutdown = directory.had_clean_shutdown and not log.dir_suffix
        context = LogCheckContext(
            log.tp,
            log.path,
            had_clean_shutdown,
            directory.recovery_point(log.tp),
            directory.log_start_offset(log.tp),
            may_have_gaps,
            topic_id,
            self._read_flushed_offset(directory, log),
            log.tp.topic in self._metadata.tiered_topics or (self._has_catalog_log and not self._metadata.is_complete),
        )
        if self.catalog is None or not context.is_tiered:
            return context
        return context._replace(remote=find_remote_log(self.catalog, context))

    def _read_flushed_offset(self, directory: LogDirContents, log: DiscoveredLog) -> int:
        flushed = None
        if not directory.had_clean_shutdown and not log.dir_suffix:
            with suppress(OSError):  # the check of the log reports an unreadable directory
                flushed = read_flushed_offset(self._fs, log.path)
        return 0 if flushed is None else flushed.offset

    def _build_standalone_context(self, path: str) -> LogCheckContext:
        """Build the context for a partition directory that was passed without its log directory.

        Checkpoints are read from the parent directory. If the parent has no meta.properties, the partition was probably
        copied out of its log directory, and a clean shutdown is assumed.
        """
        parsed = parse_partition_dir(os.path.basename(path))
        assert parsed is not None, path
        tp = parsed.tp or TopicPartition(os.path.basename(path), 0)
        directory = read_log_dir(self._fs, os.path.dirname(path), FindingCollector())
        had_clean_shutdown = (directory.had_clean_shutdown or directory.meta_properties is None) and not parsed.suffix
        may_have_gaps = tp.topic in COMPACTED_TOPICS or tp in directory.checkpoints[CLEANER_CHECKPOINT]
        return LogCheckContext(
            tp, path, had_clean_shutdown, directory.recovery_point(tp), directory.log_start_offset(tp), may_have_gaps
        )

    def find_copies(self, tp: TopicPartition) -> list[str]:
        """Return the `-delete` directories that hold records of `tp`. Requires that `run` has read the metadata."""
        if not any(directory.missing_logs.has_leftover(tp) for directory in self.log_dirs):
            return []
        key = (self._metadata.topic_ids().get(tp.topic), tp.partition)
        return [path for directory in self.log_dirs for path in directory.missing_logs.copies.get(key, ())]

    def _check_log_placement(self) -> None:
        """Report duplicate, stray and missing logs."""
        path_by_log: dict[tuple[TopicPartition, str], str] = {}
        for directory in self.log_dirs:
            for log in directory.logs:
                first_path = path_by_log.setdefault((log.tp, log.dir_suffix), log.path)
                if first_path != log.path:
                    self._findings.add_error("duplicate-log", log.path, f"partition also exists at {first_path}")
        if not self._metadata.is_complete:
            return
        topic_ids = self._metadata.topic_ids()
        existing_partitions = {tp for tp, _ in path_by_log}
        for directory in self.log_dirs:
            for log in self._selected_topic_logs(directory):
                if log.tp.topic not in topic_ids:
                    self._findings.add_info("stray-log", log.path, "the cluster metadata has no such topic")
            properties = directory.meta_properties
            if properties is None or properties.directory_id is None:
                continue
            for tp in self._metadata.assigned_partitions(properties.node_id, properties.directory_id):
                if tp not in existing_partitions and (not self._topics or tp.topic in self._topics):
                    description = f"{tp.topic}-{tp.partition} is assigned to this directory but is missing"
                    is_lost = directory.missing_logs.includes(tp, topic_ids.get(tp.topic)) or bool(self.find_copies(tp))
                    if is_lost:
                        self.lost_logs.append(
                            DiscoveredLog(tp, os.path.join(directory.path, partition_dir_name(tp)), "")
                        )
                    is_recoverable = not (is_lost or directory.had_clean_shutdown)
                    kind = "lost-log" if is_lost else "missing-log"
                    self._findings.add_error(kind, directory.path, description, is_recoverable=is_recoverable)


def _log_size_bytes(fs: FileSystem, partition_dir: str) -> int:
    try:
        return sum(entry.size_bytes for entry in fs.list_dir(partition_dir) if entry.name.endswith(LOG_SUFFIX))
    except OSError:
        return 0  # the error is reported when the log is checked
