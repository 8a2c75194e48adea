"""Unregistering brokers left over in imported metadata."""

from __future__ import annotations

from dataclasses import replace

import pytest

from odradek.broker.metadata.builder import MetadataImageBuilder
from odradek.broker.metadata.controller.brokers import plan_unregister_broker, plan_unregister_controller
from odradek.broker.metadata.errors import (
    BrokerIdNotRegistered,
    ControllerIdNotRegistered,
    InvalidRequest,
    UnsupportedVersion,
)
from odradek.broker.metadata.image import NO_LEADER, MetadataImage, PartitionImage, TopicImage
from odradek.protocol.stored.cluster import RegisterControllerRecord
from tests.support.harnesses.partition_host import broker_image

ID = bytes([5]) * 16


def partition(leader: int, replicas: tuple[int, ...], isr: tuple[int, ...]) -> PartitionImage:
    return PartitionImage(leader, 4, 7, replicas, isr, (bytes(16),) * len(replicas))


IMAGE_TOPIC = TopicImage(
    "t",
    ID,
    (partition(1, (1, 2), (1, 2)), partition(2, (2, 1), (2, 1)), partition(2, (2,), (2,)), partition(1, (1,), (1,))),
)
IMAGE = MetadataImage(
    "c",
    topics_by_name={"t": IMAGE_TOPIC},
    topics_by_id={ID: IMAGE_TOPIC},
    brokers={1: broker_image(1), 2: broker_image(2)._replace(fenced=True)},
    end_offset=9,
)


def test_unregistered_broker_loses_leadership_and_leaves_isr_unless_last() -> None:
    plan = plan_unregister_broker(IMAGE, 2, node_id=1)
    builder = MetadataImageBuilder(IMAGE)
    for offset, record in enumerate(plan.records, IMAGE.end_offset):
        builder.replay(record, offset)
    after, delta = builder.build(end_offset=20, epoch=1, timestamp_ms=0)
    assert list(after.brokers) == [1]
    partitions = after.topics_by_name["t"].partitions
    assert [(item.leader, item.isr) for item in partitions] == [
        (1, (1,)),
        (NO_LEADER, (1,)),
        (NO_LEADER, (2,)),
        (1, (1,)),
    ]
    assert [item.partition for item in delta.changed_partitions] == [0, 1, 2]


def test_unknown_or_local_broker_is_rejected() -> None:
    with pytest.raises(BrokerIdNotRegistered, match="Broker ID 7 is not currently registered"):
        plan_unregister_broker(IMAGE, 7, node_id=1)
    with pytest.raises(InvalidRequest, match="Broker ID 1 is handling this request"):
        plan_unregister_broker(IMAGE, 1, node_id=1)


def test_only_another_registered_controller_is_unregistered() -> None:
    def replay(image: MetadataImage, *records: object) -> MetadataImage:
        builder = MetadataImageBuilder(image)
        for record in records:
            builder.replay(record, 0)
        return builder.build(end_offset=1, epoch=0, timestamp_ms=0)[0]

    first, second = RegisterControllerRecord(controller_id=1), RegisterControllerRecord(controller_id=2)
    image = replay(MetadataImage("c", features={"metadata.version": 33}), first, second)
    with pytest.raises(InvalidRequest):
        plan_unregister_controller(image, 1, node_id=1)
    with pytest.raises(UnsupportedVersion):
        plan_unregister_controller(replace(image, features={"metadata.version": 32}), 2, node_id=1)
    image = replay(image, *plan_unregister_controller(image, 2, node_id=1).records)
    assert list(image.uninterpreted_records.values()) == [first]
    with pytest.raises(ControllerIdNotRegistered):
        plan_unregister_controller(image, 2, node_id=1)
