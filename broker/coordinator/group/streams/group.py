"""The state of a streams group in the group coordinator. Mirrors Kafka's StreamsGroup."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Iterator, Mapping
from itertools import chain
from typing import ClassVar, NamedTuple

from odradek.broker.coordinator.group.consumer.group import ConsumerGroup, ConsumerGroupState
from odradek.broker.coordinator.group.consumer.member import (
    AssignmentWithEpochs,
    ConsumerGroupMember,
)
from odradek.broker.coordinator.group.sizes import ENTRY_BYTES
from odradek.broker.coordinator.group.streams.assignor import Task
from odradek.broker.coordinator.group.streams.tasks import TaskRole, parse_task_key, task_key
from odradek.broker.coordinator.group.streams.topology import ConfiguredTopology, StreamsTopology, input_topics
from odradek.broker.metadata.image import MetadataImage
from odradek.protocol.codec.lazy import encoded_array
from odradek.protocol.codec.schema import field, message
from odradek.protocol.codec.serde import encode_bytes
from odradek.protocol.messages.streams_group_heartbeat import EndpointToPartitions, Status, TopicPartition
from odradek.protocol.stored.streams_group import StreamsGroupMetadataValue
from odradek.protocol.streams import Endpoint

MAX_CACHED_BYTES_PER_TASK = 4 * ENTRY_BYTES
"""The state budget counts only a member's tasks, so its cached endpoint information must not be much larger."""
ENDPOINT_PART_BYTES = 64 * 1024


@message
class _EndpointMessage:
    """Lets the codec encode the struct on its own. It is the same in all versions of the response."""

    MIN_VERSION = MAX_VERSION = FLEXIBLE_SINCE = 0

    entry: EndpointToPartitions = field(EndpointToPartitions)


class _MemberEndpoint:
    """A member's endpoint and tasks, and their encoding for the configured topology that was used last."""

    __slots__ = ("address", "assigned", "configured", "encoded")

    def __init__(self, address: tuple[str, int], assigned: AssignmentWithEpochs) -> None:
        self.address = address
        self.assigned = assigned
        self.configured: ConfiguredTopology | None = None
        self.encoded = b""


class TaskOffsets(NamedTuple):
    """The changelog positions and end offsets that a member has reported, each summed per task."""

    offsets: Mapping[Task, int] = {}
    end_offsets: Mapping[Task, int] = {}

    @property
    def size_bytes(self) -> int:
        """The estimated memory."""
        return 5 * ENTRY_BYTES * (len(self.offsets) + len(self.end_offsets))


NO_TASK_OFFSETS = TaskOffsets()


