"""The sticky task assignor: completeness, balance, placement of standby tasks and stickiness."""

from __future__ import annotations

import gc
from collections import Counter

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from odradek.broker.coordinator.group.consumer.member import MemberAssignment, with_epoch
from odradek.broker.coordinator.group.streams.assignor import TaskAssignorMember, assign_sticky
from odradek.broker.coordinator.group.streams.tasks import TaskRole, parse_task_key
from tests.support.runner.sweeps import sized

Assignments = dict[str, MemberAssignment]


def assign(
    threads: list[int], counts: dict[str, int], replicas: int = 0, previous: Assignments | None = None, **offsets: dict
) -> Assignments:
    """Assign to members named like "p1t0", given the thread count of each process. Subtopology "0" is stateful."""
    names = [(f"p{process}t{thread}", f"p{process}") for process, n in enumerate(threads) for thread in range(n)]
    members = [
        TaskAssignorMember(name, process, with_epoch((previous or {}).get(name, {}), 0), offsets.get(name, {}))
        for name, process in names
    ]
    return assign_sticky(members, counts, {"0": replicas})


def tasks(assignment: MemberAssignment, role: TaskRole) -> set[tuple[str, int]]:
    parsed = ((*parse_task_key(key), partitions) for key, partitions in assignment.items())
    return {(name, index) for each, name, partitions in parsed if each is role for index in partitions}


@pytest.mark.slow
@settings(max_examples=sized(100, full=2000))
@given(
    layouts=st.lists(st.lists(st.integers(0, 4), max_size=5).filter(any), min_size=2, max_size=4),
    counts=st.fixed_dictionaries({"0": st.integers(1, 20), "1": st.integers(1, 20)}),
    replicas=st.integers(0, 2),
)
def test_assignments_are_complete_balanced_and_sticky(layouts: list[list[int]], counts: dict, replicas: int) -> None:
    previous: Assignments = {}
    for threads in layouts:
        result = assign(threads, counts, replicas, previous)
        active = {name: tasks(each, TaskRole.ACTIVE) for name, each in result.items()}
        assert sorted(task for each in active.values() for task in each) == [
            (name, index) for name in "01" for index in range(counts[name])
        ]
        assert max(map(len, active.values())) - min(map(len, active.values())) <= 1

        standby = Counter(task for each in result.values() for task in tasks(each, TaskRole.STANDBY))
        expected_count = min(replicas, sum(map(bool, threads)) - 1)
        assert standby == Counter({("0", index): expected_count for index in range(counts["0"])})
        held = Counter((name[:2], task) for name, each in result.items() for r in TaskRole for task in tasks(each, r))
        assert max(held.values()) == 1, "a process has a task twice"

        for name, each in active.items():  # a member loses active tasks only if it has too many
            before = tasks(previous.get(name, {}), TaskRole.ACTIVE)
            assert len(before & each) == min(len(before), len(each))
        previous = result


def test_unchanged_group_keeps_its_assignment() -> None:
    first = assign([2, 2, 2], {"0": 12, "1": 7}, 1)
    assert assign([2, 2, 2], {"0": 12, "1": 7}, 1, first) == first


def test_tasks_of_a_lost_process_move_to_their_standbys() -> None:
    first = assign([1, 1, 1], {"0": 6}, 2)
    for name, each in assign([1, 1], {"0": 6}, 2, first).items():
        assert tasks(each, TaskRole.ACTIVE) > tasks(first[name], TaskRole.ACTIVE)
    first = assign([1, 1, 1, 1], {"0": 4}, 1)
    (lost,) = tasks(first["p3t0"], TaskRole.ACTIVE)
    (owner,) = (
        name for name, each in assign([1, 1, 1], {"0": 4}, 1, first).items() if lost in tasks(each, TaskRole.ACTIVE)
    )
    assert lost in tasks(first[owner], TaskRole.STANDBY)


def test_task_goes_to_the_member_with_the_most_recent_state() -> None:
    result = assign([1, 1, 1], {"0": 1}, p1t0={("0", 0): 5}, p2t0={("0", 0): 9})
    assert [name for name, each in result.items() if each] == ["p2t0"]


def test_assignor_leaves_no_reference_cycles() -> None:
    """The broker freezes the heap periodically, so a cycle that exists at that time is never collected."""
    assign([2, 2], {"0": 12}, 1)
    types = {each for each in map(type, gc.get_objects()) if each.__module__ == assign_sticky.__module__}
    assert types <= {TaskAssignorMember}  # inputs, which other tests may have left


def test_few_tasks_are_spread_over_the_processes() -> None:
    assert Counter(name[:2] for name, each in assign([4, 4], {"0": 4}).items() if each) == {"p0": 2, "p1": 2}
