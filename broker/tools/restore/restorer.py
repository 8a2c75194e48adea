"""Rebuilds the log directories of a lost broker from its object store.

Only the uploads that are chosen for the catalog are known to the restored broker. It never deletes the others, because
the catalog lists no writer of the lost broker.
"""

from __future__ import annotations

import os.path
from collections.abc import Iterable, Sequence
from contextlib import closing
from itertools import cycle

from odradek.broker.metadata.backup_state import mark_rollback
from odradek.broker.metadata.bootstrap import build_bootstrap_records
from odradek.broker.metadata.controller.configs import topic_config_records
from odradek.broker.metadata.controller.producer_ids import BLOCK_SIZE
from odradek.broker.metadata.image import MetadataImage, PartitionImage
from odradek.broker.metadata.loader import open_metadata_log
from odradek.broker.metadata.schema_ids import SCHEMA_ID_GAP, count_skipped_ids, skip_schema_ids
from odradek.broker.metadata.snapshot import partition_record
from odradek.broker.metadata.topic_names import REMOTE_LOG_METADATA, REMOTE_LOG_METADATA_CONFIGS
from odradek.broker.remote.fence import adopt_claim
from odradek.broker.remote.store import ObjectStore
from odradek.broker.tools.inventory import (
    DATA_CONCURRENCY,
    Progress,
    for_each,
    list_store,
    read_owner,
)
from odradek.broker.tools.repair.plan import Change
from odradek.broker.tools.restore.directories import TargetDirs
from odradek.broker.tools.restore.local_log import LocalLogRestore
from odradek.broker.tools.restore.plan import (
    IGNORED,
    PartitionPlan,
    RestoreError,
    TopicPlan,
    last_epoch,
    load_manifests,
    plan_topics,
)
from odradek.config.builders import build_broker_config, cordoned_log_dirs
from odradek.config.resolver import ConfigResolver
from odradek.config.views import BrokerConfig, LogConfig, build_log_config
from odradek.protocol.stored.cluster import FeatureLevelRecord, ProducerIdsRecord, TopicRecord
from odradek.protocol.uuids import random_uuid
from odradek.storage.checkpoints.checkpoint_file import write_offsets
from odradek.storage.dirs.log_dir import LogDir
from odradek.storage.env.clock import SystemClock, SystemRng
from odradek.storage.env.fs import FileSystem
from odradek.storage.log.partition_log import PartitionLog
from odradek.storage.remote.catalog_log import CATALOG_PARTITION, COPY_FINISHED, DELETE_STARTED, CatalogEncoder
from odradek.storage.remote.metadata import RemoteSegment
from odradek.storage.segment.names import HIGH_WATERMARK_CHECKPOINT, LOG_START_CHECKPOINT, RECOVERY_POINT_CHECKPOINT
from odradek.storage.stats import StorageStats
from odradek.storage.types import AppendOrigin, TopicPartition

# Neither the store nor a backup knows the leader epochs and ids that were used later, by the lost broker or by one
# restored earlier. Clients that survived still use them, so they restart above a value derived from the time.
_EPOCH_MARGIN = 1_000
_PRODUCER_IDS_PER_MS = 1_000
_TIME_ORIGIN_S = 1_735_689_600  # leader epochs and schema ids have 31 bits, so they count the seconds since 2025


