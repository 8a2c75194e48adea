"""Offset lookups with the ListOffsets API."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping

from odradek.broker.client.client import ClusterClient, PartitionResult
from odradek.broker.client.cluster import TopicPartition
from odradek.broker.client.errors import ResponseError
from odradek.protocol.messages.list_offsets import (
    ListOffsetsPartition,
    ListOffsetsRequest,
    ListOffsetsResponse,
    ListOffsetsTopic,
)

LATEST = -1
EARLIEST = -2
NO_OFFSET = -1
"""Returned if there is no record at or after the timestamp."""
CONSUMER_REPLICA_ID = -1
"""Replica id that identifies the caller as a consumer, which sees only offsets up to the high watermark."""

OffsetResults = dict[TopicPartition, tuple[ResponseError | None, int | None]]


def list_offsets(
    client: ClusterClient,
    timestamps: Mapping[TopicPartition, int],
    *,
    isolation_level: int = 0,
    wait_if_offline: bool = True,
) -> OffsetResults:
    """Look up partition offsets by timestamp.

    Args:
        client: Cluster client.
        timestamps: LATEST, EARLIEST or epoch milliseconds, by partition.
        isolation_level: 0 for read_uncommitted, 1 for read_committed.
        wait_if_offline: Whether to retry offline partitions until the timeout, instead of returning their error.

    Returns:
        An (error, offset) pair for each partition. The error is None on success.

    Raises:
        BrokerConnectionError: A leader is unreachable.
    """

    def build_request(leader_partitions: list[TopicPartition]) -> ListOffsetsRequest:
        topics: dict[str, ListOffsetsTopic] = {}
        for partition in leader_partitions:
            topic = topics.setdefault(partition.topic, ListOffsetsTopic(name=partition.topic, partitions=[]))
            partition_data = ListOffsetsPartition(partition_index=partition.partition, timestamp=timestamps[partition])
            topic.partitions.append(partition_data)
        return ListOffsetsRequest(
            replica_id=CONSUMER_REPLICA_ID,
            isolation_level=isolation_level,
            topics=list(topics.values()),
            timeout_ms=int(client.config.request_timeout_s * 1000),
        )

    return client.request_from_leaders(timestamps, build_request, _partition_results, wait_if_offline=wait_if_offline)


def end_offsets(client: ClusterClient, partitions: Iterable[TopicPartition]) -> OffsetResults:
    """Look up the latest offset of each partition.

    Args:
        client: Cluster client.
        partitions: Partitions to look up.

    Returns:
        An (error, offset) pair for each partition. The error is None on success.

    Raises:
        BrokerConnectionError: A leader is unreachable.
    """
    return list_offsets(client, dict.fromkeys(partitions, LATEST))


def start_offsets(client: ClusterClient, partitions: Iterable[TopicPartition]) -> OffsetResults:
    """Look up the earliest offset of each partition.

    Args:
        client: Cluster client.
        partitions: Partitions to look up.

    Returns:
        An (error, offset) pair for each partition. The error is None on success.

    Raises:
        BrokerConnectionError: A leader is unreachable.
    """
    return list_offsets(client, dict.fromkeys(partitions, EARLIEST))


def _partition_results(response: ListOffsetsResponse) -> Iterator[PartitionResult[int]]:
    for topic in response.topics:
        for result in topic.partitions:
            yield TopicPartition(topic.name, result.partition_index), result.error_code, result.offset
