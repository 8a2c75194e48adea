"""Repairs the snapshots of the metadata log, and reconstructs the metadata if records are lost.

Nothing is lost if a valid snapshot is followed by an undamaged log. Otherwise a new snapshot is written at the log end,
from the surviving records and the partition directories, so that no log becomes a stray log and no leader epoch or
producer id is reused. If the cluster uses ACLs, the snapshot also denies everything to all but the super users, because
the lost records may have denied or revoked access.
"""

from __future__ import annotations

import os.path
import struct
from collections.abc import Iterator, Sequence
from contextlib import closing, suppress

from odradek.broker.metadata.access import acl_record
from odradek.broker.metadata.backup_state import mark_rollback
from odradek.broker.metadata.controller.producer_ids import BLOCK_SIZE
from odradek.broker.metadata.errors import CorruptMetadata
from odradek.broker.metadata.features import METADATA_VERSION, bootstrap_records
from odradek.broker.metadata.image import TOPIC_RESOURCE, MetadataImage, PartitionImage
from odradek.broker.metadata.serde import iter_metadata_batches
from odradek.broker.metadata.snapshot import (
    QuorumRecords,
    SnapshotId,
    encode_snapshot,
    image_records,
    list_snapshots,
    partition_record,
    read_bootstrap_records,
)
from odradek.broker.security.acl import (
    CLUSTER_RESOURCE_NAME,
    WILDCARD,
    WILDCARD_PRINCIPAL,
    Acl,
    AclOperation,
    AclPermissionType,
    PatternType,
    ResourceType,
)
from odradek.broker.tools.files import list_files, open_segment
from odradek.broker.tools.repair.log import LogRepair
from odradek.broker.tools.repair.plan import Change, RepairError
from odradek.broker.tools.verify.context import COMPACTED_TOPICS
from odradek.broker.tools.verify.directory import LogDirContents
from odradek.broker.tools.verify.findings import FindingCollector
from odradek.broker.tools.verify.metadata import check_metadata_snapshot, salvage_metadata
from odradek.protocol.stored.cluster import (
    ConfigRecord,
    FeatureLevelRecord,
    ProducerIdsRecord,
    TopicRecord,
)
from odradek.protocol.stored.raft import KRaftVersionRecord, LeaderChangeMessage, VotersRecord
from odradek.protocol.uuids import ZERO_UUID
from odradek.storage.checkpoints.checkpoint_file import read_leader_epochs
from odradek.storage.checkpoints.metadata_files import read_partition_metadata
from odradek.storage.env.clock import SystemClock
from odradek.storage.env.fs import FileSystem
from odradek.storage.errors import CorruptCheckpoint
from odradek.storage.remote.catalog_log import CATALOG_PARTITION, CatalogReplay
from odradek.storage.segment.damage import iter_segment
from odradek.storage.segment.log_file import BatchView
from odradek.storage.segment.names import (
    CLUSTER_METADATA_TOPIC,
    LEADER_EPOCH_CHECKPOINT,
    LOG_START_CHECKPOINT,
    LOG_SUFFIX,
)

_TIERED_KEY = "remote.storage.enable"


