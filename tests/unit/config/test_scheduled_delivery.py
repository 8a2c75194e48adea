"""Validation of scheduled delivery configs, including conflicts with inherited values."""

from __future__ import annotations

import pytest

from odradek.config.errors import InvalidConfig
from odradek.config.resolver import ConfigResolver, ConfigSource
from odradek.config.sources import SourcedValue
from odradek.config.validation import check_scheduled_topics, is_scheduled, validate_topic_configs
from odradek.config.views import build_log_config

EMPTY = ConfigResolver({})
SCHEDULED = {"delivery.mode": "scheduled"}
COMPACTED = ConfigResolver({"log.cleanup.policy": SourcedValue("compact", "test")})
LOG_APPEND_TIME = ConfigResolver({"log.message.timestamp.type": SourcedValue("LogAppendTime", "test")})


def validation_error(overrides, resolver=EMPTY):
    with pytest.raises(InvalidConfig) as exc_info:
        validate_topic_configs({**SCHEDULED, **overrides}, resolver)
    return exc_info.value.message


@pytest.mark.parametrize(
    "overrides",
    [
        {},
        {"cleanup.policy": ""},
        {"message.timestamp.type": "CreateTime"},
        {"delivery.max.delay.ms": "-1"},
        {"delivery.max.delay.ms": "0", "delivery.schedule.monotonic": "TRUE"},
    ],
)
def test_valid_scheduled_topic_configs(overrides):
    assert validate_topic_configs({**SCHEDULED, **overrides}, EMPTY)["delivery.mode"] == "scheduled"


@pytest.mark.parametrize(
    ("overrides", "message"),
    [
        (
            {"cleanup.policy": "compact,delete"},
            "delivery.mode=scheduled is unsupported for compacted topics, cleanup.policy=compact,delete: "
            "compaction could remove a record before it is delivered",
        ),
        (
            {"message.timestamp.type": "LogAppendTime"},
            "delivery.mode=scheduled is unsupported with message.timestamp.type=LogAppendTime: "
            "the append time would overwrite the record's delivery time",
        ),
        (
            {"delivery.max.delay.ms": "-2"},
            "Invalid value -2 for configuration delivery.max.delay.ms: Value must be at least -1",
        ),
        (
            {"delivery.max.delay.ms": "soon"},
            "Invalid value soon for configuration delivery.max.delay.ms: Not a number of type LONG",
        ),
        (
            {"delivery.mode": "later"},
            "Invalid value later for configuration delivery.mode: String must be one of: immediate, scheduled",
        ),
        (
            {"delivery.schedule.monotonic": "yes"},
            "Invalid value yes for configuration delivery.schedule.monotonic: "
            "Expected value to be either true or false",
        ),
    ],
)
def test_invalid_scheduled_topic_configs(overrides, message):
    assert validation_error(overrides) == message


def test_delivery_keys_are_validated_in_immediate_mode():
    with pytest.raises(InvalidConfig, match="at least -1"):
        validate_topic_configs({"delivery.max.delay.ms": "-2"}, EMPTY)


def test_invalid_stored_values_fall_back_to_defaults():
    stored = {"delivery.mode": "later", "delivery.max.delay.ms": "soon", "delivery.schedule.monotonic": "yes"}
    config = build_log_config(EMPTY, stored)
    assert not config.is_scheduled and not is_scheduled(stored)
    assert (config.delivery_max_delay_ms, config.delivery_schedule_monotonic) == (7 * 86_400_000, False)


def test_stored_mode_is_trimmed():
    stored = {"delivery.mode": " scheduled "}
    assert build_log_config(EMPTY, stored).is_scheduled and is_scheduled(stored)


@pytest.mark.parametrize(
    ("resolver", "reason", "fixing_override"),
    [
        (COMPACTED, "compacted topics", {"cleanup.policy": "delete"}),
        (LOG_APPEND_TIME, "LogAppendTime", {"message.timestamp.type": "CreateTime"}),
    ],
)
def test_conflict_with_inherited_value_is_rejected(resolver, reason, fixing_override):
    assert reason in validation_error({}, resolver)
    allowed = {**SCHEDULED, **fixing_override}
    assert validate_topic_configs(allowed, resolver) == allowed
    assert validate_topic_configs({"delivery.mode": "immediate"}, resolver) == {"delivery.mode": "immediate"}


def test_broker_update_conflicting_with_scheduled_topic_is_rejected():
    proposed = EMPTY.with_layers({ConfigSource.DYNAMIC_BROKER: {"log.cleanup.policy": "compact"}})
    unaffected = [("immediate", {}), ("own-policy", {**SCHEDULED, "cleanup.policy": "delete"})]
    check_scheduled_topics(unaffected, EMPTY, proposed)
    with pytest.raises(InvalidConfig) as exc_info:
        check_scheduled_topics([*unaffected, ("t", SCHEDULED)], EMPTY, proposed)
    assert exc_info.value.message.startswith(
        "Topic t would inherit a conflicting config: delivery.mode=scheduled is unsupported"
    )


def test_existing_conflict_does_not_block_broker_updates():
    check_scheduled_topics([("t", SCHEDULED)], COMPACTED, COMPACTED)
