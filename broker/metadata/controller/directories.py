"""Log directory assignments, startup elections and leadership changes after a directory failure.

Each `plan_*` function returns the metadata records for the controller to append, and changes no state.

If a replica is stored outside the directory that the metadata names, the metadata is corrected. A partition in an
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
from odradek.broker.metadata.image import (
    BROKER_RESOURCE,
    NO_LEADER,
    MetadataImage,
    PartitionDelta,
    PartitionImage,
    iter_partition_deltas,
)
from odradek.config.validation import ALL_LOG_DIRS
from odradek.protocol.stored.cluster import BrokerRegistrationChangeRecord, PartitionChangeRecord
from odradek.storage.types import TopicPartition

DirectoryAssignments = Mapping[TopicPartition, bytes]
"""Maps each partition to the id of the log directory that actually stores it, even if that directory failed.

This can differ from the directory recorded in the metadata (`_Replica.assigned_dir`).
"""


def plan_startup_elections(
    image: MetadataImage, broker_id: int, actual_dirs: DirectoryAssignments
) -> list[PartitionChangeRecord]:
    """Re-elect the broker for each of its partitions, or clear the leader if the directory is offline.

    The leader epoch is bumped so that clients and logs can distinguish records written before and after the restart.
    """
    broker = image.brokers[broker_id]
    changes = []
    for replica in _iter_replicas(image, broker_id):
        actual_dir = actual_dirs.get(replica.partition.topic_partition, replica.assigned_dir)
        if not broker.has_online_dir(actual_dir):
            if replica.partition_image.leader == broker_id:
                changes.append(_build_no_leader_record(replica, broker_id))
        elif _is_electable(replica.partition_image, broker_id):
            changes.append(_build_election_record(replica, broker_id, actual_dir))
    return changes


def plan_dirs_offline(
    image: MetadataImage, broker_id: int, offline_dir_ids: Collection[bytes], actual_dirs: DirectoryAssignments
) -> ControllerResult[None]:
    """Plan the removal of failed directories from the registration, leaving their partitions leaderless.

    A partition that is assigned to a failed directory but stored in another one has its assignment corrected.
    """
    records: list[object] = []
    for replica in _iter_replicas(image, broker_id):
        actual_dir = actual_dirs.get(replica.partition.topic_partition, replica.assigned_dir)
        if actual_dir in offline_dir_ids:
            if replica.partition_image.leader == broker_id or actual_dir != replica.assigned_dir:
                records.append(_build_no_leader_record(replica, broker_id, actual_dir))
        elif replica.assigned_dir in offline_dir_ids:
            records.append(_build_change_record(replica, directories=_directories_after_move(replica, actual_dir)))
    broker = image.brokers[broker_id]
    online_dir_ids = [directory for directory in broker.log_dirs if directory not in offline_dir_ids]
    if len(online_dir_ids) < len(broker.log_dirs):
        records.append(
            BrokerRegistrationChangeRecord(broker_id=broker_id, broker_epoch=broker.epoch, log_dirs=online_dir_ids)
        )
    return ControllerResult(records, None)


def plan_assign_directories(
    image: MetadataImage, broker_id: int, actual_dirs: DirectoryAssignments
) -> ControllerResult[None]:
    """Plan records that store each replica's actual directory in the metadata.

    Unchanged replicas and deleted partitions are skipped. A partition whose new directory has failed in the meantime
    loses its leader.
    """
    records: list[object] = []
    for replica in _iter_replicas(image, broker_id, actual_dirs):
        actual_dir = actual_dirs[replica.partition.topic_partition]
        if actual_dir == replica.assigned_dir:
            continue
        if image.brokers[broker_id].has_online_dir(actual_dir):
            records.append(_build_change_record(replica, directories=_directories_after_move(replica, actual_dir)))
        else:
            records.append(_build_no_leader_record(replica, broker_id, actual_dir))
    return ControllerResult(records, None)


def plan_cordon_directories(
    image: MetadataImage, broker_id: int, cordoned: Collection[bytes]
) -> ControllerResult[None]:
    """Return a record that updates the broker's cordoned directories, if `metadata.version` supports them.

    A new registration has no cordoned directory list, so the first call produces a record even if `cordoned` is empty.
    """
    broker = image.brokers[broker_id]
    stored_cordoned_dirs = broker.cordoned_log_dirs
    if not supports_cordoned_dirs(image) or (
        stored_cordoned_dirs is not None and set(stored_cordoned_dirs) == set(cordoned)
    ):
        return ControllerResult([], None)
    change = BrokerRegistrationChangeRecord(
        broker_id=broker_id, broker_epoch=broker.epoch, cordoned_log_dirs=list(cordoned)
    )
    return ControllerResult([change], None)


def find_cordoned_members(image: MetadataImage) -> frozenset[int]:
    """Return the brokers of a cluster whose log directories are all cordoned.

    A member reports its cordoned directories only if it has no others. A dynamic `*` needs no report, so it applies
    immediately and with every `metadata.version`.
    """
    return frozenset(
        broker_id
        for broker_id, broker in image.brokers.items()
        if broker.cordoned_log_dirs
        or image.configs.get((BROKER_RESOURCE, str(broker_id)), {}).get("cordoned.log.dirs") == ALL_LOG_DIRS
    )


class _Replica(NamedTuple):
    """A partition and the broker's index in its replica list."""

    partition: PartitionDelta
    replica_index: int

    @property
    def partition_image(self) -> PartitionImage:
        return self.partition.image

    @property
    def assigned_dir(self) -> bytes:
        return self.partition_image.directories[self.replica_index]


