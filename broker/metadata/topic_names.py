"""Topic name validation, collision detection and internal topic names.

Names that differ only in '.' versus '_' collide because they produce the same metric names.

Source: org.apache.kafka.common.internals.Topic.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from odradek.broker.metadata.errors import InvalidTopic
from odradek.config.views import BrokerConfig
from odradek.storage.segment.names import (
    CLUSTER_METADATA_TOPIC,
    CONSUMER_OFFSETS_TOPIC,
    MAX_TOPIC_LENGTH,
    REMOTE_LOG_METADATA_TOPIC,
    SCHEMAS_TOPIC,
    SHARE_GROUP_STATE_TOPIC,
    TRANSACTION_STATE_TOPIC,
    is_valid_topic_name,
)

CONSUMER_OFFSETS = CONSUMER_OFFSETS_TOPIC
TRANSACTION_STATE = TRANSACTION_STATE_TOPIC
SHARE_GROUP_STATE = SHARE_GROUP_STATE_TOPIC
CLUSTER_METADATA = CLUSTER_METADATA_TOPIC
REMOTE_LOG_METADATA = REMOTE_LOG_METADATA_TOPIC

REMOTE_LOG_METADATA_CONFIGS = {
    "cleanup.policy": "delete",
    "compression.type": "producer",
    "delivery.mode": "immediate",
    "max.message.bytes": "1073741824",
    "message.timestamp.type": "CreateTime",
    "min.insync.replicas": "1",
    "preallocate": "false",
    "remote.storage.enable": "false",
    "retention.bytes": "-1",
    "retention.ms": "-1",
    "segment.bytes": "1073741824",
    "segment.index.bytes": "1048576",
}
"""The fixed configs of the catalog of remote segments. They apply even if the topic was created without them."""

INTERNAL_TOPICS = frozenset({CONSUMER_OFFSETS, TRANSACTION_STATE, SHARE_GROUP_STATE})
"""Topics that Metadata responses mark as internal. As in Kafka, REMOTE_LOG_METADATA is not one of them."""
BROKER_STATE_TOPICS = INTERNAL_TOPICS | {REMOTE_LOG_METADATA, SCHEMAS_TOPIC}
"""Topics that hold no application data. The console treats all of them as internal."""


class TopicProtection(NamedTuple):
    """The feature that depends on a topic, and the configs that it needs."""

    feature: str
    fixed_configs: Mapping[str, str]


TOPIC_PROTECTIONS = {
    REMOTE_LOG_METADATA: TopicProtection("tiered storage", REMOTE_LOG_METADATA_CONFIGS),
    SCHEMAS_TOPIC: TopicProtection("the schema registry", {"cleanup.policy": "compact"}),
}


def protected_topics(config: BrokerConfig) -> frozenset[str]:
    """Return the topics that clients may not delete, and whose one partition and fixed configs they may not change."""
    is_used = {REMOTE_LOG_METADATA: config.is_tiering_enabled, SCHEMAS_TOPIC: config.schema_registry_listener}
    return frozenset(filter(is_used.get, TOPIC_PROTECTIONS))


def read_only_topics(config: BrokerConfig) -> frozenset[str]:
    """Return the topics whose records only the broker may change. A migration writes to `_schemas`."""
    return INTERNAL_TOPICS | (protected_topics(config) - {SCHEMAS_TOPIC})


def check_topic_name(name: str) -> None:
    """Validate a topic name.

    Raises:
        InvalidTopic: The name is empty, reserved, too long or contains illegal characters.
    """
    if is_valid_topic_name(name):
        return
    if not name:
        reason = "it is empty"
    elif name in (".", ".."):
        reason = f"'{name}' is not allowed"
    elif len(name) > MAX_TOPIC_LENGTH:
        reason = f"'{name}' is longer than {MAX_TOPIC_LENGTH} characters"
    else:
        reason = f"'{name}' contains characters other than ASCII letters, digits, '.', '_' and '-'"
    raise InvalidTopic(f"Topic name is invalid: {reason}")


def collision_key(name: str) -> str:
    """Normalize a name so that colliding names compare equal."""
    return name.replace(".", "_")


def has_collision_chars(name: str) -> bool:
    """Return whether `name` contains characters that can cause a collision."""
    return "." in name or "_" in name