def skip_leader_epochs(known_epoch: int, now_ms: int) -> int:
    """Return the leader epoch for restored partitions, given the highest one that is known."""
    return max(known_epoch + _EPOCH_MARGIN, now_ms // 1000 - _TIME_ORIGIN_S)


def skip_used_ids(image: MetadataImage, now_ms: int) -> list[object]:
    """Return the metadata records that skip the producer ids and schema ids that may have been used after `image`."""
    next_producer_id = max(now_ms * _PRODUCER_IDS_PER_MS, image.next_producer_id + BLOCK_SIZE)
    schema_id_count = now_ms // 1000 - _TIME_ORIGIN_S - count_skipped_ids(image)
    if schema_id_count < SCHEMA_ID_GAP:  # after a recent restore; a fixed gap would be the same in each copy
        schema_id_count = SCHEMA_ID_GAP + schema_id_count % SCHEMA_ID_GAP
    producer_ids = ProducerIdsRecord(broker_id=-1, broker_epoch=-1, next_producer_id=next_producer_id)
    return [producer_ids, *skip_schema_ids(image, schema_id_count)]


class ClusterRestore:
    """One run of `odradek restore`.

    Args:
        store: The object store, which is only read.
        resolver: The config of the broker to restore.

    Attributes:
        report: The lines for the operator, also if `run` fails.
    """

    def __init__(self, fs: FileSystem, store: ObjectStore, resolver: ConfigResolver, progress: Progress) -> None:
        self._fs = fs
        self._store = store
        self._resolver = resolver
        self._progress = progress
        self._config = build_broker_config(resolver)
        self._bootstrap = build_bootstrap_records(resolver)
        self._dirs = TargetDirs(fs, self._config)
        self._clock = SystemClock()
        self.report: list[Change] = []

    async def run(self, *, dry_run: bool) -> list[PartitionPlan]:
        """Restore the tiered topics, and return their partitions.

        Raises:
            RestoreError: A directory is in use or not empty.
            RemoteStorageError: The store cannot be read.
            OSError, StorageError: A local write failed.
        """
        with self._dirs.lock(create=not dry_run):
            self._dirs.check_empty()
            cluster_id, topics = await self._plan()
            if not dry_run:
                self._dirs.begin(cluster_id)
            partitions = [plan for topic in topics for plan in topic.partitions]
            cordoned = cordoned_log_dirs(self._resolver)
            eligible = cycle([d for d in self._dirs.log_dirs if d.path not in cordoned] or self._dirs.log_dirs[:1])
            placement = {tp: next(eligible) for tp in (CATALOG_PARTITION, *(plan.tp for plan in partitions))}
            epochs = (last_epoch(manifest.segment) for plan in partitions for manifest in plan.manifests)
            epoch = skip_leader_epochs(max(epochs, default=0), self._clock.now_ms())
            logs = await self._restore_logs(topics, None if dry_run else placement, epoch)
            if not dry_run:
                self._write_cluster(cluster_id, topics, logs, placement, epoch)
                await adopt_claim(self._fs, self._dirs.metadata_dir.path, self._store)
                self._dirs.commit(self._progress)
        for log in logs:
            plan = log.plan
            description = f"{len(plan.manifests)} segments; the next record gets offset {log.end_offset}"
            offsets = range(plan.log_start_offset, plan.end_offset)
            self.report.append(Change("restored", str(plan.partition), description, offsets=offsets))
        return partitions

    async def _plan(self) -> tuple[str, list[TopicPlan]]:
        inventory = await list_store(self._store)
        cluster_id = await read_owner(self._store, inventory)
        if any(key.startswith(("snapshots/", "packs/", "wal/")) for key in inventory.other_keys):
            reason = "the store has objects of cluster mode, which only `odradek cluster restore` restores"
            if not inventory.segments:  # otherwise a single node has used it before an import or after an export
                raise RestoreError(reason)
            self.report.append(Change(IGNORED, self._store.url, reason))
        self.report += (Change(IGNORED, key, "unknown object") for key in sorted(inventory.other_keys))
        uploads = await load_manifests(self._store, inventory.segments, cluster_id, self._progress)
        return cluster_id, await plan_topics(
            self._store,
            inventory,
            uploads,
            cluster_id=cluster_id,
            resolver=self._resolver,
            report=self.report,
            progress=self._progress,
        )

    async def _restore_logs(
        self, topics: Sequence[TopicPlan], placement: dict[TopicPartition, LogDir] | None, epoch: int
    ) -> list[LocalLogRestore]:
        logs = []
        for topic in topics:
            config = build_log_config(self._resolver, topic.configs)
            logs += [
                LocalLogRestore(
                    fs=self._fs,
                    clock=self._clock,
                    store=self._store,
                    plan=plan,
                    config=config,
                    directory=None if placement is None else os.path.join(placement[plan.tp].path, str(plan.tp)),
                    leader_epoch=epoch,
                    report=self.report,
                )
                for plan in topic.partitions
            ]
        await for_each(logs, LocalLogRestore.run, DATA_CONCURRENCY, self._progress("creating logs", len(logs)))
        return logs

    def _write_cluster(
        self,
        cluster_id: str,
        topics: Sequence[TopicPlan],
        logs: Sequence[LocalLogRestore],
        placement: dict[TopicPartition, LogDir],
        epoch: int,
    ) -> None:
        """Write the catalog, the checkpoints and the metadata log."""
        fs, node_id = self._fs, self._config.node_id
        catalog_id = random_uuid(SystemRng().random_bytes)
        catalog_path = os.path.join(placement[CATALOG_PARTITION].path, str(CATALOG_PARTITION))
        end_offsets = {log.plan.tp: log.end_offset for log in logs}
        end_offsets[CATALOG_PARTITION] = write_catalog(
            fs, catalog_path, [log.plan for log in logs], topic_id=catalog_id, node_id=node_id
        )
        start_offsets = {log.plan.tp: log.plan.log_start_offset for log in logs}
        for log_dir in self._dirs.log_dirs:
            for name in (RECOVERY_POINT_CHECKPOINT, HIGH_WATERMARK_CHECKPOINT, LOG_START_CHECKPOINT):
                offsets = start_offsets if name == LOG_START_CHECKPOINT else end_offsets
                entries = {tp: offset for tp, offset in offsets.items() if placement[tp] is log_dir}
                write_offsets(fs, os.path.join(log_dir.path, name), entries)

        definitions = [(topic.name, topic.topic_id, topic.configs, len(topic.partitions)) for topic in topics]
        records: list[object] = []
        for name, topic_id, configs, count in (
            (REMOTE_LOG_METADATA, catalog_id, REMOTE_LOG_METADATA_CONFIGS, 1),
            *definitions,
        ):
            records += [TopicRecord(name=name, topic_id=topic_id), *topic_config_records(name, configs)]
            for index in range(count):
                directory_id = placement[TopicPartition(name, index)].directory_id
                partition = PartitionImage(node_id, epoch, 0, (node_id,), (node_id,), (directory_id,))
                records.append(partition_record(topic_id, index, partition))
        image = MetadataImage(cluster_id, next_producer_id=max((log.max_producer_id for log in logs), default=0))
        records += [*skip_used_ids(image, self._clock.now_ms()), *mark_rollback(self._clock.now_ms())]
        write_metadata_log(fs, self._dirs.metadata_dir, cluster_id, self._config, records, self._bootstrap)


def write_metadata_log(
    fs: FileSystem,
    directory: LogDir,
    cluster_id: str,
    config: BrokerConfig,
    records: Sequence[object],
    bootstrap: Sequence[object] = (),
) -> None:
    """Create the metadata log of a single node.

    Args:
        directory: The formatted metadata directory.
        records: The metadata. It must begin with `metadata.version`, unless `bootstrap` is given.
        bootstrap: The bootstrap records of a new cluster, which precede the metadata.
    """
    log = open_metadata_log(
        fs,
        SystemClock(),
        SystemRng(),
        directory,
        cluster_id,
        config,
        StorageStats(),
        has_partition_logs=lambda: False,
        bootstrap=bootstrap or [record for record in records if isinstance(record, FeatureLevelRecord)],
    )
    with closing(log):
        log.load()
        log.begin_epoch()
        log.append(log.bootstrap_batch() if bootstrap else records[:1])  # metadata.version decides later encodings
        log.append_in_chunks(records if bootstrap else records[1:])


def write_catalog(
    fs: FileSystem,
    path: str,
    partitions: Iterable[PartitionPlan],
    *,
    topic_id: bytes,
    node_id: int,
    start_offset: int = 0,
    garbage: Iterable[RemoteSegment] = (),
) -> int:
    """Create a catalog's partition directory with a snapshot of the planned segments, and return its end offset.

    Args:
        path: The directory to create.
        partitions: The segments to list.
        topic_id: The id of `__remote_log_metadata`.
        node_id: The broker id in the records.
        start_offset: The offset of the first record.
    """
    clock = SystemClock()
    segments = [(manifest.segment, COPY_FINISHED) for plan in partitions for manifest in plan.manifests]
    segments += ((segment, DELETE_STARTED) for segment in garbage)
    config = LogConfig(max_message_bytes=int(REMOTE_LOG_METADATA_CONFIGS["max.message.bytes"]))
    log = PartitionLog.open(
        fs, clock, SystemRng(), path, CATALOG_PARTITION, config, topic_id=topic_id, log_start_offset=start_offset
    )
    with closing(log):
        for batch in CatalogEncoder(node_id, clock.now_ms()).build_snapshot(segments, {}, start_offset):
            log.append(batch, leader_epoch=0, origin=AppendOrigin.COORDINATOR)
        return log.log_end_offset
