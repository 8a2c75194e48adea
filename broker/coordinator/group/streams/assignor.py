"""The sticky task assignor.

The members' numbers of active tasks differ by at most one. Within that limit, a task stays with its member, or else
moves to a member that has a copy of its state. Standby tasks are placed in other processes than the active task
and than each other, and even out the total number of tasks. As in Kafka 4.4, racks and client tags are not considered.

The policy is that of Kafka's StickyTaskAssignor. Ties may be broken differently.
"""

from __future__ import annotations

import heapq
from collections.abc import Iterable, Mapping, Sequence
from operator import attrgetter
from typing import NamedTuple

from odradek.broker.coordinator.group.consumer.member import AssignmentWithEpochs, MemberAssignment
from odradek.broker.coordinator.group.streams.tasks import TaskRole, parse_task_key, task_key

ASSIGNOR_NAME = "sticky"

Task = tuple[str, int]
"""A subtopology id and a partition."""

_LOCAL_STATE_RANK = len(TaskRole)


class TaskAssignorMember(NamedTuple):
    """A member, with its current tasks and the changelog offsets of the state that its process has on disk."""

    member_id: str
    process_id: str
    assigned: AssignmentWithEpochs
    task_offsets: Mapping[Task, int]


class _Task:
    """A task and the members that have its state.

    Each candidate is a rank, a negated changelog offset and a member's index. The best candidate sorts first: the
    owner, then the standby members, then those with the most recent copy on disk.
    """

    def __init__(self, subtopology_id: str, partition: int) -> None:
        self.partition = partition
        self.subtopology_id = subtopology_id
        self.candidates: list[tuple[int, int, int]] = []


class _Process:
    """The members of one Kafka Streams instance, and the tasks assigned to them so far."""

    def __init__(self) -> None:
        self.members: list[_Member] = []
        self.tasks: set[_Task] = set()


class _Member:
    """The tasks assigned to one member so far."""

    def __init__(self, member_id: str, process: _Process) -> None:
        self.member_id = member_id
        self.process = process
        self.task_count = 0
        self.partitions: dict[bytes, list[int]] = {}

    def add(self, key: bytes, task: _Task) -> None:
        self.task_count += 1
        self.process.tasks.add(task)
        self.partitions.setdefault(key, []).append(task.partition)


def assign_sticky(
    members: Sequence[TaskAssignorMember], task_counts: Mapping[str, int], standby_counts: Mapping[str, int]
) -> dict[str, MemberAssignment]:
    """Assign the tasks of a topology. CPU-bound.

    Args:
        members: At least one member.
        task_counts: The number of tasks by subtopology id.
        standby_counts: The number of standby replicas of each task, by the id of a stateful subtopology. There are
            fewer replicas if the group has too few processes.

    Returns:
        The assignment by member id.
    """
    by_subtopology = {key: [_Task(key, index) for index in range(task_counts[key])] for key in sorted(task_counts)}
    processes: dict[str, _Process] = {}
    states: list[_Member] = []
    for index, member in enumerate(members):
        process = processes.setdefault(member.process_id, _Process())
        states.append(_Member(member.member_id, process))
        process.members.append(states[-1])
        _add_candidate(by_subtopology, member, index)

    # In this order, a member that has too many tasks gives up some of every subtopology.
    tasks = [task for each in by_subtopology.values() for task in each]
    tasks.sort(key=attrgetter("partition"))
    for task in tasks:
        task.candidates.sort()
    active = _Placement(TaskRole.ACTIVE, by_subtopology, len(tasks), states)
    unassigned = active.assign_to_candidates(tasks, is_owner_only=True)
    active.assign_to_least_loaded(active.assign_to_candidates(unassigned, is_owner_only=False), processes.values())

    replicas = {key: min(standby_counts.get(key, 0), len(processes) - 1) for key in task_counts}
    standbys = [task for task in reversed(tasks) for _ in range(replicas[task.subtopology_id])]
    standby = _Placement(TaskRole.STANDBY, by_subtopology, len(tasks) + len(standbys), states)
    standby.assign_to_least_loaded(standby.assign_to_candidates(standbys, is_owner_only=False), processes.values())
    for process in processes.values():
        process.members.clear()  # a reference cycle would leak if `collect_and_freeze` has run meanwhile
    return {state.member_id: {key: frozenset(each) for key, each in state.partitions.items()} for state in states}


def _add_candidate(by_subtopology: dict[str, list[_Task]], member: TaskAssignorMember, index: int) -> None:
    """Add a member to the candidates of the existing tasks whose state it has, once for each role and local copy."""
    offsets = member.task_offsets
    for key, partitions in member.assigned.items():
        role, subtopology_id = parse_task_key(key)
        tasks = by_subtopology.get(subtopology_id, [])
        for partition in partitions:
            if 0 <= partition < len(tasks):
                offset = offsets.get((subtopology_id, partition), 0) if offsets else 0
                tasks[partition].candidates.append((role, -offset, index))
    for (subtopology_id, partition), offset in offsets.items():
        tasks = by_subtopology.get(subtopology_id, [])
        if 0 <= partition < len(tasks):
            tasks[partition].candidates.append((_LOCAL_STATE_RANK, -offset, index))


class _Placement:
    """Places the tasks of one role.

    A candidate is limited to an equal share of `total_count`, which includes the tasks that are already placed. The
    remainder allows some members one more task.
    """

    def __init__(
        self, role: TaskRole, subtopology_ids: Iterable[str], total_count: int, members: list[_Member]
    ) -> None:
        self._keys = {each: task_key(role, each) for each in subtopology_ids}
        self._members = members
        self._share, self._remainder = divmod(total_count, len(members))
        self._remainder -= sum(member.task_count > self._share for member in members)

    def assign_to_candidates(self, tasks: list[_Task], *, is_owner_only: bool) -> list[_Task]:
        """Assign each task to the first of its candidates that may take it, and return the tasks that are left."""
        unassigned = []
        for task in tasks:
            for rank, _, index in task.candidates[:1] if is_owner_only else task.candidates:
                member = self._members[index]
                if (
                    (rank == TaskRole.ACTIVE or not is_owner_only)
                    and member.task_count < self._share + (self._remainder > 0)
                    and task not in member.process.tasks
                ):
                    member.add(self._keys[task.subtopology_id], task)
                    self._remainder -= member.task_count > self._share
                    break
            else:
                unassigned.append(task)
        return unassigned

    def assign_to_least_loaded(self, tasks: list[_Task], all_processes: Iterable[_Process]) -> None:
        """Assign each task to the member with the fewest tasks, preferring the process with the fewest per member."""
        processes = list(all_processes)
        member_heaps = [sorted([(each.task_count, index) for index, each in enumerate(p.members)]) for p in processes]

        def measure_load(index: int) -> tuple[int, float, int]:
            return member_heaps[index][0][0], len(processes[index].tasks) / len(processes[index].members), index

        process_heap = sorted(map(measure_load, range(len(processes))))
        for task in sorted(tasks, key=attrgetter("subtopology_id", "partition")):
            popped = [heapq.heappop(process_heap)[-1]]
            while task in processes[popped[-1]].tasks:  # ends, because there are more processes than replicas
                popped.append(heapq.heappop(process_heap)[-1])
            member_heap = member_heaps[popped[-1]]
            task_count, member_index = member_heap[0]
            processes[popped[-1]].members[member_index].add(self._keys[task.subtopology_id], task)
            heapq.heapreplace(member_heap, (task_count + 1, member_index))
            for index in popped:
                heapq.heappush(process_heap, measure_load(index))
