"""Partition reassignment on a broker without replication."""

from __future__ import annotations

from dataclasses import replace

import pytest

from odradek.broker.metadata.builder import MetadataImageBuilder
from odradek.broker.metadata.controller import reassignments
from odradek.broker.metadata.controller.reassignments import Reassignment, list_reassignments, plan_reassignments
from odradek.broker.metadata.errors import (
    InvalidReplicaAssignment,
    InvalidReplicationFactor,
    MetadataError,
    NoReassignmentInProgress,
    PolicyViolation,
    UnknownTopicOrPartition,
)
from odradek.broker.metadata.image import MetadataImage, PartitionImage, TopicImage
from tests.support.harnesses.partition_host import broker_image

ID = bytes([5]) * 16
DIRS = {broker: bytes([broker]) * 16 for broker in (1, 2, 3)}


def partition(*replicas: int, isr: tuple[int, ...] = (1,), **options: object) -> PartitionImage:
    directories = tuple(DIRS[broker] for broker in replicas)
    return PartitionImage(1, 4, 7, replicas, isr, directories)._replace(**options)  # type: ignore[arg-type]


def make_image(*partitions: PartitionImage, brokers: tuple[int, ...] = (1, 2, 3)) -> MetadataImage:
    topic = TopicImage("t", ID, partitions)
    registered = {
        broker: broker_image(broker)._replace(fenced=broker != 1, log_dirs=(DIRS[broker],)) for broker in brokers
    }
    return MetadataImage("c", topics_by_name={"t": topic}, topics_by_id={ID: topic}, brokers=registered, end_offset=9)


def reassign(
    image: MetadataImage,
    replicas: tuple[int, ...] | None,
    partition_id: int = 0,
    *,
    topic: str = "t",
    allow_factor_change: bool = True,
) -> MetadataError | PartitionImage:
    """Apply one reassignment and return its error or the resulting partition 0."""
    plan = plan_reassignments(
        image, [Reassignment(topic, partition_id, replicas)], allow_replication_factor_change=allow_factor_change
    )
    [rejection] = plan.result
    if rejection is not None:
        assert plan.records == []
        return rejection
    builder = MetadataImageBuilder(image)
    for offset, record in enumerate(plan.records, image.end_offset):
        builder.replay(record, offset)  # type: ignore[arg-type]
    after, _ = builder.build(end_offset=image.end_offset + len(plan.records), epoch=1, timestamp_ms=0)
    return after.topics_by_name["t"].partitions[0]


ONE_NODE = make_image(partition(1), brokers=(1,))


@pytest.mark.parametrize("allow_factor_change", [True, False])
def test_unchanged_replicas_write_no_record(allow_factor_change: bool) -> None:
    plan = plan_reassignments(
        ONE_NODE, [Reassignment("t", 0, (1,))], allow_replication_factor_change=allow_factor_change
    )
    assert (plan.records, plan.result) == ([], [None])


@pytest.mark.parametrize("allow_factor_change", [True, False])
@pytest.mark.parametrize(
    ("topic", "partition_id", "replicas", "error", "message"),
    [
        ("none", 0, (1,), UnknownTopicOrPartition, "Unable to find a topic named none."),
        ("none", 0, None, UnknownTopicOrPartition, "Unable to find a topic named none."),
        ("", 0, (1,), UnknownTopicOrPartition, "Unable to find a topic named ."),
        ("t", 1, (1,), UnknownTopicOrPartition, "Unable to find partition t:1."),
        ("t", -1, None, UnknownTopicOrPartition, "Unable to find partition t:-1."),
        ("t", 0, None, NoReassignmentInProgress, ""),
        ("t", 0, (), InvalidReplicaAssignment, "The manual partition assignment includes an empty replica list."),
        (
            *("t", 0, (3, 1, 2), InvalidReplicaAssignment),
            "The manual partition assignment includes broker 2, but no such broker is registered.",
        ),
        (
            *("t", 0, (1, -5), InvalidReplicaAssignment),
            "The manual partition assignment includes broker -5, but no such broker is registered.",
        ),
        (
            *("t", 0, (1, 1), InvalidReplicaAssignment),
            "The manual partition assignment includes the broker 1 more than once.",
        ),
    ],
)
def test_errors_match_kafka(
    topic: str,
    partition_id: int,
    replicas: tuple[int, ...] | None,
    error: type,
    message: str,
    allow_factor_change: bool,
) -> None:
    rejection = reassign(ONE_NODE, replicas, partition_id, topic=topic, allow_factor_change=allow_factor_change)
    assert (type(rejection), str(rejection)) == (error, message)


