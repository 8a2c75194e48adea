"""Quota resolution and per-client usage tracking for one quota type.

The most specific configured quota applies. A user quota is shared by all of the user's clients, and a client id quota
by all users with that id. A (user, client id) quota is tracked per pair. A default quota is not shared: each matching
entity gets the full amount. A client without a client id matches only user quotas.

A sensor tracks the recent usage of the clients that share a quota. Sensors expire after an hour of inactivity. A client
can make up any number of client ids, so the number of sensors is limited. The tenant that has created the most loses
its least recently used one.

See KIP-55 and Kafka's ClientQuotaManager.DefaultQuotaCallback.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Generic, NamedTuple, Protocol, TypeVar

from odradek.storage.fair_eviction import FairEvictionPolicy

USER, CLIENT_ID, IP = "user", "client-id", "ip"

Entity = tuple[tuple[str, str | None], ...]
"""(entity type, name) pairs sorted by type. A name of None is the default entity for that type."""

EntityQuotas = Mapping[Entity, Mapping[str, float]]
"""Quota values by entity and config key."""


SENSOR_EXPIRY_MS = 3_600_000
MAX_SENSORS = 20_000
"""The limit for connection rate quotas. Client quotas are limited by `ResourceLimits.quota_sensors`."""
MAX_CACHED_CLIENTS = 20_000
MAX_CACHED_NAME_LENGTH = 256
"""A client's quota lookup is not cached if its user name and client id together are longer than this.

A client id can be up to 32 KiB long.
"""
KEY_LENGTH_PER_SENSOR = 400
"""A sensor counts once more towards the limit for each this many characters of its user name and client id."""
ACTIVE_SENSOR_MS = 60_000
"""Evicting a sensor that has been inactive for longer is normal, and does not count as a hit of the limit."""


class SensorKey(NamedTuple):
    """Identifies the clients that share a sensor. A field is empty if the quota does not depend on it."""

    user: str
    client_id: str


class Quota(NamedTuple):
    """The quota that applies to a client."""

    limit: float
    sensor_key: SensorKey


def resolve_quota(limits: Mapping[Entity, float], user: str, client_id: str) -> Quota | None:
    """Return the most specific quota that applies to a client, or None if it is unlimited."""
    for entity in _list_candidate_entities(user, client_id):
        limit = limits.get(entity)
        if limit is not None:
            types = [entity_type for entity_type, _ in entity]
            return Quota(limit, SensorKey(user if USER in types else "", client_id if CLIENT_ID in types else ""))
    return None


def _list_candidate_entities(user: str, client_id: str) -> tuple[Entity, ...]:
    """List the entities that a client belongs to, the most specific one first."""
    exact_user, default_user = (USER, user), (USER, None)
    if not client_id:
        return (exact_user,), (default_user,)
    exact_id, default_id = (CLIENT_ID, client_id), (CLIENT_ID, None)
    return (
        (exact_id, exact_user),
        (default_id, exact_user),
        (exact_user,),
        (exact_id, default_user),
        (default_id, default_user),
        (default_user,),
        (exact_id,),
        (default_id,),
    )


def extract_limits(quotas: EntityQuotas, config_key: str) -> dict[Entity, float]:
    """Return each entity's value for one quota config, such as "producer_byte_rate"."""
    return {entity: values[config_key] for entity, values in quotas.items() if config_key in values}


class QuotaStat(Protocol):
    """A usage statistic: `SampledRate` or `TokenBucket`."""

    def metric_value(self, quota: float, now_ms: int) -> float:
        """Return the value to export as a metric."""

    def throttle_ms(self, quota: float, now_ms: int) -> int:
        """Return the throttle time in milliseconds, or 0 if usage is within the quota."""


StatT = TypeVar("StatT", bound=QuotaStat)


class QuotaSensor(Generic[StatT]):
    """Recent usage and throttle totals for the clients that share a quota.

    Args:
        stat: Tracks the usage, as a sampled rate or a token bucket.
        now_ms: Monotonic creation time in milliseconds.
        tenant: The tenant of the first client.
    """

    __slots__ = ("last_used_ms", "limit", "stat", "tenant", "throttled_count", "throttled_ms")

    def __init__(self, stat: StatT, now_ms: int, tenant: str) -> None:
        self.tenant = tenant
        self.stat = stat
        self.limit = 0.0  # the current quota; set by get_or_create_sensor
        self.last_used_ms = now_ms
        self.throttled_ms = 0
        self.throttled_count = 0

    def record_throttle(self, throttle_ms: int) -> None:
        """Record a throttled request."""
        self.throttled_ms += throttle_ms
        self.throttled_count += 1