class StreamsGroup(ConsumerGroup):
    """A streams group: a KIP-848 group whose members receive the tasks of a topology instead of partitions."""

    protocol_type: ClassVar[str] = "streams"
    group_type: ClassVar[str] = "streams"

    def __init__(self, group_id: str) -> None:
        super().__init__(group_id)
        self.topology: StreamsTopology | None = None  # None only until the topology's record is replayed
        self.metadata = StreamsGroupMetadataValue()  # the latest record of the group epoch
        # The other attributes are not persisted.
        self.configured_topology: ConfiguredTopology | None = None
        self.task_offsets: dict[str, TaskOffsets] = {}  # by member id
        self.shutdown_member_id: str | None = None  # the member that has asked the application to shut down
        self.endpoint_information_epoch = 0
        self.has_unannounced_endpoints = False  # whether their information may have changed within that epoch
        self._endpoints: dict[str, _MemberEndpoint] = {}  # by member id, for the members that have one

    @property
    def state(self) -> ConsumerGroupState:
        """NotReady while the group has members and its topics are missing or do not fit the topology."""
        is_ready = self.topology is not None and self.topology.epoch == self.metadata.validated_topology_epoch
        return super().state if is_ready or self.is_empty else ConsumerGroupState.NOT_READY

    @property
    def topology_status(self) -> Status | None:
        """Why the topics did not fit the topology at the latest heartbeat. None if they did, or if there was none."""
        return None if self.configured_topology is None else self.configured_topology.status

    def update_member(self, member: ConsumerGroupMember) -> None:
        """Add or replace a member and its endpoint."""
        super().update_member(member)
        if (endpoint := self._find_endpoint(member)) is not None:
            self._endpoints[member.member_id] = endpoint
        else:
            self._endpoints.pop(member.member_id, None)

    def remove_member(self, member_id: str) -> None:
        """Remove a member, if present. A shutdown request ends when the last member has left."""
        super().remove_member(member_id)
        self.task_offsets.pop(member_id, None)
        self._endpoints.pop(member_id, None)
        if self.is_empty:
            self.shutdown_member_id = None

    @property
    def subscribed_topic_names(self) -> frozenset[str]:
        """The source and repartition topics, if the group has members."""
        return frozenset(self.topology.readers if self.topology and self.members else ())

    def is_subscribed_to(self, topic: str) -> bool:
        """Return whether the group has members, and the topic is one of its source or repartition topics."""
        return bool(self.members) and self.topology is not None and topic in self.topology.readers

    def on_topics_changed(self, topic_names: frozenset[str]) -> None:
        """Configure the topology again on the next heartbeat if it requires one of these topics."""
        if self.topology is not None and not self.topology.required_topics.isdisjoint(topic_names):
            self.metadata_refresh_epoch = None

    def assignment_key(self, topic: str, topic_id: bytes) -> bytes:
        """Return the key of the active tasks that read a topic, or a key that no assignment has."""
        subtopology_id = None if self.topology is None else self.topology.readers.get(topic)
        return b"" if subtopology_id is None else task_key(TaskRole.ACTIVE, subtopology_id)

    @property
    def has_endpoints(self) -> bool:
        """Whether any member serves interactive queries."""
        return bool(self._endpoints)

    def find_input_partitions(
        self, tasks: Mapping[bytes, Iterable[int]], roles: Iterable[TaskRole], image: MetadataImage
    ) -> list[TopicPartition]:
        """Return the existing partitions that the tasks of an assignment read, for the tasks with one of `roles`."""
        subtopologies, topics = {} if self.topology is None else self.topology.subtopologies, image.topics_by_name
        found = []
        for key in sorted(key for role in roles for key in tasks if key[0] == role):
            subtopology, indexes = subtopologies.get(parse_task_key(key)[1]), sorted(tasks[key])
            for name in () if subtopology is None else sorted(set(input_topics(subtopology))):
                if name in topics and (partitions := indexes[: bisect_left(indexes, len(topics[name].partitions))]):
                    found.append(TopicPartition(topic=name, partitions=partitions))
        return found

    def describe_endpoints(self, receiver: ConsumerGroupMember, image: MetadataImage) -> list[EndpointToPartitions]:
        """Return the members' endpoints for a response. The updated endpoint of `receiver` comes last."""
        others, configured = dict(self._endpoints), self.configured_topology
        assert configured is not None
        for member_id in (receiver.member_id, self.static_members.get(receiver.instance_id or "", "")):
            others.pop(member_id, None)

        def encode() -> Iterator[bytearray]:
            own = self._find_endpoint(receiver)  # its records have been replayed by now, so the encoding is shared
            return self._encode_endpoints(image, configured, chain(others.values(), () if own is None else (own,)))

        return encoded_array(len(others) + (receiver.streams_info.user_endpoint is not None), encode)

    def _find_endpoint(self, member: ConsumerGroupMember) -> _MemberEndpoint | None:
        """Return the member's stored endpoint if it is current, otherwise a new one, or None if the member has none."""
        address, stored = member.streams_info.user_endpoint, self._endpoints.get(member.member_id)
        if stored is not None and stored.assigned is member.assigned and stored.address == address:
            return stored
        return None if address is None else _MemberEndpoint(address, member.assigned)

    def _encode_endpoints(
        self, image: MetadataImage, configured: ConfiguredTopology, endpoints: Iterable[_MemberEndpoint]
    ) -> Iterator[bytearray]:
        """Yield, in parts, the encoded partitions for which each endpoint serves interactive queries.

        During a rebalance every member receives this for every other member, so the encodings are cached. `configured`
        is the configured topology at the time of `image`, and a cached encoding is valid only for that object.
        """
        part = bytearray()
        for endpoint in endpoints:
            if endpoint.configured is configured:
                part += endpoint.encoded
                if len(part) < ENDPOINT_PART_BYTES:
                    continue
            else:
                part += (encoded := self._encode_endpoint(image, endpoint))
                if len(encoded) <= MAX_CACHED_BYTES_PER_TASK * (1 + sum(map(len, endpoint.assigned.values()))):
                    endpoint.configured, endpoint.encoded = configured, encoded
            yield part
            part = bytearray()
        yield part

    def _encode_endpoint(self, image: MetadataImage, endpoint: _MemberEndpoint) -> bytes:
        tasks = endpoint.assigned
        entry = EndpointToPartitions(
            user_endpoint=Endpoint(*endpoint.address),
            active_partitions=self.find_input_partitions(tasks, (TaskRole.ACTIVE,), image),
            standby_partitions=self.find_input_partitions(tasks, (TaskRole.STANDBY, TaskRole.WARMUP), image),
        )
        return encode_bytes(_EndpointMessage(entry), 0)[:-1]  # without the wrapper's empty tagged fields
