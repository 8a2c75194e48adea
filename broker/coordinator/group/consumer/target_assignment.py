"""Target assignment computation: on the event loop for small groups, in an executor for large ones.

A result from the executor is queued like a request on the group's shard (the in-memory state for one partition of
`__consumer_offsets`). Members follow the previous target until the shard stores the new one.

The result does not cover members that joined during the computation. Those joins raised the group epoch above the epoch
that is stored with the result, so a later heartbeat starts another computation.

See Kafka's TargetAssignmentBuilder and group.consumer.assignor.offload.enable.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Coroutine, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, ClassVar, NamedTuple

from odradek.broker.coordinator.errors import CoordinatorNotAvailable
from odradek.broker.coordinator.group.consumer.assignors import (
    AssignmentMemberSpec,
    Assignor,
    assign_range,
    assign_uniform,
)
from odradek.broker.coordinator.group.consumer.context import ConsumerGroupContext
from odradek.broker.coordinator.group.consumer.group import ConsumerGroup
from odradek.broker.coordinator.group.consumer.limits import admit_assignment, reserve_assignment
from odradek.broker.coordinator.group.consumer.member import EMPTY_ASSIGNMENT, MemberAssignment
from odradek.broker.coordinator.group.consumer.records import assignment_epoch_record, target_assignment_record
from odradek.broker.coordinator.group.sizes import ENTRY_BYTES
from odradek.broker.coordinator.runtime.interfaces import CoordinatorRecord, CoordinatorResult, SubmitOperation
from odradek.protocol.errors import ErrorCode

logger = logging.getLogger(__name__)

ASSIGNORS: Mapping[str, Assignor] = {"uniform": assign_uniform, "range": assign_range}

MAX_INLINE_COST = 4_000
"""A job whose estimated cost exceeds this runs in an executor. One unit is roughly a microsecond."""
TOPIC_COST = 20
"""Cost of one topic, relative to a cost of 1 per partition or member."""
KEY_BYTES_PER_COST = 100
"""Keeps the records of an inline job within one batch."""


class TargetAssignmentResult(NamedTuple):
    """The computed target assignments, by member id."""

    targets: Mapping[str, MemberAssignment]
    records: Mapping[str, CoordinatorRecord]
    """Records for the members whose target changed."""


@dataclass(frozen=True)
class AssignmentJob:
    """The immutable inputs of one assignment computation."""

    group_id: str
    group_epoch: int
    assignor: str
    members: Sequence[AssignmentMemberSpec]
    partition_counts: Mapping[bytes, int]

    is_atomic: ClassVar[bool] = True
    """Whether the targets must be written in one batch. Kafka's uniform assignor fails on overlapping targets."""

    @property
    def cost(self) -> int:
        """Estimated computation cost, in the units of MAX_INLINE_COST."""
        counts = self.partition_counts
        return (
            sum(counts.values()) + TOPIC_COST * len(counts) + len(self.members) + self._key_bytes // KEY_BYTES_PER_COST
        )

    @property
    def _key_bytes(self) -> int:
        """Every member's record repeats the group id and the member id."""
        return len(self.group_id.encode()) * len(self.members) + sum(
            len(each.member_id.encode()) for each in self.members
        )

    @property
    def size_bytes(self) -> int:
        """Estimated memory of the inputs and of the records' keys."""
        return self._key_bytes + ENTRY_BYTES * (len(self.members) + len(self.partition_counts))

    def restrict(self, max_counts: Mapping[bytes, int]) -> AssignmentJob:
        """Return a job for the previous epoch that covers only the first `max_counts` partitions of each topic."""
        counts = {key: min(count, max_counts[key]) for key, count in self.partition_counts.items() if key in max_counts}
        kept_ids = frozenset(counts)  # intersecting with a dict would scan all of it for each subscription
        topic_ids = {each: each & kept_ids for each in {member.topic_ids for member in self.members}}
        members = [member._replace(topic_ids=topic_ids[member.topic_ids]) for member in self.members]
        return replace(self, group_epoch=self.group_epoch - 1, members=members, partition_counts=counts)

    def assign(self) -> Mapping[str, MemberAssignment]:
        """Run the assignor."""
        return ASSIGNORS[self.assignor](self.members, self.partition_counts)

    def target_record(self, member_id: str, target: MemberAssignment) -> CoordinatorRecord:
        """Build a member's target assignment record."""
        return target_assignment_record(self.group_id, member_id, target)

    def epoch_record(self, timestamp_ms: int) -> CoordinatorRecord:
        """Build the record for the target assignment epoch."""
        return assignment_epoch_record(self.group_id, self.group_epoch, timestamp_ms)

    def compute(self) -> TargetAssignmentResult:
        """Run the assignor and build records for changed targets. CPU-bound."""
        assigned = self.assign()
        targets = {member.member_id: assigned.get(member.member_id, EMPTY_ASSIGNMENT) for member in self.members}
        records = {
            member.member_id: self.target_record(member.member_id, targets[member.member_id])
            for member in self.members
            if not member.has_stored_target or targets[member.member_id] != member.previous_target
        }
        return TargetAssignmentResult(targets, records)


