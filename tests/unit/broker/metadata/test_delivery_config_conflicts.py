"""Configs that conflict with scheduled delivery are rejected in either order and through either API."""

from __future__ import annotations

import pytest

from odradek.broker.metadata.errors import InvalidConfiguration
from tests.unit.broker.metadata.test_alter_configs import (
    BROKER,
    DEFAULTS,
    DELETE,
    SET,
    T,
    U,
    alter_error,
    apply_changes,
    change,
    image_with,
    replace_all,
)

MODE = ("delivery.mode", "scheduled")
SCHEDULED = dict([MODE])
CONFLICTING_CONFIGS = [
    ("log.cleanup.policy", "cleanup.policy", "compact", "delete"),
    ("log.message.timestamp.type", "message.timestamp.type", "LogAppendTime", "CreateTime"),
]

with_both_alter_apis = pytest.mark.parametrize("altered", [change, replace_all])
with_each_conflicting_config = pytest.mark.parametrize(("broker_key", "topic_key", "bad", "good"), CONFLICTING_CONFIGS)
with_broker_and_cluster_default = pytest.mark.parametrize("broker", [BROKER, DEFAULTS])


@with_both_alter_apis
@with_each_conflicting_config
def test_conflicting_topic_configs_are_rejected_in_either_order(altered, broker_key, topic_key, bad, good) -> None:
    assert isinstance(alter_error(altered(T, MODE, (topic_key, bad))), InvalidConfiguration)
    scheduled, conflicting = image_with(t=SCHEDULED), image_with(t={topic_key: bad})
    assert isinstance(alter_error(change(T, (topic_key, bad)), scheduled), InvalidConfiguration)
    assert isinstance(alter_error(change(T, MODE), conflicting), InvalidConfiguration)
    assert alter_error(altered(T, MODE, (topic_key, good)), conflicting) is None


@with_both_alter_apis
@with_each_conflicting_config
@with_broker_and_cluster_default
def test_broker_config_is_rejected_if_scheduled_topic_inherits_it(
    altered, broker, broker_key, topic_key, bad, good
) -> None:
    rejected = alter_error(altered(broker, (broker_key, bad)), image_with(t=SCHEDULED))
    assert isinstance(rejected, InvalidConfiguration)
    assert str(rejected).startswith(
        "Topic t would inherit a conflicting config: delivery.mode=scheduled is unsupported"
    )
    for unaffected in (
        image_with(),
        image_with(t={"delivery.mode": "immediate"}),
        image_with(t={**SCHEDULED, topic_key: good}),
    ):
        assert alter_error(altered(broker, (broker_key, bad)), unaffected) is None


@with_each_conflicting_config
@with_broker_and_cluster_default
def test_topic_is_validated_against_inherited_broker_config(broker, broker_key, topic_key, bad, good) -> None:
    image, _ = apply_changes(image_with(), [change(broker, (broker_key, bad))])
    assert isinstance(alter_error(change(T, MODE), image), InvalidConfiguration)
    image, errors = apply_changes(image, [change(T, MODE, (topic_key, good))])
    assert errors == [None]
    assert isinstance(alter_error(change(T, (topic_key, None, DELETE)), image), InvalidConfiguration)
    assert isinstance(alter_error(replace_all(T, MODE), image), InvalidConfiguration)


@with_each_conflicting_config
def test_deleting_override_is_validated_against_exposed_default(broker_key, topic_key, bad, good) -> None:
    """The per-broker value masks a cluster-wide default that conflicts with scheduled delivery."""
    image, errors = apply_changes(
        image_with(t=SCHEDULED), [change(BROKER, (broker_key, good)), change(DEFAULTS, (broker_key, bad))]
    )
    assert errors == [None, None]
    assert isinstance(alter_error(change(BROKER, (broker_key, None, DELETE)), image), InvalidConfiguration)
    assert isinstance(alter_error(replace_all(BROKER), image), InvalidConfiguration)
    assert alter_error(change(DEFAULTS, (broker_key, None, DELETE)), image) is None


@with_each_conflicting_config
def test_entries_in_one_request_are_validated_cumulatively(broker_key, topic_key, bad, good) -> None:
    topic, broker = change(T, MODE), change(BROKER, (broker_key, bad))
    for first, second in ((topic, broker), (broker, topic)):
        after, (accepted, rejected) = apply_changes(image_with(), [first, second])
        assert accepted is None and isinstance(rejected, InvalidConfiguration)
        assert set(after.configs) == {first.resource}
    _, errors = apply_changes(
        image_with(t=SCHEDULED), [replace_all(T), broker, change(U, MODE, (topic_key, good, SET))]
    )
    assert errors == [None, None, None]


def test_existing_conflict_does_not_block_unrelated_broker_change() -> None:
    image = image_with(t={**SCHEDULED, "cleanup.policy": "compact"})
    assert alter_error(change(BROKER, ("log.retention.ms", "1000")), image) is None
