"""Altering dynamic configs and resolving their effective values."""

from __future__ import annotations

from collections.abc import Sequence
from unittest.mock import AsyncMock

import pytest

from odradek.broker.metadata.builder import MetadataImageBuilder
from odradek.broker.metadata.controller import configs
from odradek.broker.metadata.controller.configs import ConfigChange, ResourceChange, plan_alter_configs
from odradek.broker.metadata.controller.topics import NewTopic
from odradek.broker.metadata.dynamic_config import DynamicBrokerConfig
from odradek.broker.metadata.errors import (
    InvalidConfiguration,
    InvalidRequest,
    InvalidTopic,
    PolicyViolation,
    UnknownTopicOrPartition,
)
from odradek.broker.metadata.image import (
    BROKER_RESOURCE,
    CLIENT_METRICS_RESOURCE,
    GROUP_RESOURCE,
    TOPIC_RESOURCE,
    MetadataImage,
    TopicImage,
)
from odradek.broker.metadata.snapshot import SnapshotId, decode_snapshot, encode_snapshot, image_records
from odradek.config.definition import AlterConfigOpType
from odradek.config.resolver import ConfigResolver, ConfigSource
from odradek.config.sources import SourcedValue
from odradek.config.views import LogConfig
from odradek.protocol.stored.cluster import ConfigRecord
from odradek.storage.errors import StorageFailure
from tests.unit.broker.conftest import Node

NODE_ID = 1
T, U = (TOPIC_RESOURCE, "t"), (TOPIC_RESOURCE, "u")
BROKER, DEFAULTS = (BROKER_RESOURCE, "1"), (BROKER_RESOURCE, "")
SET, DELETE, APPEND, SUBTRACT = AlterConfigOpType


def image_with(**topics: dict[str, str]) -> MetadataImage:
    images = {name: TopicImage(name, name.encode() * 16, ()) for name in ("t", "u")}
    overrides = {(TOPIC_RESOURCE, name): values for name, values in topics.items()}
    return MetadataImage(
        "c", topics_by_name=images, topics_by_id={item.topic_id: item for item in images.values()}, configs=overrides
    )


def make_dynamic_config() -> DynamicBrokerConfig:
    return DynamicBrokerConfig(ConfigResolver({"log.retention.hours": SourcedValue("2", "test")}), NODE_ID)


def change(resource: tuple[int, str], *changes: tuple[str, str | None] | tuple[str, str | None, int]) -> ResourceChange:
    return ResourceChange(resource, tuple(ConfigChange(*item) for item in changes))


def replace_all(resource: tuple[int, str], *changes: tuple[str, str | None]) -> ResourceChange:
    return change(resource, *changes)._replace(replaces_all=True)


def apply_changes(
    image: MetadataImage, entries: Sequence[ResourceChange]
) -> tuple[MetadataImage, list[Exception | None]]:
    plan = plan_alter_configs(image, entries, make_dynamic_config().resolver(image), NODE_ID)
    builder = MetadataImageBuilder(image)
    for offset, record in enumerate(plan.records, image.end_offset):
        builder.replay(record, offset)
    after, delta = builder.build(end_offset=image.end_offset + len(plan.records), epoch=1, timestamp_ms=0)
    assert delta.changed_configs == {(r.resource_type, r.resource_name) for r in plan.records}  # type: ignore[attr-defined]
    assert [result.resource for result in plan.result] == [entry.resource for entry in entries]
    return after, [result.error for result in plan.result]


def alter_error(entry: ResourceChange, image: MetadataImage | None = None) -> Exception | None:
    image = image or image_with()
    after, errors = apply_changes(image, [entry])
    assert errors[0] is None or after.configs == image.configs
    return errors[0]


def test_incremental_set_delete_and_append() -> None:
    image = image_with(t={"retention.ms": "1", "flush.ms": "2"})
    entry = change(
        T,
        ("retention.ms", " 7 "),
        ("flush.ms", None, DELETE),
        ("segment.ms", "x", DELETE),
        ("cleanup.policy", "compact", APPEND),
    )
    after, errors = apply_changes(image, [entry])
    assert errors == [None]
    assert after.topic_config("t") == {"retention.ms": "7", "cleanup.policy": "delete,compact"}


