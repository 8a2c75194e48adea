"""Log directory assignments, startup elections and leadership changes after a directory failure.

Each `plan_*` function returns the metadata records for the controller to append, and changes no state.

If a replica is stored in a different directory than the metadata says, the metadata is corrected. A partition in an
offline directory has no leader. Its last ISR member stays in the ISR and is re-elected when the directory is online
again.

Source: KIP-858, KIP-1066; ReplicationControlManager.handleDirectoriesOffline, handleBrokerUnfenced,
handleAssignReplicasToDirs, handleDirectoriesCordoned.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from typing import NamedTuple

from odradek.broker.metadata.controller.result import ControllerResult
from odradek.broker.metadata.features import supports_cordoned_dirs
from odradek.broker.metadata.image import NO_LEADER, MetadataImage, PartitionDelta, PartitionImage, iter_partitions
from odradek.protocol.stored.cluster import BrokerRegistrationChangeRecord, PartitionChangeRecord
from odradek.storage.types import TopicPartition

DirectoryAssignments = Mapping[TopicPartition, bytes]
"""The id of the directory that holds each partition's current log, even if that directory has failed."""


def plan_startup_elections(
    image: MetadataImage, broker_id: int, assignments: DirectoryAssignments
) -> list[PartitionChangeRecord]:
    """Re-elect the broker for each of its partitions, or clear the leader if the directory is offline.

    The leader epoch is bumped so that clients and logs can distinguish records written before and after the restart.
    """
    broker = image.brokers[broker_id]
    changes = []
    for replica in _iter_replicas(image, broker_id):
        actual_dir = assignments.get(replica.partition.topic_partition, replica.directory)
        if not broker.has_online_dir(actual_dir):
            if replica.image.leader == broker_id:
                changes.append(_clear_leader(replica, broker_id))
        elif _is_electable(replica.image, broker_id):
            changes.append(_elect_leader(replica, broker_id, actual_dir))
    return changes


def plan_dirs_offline(
    image: MetadataImage, broker_id: int, offline: Collection[bytes], assignments: DirectoryAssignments
) -> ControllerResult[None]:
    """Plan the removal of failed directories from the registration, leaving their partitions leaderless.

    A partition that is assigned to a failed directory but stored in another one has its assignment corrected.
    """
    records: list[object] = []
    for replica in _iter_replicas(image, broker_id):
        actual_dir = assignments.get(replica.partition.topic_partition, replica.directory)
        if actual_dir in offline:
            if replica.image.leader == broker_id or actual_dir != replica.directory:
                records.append(_clear_leader(replica, broker_id, actual_dir))
        elif replica.directory in offline:
            records.append(_build_change_record(replica, directories=_replace_directory(replica, actual_dir)))
    broker = image.brokers[broker_id]
    remaining = [directory for directory in broker.log_dirs if directory not in offline]
    if len(remaining) < len(broker.log_dirs):
        records.append(
            BrokerRegistrationChangeRecord(broker_id=broker_id, broker_epoch=broker.epoch, log_dirs=remaining)
        )
    return ControllerResult(records, None)


def plan_assign_directories(
    image: MetadataImage, broker_id: int, directories: DirectoryAssignments
) -> ControllerResult[None]:
    """Plan directory assignments, skipping unchanged replicas and deleted partitions.

    A partition whose new directory has failed in the meantime loses its leader.
    """
    records: list[object] = []
    for replica in _iter_replicas(image, broker_id, directories):
        actual_dir = directories[replica.partition.topic_partition]
        if actual_dir == replica.directory:
            continue
        if image.brokers[broker_id].has_online_dir(actual_dir):
            records.append(_build_change_record(replica, directories=_replace_directory(replica, actual_dir)))
        else:
            records.append(_clear_leader(replica, broker_id, actual_dir))
    return ControllerResult(records, None)


def plan_cordon_directories(
    image: MetadataImage, broker_id: int, cordoned: Collection[bytes]
) -> ControllerResult[None]:
    """Return a record that updates the broker's cordoned directories, if `metadata.version` supports them.

    A new registration has no cordoned directory list, so the first call produces a record even if `cordoned` is empty.
    """
    broker = image.brokers[broker_id]
    recorded = broker.cordoned_log_dirs
    if not supports_cordoned_dirs(image) or (recorded is not None and set(recorded) == set(cordoned)):
        return ControllerResult([], None)
    change = BrokerRegistrationChangeRecord(
        broker_id=broker_id, broker_epoch=broker.epoch, cordoned_log_dirs=list(cordoned)
    )
    return ControllerResult([change], None)


class _Replica(NamedTuple):
    """A partition and the broker's index in its replica list."""

    partition: PartitionDelta
    replica_index: int

    @property
    def image(self) -> PartitionImage:
        return self.partition.image

    @property
    def directory(self) -> bytes:
        return self.image.directories[self.replica_index]


def _iter_replicas(
    image: MetadataImage, broker_id: int, partitions: Collection[TopicPartition] | None = None
) -> Iterator[_Replica]:
    """Yield a broker's replicas, optionally limited to `partitions`."""
    if partitions is None:
        entries = (entry for topic in image.topics_by_name.values() for entry in iter_partitions(topic))
    else:
        entries = (
            PartitionDelta(image.topics_by_name[tp.topic], tp.partition, partition)
            for tp in partitions
            if (partition := image.partition(tp)) is not None
        )
    for entry in entries:
        if broker_id in entry.image.replicas:
            yield _Replica(entry, entry.image.replicas.index(broker_id))


def _is_electable(partition: PartitionImage, broker_id: int) -> bool:
    """Return whether the broker is in the ISR, or is an eligible leader after a clean Kafka shutdown."""
    if broker_id in partition.isr:
        return partition.leader in (NO_LEADER, broker_id)
    return not partition.isr and broker_id in (partition.eligible_leader_replicas or partition.replicas)


def _elect_leader(replica: _Replica, broker_id: int, directory: bytes) -> PartitionChangeRecord:
    change = _build_change_record(replica, leader=broker_id)
    if broker_id not in replica.image.isr:
        change.isr, change.eligible_leader_replicas, change.last_known_elr = [broker_id], [], []
    if directory != replica.directory:
        change.directories = _replace_directory(replica, directory)
    return change


def _clear_leader(replica: _Replica, broker_id: int, directory: bytes | None = None) -> PartitionChangeRecord:
    """Clear the leader, shrink the ISR unless it would become empty, and record a changed directory."""
    change = _build_change_record(replica, leader=NO_LEADER)
    remaining_isr = [member for member in replica.image.isr if member != broker_id]
    if remaining_isr and len(remaining_isr) < len(replica.image.isr):
        change.isr = remaining_isr
    if directory is not None and directory != replica.directory:
        change.directories = _replace_directory(replica, directory)
    return change


def _replace_directory(replica: _Replica, directory: bytes) -> list[bytes]:
    directories = list(replica.image.directories)
    directories[replica.replica_index] = directory
    return directories


def _build_change_record(replica: _Replica, **values: object) -> PartitionChangeRecord:
    """Build a partition change. Setting a leader, even the same one, bumps the leader epoch."""
    topic, partition_id, _ = replica.partition
    return PartitionChangeRecord(partition_id=partition_id, topic_id=topic.topic_id, **values)  # type: ignore[arg-type]
