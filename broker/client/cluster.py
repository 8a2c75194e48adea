"""The client's view of cluster metadata."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple, TypeVar

from odradek.broker.client.errors import ResponseError, UnknownPartitionError, format_error_code
from odradek.protocol.errors import ErrorCode
from odradek.protocol.messages.metadata import MetadataResponse, MetadataResponsePartition, MetadataResponseTopic

T = TypeVar("T")

NO_LEADER = -1


class TopicPartition(NamedTuple):
    """A topic name and partition index, ordered by topic and then by index."""

    topic: str
    partition: int

    def __str__(self) -> str:
        return f"{self.topic}-{self.partition}"


PartitionResult = tuple[TopicPartition, int, T]
"""A (partition, error code, value) entry from a response."""


def group_by_topic(partitions: Iterable[tuple[str, int]]) -> dict[str, list[int]]:
    """Return the partition indexes by topic name, in their original order."""
    indexes: dict[str, list[int]] = {}
    for topic, index in partitions:
        indexes.setdefault(topic, []).append(index)
    return indexes


class BrokerNode(NamedTuple):
    """A broker's id, advertised address and rack."""

    id: int
    host: str
    port: int
    rack: str | None

    def __str__(self) -> str:
        return f"{self.host}:{self.port}"


class ClusterMetadata:
    """A Metadata response indexed by broker id and topic name."""

    def __init__(self, response: MetadataResponse) -> None:
        self.cluster_id = response.cluster_id
        self.controller_id = response.controller_id
        self.brokers = {
            broker.node_id: BrokerNode(broker.node_id, broker.host, broker.port, broker.rack)
            for broker in response.brokers
        }
        self.topics: dict[str, MetadataResponseTopic] = {topic.name: topic for topic in response.topics if topic.name}
        self._partitions: dict[str, dict[int, MetadataResponsePartition]] = {}  # of the topics that were looked up

    def authorization_error(self, topic: str) -> ResponseError | None:
        """Return the error to report if the client may not describe a topic, or None.

        Args:
            topic: Name of a topic that the Metadata request listed.
        """
        code = ErrorCode.TOPIC_AUTHORIZATION_FAILED
        if topic not in self.topics or self.topics[topic].error_code != code:
            return None
        return ResponseError(code, f"Topic {topic}: {format_error_code(code)}")

    def partition(self, partition: TopicPartition) -> MetadataResponsePartition | None:
        """Return a partition's metadata, or None if the topic or partition is unknown."""
        topic = self.topics.get(partition.topic)
        if topic is None:
            return None
        if partition.topic not in self._partitions:
            self._partitions[partition.topic] = {metadata.partition_index: metadata for metadata in topic.partitions}
        return self._partitions[partition.topic].get(partition.partition)

    def leader(self, partition: TopicPartition) -> int:
        """Return the broker id of a partition's leader, or NO_LEADER.

        Args:
            partition: Partition to look up. An unknown one has no leader.
        """
        metadata = self.partition(partition)
        return NO_LEADER if metadata is None else metadata.leader_id

    def group_by_leader(
        self, partitions: Iterable[TopicPartition]
    ) -> tuple[dict[int, list[TopicPartition]], dict[TopicPartition, ResponseError]]:
        """Return the partitions by leader, and the error of each partition that has no leader."""
        by_leader: dict[int, list[TopicPartition]] = {}
        errors: dict[TopicPartition, ResponseError] = {}
        for partition in partitions:
            if (leader := self.leader(partition)) != NO_LEADER:
                by_leader.setdefault(leader, []).append(partition)
            elif (denial := self.authorization_error(partition.topic)) is not None:
                errors[partition] = denial
            elif self.partition(partition) is not None:
                errors[partition] = ResponseError(ErrorCode.LEADER_NOT_AVAILABLE)
            else:
                message = f"Partition {partition} does not exist."
                errors[partition] = UnknownPartitionError(ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, message)
        return by_leader, errors

    def partitions_for_topic(self, topic: str) -> list[TopicPartition]:
        """Return a topic's partitions in order, or an empty list if the topic is unknown."""
        metadata = self.topics.get(topic)
        indexes = sorted(part.partition_index for part in metadata.partitions) if metadata is not None else []
        return [TopicPartition(topic, index) for index in indexes]
