"""Encoding, storage and retention of metadata snapshots (`<end offset>-<epoch>.checkpoint`).

A file has a control batch (header, KRaft version and voters), the record batches that rebuild the image, and a footer
control batch. Offsets within it start at 0, and its name gives the log offset at which replay continues. A file without
a footer is incomplete. Files are written with a `.part` suffix, fsynced and renamed.

Source: RecordsSnapshotWriter, FileRawSnapshotWriter, Snapshots (names); image/*Image.write (record order).
"""

from __future__ import annotations

import os.path
import re
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from odradek.broker.metadata.access import access_records
from odradek.broker.metadata.builder import MetadataImageBuilder
from odradek.broker.metadata.errors import CorruptMetadata
from odradek.broker.metadata.features import METADATA_VERSION, feature_levels
from odradek.broker.metadata.image import BrokerImage, ConfigResource, MetadataImage, PartitionImage
from odradek.broker.metadata.serde import (
    build_batch_from_values,
    build_control_batch,
    encode_in_chunks,
    iter_metadata_batches,
)
from odradek.protocol.stored.cluster import (
    BrokerEndpoint,
    BrokerFeature,
    ConfigRecord,
    FeatureLevelRecord,
    PartitionRecord,
    ProducerIdsRecord,
    RegisterBrokerRecord,
    TopicRecord,
)
from odradek.protocol.stored.raft import KRaftVersionRecord, SnapshotFooterRecord, SnapshotHeaderRecord, VotersRecord
from odradek.storage.env.fs import FileSystem
from odradek.storage.errors import DiskFull

SNAPSHOT_SUFFIX = ".checkpoint"
PART_SUFFIX = ".part"
BOOTSTRAP_FILE = "bootstrap.checkpoint"

_FILE_NAME_PATTERN = re.compile(r"(\d{20})-(\d{10})\.checkpoint")


class SnapshotId(NamedTuple):
    """A snapshot's exclusive end offset and the epoch of its last record."""

    end_offset: int
    epoch: int

    @property
    def file_name(self) -> str:
        """The snapshot's file name."""
        return f"{self.end_offset:020d}-{self.epoch:010d}{SNAPSHOT_SUFFIX}"


BOOTSTRAP_SNAPSHOT_ID = SnapshotId(0, 0)
"""Written by formatting. Its metadata records take effect only when the first leader appends them to the log."""


class QuorumRecords(NamedTuple):
    """The KRaft version and voter set, which every snapshot includes."""

    kraft_version: int
    voters: VotersRecord | None


def parse_snapshot_name(name: str) -> SnapshotId | None:
    """Parse a snapshot file name, or return None for any other name."""
    match = _FILE_NAME_PATTERN.fullmatch(name)
    return None if match is None else SnapshotId(int(match[1]), int(match[2]))


def image_records(image: MetadataImage) -> Iterator[object]:
    """Yield the records that rebuild `image`. The first sets `metadata.version`, as Kafka requires."""
    if METADATA_VERSION in image.features:
        yield FeatureLevelRecord(name=METADATA_VERSION, feature_level=image.features[METADATA_VERSION])
    for name, level in sorted(image.features.items()):
        if name != METADATA_VERSION:
            yield FeatureLevelRecord(name=name, feature_level=level)
    for broker in image.brokers.values():
        yield broker_record(broker)
    for topic in image.topics_by_id.values():
        yield TopicRecord(name=topic.name, topic_id=topic.topic_id)
        for partition_id, partition in enumerate(topic.partitions):
            yield partition_record(topic.topic_id, partition_id, partition)
    for resource, values in image.configs.items():
        yield from config_records(resource, sorted(values.items()))
    if image.next_producer_id >= 0:
        yield ProducerIdsRecord(broker_id=-1, broker_epoch=-1, next_producer_id=image.next_producer_id)
    yield from access_records(image.access)
    yield from image.uninterpreted_records.values()


