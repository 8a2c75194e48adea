"""Validation of controller requests and the records they generate, without a metadata log."""

from collections.abc import Callable
from dataclasses import replace
from itertools import count
from typing import Any

import pytest

from odradek.broker.metadata.builder import MetadataImageBuilder
from odradek.broker.metadata.controller.brokers import BrokerRegistration, new_broker_image, plan_fencing
from odradek.broker.metadata.controller.directories import plan_assign_directories, plan_startup_elections
from odradek.broker.metadata.controller.partitions import NewPartitions, plan_create_partitions
from odradek.broker.metadata.controller.producer_ids import plan_allocate_block
from odradek.broker.metadata.controller.topics import (
    NewTopic,
    TopicControlContext,
    TopicToDelete,
    internal_topic,
    plan_create_topics,
    plan_delete_topics,
)
from odradek.broker.metadata.errors import (
    InvalidConfiguration,
    InvalidPartitions,
    InvalidReplicaAssignment,
    InvalidReplicationFactor,
    InvalidRequest,
    InvalidTopic,
    PolicyViolation,
    TopicAlreadyExists,
    TopicIdNotFound,
    UnknownTopicOrPartition,
    UnsupportedMetadataVersion,
)
from odradek.broker.metadata.features import (
    bootstrap_records,
    check_feature_levels,
    finalized_features,
    record_version,
    transaction_version,
)
from odradek.broker.metadata.image import EndpointImage, FeatureRange, MetadataImage
from odradek.broker.metadata.snapshot import broker_record
from odradek.config.resolver import ConfigResolver
from odradek.config.views import BrokerConfig, GroupCoordinatorConfig
from odradek.protocol.stored.cluster import (
    BrokerRegistrationChangeRecord,
    ConfigRecord,
    PartitionChangeRecord,
    PartitionRecord,
    RegisterBrokerRecord,
    RemoveTopicRecord,
    TopicRecord,
)
from odradek.storage.types import TopicPartition

DIR, OTHER_DIR = bytes([9]) * 16, bytes([8]) * 16
_RESOLVER = ConfigResolver({})
POLICY = TopicControlContext(
    BrokerConfig(num_partitions=3), GroupCoordinatorConfig(offsets_topic_num_partitions=5), lambda image: _RESOLVER
)


def topic_id_generator() -> Callable[[], bytes]:
    numbers = count(1)
    return lambda: bytes([next(numbers)]) * 16


def image_with(*topics: NewTopic, log_dirs: tuple[bytes, ...] = (DIR,)) -> MetadataImage:
    builder = MetadataImageBuilder(MetadataImage("cluster"))
    endpoint = EndpointImage("PLAINTEXT", "127.0.0.1", 9092, 0)
    registration = BrokerRegistration(1, bytes(16), (endpoint,), None, log_dirs)
    builder.replay(broker_record(new_broker_image(registration, 0)._replace(fenced=False)), 0)
    image, _ = builder.build(end_offset=1, epoch=1, timestamp_ms=0)
    return replay(image, plan_create_topics(image, topics, POLICY, topic_id_generator()).records)


def replay(image: MetadataImage, records: list[Any]) -> MetadataImage:
    builder = MetadataImageBuilder(image)
    for offset, record in enumerate(records, image.end_offset):
        builder.replay(record, offset)
    return builder.build(end_offset=image.end_offset + len(records), epoch=1, timestamp_ms=0)[0]


def creation_error(topic: NewTopic, image: MetadataImage | None = None) -> Exception | None:
    plan = plan_create_topics(image or image_with(), [topic], POLICY, topic_id_generator())
    assert len(plan.result) == 1
    assert bool(plan.records) == (plan.result[0].error is None)
    return plan.result[0].error


