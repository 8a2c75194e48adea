"""The planners for failover, handover and balancing."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from functools import partial

import pytest
from hypothesis import given
from hypothesis import strategies as st

from odradek.broker.cluster.database import Member, Membership
from odradek.broker.cluster.membership import leadership
from odradek.broker.cluster.membership.leadership import plan_balance, plan_departure, plan_failover, plan_shutdown
from odradek.broker.metadata.builder import MetadataImageBuilder
from odradek.broker.metadata.image import NO_LEADER, BrokerImage, MetadataImage, PartitionImage, TopicImage

END_OFFSET = 100


def build_image(broker_count: int, **topics: Sequence[Sequence[int]]) -> MetadataImage:
    """Return an image in which broker N has writer N, and each partition is led by its first replica."""
    brokers = {
        node: BrokerImage(node, node, node.to_bytes(16, "big"), (), (), None, False, False, ())
        for node in range(1, broker_count + 1)
    }
    images = [
        TopicImage(
            name,
            name.encode().ljust(16),
            tuple(PartitionImage(r[0], 0, 0, tuple(r), tuple(r), (bytes(16),) * len(r)) for r in assignment),
        )
        for name, assignment in topics.items()
    ]
    by_name, by_id = {topic.name: topic for topic in images}, {topic.topic_id: topic for topic in images}
    return MetadataImage("cluster", by_name, by_id, brokers, end_offset=END_OFFSET)


def live(*writers: int, end_offset: int = END_OFFSET) -> Membership:
    return Membership(tuple(Member(writer, writer, 0, 6_000) for writer in writers), end_offset)


def converge(image: MetadataImage, planner: Callable[[MetadataImage], list[object]]) -> MetadataImage:
    for _ in range(200):
        if not (records := planner(image)):
            return image
        builder = MetadataImageBuilder(image)
        for record in records:
            builder.replay(record, END_OFFSET)
        image, _ = builder.build(end_offset=END_OFFSET, epoch=1, timestamp_ms=0)
    raise AssertionError("the planner does not converge")


def fail_over(image: MetadataImage, *writers: int) -> MetadataImage:
    return converge(image, partial(plan_failover, membership=live(*writers)))


def unfence(image: MetadataImage, node_id: int) -> MetadataImage:
    brokers = {**image.brokers, node_id: image.brokers[node_id]._replace(fenced=False)}
    return MetadataImage("cluster", image.topics_by_name, image.topics_by_id, brokers, end_offset=END_OFFSET)


def partitions(image: MetadataImage) -> list[PartitionImage]:
    return [partition for topic in image.topics_by_name.values() for partition in topic.partitions]


def count_leaders(entries: Iterable[PartitionImage]) -> Counter[int]:
    return Counter(partition.leader for partition in entries)


def test_failover_prefers_live_replicas_and_keeps_other_leader_epochs() -> None:
    image = fail_over(build_image(3, a=[[1, 3], [2, 1], [1]]), 2, 3)
    assert image.brokers[1].fenced
    assert [(p.leader, p.leader_epoch, p.replicas, p.isr) for p in partitions(image)[:2]] == [
        (3, 1, (1, 3), (3,)),
        (2, 0, (2, 1), (2,)),
    ]
    moved = partitions(image)[2]
    assert moved.replicas == moved.isr == (moved.leader,) != (1,)


def test_failover_spreads_partitions_evenly_over_several_operations(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(leadership, "MAX_RECORDS_PER_OPERATION", 5)
    image = build_image(4, a=[[1]] * 12, **{f"single{index}": [[1]] for index in range(6)})
    assert len(plan_failover(image, live(2, 3, 4))) == 5
    image = fail_over(image, 2, 3, 4)
    assert count_leaders(image.topics_by_name["a"].partitions) == {2: 4, 3: 4, 4: 4}
    assert count_leaders(partitions(image)) == {2: 6, 3: 6, 4: 6}


def test_leaders_are_elected_before_in_sync_replicas_shrink(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(leadership, "MAX_RECORDS_PER_OPERATION", 3)
    _, *changes = plan_failover(build_image(2, a=[[2, 1], [1, 2]], b=[[2, 1], [1, 2]]), live(2))
    assert [(change.partition_id, change.leader) for change in changes] == [(1, 2), (1, 2)]


def test_registration_that_is_newer_than_the_membership_is_not_fenced() -> None:
    image = build_image(3, a=[[3]])
    assert plan_failover(image, live(1, 2, end_offset=image.brokers[3].epoch)) == []
    assert plan_failover(image, live(1, 2, end_offset=image.brokers[3].epoch + 1)) != []


def test_partitions_are_leaderless_until_a_broker_returns() -> None:
    image = fail_over(build_image(2, a=[[1], [2, 1]]))
    assert count_leaders(partitions(image)) == {NO_LEADER: 2}
    image = fail_over(unfence(image, 1), 1)
    assert [(p.leader, p.leader_epoch, p.isr) for p in partitions(image)] == [(1, 2, (1,))] * 2


def test_broker_that_shuts_down_leads_nothing_but_stays_listed_until_it_departs() -> None:
    image = converge(build_image(2, a=[[1, 2], [2, 1], [1]]), partial(plan_shutdown, node_id=1))
    assert [(p.leader, p.isr) for p in partitions(image)] == [(2, (2,))] * 3
    assert not image.brokers[1].fenced
    assert plan_failover(image, live(1, 2)) == plan_balance(image) == []
    assert converge(image, partial(plan_departure, node_id=1)).brokers[1].fenced


def test_returning_broker_gets_its_preferred_partitions_back_without_reassignment() -> None:
    original = build_image(3, a=[[1, 2, 3], [2, 3, 1], [3, 1, 2]] * 2)
    image = converge(fail_over(unfence(fail_over(original, 2, 3), 1), 1, 2, 3), plan_balance)
    assert [(p.leader, p.replicas, p.isr) for p in partitions(image)] == [
        (p.leader, p.replicas, p.isr) for p in partitions(original)
    ]


def test_new_broker_gets_the_fewest_partitions_in_bounded_steps() -> None:
    image = build_image(4, a=[[1], [2], [3]] * 4, b=[[1], [2], [3]] * 4)
    assert len(plan_balance(image, max_moves=2)) == 2
    image = converge(image, partial(plan_balance, max_moves=2))
    assert sum(partition.leader_epoch for partition in partitions(image)) == 6


assignments = st.lists(st.lists(st.integers(1, 5), min_size=1, max_size=3, unique=True), min_size=1, max_size=12)


@pytest.mark.slow
@given(st.lists(assignments, min_size=1, max_size=5), st.sets(st.integers(1, 5), min_size=1), st.integers(1, 30))
def test_balancing_evens_out_every_topic_and_the_total(
    topics: list[list[list[int]]], survivors: set[int], max_moves: int
) -> None:
    original = build_image(5, **{f"t{index}": assignment for index, assignment in enumerate(topics)})
    image = converge(fail_over(original, *survivors), partial(plan_balance, max_moves=max_moves))
    for group in (partitions(image), *(topic.partitions for topic in image.topics_by_name.values())):
        counts = [count_leaders(group)[node] for node in survivors]
        assert sum(counts) == len(group)
        assert max(counts) - min(counts) <= 1
    for before, after in zip(partitions(original), partitions(image), strict=True):
        assert len(set(after.replicas)) == len(after.directories) == len(before.replicas)
        assert after.leader in after.isr
    assert plan_failover(image, live(*survivors)) == []


def cordon(image: MetadataImage, node_id: int) -> MetadataImage:
    broker = image.brokers[node_id]._replace(cordoned_log_dirs=(b"d" * 16,))
    return replace(image, brokers={**image.brokers, node_id: broker})


def test_balancing_neither_fills_nor_drains_a_cordoned_broker() -> None:
    image = converge(cordon(build_image(3, a=[[1, 3]] * 8 + [[3, 1]]), 3), plan_balance)
    assert count_leaders(partitions(image)) == {1: 4, 2: 4, 3: 1}
    assert all(set(partition.isr) == set(partition.replicas) for partition in partitions(image))


def test_failover_uses_a_cordoned_broker_only_if_there_is_no_other() -> None:
    image = cordon(build_image(3, a=[[1, 3], [1], [1]]), 3)
    assert count_leaders(partitions(fail_over(image, 2, 3))) == {2: 3}
    assert count_leaders(partitions(fail_over(image, 3))) == {3: 3}


def test_a_cordoned_broker_that_started_first_does_not_keep_every_partition() -> None:
    image = fail_over(cordon(build_image(3, a=[[1], [2]] * 3), 3), 3)
    image = converge(unfence(unfence(image, 1), 2), plan_balance)
    assert count_leaders(partitions(image)) == {1: 2, 2: 2, 3: 2}


@given(st.lists(st.lists(st.permutations([1, 2, 3, 4]), max_size=8), max_size=4), st.integers(1, 3), st.integers(1, 5))
def test_balancing_ends_and_moves_nothing_to_cordoned_brokers(
    topics: list[list[list[int]]], replication_factor: int, max_moves: int
) -> None:
    assignments = {f"t{index}": [each[:replication_factor] for each in topic] for index, topic in enumerate(topics)}
    image = cordon(cordon(build_image(4, **assignments), 3), 4)
    balanced = converge(image, partial(plan_balance, max_moves=max_moves))
    for before, after in zip(partitions(image), partitions(balanced), strict=True):
        assert after.leader in (1, 2, before.leader)