def _iter_replicas(
    image: MetadataImage, broker_id: int, partitions: Collection[TopicPartition] | None = None
) -> Iterator[_Replica]:
    """Yield a broker's replicas, optionally limited to `partitions`."""
    if partitions is None:
        entries = (entry for topic in image.topics_by_name.values() for entry in iter_partition_deltas(topic))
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
    """Return whether the broker may become the partition's leader at startup.

    An ISR member may, unless another broker is the leader. The ISR can be empty after Apache Kafka shut down cleanly.
    In that case any eligible leader replica (KIP-966) may become the leader, or any replica if there are none.
    """
    if broker_id in partition.isr:
        return partition.leader in (NO_LEADER, broker_id)
    return not partition.isr and broker_id in (partition.eligible_leader_replicas or partition.replicas)


def _build_election_record(replica: _Replica, broker_id: int, directory: bytes) -> PartitionChangeRecord:
    change = _build_change_record(replica, leader=broker_id)
    if broker_id not in replica.partition_image.isr:
        change.isr, change.eligible_leader_replicas, change.last_known_elr = [broker_id], [], []
    if directory != replica.assigned_dir:
        change.directories = _directories_after_move(replica, directory)
    return change


def _build_no_leader_record(replica: _Replica, broker_id: int, directory: bytes | None = None) -> PartitionChangeRecord:
    """Build a record that clears the leader and removes the broker from the ISR.

    The last ISR member stays in the ISR. If `directory` is given, the record also assigns the replica to it.
    """
    change = _build_change_record(replica, leader=NO_LEADER)
    remaining_isr = [member for member in replica.partition_image.isr if member != broker_id]
    if remaining_isr and len(remaining_isr) < len(replica.partition_image.isr):
        change.isr = remaining_isr
    if directory is not None and directory != replica.assigned_dir:
        change.directories = _directories_after_move(replica, directory)
    return change


def _directories_after_move(replica: _Replica, directory: bytes) -> list[bytes]:
    directories = list(replica.partition_image.directories)
    directories[replica.replica_index] = directory
    return directories


def _build_change_record(replica: _Replica, **values: object) -> PartitionChangeRecord:
    """Build a partition change. Setting a leader, even the same one, bumps the leader epoch."""
    topic, partition_id, _ = replica.partition
    return PartitionChangeRecord(partition_id=partition_id, topic_id=topic.topic_id, **values)  # type: ignore[arg-type]