def test_legacy_alter_configs_replaces_all_overrides() -> None:
    image = image_with(t={"compression.type": "gzip", "flush.ms": "100"}, u={"flush.ms": "3"})
    after, _ = apply_changes(image, [replace_all(T, ("compression.type", "gzip"))])
    assert after.configs == {T: {"compression.type": "gzip"}, U: {"flush.ms": "3"}}
    after, _ = apply_changes(after, [replace_all(U)])
    assert after.configs == {T: {"compression.type": "gzip"}}


def test_default_value_is_stored_and_unchanged_value_is_not_rewritten() -> None:
    after, _ = apply_changes(image_with(), [change(T, ("cleanup.policy", "delete"))])
    assert after.topic_config("t") == {"cleanup.policy": "delete"}
    plan = plan_alter_configs(
        after, [change(T, ("cleanup.policy", "delete"))], make_dynamic_config().resolver(after), NODE_ID
    )
    assert plan.records == []


def test_resources_are_altered_atomically_and_independently() -> None:
    entries = [
        change(T, ("retention.ms", "1"), ("segment.ms", "0")),
        change(U, ("retention.ms", "5")),
        change((TOPIC_RESOURCE, "no"), ("retention.ms", "5")),
        change(BROKER, ("log.retention.ms", "9")),
    ]
    after, errors = apply_changes(image_with(), entries)
    assert [type(error) for error in errors] == [
        InvalidConfiguration,
        type(None),
        UnknownTopicOrPartition,
        type(None),
    ]
    assert after.configs == {U: {"retention.ms": "5"}, BROKER: {"log.retention.ms": "9"}}


def test_duplicate_resource_rejects_both_entries() -> None:
    entries = [change(T, ("retention.ms", "1")), change(U, ("retention.ms", "1")), change(T, ("retention.ms", "1"))]
    after, errors = apply_changes(image_with(), entries)
    assert [type(error) for error in errors] == [InvalidRequest, type(None), InvalidRequest]
    assert str(errors[0]) == "Each resource must appear at most once."
    assert after.configs == {U: {"retention.ms": "1"}}


@pytest.mark.parametrize(
    ("entry", "error_type", "message"),
    [
        (change(T, ("retention.ms", "1"), ("retention.ms", None, DELETE)), InvalidRequest, "duplicate config keys"),
        (
            change(T, ("retention.ms", None), ("segment.ms", None), ("flush.ms", None, DELETE)),
            InvalidRequest,
            "Null value not supported for : retention.ms, segment.ms",
        ),
        (replace_all(T, ("retention.ms", None)), InvalidRequest, "Null value not supported for : retention.ms"),
        (change(T, ("retention.ms", "1", 9)), InvalidRequest, "Unknown operations type 9"),
        (change(BROKER, ("log.retention.ms", "1", -1)), InvalidRequest, "Unknown operations type -1"),
        (change((99, "t"), ("retention.ms", "1")), InvalidRequest, "Unknown resource type 99"),
        (change((0, "t")), InvalidRequest, "Unknown resource type 0"),
        (change((TOPIC_RESOURCE, "")), InvalidRequest, "Default topic resources are not allowed."),
        (change((TOPIC_RESOURCE, "a b")), InvalidTopic, "a b"),
        (change((TOPIC_RESOURCE, "no")), UnknownTopicOrPartition, "The topic 'no' does not exist."),
        (change((TOPIC_RESOURCE, "no"), ("segment.ms", "0")), InvalidConfiguration, "at least 1"),
        (change(T, ("no.such", "1")), InvalidConfiguration, "Unknown topic config name: no.such"),
        (
            change(T, ("retention.ms", "1", APPEND)),
            InvalidConfiguration,
            "Can't APPEND to key retention.ms because its type is not LIST.",
        ),
        (
            change(T, ("no.such", "1", SUBTRACT)),
            InvalidConfiguration,
            "Can't SUBTRACT to key no.such because its type is not LIST.",
        ),
        (change(T, ("cleanup.policy", "foo", APPEND)), InvalidConfiguration, "String must be one of: compact, delete"),
        (
            change(BROKER, ("log.segment.bytes", "1", APPEND)),
            InvalidConfiguration,
            "Config value append is not allowed for config key: log.segment.bytes",
        ),
        (
            change(BROKER, ("log.dirs", "/x", APPEND)),
            InvalidRequest,
            "Cannot update these configs dynamically: [log.dirs]",
        ),
        (change(BROKER, ("log.retention.ms", "x")), InvalidRequest, "Not a number of type LONG"),
        (change((BROKER_RESOURCE, "7")), InvalidRequest, "Unexpected broker id, expected 1, but received 7"),
        (change((BROKER_RESOURCE, "x")), InvalidRequest, "Node id must be an integer, but it is: x"),
        (change(DEFAULTS, ("sasl.enabled.mechanisms", "PLAIN")), InvalidRequest, "at default cluster level"),
    ],
)
def test_invalid_alteration_is_rejected(entry: ResourceChange, error_type: type[Exception], message: str) -> None:
    error = alter_error(entry)
    assert type(error) is error_type
    assert message in str(error)


