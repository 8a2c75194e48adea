"""Counts the schema ids that the registry must skip, because lost records of `_schemas` may have assigned them.

A restore or a forced promotion raises the count. It is in the metadata, because `_schemas` may not exist at that time.
"""

from collections.abc import Iterable

from odradek.broker.metadata.image import SCHEMA_REGISTRY_RESOURCE, MetadataImage
from odradek.broker.metadata.snapshot import config_records
from odradek.protocol.stored.cluster import ConfigRecord

SCHEMA_ID_GAP = 100_000
_RESOURCE, _KEY = (SCHEMA_REGISTRY_RESOURCE, ""), "skipped.ids"


def count_skipped_ids(image: MetadataImage) -> int:
    """Return the total for the cluster's lifetime."""
    return int(image.configs.get(_RESOURCE, {}).get(_KEY, 0))


def skip_schema_ids(image: MetadataImage, count: int = SCHEMA_ID_GAP) -> Iterable[ConfigRecord]:
    """Return the metadata records that make the registry skip `count` more ids."""
    return config_records(_RESOURCE, [(_KEY, str(count_skipped_ids(image) + count))])