def test_records_are_ordered_topic_configs_partitions() -> None:
    plan = plan_create_topics(
        image_with(), [NewTopic("t", 2, 1, configs=(("retention.ms", "5"),))], POLICY, topic_id_generator()
    )
    assert [type(record) for record in plan.records] == [TopicRecord, ConfigRecord, PartitionRecord, PartitionRecord]
    topic = plan.result[0].topic
    assert topic is not None
    assert [(p.leader, p.leader_epoch, p.replicas, p.directories) for p in topic.partitions] == [
        (1, 0, (1,), (DIR,))
    ] * 2


def test_defaults_come_from_the_broker() -> None:
    result = plan_create_topics(image_with(), [NewTopic("t")], POLICY, topic_id_generator()).result[0]
    assert result.topic is not None
    assert len(result.topic.partitions) == 3


def test_directory_is_unassigned_with_multiple_log_dirs() -> None:
    image = image_with(NewTopic("t", 1, 1), log_dirs=(DIR, OTHER_DIR))
    assert image.topics_by_name["t"].partitions[0].directories == (bytes(16),)


@pytest.mark.parametrize(
    ("topic", "error", "text"),
    [
        (NewTopic("__cluster_metadata"), InvalidRequest, "prohibited"),
        (NewTopic(""), InvalidTopic, "empty"),
        (NewTopic("a/b"), InvalidTopic, "ASCII"),
        (NewTopic("a_b", 1, 3), TopicAlreadyExists, "Topic 'a_b' already exists."),
        (NewTopic("a.b", 1, 1), InvalidTopic, "collides with existing topic: a_b"),
        (NewTopic("__transaction.state", 1, 1), InvalidTopic, "collides with internal topic"),
        (NewTopic("x", 1, 3), InvalidReplicationFactor, r"because only 1 broker\(s\) are registered"),
        (NewTopic("x", 1, 0), InvalidReplicationFactor, "larger than 0"),
        (NewTopic("x", 0, 1), InvalidPartitions, "non-positive"),
        (NewTopic("x", -5, 1), InvalidPartitions, "non-positive"),
        (NewTopic("x", configs=(("foo", "1"),)), InvalidConfiguration, "Unknown topic config name: foo"),
        (NewTopic("x", configs=(("retention.ms", "abc"),)), InvalidConfiguration, "retention.ms"),
        (NewTopic("x", configs=(("cleanup.policy", "foo"),)), InvalidConfiguration, "cleanup.policy"),
        (NewTopic("x", configs=(("retention.ms", None),)), InvalidConfiguration, "Null value not supported"),
        (NewTopic("x", 10_001, 1), PolicyViolation, "Excessively large"),
        (NewTopic("x", -1, 1, ((0, (1,)),)), InvalidRequest, "replication factor was not set"),
        (NewTopic("x", 1, -1, ((0, (1,)),)), InvalidRequest, "numPartitions was not set"),
        (NewTopic("x", assignments=((0, (1,)), (2, (1,)))), InvalidReplicaAssignment, "consecutive"),
        (NewTopic("x", assignments=((0, (1,)), (0, (1,)))), InvalidReplicaAssignment, "multiple manual"),
        (NewTopic("x", assignments=((0, ()),)), InvalidReplicaAssignment, "empty"),
        (NewTopic("x", assignments=((0, (99,)),)), InvalidReplicaAssignment, "broker 99"),
        (NewTopic("x", assignments=((0, (1, 1)),)), InvalidReplicaAssignment, "more than once"),
    ],
)
def test_invalid_topic_is_rejected_with_reason(topic: NewTopic, error: type[Exception], text: str) -> None:
    actual = creation_error(topic, image_with(NewTopic("a_b", 1, 1)))
    assert type(actual) is error
    with pytest.raises(error, match=text):
        raise actual


def test_exactly_ten_thousand_partitions_are_allowed() -> None:
    assert creation_error(NewTopic("x", 10_000, 1)) is None


def test_duplicate_name_is_rejected_and_other_topics_are_created() -> None:
    plan = plan_create_topics(
        image_with(), [NewTopic("dup", 1, 1), NewTopic("ok", 1, 1), NewTopic("dup")], POLICY, topic_id_generator()
    )
    assert [(r.name, str(r.error)) for r in plan.result] == [("dup", "Duplicate topic name."), ("ok", "None")]
    assert [r.name for r in plan.records if isinstance(r, TopicRecord)] == ["ok"]


