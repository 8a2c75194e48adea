"""The sticky task assignor.

The members' numbers of active tasks differ by at most one. Within that limit, a task stays with its member, or else
moves to a member that has a copy of its state. Standby tasks are placed in other processes than the active task
and than each other, and even out the total number of tasks. As in Kafka 4.4, racks and client tags are not considered.

The policy is that of Kafka's StickyTaskAssignor. Ties may be broken differently.
"""

from __future__ import annotations

import heapq
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import NamedTuple

from odradek.broker.coordinator.group.consumer.member import AssignmentWithEpochs, MemberAssignment
from odradek.broker.coordinator.group.streams.tasks import TaskRole, parse_task_key, task_key

ASSIGNOR_NAME = "sticky"

Task = tuple[str, int]
"""A subtopology id and a partition."""


class TaskAssignorMember(NamedTuple):
    """A member, with its current tasks and the changelog offsets of the state that its process has on disk."""

    member_id: str
    process_id: str
    assigned: AssignmentWithEpochs
    task_offsets: Mapping[Task, int]


class _Process:
    """The members of one Kafka Streams instance, and the tasks assigned to them so far."""

    def __init__(self) -> None:
        self.members: list[_Member] = []
        self.tasks: set[Task] = set()


class _Member:
    """The tasks assigned to one member so far."""

    def __init__(self, member_id: str, process: _Process) -> None:
        self.member_id = member_id
        self.process = process
        self.task_count = 0
        self.partitions: dict[tuple[TaskRole, str], list[int]] = {}

    def add(self, role: TaskRole, task: Task) -> None:
        self.task_count += 1
        self.process.tasks.add(task)
        self.partitions.setdefault((role, task[0]), []).append(task[1])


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
    processes: dict[str, _Process] = {}
    states: list[_Member] = []
    ranked: dict[Task, list[tuple[int, int, int]]] = {}
    for index, member in enumerate(members):
        process = processes.setdefault(member.process_id, _Process())
        states.append(_Member(member.member_id, process))
        process.members.append(states[-1])
        roles = dict.fromkeys(member.task_offsets, len(TaskRole))
        for key in sorted(member.assigned, reverse=True):
            role, subtopology_id = parse_task_key(key)
            roles.update({(subtopology_id, partition): role for partition in member.assigned[key]})
        for task, rank in roles.items():
            ranked.setdefault(task, []).append((rank, -member.task_offsets.get(task, 0), index))
    # The members that have a task's state: its owner, then its standby members, then those with the most recent copy.
    candidates = {task: [states[index] for *_, index in sorted(each)] for task, each in ranked.items()}
    owners = {task: each[:1] for task, each in candidates.items() if min(ranked[task])[0] == TaskRole.ACTIVE}

    tasks = [(key, partition) for key, count in task_counts.items() for partition in range(count)]
    # In this order, a member that has too many tasks gives up some of every subtopology.
    tasks.sort(key=lambda task: (task[1], task[0]))
    quota = _Quota(len(tasks), states)
    unassigned = quota.assign_to_candidates(TaskRole.ACTIVE, tasks, owners)
    unassigned = quota.assign_to_candidates(TaskRole.ACTIVE, unassigned, candidates)
    _assign_to_least_loaded(TaskRole.ACTIVE, sorted(unassigned), processes.values())

    max_replicas = len(processes) - 1
    standbys = [task for task in reversed(tasks) for _ in range(min(standby_counts.get(task[0], 0), max_replicas))]
    unassigned = _Quota(len(tasks) + len(standbys), states).assign_to_candidates(TaskRole.STANDBY, standbys, candidates)
    _assign_to_least_loaded(TaskRole.STANDBY, sorted(unassigned), processes.values())
    return {
        state.member_id: {task_key(*key): frozenset(partitions) for key, partitions in state.partitions.items()}
        for state in states
    }


class _Quota:
    """Limits each member to an equal share of the tasks. The remainder allows some members one more task."""

    def __init__(self, task_count: int, members: Collection[_Member]) -> None:
        self._share, self._remainder = divmod(task_count, len(members))
        self._remainder -= sum(member.task_count > self._share for member in members)

    def assign_to_candidates(
        self, role: TaskRole, tasks: Iterable[Task], candidates: Mapping[Task, Sequence[_Member]]
    ) -> list[Task]:
        """Assign each task to the first of its candidates that may take it, and return the tasks that are left."""
        unassigned = []
        for task in tasks:
            for member in candidates.get(task, ()):
                if member.task_count < self._share + (self._remainder > 0) and task not in member.process.tasks:
                    member.add(role, task)
                    self._remainder -= member.task_count > self._share
                    break
            else:
                unassigned.append(task)
        return unassigned


def _assign_to_least_loaded(role: TaskRole, tasks: Iterable[Task], all_processes: Iterable[_Process]) -> None:
    """Assign each task to the member with the fewest tasks, preferring the process with the fewest tasks per member."""
    processes = list(all_processes)
    member_heaps = [sorted((each.task_count, index) for index, each in enumerate(p.members)) for p in processes]

    def measure_load(index: int) -> tuple[int, float, int]:
        return member_heaps[index][0][0], len(processes[index].tasks) / len(processes[index].members), index

    process_heap = sorted(map(measure_load, range(len(processes))))
    for task in tasks:
        popped = [heapq.heappop(process_heap)[-1]]
        while task in processes[popped[-1]].tasks:  # ends, because a task has fewer replicas than there are processes
            popped.append(heapq.heappop(process_heap)[-1])
        member_heap = member_heaps[popped[-1]]
        task_count, member_index = member_heap[0]
        processes[popped[-1]].members[member_index].add(role, task)
        heapq.heapreplace(member_heap, (task_count + 1, member_index))
        for index in popped:
            heapq.heappush(process_heap, measure_load(index))
