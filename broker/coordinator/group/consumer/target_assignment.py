"""Target assignment computation: inline for small groups, in an executor for large ones.

An executor result is submitted as a command and stored with the group epoch it was computed for. Members that joined in
the meantime are not included, but they bumped the group epoch, so the next heartbeat triggers another assignment.
Members follow the previous target until the new one is stored.

A shard is the in-memory state for one partition of `__consumer_offsets`. A command is a function that the coordinator
runtime runs on a shard, one at a time; it returns the records to write and a response.

See Kafka's TargetAssignmentBuilder and group.consumer.assignor.offload.enable.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Coroutine, Mapping, Sequence
from typing import Any, NamedTuple

from odradek.broker.coordinator.group.consumer.assignors import (
    AssignmentMemberSpec,
    Assignor,
    assign_range,
    assign_uniform,
)
from odradek.broker.coordinator.group.consumer.context import ConsumerGroupContext
from odradek.broker.coordinator.group.consumer.group import ConsumerGroup
from odradek.broker.coordinator.group.consumer.member import EMPTY_ASSIGNMENT, MemberAssignment
from odradek.broker.coordinator.group.consumer.records import assignment_epoch_record, target_assignment_record
from odradek.broker.coordinator.runtime.interfaces import CoordinatorRecord, CoordinatorResult, SubmitCommand

logger = logging.getLogger(__name__)

ASSIGNORS: Mapping[str, Assignor] = {"uniform": assign_uniform, "range": assign_range}

MAX_INLINE_COST = 4_000
"""Assignments with a higher estimated cost, roughly in microseconds, run in an executor."""
TOPIC_COST = 20
"""Cost of one topic, relative to a cost of 1 per partition or member."""


class TargetAssignmentResult(NamedTuple):
    """The computed target assignments, by member id."""

    targets: Mapping[str, MemberAssignment]
    records: Mapping[str, CoordinatorRecord]
    """Records for the members whose target changed."""


class AssignmentJob(NamedTuple):
    """The immutable inputs of one assignment computation."""

    group_id: str
    epoch: int
    assignor: str
    members: Sequence[AssignmentMemberSpec]
    partition_counts: Mapping[bytes, int]

    @property
    def cost(self) -> int:
        """Estimated computation cost, in the units of MAX_INLINE_COST."""
        return sum(self.partition_counts.values()) + TOPIC_COST * len(self.partition_counts) + len(self.members)

    def compute(self) -> TargetAssignmentResult:
        """Run the assignor and build records for changed targets. CPU-bound."""
        assigned = ASSIGNORS[self.assignor](self.members, self.partition_counts)
        targets = {member.member_id: assigned.get(member.member_id, EMPTY_ASSIGNMENT) for member in self.members}
        records = {
            member.member_id: target_assignment_record(self.group_id, member.member_id, targets[member.member_id])
            for member in self.members
            if not member.has_target or targets[member.member_id] != member.previous_target
        }
        return TargetAssignmentResult(targets, records)


class TargetAssignmentManager:
    """Computes and stores target assignments for the groups of one shard."""

    def __init__(
        self,
        groups: Mapping[str, ConsumerGroup],
        context: ConsumerGroupContext,
        spawn: Callable[[str, Coroutine[Any, Any, None]], object],
        submit: SubmitCommand,
    ) -> None:
        self._groups = groups
        self._context = context
        self._spawn = spawn
        self._submit = submit
        self._computing_group_ids: set[str] = set()

    def is_running(self, group_id: str) -> bool:
        """Return whether the group's assignment is being computed in an executor."""
        return group_id in self._computing_group_ids

    def assign_or_offload(
        self, job: AssignmentJob, records: list[CoordinatorRecord]
    ) -> Mapping[str, MemberAssignment] | None:
        """Return the new targets and append their records, or offload a large job and return None."""
        if job.cost > MAX_INLINE_COST:
            self._computing_group_ids.add(job.group_id)
            self._spawn(f"assign-{job.group_id}", self._compute(job))
            return None
        result = job.compute()
        records.extend(result.records.values())
        records.append(self._epoch_record(job, len(result.records)))
        return result.targets

    async def _compute(self, job: AssignmentJob) -> None:
        try:
            result: TargetAssignmentResult = await self._context.run_in_executor(job.compute)
        except Exception:  # The next heartbeat retries the computation.
            logger.exception("failed to compute target assignment group=%s epoch=%d", job.group_id, job.epoch)
            self._computing_group_ids.discard(job.group_id)
            return
        self._submit(lambda: self.store(job, result))

    def store(self, job: AssignmentJob, result: TargetAssignmentResult) -> CoordinatorResult[None]:
        """Store the targets of members that are still in the group, unless the result is outdated."""
        self._computing_group_ids.discard(job.group_id)
        group = self._groups.get(job.group_id)
        if group is None or not group.assignment_epoch < job.epoch <= group.epoch:
            return CoordinatorResult(None)
        instances = {member.instance_id: member.member_id for member in job.members if member.instance_id is not None}
        records: list[CoordinatorRecord] = []
        has_assigned_member = False
        for member in group.members.values():
            original_member_id = member.member_id
            if original_member_id not in result.targets and member.instance_id is not None:
                original_member_id = instances.get(member.instance_id, original_member_id)
            target = result.targets.get(original_member_id)
            has_assigned_member |= target is not None
            record = result.records.get(member.member_id)
            if record is not None:
                records.append(record)
            elif original_member_id != member.member_id and target != group.target_assignments.get(member.member_id):
                # This static member replaced the one that the target was computed for.
                records.append(target_assignment_record(group.group_id, member.member_id, target or EMPTY_ASSIGNMENT))
        if not has_assigned_member:
            return CoordinatorResult(None)
        records.append(self._epoch_record(job, len(records)))
        return CoordinatorResult(None, records)

    def _epoch_record(self, job: AssignmentJob, changed_count: int) -> CoordinatorRecord:
        logger.info(
            "computed target assignment group=%s epoch=%d assignor=%s members=%d changed_members=%d",
            job.group_id, job.epoch, job.assignor, len(job.members), changed_count,
        )  # fmt: skip
        return assignment_epoch_record(job.group_id, job.epoch, self._context.now_ms())