def test_partitions_are_reassigned_independently() -> None:
    targets = [Reassignment("t", 0, (9,)), Reassignment("t", 0, (1,)), Reassignment("t", 9, (1,))]
    plan = plan_reassignments(ONE_NODE, targets, allow_replication_factor_change=True)
    assert [type(error) for error in plan.result] == [InvalidReplicaAssignment, type(None), UnknownTopicOrPartition]


@pytest.mark.parametrize(("replicas", "message"), [((1,), "from 2 to 1"), ((1, 2, 3), "from 2 to 3")])
def test_replication_factor_change_can_be_disallowed(replicas: tuple[int, ...], message: str) -> None:
    rejection = reassign(make_image(partition(1, 2)), replicas, allow_factor_change=False)
    assert isinstance(rejection, InvalidReplicationFactor)
    assert str(rejection) == f"The replication factor is changed {message}"


def test_replication_factor_check_uses_ongoing_target() -> None:
    in_progress = make_image(partition(1, 2, 3, removing_replicas=(2,), adding_replicas=(3,)))
    assert isinstance(reassign(in_progress, (1,), allow_factor_change=False), InvalidReplicationFactor)
    after = reassign(in_progress, (3, 1), allow_factor_change=False)
    assert isinstance(after, InvalidReplicaAssignment)  # broker 3 is not in sync


def test_adding_replica_is_rejected() -> None:
    rejection = reassign(make_image(partition(1)), (1, 2))
    assert isinstance(rejection, InvalidReplicaAssignment)
    assert "Broker 2" in str(rejection)


def test_replicas_of_dead_brokers_can_be_removed() -> None:
    after = reassign(make_image(partition(2, 1, 3)), (1,))
    assert after == partition(1, leader_epoch=5, partition_epoch=8)


def test_the_order_of_replicas_can_be_changed_without_an_election() -> None:
    after = reassign(make_image(partition(1, 2)), (2, 1))
    assert after == partition(2, 1, partition_epoch=8)


def test_last_isr_member_cannot_be_removed() -> None:
    rejection = reassign(make_image(partition(1, 2)), (2,))
    assert isinstance(rejection, InvalidReplicaAssignment)


def test_cancellation_restores_original_replicas() -> None:
    in_progress = make_image(partition(3, 1, 2, removing_replicas=(1, 2), adding_replicas=(3,)))
    assert reassign(in_progress, None) == partition(1, 2, leader_epoch=5, partition_epoch=8)


def test_cancellation_that_would_lose_records_is_rejected() -> None:
    in_progress = make_image(partition(2, 1, isr=(1,), adding_replicas=(1,)))
    rejection = reassign(in_progress, None)
    assert isinstance(rejection, InvalidReplicaAssignment)
    assert "unclean leader election" in str(rejection)
    all_adding = make_image(partition(1, adding_replicas=(1,)))
    assert "addingReplicas contains all replicas" in str(reassign(all_adding, None))


def test_reassigning_to_current_replicas_clears_ongoing_removal() -> None:
    in_progress = make_image(partition(1, 2, removing_replicas=(2,)))
    assert reassign(in_progress, (1, 2)) == partition(1, 2, partition_epoch=8)


def test_records_per_request_are_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reassignments, "MAX_RECORDS_PER_OPERATION", 2)
    plan = plan_reassignments(
        make_image(partition(1, 2)),
        [Reassignment("t", 0, (1,))] * 3 + [Reassignment("t", 0, (1, 2))],
        allow_replication_factor_change=True,
    )
    assert [type(error) for error in plan.result] == [type(None), type(None), PolicyViolation, type(None)]


def list_ongoing(image: MetadataImage, requested: list[tuple[str, list[int]]] | None) -> list[tuple[str, int]]:
    return [(item.topic, item.partition) for item in list_reassignments(image, requested)]


def test_ongoing_reassignments_are_listed_once() -> None:
    image = make_image(partition(1), partition(1, 2, adding_replicas=(2,)), partition(1, 2, removing_replicas=(2,)))
    assert list_ongoing(image, None) == [("t", 1), ("t", 2)]
    assert list_ongoing(image, []) == []
    assert list_ongoing(image, [("t", []), ("none", [1])]) == []
    assert list_ongoing(image, [("t", [2, 0, 2, 7, -1])]) == [("t", 2)]
    assert list_ongoing(replace(image, topics_by_name={}), None) == []