def encode_snapshot(
    records: Iterator[object],
    *,
    metadata_version: int,
    epoch: int,
    last_timestamp_ms: int,
    now_ms: int,
    quorum: QuorumRecords | None = None,
) -> bytes:
    """Encode the contents of a snapshot file. CPU-intensive for large images.

    Args:
        records: The metadata records of the image.
        metadata_version: Feature level that selects the record versions.
        last_timestamp_ms: Timestamp of the last log record that the snapshot contains.
        now_ms: Timestamp of the batches.
        quorum: KRaft version and voters, which are written from `kraft.version` 1. None omits them.

    Returns:
        The header, data and footer batches.
    """
    header: list[SnapshotHeaderRecord | KRaftVersionRecord | VotersRecord] = [
        SnapshotHeaderRecord(last_contained_log_timestamp=last_timestamp_ms)
    ]
    if quorum is not None and quorum.kraft_version > 0:
        header.append(KRaftVersionRecord(k_raft_version=quorum.kraft_version))
        if quorum.voters is not None:
            header.append(quorum.voters)
    batches = [build_control_batch(header, base_offset=0, epoch=epoch, timestamp_ms=now_ms)]
    offset = len(header)
    for values in encode_in_chunks(records, metadata_version):
        batches.append(build_batch_from_values(values, base_offset=offset, epoch=epoch, timestamp_ms=now_ms))
        offset += len(values)
    batches.append(build_control_batch([SnapshotFooterRecord()], base_offset=offset, epoch=epoch, timestamp_ms=now_ms))
    return b"".join(batches)


def decode_snapshot(data: bytes, snapshot_id: SnapshotId, cluster_id: str) -> tuple[MetadataImage, QuorumRecords]:
    """Decode a snapshot into its image and quorum records. CPU-intensive for large images.

    Args:
        snapshot_id: Provides the image's end offset and epoch, which the contents lack.

    Raises:
        CorruptMetadata: The snapshot is damaged or has no footer.
    """
    builder = MetadataImageBuilder(MetadataImage(cluster_id))
    timestamp_ms = -1
    quorum = QuorumRecords(0, None)
    has_footer = False
    for _, messages in iter_metadata_batches(data):
        for _, message in messages:
            match message:
                case SnapshotHeaderRecord():
                    timestamp_ms = message.last_contained_log_timestamp
                case KRaftVersionRecord():
                    quorum = quorum._replace(kraft_version=message.k_raft_version)
                case VotersRecord():
                    quorum = quorum._replace(voters=message)
                case SnapshotFooterRecord():
                    has_footer = True
                case _ if snapshot_id != BOOTSTRAP_SNAPSHOT_ID:
                    # Offsets within the file start at 0, and would make the features epoch decrease.
                    builder.replay(message, snapshot_id.end_offset - 1)
    if not has_footer:
        raise CorruptMetadata(f"snapshot {snapshot_id.file_name} has no footer")
    image, _ = builder.build(end_offset=snapshot_id.end_offset, epoch=snapshot_id.epoch, timestamp_ms=timestamp_ms)
    return image, quorum


def bootstrap_paths(directory: str) -> list[str]:
    """Return the files that may hold the bootstrap records of a `__cluster_metadata-0` directory, by precedence."""
    return [f"{directory}/{BOOTSTRAP_SNAPSHOT_ID.file_name}", f"{os.path.dirname(directory)}/{BOOTSTRAP_FILE}"]


def read_bootstrap_records(fs: FileSystem, directory: str) -> list[object]:
    """Return the initial feature levels and SCRAM credentials that formatting stored, if any. Blocks on disk I/O.

    Kafka 4.4 stores them in the snapshot at offset 0 (KIP-1170). Odradek and older releases use the bootstrap file.

    Raises:
        CorruptMetadata: One of these files is damaged, and the other has no bootstrap records.
    """
    failure = None
    for path in bootstrap_paths(directory):
        try:
            if records := _decode_bootstrap_records(fs.read_file(path), is_required=path.endswith(BOOTSTRAP_FILE)):
                return records
        except FileNotFoundError:
            continue
        except CorruptMetadata as error:
            failure = f"cannot read the bootstrap records in {path}: {error}"
    if failure is not None:
        raise CorruptMetadata(f"{failure}; restore the file, or recreate the directory if the broker has never run")
    return []


def _decode_bootstrap_records(data: bytes, *, is_required: bool) -> list[object]:
    batches = list(iter_metadata_batches(data))
    types = {type(message) for _, messages in batches for _, message in messages}
    # A bootstrap file may have neither a header nor a footer.
    lacks_footer = SnapshotHeaderRecord in types and SnapshotFooterRecord not in types
    if not batches or lacks_footer or sum(header.size_bytes for header, _ in batches) < len(data):
        raise CorruptMetadata("the file is truncated")
    records = [record for header, messages in batches if not header.is_control for _, record in messages]
    if (records or is_required) and not feature_levels(records).get(METADATA_VERSION):
        raise CorruptMetadata(f"they do not set {METADATA_VERSION}")
    return records


def write_snapshot(fs: FileSystem, directory: str, file_name: str, content: bytes) -> None:
    """Write a snapshot file atomically. Blocks on disk I/O."""
    path = f"{directory}/{file_name}"
    try:
        fs.write_file(path + PART_SUFFIX, content)
    except DiskFull:
        fs.unlink(path + PART_SUFFIX)
        raise
    fs.rename(path + PART_SUFFIX, path)
    fs.sync_dir(directory)