def test_colliding_names_in_one_request_are_rejected() -> None:
    plan = plan_create_topics(
        image_with(), [NewTopic("a.b", 1, 1), NewTopic("a_b", 1, 1)], POLICY, topic_id_generator()
    )
    assert [type(r.error) for r in plan.result] == [type(None), InvalidTopic]


def test_manual_assignment_is_accepted() -> None:
    result = plan_create_topics(
        image_with(), [NewTopic("t", assignments=((1, (1,)), (0, (1,))))], POLICY, topic_id_generator()
    ).result[0]
    assert result.topic is not None
    assert len(result.topic.partitions) == 2


def test_internal_topic_configs() -> None:
    offsets = internal_topic("__consumer_offsets", POLICY)
    assert offsets is not None
    assert (offsets.num_partitions, offsets.replication_factor) == (5, 1)
    assert dict(offsets.configs)["cleanup.policy"] == "compact"
    assert internal_topic("t", POLICY) is None
    for name in ("__consumer_offsets", "__transaction_state", "__share_group_state"):
        topic = internal_topic(name, POLICY)
        assert topic is not None
        assert creation_error(topic) is None


def test_deleting_by_name_and_by_id() -> None:
    image = image_with(NewTopic("a", 1, 1), NewTopic("b", 1, 1))
    a, b = image.topics_by_name["a"], image.topics_by_name["b"]
    plan = plan_delete_topics(image, [TopicToDelete("a"), TopicToDelete(None, b.topic_id)])
    assert plan.records == [RemoveTopicRecord(topic_id=a.topic_id), RemoveTopicRecord(topic_id=b.topic_id)]
    assert [(r.name, r.topic_id, r.error) for r in plan.result] == [("a", a.topic_id, None), ("b", b.topic_id, None)]


def test_invalid_deletions_are_rejected() -> None:
    image = image_with(NewTopic("a", 1, 1))
    a, unknown = image.topics_by_name["a"].topic_id, bytes([77]) * 16

    def errors(*topics: TopicToDelete) -> list[type]:
        plan = plan_delete_topics(image, topics)
        assert not plan.records
        return [type(result.error) for result in plan.result]

    assert errors(TopicToDelete("no")) == [UnknownTopicOrPartition]
    assert errors(TopicToDelete(None, unknown)) == [TopicIdNotFound]
    assert errors(TopicToDelete("a", a)) == [InvalidRequest]
    assert errors(TopicToDelete(None)) == [InvalidRequest]
    assert errors(TopicToDelete("a"), TopicToDelete("a")) == [InvalidRequest]
    assert errors(TopicToDelete(None, a), TopicToDelete(None, a)) == [InvalidRequest]
    assert errors(TopicToDelete("a"), TopicToDelete(None, a)) == [InvalidRequest, InvalidRequest]


def test_create_partitions_keeps_existing_partitions() -> None:
    image = image_with(NewTopic("t", 1, 1))
    plan = plan_create_partitions(image, [NewPartitions("t", 3)])
    assert [record.partition_id for record in plan.records] == [1, 2]
    extended = replay(image, plan.records).topics_by_name["t"]
    assert extended.partitions[0] is image.topics_by_name["t"].partitions[0]


@pytest.mark.parametrize(
    ("request_", "error", "text"),
    [
        (NewPartitions("t", 2), InvalidPartitions, r"Topic already has 2 partition\(s\)\."),
        (NewPartitions("t", 1), InvalidPartitions, "would not be an increase"),
        (NewPartitions("no", 3), UnknownTopicOrPartition, "does not host"),
        (NewPartitions("t", 4, ((1,),)), InvalidReplicaAssignment, r"only 1 assignment\(s\)"),
        (NewPartitions("t", 3, ((7,),)), InvalidReplicaAssignment, "broker 7"),
        (NewPartitions("t", 3, ((1, 1),)), InvalidReplicaAssignment, "more than once"),
        (NewPartitions("t", 20_000), PolicyViolation, "large"),
    ],
)
def test_invalid_create_partitions_is_rejected(request_: NewPartitions, error: type[Exception], text: str) -> None:
    plan = plan_create_partitions(image_with(NewTopic("t", 2, 1)), [request_])
    assert not plan.records
    with pytest.raises(error, match=text):
        raise plan.result[0].error or AssertionError


