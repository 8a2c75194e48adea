"""Replica placement and reassignment when any broker can lead any partition."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace

import pytest

from odradek.broker.cluster.placement import SharedReplicaPolicy
from odradek.broker.metadata.builder import apply_partition_change
from odradek.broker.metadata.controller.brokers import plan_unregister_broker
from odradek.broker.metadata.controller.partitions import new_partition
from odradek.broker.metadata.controller.reassignments import Reassignment, plan_reassignments
from odradek.broker.metadata.errors import ControllerUnavailable, InvalidReplicaAssignment, InvalidRequest
from odradek.broker.metadata.image import BrokerImage, MetadataImage, TopicImage

POLICY = SharedReplicaPolicy()


def cluster(racks: str, *, fenced: int = 0, stopping: int = 0, replicas: tuple[int, ...] = ()) -> MetadataImage:
    """Return brokers with ids from 1, one per letter of `racks`, and a topic with one partition on `replicas`."""
    brokers = {
        id: BrokerImage(id, id, bytes(16), (), (), rack, id == fenced, id == stopping, ())
        for id, rack in enumerate(racks, 1)
    }
    image = MetadataImage("cluster", brokers=brokers)
    if (partition := new_partition(brokers, replicas)) is None:
        return image
    topic = TopicImage("t", b"t" * 16, (partition,))
    return replace(image, topics_by_name={"t": topic}, topics_by_id={topic.topic_id: topic})


def test_small_topics_even_out_the_total() -> None:
    place = POLICY.new_placer(cluster("aaa", replicas=(1,)), ())
    assert [place(1, 1, ())[0][0] for _ in range(5)] == [2, 3, 1, 2, 3]


def test_added_partitions_even_out_their_topic_first() -> None:
    image = cluster("aa", replicas=(1,))
    place = POLICY.new_placer(image, ())
    place(1, 1, ())
    assert place(1, 1, image.topics_by_name["t"].partitions) == [[2]]


@pytest.mark.parametrize(("racks", "factor"), [("aabbcc", 3), ("aaab", 2), ("abab", 4), ("aaa", 2)])
def test_replicas_span_the_racks_and_leaders_are_balanced(racks: str, factor: int) -> None:
    assignments = POLICY.new_placer(cluster(racks), ())(12 * len(racks), factor, ())
    assert set(Counter(replicas[0] for replicas in assignments).values()) == {12}
    for replicas in assignments:
        assert len(set(replicas)) == factor
        assert len({racks[id - 1] for id in replicas}) == min(factor, len(set(racks)))


@pytest.mark.parametrize(("racks", "factor"), [("abbacc", 3), ("aabbcc", 2), ("aaabbb", 3)])
def test_equal_racks_get_equal_shares_of_a_small_topic(racks: str, factor: int) -> None:
    assignments = POLICY.new_placer(cluster(racks), ())(len(racks), factor, ())
    assert set(Counter(id for replicas in assignments for id in replicas).values()) == {factor}
    assert {racks[replicas[0] - 1] for replicas in assignments[:3]} == set(racks)


def test_the_partitions_of_one_leader_have_different_successors() -> None:
    assignments = POLICY.new_placer(cluster("aaaa"), ())(24, 2, ())
    assert Counter(second for first, second in assignments if first == 1) == {2: 2, 3: 2, 4: 2}


def test_inactive_brokers_come_last_and_the_factor_is_capped() -> None:
    for replicas in POLICY.new_placer(cluster("abcd", fenced=1, stopping=3), ())(6, 9, ()):
        assert ({*replicas[:2]}, sorted(replicas[2:])) == ({2, 4}, [1, 3])
    with pytest.raises(ControllerUnavailable):
        POLICY.new_placer(cluster("a", stopping=1), ())(1, 1, ())


@pytest.mark.parametrize(
    ("target", "leader", "leader_epoch", "isr"),
    [((2, 1), 1, 0, (2, 1)), ((3, 2), 3, 1, (3, 2)), ((4, 3), 3, 1, (3,)), ((1,), 1, 0, (1,))],
)
def test_a_reassignment_completes_at_once(
    target: tuple[int, ...], leader: int, leader_epoch: int, isr: tuple[int, ...]
) -> None:
    image = cluster("aaaa", fenced=4, replicas=(1, 2))
    plan = plan_reassignments(
        image, [Reassignment("t", 0, target)], allow_replication_factor_change=True, policy=POLICY
    )
    moved = apply_partition_change(image.topics_by_name["t"].partitions[0], *plan.records)
    assert (moved.replicas, moved.leader, moved.leader_epoch, moved.isr) == (target, leader, leader_epoch, isr)
    assert not moved.adding_replicas and len(moved.directories) == len(target)


@pytest.mark.parametrize("target", [(2,), (7,)])
def test_a_reassignment_needs_an_active_broker(target: tuple[int, ...]) -> None:
    image = cluster("aa", fenced=2, replicas=(1,))
    plan = plan_reassignments(
        image, [Reassignment("t", 0, target)], allow_replication_factor_change=True, policy=POLICY
    )
    assert not plan.records and isinstance(plan.result[0], InvalidReplicaAssignment)


def test_a_running_broker_cannot_be_unregistered() -> None:
    with pytest.raises(InvalidRequest, match="running"):
        plan_unregister_broker(cluster("aa"), 2, node_id=1)