def test_deleting_unset_key_succeeds() -> None:
    assert alter_error(change(T, ("no.such", None, DELETE))) is None
    assert alter_error(change(BROKER, ("log.retention.hours", None, DELETE))) is None


def test_compaction_lags_are_validated_against_effective_values() -> None:
    image, _ = apply_changes(image_with(), [change(DEFAULTS, ("log.cleaner.max.compaction.lag.ms", "10"))])
    error = alter_error(change(T, ("min.compaction.lag.ms", "11")), image)
    assert str(error) == ("conflict topic config setting min.compaction.lag.ms (11) > max.compaction.lag.ms (10)")
    assert alter_error(change(T, ("min.compaction.lag.ms", "11"), ("max.compaction.lag.ms", "11")), image) is None


def test_invalid_stored_broker_configs_are_preserved_until_altered() -> None:
    stored = {"num.partitions": "3", "log.segment.bytes": "x", "log.roll.ms": "5"}
    image = MetadataImage("c", configs={BROKER: stored})
    after, errors = apply_changes(
        image, [change(BROKER, ("log.retention.ms", "9"), ("log.segment.bytes", None, DELETE))]
    )
    assert errors == [None]
    assert after.configs[BROKER] == {"num.partitions": "3", "log.roll.ms": "5", "log.retention.ms": "9"}
    after, errors = apply_changes(image, [replace_all(BROKER, ("log.retention.ms", "9"))])
    assert (after.configs[BROKER], errors) == ({"log.retention.ms": "9"}, [None])


def test_records_per_request_are_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(configs, "MAX_RECORDS_PER_OPERATION", 2)
    assert alter_error(change(T, ("retention.ms", "1"), ("flush.ms", "1"))) is None
    with pytest.raises(PolicyViolation):
        alter_error(change(T, ("retention.ms", "1"), ("flush.ms", "1"), ("segment.ms", "1")))


def test_records_survive_a_snapshot() -> None:
    entries = [change(T, ("flush.ms", "1")), change(BROKER, ("log.retention.ms", "2")), change(DEFAULTS, ("x.y", "z"))]
    image, _ = apply_changes(image_with(), entries)
    data = encode_snapshot(image_records(image), metadata_version=29, epoch=1, last_timestamp_ms=0, now_ms=0)
    restored, _ = decode_snapshot(data, SnapshotId(9, 1), "c")
    assert restored.configs == image.configs
    assert all(type(record) is not ConfigRecord or record.value for record in image_records(image))


# Effective values.


