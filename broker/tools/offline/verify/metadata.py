"""Checks metadata snapshots and replays the cluster metadata to determine which logs should exist.

Problems are reported as findings: a fault is real corruption, whereas a note is harmless, for example damage from a
crash that log recovery repairs at the next startup.
"""

from __future__ import annotations

import json
import os.path
from collections.abc import Iterable
from typing import NamedTuple

from odradek.broker.tools.offline.readers import SNAPSHOT_NAME_PATTERN, BatchFileReader
from odradek.broker.tools.offline.verify.context import LogContentType
from odradek.broker.tools.offline.verify.findings import FindingCollector
from odradek.broker.tools.offline.verify.records import RecordChecker
from odradek.protocol.records.control import ControlRecordType
from odradek.protocol.stored.cluster import (
    ConfigRecord,
    PartitionChangeRecord,
    PartitionRecord,
    RemoveTopicRecord,
    TopicRecord,
)
from odradek.storage.env.fs import FileSystem
from odradek.storage.segment.names import QUORUM_STATE
from odradek.storage.types import TopicPartition

_PART_SUFFIX = ".part"
_DELETED_SUFFIX = ".deleted"
_TOPIC_RESOURCE_TYPE = 2
_BROKER_RESOURCE_TYPE = 4
_TOPIC_CLEANUP_POLICY_KEY = "cleanup.policy"
_BROKER_CLEANUP_POLICY_KEY = "log.cleanup.policy"
_COMPACT = "compact"


class ReplicaPlacement(NamedTuple):
    """A partition's replica broker ids and their directory ids, as parallel lists."""

    replicas: list[int]
    directories: list[bytes]


class ReplayedMetadata:
    """Topics, replica placement and cleanup policies. Empty if there is no metadata log."""

    def __init__(self) -> None:
        self.is_complete = False
        self._topic_names: dict[bytes, str] = {}
        self._partitions: dict[tuple[bytes, int], ReplicaPlacement] = {}
        self._policies: dict[str, str] = {}
        self._broker_policy: str | None = None

    def replay(self, messages: Iterable[tuple[int, object]]) -> None:
        """Apply metadata records in order."""
        for _, message in messages:
            match message:
                case TopicRecord():
                    self._topic_names[message.topic_id] = message.name
                case RemoveTopicRecord():
                    name = self._topic_names.pop(message.topic_id, "")
                    self._policies.pop(name, None)
                    for key in [key for key in self._partitions if key[0] == message.topic_id]:
                        del self._partitions[key]
                case PartitionRecord():
                    partition_key = (message.topic_id, message.partition_id)
                    self._partitions[partition_key] = ReplicaPlacement(message.replicas, message.directories)
                case PartitionChangeRecord():
                    self._apply_partition_change(message)
                case ConfigRecord():
                    self._apply_config(message)

    def _apply_partition_change(self, change: PartitionChangeRecord) -> None:
        partition_key = (change.topic_id, change.partition_id)
        current = self._partitions.get(partition_key)
        if current is not None:
            replicas = current.replicas if change.replicas is None else change.replicas
            directories = current.directories if change.directories is None else change.directories
            self._partitions[partition_key] = ReplicaPlacement(replicas, directories)

    def _apply_config(self, record: ConfigRecord) -> None:
        if record.resource_type == _TOPIC_RESOURCE_TYPE and record.name == _TOPIC_CLEANUP_POLICY_KEY:
            if record.value is None:
                self._policies.pop(record.resource_name, None)
            else:
                self._policies[record.resource_name] = record.value
        elif record.resource_type == _BROKER_RESOURCE_TYPE and record.name == _BROKER_CLEANUP_POLICY_KEY:
            self._broker_policy = record.value

    def topic_ids(self) -> dict[str, bytes]:
        """Return the ids of the topics that exist."""
        return {name: topic_id for topic_id, name in self._topic_names.items()}

    def is_compacted(self, topic: str) -> bool:
        """Return whether a topic's cleanup policy includes compaction."""
        return _COMPACT in self._policies.get(topic, self._broker_policy or "")

    def assigned_partitions(self, node_id: int, directory_id: bytes) -> list[TopicPartition]:
        """Return the partitions assigned to a log directory."""
        partitions = []
        for (topic_id, partition), assignment in self._partitions.items():
            for replica, directory in zip(assignment.replicas, assignment.directories, strict=False):
                if replica == node_id and directory == directory_id and topic_id in self._topic_names:
                    partitions.append(TopicPartition(self._topic_names[topic_id], partition))
        return partitions


