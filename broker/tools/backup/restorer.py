"""Creates log directories from a backup.

Each log is loaded and closed once, which rebuilds the indexes that a backup omits. The result looks like a broker after
a clean shutdown, to Odradek and to Kafka.
"""

from __future__ import annotations

import os
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from contextlib import closing
from dataclasses import replace
from itertools import takewhile
from pathlib import Path

from odradek.broker.background.backup.archive import ArchiveReader, PartitionEntry
from odradek.broker.background.backup.errors import BackupError
from odradek.broker.coordinator.group.records import (
    GROUP_TYPE,
    classic_group_record,
    parse_group_key,
    parse_group_value,
    parse_type_or_version,
)
from odradek.broker.coordinator.runtime.interfaces import CoordinatorRecord
from odradek.broker.coordinator.transaction.records import parse_key, parse_value, transaction_record
from odradek.broker.coordinator.transaction.state import TransactionState, prepare_fence_producer, retire_producer_ids
from odradek.broker.metadata.backup_state import mark_rollback, set_backup_state
from odradek.broker.metadata.features import METADATA_VERSION, check_feature_levels, transaction_version
from odradek.broker.metadata.image import BROKER_RESOURCE, MetadataImage, PartitionImage
from odradek.broker.metadata.snapshot import SnapshotId, decode_snapshot, image_records
from odradek.broker.remote.fence import mark_as_restored
from odradek.broker.tools.inventory import Progress
from odradek.broker.tools.restore.directories import TargetDirs
from odradek.broker.tools.restore.plan import RestoreError
from odradek.broker.tools.restore.restorer import skip_leader_epochs, skip_used_ids, write_metadata_log
from odradek.config.builders import build_broker_config
from odradek.config.constants import LONG_MAX
from odradek.config.loader import load_config
from odradek.config.views import LogConfig, build_log_config
from odradek.protocol.records.batch import CONTROL_BIT
from odradek.protocol.records.compression import MAX_DECOMPRESSED_BYTES
from odradek.protocol.records.key_value import build_key_value_batch
from odradek.protocol.stored.group import GroupMetadataValue
from odradek.storage.checkpoints.checkpoint_file import write_offsets
from odradek.storage.dirs.loader import CHECKPOINT_FILES
from odradek.storage.dirs.log_dir import LogDir
from odradek.storage.env.clock import SystemClock, SystemRng
from odradek.storage.env.posix import PosixFileSystem
from odradek.storage.log.partition_log import PartitionLog
from odradek.storage.segment import names
from odradek.storage.types import AppendOrigin, TopicPartition

RETENTION_WARNING_MS = 3_600_000
PARTITION_OVERHEAD_BYTES = 32 * 1024
LOADING_BYTES = 20 * 1024 * 1024
"""The two indexes of the open log have their maximum size, and not every file system has sparse files."""
MEMBER_RECORD_TYPES = frozenset({5, 7, 8, 10, 13, 14, 16, 19, 21, 22})
"""The metadata, target assignment and current assignment of a member of a consumer, share or streams group.

Type 16 is a resolved regular expression. If it remained, its next subscriber would not cause a new assignment.
"""


