"""Metadata publishers: callbacks that receive each committed metadata change, as in Kafka.

This module has the list of publishers, and one publisher that logs the changes.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Iterator, Mapping
from enum import IntEnum
from itertools import islice
from typing import TypeVar

from odradek.broker.metadata.image import (
    BACKUP_RESOURCE,
    BROKER_RESOURCE,
    CLIENT_METRICS_RESOURCE,
    DEFAULT_RETENTION_RESOURCE,
    GROUP_RESOURCE,
    MIRROR_RESOURCE,
    MIRROR_TOPIC_RESOURCE,
    RETAINED_TOPIC_RESOURCE,
    TOPIC_RESOURCE,
    MetadataDelta,
    MetadataImage,
    full_delta,
)
from odradek.broker.security.acl import Acl, AclOperation, AclPermissionType, PatternType, ResourceType
from odradek.broker.security.scram import get_mechanism_name
from odradek.config.definition import HIDDEN, ConfigKey
from odradek.config.keys import BROKER_KEYS, CLIENT_METRICS_KEYS, GROUP_KEYS, TOPIC_KEYS
from odradek.protocol.uuids import format_uuid

MetadataPublisher = Callable[[MetadataDelta, MetadataImage], None]

PrePublishHook = Callable[[MetadataDelta, MetadataImage], Awaitable[None]]
"""Awaited before a delta is published, so that a publisher can do blocking work in an executor first."""

logger = logging.getLogger(__name__)

MAX_LINES_PER_DELTA = 20


LogLine = tuple[str, tuple[object, ...]]
"""A log format string and its arguments."""

CONFIG_RESOURCE_TYPES: Mapping[int, tuple[str, Mapping[str, ConfigKey]]] = {
    TOPIC_RESOURCE: ("topic", TOPIC_KEYS),
    BROKER_RESOURCE: ("broker", BROKER_KEYS),
    CLIENT_METRICS_RESOURCE: ("client-metrics", CLIENT_METRICS_KEYS),
    GROUP_RESOURCE: ("group", GROUP_KEYS),
    MIRROR_RESOURCE: ("mirror", {}),
    MIRROR_TOPIC_RESOURCE: ("mirror-topic", {}),
}
MIRROR_STATE_KEYS = (
    (MIRROR_RESOURCE, "mirror.state"),
    (MIRROR_TOPIC_RESOURCE, "state"),
    (MIRROR_TOPIC_RESOURCE, "warning"),
)
"""The only keys of mirrors whose values are logged."""

K = TypeVar("K")
V = TypeVar("V")


class MetadataPublishers:
    """An ordered list of synchronous publishers. If a publisher raises, the controller stops."""

    __slots__ = ("_pre_publish_hooks", "_publishers")

    def __init__(self) -> None:
        self._publishers: list[MetadataPublisher] = []
        self._pre_publish_hooks: list[PrePublishHook] = []

    def subscribe(self, publisher: MetadataPublisher, pre_publish_hook: PrePublishHook | None = None) -> None:
        """Append a publisher and its optional pre-publish hook."""
        self._publishers.append(publisher)
        if pre_publish_hook is not None:
            self._pre_publish_hooks.append(pre_publish_hook)

    async def run_pre_publish_hooks(self, delta: MetadataDelta, image: MetadataImage) -> None:
        """Run the pre-publish hooks for a delta."""
        for pre_publish_hook in self._pre_publish_hooks:
            await pre_publish_hook(delta, image)

    def publish(self, delta: MetadataDelta, image: MetadataImage) -> None:
        """Call every publisher in subscription order."""
        for publisher in self._publishers:
            publisher(delta, image)

    def publish_initial(self, image: MetadataImage) -> None:
        """Publish a complete image as a delta from the empty image."""
        self.publish(full_delta(image), image)


class MetadataChangeLogger:
    """Logs changes to topics, configs, features, quotas, credentials and ACLs.

    Config values that DescribeConfigs would hide are redacted.

    Args:
        image: The baseline image, whose contents are not logged.
    """

    def __init__(self, image: MetadataImage) -> None:
        self._previous = image

    def on_metadata_update(self, delta: MetadataDelta, image: MetadataImage) -> None:
        """Log up to MAX_LINES_PER_DELTA changes, and the number of omitted ones."""
        previous, self._previous = self._previous, image
        lines = _describe_changes(previous, delta, image)
        for message, arguments in islice(lines, MAX_LINES_PER_DELTA):
            logger.info(message, *arguments)
        if omitted_count := sum(1 for _ in lines):
            logger.info("further metadata changes omitted count=%d", omitted_count)


def _describe_changes(previous: MetadataImage, delta: MetadataDelta, image: MetadataImage) -> Iterator[LogLine]:
    yield from _describe_topic_changes(previous, delta)
    for resource in sorted(delta.changed_configs):
        yield from _describe_config_changes(
            resource, previous.configs.get(resource, {}), image.configs.get(resource, {})
        )
    if previous.features:  # skip the bootstrap levels of a new cluster
        for name, old, new in diff_mappings(previous.features, image.features):
            yield "feature changed feature=%s level=%s previous_level=%s", (name, new or 0, old or 0)
    if image.access is not previous.access:
        yield from _describe_access_changes(previous, delta, image)


def _describe_topic_changes(previous: MetadataImage, delta: MetadataDelta) -> Iterator[LogLine]:
    for topic in delta.deleted_topics:
        yield "topic deleted topic=%s id=%s", (topic.name, format_uuid(topic.topic_id))
    topics_with_new_partitions = {entry.topic.topic_id: entry.topic for entry in delta.created_partitions}
    for topic_id, topic in topics_with_new_partitions.items():
        existing = previous.topics_by_id.get(topic_id)
        event = "topic created" if existing is None else "partitions added"
        if existing is None or len(existing.partitions) < len(topic.partitions):
            yield f"{event} topic=%s id=%s partitions=%d", (topic.name, format_uuid(topic_id), len(topic.partitions))


def _describe_config_changes(
    resource: tuple[int, str], old: Mapping[str, str], new: Mapping[str, str]
) -> Iterator[LogLine]:
    resource_type, name = resource
    if resource_type in (BACKUP_RESOURCE, DEFAULT_RETENTION_RESOURCE, RETAINED_TOPIC_RESOURCE):
        return
    label = CONFIG_RESOURCE_TYPES[resource_type][0] if resource_type in CONFIG_RESOURCE_TYPES else str(resource_type)

    def format_entry(key: str, value: str | None) -> str:
        return f"{key} (removed)" if value is None else f"{key}={redact_config(resource_type, key, value)}"

    changes_text = ", ".join(format_entry(key, value) for key, _, value in diff_mappings(old, new))
    if changes_text:
        yield "configs changed %s=%s %s", (label, name or "(default)", changes_text)


def redact_config(resource_type: int, key: str, value: str) -> str:
    """Return a config's value for a log, or a placeholder if it is sensitive or unknown."""
    definition = CONFIG_RESOURCE_TYPES.get(resource_type, ("", {}))[1].get(key)
    is_public = (resource_type, key) in MIRROR_STATE_KEYS or (definition is not None and not definition.is_sensitive)
    return value if is_public else HIDDEN