def last_contained_timestamp(data: bytes) -> int:
    """Return the timestamp of the last record that a snapshot covers. `data` may be just its first batch."""
    header = next((message for _, messages in iter_metadata_batches(data) for _, message in messages), None)
    if not isinstance(header, SnapshotHeaderRecord):
        raise CorruptMetadata("a snapshot does not begin with its header")
    return header.last_contained_log_timestamp


def list_snapshots(fs: FileSystem, directory: str) -> Sequence[SnapshotId]:
    """Return the ids of the snapshots in a directory, newest first. Ignores `.part` files."""
    snapshot_ids = (parse_snapshot_name(entry.name) for entry in fs.list_dir(directory))
    return sorted((snapshot for snapshot in snapshot_ids if snapshot is not None), reverse=True)


class SnapshotFile(NamedTuple):
    """A complete snapshot on disk."""

    id: SnapshotId
    size_bytes: int
    last_timestamp_ms: int
    """Timestamp of the last log record that the snapshot covers."""


class MetadataRetention(NamedTuple):
    """The `metadata.max.retention.*` limits. A negative value means unlimited."""

    max_bytes: int
    max_ms: int


UNLIMITED_RETENTION = MetadataRetention(max_bytes=-1, max_ms=-1)


def snapshot_deletion_reason(
    snapshots: Sequence[SnapshotFile], retention: MetadataRetention, *, log_size_bytes: int, now_ms: int
) -> str | None:
    """Decide whether to delete the oldest snapshot. The latest snapshot is never deleted.

    After a deletion the log starts at the next snapshot's end offset, so the image can always be rebuilt from the
    oldest remaining snapshot. Source: KafkaMetadataLog.cleanSnapshots.

    Args:
        snapshots: Existing snapshots, oldest first.
        retention: Limits on the combined size of log and snapshots, and on the age of a snapshot's last record.
        now_ms: Current time in epoch milliseconds.

    Returns:
        A description of the breached limit, or None to keep the snapshot.
    """
    if len(snapshots) < 2:
        return None
    size_bytes = log_size_bytes + sum(snapshot.size_bytes for snapshot in snapshots)
    if 0 <= retention.max_bytes < size_bytes:
        return f"size {size_bytes} exceeds metadata.max.retention.bytes={retention.max_bytes}"
    age_ms = now_ms - snapshots[0].last_timestamp_ms
    if 0 <= retention.max_ms < age_ms:
        return f"age {age_ms} exceeds metadata.max.retention.ms={retention.max_ms}"
    return None


def broker_record(broker: BrokerImage) -> RegisterBrokerRecord:
    """Convert a broker image to its registration record."""
    return RegisterBrokerRecord(
        broker_id=broker.broker_id,
        incarnation_id=broker.incarnation_id,
        broker_epoch=broker.epoch,
        end_points=[
            BrokerEndpoint(name=e.name, host=e.host, port=e.port, security_protocol=e.security_protocol)
            for e in broker.endpoints
        ],
        features=[
            BrokerFeature(name=f.name, min_supported_version=f.min_level, max_supported_version=f.max_level)
            for f in broker.features
        ],
        rack=broker.rack,
        fenced=broker.fenced,
        in_controlled_shutdown=broker.in_controlled_shutdown,
        log_dirs=list(broker.log_dirs),
        cordoned_log_dirs=None if broker.cordoned_log_dirs is None else list(broker.cordoned_log_dirs),
    )


def config_records(resource: ConfigResource, values: Iterable[tuple[str, str | None]]) -> Iterator[ConfigRecord]:
    """Yield one record per pair of key and value. A value of None deletes its key."""
    resource_type, name = resource
    for key, value in values:
        yield ConfigRecord(resource_type=resource_type, resource_name=name, name=key, value=value)


def partition_record(topic_id: bytes, partition_id: int, partition: PartitionImage) -> PartitionRecord:
    """Convert a partition image to its record. Empty ELR sets (KIP-966) are omitted, as in Kafka."""
    return PartitionRecord(
        partition_id=partition_id,
        topic_id=topic_id,
        replicas=list(partition.replicas),
        isr=list(partition.isr),
        removing_replicas=list(partition.removing_replicas),
        adding_replicas=list(partition.adding_replicas),
        leader=partition.leader,
        leader_recovery_state=partition.leader_recovery_state,
        leader_epoch=partition.leader_epoch,
        partition_epoch=partition.partition_epoch,
        directories=list(partition.directories),
        eligible_leader_replicas=list(partition.eligible_leader_replicas) or None,
        last_known_elr=list(partition.last_known_elr) or None,
    )