class BackupRestore:
    """One run of `odradek backup restore`.

    Args:
        log_dirs: The value of `log.dirs`. If the backup has more directories, they are merged.
        metadata_dir: The value of `metadata.log.dir`, if it is set.

    Attributes:
        aborted_ids: The transactional ids whose transaction was open at the cut.
        expiring_offsets: By topic, the offsets that retention deletes within RETENTION_WARNING_MS.

    Raises:
        InvalidConfig, InconsistentDirs: The directories are invalid.
    """

    def __init__(self, reader: ArchiveReader, log_dirs: str, metadata_dir: str | None, progress: Progress) -> None:
        overrides = [f"node.id={reader.manifest.node_id}", f"log.dirs={log_dirs}"]
        overrides += [f"metadata.log.dir={metadata_dir}"] if metadata_dir else []
        self._resolver = load_config(None, {}, overrides).resolver
        self._config = build_broker_config(self._resolver)
        self._reader = reader
        self._progress = progress
        self._fs = PosixFileSystem()
        self._unsynced_fs = PosixFileSystem(run_sync=lambda sync, fd, path: None)  # `commit` syncs each file once
        self._clock = SystemClock()
        self._dirs = TargetDirs(self._fs, self._config, not_empty_advice="choose another destination")
        self._checkpoints: dict[tuple[LogDir, str], dict[TopicPartition, int]] = defaultdict(dict)
        self.aborted_ids: list[str] = []
        self.expiring_offsets = Counter[str]()

    def run(self) -> None:
        """Restore the backup. After a failure, remove everything that was written.

        Raises:
            BackupError, MetadataError, KafkaError: The backup is damaged, or needs another version.
            RestoreError: A directory is in use, not empty or too small.
            OSError, StorageError: A write failed.
        """
        manifest, partitions = self._reader.manifest, self._reader.partitions
        with self._dirs.write(manifest.cluster_id):
            self._check_space()  # after the files of a killed restore have been removed
            self._extract()
            image = self._convert_metadata(
                decode_snapshot(self._reader.metadata, SnapshotId(1, 0), manifest.cluster_id)[0]
            )
            configs = {
                name: build_log_config(self._resolver, image.topic_config(name)) for name in image.topics_by_name
            }
            with self._progress("indexing", len(partitions)) as counter:
                for entry in partitions:
                    self._recover_log(entry, configs[entry.topic], image)
                    counter.advance()
            for log_dir in self._dirs.log_dirs:
                for name in CHECKPOINT_FILES:
                    write_offsets(self._fs, os.path.join(log_dir.path, name), self._checkpoints[log_dir, name])
            records = [*image_records(image), *skip_used_ids(image, self._clock.now_ms())]
            records += [*set_backup_state(last_backup_ms=manifest.time_ms), *mark_rollback(self._clock.now_ms())]
            write_metadata_log(self._fs, self._dirs.metadata_dir, manifest.cluster_id, self._config, records)
            if manifest.object_store_url:
                mark_as_restored(self._fs, self._dirs.metadata_dir.path)
            self._dirs.commit(self._progress)

    def _get_log_dir(self, entry: PartitionEntry) -> LogDir:
        return self._dirs.log_dirs[entry.log_dir % len(self._dirs.log_dirs)]

    def _check_space(self) -> None:
        """Raise RestoreError if a file system is too small for all of its directories."""
        sizes = Counter({self._dirs.metadata_dir: 2 * len(self._reader.metadata)})
        for entry in self._reader.partitions:  # the indexes take up to 0.5% with the default interval
            sizes[self._get_log_dir(entry)] += entry.size_bytes + entry.size_bytes // 100 + PARTITION_OVERHEAD_BYTES
        needed_by_device = Counter[int | None]()
        spaces = {log_dir: self._fs.space(log_dir.path) for log_dir in sizes}
        for log_dir, space in spaces.items():
            needed_by_device[space.device_id] += sizes[log_dir]
        for log_dir, space in spaces.items():
            if (needed := needed_by_device[space.device_id] + LOADING_BYTES) > space.usable_bytes:
                raise RestoreError(
                    f"the backup needs {needed / 1e6:,.0f} MB on the file system of {log_dir.path}, but only "
                    f"{space.usable_bytes // 10**6:,} MB are free; nothing was restored"
                )

    def _extract(self) -> None:
        with self._progress("extracting", self._reader.log_bytes) as counter:
            for entry, member in self._reader.read_logs():
                path = os.path.join(self._get_log_dir(entry).path, member.name)
                self._fs.make_dirs(os.path.dirname(path))
                is_segment = member.name.endswith(names.LOG_SUFFIX)
                with open(path, "wb") as file:
                    for piece in member.content:
                        file.write(piece)
                        counter.advance(len(piece) if is_segment else 0)
                if is_segment:  # retention uses this time
                    self._fs.set_mtime_ms(path, member.mtime_s * 1000)
        damaged = {damage.tp for damage in self._reader.damage}
        for entry in (each for each in self._reader.partitions if each.tp in damaged):
            # Loading scans a segment without an offset index, and thereby finds its damage.
            for index in Path(self._get_log_dir(entry).path, str(entry.tp)).glob(f"*{names.INDEX_SUFFIX}"):
                index.unlink()

    def _convert_metadata(self, image: MetadataImage) -> MetadataImage:
        """Assign the partitions to their new directories, in a new leader epoch."""
        entries = {entry.tp: entry for entry in self._reader.partitions}
        partitions = {
            TopicPartition(name, index): partition
            for name, topic in image.topics_by_name.items()
            for index, partition in enumerate(topic.partitions)
        }
        if partitions.keys() != entries.keys() or METADATA_VERSION not in image.features:
            raise BackupError("the backup is damaged: its metadata does not match its manifest")
        check_feature_levels(image.features)
        node_id, topics = self._config.node_id, {}
        last_epoch = max((partition.leader_epoch for partition in partitions.values()), default=0)
        epoch = skip_leader_epochs(last_epoch, self._clock.now_ms())
        for name, topic in image.topics_by_name.items():
            converted = []
            for index, partition in enumerate(topic.partitions):
                directory_id = self._get_log_dir(entries[TopicPartition(name, index)]).directory_id
                epochs = epoch, partition.partition_epoch + 1
                converted.append(PartitionImage(node_id, *epochs, (node_id,), (node_id,), (directory_id,)))
            topics[name] = topic._replace(partitions=tuple(converted))
        configs = {
            # The cordoned paths were those of other directories.
            resource: {key: value for key, value in values.items() if key != "cordoned.log.dirs"}
            for resource, values in image.configs.items()
            if resource[0] == BROKER_RESOURCE
        }
        return replace(
            image,
            topics_by_name=topics,
            topics_by_id={topic.topic_id: topic for topic in topics.values()},
            configs={**image.configs, **configs},
            brokers={},
        )

    def _recover_log(self, entry: PartitionEntry, config: LogConfig, image: MetadataImage) -> None:
        log_dir, topic = self._get_log_dir(entry), image.topics_by_name[entry.topic]
        log = PartitionLog.open(
            self._unsynced_fs,
            self._clock,
            SystemRng(),
            os.path.join(log_dir.path, str(entry.tp)),
            entry.tp,
            config,
            topic_id=topic.topic_id,
            recovery_point=entry.end_offset,  # so that damage is kept in place, and not truncated as a torn write
            log_start_offset=entry.start_offset,
            high_watermark=entry.end_offset,
            cleaner_offset=None if entry.cleaner_offset < 0 else entry.cleaner_offset,
            producer_id_expiration_ms=LONG_MAX,
        )
        with closing(log):
            if log.log_end_offset != entry.end_offset:
                raise BackupError(f"{entry.tp} ends at offset {log.log_end_offset} instead of {entry.end_offset}")
            if entry.topic == names.TRANSACTION_STATE_TOPIC:
                self._append(log, image, self._fence_producers(log, image))
            elif entry.topic == names.CONSUMER_OFFSETS_TOPIC:
                self._append(log, image, self._remove_members(log))
            self._find_expiring(log, entry)
        offsets = dict.fromkeys((names.RECOVERY_POINT_CHECKPOINT, names.HIGH_WATERMARK_CHECKPOINT), log.log_end_offset)
        offsets |= {names.LOG_START_CHECKPOINT: entry.start_offset, names.CLEANER_CHECKPOINT: entry.cleaner_offset}
        for name, offset in offsets.items():
            if offset >= 0:
                self._checkpoints[log_dir, name][entry.tp] = offset

    def _append(self, log: PartitionLog, image: MetadataImage, records: Iterator[CoordinatorRecord]) -> None:
        epoch = image.topics_by_name[log.tp.topic].partitions[log.tp.partition].leader_epoch
        log.assign_epoch(epoch)
        for record in records:
            rows = [(record.key, record.value, b"")]
            batch = build_key_value_batch(rows, timestamp=self._clock.now_ms(), leader_epoch=epoch)
            log.append(batch, leader_epoch=epoch, origin=AppendOrigin.COORDINATOR)

    def _remove_members(self, log: PartitionLog) -> Iterator[CoordinatorRecord]:
        """Yield the records that empty all groups. Old members would commit lost positions, and delay new members."""
        # Kafka requires the tombstones of a member in descending order of their types.
        for key, value in sorted(_read_latest_values(log).items(), reverse=True):
            if (record_type := parse_type_or_version(key)) in MEMBER_RECORD_TYPES:
                yield CoordinatorRecord(key, None)
            elif record_type == GROUP_TYPE and (group := parse_group_value(value)).members:
                empty = GroupMetadataValue(
                    protocol_type=group.protocol_type,
                    generation=group.generation + 1,
                    protocol=None,
                    leader=None,
                    current_state_timestamp=self._clock.now_ms(),
                )
                yield classic_group_record(parse_group_key(key), empty)

    def _fence_producers(self, log: PartitionLog, image: MetadataImage) -> Iterator[CoordinatorRecord]:
        """Yield the records that retire all producer ids and abort the open transactions. Startup writes the markers.

        The lost broker may have issued later epochs. A producer that has survived it must not be able to commit the
        rest of a transaction, or to share an epoch with its successor.
        """
        now_ms, version = self._clock.now_ms(), transaction_version(image)
        for key, value in _read_latest_values(log).items():
            if (name := parse_key(key)) is None or (stored := parse_value(value)) is None:
                continue
            retired = retire_producer_ids(stored, LONG_MAX)
            if retired.state is TransactionState.ONGOING:
                retired = prepare_fence_producer(retired, transaction_version=0, now_ms=now_ms, new_producer_id=None)
                self.aborted_ids.append(name)
            yield transaction_record(name, retired, transaction_version=version)

    def _find_expiring(self, log: PartitionLog, entry: PartitionEntry) -> None:
        if entry.retention_ms < 0:
            return
        limit_ms, segments = self._clock.now_ms() + RETENTION_WARNING_MS - entry.retention_ms, log.log_segments()
        count = len(list(takewhile(lambda segment: segment.retention_timestamp() < limit_ms, segments)))
        end_offsets: Sequence[int] = [0, *(segment.base_offset for segment in segments[1:]), entry.end_offset]
        if end_offsets[count] > entry.start_offset:
            self.expiring_offsets[entry.topic] += end_offsets[count] - entry.start_offset


def _read_latest_values(log: PartitionLog) -> dict[bytes, bytes]:
    """Return the last value of each key that has not been deleted."""
    values = {
        record.key(): record.value()
        for segment in log.log_segments()
        for batch in segment.log.batches()
        if batch.last_offset >= log.log_start_offset and not batch.attributes & CONTROL_BIT and batch.has_valid_crc()
        for record in batch.records(MAX_DECOMPRESSED_BYTES)
    }
    return {key: value for key, value in values.items() if key and value is not None}
