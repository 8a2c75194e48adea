"""Admin operations for partition reassignments and log directory moves."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import NamedTuple

from odradek.broker.client.client import ClusterClient
from odradek.broker.client.cluster import TopicPartition, group_by_topic
from odradek.broker.client.errors import format_error_code, raise_for_error
from odradek.protocol.messages.alter_partition_reassignments import (
    AlterPartitionReassignmentsRequest,
    ReassignablePartition,
    ReassignableTopic,
)
from odradek.protocol.messages.alter_replica_log_dirs import (
    AlterReplicaLogDir,
    AlterReplicaLogDirsRequest,
    AlterReplicaLogDirTopic,
)
from odradek.protocol.messages.describe_log_dirs import DescribableLogDirTopic, DescribeLogDirsRequest
from odradek.protocol.messages.list_partition_reassignments import (
    ListPartitionReassignmentsRequest,
    ListPartitionReassignmentsTopics,
    OngoingPartitionReassignment,
)

OngoingReassignments = dict[TopicPartition, OngoingPartitionReassignment]


def list_partition_reassignments(
    client: ClusterClient, partitions: Iterable[TopicPartition] | None = None
) -> OngoingReassignments:
    """Return the inter-broker reassignments in progress.

    Args:
        partitions: Partitions to query. None means all.

    Raises:
        ResponseError: The controller rejected the request.
    """
    topics = [
        ListPartitionReassignmentsTopics(name=name, partition_indexes=indexes)
        for name, indexes in group_by_topic(partitions or ()).items()
    ]
    request = ListPartitionReassignmentsRequest(topics=None if partitions is None else topics)
    response = client.request_with_retries(request, broker=client.find_controller())
    raise_for_error(response.error_code, response.error_message)
    return {
        TopicPartition(topic.name, result.partition_index): result
        for topic in response.topics
        for result in topic.partitions
    }


def alter_partition_reassignments(
    client: ClusterClient, replicas: Mapping[TopicPartition, list[int] | None], *, allow_replication_factor_change: bool
) -> dict[TopicPartition, str]:
    """Start or cancel partition reassignments.

    Args:
        replicas: Target broker ids by partition. None cancels the partition's reassignment.

    Returns:
        An error message for each rejected partition.

    Raises:
        ResponseError: The whole request was rejected.
    """
    topics: dict[str, ReassignableTopic] = {}
    for partition, brokers in sorted(replicas.items()):
        topic = topics.setdefault(partition.topic, ReassignableTopic(name=partition.topic))
        topic.partitions.append(ReassignablePartition(partition_index=partition.partition, replicas=brokers))
    request = AlterPartitionReassignmentsRequest(
        topics=list(topics.values()), allow_replication_factor_change=allow_replication_factor_change
    )
    response = client.request_with_retries(request, broker=client.find_controller())
    raise_for_error(response.error_code, response.error_message)
    return {
        TopicPartition(topic.name, result.partition_index): result.error_message or format_error_code(result.error_code)
        for topic in response.responses
        for result in topic.partitions
        if result.error_code
    }


class ReplicaLogDirInfo(NamedTuple):
    """The log directories of a replica's current log and future log. None if there is no such log."""

    current: str | None = None
    future: str | None = None


def describe_replica_log_dirs(
    client: ClusterClient, broker: int, partitions: Iterable[TopicPartition]
) -> dict[TopicPartition, ReplicaLogDirInfo]:
    """Locate replicas in a broker's online log directories.

    Returns:
        An entry for every requested partition.

    Raises:
        ResponseError: The broker rejected the request.
    """
    dir_infos = dict.fromkeys(partitions, ReplicaLogDirInfo())
    topics = [DescribableLogDirTopic(topic=name, partitions=each) for name, each in group_by_topic(dir_infos).items()]
    response = client.request_with_retries(DescribeLogDirsRequest(topics=topics), broker=broker)
    raise_for_error(response.error_code)
    for result in response.results:
        for topic in result.topics:
            for replica in topic.partitions:
                partition = TopicPartition(topic.name, replica.partition_index)
                dir_info = dir_infos.get(partition, ReplicaLogDirInfo())
                dir_infos[partition] = (
                    dir_info._replace(future=result.log_dir)
                    if replica.is_future_key
                    else dir_info._replace(current=result.log_dir)
                )
    return dir_infos


def alter_replica_log_dirs(
    client: ClusterClient, broker: int, destinations: Mapping[TopicPartition, str]
) -> dict[TopicPartition, int]:
    """Start log directory moves on a broker.

    Args:
        destinations: Target directory by partition. Passing a partition's current log directory cancels its move.

    Returns:
        The error code for each partition, 0 on success.
    """
    dirs = []
    for path in dict.fromkeys(destinations.values()):
        by_topic = group_by_topic(partition for partition, target in destinations.items() if target == path)
        topics = [AlterReplicaLogDirTopic(name=name, partitions=indexes) for name, indexes in by_topic.items()]
        dirs.append(AlterReplicaLogDir(path=path, topics=topics))
    response = client.request(AlterReplicaLogDirsRequest(dirs=dirs), broker=broker)
    return {
        TopicPartition(topic.topic_name, result.partition_index): result.error_code
        for topic in response.results
        for result in topic.partitions
    }
