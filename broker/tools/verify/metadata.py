"""Checks the metadata snapshots, and salvages the cluster metadata if startup cannot replay it."""

from __future__ import annotations

import os.path
from collections.abc import Iterable
from contextlib import closing, suppress

from odradek.broker.metadata.builder import MetadataImageBuilder
from odradek.broker.metadata.errors import CorruptMetadata
from odradek.broker.metadata.image import MetadataImage
from odradek.broker.metadata.log import read_quorum_state
from odradek.broker.tools.files import METADATA_SNAPSHOT_NAME_PATTERN, open_segment, read_batch
from odradek.broker.tools.verify.context import LogContentType
from odradek.broker.tools.verify.findings import FindingCollector
from odradek.broker.tools.verify.log import describe_damage
from odradek.broker.tools.verify.records import RecordChecker
from odradek.protocol.records.control import ControlRecordType
from odradek.protocol.stored.cluster import BeginTransactionRecord, RemoveTopicRecord, TopicRecord
from odradek.storage.env.fs import FileSystem
from odradek.storage.segment.damage import DamagedRange, iter_segment
from odradek.storage.segment.names import QUORUM_STATE

_PART_SUFFIX = ".part"
_DELETED_SUFFIX = ".deleted"


def salvage_metadata(image: MetadataImage, records: Iterable[object]) -> MetadataImage:
    """Apply records to `image`, skipping control records and those that depend on lost ones."""
    builder = MetadataImageBuilder(image)
    topic_ids = {name: topic.topic_id for name, topic in image.topics_by_name.items()}
    for record in records:
        if isinstance(record, TopicRecord):
            with suppress(CorruptMetadata, KeyError):  # the deletion of an earlier topic of this name may be lost
                builder.replay(RemoveTopicRecord(topic_id=topic_ids[record.name]), 0)
            topic_ids[record.name] = record.topic_id
        # Without its end, a metadata transaction would hide all later records.
        with suppress(CorruptMetadata):
            if not isinstance(record, BeginTransactionRecord):
                builder.replay(record, 0)
    return builder.build(end_offset=0, epoch=0, timestamp_ms=0)[0]


class MetadataDirChecker:
    """Checks the snapshots and the quorum-state file in the metadata log's directory."""

    def __init__(self, fs: FileSystem, directory: str, findings: FindingCollector) -> None:
        self._fs = fs
        self._directory = directory
        self._findings = findings

    def run(self, log_start_offset: int) -> tuple[int, list[tuple[int, object]]]:
        """Check the files, and report an error if records are missing between the snapshot and the log.

        Args:
            log_start_offset: Base offset of the metadata log's first segment.

        Returns:
            The end offset and the (offset, record) pairs of the latest valid snapshot, or (0, []) if there is none.

        Raises:
            OSError: A file cannot be read.
        """
        latest_snapshot: tuple[int, list[tuple[int, object]]] = (0, [])
        for entry in self._fs.list_dir(self._directory):
            path = os.path.join(self._directory, entry.name)
            match = METADATA_SNAPSHOT_NAME_PATTERN.fullmatch(entry.name)
            if match is not None:
                metadata_records = check_metadata_snapshot(self._fs, path, self._findings)
                if metadata_records is not None:
                    latest_snapshot = (int(match[1]), metadata_records)
            elif entry.name.endswith((_PART_SUFFIX, _DELETED_SUFFIX)) and ".checkpoint" in entry.name:
                self._findings.add_info("leftover", path, "file left by an interrupted snapshot operation")
        if log_start_offset > latest_snapshot[0]:
            description = (
                f"the log begins at {log_start_offset}, but the latest valid snapshot ends at {latest_snapshot[0]}"
            )
            self._findings.add_error("metadata-snapshot", self._directory, description)
        try:
            read_quorum_state(self._fs, self._directory)
        except CorruptMetadata as error:
            path = os.path.join(self._directory, QUORUM_STATE)
            self._findings.add_error("quorum-state", path, f"invalid content: {error.__cause__}")
        return latest_snapshot


def check_metadata_snapshot(
    fs: FileSystem, path: str, findings: FindingCollector, *, require_header_and_footer: bool = True
) -> list[tuple[int, object]] | None:
    """Check a metadata snapshot and return its records, or None if it is corrupt or incomplete.

    Pass `require_header_and_footer=False` for `bootstrap.checkpoint`, which may lack these two control records.

    Raises:
        OSError: The file cannot be read.
    """
    initial_finding_count = len(findings.to_list())
    record_checker = RecordChecker(path, LogContentType.METADATA, findings)
    metadata_records: list[tuple[int, object]] = []
    next_offset = 0
    with closing(open_segment(fs, path)) as file:
        for item in iter_segment(file, 0):
            if isinstance(item, DamagedRange):
                kind, description = describe_damage(item)
                kind = "batch-structure" if kind == "batch-torn" else kind  # a snapshot is renamed into place
                findings.add_error(kind, path, description, item.position)
                next_offset = item.end_offset or next_offset
                continue
            if item.base_offset != next_offset:
                description = f"expected offset {next_offset}, found {item.base_offset}"
                findings.add_error("batch-offsets", path, description, item.position)
            next_offset = item.last_offset + 1
            record_checker.check(read_batch(file, item))
            metadata_records += record_checker.metadata_records
    if require_header_and_footer and len(findings.to_list()) == initial_finding_count:
        contents = [record for _, record in metadata_records]
        if not contents or contents[0] is not ControlRecordType.SNAPSHOT_HEADER:
            findings.add_error("metadata-snapshot", path, "snapshot header is missing")
        elif contents[-1] is not ControlRecordType.SNAPSHOT_FOOTER:
            findings.add_error("metadata-snapshot", path, "snapshot is incomplete: footer is missing")
    return metadata_records if len(findings.to_list()) == initial_finding_count else None
