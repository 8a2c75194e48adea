"""Creates log directories from a backup.

Each log is loaded and closed once, which rebuilds the indexes that a backup omits. The result looks like a broker after
a clean shutdown, to Odradek and to Kafka.
"""

from __future__ import annotations

import os
from collections import Counter, defaultdict
from collections.abc import Sequence
from contextlib import closing
from dataclasses import replace
from itertools import takewhile
from pathlib import Path

from odradek.broker.background.backup.archive import ArchiveReader, PartitionEntry
from odradek.broker.background.backup.errors import BackupError
from odradek.broker.coordinator.transaction.records import parse_key, parse_value, transaction_record
from odradek.broker.coordinator.transaction.state import TransactionState, prepare_fence_producer, retire_producer_ids
from odradek.broker.metadata.backup_state import set_backup_state
from odradek.broker.metadata.features import METADATA_VERSION, check_feature_levels, transaction_version
from odradek.broker.metadata.image import BROKER_RESOURCE, MetadataImage, PartitionImage
from odradek.broker.metadata.snapshot import SnapshotId, decode_snapshot, image_records
from odradek.broker.remote.fence import mark_as_restored
from odradek.broker.tools.inventory import Progress
from odradek.broker.tools.restore.directories import TargetDirs
from odradek.broker.tools.restore.restorer import skip_leader_epochs, skip_used_ids, write_metadata_log
from odradek.config.builders import build_broker_config
from odradek.config.constants import LONG_MAX
from odradek.config.loader import load_config
from odradek.config.views import LogConfig, build_log_config
from odradek.protocol.records.compression import MAX_DECOMPRESSED_BYTES
from odradek.protocol.records.key_value import build_key_value_batch
from odradek.storage.checkpoints.checkpoint_file import write_offsets
from odradek.storage.dirs.loader import CHECKPOINT_FILES
from odradek.storage.dirs.log_dir import LogDir
from odradek.storage.env.clock import SystemClock, SystemRng
from odradek.storage.env.posix import PosixFileSystem
from odradek.storage.log.partition_log import PartitionLog
from odradek.storage.segment import names
from odradek.storage.types import AppendOrigin, TopicPartition

RETENTION_WARNING_MS = 3_600_000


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
        """Restore the backup. After a failure, no broker starts on the directories, and another restore can use them.

        Raises:
            BackupError, MetadataError, KafkaError: The backup is damaged, or needs another version.
            RestoreError: A directory is in use or not empty.
            OSError, StorageError: A write failed.
        """
        manifest, partitions = self._reader.manifest, self._reader.partitions
        self._dirs.check_empty()  # before `lock` creates a file
        for log_dir in self._dirs.all:
            os.makedirs(log_dir.path, mode=0o700, exist_ok=True)
        with self._dirs.lock(create=True):
            self._dirs.begin(manifest.cluster_id)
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
            records += set_backup_state(last_backup_ms=manifest.time_ms)
            write_metadata_log(self._fs, self._dirs.metadata_dir, manifest.cluster_id, self._config, records)
            if manifest.object_store_url:
                mark_as_restored(self._fs, self._dirs.metadata_dir.path)
            self._dirs.commit(self._progress)

    def _get_log_dir(self, entry: PartitionEntry) -> LogDir:
        return self._dirs.log_dirs[entry.log_dir % len(self._dirs.log_dirs)]

    def _extract(self) -> None:
        with self._progress("extracting", self._reader.log_bytes) as counter:
            for entry, member in self._reader.read_logs():
                path = os.path.join(self._get_log_dir(entry).path, member.name)
                os.makedirs(os.path.dirname(path), exist_ok=True)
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
                self._fence_producers(log, image)
            self._find_expiring(log, entry)
        offsets = dict.fromkeys((names.RECOVERY_POINT_CHECKPOINT, names.HIGH_WATERMARK_CHECKPOINT), log.log_end_offset)
        offsets |= {names.LOG_START_CHECKPOINT: entry.start_offset, names.CLEANER_CHECKPOINT: entry.cleaner_offset}
        for name, offset in offsets.items():
            if offset >= 0:
                self._checkpoints[log_dir, name][entry.tp] = offset

    def _fence_producers(self, log: PartitionLog, image: MetadataImage) -> None:
        """Retire all producer ids, and abort the open transactions. The coordinator writes their markers at startup.

        The lost broker may have issued later epochs. A producer that has survived it must not be able to commit the
        rest of a transaction, or to share an epoch with its successor.
        """
        values = {
            record.key() or b"": record.value()
            for segment in log.log_segments()
            for batch in segment.log.batches()
            if batch.last_offset >= log.log_start_offset and batch.has_valid_crc()
            for record in batch.records(MAX_DECOMPRESSED_BYTES)
        }
        now_ms, version = self._clock.now_ms(), transaction_version(image)
        epoch = image.topics_by_name[log.tp.topic].partitions[log.tp.partition].leader_epoch
        log.assign_epoch(epoch)
        for key, value in values.items():
            if value is None or (name := parse_key(key)) is None or (stored := parse_value(value)) is None:
                continue
            retired = retire_producer_ids(stored, LONG_MAX)
            if retired.state is TransactionState.ONGOING:
                retired = prepare_fence_producer(retired, transaction_version=0, now_ms=now_ms, new_producer_id=None)
                self.aborted_ids.append(name)
            record = transaction_record(name, retired, transaction_version=version)
            batch_bytes = build_key_value_batch([(record.key, record.value, b"")], timestamp=now_ms, leader_epoch=epoch)
            log.append(batch_bytes, leader_epoch=epoch, origin=AppendOrigin.COORDINATOR)

    def _find_expiring(self, log: PartitionLog, entry: PartitionEntry) -> None:
        if entry.retention_ms < 0:
            return
        limit_ms, segments = self._clock.now_ms() + RETENTION_WARNING_MS - entry.retention_ms, log.log_segments()
        count = len(list(takewhile(lambda segment: segment.retention_timestamp() < limit_ms, segments)))
        end_offsets: Sequence[int] = [0, *(segment.base_offset for segment in segments[1:]), entry.end_offset]
        if end_offsets[count] > entry.start_offset:
            self.expiring_offsets[entry.topic] += end_offsets[count] - entry.start_offset
