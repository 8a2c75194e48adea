"""The topic configs of Kafka 2.8 to 3.9 keep their effect."""

import pytest

from odradek.config.legacy import find_closest_topic_value, upgrade_topic_configs

OLD, BEFORE, AFTER = (f"message.timestamp.{name}.max.ms" for name in ("difference", "before", "after"))
UNLIMITED = str(2**63 - 1)


@pytest.mark.parametrize(
    ("values", "before", "after"),
    [
        ({OLD: UNLIMITED}, UNLIMITED, UNLIMITED),
        ({OLD: "5"}, "5", "5"),
        ({OLD: "5", BEFORE: UNLIMITED, AFTER: "9"}, "5", "9"),
        ({BEFORE: UNLIMITED, AFTER: "9"}, UNLIMITED, "9"),
    ],
)
def test_the_timestamp_limit_applies_in_both_directions(values, before, after):
    assert upgrade_topic_configs(values) == {BEFORE: before, AFTER: after}


@pytest.mark.parametrize(
    ("name", "text", "expected"),
    [("segment.bytes", "14", "1048576"), ("retention.ms", "-1", "-1"), ("segment.ms", "x", None), ("other", "1", None)],
)
def test_the_closest_valid_value_is_used(name, text, expected):
    assert find_closest_topic_value(name, text) == expected
