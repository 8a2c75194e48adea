"""Startup checks that reject a Kafka node's metadata if this broker cannot serve it faithfully.

No request can create a state that fails these checks under an unchanged config. The configs that enable ACLs and tiered
topics need the same `odradek.allow.unsupported` entries, and replicas can only be assigned to registered brokers.
"""

from __future__ import annotations

import logging
from collections.abc import Collection, Iterator

from odradek.broker.metadata.builder import ZK_MIGRATION_KEY
from odradek.broker.metadata.errors import UnsupportedCluster
from odradek.broker.metadata.image import MetadataImage
from odradek.config.keys.extensions import UNSUPPORTED_FEATURES
from odradek.protocol.stored.cluster import ZkMigrationStateRecord

logger = logging.getLogger(__name__)

_UNFINISHED_ZK_MIGRATION_STATES = (1, 2)
"""MIGRATION and PRE_MIGRATION in Kafka's ZkMigrationState."""


def check_can_serve(image: MetadataImage, node_id: int, allowed: Collection[str]) -> None:
    """Check that the cluster does not depend on anything that this broker lacks.

    Args:
        image: The stored metadata.
        node_id: This node.
        allowed: The value of `odradek.allow.unsupported`. These features only cause a warning.

    Raises:
        UnsupportedCluster: The metadata uses an unsupported feature.
    """
    record = image.uninterpreted_records.get(ZK_MIGRATION_KEY)
    if isinstance(record, ZkMigrationStateRecord) and record.zk_migration_state in _UNFINISHED_ZK_MIGRATION_STATES:
        raise UnsupportedCluster("the migration from ZooKeeper is unfinished; finalize it with Apache Kafka 3.9")
    for feature, usage in _find_unsupported(image, node_id):
        reason = f"the cluster metadata has {usage}, but {UNSUPPORTED_FEATURES[feature]}"
        if feature not in allowed:
            raise UnsupportedCluster(f"{reason}; to accept this, add {feature} to odradek.allow.unsupported")
        logger.warning("ignoring unsupported feature feature=%s reason=%s", feature, reason)


def _find_unsupported(image: MetadataImage, node_id: int) -> Iterator[tuple[str, str]]:
    """Yield each key of UNSUPPORTED_FEATURES that is in use, with a description of the use."""
    broker_ids = set(image.brokers)
    for topic in image.topics_by_id.values():
        for partition in topic.partitions:
            broker_ids.update(partition.replicas)
    if others := broker_ids - {node_id}:
        yield "other-brokers", f"registrations or replicas of brokers {sorted(others)}"
    if image.access.acls:
        yield "acls", f"{len(image.access.acls)} ACL(s)"
    tiered = [
        name
        for name in image.topics_by_name
        if image.topic_config(name).get("remote.storage.enable", "").strip().lower() == "true"
    ]
    if tiered:
        yield "tiered-storage", f"{len(tiered)} tiered topic(s), such as {tiered[0]}"
