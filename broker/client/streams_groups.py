"""Admin operations on streams groups (KIP-1071). `groups.py` lists and deletes them, and manages their offsets."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from odradek.broker.client.client import ClusterClient
from odradek.broker.client.cluster import BrokerNode, TopicPartition
from odradek.broker.client.groups import find_coordinator_node, request_group
from odradek.protocol.messages.streams_group_describe import Member, StreamsGroupDescribeRequest, Subtopology
from odradek.protocol.streams import TaskIds

STREAMS_PROTOCOL_TYPE = "streams"


class StreamsGroupDescription(NamedTuple):
    """A streams group's state, members, topology and coordinator."""

    group_id: str
    coordinator: BrokerNode
    state: str
    assignor: str
    members: Sequence[Member]
    epoch: int
    assignment_epoch: int
    topology_epoch: int
    subtopologies: Sequence[Subtopology]

    @property
    def source_topics(self) -> set[str]:
        """The topics that the application reads, without its repartition topics."""
        return {name for each in self.subtopologies for name in each.source_topics}

    @property
    def consumed_topics(self) -> set[str]:
        """The source and repartition topics."""
        return {name for each in self.subtopologies for name in _list_consumed_topics(each)}

    @property
    def internal_topics(self) -> set[str]:
        """The repartition and changelog topics, except for source topics that serve as changelogs."""
        changelogs = {topic.name for each in self.subtopologies for topic in each.state_changelog_topics}
        return (self.consumed_topics | changelogs) - self.source_topics

    def find_partitions(self, tasks: Iterable[TaskIds]) -> set[TopicPartition]:
        """Return the partitions that tasks read. Not all exist if a subtopology's topics differ in size."""
        topics = {each.subtopology_id: _list_consumed_topics(each) for each in self.subtopologies}
        return {
            TopicPartition(name, index)
            for entry in tasks
            for name in topics.get(entry.subtopology_id, ())
            for index in entry.partitions
        }


def _list_consumed_topics(subtopology: Subtopology) -> list[str]:
    return [*subtopology.source_topics, *(topic.name for topic in subtopology.repartition_source_topics)]


def describe_streams_group(client: ClusterClient, group_id: str) -> StreamsGroupDescription:
    """Return the state, members and topology of a streams group.

    Raises:
        ResponseError: The coordinator returned an error, or there is no such streams group.
    """
    group = request_group(client, group_id, StreamsGroupDescribeRequest(group_ids=[group_id]))
    topology = group.topology
    return StreamsGroupDescription(
        group_id=group_id,
        coordinator=find_coordinator_node(client, group_id),
        state=group.group_state,
        assignor=group.assignor_name or "",
        members=sorted(group.members, key=lambda member: member.member_id),
        epoch=group.group_epoch,
        assignment_epoch=group.assignment_epoch,
        topology_epoch=-1 if topology is None else topology.epoch,
        subtopologies=() if topology is None else topology.subtopologies or (),
    )
