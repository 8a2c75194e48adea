"""The tasks in the assignments of a streams group, and their reconciliation.

A task is one partition number of one subtopology. A member runs it in a role: the active task processes records, and a
standby task keeps a copy of the task's state. Assignments have the same form as those of consumer groups, with a task
key in place of each topic id, so that both group types share their bookkeeping.

Mirrors Kafka's TasksTuple and the CurrentAssignmentBuilder of streams groups.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping
from enum import IntEnum
from functools import cache, lru_cache
from struct import pack
from typing import Final

from odradek.broker.coordinator.errors import FencedMemberEpoch, InvalidRequest
from odradek.broker.coordinator.group.consumer.group import ConsumerGroup
from odradek.broker.coordinator.group.consumer.member import (
    NO_PARTITIONS,
    AssignmentWithEpochs,
    ConsumerGroupMember,
    MemberAssignment,
    MemberState,
    may_still_own_any,
)
from odradek.protocol.records.varint import encode_uvarint
from odradek.protocol.streams import TaskIds

MAX_CACHED_KEYS = 1024

NO_TAGS: Final = b"\x00"
_ASSIGNMENT_EPOCHS_TAG: Final = b"\x01\x00"
"""Tagged field header: one field, with tag 0."""


class TaskRole(IntEnum):
    """The role of a task, in the order of the lists in requests and records. No assignor creates warm-up tasks yet."""

    ACTIVE = 0
    STANDBY = 1
    WARMUP = 2


@lru_cache(maxsize=MAX_CACHED_KEYS)
def task_key(role: TaskRole, subtopology_id: str) -> bytes:
    """Return the key under which an assignment holds the tasks that have this role and subtopology."""
    return bytes((role,)) + subtopology_id.encode()


@lru_cache(maxsize=MAX_CACHED_KEYS)
def parse_task_key(key: bytes) -> tuple[TaskRole, str]:
    """Return the role and the subtopology id in a task key."""
    return TaskRole(key[0]), key[1:].decode()


def to_task_ids(assignment: Mapping[bytes, Iterable[int]]) -> tuple[list[TaskIds], list[TaskIds], list[TaskIds]]:
    """Convert an assignment to sorted lists of its active, standby and warm-up tasks."""
    by_role: tuple[list[TaskIds], list[TaskIds], list[TaskIds]] = [], [], []
    for key in sorted(assignment):
        by_role[key[0]].append(TaskIds(subtopology_id=key[1:].decode(), partitions=sorted(assignment[key])))
    return by_role


def from_task_ids(*by_role: Iterable[TaskIds]) -> MemberAssignment:
    """Convert the lists of active, standby and warm-up tasks to an assignment."""
    partitions: dict[bytes, list[int]] = {}
    for role, entries in zip(TaskRole, by_role, strict=True):
        for entry in entries:
            partitions.setdefault(task_key(role, entry.subtopology_id), []).extend(entry.partitions)
    return {key: frozenset(each) for key, each in partitions.items()}


def encode_assigned_tasks(tasks: AssignmentWithEpochs) -> bytes:
    """Encode one array of AssignedTaskIds for each role, as in a current assignment record."""
    by_role: list[list[bytes]] = [[], [], []]
    for key in sorted(tasks):
        epochs, tags = tasks[key], NO_TAGS
        partitions, length, layout = sorted(epochs), encode_uvarint(len(epochs) + 1), f">{len(epochs)}i"
        if key[0] == TaskRole.ACTIVE:
            field = length + pack(layout, *[epochs[partition] for partition in partitions])
            tags = _ASSIGNMENT_EPOCHS_TAG + encode_uvarint(len(field)) + field
        subtopology_id = key[1:]
        by_role[key[0]].append(
            encode_uvarint(len(subtopology_id) + 1) + subtopology_id + length + pack(layout, *partitions) + tags
        )
    return b"".join([encode_uvarint(len(entries) + 1) + b"".join(entries) for entries in by_role])


def validate_tasks(tasks: MemberAssignment, task_counts: Mapping[str, int]) -> None:
    """Raise InvalidRequest unless all tasks exist. `task_counts` has the number of tasks by subtopology id."""
    for key, partitions in tasks.items():
        subtopology_id = parse_task_key(key)[1]
        if (count := task_counts.get(subtopology_id)) is None:
            raise InvalidRequest(f"Subtopology {subtopology_id} does not exist in the topology.")
        for partition in partitions:
            if not 0 <= partition < count:
                raise InvalidRequest(
                    f"Task {partition} for subtopology {subtopology_id} is invalid. "
                    f"Number of tasks for this subtopology: {count}"
                )


def has_same_tasks(assigned: AssignmentWithEpochs, tasks: MemberAssignment) -> bool:
    """Return whether two assignments are equal apart from their epochs and empty entries."""
    key_count = 0
    for key, partitions in tasks.items():
        if partitions:
            key_count += 1
            if key not in assigned or len(assigned[key]) != len(partitions) or not partitions.issuperset(assigned[key]):
                return False
    return key_count == len(assigned)


def reconcile_tasks(
    group: ConsumerGroup,
    member: ConsumerGroupMember,
    target_epoch: int,
    target: MemberAssignment,
    owned: MemberAssignment | None,
) -> ConsumerGroupMember:
    """Advance a member by one reconciliation step, without side effects.

    As in a consumer group, the member first revokes tasks, and then receives those that have been released. In
    addition, the members of one process share a state directory, so at most one of them may hold a task in any role.

    Args:
        group: The group, which still has the member's previous state.
        member: The member with the metadata of its current heartbeat.
        target_epoch: The group's assignment epoch.
        owned: Tasks that the member reports owning, or None if the heartbeat omits them.

    Returns:
        The updated member, or the same member if it cannot advance.

    Raises:
        FencedMemberEpoch: The member's state was written by a newer broker version and is unknown.
    """
    epoch = member.epoch
    if member.is_reconciled_to(target_epoch):
        return member
    if member.state is MemberState.UNREVOKED_PARTITIONS:
        if _may_still_hold_any(owned, member.pending_revocation, member.assigned):
            return member
        epoch += 1
    elif member.state is MemberState.UNKNOWN:
        if owned is None or owned:
            raise FencedMemberEpoch("The member is in an unknown state. It must abandon all its tasks and rejoin.")
        epoch = target_epoch
    if has_same_tasks(member.assigned, target):  # as for most members in most rebalances
        return member.with_state(target_epoch, MemberState.STABLE, member.assigned, NO_PARTITIONS)

    # 1. Keep the tasks that are in the target, and the standby tasks that will become active. Revoke the others.
    assigned: dict[bytes, dict[int, int]] = {}
    to_revoke: dict[bytes, dict[int, int]] = {}
    for key, epochs in member.assigned.items():
        kept, promoted = target.get(key, ()), target.get(_with_role(key, TaskRole.ACTIVE), ())
        for partition, assignment_epoch in epochs.items():
            destination = assigned if partition in kept or partition in promoted else to_revoke
            destination.setdefault(key, {})[partition] = assignment_epoch
    is_revoking = bool(to_revoke) and _may_still_hold_any(owned, to_revoke, target)

    # 2. Add the released tasks. A member that is revoking only receives the standby tasks that replace its active ones.
    has_unreleased = False
    get_process_tasks = cache(lambda: _find_process_tasks(group, member))
    for key, partitions in target.items():
        missing = partitions.difference(member.assigned.get(key, ()))
        if is_revoking:
            missing = missing.intersection(member.assigned.get(_with_role(key, TaskRole.ACTIVE), ()))
        released = _select_released(group, key, missing, get_process_tasks)
        has_unreleased |= len(released) < len(missing)
        is_active = key[0] == TaskRole.ACTIVE
        assigned.setdefault(key, {}).update(dict.fromkeys(released, target_epoch if is_active else 0))
        for role in (TaskRole.STANDBY, TaskRole.WARMUP) if is_active else ():
            if replicas := assigned.get(_with_role(key, role)):
                for partition in released:
                    replicas.pop(partition, None)

    assigned = {key: epochs for key, epochs in assigned.items() if epochs}
    if is_revoking:
        return member.with_state(epoch, MemberState.UNREVOKED_PARTITIONS, assigned, to_revoke)
    state = MemberState.UNRELEASED_PARTITIONS if has_unreleased else MemberState.STABLE
    return member.with_state(target_epoch, state, assigned, NO_PARTITIONS)


def drop_process_tasks(group: ConsumerGroup, member: ConsumerGroupMember) -> ConsumerGroupMember:
    """Return a member that rejoins from another process, without the tasks that another thread of that process holds.

    This happens if the threads of a static instance return one by one after it has lost its state directory.
    """
    process_tasks = _find_process_tasks(group, member)
    assigned = {
        key: kept
        for key, epochs in member.assigned.items()
        if (kept := {index: epoch for index, epoch in epochs.items() if (key[1:], index) not in process_tasks})
    }
    if assigned == member.assigned:
        return member
    return member._replace(state=MemberState.UNRELEASED_PARTITIONS, assigned=assigned, pending_revocation=NO_PARTITIONS)


def _may_still_hold_any(
    owned: MemberAssignment | None, revoked: AssignmentWithEpochs, allowed: Mapping[bytes, Collection[int]]
) -> bool:
    """Return whether a member may hold a revoked task, also as a standby task because it has missed the promotion."""
    return may_still_own_any(owned, revoked) or any(
        not partitions.difference(allowed.get(key, ())).isdisjoint(revoked.get(_with_role(key, TaskRole.ACTIVE), ()))
        for key, partitions in (owned or {}).items()
    )


def _with_role(key: bytes, role: TaskRole) -> bytes:
    return bytes((role,)) + key[1:]


def _select_released(
    group: ConsumerGroup,
    key: bytes,
    partitions: Collection[int],
    get_process_tasks: Callable[[], set[tuple[bytes, int]]],
) -> list[int]:
    if not partitions:
        return []
    subtopology, process_tasks = key[1:], get_process_tasks()
    is_active = key[0] == TaskRole.ACTIVE
    return [
        partition
        for partition in partitions
        if (subtopology, partition) not in process_tasks and not (is_active and group.has_owner(key, partition))
    ]


def _find_process_tasks(group: ConsumerGroup, member: ConsumerGroupMember) -> set[tuple[bytes, int]]:
    """Return the (subtopology, partition) pairs that a member is revoking, or that its process holds elsewhere."""
    own_ids = member.member_id, group.static_members.get(member.instance_id or "")
    assignments = [member.pending_revocation]
    for other in group.members.values():
        if other.streams_info.process_id == member.streams_info.process_id and other.member_id not in own_ids:
            assignments += (other.assigned, other.pending_revocation)
    return {(key[1:], partition) for each in assignments for key, epochs in each.items() for partition in epochs}
