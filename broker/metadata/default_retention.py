"""Keeps a forgotten setting from shortening the default retention, which would delete records.

Each broker whose static config sets the default retention stores it in the metadata log. The brokers of a cluster apply
the longest one, so that a partition's retention does not depend on its leader. A broker does not start if the built-in
default would replace a longer one.
"""

import math
from collections.abc import Iterable, Mapping

from odradek.broker.metadata.image import BROKER_RESOURCE, DEFAULT_RETENTION_RESOURCE, MetadataImage
from odradek.broker.metadata.snapshot import config_records
from odradek.config.errors import InvalidConfig
from odradek.config.keys import TOPIC_KEYS
from odradek.config.resolver import ConfigResolver
from odradek.config.sources import SourcedValue

DEFAULT_RETENTION = (DEFAULT_RETENTION_RESOURCE, "")
"""Maps node ids to retention times in milliseconds."""
_TOPIC_KEY, _BROKER_KEY = "retention.ms", "log.retention.ms"
_ENABLE_KEY = "odradek.log.retention.enable"


def with_longest_retention(static: ConfigResolver, node_id: int, stored: Mapping[str, str]) -> ConfigResolver:
    """Return the static config, with the default retention of another broker if that is longer."""
    others = [int(text) for other_id, text in stored.items() if other_id != str(node_id)]
    own = static.get(_TOPIC_KEY)
    if (longest := _find_longest([own, *others])) == own:
        return static
    return ConfigResolver({**static.static, _BROKER_KEY: SourcedValue(str(longest), "another broker's config")})


def check_default_retention(image: MetadataImage, static: ConfigResolver, node_id: int) -> None:
    """Raise InvalidConfig if the built-in default would shorten the retention of an existing topic."""
    stored = image.configs.get(DEFAULT_RETENTION, {})
    others = _find_other_brokers(image, node_id)
    default = TOPIC_KEYS[_TOPIC_KEY].default
    longest = _find_longest([default, *map(int, stored.values())])
    is_dynamic = any(_BROKER_KEY in image.configs.get((BROKER_RESOURCE, name), {}) for name in ("", str(node_id)))
    if (
        longest == default
        or _is_set(static)
        or not static.get(_ENABLE_KEY)
        or is_dynamic
        or any(stored.get(other) == str(longest) for other in others)
    ):
        return
    for topic in image.topics_by_name:
        configs = image.topic_config(topic)
        if _TOPIC_KEY not in configs and "delete" in configs.get("cleanup.policy", "delete"):
            raise InvalidConfig(
                f"this data has been kept with {_BROKER_KEY}={longest}, but the config sets no retention, so the "
                f"records of topics such as {topic} would be deleted after seven days; set {_BROKER_KEY}={longest} to "
                "keep them, or start once with --override log.retention.hours=168 to delete them"
            )


def forget_default_retention(image: MetadataImage, node_id: int) -> Iterable[object]:
    """Return the metadata records that drop the default retention of a broker that leaves the cluster."""
    is_stored = str(node_id) in image.configs.get(DEFAULT_RETENTION, {})
    return config_records(DEFAULT_RETENTION, [(str(node_id), None)] if is_stored else [])


def store_default_retention(image: MetadataImage, static: ConfigResolver, node_id: int) -> list[object]:
    """Return the metadata records that store this broker's default retention, and drop those of removed brokers."""
    if not static.get(_ENABLE_KEY):  # the check was skipped, so it still needs the stored times
        return []
    stored = image.configs.get(DEFAULT_RETENTION, {})
    values: dict[str, str | None] = dict.fromkeys(sorted(stored.keys() - _find_other_brokers(image, node_id)))
    if _is_set(static):
        values[str(node_id)] = str(static.get(_TOPIC_KEY))
    return [
        *config_records(DEFAULT_RETENTION, [(key, text) for key, text in values.items() if text != stored.get(key)])
    ]


def _find_other_brokers(image: MetadataImage, node_id: int) -> set[str]:
    return {str(broker_id) for broker_id in image.brokers if broker_id != node_id}


def _find_longest(times_ms: Iterable[int]) -> int:
    return max(times_ms, key=lambda time_ms: math.inf if time_ms < 0 else time_ms)


def _is_set(resolver: ConfigResolver) -> bool:
    return any(resolver.is_set(synonym.name) for synonym in TOPIC_KEYS[_TOPIC_KEY].synonyms)
