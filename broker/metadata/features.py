"""Supported, bootstrap and finalized feature levels.

A feature that is absent from the log is at level 0 until an administrator upgrades it.

Eligible leader replicas have no effect without replication, so a new cluster leaves that feature at level 0. Level 1 is
accepted, because `kafka-features upgrade --release-version` includes it.

Source: QuorumFeatures, MetadataVersion, KRaftVersion; KIP-584, KIP-1022.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from odradek.broker.metadata.errors import UnsupportedMetadataVersion
from odradek.broker.metadata.image import FeatureRange, MetadataImage
from odradek.protocol.stored.cluster import (
    BrokerRegistrationChangeRecord,
    FeatureLevelRecord,
    PartitionChangeRecord,
    PartitionRecord,
    RegisterBrokerRecord,
)

METADATA_VERSION = "metadata.version"
KRAFT_VERSION = "kraft.version"
ELR_VERSION = "eligible.leader.replicas.version"
GROUP_VERSION = "group.version"
SHARE_VERSION = "share.version"
STREAMS_VERSION = "streams.version"
TRANSACTION_VERSION = "transaction.version"

METADATA_VERSION_NAMES = dict(
    enumerate(
        "3.3-IV3 3.4-IV0 3.5-IV0 3.5-IV1 3.5-IV2 3.6-IV0 3.6-IV1 3.6-IV2 3.7-IV0 3.7-IV1 3.7-IV2 3.7-IV3 3.7-IV4 "  # noqa: SIM905
        "3.8-IV0 3.9-IV0 4.0-IV0 4.0-IV1 4.0-IV2 4.0-IV3 4.1-IV0 4.1-IV1 4.2-IV0 4.2-IV1 4.3-IV0 4.4-IV0 4.4-IV1 "
        "4.4-IV2".split(),
        start=7,
    )
)
"""Kafka's name for each supported `metadata.version` level."""
MAX_METADATA_VERSION_LEVEL = max(METADATA_VERSION_NAMES)
"""The level of a new cluster, unless `odradek.release.version` selects an older one."""
LATEST_RELEASE = METADATA_VERSION_NAMES[MAX_METADATA_VERSION_LEVEL].partition("-")[0]
ELR_LEVEL = 23
"""4.0-IV1, which added eligible leader replicas to the partition records (KIP-966)."""
CIDR_ACLS_LEVEL = 32
"""4.4-IV1, from which the host of a new ACL may be a CIDR block."""
CONTROLLER_UNREGISTRATION_LEVEL = 33
"""4.4-IV2, which introduced UnregisterControllerRecord."""
METADATA_TRANSACTIONS_LEVEL = 13
"""3.6-IV1, which introduced metadata transactions (KIP-868)."""
KRAFT_VERSION_LEVEL = 1
"""At level 1, the voter set is stored in the log, as with `kafka-storage format --standalone`."""
GROUP_VERSION_LEVEL = 1
"""Enables the consumer rebalance protocol (KIP-848)."""
SHARE_VERSION_LEVEL = 2
"""Level 1 enables share groups (KIP-932), and level 2 their dead-letter queues (KIP-1191)."""
STREAMS_VERSION_LEVEL = 1
"""Enables streams groups (KIP-1071)."""
TRANSACTION_VERSION_LEVEL = 2
"""KIP-890: level 1 adds transaction log fields; level 2 bumps the producer epoch per transaction."""

SUPPORTED_FEATURES = (
    FeatureRange(ELR_VERSION, 0, 1),
    FeatureRange(GROUP_VERSION, 0, GROUP_VERSION_LEVEL),
    FeatureRange(KRAFT_VERSION, 0, KRAFT_VERSION_LEVEL),
    FeatureRange(METADATA_VERSION, min(METADATA_VERSION_NAMES), MAX_METADATA_VERSION_LEVEL),
    FeatureRange(SHARE_VERSION, 0, SHARE_VERSION_LEVEL),
    FeatureRange(STREAMS_VERSION, 0, STREAMS_VERSION_LEVEL),
    FeatureRange(TRANSACTION_VERSION, 0, TRANSACTION_VERSION_LEVEL),
)
"""Sorted by name, as in broker registrations and ApiVersions responses."""

_SUPPORTED_BY_NAME = {feature.name: feature for feature in SUPPORTED_FEATURES}

_DEFAULT_LEVEL_THRESHOLDS = {
    ELR_VERSION: (26,),
    GROUP_VERSION: (22,),
    KRAFT_VERSION: (21,),
    SHARE_VERSION: (28, 31),
    STREAMS_VERSION: (29,),
    TRANSACTION_VERSION: (24, 24),
}
"""The `metadata.version` levels from which level 1, 2 and so on of each feature is Kafka's default."""


