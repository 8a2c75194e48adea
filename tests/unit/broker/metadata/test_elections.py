"""Preferred and unclean leader elections on metadata imported from a larger cluster."""

from __future__ import annotations

import pytest

from odradek.broker.metadata.builder import MetadataImageBuilder
from odradek.broker.metadata.controller import elections
from odradek.broker.metadata.controller.elections import (
    ElectionType,
    all_partitions,
    parse_election_type,
    plan_elections,
)
from odradek.broker.metadata.errors import (
    ElectionNotNeeded,
    EligibleLeadersNotAvailable,
    InvalidRequest,
    MetadataError,
    PolicyViolation,
    PreferredLeaderNotAvailable,
    UnknownTopicOrPartition,
)
from odradek.broker.metadata.image import NO_LEADER, MetadataImage, PartitionImage, TopicImage
from odradek.storage.types import TopicPartition
from tests.support.harnesses.partition_host import broker_image

ID = bytes([5]) * 16
DIRS = {broker: bytes([broker]) * 16 for broker in (1, 2)}
PREFERRED, UNCLEAN = ElectionType


def make_image(
    leader: int, replicas: tuple[int, ...], isr: tuple[int, ...], *, log_dirs: tuple[bytes, ...] = (DIRS[1],)
) -> MetadataImage:
    """Build an image in which only broker 1 is unfenced."""
    partition = PartitionImage(leader, 4, 7, replicas, isr, tuple(DIRS[item] for item in replicas))
    topic = TopicImage("t", ID, (partition,))
    brokers = {
        1: broker_image(1)._replace(log_dirs=log_dirs),
        2: broker_image(2)._replace(fenced=True, log_dirs=(DIRS[2],)),
    }
    return MetadataImage("c", topics_by_name={"t": topic}, topics_by_id={ID: topic}, brokers=brokers, end_offset=9)


def elect(image: MetadataImage, kind: ElectionType, number: int = 0) -> MetadataError | PartitionImage:
    """Run an election and return its error or the resulting partition."""
    plan = plan_elections(image, kind, [TopicPartition("t", number)])
    [result] = plan.result
    if result.error is not None:
        assert plan.records == []
        return result.error
    builder = MetadataImageBuilder(image)
    for offset, record in enumerate(plan.records, image.end_offset):
        builder.replay(record, offset)
    after, _ = builder.build(end_offset=10, epoch=1, timestamp_ms=0)
    return after.topics_by_name["t"].partitions[0]


@pytest.mark.parametrize("kind", ElectionType)
def test_healthy_partition_needs_no_election(kind: ElectionType) -> None:
    assert isinstance(elect(make_image(1, (1,), (1,)), kind), ElectionNotNeeded)


def test_unclean_election_is_not_needed_with_any_leader() -> None:
    assert isinstance(elect(make_image(1, (2, 1), (1,)), UNCLEAN), ElectionNotNeeded)


def test_the_preferred_replica_takes_over_when_it_is_in_sync() -> None:
    after = elect(make_image(2, (1, 2), (1, 2)), PREFERRED)
    assert isinstance(after, PartitionImage)
    assert (after.leader, after.leader_epoch, after.isr) == (1, 5, (1, 2))


@pytest.mark.parametrize(
    "image",
    [
        make_image(1, (2, 1), (1, 2)),  # fenced
        make_image(2, (1, 2), (2,)),  # not in the ISR
        make_image(NO_LEADER, (2, 1), (2,)),
        make_image(NO_LEADER, (1,), (1,), log_dirs=(DIRS[2],)),  # offline directory
    ],
)
def test_unavailable_preferred_replica_is_not_elected(image: MetadataImage) -> None:
    assert isinstance(elect(image, PREFERRED), PreferredLeaderNotAvailable)


@pytest.mark.parametrize("kind", ElectionType)
def test_leaderless_partition_elects_isr_member(kind: ElectionType) -> None:
    after = elect(make_image(NO_LEADER, (2, 1), (1, 2)), kind)
    assert isinstance(after, PartitionImage)
    assert (after.leader, after.isr) == (1, (1, 2))


def test_unclean_election_elects_out_of_sync_replica() -> None:
    after = elect(make_image(NO_LEADER, (2, 1), (2,)), UNCLEAN)
    assert isinstance(after, PartitionImage)
    assert (after.leader, after.leader_epoch, after.isr) == (1, 5, (1,))


def test_unclean_election_requires_available_replica() -> None:
    assert isinstance(elect(make_image(NO_LEADER, (2,), (2,)), UNCLEAN), EligibleLeadersNotAvailable)


def test_unknown_topic_or_partition_is_reported() -> None:
    image = make_image(1, (1,), (1,))
    requested = [TopicPartition("t", 7), TopicPartition("u", 0), TopicPartition("t", -1)]
    results = plan_elections(image, PREFERRED, requested).result
    assert [(type(item.error), str(item.error)) for item in results] == [
        (UnknownTopicOrPartition, "No such partition as t-7"),
        (UnknownTopicOrPartition, "No such topic as u"),
        (UnknownTopicOrPartition, "No such partition as t--1"),
    ]


def test_parse_election_type() -> None:
    assert [parse_election_type(number) for number in (0, 1)] == [PREFERRED, UNCLEAN]
    with pytest.raises(InvalidRequest, match="Unknown election type 2"):
        parse_election_type(2)


def test_all_partitions_lists_every_partition() -> None:
    assert list(all_partitions(make_image(1, (1,), (1,)))) == [TopicPartition("t", 0)]


def test_elections_per_request_are_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(elections, "MAX_RECORDS_PER_OPERATION", 1)
    image = make_image(2, (1, 2), (1, 2))
    results = plan_elections(image, PREFERRED, [TopicPartition("t", 0)] * 2).result
    assert [type(item.error) for item in results] == [type(None), PolicyViolation]
