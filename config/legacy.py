"""The equivalents of the topic configs of Kafka 2.8 to 3.9."""

from collections.abc import Mapping

from odradek.config.constants import LONG_MAX
from odradek.config.definition import Range
from odradek.config.errors import InvalidConfig
from odradek.config.keys import TOPIC_KEYS
from odradek.config.validation import normalize_topic_configs


def upgrade_topic_configs(values: Mapping[str, str]) -> dict[str, str]:
    """Replace message.timestamp.difference.max.ms in a topic's effective values with its two successors (KIP-937).

    Kafka 3.6 to 3.9 have all three keys. There, the old key applies in each direction whose new key is unlimited.
    """
    upgraded = dict(values)
    if (limit := upgraded.pop("message.timestamp.difference.max.ms", None)) is not None:
        for key in ("message.timestamp.before.max.ms", "message.timestamp.after.max.ms"):
            if upgraded.get(key) in (None, str(LONG_MAX)):
                upgraded[key] = limit
    return upgraded


def find_closest_topic_value(name: str, text: str) -> str | None:
    """Return a valid value for a topic config, or None. Kafka 4.0 raised some minimums, as of segment.bytes."""
    validator = TOPIC_KEYS[name].validator if name in TOPIC_KEYS else None
    try:
        if isinstance(validator, Range) and float(text) < validator.minimum:
            text = str(validator.minimum)
        return normalize_topic_configs({name: text})[name]
    except (InvalidConfig, ValueError):
        return None
