"""The members of streams groups (KIP-1071), and their topology.

| Subtopology | Reads                                | Writes            | State |
|-------------|--------------------------------------|-------------------|-------|
| 0           | The group's topic                    |                   | Yes   |
| 1           | The variable and the fixed topic     | Repartition topic | No    |
| 2           | The repartition topic                |                   | Yes   |

A task is identified by a number, so that `Member` checks the active tasks as it checks partitions. The tasks of
subtopology 0 have the numbers of their partitions.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable
from typing import Any

from odradek.protocol.errors import ErrorCode
from tests.simulation.client import Client
from tests.simulation.runtime.kernel import Violation
from tests.simulation.workloads.group_members import Group, IncrementalMember, MemberFailed
from tests.support.checkers.history.model import Partition
from tests.support.clients.wire import Struct

TASKS_PER_SUBTOPOLOGY = 100
VARIABLE_SUBTOPOLOGY = 1
REPARTITION_COUNT = 2
TASK_FIELDS = ("active_tasks", "standby_tasks", "warmup_tasks")

Endpoints = dict[str, tuple[list[Partition], list[Partition]]]
"""The sorted active and standby partitions, by host."""


class Topology:
    """The topics of a group's application.

    Attributes:
        inputs: The topics that each subtopology reads.
    """

    def __init__(self, group_id: str) -> None:
        self.variable_topic, self.fixed_topic = f"{group_id}-variable", f"{group_id}-fixed"
        self.repartition_topic = f"{group_id}-repartition"
        self.changelog_topics = (f"{group_id}-0-changelog", f"{group_id}-2-changelog")
        self.inputs = ([group_id], [self.variable_topic, self.fixed_topic], [self.repartition_topic])

    def describe(self) -> dict[str, Any]:
        """Return the `topology` of a heartbeat."""
        configs = [{"key": "cleanup.policy", "value": "compact"}]
        first, second = ([{"name": name, "topic_configs": configs}] for name in self.changelog_topics)
        repartition = [{"name": self.repartition_topic, "partitions": REPARTITION_COUNT}]
        subtopologies = [
            {"source_topics": self.inputs[0], "state_changelog_topics": first},
            {"source_topics": self.inputs[1], "repartition_sink_topics": [self.repartition_topic]},
            {"repartition_source_topics": repartition, "state_changelog_topics": second},
        ]
        return {"subtopologies": [{"subtopology_id": str(number), **each} for number, each in enumerate(subtopologies)]}


def _to_task_ids(tasks: Iterable[int]) -> list[dict[str, Any]]:
    partitions: dict[int, list[int]] = {}
    for task in sorted(tasks):
        partitions.setdefault(task // TASKS_PER_SUBTOPOLOGY, []).append(task % TASKS_PER_SUBTOPOLOGY)
    return [{"subtopology_id": str(number), "partitions": indexes} for number, indexes in partitions.items()]


def _from_task_ids(rows: Iterable[Struct]) -> list[int]:
    return [int(row.subtopology_id) * TASKS_PER_SUBTOPOLOGY + index for row in rows for index in row.partitions]


def _merge_endpoints(rows: Iterable[Struct]) -> Endpoints:
    """Each thread of a process has its own row."""
    endpoints: Endpoints = {}
    for row in rows:
        merged = endpoints.setdefault(row.user_endpoint.host, ([], []))
        for partitions, topics in zip(merged, (row.active_partitions, row.standby_partitions), strict=True):
            partitions += [(topic.topic, index) for topic in topics for index in topic.partitions]
            partitions.sort()
    return endpoints


class StreamsMember(IncrementalMember):
    """A stream thread, which uses StreamsGroupHeartbeat.

    It also checks that no other thread of its process holds one of its tasks in any role, and that the other members
    know the endpoint of its active tasks.

    Attributes:
        process_id: Set before the first heartbeat, like `host`.
        host: The endpoint for interactive queries, if any.
        standbys: The standby tasks that it runs.
        endpoints: The endpoint information that it received last.
        removed_tasks: The tasks that may have disappeared because a source topic was recreated with fewer partitions.
    """

    def __init__(self, client: Client, group: Group, instance_id: str | None) -> None:
        super().__init__(client, group, instance_id)
        self.process_id = client.name
        self.host: str | None = None
        self.standbys: set[int] = set()
        self.endpoints: Endpoints = {}
        self.removed_tasks: Collection[int] = ()
        self._assigned_standbys: set[int] = set()
        self._endpoint_epoch = -1
        self._heartbeat_span_s = (-math.inf, math.inf)  # when the latest successful heartbeat was sent and answered

    def _describe(self) -> dict[str, Any]:
        tasks = dict(zip(TASK_FIELDS, map(_to_task_ids, (self.claims, self.standbys, ())), strict=True))
        offsets = [
            {"subtopology_id": "0", "partition": index, "offset": claim.position or 0}
            for index, claim in self.former_claims.items()
            if index < TASKS_PER_SUBTOPOLOGY
        ]
        return tasks | {"task_offsets": offsets}

    def _omit_unchanged(self, fields: dict[str, Any], sent: dict[str, Any]) -> dict[str, Any]:
        """The tasks are reported together, and the member's metadata only when it joins."""
        if self.epoch == 0:
            return fields | {
                "topology": Topology(self.group.name).describe(),
                "rebalance_timeout_ms": self._rebalance_timeout_ms,
                "process_id": self.process_id,
                "user_endpoint": self.host and {"host": self.host, "port": 80},
                "client_tags": [],
            }
        return {} if all(sent.get(key) == fields[key] for key in TASK_FIELDS) else fields

    async def _request_heartbeat(self, expected: list[ErrorCode], **values: Any) -> Struct:
        if "active_tasks" in values and any(task in self.removed_tasks for task in self.claims):
            expected = [*expected, ErrorCode.INVALID_REQUEST]  # as in Kafka
        response = await self._request(
            "streams_group_heartbeat", 0, expected, endpoint_information_epoch=self._endpoint_epoch, **values
        )
        if response.error_code == ErrorCode.INVALID_REQUEST:
            raise MemberFailed("reported a task that no longer exists")
        return response

    def _on_response(self, response: Struct, sent_s: float) -> None:
        if response.active_tasks is not None:
            self._assigned = _from_task_ids(response.active_tasks)
            self._assigned_standbys = set(_from_task_ids(response.standby_tasks))
        if response.partitions_by_user_endpoint is not None:
            self.endpoints = _merge_endpoints(response.partitions_by_user_endpoint)
            self._record(f"has endpoint information {response.endpoint_information_epoch}: {self.endpoints}")
        self._endpoint_epoch = response.endpoint_information_epoch
        self._heartbeat_span_s = sent_s, self._simulation.now_s

    def _must_revoke(self, indexes: Collection[int]) -> bool:
        return super()._must_revoke(indexes) or bool(self.standbys.difference(self._assigned_standbys, indexes))

    def _confirm(self, indexes: Collection[int], sent_s: float) -> None:
        super()._confirm(indexes, sent_s)
        if self.standbys != self._assigned_standbys:
            self._record(f"has the standby tasks {sorted(self._assigned_standbys)} in {self.process_id}")
        self.standbys = self._assigned_standbys
        if both := self.standbys.intersection(self.claims):
            raise Violation(f"{self.client.name} has the tasks {both} in both roles")
        for other in self.group.members:
            if other is not self and isinstance(other, StreamsMember):
                self._check_process(other)
                self._check_endpoint(other, sent_s)

    def _check_process(self, other: StreamsMember) -> None:
        shared = self.standbys.union(self.claims) & other.standbys.union(other.claims)
        have_leases = self._simulation.now_s < min(self._lease_end_s, other._lease_end_s)
        if shared and have_leases and other.process_id == self.process_id:
            raise Violation(f"the threads {self.client.name} and {other.client.name} both hold the tasks {shared}")

    def _check_endpoint(self, other: StreamsMember, sent_s: float) -> None:
        """A member must know the tasks that this one has owned from before that member's heartbeat until after it."""
        other_sent_s, other_received_s = other._heartbeat_span_s
        if self.host is None or other_received_s >= sent_s:
            return
        known, _ = other.endpoints.get(self.host, ((), ()))
        for task, claim in self.claims.items():
            is_due = task < TASKS_PER_SUBTOPOLOGY and claim.received_s < other_sent_s
            if is_due and (self.group.name, task) not in known:
                raise Violation(
                    f"{other.client.name} does not know that {self.host} has task {task}: {other.endpoints}"
                )

    def _release(self, reason: str) -> None:
        super()._release(reason)
        self.standbys, self._assigned_standbys = set(), set()