def _describe_access_changes(previous: MetadataImage, delta: MetadataDelta, image: MetadataImage) -> Iterator[LogLine]:
    for entity, _, quotas in diff_mappings(previous.access.quotas, image.access.quotas):
        entity_text = " ".join(f"{entity_type}={'(default)' if name is None else name}" for entity_type, name in entity)
        quota_text = ", ".join(f"{key}={value:g}" for key, value in sorted((quotas or {}).items()))
        yield "quotas changed %s %s", (entity_text, quota_text or "(removed)")
    for (user, mechanism), _, credential in diff_mappings(previous.access.credentials, image.access.credentials):
        action = "removed" if credential is None else "set"
        yield f"credential {action} user=%s mechanism=%s", (user, get_mechanism_name(mechanism))
    for acl_id in delta.changed_acl_ids:
        old, new = previous.access.acls.get(acl_id), image.access.acls.get(acl_id)
        if old != new and (acl := new or old) is not None:
            yield "acl %s %s", ("removed" if new is None else "added", _format_acl(acl))


def describe_acl(acl: Acl) -> dict[str, str]:
    """Return the fields of an ACL for a log."""

    def name(enum: type[IntEnum], code: int) -> str:
        return next((member.name for member in enum if member == code), str(code))

    return {
        "permission": name(AclPermissionType, acl.permission_type),
        "principal": acl.principal,
        "host": acl.host,
        "operation": name(AclOperation, acl.operation),
        "resource_type": name(ResourceType, acl.resource_type),
        "pattern_type": name(PatternType, acl.pattern_type),
        "resource": acl.resource_name,
    }


def _format_acl(acl: Acl) -> str:
    """Format an ACL. The client's strings are escaped."""
    fields = describe_acl(acl).items()
    return " ".join(f"{key}={repr(text) if key in ('principal', 'host', 'resource') else text}" for key, text in fields)


def diff_mappings(old: Mapping[K, V], new: Mapping[K, V]) -> Iterator[tuple[K, V | None, V | None]]:
    """Yield (key, old value, new value) for each entry that differs."""
    if old is new:
        return
    for key, value in old.items():
        if key not in new:
            yield key, value, None
    for key, value in new.items():
        if old.get(key) != value:
            yield key, old.get(key), value
