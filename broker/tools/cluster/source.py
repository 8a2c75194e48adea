"""Reads the directories of a stopped single node for an import. No log is opened, because that can write."""

from __future__ import annotations

import hashlib
import os.path
from collections.abc import Iterator, Sequence
from contextlib import closing
from dataclasses import dataclass, replace

from odradek._platform import usable_cpu_count
from odradek.broker.cluster.catalog.packs import PlannedSegment
from odradek.broker.cluster.startup import describe_topic_defaults
from odradek.broker.metadata.default_retention import DEFAULT_RETENTION
from odradek.broker.metadata.dynamic_config import DynamicBrokerConfig
from odradek.broker.metadata.image import MetadataImage
from odradek.broker.metadata.loader import metadata_log_path
from odradek.broker.metadata.log import replay_as_sole_voter
from odradek.broker.metadata.takeover import check_can_serve_alone
from odradek.broker.metadata.topic_names import REMOTE_LOG_METADATA
from odradek.broker.tools.cluster.session import TOOL_NODE_ID, MigrationError
from odradek.broker.tools.files import SizeLimitedFileSystem, list_files
from odradek.broker.tools.inventory import Progress
from odradek.broker.tools.restore.directories import TargetDirs
from odradek.broker.tools.verify.catalog import RemoteTier
from odradek.broker.tools.verify.verifier import LogDirVerifier
from odradek.config.builders import build_broker_config
from odradek.config.resolver import ConfigResolver
from odradek.config.views import LogConfig
from odradek.storage.checkpoints.checkpoint_file import read_leader_epochs, replace_file
from odradek.storage.env.fs import FileSystem
from odradek.storage.log.cluster_state import StoredState
from odradek.storage.log.tiering import rebuild_snapshot
from odradek.storage.log.upload import FileUpload, OffsetRange
from odradek.storage.producers.snapshot import decode_snapshot, read_snapshot
from odradek.storage.remote.metadata import RemoteSegment, TopicIdPartition
from odradek.storage.segment import names
from odradek.storage.segment.log_file import LogFile
from odradek.storage.types import TopicPartition

_MARKER_TEXT = b"This directory has been imported into a cluster. It is out of date, and no broker may use it.\n"