def plan_snapshots(
    fs: FileSystem,
    log: LogRepair,
    log_dirs: Sequence[LogDirContents],
    catalog: CatalogReplay | None,
    *,
    accept_loss: bool,
) -> dict[str, bytes | None]:
    """Return the snapshots to write or remove (None), in order, and add them to `log.changes`.

    Raises:
        RepairError: The log belongs to a quorum of several nodes, or metadata is lost and `accept_loss` is not set.
    """
    directory = log.context.directory
    paths = {item.end_offset: os.path.join(directory, item.file_name) for item in list_snapshots(fs, directory)}
    corrupt = [path for path in paths.values() if check_metadata_snapshot(fs, path, FindingCollector()) is None]
    valid_end = max((offset for offset, path in paths.items() if path not in corrupt), default=0)
    log_start = min(log.segments, default=0)
    base_end = valid_end if valid_end >= log_start else max(paths, default=0)
    records = list(_salvage_snapshot(fs, paths[base_end])) if base_end in paths else []
    for path in log.segments.values():
        for _, messages in iter_metadata_batches(b"".join(log.read_repaired(path))):
            records += [record for offset, record in messages if offset >= base_end]
    voter_sets = [record.voters for record in records if isinstance(record, LeaderChangeMessage | VotersRecord)]
    if voter_sets and len(voter_sets[-1]) > 1:
        raise RepairError("the metadata log belongs to a quorum of several nodes; restore it from another voter")
    lost = [range(valid_end, log_start)] if valid_end < log_start else []
    lost += [c.offsets for c in log.changes if c.kind == "lost" and c.offsets and c.offsets.stop > valid_end]
    files: dict[str, bytes | None] = {}
    if lost and not accept_loss:
        ranges = ", ".join(f"{offsets[0]}-{offsets[-1]}" for offsets in lost)
        raise RepairError(
            f"no valid snapshot covers the lost metadata at offsets {ranges}; restore a backup, or pass all log "
            "directories and --accept-metadata-loss"
        )
    if lost:
        path = os.path.join(directory, SnapshotId(log.end_offset, log.epoch).file_name)
        files[path] = _reconstruct(fs, log, records, log_dirs, catalog)
        description = (
            "metadata; outdated configs can delete records, so start the broker with "
            "odradek.log.retention.enable=false and log.cleaner.enable=false, and check the configs, ACLs and quotas"
        )
        log.changes.append(Change("rebuilt", path, description))
    for path in corrupt:
        files.setdefault(path, None)
        log.changes.append(Change("removed", path, "corrupt snapshot"))
    return files


def _salvage_snapshot(fs: FileSystem, path: str) -> Iterator[object]:
    with closing(open_segment(fs, path)) as file:
        for item in iter_segment(file, 0):
            if isinstance(item, BatchView):
                data = file.read(item.position, item.size)
            else:
                data = b"" if item.restored is None else bytes(item.restored.data())
            with suppress(CorruptMetadata):
                yield from (record for _, messages in iter_metadata_batches(data) for _, record in messages)


def _find_initial_levels(fs: FileSystem, log: LogRepair) -> list[FeatureLevelRecord]:
    """Return the levels with which the directory was formatted, so that a repair does not upgrade it."""
    records: list[object] = []
    with suppress(CorruptMetadata):
        records = read_bootstrap_records(fs, log.context.directory)
    return [record for record in records if isinstance(record, FeatureLevelRecord)] or bootstrap_records()


def _reconstruct(
    fs: FileSystem,
    log: LogRepair,
    records: list[object],
    log_dirs: Sequence[LogDirContents],
    catalog: CatalogReplay | None,
) -> bytes:
    image = salvage_metadata(MetadataImage(""), records)
    additions: list[object] = [] if METADATA_VERSION in image.features else [*_find_initial_levels(fs, log)]
    additions += _recover_topics(fs, image, log_dirs, log.changes)
    for name, path in _find_tiered_topics(fs, log_dirs, catalog).items():
        additions.append(ConfigRecord(resource_type=TOPIC_RESOURCE, resource_name=name, name=_TIERED_KEY, value="true"))
        if _TIERED_KEY not in image.topic_config(name):
            log.changes.append(Change("restored", path, f"{_TIERED_KEY}=true of topic {name}"))
    if image.access.acls:
        additions += _deny_all_access(image, log.end_offset)
        description = "ACLs: User:* is denied everything; check the ACLs as a super user, then remove these four rules"
        log.changes.append(Change("rebuilt", log.context.directory, description))
    # No record allocates more than one block.
    next_producer_id = max(image.next_producer_id, 0) + log.end_offset * BLOCK_SIZE
    additions.append(ProducerIdsRecord(broker_id=-1, broker_epoch=-1, next_producer_id=next_producer_id))
    now_ms = SystemClock().now_ms()
    image = salvage_metadata(image, [*additions, *mark_rollback(now_ms)])
    voters = [record for record in records if isinstance(record, VotersRecord)]
    versions = [record.k_raft_version for record in records if isinstance(record, KRaftVersionRecord)]
    return encode_snapshot(
        image_records(image),
        metadata_version=image.features[METADATA_VERSION],
        epoch=log.epoch,
        last_timestamp_ms=now_ms,
        now_ms=now_ms,
        quorum=QuorumRecords(max(versions, default=1), voters[-1]) if voters else None,
    )