def test_create_partitions_rejects_duplicate_topic() -> None:
    plan = plan_create_partitions(image_with(NewTopic("t", 1, 1)), [NewPartitions("t", 2), NewPartitions("t", 3)])
    assert [type(r.error) for r in plan.result] == [InvalidRequest]


def test_startup_bumps_each_leader_epoch_once() -> None:
    image = image_with(NewTopic("a", 2, 1), NewTopic("b", 1, 1))
    assert {type(r) for r in plan_startup_elections(image, 1, {})} == {PartitionChangeRecord}
    elected = replay(image, list(plan_startup_elections(image, 1, {})))
    assert [p.leader_epoch for t in elected.topics_by_name.values() for p in t.partitions] == [1, 1, 1]


def test_startup_elects_eligible_leader_after_kafka_shutdown() -> None:
    image = image_with(NewTopic("a", 1, 1))
    topic_id = image.topics_by_name["a"].topic_id
    shutdown_change = PartitionChangeRecord(
        partition_id=0, topic_id=topic_id, leader=-1, isr=[], eligible_leader_replicas=[1], last_known_elr=[1]
    )
    stopped = replay(image, [shutdown_change])
    restarted = replay(stopped, list(plan_startup_elections(stopped, 1, {}))).topics_by_name["a"].partitions[0]
    assert (restarted.leader, restarted.isr, restarted.eligible_leader_replicas, restarted.leader_epoch) == (
        1,
        (1,),
        (),
        2,
    )


def test_only_changed_directory_assignments_are_recorded() -> None:
    image = image_with(NewTopic("t", 2, 1))
    image = replace(image, brokers={1: image.brokers[1]._replace(log_dirs=(DIR, OTHER_DIR))})
    report = {TopicPartition("t", 0): DIR, TopicPartition("t", 1): OTHER_DIR, TopicPartition("gone", 0): DIR}
    plan = plan_assign_directories(image, 1, report)
    assert [(r.partition_id, r.directories) for r in plan.records] == [(1, [OTHER_DIR])]
    changed = replay(image, plan.records).topics_by_name["t"].partitions[1]
    assert (changed.directories, changed.leader_epoch) == ((OTHER_DIR,), 0)


def test_producer_id_blocks_are_consecutive() -> None:
    image = image_with()
    first = plan_allocate_block(image, 1)
    second = plan_allocate_block(replay(image, first.records), 1)
    assert (first.result.first, second.result.first) == (0, first.result.size)


def test_other_brokers_are_fenced() -> None:
    image = image_with()
    other = image.brokers[1]._replace(broker_id=2, epoch=9)
    image = replace(image, brokers={1: image.brokers[1]._replace(fenced=True), 2: other})
    assert [(r.broker_id, r.fenced) for r in plan_fencing(image, 1)] == [(1, -1), (2, 1)]


def test_metadata_version_is_first_and_unsupported_features_are_hidden() -> None:
    assert [(r.name, r.feature_level) for r in bootstrap_records()] == [
        ("metadata.version", 33),
        ("group.version", 1),
        ("share.version", 2),
        ("streams.version", 1),
        ("transaction.version", 2),
    ]
    image = MetadataImage(
        "c", features={"metadata.version": 29, "transaction.version": 2, "group.version": 1, "unknown.version": 1}
    )
    implemented = [("group.version", 1), ("metadata.version", 29), ("transaction.version", 2)]
    assert finalized_features(image) == implemented
    assert finalized_features(replace(image, kraft_version=1)) == sorted([("kraft.version", 1), *implemented])