@dataclass(kw_only=True)
class SourceLog:
    """The verified log of one partition.

    Attributes:
        fs: File system.
        id: The partition.
        directory: The partition directory.
        config: The topic's config.
        base_offsets: Those of the local segments, ascending.
        end_offset: The log end offset.
        log_start_offset: The first offset of both tiers.
        cleaner_offset: The offset below which the log has been compacted.
        epochs: (leader epoch, start offset), ascending.
        tiered_segments: The segments of tiered storage that the cluster takes over.
    """

    fs: FileSystem
    id: TopicIdPartition
    directory: str
    config: LogConfig
    base_offsets: list[int]
    end_offset: int
    log_start_offset: int
    cleaner_offset: int
    epochs: list[tuple[int, int]]
    tiered_segments: list[RemoteSegment]

    def with_remote_tier(self, segments: Sequence[RemoteSegment]) -> SourceLog:
        """Return a copy with its log start offset, and the remote segments up to the first that it contradicts."""
        kept: list[RemoteSegment] = []
        local_start_offset = self.base_offsets[0]
        for segment in segments:
            if segment.end_offset <= self.log_start_offset:
                continue
            if segment.base_offset >= local_start_offset:
                local_epochs = [epoch for epoch, offset in self.epochs if offset < segment.end_offset][-1:]
                if (
                    segment.base_offset
                    > (kept[-1].end_offset if kept else max(local_start_offset, self.log_start_offset))
                    or segment.end_offset > self.end_offset
                    or local_epochs != [epoch for epoch, _ in segment.leader_epochs][-1:]
                ):
                    break
            kept.append(segment)
        first_offset = min(kept[0].base_offset, local_start_offset) if kept else local_start_offset
        return replace(self, tiered_segments=kept, log_start_offset=max(self.log_start_offset, first_offset))

    def plan_segments(self, start_offset: int) -> Iterator[PlannedSegment]:
        """Plan a remote segment for each local one that has retained offsets from the batch at `start_offset` on."""
        for base_offset, end_offset in zip(self.base_offsets, [*self.base_offsets[1:], self.end_offset], strict=True):
            if end_offset <= max(base_offset, start_offset, self.log_start_offset):
                continue
            path = os.path.join(self.directory, names.segment_file_name(base_offset, names.LOG_SUFFIX))
            size, position = self.fs.file_size(path), 0
            if start_offset > base_offset:  # a log directory move has changed the segment boundaries
                with closing(LogFile(self.fs, path, size)) as file:
                    found = file.find_batch(start_offset, 0)
                position = size if found is None else found
            offsets = OffsetRange(max(base_offset, start_offset), end_offset)
            batches = FileUpload(self.fs, path, size, offsets, self.epochs, start_position=position)
            index_path = path.removesuffix(names.LOG_SUFFIX) + names.TXN_INDEX_SUFFIX
            yield PlannedSegment(self.id, batches, self.fs.read_file(index_path) if self.fs.exists(index_path) else b"")

    def read_state(self, segments: Sequence[RemoteSegment], now_ms: int) -> StoredState:
        """Return the state at the log end, given all the partition's segments in the cluster."""
        snapshot = read_snapshot(self.fs, self.directory, self.end_offset)
        if snapshot is None:
            tp = TopicPartition(self.id.topic, self.id.partition)
            snapshot = rebuild_snapshot(self.fs, self.directory, tp, self.end_offset, self.config.first_local_epoch)
        watermark = 0
        if self.config.is_scheduled:  # the leader downloads everything above it; what is only remote has been released
            due_ms = now_ms - self.config.delivery_clock_uncertainty_ms
            pending = (s for s in segments if s.max_timestamp > due_ms and s.end_offset > self.base_offsets[0])
            watermark = max(min((s.base_offset for s in pending), default=self.end_offset), self.base_offsets[0])
        return StoredState(self.end_offset, self.cleaner_offset, watermark, self.epochs, decode_snapshot(snapshot))


