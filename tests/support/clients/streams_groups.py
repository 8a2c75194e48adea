"""Streams group (KIP-1071) members over raw connections, and builders for their topologies."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from tests.support.clients.raw_client import RawClient, eventually
from tests.support.clients.wire import Struct

STALE_TOPOLOGY, MISSING_SOURCE_TOPICS, INCORRECTLY_PARTITIONED_TOPICS, MISSING_INTERNAL_TOPICS = range(4)
SHUTDOWN_APPLICATION, ASSIGNMENT_DELAYED, MISSING_CLIENT_TAGS = range(4, 7)

IMMEDIATE_ASSIGNMENT = {"group.streams.initial.rebalance.delay.ms": "0", "group.streams.assignment.interval.ms": "0"}
"""Broker properties with which every heartbeat that changes the group also computes its target assignment."""

Task = tuple[str, int]
"""A subtopology id and a partition."""
Fields = dict[str, Any]


def key_values(mapping: Mapping[str, str]) -> list[Fields]:
    """Encode client tags or topic configs."""
    return [{"key": key, "value": value} for key, value in mapping.items()]


def internal_topic(name: str, partitions: int = 0, replication_factor: int = 0, **configs: str) -> Fields:
    """Describe a changelog or repartition topic. Write dots in configs as `_`."""
    topic_configs = key_values({key.replace("_", "."): value for key, value in configs.items()})
    return dict(name=name, partitions=partitions, replication_factor=replication_factor, topic_configs=topic_configs)


def subtopology(
    subtopology_id: str,
    *source_topics: str,
    changelogs: Sequence[str | Fields] = (),
    repartition_sources: Sequence[str | Fields] = (),
    repartition_sinks: Sequence[str] = (),
    is_copartitioned: bool = False,
    **fields: Any,
) -> Fields:
    """Describe a subtopology. An internal topic is a name or the result of `internal_topic`."""

    def describe(topics: Sequence[str | Fields]) -> list[Fields]:
        return [internal_topic(topic) if isinstance(topic, str) else topic for topic in topics]

    all_sources = {
        "source_topics": range(len(source_topics)),
        "repartition_source_topics": range(len(repartition_sources)),
    }
    return {
        "subtopology_id": subtopology_id,
        "source_topics": source_topics,
        "state_changelog_topics": describe(changelogs),
        "repartition_source_topics": describe(repartition_sources),
        "repartition_sink_topics": repartition_sinks,
        "copartition_groups": [all_sources] if is_copartitioned else [],
        **fields,
    }


def topology(*subtopologies: Fields, epoch: int = 0) -> Fields:
    return {"epoch": epoch, "subtopologies": subtopologies}


def to_tasks(rows: Iterable[Struct]) -> set[Task]:
    """Decode the task ids of a response."""
    return {(row.subtopology_id, partition) for row in rows for partition in row.partitions}


def owned_tasks(active: Iterable[Task] = (), standby: Iterable[Task] = (), warmup: Iterable[Task] = ()) -> Fields:
    """Return the heartbeat fields that report these tasks."""

    def encode(tasks: Iterable[Task]) -> list[Fields]:
        partitions: dict[str, list[int]] = {}
        for subtopology_id, partition in sorted(tasks):
            partitions.setdefault(subtopology_id, []).append(partition)
        return [{"subtopology_id": key, "partitions": value} for key, value in partitions.items()]

    return {"active_tasks": encode(active), "standby_tasks": encode(standby), "warmup_tasks": encode(warmup)}


@dataclasses.dataclass(slots=True)
class RawStreamsMember:
    """A test-driven group member that tracks its epochs and assignment.

    Attributes:
        process_id: By default, each member is its own process.
        endpoint: The host and port for interactive queries.
        status: The details of the latest response by status code.
    """

    client: RawClient
    group: str
    member_id: str
    instance: str | None = None
    process_id: str | None = None
    endpoint: tuple[str, int] | None = None
    epoch: int = 0
    version: int = 1
    endpoint_epoch: int = 0
    active: set[Task] = dataclasses.field(default_factory=set)
    standby: set[Task] = dataclasses.field(default_factory=set)
    status: dict[int, str] = dataclasses.field(default_factory=dict)

    def build_heartbeat(self, **fields: Any) -> Fields:
        """Return the fields of the next heartbeat."""
        return {
            "group_id": self.group,
            "member_id": self.member_id,
            "member_epoch": self.epoch,
            "endpoint_information_epoch": self.endpoint_epoch,
            "instance_id": self.instance,
            **fields,
        }

    def build_join(self, topology: Fields | None, /, **fields: Any) -> Fields:
        """Return the fields of a heartbeat that joins the group."""
        endpoint = self.endpoint and {"host": self.endpoint[0], "port": self.endpoint[1]}
        metadata = {"process_id": self.process_id or f"process-{self.member_id}", "user_endpoint": endpoint}
        join = {"member_epoch": 0, "rebalance_timeout_ms": 60_000, "topology": topology, "client_tags": []}
        return self.build_heartbeat(**join | metadata | owned_tasks() | fields)

    def apply(self, response: Struct) -> Struct:
        """Adopt the epochs, assignment and status of a successful response, and return the response."""
        if response.error_code == 0:
            self.epoch, self.endpoint_epoch = response.member_epoch, response.endpoint_information_epoch
            self.status = {row.status_code: row.status_detail for row in response.status or ()}
            if response.active_tasks is not None:
                self.active, self.standby = to_tasks(response.active_tasks), to_tasks(response.standby_tasks)
        return response

    def heartbeat(self, **fields: Any) -> Struct:
        """Send one heartbeat and apply the response."""
        return self.apply(
            self.client.request("streams_group_heartbeat", self.version, **self.build_heartbeat(**fields))
        )

    def join(self, topology: Fields | None, /, **fields: Any) -> Struct:
        """Join or rejoin the group."""
        return self.heartbeat(**self.build_join(topology, **fields))

    def report_owned(self, **fields: Any) -> Struct:
        """Report the current assignment as owned, which acknowledges any revocation."""
        return self.heartbeat(**owned_tasks(self.active, self.standby) | fields)

    def leave(self, epoch: int = -1, **fields: Any) -> Struct:
        """Leave the group permanently (epoch -1) or temporarily (epoch -2)."""
        return self.heartbeat(member_epoch=epoch, **fields)


def describe_streams_group(client: RawClient, group: str, version: int = 1) -> Struct:
    """Describe a group on its coordinator."""
    [described] = client.request("streams_group_describe", version, group_ids=[group]).groups
    return described


def reconcile(*members: RawStreamsMember) -> None:
    """Send heartbeats until the members' group is stable, and check that no task is ever active on two of them."""

    def is_stable() -> bool:
        for member in members:
            response = member.report_owned()
            if response.error_code or any(member.active & other.active for other in members if other is not member):
                raise RuntimeError(f"unexpected response for {member.member_id}: {response}")
        return bool(describe_streams_group(members[0].client, members[0].group).group_state == "Stable")

    eventually(is_stable, what="a stable streams group")