def test_dynamic_configs_override_static_config() -> None:
    config = make_dynamic_config()
    image = image_with(u={"retention.ms": "5"})
    assert config.log_config("t", image).retention_ms == 7_200_000
    image, _ = apply_changes(image, [change(DEFAULTS, ("log.retention.ms", "3"), ("log.segment.bytes", "2097152"))])
    assert config.log_config("t", image).retention_ms == 3
    image, _ = apply_changes(image, [change(BROKER, ("log.retention.ms", "4"))])
    assert config.log_config("t", image).retention_ms == 4
    assert config.log_config("t", image).segment_bytes == 2_097_152
    assert config.log_config("u", image).retention_ms == 5
    effective = config.resolver(image).resolve("retention.ms", image.topic_config("u"))
    assert [(synonym.name, synonym.text, synonym.source) for synonym in effective.synonyms] == [
        ("retention.ms", "5", ConfigSource.DYNAMIC_TOPIC),
        ("log.retention.ms", "4", ConfigSource.DYNAMIC_BROKER),
        ("log.retention.ms", "3", ConfigSource.DYNAMIC_DEFAULT_BROKER),
        ("log.retention.hours", "2", ConfigSource.STATIC_BROKER),
        ("log.retention.hours", "168", ConfigSource.DEFAULT),
    ]
    image, _ = apply_changes(image, [replace_all(BROKER), replace_all(DEFAULTS)])
    assert config.log_config("t", image).retention_ms == 7_200_000


def test_configs_of_other_brokers_are_ignored() -> None:
    image = image_with()
    other = MetadataImage("c", configs={(BROKER_RESOURCE, "2"): {"log.retention.ms": "4"}})
    assert make_dynamic_config().log_config("t", other) == make_dynamic_config().log_config("t", image)


def test_topics_without_overrides_share_log_config() -> None:
    config, image = make_dynamic_config(), image_with(u={"retention.ms": "5"})
    assert config.log_config("t", image) is config.log_config("v", image)
    default_config = config.log_config("t", image)
    # A change that does not affect logs keeps the same instance.
    image, _ = apply_changes(image, [change(BROKER, ("num.io.threads", "9"))])
    assert config.log_config("t", image) is default_config


def test_invalid_stored_values_fall_back_to_next_layer(caplog: pytest.LogCaptureFixture) -> None:
    stored = {BROKER: {"log.retention.ms": "soon"}, DEFAULTS: {"log.segment.bytes": "7"}, T: {"flush.ms": "later"}}
    image = MetadataImage("c", topics_by_name=image_with().topics_by_name, configs=stored)
    config = make_dynamic_config().log_config("t", image)
    assert (config.retention_ms, config.segment_bytes) == (7_200_000, LogConfig().segment_bytes)
    assert config.flush_ms == LogConfig().flush_ms
    for text in ("soon", "7", "later"):
        assert text in caplog.text


# Through the controller.


async def test_altered_configs_survive_restart_and_snapshot(node: Node) -> None:
    controller = await node.start()
    await controller.create_topics([NewTopic("t", 1, 1)])
    await controller.alter_configs([change(T, ("flush.ms", "1")), change(DEFAULTS, ("log.retention.ms", "9"))])
    assert controller.image.configs == {T: {"flush.ms": "1"}, DEFAULTS: {"log.retention.ms": "9"}}
    checked = await controller.alter_configs([change(T, ("flush.ms", "2"))], validate_only=True)
    assert checked[0].error is None
    await controller.close()
    controller = await node.start()
    assert controller.image.configs == {T: {"flush.ms": "1"}, DEFAULTS: {"log.retention.ms": "9"}}
    controller._log.create_snapshot(controller.image)
    await controller.alter_configs([change(T, ("flush.ms", None, DELETE))])
    await controller.close()
    controller = await node.start()
    assert controller.image.configs == {DEFAULTS: {"log.retention.ms": "9"}}
    await controller.close()


async def test_config_is_not_applied_when_flush_fails(node: Node) -> None:
    controller = await node.start()
    await controller.create_topics([NewTopic("t", 1, 1)])

    async def fail(call: object) -> None:
        raise StorageFailure("no disk", str(node.log_path))

    node.flush = fail
    with pytest.raises(Exception, match="controller stopped"):
        await controller.alter_configs([change(T, ("flush.ms", "1"))])
    assert controller.image.configs == {}


