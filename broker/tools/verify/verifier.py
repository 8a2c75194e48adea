"""Verifies a set of log directories, checking logs in parallel worker processes.

Processes are used because CRC and record checks are CPU-bound. Each worker is forked, so it inherits the list of logs.
The parent assigns a log to a worker by sending the log's position in that list over a pipe, and the worker sends back
progress and results. EOF on the pipe notifies the parent that the worker has died.
"""

from __future__ import annotations

import multiprocessing
import os.path
import signal
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import closing
from functools import cached_property, partial
from multiprocessing.connection import Connection, wait
from multiprocessing.context import ForkProcess
from pathlib import PurePath
from typing import NamedTuple

from odradek.broker.metadata.dynamic_config import DynamicBrokerConfig
from odradek.broker.metadata.errors import UnsupportedCluster, UnsupportedMetadataVersion, UnsupportedVoterSet
from odradek.broker.metadata.image import MetadataImage
from odradek.broker.metadata.loader import METADATA_PARTITION
from odradek.broker.metadata.snapshot import bootstrap_paths
from odradek.broker.tools.verify.catalog import (
    RemoteTier,
    check_tiers,
    find_remote_log,
    read_catalog,
)
from odradek.broker.tools.verify.consistency import check_consistency
from odradek.broker.tools.verify.context import COMPACTED_TOPICS, LogCheckContext, LogCheckResult
from odradek.broker.tools.verify.directory import (
    DiscoveredLog,
    LogDirContents,
    check_checkpoint_offsets,
    check_journal,
    check_meta_properties,
    is_locked,
    is_partition_dir,
    read_log_dir,
)
from odradek.broker.tools.verify.findings import Finding, FindingCollector, StartupAction
from odradek.broker.tools.verify.log import LogChecker, LogFindings
from odradek.broker.tools.verify.metadata import MetadataDirChecker, salvage_metadata
from odradek.broker.tools.verify.startup import LoadOutcome, load_log, load_metadata, open_log_dirs
from odradek.broker.tools.verify.unused import UnusedLogCache
from odradek.config.builders import build_broker_config
from odradek.config.resolver import ConfigResolver
from odradek.protocol.uuids import format_uuid
from odradek.storage.checkpoints.metadata_files import MetaProperties, read_partition_metadata
from odradek.storage.dirs.errors import DuplicateLog
from odradek.storage.env.fs import FileSystem
from odradek.storage.errors import CorruptCatalog, CorruptCheckpoint, ForeignCatalog
from odradek.storage.remote.catalog_log import CATALOG_PARTITION, CatalogReplay
from odradek.storage.segment.names import (
    CLUSTER_CACHE_FILE,
    FUTURE_DIR_SUFFIX,
    LOG_SUFFIX,
    MIGRATED_FILE,
    parse_partition_dir,
    partition_dir_name,
)
from odradek.storage.types import TopicPartition

_PROGRESS_INTERVAL_BYTES = 4 << 20
"""Number of bytes a worker reads between progress reports."""
_WORK_PER_LOG = 256 << 10
"""Checking an empty log takes about as long as reading this many bytes."""

LogResultAndFindings = tuple[LogCheckResult, list[Finding]]