class TargetAssignmentManager:
    """Computes and stores target assignments for the groups of one shard."""

    def __init__(
        self,
        groups: Mapping[str, ConsumerGroup],
        context: ConsumerGroupContext,
        spawn: Callable[[str, Coroutine[Any, Any, None]], object],
        submit: SubmitOperation,
    ) -> None:
        self._groups = groups
        self._context = context
        self._spawn = spawn
        self._submit = submit
        # By group id, the group whose assignment an executor is computing, or None if the result must be discarded.
        self._computing: dict[str, ConsumerGroup | None] = {}

    def is_computing(self, group_id: str) -> bool:
        """Return whether the group's assignment is being computed in an executor."""
        return group_id in self._computing

    def on_written(self, group: ConsumerGroup, code: ErrorCode) -> None:
        """Tie a running job to the stored group. Every caller of `assign_or_offload` must call this after its write.

        A new group is a temporary object until its records are replayed. If the write has failed, the job is discarded,
        because another change could take its epoch and count as assigned.
        """
        if self._computing.get(group.group_id) is group:
            stored = self._groups.get(group.group_id) if code is ErrorCode.NONE else None
            self._computing[group.group_id] = stored
            if stored is not None:
                stored.reserved_partition_counts = group.reserved_partition_counts

    def is_due(self, group: ConsumerGroup, interval_ms: int) -> bool:
        """Return whether the assignment interval has elapsed and no computation is in progress.

        A rejected assignment also starts an interval, because a large job takes long to prepare.
        """
        starts_ms = (group.assignment_timestamp_ms, group.assignment_rejected_ms)
        # A backward clock jump must not block assignments.
        has_elapsed = not any(each and 0 <= self._context.now_ms() - each < interval_ms for each in starts_ms)
        return has_elapsed and not self.is_computing(group.group_id)

    def assign_or_offload(
        self, group: ConsumerGroup, job: AssignmentJob, records: list[CoordinatorRecord], principal: str
    ) -> tuple[int, Mapping[str, MemberAssignment]] | None:
        """Compute the targets now and append their records, or start a large job in an executor.

        If the assignment does not fit into the state budget, only the reserved partitions are reassigned. That
        assignment stays one epoch behind the group, so that a later heartbeat tries the whole job again.

        Returns:
            The assignment epoch and the targets, or None if they are unchanged for now.
        """
        try:
            admit_assignment(self._context.limits.state, group, job.partition_counts, principal)
            group.assignment_rejected_ms = 0
        except CoordinatorNotAvailable as error:
            self._context.log_postponed_assignment(group.group_id, error)
            group.assignment_rejected_ms = self._context.now_ms()
            # A bumped epoch must be written first. If that write failed, the restricted job would count as current.
            if job.group_epoch > group.epoch or job.group_epoch - 1 <= group.assignment_epoch:
                return None
            reserve_assignment(group)
            job = job.restrict(group.reserved_partition_counts)
        if job.cost > MAX_INLINE_COST:
            self._computing[job.group_id] = group
            self._spawn(f"assign-{job.group_id}", self._compute_in_executor(job, principal))
            return None
        result = job.compute()
        records.extend(result.records.values())
        records.append(self._log_and_build_epoch_record(job, len(result.records)))
        return job.group_epoch, result.targets

    async def _compute_in_executor(self, job: AssignmentJob, principal: str) -> None:
        try:
            async with self._context.take_turn(principal, job.size_bytes):
                result: TargetAssignmentResult = await self._context.run_in_executor(job.compute)
        except Exception as error:  # The next heartbeat retries the computation.
            if not isinstance(error, CoordinatorNotAvailable):
                logger.exception("failed to compute target assignment group=%s epoch=%d", job.group_id, job.group_epoch)
            del self._computing[job.group_id]
            return
        self._submit(lambda: self.store_result(job, result))

    def store_result(self, job: AssignmentJob, result: TargetAssignmentResult) -> CoordinatorResult[None]:
        """Store the targets of members that are still in the group, unless the result is outdated."""
        group = self._computing.pop(job.group_id)
        if group is None or group is not self._groups.get(job.group_id):  # a new group may have the same id and epoch
            return CoordinatorResult(None)
        if not group.assignment_epoch < job.group_epoch <= group.epoch:
            return CoordinatorResult(None)
        member_id_by_instance_id = {
            member.instance_id: member.member_id for member in job.members if member.instance_id is not None
        }
        records: list[CoordinatorRecord] = []
        covers_any_member = False
        for member in group.members.values():
            original_member_id = member.member_id
            if original_member_id not in result.targets and member.instance_id is not None:
                original_member_id = member_id_by_instance_id.get(member.instance_id, original_member_id)
            target = result.targets.get(original_member_id)
            covers_any_member |= target is not None
            record = result.records.get(member.member_id)
            if record is not None:
                records.append(record)
            elif original_member_id != member.member_id and target != group.target_assignments.get(member.member_id):
                # This static member replaced the one that the target was computed for.
                records.append(job.target_record(member.member_id, target or EMPTY_ASSIGNMENT))
        if not covers_any_member:
            return CoordinatorResult(None)
        records.append(self._log_and_build_epoch_record(job, len(records)))
        return CoordinatorResult(None, records, is_atomic=job.is_atomic)

    def _log_and_build_epoch_record(self, job: AssignmentJob, changed_count: int) -> CoordinatorRecord:
        logger.info(
            "computed target assignment group=%s epoch=%d assignor=%s members=%d changed_members=%d",
            job.group_id, job.group_epoch, job.assignor, len(job.members), changed_count,
        )  # fmt: skip
        return job.epoch_record(self._context.now_ms())