class SourceNode:
    """The directories of a single node. Hold `dirs.lock` during all calls.

    Args:
        resolver: The single node's config.

    Attributes:
        dirs: The directories.
        image: The metadata. Set by `read`.
        fingerprint: Changes whenever a broker or a repair has used the directories. Set by `read`.
    """

    image: MetadataImage
    fingerprint: str
    _verifier: LogDirVerifier

    def __init__(self, fs: FileSystem, resolver: ConfigResolver) -> None:
        self._fs = fs
        self._resolver = resolver
        self._config = build_broker_config(resolver)
        self._dynamic_config = DynamicBrokerConfig(resolver, self._config.node_id)
        self.dirs = TargetDirs(fs, self._config)
        self.marker_paths = [os.path.join(log_dir.path, names.MIGRATED_FILE) for log_dir in self.dirs.all]

    @property
    def is_marked(self) -> bool:
        """Whether an import has reached its last step."""
        return any(map(self._fs.exists, self.marker_paths))

    def mark(self) -> None:
        """Durably keep brokers from using the directories."""
        for path in self.marker_paths:
            replace_file(self._fs, path, _MARKER_TEXT)

    def read(self) -> None:
        """Read the metadata, or raise MigrationError, MetadataError or VerificationError."""
        paths = [log_dir.path for log_dir in self.dirs.all]
        self._verifier = LogDirVerifier(
            SizeLimitedFileSystem(), paths, config=self._resolver, jobs=usable_cpu_count(), force=True
        )
        metadata_path, digest = metadata_log_path(self.dirs.metadata_dir), hashlib.sha256()
        if not self._fs.is_dir(metadata_path):
            raise MigrationError(f"{metadata_path} does not exist; pass the config of the single node")
        for directory in sorted(self._verifier.log_dirs, key=lambda directory: directory.path):
            if (properties := directory.meta_properties) is None:
                raise MigrationError(f"{directory.path} has no valid {names.META_PROPERTIES}; is its disk mounted?")
            if not directory.had_clean_shutdown:
                raise MigrationError(f"{directory.path} was not shut down cleanly; start the broker, and stop it again")
            # Each startup appends to the metadata log.
            digest.update(
                repr((properties, [sorted(file.items()) for file in directory.checkpoints.values()])).encode()
            )
            for log in sorted(directory.logs):
                files = sorted((entry.name, entry.size_bytes) for entry in self._fs.list_dir(log.path) if entry.is_file)
                if any(name.endswith(names.SWAP_SUFFIX) for name, _ in files):
                    raise MigrationError(
                        f"{log.path} has an unfinished compaction; start the broker, and stop it again"
                    )
                digest.update(repr((log.tp, log.dir_suffix, files)).encode())
        assert properties is not None
        self.fingerprint = digest.hexdigest()
        self.image = replay_as_sole_voter(self._fs, metadata_path, properties.cluster_id, properties.node_id).image
        check_can_serve_alone(self._fs, self.image, self._config._replace(node_id=properties.node_id))

    def find_own_topic_defaults(self, other: ConfigResolver) -> list[str]:
        """Return `key=value` for the topic defaults that a broker with the `other` config lacks. Requires `read`."""
        image = replace(self.image, configs={**self.image.configs, DEFAULT_RETENTION: {}})  # the first broker drops it
        shared = describe_topic_defaults(DynamicBrokerConfig(other, TOOL_NODE_ID).resolver(image))
        own = describe_topic_defaults(self._dynamic_config.resolver(self.image))
        return [setting for setting in own if setting not in shared]

    def verify(self, progress: Progress) -> tuple[list[SourceLog], RemoteTier]:
        """Check all files as `odradek verify` does, and return the logs to import. May fork; call it without threads.

        Raises:
            MigrationError: A file is damaged, or a partition has no log.
        """
        verifier = self._verifier
        with progress("verifying", verifier.total_work) as counter:
            report = verifier.run(counter.advance)
        if errors := [finding for finding in report.findings if finding.is_error]:
            raise MigrationError(
                f"the directories have {len(errors)} errors, such as {errors[0].path}: {errors[0].description}; "
                "see `odradek verify` and `odradek repair`"
            )
        if report.remote_tier is None:
            raise MigrationError(f"{REMOTE_LOG_METADATA} is unreadable or was written by a plugin of Apache Kafka")
        end_offsets = {result.directory: result.end_offset for result in report.results}
        found = {log.tp: (d, log) for d in verifier.log_dirs for log in d.logs if not log.dir_suffix}
        logs = []
        for name, topic in sorted(self.image.topics_by_name.items()):
            for index in range(0 if name == REMOTE_LOG_METADATA else len(topic.partitions)):
                directory, log = found.get(tp := TopicPartition(name, index), (None, None))
                if not (directory and log and (base_offsets := list(list_files(self._fs, log.path, names.LOG_SUFFIX)))):
                    raise MigrationError(f"{tp} has no log; check that log.dirs lists all directories")
                source = SourceLog(
                    fs=self._fs,
                    id=TopicIdPartition(topic.topic_id, name, index),
                    directory=log.path,
                    config=self._dynamic_config.log_config(name, self.image),
                    base_offsets=sorted(base_offsets),
                    end_offset=end_offsets[log.path],
                    log_start_offset=directory.log_start_offset(tp),
                    cleaner_offset=directory.checkpoints[names.CLEANER_CHECKPOINT].get(tp, 0),
                    epochs=read_leader_epochs(self._fs, os.path.join(log.path, names.LEADER_EPOCH_CHECKPOINT)),
                    tiered_segments=[],
                )
                logs.append(source.with_remote_tier(list(verifier.build_context(directory, log).remote or ())))
        return logs, report.remote_tier
