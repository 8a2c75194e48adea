"""Validates ElectLeaders requests and generates their metadata records.

On a single node, elections matter only for metadata imported from a larger cluster. A partition whose entire ISR
is offline stays leaderless until an operator requests an unclean election.

Source: ReplicationControlManager.electLeaders, PartitionChangeBuilder.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Sequence
from enum import IntEnum
from typing import NamedTuple

from odradek.broker.metadata.controller.result import MAX_RECORDS_PER_OPERATION, ControllerResult
from odradek.broker.metadata.errors import (
    ElectionNotNeeded,
    EligibleLeadersNotAvailable,
    InvalidRequest,
    MetadataError,
    PolicyViolation,
    PreferredLeaderNotAvailable,
    UnknownTopicOrPartition,
)
from odradek.broker.metadata.image import NO_LEADER, MetadataImage, PartitionImage
from odradek.protocol.stored.cluster import PartitionChangeRecord
from odradek.storage.types import TopicPartition


class ElectionType(IntEnum):
    """The election type, with its wire protocol code."""

    PREFERRED = 0
    """Elect the first replica, if it is in the ISR."""
    UNCLEAN = 1
    """Elect a leader for a partition that has none, even from outside the ISR."""


class ElectionResult(NamedTuple):
    """The outcome for one partition. `error` is None on success."""

    partition: TopicPartition
    error: MetadataError | None = None


def parse_election_type(code: int) -> ElectionType:
    """Convert a wire protocol code to an election type.

    Returns:
        PREFERRED for 0, and UNCLEAN for 1.

    Raises:
        InvalidRequest: The code is unknown.
    """
    try:
        return ElectionType(code)
    except ValueError:
        raise InvalidRequest(f"Unknown election type {code}") from None


def plan_elections(
    image: MetadataImage,
    election_type: ElectionType,
    partitions: Sequence[TopicPartition],
    damaged: Container[TopicPartition] = (),
) -> ControllerResult[list[ElectionResult]]:
    """Validate an ElectLeaders request and generate its metadata records.

    Args:
        damaged: The partitions whose log could not be loaded, which have no eligible leader.

    Returns:
        The records, and one result per partition in request order. Errors are reported in the results, not raised.
    """
    records: list[object] = []
    results: list[ElectionResult] = []
    for tp in partitions:
        try:
            record = _build_election_record(image, election_type, tp, is_damaged=tp in damaged)
            if len(records) == MAX_RECORDS_PER_OPERATION:
                raise PolicyViolation("Excessively large number of partitions per request.")
            records.append(record)
        except MetadataError as error:
            results.append(ElectionResult(tp, error.detached()))
        else:
            results.append(ElectionResult(tp))
    return ControllerResult(records, results)


def all_partitions(image: MetadataImage) -> Iterable[TopicPartition]:
    """Yield every partition, for an ElectLeaders request whose partition list is null."""
    for topic in image.topics_by_name.values():
        for partition_id in range(len(topic.partitions)):
            yield TopicPartition(topic.name, partition_id)


def _build_election_record(
    image: MetadataImage, election_type: ElectionType, tp: TopicPartition, *, is_damaged: bool
) -> PartitionChangeRecord:
    topic = image.topics_by_name.get(tp.topic)
    if topic is None:
        raise UnknownTopicOrPartition(f"No such topic as {tp.topic:.255}")
    partition = image.partition(tp)
    if partition is None:
        raise UnknownTopicOrPartition(f"No such partition as {tp.topic:.255}-{tp.partition}")
    has_leader = partition.leader != NO_LEADER
    if has_leader and (election_type is ElectionType.UNCLEAN or partition.leader == partition.replicas[0]):
        raise ElectionNotNeeded("Leader election not needed for topic partition.")
    available = [
        broker_id for broker_id in partition.replicas if not is_damaged and _can_lead(image, partition, broker_id)
    ]
    in_sync = [broker_id for broker_id in available if broker_id in partition.isr]
    change = PartitionChangeRecord(partition_id=tp.partition, topic_id=topic.topic_id)
    if election_type is ElectionType.PREFERRED:
        # If the partition has no leader, any ISR member can be elected. Otherwise only the preferred replica can.
        candidates = in_sync if not has_leader else [replica for replica in in_sync if replica == partition.replicas[0]]
        if not candidates:
            raise PreferredLeaderNotAvailable("The preferred leader was not available.")
        change.leader = candidates[0]
    elif in_sync:
        change.leader = in_sync[0]
    elif available:
        # Unclean election: this replica's log becomes authoritative. As the only ISR member it needs no recovery.
        change.leader, change.isr = available[0], [available[0]]
        change.eligible_leader_replicas, change.last_known_elr = [], []
    else:
        raise EligibleLeadersNotAvailable("Eligible topic partition leaders are not available.")
    return change


def _can_lead(image: MetadataImage, partition: PartitionImage, broker_id: int) -> bool:
    broker = image.brokers.get(broker_id)
    return broker is not None and broker.is_active and broker_id not in image.offline_replicas(partition)