_UNSUPPORTED = (UnsupportedCluster, UnsupportedMetadataVersion, UnsupportedVoterSet)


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
        unused_logs = UnusedLogCache(fs)
        for context in contexts:
            yield unused_logs.check(context, partial(_check_log, fs, context, on_progress))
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
    try:
        findings = LogFindings(context, load_log(fs, context))
    except OSError as error:  # a running broker has removed a file
        unreadable = Finding(True, "unreadable", error.filename or context.directory, None, str(error.strerror))
        return LogCheckResult(context.tp, context.directory, is_corrupt=True), [unreadable]
    with closing(findings.outcome.overlay):
        result = LogChecker(fs, context, findings, on_progress).run()
        findings.add_remaining_actions()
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
    unreported_bytes, unused_logs = 0, UnusedLogCache(fs)

    def on_progress(byte_count: int) -> None:
        nonlocal unreported_bytes
        unreported_bytes += byte_count
        if unreported_bytes >= _PROGRESS_INTERVAL_BYTES:
            pipe.send(unreported_bytes)
            unreported_bytes = 0

    try:
        while True:
            context = contexts[pipe.recv()]
            outcome = unused_logs.check(context, partial(_check_log, fs, context, on_progress))
            if unreported_bytes:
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
        paths: Log directories or individual partition directories.
        config: The broker's static config, whose topic defaults affect recovery. None means the defaults.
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
        config: ConfigResolver | None = None,
        topics: Collection[str] = (),
        jobs: int = 1,
        force: bool = False,
    ) -> None:
        self._fs = fs
        self._topics = frozenset(topics)
        self._jobs = jobs
        self._findings = FindingCollector()
        self._static_config = config or ConfigResolver({})
        self._dynamic_config = DynamicBrokerConfig(self._static_config, -1)  # replaced when the node id is known
        self._image = MetadataImage("")
        self._removed_topic_ids: frozenset[bytes] = frozenset()
        self._is_image_complete = False  # whether a metadata log was found and no record of it is lost
        self.catalog: CatalogReplay | None = None  # set by `run`
        # Paths that name a single partition directory. The other logs in the same log directory are not checked.
        self._standalone_logs: list[tuple[LogDirContents, DiscoveredLog]] = []
        self.log_dirs: list[LogDirContents] = []
        self.lost_logs: list[DiscoveredLog] = []  # had records, but have no directory; set by `run`
        self._results: list[LogCheckResult] = []
        self._scan_paths(paths, force=force)

    def _scan_paths(self, paths: Sequence[str], *, force: bool) -> None:
        for path in dict.fromkeys(os.path.abspath(path) for path in paths):
            try:
                if is_partition_dir(self._fs, path):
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
            else:
                self._add_standalone_log(path)
            self._fs = check_journal(self._fs, directory, self._findings)

    def _add_standalone_log(self, path: str) -> None:
        """Add a partition directory that was passed without its log directory.

        Checkpoints and metadata are read from the parent directory. If the parent has no meta.properties, the partition
        was probably copied out of its log directory, and a clean shutdown is assumed.
        """
        parent, name = os.path.split(path)
        parsed = parse_partition_dir(name)
        assert parsed is not None, path
        directory = read_log_dir(self._fs, parent, FindingCollector())
        if directory.meta_properties is None:
            directory.loader.had_clean_shutdown = True
        self._standalone_logs.append(
            (directory, DiscoveredLog(parsed.tp or TopicPartition(name, 0), path, parsed.suffix))
        )

    @property
    def replayed_fs(self) -> FileSystem:
        """The files that are checked: the real ones, or an overlay on which the journals have been replayed."""
        return self._fs

    @property
    def total_work(self) -> int:
        """The progress that `run` reports in total: the size of the segments, and a fixed amount for each log."""
        return sum(_WORK_PER_LOG + _log_size_bytes(self._fs, log.path) for _, log in self._selected_logs)

    @cached_property
    def _selected_logs(self) -> list[tuple[LogDirContents, DiscoveredLog]]:
        logs = [(directory, log) for directory in self.log_dirs for log in directory.logs if self._is_selected(log)]
        return logs + self._standalone_logs

    def run(self, on_progress: Callable[[int], None] = lambda count: None) -> VerificationReport:
        """Run all checks. I/O errors are recorded as findings instead of being raised.

        Args:
            on_progress: Called with the part of `total_work` that was done since the previous call.

        Returns:
            The report, with findings sorted by path and position.

        Raises:
            VerificationError: A worker process died.
        """
        check_meta_properties(self.log_dirs, self._findings)
        metadata_path = self._read_metadata(on_progress)
        self._read_catalog()
        contexts = [
            self.build_context(directory, log) for directory, log in self._selected_logs if log.path != metadata_path
        ]
        try:
            for result, log_findings in check_logs(self._fs, contexts, self._jobs, on_progress):
                self._results.append(result)
                self._findings.extend(log_findings)
                on_progress(_WORK_PER_LOG)
        except WorkerDiedError as error:
            raise VerificationError("a worker process exited unexpectedly; retry with --jobs 1") from error
        self._check_log_placement()
        self._check_log_dirs_open()
        check_consistency(self._fs, self._image, contexts, {r.directory: r for r in self._results}, self._findings)
        remote_tier = self._check_remote_tier(contexts)
        always_flushed_logs = {c.directory for c in contexts if c.config.flushes_every_append and not c.is_future}
        for directory in self.log_dirs:
            results = {
                result.tp: result for result in self._results if os.path.dirname(result.directory) == directory.path
            }
            check_checkpoint_offsets(
                directory,
                results,
                self._findings,
                all_topics_checked=not self._topics,
                always_flushed_logs=always_flushed_logs,
            )
        findings = sorted(self._findings.to_list(), key=lambda finding: (finding.path, finding.position or 0))
        if metadata_path is not None:
            findings = [_escalate(finding, os.path.dirname(metadata_path)) for finding in findings]
        return VerificationReport(findings, self._results, remote_tier)

    def _is_selected(self, log: DiscoveredLog) -> bool:
        return not self._topics or log.tp.topic in self._topics

    def _check_log_dirs_open(self) -> None:
        """Report the errors that stop the broker, or take a directory offline, before any log is loaded."""
        paths = [directory.path for directory in self.log_dirs]
        if not paths or any(self._fs.exists(os.path.join(path, MIGRATED_FILE)) for path in paths):
            return  # an imported directory is out of date, but not damaged
        node_id = next((d.meta_properties.node_id for d in self.log_dirs if d.meta_properties), 0)
        for path, error in open_log_dirs(self._fs, paths, node_id).items():
            if path is not None:
                action, kinds = StartupAction.FAIL_DIRECTORY, ["unreadable"]
            elif isinstance(error, DuplicateLog):
                action, kinds = StartupAction.FAIL_BROKER, ["duplicate-log"]
            else:
                action, kinds = StartupAction.FAIL_BROKER, ["identity", "repair-interrupted", "restore-interrupted"]
            self._findings.add_failure(
                Finding(True, kinds[0], path or paths[0], None, str(error), action),
                is_cause=lambda finding: finding.kind in kinds and finding.path.startswith(path or ""),  # noqa: B023
            )

    # --- the cluster's metadata

    @property
    def is_bootstrapped(self) -> bool:
        """Whether the metadata log that was read has a broker registration, which follows the bootstrap records."""
        return bool(self._image.brokers)

    def _read_metadata(self, on_progress: Callable[[int], None]) -> str | None:
        """Check and replay the metadata log, and return its path. Its findings are dropped unless it is selected."""
        for directory in (*self.log_dirs, *(directory for directory, _ in self._standalone_logs)):
            for log in directory.logs:
                if log.tp == METADATA_PARTITION and not log.dir_suffix:
                    self._read_metadata_log(directory, log, on_progress)
                    return log.path
        for directory in self.log_dirs if not self._topics else ():
            # Only the metadata directory has the files that formatting writes.
            paths = bootstrap_paths(os.path.join(directory.path, str(METADATA_PARTITION)))
            if directory.meta_properties and any(map(self._fs.exists, paths)):
                if failure := self._load_metadata(directory, directory.meta_properties)[0].failure:
                    self._findings.add(
                        Finding(True, "missing-log", directory.path, None, str(failure.error), failure.action)
                    )
                break
        return None

    def _load_metadata(
        self, directory: LogDirContents, properties: MetaProperties
    ) -> tuple[LoadOutcome, MetadataImage | None]:
        self._dynamic_config = DynamicBrokerConfig(self._static_config, properties.node_id)
        has_logs = any(log.tp != METADATA_PARTITION for log_dir in self.log_dirs for log in log_dir.logs)
        config = build_broker_config(self._static_config)
        return load_metadata(self._fs, directory.path, properties, config, has_partition_logs=has_logs)

    def _read_metadata_log(
        self, directory: LogDirContents, log: DiscoveredLog, on_progress: Callable[[int], None]
    ) -> None:
        is_selected = any(log.path == selected.path for _, selected in self._selected_logs)
        context, properties = self.build_context(directory, log), directory.meta_properties
        outcome, image = (
            self._load_metadata(directory, properties) if properties else (load_log(self._fs, context), None)
        )
        # The voters and the feature levels of an intact Kafka node can be unsupported, which is not damage.
        unsupported = outcome.failure if outcome.failure and isinstance(outcome.failure.error, _UNSUPPORTED) else None
        findings = LogFindings(context, load_log(self._fs, context) if unsupported else outcome)
        checker = LogChecker(self._fs, context, findings, on_progress if is_selected else lambda count: None)
        result = checker.run()
        try:
            snapshot_end_offset, records = MetadataDirChecker(self._fs, log.path, findings).run(result.start_offset)
        except OSError as error:
            findings.add_io_error(log.path, error)
            snapshot_end_offset, records = -1, []
        findings.add_remaining_actions()
        records += [(offset, record) for offset, record in checker.metadata_records if offset >= snapshot_end_offset]
        self._removed_topic_ids = outcome.removed_topic_ids
        self._image = image or salvage_metadata(self._image, (record for _, record in records))
        self._is_image_complete = bool(image) or (not result.is_corrupt and snapshot_end_offset >= result.start_offset)
        if unsupported and properties:
            # If this is the only broker, a voter with another id comes from a damaged quorum-state or meta.properties.
            is_error = isinstance(unsupported.error, UnsupportedVoterSet) and len(self._image.brokers) == 1
            description = str(unsupported.error)
            findings.add(Finding(is_error, "unsupported-cluster", log.path, None, description, unsupported.action))
        if is_selected:
            self._results.append(result)
            self._findings.extend(findings.to_list())
            on_progress(_WORK_PER_LOG)

    def _find_topic_id(self, topic: str) -> bytes | None:
        found = self._image.topics_by_name.get(topic)
        return None if found is None else found.topic_id

    # --- the remote tier

    @cached_property
    def _has_catalog_log(self) -> bool:
        return any(log.tp == CATALOG_PARTITION for directory in self.log_dirs for log in directory.logs)

    def _read_catalog(self) -> None:
        """Set `catalog`, unless it is damaged, was written by Kafka or is in a directory that was not passed."""
        if self._is_image_complete and CATALOG_PARTITION.topic not in self._image.topics_by_name:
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
        if self.catalog is None or properties is None or not self._is_image_complete:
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
        parameters = directory.loader.load_parameters(log.tp, is_future=log.dir_suffix == FUTURE_DIR_SUFFIX)
        config = self._dynamic_config.log_config(log.tp.topic, self._image)
        is_metadata_log = log.tp == METADATA_PARTITION
        is_compacted = config.is_compact and not is_metadata_log
        context = LogCheckContext(
            log.tp,
            log.path,
            parameters,
            config,
            may_have_gaps=is_compacted
            or config.first_local_epoch > 0
            or log.tp.topic in COMPACTED_TOPICS
            or log.tp in directory.loader.cleaner_offsets,
            topic_id=self._find_topic_id(log.tp.topic)
            if self._is_image_complete and not self._is_deleted(directory, log)
            else None,
            is_tiered=config.remote_storage_enable
            or (self._has_catalog_log and not self._is_image_complete and not is_metadata_log),
        )
        if self.catalog is None or not context.is_tiered:
            return context
        return context._replace(remote=find_remote_log(self.catalog, context))

    def find_copies(self, tp: TopicPartition) -> list[str]:
        """Return the `-delete` directories that hold records of `tp`. Requires that `run` has read the metadata."""
        if not any(directory.missing_logs.has_leftover(tp) for directory in self.log_dirs):
            return []
        key = (self._find_topic_id(tp.topic), tp.partition)
        return [path for directory in self.log_dirs for path in directory.missing_logs.copies.get(key, ())]

    def _check_log_placement(self) -> None:
        """Report duplicate, stray and missing logs."""
        path_by_log: dict[tuple[TopicPartition, str], str] = {}
        for directory in self.log_dirs:
            for log in directory.logs:
                first_path = path_by_log.setdefault((log.tp, log.dir_suffix), log.path)
                if first_path != log.path:
                    self._findings.add_error("duplicate-log", log.path, f"partition also exists at {first_path}")
        if not self._is_image_complete:
            return
        existing_partitions = {tp for tp, _ in path_by_log}
        for directory in self.log_dirs:
            for log in filter(self._is_selected, directory.logs):
                if self._is_deleted(directory, log):
                    description = "a crash has interrupted the deletion of the topic"
                    self._findings.add(Finding(False, "leftover", log.path, None, description, StartupAction.REMOVE))
                elif log.tp != METADATA_PARTITION and log.tp.topic not in self._image.topics_by_name:
                    description = "the cluster metadata has no such topic"
                    self._findings.add(
                        Finding(False, "stray-log", log.path, None, description, StartupAction.MARK_STRAY)
                    )
            if (properties := directory.meta_properties) and properties.directory_id:
                for tp in self._find_missing_logs(properties.node_id, properties.directory_id, existing_partitions):
                    self._report_missing_log(directory, tp)
        self._check_wiped_dirs(existing_partitions)

    def _is_deleted(self, directory: LogDirContents, log: DiscoveredLog) -> bool:
        """Return whether startup deletes a log. See `LogRenamer.mark_stray`."""
        if directory.had_clean_shutdown or not self._removed_topic_ids:
            return False
        try:
            return read_partition_metadata(self._fs, log.path) in self._removed_topic_ids
        except (CorruptCheckpoint, OSError):
            return False  # the check of the log reports it

    def _check_wiped_dirs(self, existing_partitions: Collection[TopicPartition]) -> None:
        """Report the partitions of the registered directories whose place unformatted directories have taken."""
        formatted = [directory.meta_properties for directory in self.log_dirs if directory.meta_properties]
        unformatted = [directory.path for directory in self.log_dirs if not directory.meta_properties]
        if not formatted or (broker := self._image.brokers.get(formatted[0].node_id)) is None:
            return
        absent_ids = set(broker.log_dirs).difference(properties.directory_id for properties in formatted)
        if len(absent_ids) > len(unformatted):
            return  # only some of the broker's directories were passed
        for directory_id in sorted(absent_ids):
            for tp in self._find_missing_logs(broker.broker_id, directory_id, existing_partitions):
                description = f"{tp} is assigned to directory.id {format_uuid(directory_id)}, which no directory has"
                self._findings.add(
                    Finding(True, "lost-log", unformatted[0], None, description, StartupAction.FAIL_PARTITION)
                )

    def _find_missing_logs(
        self, node_id: int, directory_id: bytes, existing_partitions: Collection[TopicPartition]
    ) -> Iterator[TopicPartition]:
        """Yield the selected partitions that are assigned to a directory, but have no log in any directory."""
        for topic in self._image.topics_by_name.values():
            for index, partition in enumerate(topic.partitions):
                tp = TopicPartition(topic.name, index)
                is_assigned = (node_id, directory_id) in zip(partition.replicas, partition.directories, strict=False)
                if is_assigned and tp not in existing_partitions and (not self._topics or tp.topic in self._topics):
                    yield tp

    def _report_missing_log(self, directory: LogDirContents, tp: TopicPartition) -> None:
        description = f"{tp} is assigned to this directory but is missing"
        if directory.missing_logs.includes(tp, self._find_topic_id(tp.topic)) or self.find_copies(tp):
            self.lost_logs.append(DiscoveredLog(tp, os.path.join(directory.path, partition_dir_name(tp)), ""))
            self._findings.add(
                Finding(True, "lost-log", directory.path, None, description, StartupAction.FAIL_PARTITION)
            )
        else:
            self._findings.add_error(
                "missing-log", directory.path, description, is_harmless=not directory.had_clean_shutdown
            )


def _escalate(finding: Finding, metadata_dir: str) -> Finding:
    """Account for the broker being unable to run without the log directory that holds the metadata."""
    is_fatal = finding.action is StartupAction.FAIL_DIRECTORY and PurePath(finding.path).is_relative_to(metadata_dir)
    return finding._replace(action=StartupAction.FAIL_BROKER) if is_fatal else finding


def _log_size_bytes(fs: FileSystem, partition_dir: str) -> int:
    try:
        return sum(entry.size_bytes for entry in fs.list_dir(partition_dir) if entry.name.endswith(LOG_SUFFIX))
    except OSError:
        return 0  # the error is reported when the log is checked
