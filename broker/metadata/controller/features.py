"""Validates UpdateFeatures requests and generates their metadata records.

Source: FeatureControlManager; KIP-584, KIP-1022.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from enum import IntEnum
from typing import NamedTuple

from odradek.broker.metadata.controller.result import ControllerResult
from odradek.broker.metadata.errors import InvalidUpdateVersion
from odradek.broker.metadata.features import ELR_LEVEL, ELR_VERSION, KRAFT_VERSION, METADATA_VERSION, SUPPORTED_FEATURES
from odradek.broker.metadata.image import FeatureRange, MetadataImage
from odradek.protocol.stored.cluster import FeatureLevelRecord
from odradek.protocol.stored.raft import KRaftVersionRecord


class UpgradeType(IntEnum):
    """The permitted direction of an update, with its wire protocol code."""

    UPGRADE = 1
    SAFE_DOWNGRADE = 2
    UNSAFE_DOWNGRADE = 3


class FeatureUpdate(NamedTuple):
    """A requested feature level."""

    name: str
    level: int
    upgrade_type: int
    """The UpgradeType code from the request. It is validated by `plan_update_features`."""


_RECORD_FORMAT_CHANGE_LEVELS = (7, 8, 11, 13, 14, 15, 17, 23, 30, 32, 33)
"""Supported `metadata.version` levels that changed a record format (MetadataVersion.checkIfMetadataChanged)."""


def plan_update_features(
    image: MetadataImage, updates: Sequence[FeatureUpdate], node_id: int
) -> ControllerResult[None]:
    """Validate an UpdateFeatures request and generate its records. Either all updates succeed or none does.

    Every registered broker must support the new level. `metadata.version` cannot be downgraded across a record format
    change, which would lose data. `kraft.version` can only be upgraded.

    Args:
        updates: The requested levels. The last update of a feature wins.
        node_id: This node's id, for error messages.

    Returns:
        One record per changed level. The record for `kraft.version` is a control record, and comes first.

    Raises:
        InvalidUpdateVersion: Any update is invalid.
    """
    records: list[object] = []
    by_name = {update.name: update for update in updates}
    levels = {**image.features, **{name: update.level for name, update in by_name.items()}}
    for update in by_name.values():
        error_message = _update_error_message(image, update, levels.get(METADATA_VERSION, 0), node_id)
        if error_message is not None:
            raise InvalidUpdateVersion(
                f"The update failed for all features since the following feature had an error: {error_message}"
            )
        if update.level == _current_level(image, update.name):
            continue
        if update.name == KRAFT_VERSION:
            records.insert(0, KRaftVersionRecord(k_raft_version=update.level))
        else:
            records.append(FeatureLevelRecord(name=update.name, feature_level=update.level))
    return ControllerResult(records, None)


def _current_level(image: MetadataImage, name: str) -> int:
    return image.kraft_version if name == KRAFT_VERSION else image.features.get(name, 0)


def _update_error_message(
    image: MetadataImage, update: FeatureUpdate, metadata_version: int, node_id: int
) -> str | None:
    """Return the error message for an invalid update, or None. `metadata_version` is the level after the request."""
    reason = _invalid_update_reason(image, update, node_id)
    if reason is None and update.name == ELR_VERSION and update.level and metadata_version < ELR_LEVEL:
        reason = f"{ELR_VERSION} could not be set to 1 because it depends on {METADATA_VERSION} level {ELR_LEVEL}"
    if reason is not None:
        return f"Invalid update version {update.level} for feature {update.name}. {reason}"
    current = _current_level(image, update.name)
    if update.name == METADATA_VERSION and any(
        update.level < changed_level <= current for changed_level in _RECORD_FORMAT_CHANGE_LEVELS
    ):
        reason = (
            "Unsafe metadata downgrade is not supported in this version."
            if update.upgrade_type == UpgradeType.UNSAFE_DOWNGRADE
            else "Refusing to perform the requested downgrade because it might delete metadata information."
        )
        return f"Unsupported metadata.version downgrade from {current} to {update.level}. {reason}"
    return None


def _invalid_update_reason(image: MetadataImage, update: FeatureUpdate, node_id: int) -> str | None:
    name, level, upgrade_type = update
    if upgrade_type not in UpgradeType.__members__.values():
        return "The controller does not support the given upgrade type."
    if level < 0:
        return "A feature version cannot be less than 0."
    unsupported_reason = _unsupported_level_reason(f"Local controller {node_id}", SUPPORTED_FEATURES, name, level)
    for broker in image.brokers.values():
        unsupported_reason = unsupported_reason or _unsupported_level_reason(
            f"Broker {broker.broker_id}", broker.features, name, level
        )
    if unsupported_reason is not None:
        return unsupported_reason
    current = _current_level(image, name)
    if level < current and upgrade_type == UpgradeType.UPGRADE:
        return (
            "Can't downgrade the version of this feature without setting the upgrade type to either safe or unsafe "
            "downgrade."
        )
    if level > current and upgrade_type != UpgradeType.UPGRADE:
        return "Can't downgrade to a newer version."
    if name == KRAFT_VERSION and level < current:
        return "Can't downgrade the version of this feature."
    return None


def _unsupported_level_reason(
    node_description: str, features: Iterable[FeatureRange], name: str, level: int
) -> str | None:
    supported_range = next((feature for feature in features if feature.name == name), None)
    if supported_range is None:
        # An unsupported feature is implicitly at level 0.
        return f"{node_description} does not support this feature." if level else _unknown_feature_reason(name)
    if not supported_range.min_level <= level <= supported_range.max_level:
        return f"{node_description} only supports versions {supported_range.min_level}-{supported_range.max_level}"
    return None


def _unknown_feature_reason(name: str) -> str | None:
    return None if any(feature.name == name for feature in SUPPORTED_FEATURES) else f"Feature {name} not found."
