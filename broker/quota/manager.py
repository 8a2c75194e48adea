"""Quota resolution and per-client usage tracking for one quota type.

The most specific configured quota applies. A user quota is shared by all of the user's clients, and a client id quota
by all users with that id. A (user, client id) quota is tracked per pair. A default quota is not shared: each matching
entity gets the full amount. A client without a client id matches only user quotas.

A sensor tracks the recent usage of the clients that share a quota. Sensors expire after an hour of inactivity. A client
can make up any number of client ids, so the number of sensors is limited. Sensors of a default client id quota have
their own cache, so that new client ids cannot evict the sensor of a user or of a configured client id.

See KIP-55 and Kafka's ClientQuotaManager.DefaultQuotaCallback.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Iterator, Mapping
from itertools import chain, takewhile
from typing import Generic, NamedTuple, Protocol, TypeVar

from odradek.broker.runtime.lru import LruCache

USER, CLIENT_ID, IP = "user", "client-id", "ip"

Entity = tuple[tuple[str, str | None], ...]
"""(entity type, name) pairs sorted by type. A name of None is the default entity for that type."""

EntityQuotas = Mapping[Entity, Mapping[str, float]]
"""Quota values by entity and config key."""


SENSOR_EXPIRY_MS = 3_600_000
MAX_SENSORS = 20_000
"""The maximum number of sensors in one cache."""
SENSOR_BYTES = 1024
MAX_CACHED_CLIENTS = 20_000
MAX_CACHED_NAME_LENGTH = 256
"""A client's quota lookup is not cached if its user name and client id together are longer than this.

A client id can be up to 32 KiB long.
"""
KEY_LENGTH_PER_SENSOR = 400
"""A sensor counts once more towards the limit for each this many characters of its user name and client id."""


class SensorKey(NamedTuple):
    """Identifies the clients that share a sensor. A field is empty if the quota does not depend on it."""

    user: str
    client_id: str


class Quota(NamedTuple):
    """The quota that applies to a client."""

    limit: float
    sensor_key: SensorKey
    is_client_id_default: bool
    """Whether every new client id gets a new sensor."""


def resolve_quota(limits: Mapping[Entity, float], user: str, client_id: str) -> Quota | None:
    """Return the most specific quota that applies to a client, or None if it is unlimited."""
    for entity in _list_candidate_entities(user, client_id):
        limit = limits.get(entity)
        if limit is not None:
            types = [entity_type for entity_type, _ in entity]
            key = SensorKey(user if USER in types else "", client_id if CLIENT_ID in types else "")
            return Quota(limit, key, is_client_id_default=(CLIENT_ID, None) in entity)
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
    """

    __slots__ = ("last_used_ms", "limit", "stat", "throttled_count", "throttled_ms")

    def __init__(self, stat: StatT, now_ms: int) -> None:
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
        max_bytes: Limits the sensors of default client id quotas.
    """

    def __init__(
        self,
        config_key: str,
        name: str,
        stat_factory: Callable[[float, int], StatT],
        max_bytes: int,
    ) -> None:
        self.config_key = config_key
        self.name = name
        self._stat_factory = stat_factory
        self._limits: dict[Entity, float] = {}
        # Results of `resolve_quota`, cleared when the limits change.
        self._quota_cache: dict[tuple[str, str], Quota | None] = {}
        self._named_sensors = LruCache[SensorKey, QuotaSensor[StatT]](MAX_SENSORS)
        self._default_sensors = LruCache[SensorKey, QuotaSensor[StatT]](min(MAX_SENSORS, max_bytes // SENSOR_BYTES))

    @property
    def has_quotas(self) -> bool:
        """True if any quota of this type is configured."""
        return bool(self._limits)

    @property
    def sensor_count(self) -> int:
        """Number of active sensors."""
        return len(self._named_sensors) + len(self._default_sensors)

    def iter_sensors(self) -> Iterator[tuple[SensorKey, QuotaSensor[StatT]]]:
        """Iterate over all (key, sensor) pairs."""
        return chain(self._named_sensors.items(), self._default_sensors.items())

    def most_throttled(self, max_count: int) -> list[tuple[SensorKey, QuotaSensor[StatT]]]:
        """Return up to `max_count` (key, sensor) pairs in descending order of total throttle time."""
        return heapq.nlargest(max_count, self.iter_sensors(), key=lambda item: item[1].throttled_ms)

    def update_quotas(self, quotas: EntityQuotas) -> None:
        """Replace the limits. Recorded usage is retained unless no limits remain."""
        limits = extract_limits(quotas, self.config_key)
        if limits != self._limits:
            self._limits = limits
            self._quota_cache.clear()
        if not limits:
            for key, _ in list(self.iter_sensors()):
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

    def get_or_create_sensor(self, user: str, client_id: str, now_ms: int) -> QuotaSensor[StatT] | None:
        """Return a client's sensor, or None if no quota applies to it."""
        quota = self.get_quota(user, client_id)
        if quota is None:
            return None
        key, sensors = quota.sensor_key, self._default_sensors if quota.is_client_id_default else self._named_sensors
        if (sensor := sensors.get(key)) is None:
            # After a change of the quotas, the sensor may be in the other cache.
            sensor = self._remove_sensor(key) or QuotaSensor(self._stat_factory(quota.limit, now_ms), now_ms)
            sensors.put(key, sensor, 1 + (len(key.user) + len(key.client_id)) // KEY_LENGTH_PER_SENSOR)
        sensor.limit = quota.limit
        sensor.last_used_ms = now_ms
        return sensor

    def expire_idle(self, now_ms: int) -> None:
        """Remove sensors that have been inactive for an hour."""
        for sensors in (self._named_sensors, self._default_sensors):
            idle = takewhile(lambda item: now_ms - item[1].last_used_ms >= SENSOR_EXPIRY_MS, sensors.items())
            for key, _ in list(idle):
                sensors.pop(key)

    def _remove_sensor(self, key: SensorKey) -> QuotaSensor[StatT] | None:
        return self._named_sensors.pop(key) or self._default_sensors.pop(key)

    def _resolve_and_cache(self, client: tuple[str, str]) -> Quota | None:
        quota = resolve_quota(self._limits, *client)
        if sum(map(len, client)) <= MAX_CACHED_NAME_LENGTH:
            if len(self._quota_cache) >= MAX_CACHED_CLIENTS:
                self._quota_cache.clear()
            self._quota_cache[client] = quota
        return quota
