"""Client quotas for produce bytes, fetch bytes, request time and controller mutations.

Each request from a client with a quota has a `RequestQuotas`. A request's throttle time is the maximum over all quota
types. Units are as in Kafka: bytes per second, percent of one thread, and partitions created or deleted per second.

- Produce records the request size and Fetch the response size. A fetch that exceeds the quota gets an empty response
  and is not recorded. The first fetch after an idle period is always allowed.
- Request time is the time spent running on the event loop thread, excluding waits.
- Exceeding the request time quota throttles a client for at most one quota window (quota.window.size.seconds). The byte
  rate quotas have no such cap.

See Kafka's ClientQuotaManager, ClientRequestQuotaManager, ControllerMutationQuotaManager, KafkaApis and
RequestHandlerHelper.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Any

from odradek.broker.quota.manager import (
    MAX_CACHED_CLIENTS,
    MAX_CACHED_NAME_LENGTH,
    ClientQuotaManager,
    EntityQuotas,
    QuotaSensor,
)
from odradek.broker.quota.rates import INT_MAX, QuotaWindows, SampledRate, TokenBucket

NS_PER_PERCENT = 10_000_000
"""One percent of a second, in nanoseconds."""


class ControllerMutationQuota:
    """The controller mutation quota for one request (KIP-599).

    The controller calls `try_record` once per topic, before it creates or deletes the topic's partitions. Request
    versions that support THROTTLING_QUOTA_EXCEEDED use the strict subclass, and older versions the permissive one.
    """

    def __init__(self, sensor: QuotaSensor[TokenBucket], now_ms: Callable[[], int]) -> None:
        self.sensor = sensor
        self._now_ms = now_ms
        self._throttled_until_ms = 0

    def try_record(self, partition_count: int) -> bool:
        """Record a mutation against the quota.

        Args:
            partition_count: Number of partitions to be created or deleted.

        Returns:
            False if the mutation must be rejected.

        Raises:
            NotImplementedError: The subclass does not override this method.
        """
        raise NotImplementedError

    def throttle_ms(self) -> int:
        """Return the remaining throttle time in milliseconds."""
        return max(0, self._throttled_until_ms - self._now_ms())


class StrictMutationQuota(ControllerMutationQuota):
    """Rejects mutations while the token balance is negative. An accepted mutation may make the balance negative."""

    def try_record(self, partition_count: int) -> bool:
        """Record the mutation, or return False if the quota is exhausted."""
        now_ms = self._now_ms()
        bucket, limit = self.sensor.stat, self.sensor.limit
        throttle_ms = bucket.throttle_ms(limit, now_ms)
        if bucket.tokens(limit, now_ms) < 0:
            self._throttled_until_ms = now_ms + throttle_ms
            return False
        bucket.record(partition_count, limit, now_ms)
        return True


class PermissiveMutationQuota(ControllerMutationQuota):
    """Accepts all mutations and throttles the client once the quota is exhausted."""

    def try_record(self, partition_count: int) -> bool:
        """Record the mutation and return True."""
        now_ms = self._now_ms()
        bucket, limit = self.sensor.stat, self.sensor.limit
        bucket.record(partition_count, limit, now_ms)
        throttle_ms = bucket.throttle_ms(limit, now_ms)
        if throttle_ms:
            self._throttled_until_ms = now_ms + throttle_ms
        return True


class ClientQuotas:
    """The quota managers for all client quota types.

    Args:
        windows: Sampling windows for the byte rate and request time quotas.
        controller_windows: Sampling windows for the controller mutation quota.
        cache_bytes: Limits the sensors that clients can create by making up client ids.
    """

    def __init__(
        self,
        windows: QuotaWindows,
        controller_windows: QuotaWindows,
        monotonic_ns: Callable[[], int],
        cache_bytes: int = sys.maxsize,
    ) -> None:
        self.windows = windows
        self.monotonic_ns = monotonic_ns

        def new_rate(limit: float, now_ms: int) -> SampledRate:
            return SampledRate(windows, now_ms)

        max_bytes = cache_bytes // 4  # for each quota type
        self.produce = ClientQuotaManager("producer_byte_rate", "produce", new_rate, max_bytes)
        self.fetch = ClientQuotaManager("consumer_byte_rate", "fetch", new_rate, max_bytes)
        self.request = ClientQuotaManager("request_percentage", "request", new_rate, max_bytes)
        self.mutation = ClientQuotaManager(
            "controller_mutation_rate",
            "controller_mutation",
            lambda limit, now_ms: TokenBucket(controller_windows, limit, now_ms),
            max_bytes,
        )
        self.managers: tuple[ClientQuotaManager[Any], ...] = (self.produce, self.fetch, self.request, self.mutation)
        self.is_active = False
        """True if any client quota is configured. Cached because every request reads it."""
        self._has_quota_cache: dict[tuple[str, str], bool] = {}  # cleared when quotas change

    def now_ms(self) -> int:
        """Return the monotonic time in milliseconds."""
        return self.monotonic_ns() // 1_000_000

    def update_quotas(self, quotas: EntityQuotas) -> None:
        """Replace all quotas. The change also applies to open connections.

        Args:
            quotas: The complete set of quota values by entity.
        """
        for manager in self.managers:
            manager.update_quotas(quotas)
        self.is_active = any(manager.has_quotas for manager in self.managers)
        self._has_quota_cache.clear()

    def has_quota(self, principal: str, client_id: str) -> bool:
        """Return True if any quota applies to the client, so that its usage must be recorded.

        Args:
            principal: The principal with its type prefix, such as "User:alice".
            client_id: The client id, or "" if the request has none.
        """
        client = principal, client_id
        has_quota = self._has_quota_cache.get(client)
        if has_quota is None:
            user = _get_user_name(principal)
            has_quota = any(manager.get_quota(user, client_id) is not None for manager in self.managers)
            if len(client_id) <= MAX_CACHED_NAME_LENGTH:
                if len(self._has_quota_cache) >= MAX_CACHED_CLIENTS:
                    self._has_quota_cache.clear()
                self._has_quota_cache[client] = has_quota
        return has_quota

    def expire_idle(self) -> None:
        """Discard the recorded usage of inactive clients."""
        now_ms = self.now_ms()
        for manager in self.managers:
            manager.expire_idle(now_ms)

    def create_request_quotas(
        self, principal: str, client_id: str, request_bytes: int, started_ns: int
    ) -> RequestQuotas:
        """Start recording a request's quota usage.

        Args:
            principal: The principal with its type prefix, such as "User:alice".
            client_id: The client id, or "" if the request has none.
            started_ns: Monotonic time at which processing began.

        Returns:
            The object that records this request's usage and computes its throttle time.
        """
        return RequestQuotas(self, _get_user_name(principal), client_id, request_bytes, started_ns)


def _get_user_name(principal: str) -> str:
    return principal.partition(":")[2]


class RequestQuotas:
    """Records one request's quota usage and computes its throttle time.

    Args:
        user: The principal name without its "User:" prefix.
        client_id: The client id, or "" if the request has none.
        started_ns: Monotonic time at which processing began.
    """

    __slots__ = (
        "_busy_ns",
        "_client_id",
        "_is_waiting",
        "_mutation_quota",
        "_quotas",
        "_request_bytes",
        "_request_time_sensor",
        "_running_since_ns",
        "_skip_request_time",
        "_throttle_ms",
        "_throttling_sensor",
        "_user",
    )

    def __init__(self, quotas: ClientQuotas, user: str, client_id: str, request_bytes: int, started_ns: int) -> None:
        self._quotas = quotas
        self._user = user
        self._client_id = client_id
        self._request_bytes = request_bytes
        self._busy_ns = 0
        self._is_waiting = False
        self._running_since_ns = started_ns
        self._mutation_quota: ControllerMutationQuota | None = None
        self._throttle_ms = 0
        self._throttling_sensor: QuotaSensor[Any] | None = None  # the sensor that determined _throttle_ms
        self._skip_request_time = False  # True if the time is already recorded or the request is exempt
        self._request_time_sensor: QuotaSensor[Any] | None = None  # the sensor that recorded the request time

    # --- called by handlers ---

    def record_produce(self, *, expects_response: bool) -> None:
        """Record the request size against the produce quota.

        Args:
            expects_response: False for acks=0, which is exempt from the request time quota.
        """
        now_ms = self._quotas.now_ms()
        sensor = self._quotas.produce.get_or_create_sensor(self._user, self._client_id, now_ms)
        if sensor is not None:
            sensor.stat.record(self._request_bytes, now_ms)
            self._update_throttle(sensor.stat.throttle_ms(sensor.limit, now_ms), sensor)
        if not expects_response:
            self.exempt_from_request_quota()

    def fetch_limit_bytes(self) -> int:
        """Return the largest fetch size that an otherwise idle client can use without exceeding its quota."""
        sensor = self._quotas.fetch.get_or_create_sensor(self._user, self._client_id, self._quotas.now_ms())
        if sensor is None:
            return INT_MAX
        return int(min(sensor.limit * self._quotas.windows.burst_seconds, INT_MAX))

    def try_record_fetch(self, compute_response_size: Callable[[], int]) -> bool:
        """Record a fetch response's size, unless the client exceeds its fetch quota or its request time quota.

        The first fetch after an idle period is allowed regardless of size. Otherwise a consumer could never read a
        batch larger than `fetch_limit_bytes()`. The full size is still recorded, so the following fetches are throttled
        longer.

        Args:
            compute_response_size: Returns the response size in bytes. Called only if the client has a fetch quota.

        Returns:
            True if the response may be sent, or False if an empty response must be sent instead.
        """
        now_ms = self._quotas.now_ms()
        self._record_request_time(now_ms)
        sensor = self._quotas.fetch.get_or_create_sensor(self._user, self._client_id, now_ms)
        if sensor is not None:
            size = compute_response_size()
            was_idle = not sensor.stat.per_second(now_ms)
            sensor.stat.record(size, now_ms)
            if not was_idle or self.is_throttled:
                self._update_throttle(sensor.stat.throttle_ms(sensor.limit, now_ms), sensor)
            if self._throttle_ms:
                sensor.stat.record(-size, now_ms)
        return not self._throttle_ms

    def new_mutation_quota(self, *, strict: bool) -> ControllerMutationQuota | None:
        """Create the controller mutation quota for this request.

        Args:
            strict: Whether to reject mutations while the quota is exhausted, instead of only throttling.

        Returns:
            The quota, or None if the client has none.
        """
        quota = self._mutation_quota = self.new_auto_create_quota(strict=strict)
        return quota

    def new_auto_create_quota(self, *, strict: bool) -> ControllerMutationQuota | None:
        """Create a mutation quota for topic auto-creation. It does not add to the request's throttle time.

        Args:
            strict: Whether to reject mutations while the quota is exhausted.

        Returns:
            The quota, or None if the client has none.
        """
        quotas = self._quotas
        sensor = quotas.mutation.get_or_create_sensor(self._user, self._client_id, quotas.now_ms())
        if sensor is None:
            return None
        return StrictMutationQuota(sensor, quotas.now_ms) if strict else PermissiveMutationQuota(sensor, quotas.now_ms)

    def exempt_from_request_quota(self) -> None:
        """Exempt the request from the request time quota."""
        self._skip_request_time = True

    # --- called by the dispatcher ---

    @property
    def is_throttled(self) -> bool:
        """Whether the usage recorded so far exceeds a quota."""
        return self._throttle_ms > 0

    def pause_timer(self) -> None:
        """Stop counting request time, because the request has started to wait."""
        self._busy_ns += self._quotas.monotonic_ns() - self._running_since_ns
        self._is_waiting = True

    def resume_timer(self) -> None:
        """Count request time again after `pause_timer`."""
        self._running_since_ns = self._quotas.monotonic_ns()
        self._is_waiting = False

    def record_and_get_throttle_ms(self) -> int:
        """Record the request time and return the final throttle time in milliseconds, or 0."""
        now_ms = self._quotas.now_ms()
        self._record_request_time(now_ms)
        if self._mutation_quota is not None:
            self._update_throttle(self._mutation_quota.throttle_ms(), self._mutation_quota.sensor)
        if self._throttling_sensor is not None:
            self._throttling_sensor.record_throttle(self._throttle_ms)
        return self._throttle_ms

    def record_response_encoding_time(self) -> None:
        """Record the request time spent since the throttle time was computed, mostly on encoding the response.

        It is too late to throttle this request for that time, so it affects the client's next request instead.
        """
        if self._request_time_sensor is not None:
            now_ns = self._quotas.monotonic_ns()
            self._request_time_sensor.stat.record(
                (now_ns - self._running_since_ns) / NS_PER_PERCENT, now_ns // 1_000_000
            )

    def _record_request_time(self, now_ms: int) -> None:
        if self._skip_request_time:
            return
        self._skip_request_time = True
        quotas = self._quotas
        sensor = quotas.request.get_or_create_sensor(self._user, self._client_id, now_ms)
        if sensor is None:
            return
        now_ns = quotas.monotonic_ns()
        running_ns = 0 if self._is_waiting else now_ns - self._running_since_ns
        sensor.stat.record((self._busy_ns + running_ns) / NS_PER_PERCENT, now_ms)
        self._running_since_ns = now_ns
        self._request_time_sensor = sensor
        self._update_throttle(min(sensor.stat.throttle_ms(sensor.limit, now_ms), quotas.windows.size_ms), sensor)

    def _update_throttle(self, throttle_ms: int, sensor: QuotaSensor[Any]) -> None:
        """Keep the longest throttle time seen so far, and the sensor that caused it."""
        if throttle_ms > self._throttle_ms:
            self._throttle_ms = throttle_ms
            self._throttling_sensor = sensor
