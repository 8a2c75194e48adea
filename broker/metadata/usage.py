"""Estimates the memory of topics and configs, and enforces `odradek.metadata.max.bytes` while a change is planned.

A topic with its partitions counts towards one tenant, and so do the configs of each resource. A record that has a
tenant transfers the topic or the configs to it. Each image has the resulting usage, so a change is checked against the
same metadata that it is planned from, whichever broker has written that.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import cached_property

from odradek.broker.metadata.errors import MetadataLimitReached
from odradek.broker.metadata.image import BROKER_RESOURCE, ConfigResource, MetadataImage
from odradek.broker.runtime.limits import PARTITION_BYTES
from odradek.storage.limits import UNKNOWN_TENANT, ResourceLimit

TOPIC_BYTES = 1000
CONFIG_RESOURCE_BYTES = 2000
CONFIG_CHARACTER_BYTES = 16
"""A character takes up to 4 bytes. Parsed values and snapshots hold several more copies of it."""


def measure_topic(partition_count: int) -> int:
    """Return the estimated memory of a topic without its configs."""
    return TOPIC_BYTES + partition_count * PARTITION_BYTES


def measure_configs(resource: ConfigResource, values: Mapping[str, str]) -> int:
    """Return the estimated memory of a resource's configs. Broker configs, which set the limit, are exempt."""
    resource_type, name = resource
    if not values or resource_type == BROKER_RESOURCE:
        return 0
    character_count = sum(len(name) + len(key) + len(value) for key, value in values.items())
    return CONFIG_RESOURCE_BYTES + character_count * CONFIG_CHARACTER_BYTES


class MetadataBudget:
    """Checks the growth that one metadata operation plans against its tenant's share of the limit.

    The budget does not modify `limit`, so it may be used in an executor.

    Args:
        image: The metadata that the plan is based on.
        tenant: The client's tenant. The broker's own changes have UNKNOWN_TENANT and are never rejected.
    """

    def __init__(self, image: MetadataImage, limit: ResourceLimit, tenant: str) -> None:
        self._image = image
        self._limit = limit
        self._tenant = tenant

    @cached_property
    def _planned(self) -> ResourceLimit:
        planned = ResourceLimit(self._limit.name, self._limit.maximum, self._limit.shares)
        planned.set_usage(self._image.bytes_by_tenant)
        return planned

    def reserve(self, size: int, *, previous_size: int = 0, holder: str = UNKNOWN_TENANT) -> str:
        """Account for the new size of a topic or of a resource's configs. Growth transfers all of it to the tenant.

        Args:
            size: The estimated memory after the change.
            previous_size: The estimated memory before the change.
            holder: The tenant that `previous_size` counts towards.

        Returns:
            The tenant for the records. UNKNOWN_TENANT keeps the holder.

        Raises:
            MetadataLimitReached: The growth exceeds the tenant's share.
        """
        if self._tenant == UNKNOWN_TENANT or size == previous_size:
            return UNKNOWN_TENANT
        planned = self._planned
        if size < previous_size:
            planned.add(size - previous_size, holder)
            return UNKNOWN_TENANT
        planned.add(-previous_size, holder)
        if not planned.try_acquire(size, self._tenant):
            planned.add(previous_size, holder)
            raise MetadataLimitReached(planned.describe_hit(self._tenant))
        return self._tenant


UNLIMITED_BUDGET = MetadataBudget(MetadataImage(""), ResourceLimit(), UNKNOWN_TENANT)