class ClientQuotaManager(Generic[StatT]):
    """The limits and sensors for one quota type.

    Args:
        config_key: Quota config key, such as "producer_byte_rate".
        name: Quota type name, such as "produce".
        stat_factory: Creates a usage statistic from the limit and the current time in milliseconds.
        eviction: Shared by the managers of all quota types.
    """

    def __init__(
        self,
        config_key: str,
        name: str,
        stat_factory: Callable[[float, int], StatT],
        eviction: FairEvictionPolicy[tuple[ClientQuotaManager[Any], SensorKey]],
    ) -> None:
        self.config_key = config_key
        self.name = name
        self._stat_factory = stat_factory
        self._limits: dict[Entity, float] = {}
        # Results of `resolve_quota`, cleared when the limits change.
        self._quota_cache: dict[tuple[str, str], Quota | None] = {}
        self._sensors: dict[SensorKey, QuotaSensor[StatT]] = {}  # least recently used first
        self._eviction = eviction

    @property
    def has_quotas(self) -> bool:
        """True if any quota of this type is configured."""
        return bool(self._limits)

    @property
    def sensor_count(self) -> int:
        """Number of active sensors."""
        return len(self._sensors)

    def most_throttled(self, max_count: int) -> list[tuple[SensorKey, QuotaSensor[StatT]]]:
        """Return up to `max_count` (key, sensor) pairs in descending order of total throttle time."""
        return sorted(self._sensors.items(), key=lambda item: -item[1].throttled_ms)[:max_count]

    def update_quotas(self, quotas: EntityQuotas) -> None:
        """Replace the limits. Recorded usage is retained unless no limits remain."""
        limits = extract_limits(quotas, self.config_key)
        if limits != self._limits:
            self._limits = limits
            self._quota_cache.clear()
        if not limits:
            for key in list(self._sensors):
                self._remove_sensor(key)

    def get_quota(self, user: str, client_id: str) -> Quota | None:
        """Return the quota that applies to a client, or None."""
        if not self._limits:
            return None
        client = user, client_id
        try:
            return self._quota_cache[client]
        except KeyError:
            return self._resolve_and_cache(client)

    def get_or_create_sensor(self, user: str, client_id: str, tenant: str, now_ms: int) -> QuotaSensor[StatT] | None:
        """Return a client's sensor, or None if no quota applies to it."""
        quota = self.get_quota(user, client_id)
        if quota is None:
            return None
        sensor = self._sensors.pop(quota.sensor_key, None)
        if sensor is None:
            sensor = QuotaSensor(self._stat_factory(quota.limit, now_ms), now_ms, tenant)
            self._reserve_capacity(quota.sensor_key, tenant, now_ms)
        else:
            self._eviction.touch((self, quota.sensor_key))
        self._sensors[quota.sensor_key] = sensor
        sensor.limit = quota.limit
        sensor.last_used_ms = now_ms
        return sensor

    def expire_idle(self, now_ms: int) -> None:
        """Remove sensors that have been inactive for an hour."""
        idle_keys = []
        for key, sensor in self._sensors.items():
            if now_ms - sensor.last_used_ms < SENSOR_EXPIRY_MS:
                break
            idle_keys.append(key)
        for key in idle_keys:
            self._remove_sensor(key)

    def _reserve_capacity(self, key: SensorKey, tenant: str, now_ms: int) -> None:
        size = 1 + (len(key.user) + len(key.client_id)) // KEY_LENGTH_PER_SENSOR
        for (manager, evicted), heaviest in self._eviction.add((self, key), tenant, size):
            if now_ms - manager._sensors.pop(evicted).last_used_ms < ACTIVE_SENSOR_MS:  # noqa: SLF001
                self._eviction.limit.record_hit(heaviest)

    def _remove_sensor(self, key: SensorKey) -> None:
        del self._sensors[key]
        self._eviction.remove((self, key))

    def _resolve_and_cache(self, client: tuple[str, str]) -> Quota | None:
        quota = resolve_quota(self._limits, *client)
        if sum(map(len, client)) <= MAX_CACHED_NAME_LENGTH:
            if len(self._quota_cache) >= MAX_CACHED_CLIENTS:
                self._quota_cache.clear()
            self._quota_cache[client] = quota
        return quota