def _find_tiered_topics(
    fs: FileSystem, log_dirs: Sequence[LogDirContents], catalog: CatalogReplay | None
) -> dict[str, str]:
    """Return a log's path for each topic that has remote segments, which it would lose without its config."""
    logs = [(log_dir, log) for log_dir in log_dirs for log in log_dir.logs if not log.dir_suffix]
    if all(log.tp != CATALOG_PARTITION for _, log in logs):
        return {}
    topic_ids = None if catalog is None else {partition.topic_id for partition in catalog.remote_logs}
    topics = {}
    for log_dir, log in logs:
        if topic_ids is None:  # an untiered log has no entry below its first segment, except briefly
            first_offset = min(list_files(fs, log.path, LOG_SUFFIX), default=0)
            if log_dir.checkpoints[LOG_START_CHECKPOINT].get(log.tp, first_offset) < first_offset:
                topics[log.tp.topic] = log.path
            continue
        with suppress(CorruptCheckpoint):
            if read_partition_metadata(fs, log.path) in topic_ids:
                topics[log.tp.topic] = log.path
    return {name: path for name, path in topics.items() if name != CATALOG_PARTITION.topic}


def _deny_all_access(image: MetadataImage, end_offset: int) -> Iterator[object]:
    """Yield the records of the missing DENY rules that lock out everyone but the super users."""
    for resource_type in (ResourceType.TOPIC, ResourceType.GROUP, ResourceType.CLUSTER, ResourceType.TRANSACTIONAL_ID):
        name = CLUSTER_RESOURCE_NAME if resource_type == ResourceType.CLUSTER else WILDCARD
        acl = Acl(
            resource_type,
            name,
            PatternType.LITERAL,
            WILDCARD_PRINCIPAL,
            WILDCARD,
            AclOperation.ALL,
            AclPermissionType.DENY,
        )
        if acl not in image.access.acls.values():
            yield acl_record(struct.pack(">qq", end_offset, resource_type), acl)  # an id that no earlier repair used


def _recover_topics(
    fs: FileSystem, image: MetadataImage, log_dirs: Sequence[LogDirContents], changes: list[Change]
) -> Iterator[object]:
    """Yield the records that make the metadata match the partition directories."""
    topics: dict[tuple[str, bytes], dict[int, PartitionImage]] = {}
    paths = {}
    for log_dir in log_dirs:
        assert log_dir.meta_properties is not None
        _, node_id, directory_id = log_dir.meta_properties
        for log in log_dir.logs:
            topic_id, epoch = None, 0
            with suppress(CorruptCheckpoint, IndexError):
                topic_id = read_partition_metadata(fs, log.path)
                epoch = read_leader_epochs(fs, os.path.join(log.path, LEADER_EPOCH_CHECKPOINT))[-1][0]
            if topic_id is not None and not log.dir_suffix and log.tp.topic != CLUSTER_METADATA_TOPIC:
                partition = PartitionImage(node_id, epoch, epoch, (node_id,), (node_id,), (directory_id or ZERO_UUID,))
                topics.setdefault((log.tp.topic, topic_id), {})[log.tp.partition] = partition
                paths[log.tp.topic] = log.path
    for (name, topic_id), found in topics.items():
        known = image.topics_by_name.get(name)
        if known is not None and known.topic_id != topic_id:
            if (name, known.topic_id) in topics:
                continue  # a stray log
            known = None
        if known is None:
            yield TopicRecord(name=name, topic_id=topic_id)
            configs = {"retention.ms": "-1", "retention.bytes": "-1", "cleanup.policy": "delete"}
            configs = {"cleanup.policy": "compact"} if name in COMPACTED_TOPICS else configs
            for key, value in configs.items():
                yield ConfigRecord(resource_type=TOPIC_RESOURCE, resource_name=name, name=key, value=value)
            settings = ", ".join(f"{key}={value}" for key, value in configs.items())
            changes.append(Change("restored", paths[name], f"topic {name}, with {settings}"))
        for index in range(max(found) + 1):
            partition = found.get(index) or found[max(found)]._replace(directories=(ZERO_UUID,))
            if known is not None and index < len(known.partitions):
                stored = known.partitions[index]
                partition = stored._replace(leader_epoch=max(stored.leader_epoch, partition.leader_epoch))
            elif known is not None:
                partition = partition._replace(leader_epoch=max(image.promotion_epoch(name), partition.leader_epoch))
            yield partition_record(topic_id, index, partition)