def test_transaction_version_defaults_to_zero_and_is_capped() -> None:
    assert transaction_version(MetadataImage("c", features={"metadata.version": 29})) == 0
    assert transaction_version(MetadataImage("c", features={"transaction.version": 1})) == 1
    assert transaction_version(MetadataImage("c", features={"transaction.version": 9})) == 2


def test_unsupported_metadata_version_is_rejected() -> None:
    for level in (7, 29, 33):
        check_feature_levels({"metadata.version": level})
    for level in (6, 34):
        with pytest.raises(UnsupportedMetadataVersion, match=str(level)):
            check_feature_levels({"metadata.version": level})


@pytest.mark.parametrize(
    ("level", "versions"), [(7, (0, 1, 1, None)), (17, (1, 3, 2, None)), (29, (2, 3, 2, None)), (30, (2, 4, 3, None))]
)
def test_record_versions_depend_on_metadata_version(level: int, versions: tuple[int | None, ...]) -> None:
    records = (PartitionRecord(), RegisterBrokerRecord(), BrokerRegistrationChangeRecord(), TopicRecord())
    assert tuple(record_version(record, level) for record in records) == versions


def test_a_registration_carries_the_supported_features() -> None:
    record = broker_record(new_broker_image(BrokerRegistration(1, bytes(16), (), "r", (DIR,)), 12))
    assert record.broker_epoch == 12
    assert record.fenced
    assert FeatureRange("metadata.version", 7, 33) in [
        FeatureRange(f.name, f.min_supported_version, f.max_supported_version) for f in record.features
    ]


CORDONED_POLICY = POLICY._replace(accepts_replicas=lambda image: False)
ALL_CORDONED_MESSAGE = "All brokers are currently fenced, or have all their log directories cordoned."


@pytest.mark.parametrize("factor", [-1, 1, 2])
def test_cordoned_broker_is_excluded_from_placement(factor: int) -> None:
    [result] = plan_create_topics(
        image_with(), [NewTopic("t", 1, factor)], CORDONED_POLICY, topic_id_generator()
    ).result
    assert isinstance(result.error, InvalidReplicationFactor)
    assert str(result.error) == f"Unable to replicate the partition {abs(factor)} time(s): {ALL_CORDONED_MESSAGE}"


def test_cordoned_broker_rejects_manual_assignment() -> None:
    assigned = NewTopic("t", assignments=((0, (1,)),))
    [result] = plan_create_topics(image_with(), [assigned], CORDONED_POLICY, topic_id_generator()).result
    assert isinstance(result.error, InvalidReplicaAssignment)


def test_create_partitions_on_cordoned_broker_is_rejected() -> None:
    image = image_with(NewTopic("t", 1, 1), NewTopic("u", 1, 1))
    requests = [NewPartitions("t", 2), NewPartitions("u", 2, ((1,),))]
    rejected, assigned = plan_create_partitions(image, requests, CORDONED_POLICY.cordoned_brokers(image)).result
    assert isinstance(rejected.error, InvalidReplicationFactor)
    assert str(rejected.error) == ALL_CORDONED_MESSAGE
    assert isinstance(assigned.error, InvalidReplicaAssignment)


def test_too_many_additional_partitions_fail_the_whole_request() -> None:
    image = image_with(NewTopic("t", 1, 1), NewTopic("u", 1, 1))
    plan = plan_create_partitions(image, [NewPartitions("t", 2), NewPartitions("u", 10_001)])
    assert not plan.records
    assert [type(result.error) for result in plan.result] == [PolicyViolation] * 2


def test_replication_factor_above_broker_count_is_rejected() -> None:
    error = creation_error(NewTopic("t", 1, 2))
    assert isinstance(error, InvalidReplicationFactor)
    assert str(error) == (
        "Unable to replicate the partition 2 time(s): The target replication factor of 2 cannot be reached because "
        "only 1 broker(s) are registered or some brokers have all their log directories cordoned."
    )