GROUP, METRICS = (GROUP_RESOURCE, "g"), (CLIENT_METRICS_RESOURCE, "m")


def test_alter_group_and_client_metrics_configs() -> None:
    image, errors = apply_changes(
        image_with(),
        [
            change(GROUP, ("consumer.session.timeout.ms", "50000")),
            change(METRICS, ("metrics", "a."), ("interval.ms", "100")),
        ],
    )
    assert errors == [None, None]
    assert image.configs[GROUP] == {"consumer.session.timeout.ms": "50000"}
    assert image.configs[METRICS] == {"metrics": "a.", "interval.ms": "100"}
    image, errors = apply_changes(image, [replace_all(GROUP), change(METRICS, ("interval.ms", None, DELETE))])
    assert errors == [None, None]
    assert (GROUP in image.configs, image.configs[METRICS]) == (False, {"metrics": "a."})


@pytest.mark.parametrize(
    ("entry", "error"),
    [
        (change((GROUP_RESOURCE, ""), ("consumer.session.timeout.ms", "50000")), InvalidRequest),
        (change(GROUP, ("no.such.key", "1")), InvalidConfiguration),
        (change(GROUP, ("consumer.session.timeout.ms", "1")), InvalidConfiguration),
        (change(GROUP, ("consumer.session.timeout.ms", "1", APPEND)), InvalidConfiguration),
        (change((CLIENT_METRICS_RESOURCE, ""), ("interval.ms", "100")), InvalidRequest),
        (change(METRICS, ("no.such.key", "1")), InvalidRequest),
        (change(METRICS, ("interval.ms", "99")), InvalidRequest),
        (change(METRICS, ("interval.ms", "soon")), InvalidConfiguration),
        (change(METRICS, ("match", "color=red")), InvalidConfiguration),
        (change(METRICS, ("metrics", "a.", APPEND)), InvalidConfiguration),
    ],
)
def test_invalid_group_and_client_metrics_configs_are_rejected(entry: ResourceChange, error: type) -> None:
    image, errors = apply_changes(image_with(), [entry])
    assert ([type(item) for item in errors], image.configs) == ([error], {})


@pytest.mark.parametrize(("replica_count", "executor_calls"), [(10, 0), (4000, 2)])
async def test_long_values_are_validated_in_an_executor(
    node: Node, monkeypatch: pytest.MonkeyPatch, replica_count: int, executor_calls: int
) -> None:
    controller = await node.start()
    run_in_executor = AsyncMock(side_effect=lambda plan: plan())
    config = ("leader.replication.throttled.replicas", ",".join(f"{index}:1" for index in range(replica_count)))
    with monkeypatch.context() as patch:
        patch.setattr(controller, "_run_in_executor", run_in_executor)
        await controller.create_topics([NewTopic("t", 1, 1, configs=(config,))], validate_only=True)
        await controller.alter_configs([change(T, config)], validate_only=True)
    await controller.close()
    assert run_in_executor.await_count == executor_calls


@pytest.mark.parametrize(
    ("key", "value", "is_accepted"),
    [
        ("cordoned.log.dirs", "/only/on/that/broker", True),
        ("num.io.threads", "100", True),
        ("num.io.threads", "many", False),
        ("log.retention.ms", "0", False),
        ("node.id", "3", False),
        ("listeners", "SSL://:9092", False),
        ("listener.security.protocol.map", "PLAINTEXT:SSL", False),
    ],
)
def test_another_brokers_values_are_validated_without_the_local_config(key: str, value: str, is_accepted: bool) -> None:
    other = (BROKER_RESOURCE, "2")
    image, [error] = apply_changes(image_with(), [change(other, (key, value))._replace(allows_any_broker=True)])
    assert (error is None) == (image.configs.get(other) == {key: value}) == is_accepted
