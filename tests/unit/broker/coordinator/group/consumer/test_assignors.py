"""Range and uniform assignors produce complete, balanced assignments; uniform is also sticky."""

from collections import Counter

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from odradek.broker.coordinator.group.consumer.assignors import (
    AssignmentMemberSpec,
    Assignor,
    assign_range,
    assign_uniform,
)
from odradek.broker.coordinator.group.consumer.member import MemberAssignment

A, B, C = (bytes([0] * 15 + [index]) for index in (1, 2, 3))
TOPICS = [bytes([0] * 15 + [index]) for index in range(1, 6)]


def spec(
    name: str, *topics: bytes, previous: MemberAssignment | None = None, instance: str | None = None
) -> AssignmentMemberSpec:
    return AssignmentMemberSpec(name, instance, frozenset(topics), previous or {})


def owners(targets: dict[str, MemberAssignment]) -> Counter[tuple[bytes, int]]:
    return Counter((t, p) for target in targets.values() for t, ps in target.items() for p in ps)


def loads(members: list[AssignmentMemberSpec], targets: dict[str, MemberAssignment]) -> dict[str, int]:
    return {m.member_id: sum(len(ps) for ps in targets.get(m.member_id, {}).values()) for m in members}


@st.composite
def groups(draw: st.DrawFn, *, homogeneous: bool) -> tuple[list[AssignmentMemberSpec], dict[bytes, int]]:
    """Draw members whose previous targets are disjoint but may name invalid partitions."""
    counts = {topic: draw(st.integers(1, 9)) for topic in TOPICS[: draw(st.integers(1, 5))]}
    names = [f"m{index}" for index in range(draw(st.integers(1, 8)))]
    previous_owners = {
        (topic, index): draw(st.sampled_from([None, *names, "gone"]))
        for topic in TOPICS
        for index in range(counts.get(topic, 2) + 1)
    }
    subscriptions = st.frozensets(st.sampled_from(sorted(counts)), min_size=0 if not homogeneous else 1)
    shared = draw(subscriptions)
    members = []
    for name in names:
        previous: dict[bytes, set[int]] = {}
        for (topic, index), owner in previous_owners.items():
            if owner == name:
                previous.setdefault(topic, set()).add(index)
        topics = shared if homogeneous else draw(subscriptions)
        members.append(AssignmentMemberSpec(name, None, topics, {t: frozenset(ps) for t, ps in previous.items()}))
    return members, counts


def check_complete(
    members: list[AssignmentMemberSpec], counts: dict[bytes, int], targets: dict[str, MemberAssignment]
) -> None:
    subscribed = {topic for member in members for topic in member.topic_ids}
    assert owners(targets) == Counter((topic, index) for topic in subscribed for index in range(counts[topic]))
    for member in members:
        assert targets.get(member.member_id, {}).keys() <= member.topic_ids


def with_previous_targets(
    members: list[AssignmentMemberSpec], targets: dict[str, MemberAssignment]
) -> list[AssignmentMemberSpec]:
    return [member._replace(previous_target=targets.get(member.member_id, {})) for member in members]


@pytest.mark.slow
@given(groups(homogeneous=True))
@settings(max_examples=100, deadline=None)
def test_uniform_is_balanced_with_minimal_movement(
    drawn: tuple[list[AssignmentMemberSpec], dict[bytes, int]],
) -> None:
    members, counts = drawn
    targets = assign_uniform(members, counts)
    check_complete(members, counts, targets)
    assigned_counts = loads(members, targets)
    assert max(assigned_counts.values()) - min(assigned_counts.values()) <= 1
    # Maximum retention: each member keeps up to its quota, and `extra_count` members keep one more.
    topics = members[0].topic_ids
    total = sum(counts[topic] for topic in topics)
    quota, extra_count = divmod(total, len(members))
    previous_counts = [
        sum(p < counts[t] for t, ps in member.previous_target.items() if t in topics for p in ps) for member in members
    ]
    best = sum(min(count, quota) for count in previous_counts) + min(
        extra_count, sum(count > quota for count in previous_counts)
    )
    retained = sum(
        len(ps & member.previous_target.get(t, frozenset()))
        for member in members
        for t, ps in targets.get(member.member_id, {}).items()
    )
    assert retained == best
    assert assign_uniform(with_previous_targets(members, targets), counts) == targets, "reassignment must be stable"


@pytest.mark.slow
@given(groups(homogeneous=False))
@settings(max_examples=100, deadline=None)
def test_uniform_balances_heterogeneous_subscriptions(
    drawn: tuple[list[AssignmentMemberSpec], dict[bytes, int]],
) -> None:
    members, counts = drawn
    targets = assign_uniform(members, counts)
    check_complete(members, counts, targets)
    assigned_counts = loads(members, targets)
    for source in members:
        for topic in targets.get(source.member_id, {}):
            for destination in members:
                if topic in destination.topic_ids:
                    assert assigned_counts[source.member_id] - assigned_counts[destination.member_id] <= 1
    assert assign_uniform(with_previous_targets(members, targets), counts) == targets, "reassignment must be stable"


@pytest.mark.slow
@given(groups(homogeneous=False))
@settings(max_examples=100, deadline=None)
def test_range_is_balanced_and_ignores_previous_assignment(
    drawn: tuple[list[AssignmentMemberSpec], dict[bytes, int]],
) -> None:
    members, counts = drawn
    targets = assign_range(members, counts)
    check_complete(members, counts, targets)
    for topic in counts:
        assigned_counts = [len(targets.get(m.member_id, {}).get(topic, ())) for m in members if topic in m.topic_ids]
        assert not assigned_counts or max(assigned_counts) - min(assigned_counts) <= 1
        for target in targets.values():
            numbers = sorted(target.get(topic, ()))
            assert numbers == list(range(numbers[0], numbers[0] + len(numbers))) if numbers else True
    assert assign_range([m._replace(previous_target={}) for m in reversed(members)], counts) == targets


def test_range_copartitions_topics_and_orders_static_members_first() -> None:
    members = [spec("a", A, B), spec("z", A, B, instance="1"), spec("y", A, B, instance="0")]
    assert assign_range(members, {A: 4, B: 4}) == {
        "y": {A: frozenset({0, 1}), B: frozenset({0, 1})},
        "z": {A: frozenset({2}), B: frozenset({2})},
        "a": {A: frozenset({3}), B: frozenset({3})},
    }


def test_uniform_leaves_extra_partition_with_current_owner() -> None:
    members = [
        spec("a", A, previous={A: frozenset({0, 1})}),
        spec("b", A, previous={A: frozenset({2, 3, 4})}),
    ]
    assert assign_uniform(members, {A: 5}) == {"a": {A: frozenset({0, 1})}, "b": {A: frozenset({2, 3, 4})}}


@pytest.mark.parametrize("assign", [assign_range, assign_uniform])
def test_empty_inputs_and_more_members_than_partitions(assign: Assignor) -> None:
    assert assign([], {}) == {}
    assert assign([spec("a")], {}) == {}
    assert assign([spec("a", C), spec("b", C)], {C: 1}) in ({"a": {C: frozenset({0})}}, {"b": {C: frozenset({0})}})