def parse_release_version(text: str) -> int:
    """Return the `metadata.version` level of a name such as `4.2-IV0`, or the last level of `4.2` or `4.2.1`.

    Raises:
        ValueError: The release is not supported.
    """
    name = ".".join(text.split(".")[:2])
    for level, known_name in reversed(METADATA_VERSION_NAMES.items()):
        if name in (known_name, known_name.partition("-")[0]):
            return level
    raise ValueError(f"Unknown release version '{text}'. The latest supported version is {LATEST_RELEASE}.")


def default_levels(metadata_version: int) -> dict[str, int]:
    """Return Kafka's default level of each feature at a `metadata.version` level, starting with that feature."""
    return {METADATA_VERSION: metadata_version} | {
        name: sum(metadata_version >= min_level for min_level in thresholds)
        for name, thresholds in _DEFAULT_LEVEL_THRESHOLDS.items()
    }


def bootstrap_records(metadata_version: int = MAX_METADATA_VERSION_LEVEL) -> list[FeatureLevelRecord]:
    """Return the feature records of a new cluster; `metadata.version` comes first, as readers of a log expect."""
    return [
        FeatureLevelRecord(name=name, feature_level=level)
        for name, level in default_levels(metadata_version).items()
        if level and name not in (KRAFT_VERSION, ELR_VERSION)
    ]


def finalized_features(image: MetadataImage) -> list[tuple[str, int]]:
    """List the finalized features to report to clients.

    Returns:
        Sorted (name, level) pairs, capped at the supported level. Unsupported features and level 0 are omitted.
    """
    finalized = {**image.features, KRAFT_VERSION: image.kraft_version}
    return sorted(
        (name, min(level, _SUPPORTED_BY_NAME[name].max_level))
        for name, level in finalized.items()
        if name in _SUPPORTED_BY_NAME and level >= max(1, _SUPPORTED_BY_NAME[name].min_level)
    )


def transaction_version(image: MetadataImage) -> int:
    """Return the finalized `transaction.version`, capped at the level that this broker supports.

    Args:
        image: Metadata with the stored feature levels. An absent feature is at level 0.
    """
    return min(image.features.get(TRANSACTION_VERSION, 0), TRANSACTION_VERSION_LEVEL)


def supports_share_groups(image: MetadataImage) -> bool:
    """Return whether share groups are enabled. If not, the share APIs respond with UNSUPPORTED_VERSION."""
    return image.features.get(SHARE_VERSION, 0) >= 1


def supports_dead_letter_queues(image: MetadataImage) -> bool:
    """Return whether the finalized `share.version` enables the dead-letter queues of share groups."""
    return image.features.get(SHARE_VERSION, 0) >= 2


def supports_streams_groups(image: MetadataImage) -> bool:
    """Return whether the finalized `streams.version` enables streams groups."""
    return image.features.get(STREAMS_VERSION, 0) >= 1


def check_feature_levels(levels: Mapping[str, int]) -> None:
    """Raise UnsupportedMetadataVersion if a feature that this broker implements is at an unsupported level."""
    for supported in SUPPORTED_FEATURES:
        level = levels.get(supported.name)
        if level is not None and not supported.min_level <= level <= supported.max_level:
            raise UnsupportedMetadataVersion(
                f"the metadata log is at {supported.name} {level}; this broker supports levels "
                f"{supported.min_level} to {supported.max_level} (up to Apache Kafka {LATEST_RELEASE})"
            )


def record_version(record: object, level: int) -> int | None:
    """Return the record version for a `metadata.version` level, or None if the type has only one version."""
    thresholds = _RECORD_VERSION_THRESHOLDS.get(type(record))
    if thresholds is None:
        return None
    return sum(level >= min_level for min_level in thresholds)


def supports_cordoned_dirs(image: MetadataImage) -> bool:
    """Return whether broker registrations include cordoned log directories (4.3-IV0 and later)."""
    return image.features.get(METADATA_VERSION, 0) >= _CORDONED_DIRS_LEVEL


def feature_levels(records: Iterable[object]) -> dict[str, int]:
    """Return the feature levels that metadata records set."""
    return {record.name: record.feature_level for record in records if isinstance(record, FeatureLevelRecord)}


_CONTROLLED_SHUTDOWN_LEVEL, _ZK_MIGRATION_LEVEL, _JBOD_LEVEL, _CORDONED_DIRS_LEVEL = 7, 8, 17, 30

_RECORD_VERSION_THRESHOLDS: dict[type, tuple[int, ...]] = {
    PartitionRecord: (_JBOD_LEVEL, ELR_LEVEL),
    PartitionChangeRecord: (_JBOD_LEVEL, ELR_LEVEL),
    RegisterBrokerRecord: (_CONTROLLED_SHUTDOWN_LEVEL, _ZK_MIGRATION_LEVEL, _JBOD_LEVEL, _CORDONED_DIRS_LEVEL),
    BrokerRegistrationChangeRecord: (_CONTROLLED_SHUTDOWN_LEVEL, _JBOD_LEVEL, _CORDONED_DIRS_LEVEL),
}
"""The `metadata.version` levels that introduced version 1, 2 and so on of each record type."""
