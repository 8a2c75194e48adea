"""Startup checks that reject a Kafka node's metadata if this broker cannot serve it faithfully.

No request can create a state that fails these checks under an unchanged config. Creating an ACL needs an authorizer,
a tiered topic needs tiered storage or the same `odradek.allow.unsupported` entry, dynamic configs pass the same
validation, and replicas can only be assigned to registered brokers.
"""

from __future__ import annotations

import logging
import os.path
from collections.abc import Iterator
from contextlib import suppress

from odradek.broker.metadata.builder import ZK_MIGRATION_KEY
from odradek.broker.metadata.dynamic_config import IGNORED_KEYS, describe_removal
from odradek.broker.metadata.errors import UnsupportedCluster
from odradek.broker.metadata.image import BROKER_RESOURCE, MetadataImage
from odradek.broker.metadata.topic_names import REMOTE_LOG_METADATA
from odradek.config.errors import InvalidConfig
from odradek.config.keys.extensions import UNSUPPORTED_FEATURES
from odradek.config.keys.security import STANDARD_AUTHORIZER
from odradek.config.resolver import ConfigResolver
from odradek.config.validation import check_sasl_keys_are_static, check_stored_security_config
from odradek.config.views import BrokerConfig
from odradek.protocol.stored.cluster import ZkMigrationStateRecord
from odradek.storage.env.fs import FileSystem

logger = logging.getLogger(__name__)

_UNFINISHED_ZK_MIGRATION_STATES = (1, 2)
"""MIGRATION and PRE_MIGRATION in Kafka's ZkMigrationState."""


def check_can_serve(image: MetadataImage, config: BrokerConfig) -> None:
    """Check that the cluster does not depend on anything that this broker lacks.

    Raises:
        UnsupportedCluster: The metadata uses an unsupported feature, or has security settings that would be ignored.
    """
    record = image.uninterpreted_records.get(ZK_MIGRATION_KEY)
    if isinstance(record, ZkMigrationStateRecord) and record.zk_migration_state in _UNFINISHED_ZK_MIGRATION_STATES:
        raise UnsupportedCluster("the migration from ZooKeeper is unfinished; finalize it with Apache Kafka 3.9")
    if image.access.acls and not config.authorizer_class_name:
        raise UnsupportedCluster(
            f"the cluster metadata has {len(image.access.acls)} ACL(s), which would not be enforced; "
            f"set authorizer.class.name={STANDARD_AUTHORIZER}"
        )
    for resource_name in ("", str(config.node_id)):
        for key, text in image.configs.get((BROKER_RESOURCE, resource_name), {}).items():
            try:
                if key not in config.ignored_dynamic_configs:
                    check_stored_security_config(key, text)
            except InvalidConfig as error:
                raise UnsupportedCluster(f"{error}; {describe_removal(resource_name, [key])}") from None


def check_can_serve_alone(fs: FileSystem, image: MetadataImage, config: BrokerConfig) -> None:
    """Like `check_can_serve`, for a single node, which has no other brokers and may have no object store.

    Args:
        fs: File system, from which the start of `__remote_log_metadata` is read.
        config: This node's config. The features in `odradek.allow.unsupported` only cause a warning.
    """
    check_can_serve(image, config)
    for feature, reason in _find_unsupported(fs, image, config):
        if feature not in config.allow_unsupported:
            raise UnsupportedCluster(f"{reason}; to accept this, add {feature} to odradek.allow.unsupported")
        logger.warning("ignoring unsupported feature feature=%s reason=%s", feature, reason)


def check_no_dynamic_sasl_configs(image: MetadataImage, resolver: ConfigResolver) -> None:
    """Check that the SASL listeners, which use the static config, do not ignore a stored value.

    Raises:
        UnsupportedCluster: There is a SASL listener, and a SASL key has a dynamic value.
    """
    for resource_name in ("", str(resolver.get("node.id"))):
        keys = image.configs.get((BROKER_RESOURCE, resource_name), {}).keys() - resolver.get(IGNORED_KEYS)
        try:
            check_sasl_keys_are_static(sorted(keys), resolver)
        except InvalidConfig as error:
            advice = describe_removal(resource_name, [key for key in keys if key in str(error)])
            raise UnsupportedCluster(f"{error}; {advice}") from None


def _find_unsupported(fs: FileSystem, image: MetadataImage, config: BrokerConfig) -> Iterator[tuple[str, str]]:
    """Yield each key of UNSUPPORTED_FEATURES that is in use, with the reason to reject it."""
    broker_ids = set(image.brokers)
    for topic in image.topics_by_id.values():
        for partition in topic.partitions:
            broker_ids.update(partition.replicas)
    if others := broker_ids - {config.node_id}:
        usage = f"the cluster metadata has registrations or replicas of brokers {sorted(others)}"
        yield "other-brokers", f"{usage}, but {UNSUPPORTED_FEATURES['other-brokers']}"
    tiered = [
        name
        for name in image.topics_by_name
        if image.topic_config(name).get("remote.storage.enable", "").strip().lower() == "true"
    ]
    if (tiered or config.is_tiering_enabled) and _has_foreign_catalog(fs, image, config):
        usage = f"{REMOTE_LOG_METADATA} lists segments that a plugin has stored"
        yield "tiered-storage", f"{usage}, but {UNSUPPORTED_FEATURES['tiered-storage']}"
    elif tiered and not config.is_tiering_enabled:
        usage = f"the cluster metadata has {len(tiered)} tiered topic(s), such as {tiered[0]}"
        settings = "remote.log.storage.system.enable and odradek.object.store.url"
        yield "tiered-storage", f"{usage}, whose remote records are unavailable unless you set {settings}"


def _has_foreign_catalog(fs: FileSystem, image: MetadataImage, config: BrokerConfig) -> bool:
    topic = image.topics_by_name.get(REMOTE_LOG_METADATA)
    if topic is None:
        return False
    from odradek.storage.remote.catalog_log import has_foreign_records

    for log_dir in config.log_dirs:
        for index in range(len(topic.partitions)):
            with suppress(OSError):  # the partition is in another directory, or it will be offline
                if has_foreign_records(fs, os.path.join(log_dir, f"{REMOTE_LOG_METADATA}-{index}")):
                    return True
    return False