class MetadataDirChecker:
    """Checks the snapshots and the quorum-state file in the metadata log's directory."""

    def __init__(self, fs: FileSystem, directory: str, findings: FindingCollector) -> None:
        self._fs = fs
        self._directory = directory
        self._findings = findings

    def run(self, start_offset: int) -> tuple[int, list[tuple[int, object]]]:
        """Return the end offset and records of the latest valid snapshot, or (0, []) if there is none.

        Raises:
            OSError: A file cannot be read.
        """
        newest: tuple[int, list[tuple[int, object]]] = (0, [])
        for entry in self._fs.list_dir(self._directory):
            path = os.path.join(self._directory, entry.name)
            match = SNAPSHOT_NAME_PATTERN.fullmatch(entry.name)
            if match is not None:
                messages = check_snapshot(self._fs, path, self._findings)
                if messages is not None:
                    newest = (int(match[1]), messages)
            elif entry.name.endswith((_PART_SUFFIX, _DELETED_SUFFIX)) and ".checkpoint" in entry.name:
                self._findings.add_note("leftover", path, "file left by an interrupted snapshot operation")
        if start_offset > newest[0]:
            description = f"the log begins at {start_offset}, but the latest valid snapshot ends at {newest[0]}"
            self._findings.add_fault("metadata-snapshot", self._directory, description)
        self._check_quorum_state()
        return newest

    def _check_quorum_state(self) -> None:
        path = os.path.join(self._directory, QUORUM_STATE)
        try:
            content = json.loads(self._fs.read_file(path))
            if not isinstance(content, dict) or not isinstance(content.get("leaderEpoch"), int):
                self._findings.add_fault("quorum-state", path, "leaderEpoch is missing")
        except FileNotFoundError:
            return
        except (ValueError, RecursionError) as error:
            self._findings.add_fault("quorum-state", path, f"invalid JSON: {error}")


def check_snapshot(
    fs: FileSystem, path: str, findings: FindingCollector, *, require_header_and_footer: bool = True
) -> list[tuple[int, object]] | None:
    """Check a metadata snapshot and return its records, or None if it is corrupt or incomplete.

    The bootstrap snapshot written by formatting need not have a header and footer.

    Raises:
        OSError: The file cannot be read.
    """
    initial_finding_count = len(findings.to_list())
    records = RecordChecker(path, LogContentType.METADATA, findings)
    messages: list[tuple[int, object]] = []
    reader = BatchFileReader(fs, path)
    next_offset = 0
    for batch in reader:
        if not batch.is_valid:
            findings.add_fault("batch-crc", path, "CRC mismatch", batch.position)
            continue
        if batch.header.base_offset != next_offset:
            description = f"expected offset {next_offset}, found {batch.header.base_offset}"
            findings.add_fault("batch-offsets", path, description, batch.position)
        next_offset = batch.header.next_offset
        records.check(batch)
        messages += records.messages
    if reader.end_position < reader.size:
        findings.add_fault(
            "batch-structure",
            path,
            f"{reader.corruption_reason}; {reader.size - reader.end_position} bytes cannot be read",
            reader.end_position,
        )
    elif require_header_and_footer and len(findings.to_list()) == initial_finding_count:
        contents = [message for _, message in messages]
        if not contents or contents[0] is not ControlRecordType.SNAPSHOT_HEADER:
            findings.add_fault("metadata-snapshot", path, "snapshot header is missing")
        elif contents[-1] is not ControlRecordType.SNAPSHOT_FOOTER:
            findings.add_fault("metadata-snapshot", path, "snapshot is incomplete: footer is missing")
    return messages if len(findings.to_list()) == initial_finding_count else None
