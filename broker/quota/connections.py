"""Connection creation rate limits for the broker, each listener and each IP address.

When the broker or listener rate is exceeded, accepting pauses, which delays that connection and those after it. A
connection that exceeds its IP rate is closed, but only after the throttle time, to prevent an immediate reconnect. Both
delays are capped at one quota window.

If there are several listeners, the inter-broker listener is exempt from the broker-wide rate. Rates are measured only
where a limit is set.

See KIP-402, KIP-612 and Kafka's ConnectionQuotas.
"""

from __future__ import annotations

import ipaddress
from collections import Counter
from collections.abc import Callable, Mapping, Sequence

from odradek.broker.quota.manager import IP, MAX_SENSORS, SENSOR_EXPIRY_MS, Entity, EntityQuotas, extract_limits
from odradek.broker.quota.rates import QuotaWindows, SampledRate
from odradek.config.constants import INT_MAX
from odradek.config.views import ConnectionLimits

CONNECTION_RATE_KEY = "connection_creation_rate"
BROKER_WIDE = ""
"""Key for the broker-wide limit in mappings that are keyed by listener name."""


class ConnectionRateQuotas:
    """Records new connections and computes their throttle times.

    Args:
        now_ms: Monotonic clock in milliseconds.
    """

    def __init__(
        self, windows: QuotaWindows, now_ms: Callable[[], int], listeners: Sequence[str], inter_broker_listener: str
    ) -> None:
        self._windows = windows
        self._now_ms = now_ms
        self._protected_listener = inter_broker_listener if len(listeners) > 1 else None
        self._listeners = tuple(listeners)
        self._listener_limits: dict[str, int] = {}  # by listener name; unlimited listeners are omitted
        self._listener_rates: dict[str, SampledRate] = {}
        self._configured_ip_quotas: dict[Entity, float] = {}  # an entity names an IP address, a host or the default
        self._resolved_hosts: dict[str, str] = {}  # host name -> IP address
        self._quota_by_ip: dict[str, float] = {}
        self._default_ip_quota: float | None = None
        self._rate_by_ip: dict[str, SampledRate] = {}  # least recently used first
        self._last_used_ms_by_ip: dict[str, int] = {}
        self.throttled_ms: Counter[tuple[str, str]] = Counter()
        """Total throttle time by (listener name, "listener" or "ip")."""
        self.is_active = False
        """True if any limit is configured. Cached because every accept reads it."""

    def update_limits(self, limits: ConnectionLimits) -> None:
        """Replace the broker-wide and per-listener rate limits with those in `limits`.

        Args:
            limits: The connection limits. A rate of INT_MAX means unlimited.
        """
        configured = {BROKER_WIDE: limits.max_connection_creation_rate}
        configured.update((name, limits.for_listener(name).max_connection_creation_rate) for name in self._listeners)
        self._listener_limits = {name: rate for name, rate in configured.items() if rate != INT_MAX}
        self._listener_rates = {
            name: rate for name, rate in self._listener_rates.items() if name in self._listener_limits
        }
        self._recompute_effective_quotas()

    def update_quotas(self, quotas: EntityQuotas) -> tuple[str, ...]:
        """Replace the per-IP quotas.

        Args:
            quotas: The complete set of quota values by entity. Non-IP entities are ignored.

        Returns:
            Host names that the caller must resolve and pass to `set_resolved_address`.
        """
        self._configured_ip_quotas = {
            entity: limit for entity, limit in extract_limits(quotas, CONNECTION_RATE_KEY).items() if entity[0][0] == IP
        }
        names = [name for ((_, name),) in self._configured_ip_quotas if name is not None]
        self._resolved_hosts = {name: self._resolved_hosts[name] for name in names if name in self._resolved_hosts}
        self._recompute_effective_quotas()
        return tuple(name for name in names if self._lookup_address(name) is None)

    def set_resolved_address(self, name: str, address: str) -> None:
        """Apply the quota of host `name` to the IP `address` that it resolves to.

        Args:
            name: A host name returned by `update_quotas`.
            address: The IP address in canonical form.
        """
        self._resolved_hosts[name] = address
        self._recompute_effective_quotas()

    def record_listener_connection(self, listener: str) -> int:
        """Record a connection against the broker-wide and listener rates.

        Returns:
            Milliseconds to delay this connection and pause accepting, or 0.
        """
        now_ms = self._now_ms()
        delay_ms = max(self._record_and_get_throttle_ms(name, now_ms) for name in self._get_rate_keys(listener))
        if delay_ms:
            self.throttled_ms[listener, "listener"] += delay_ms
        return delay_ms

    def record_ip_connection(self, listener: str, host: str, *, is_in_listener_rates: bool = True) -> int:
        """Record a connection against its IP quota.

        A connection that exceeds the quota is subtracted again from the IP, listener and broker-wide rates.

        Args:
            host: The client's IP address.
            is_in_listener_rates: Whether `record_listener_connection` was called for this connection.

        Returns:
            Milliseconds to wait before closing the connection, or 0 to admit it.
        """
        address = _normalize_ip(host) or host
        quota = self._quota_by_ip.get(address, self._default_ip_quota)
        if quota is None:
            return 0
        now_ms = self._now_ms()
        rate = self._rate_by_ip.pop(address, None)
        if rate is None:
            rate = SampledRate(self._windows, now_ms)
            if len(self._rate_by_ip) >= MAX_SENSORS:
                self._remove_ip_rate(next(iter(self._rate_by_ip)))
        self._rate_by_ip[address] = rate
        self._last_used_ms_by_ip[address] = now_ms
        rate.record(1, now_ms)
        throttle_ms = min(rate.throttle_ms(quota, now_ms), self._windows.size_ms)
        if throttle_ms:
            rate.record(-1, now_ms)
            for name in self._get_rate_keys(listener):
                if is_in_listener_rates and name in self._listener_rates:
                    self._listener_rates[name].record(-1, now_ms)
            self.throttled_ms[listener, "ip"] += throttle_ms
        return throttle_ms

    def expire_idle(self) -> None:
        """Remove the rates of inactive IP addresses."""
        cutoff_ms = self._now_ms() - SENSOR_EXPIRY_MS
        for address in [address for address, used_ms in self._last_used_ms_by_ip.items() if used_ms <= cutoff_ms]:
            self._remove_ip_rate(address)

    def _remove_ip_rate(self, address: str) -> None:
        del self._rate_by_ip[address]
        del self._last_used_ms_by_ip[address]

    def _get_rate_keys(self, listener: str) -> tuple[str, ...]:
        """Return the keys of the limits that apply to a listener: its name and, unless it is exempt, BROKER_WIDE."""
        return (listener,) if listener == self._protected_listener else (BROKER_WIDE, listener)

    def _record_and_get_throttle_ms(self, rate_key: str, now_ms: int) -> int:
        limit = self._listener_limits.get(rate_key)
        if limit is None:
            return 0
        rate = self._listener_rates.get(rate_key)
        if rate is None:
            rate = self._listener_rates[rate_key] = SampledRate(self._windows, now_ms)
        rate.record(1, now_ms)
        return min(rate.throttle_ms(limit, now_ms), self._windows.size_ms)

    def _recompute_effective_quotas(self) -> None:
        """Rebuild the derived state after limits, quotas or resolved addresses change."""
        limits: Mapping[str | None, float] = {name: limit for ((_, name),), limit in self._configured_ip_quotas.items()}
        self._default_ip_quota = limits.get(None)
        resolved = ((self._lookup_address(name), limit) for name, limit in limits.items() if name is not None)
        self._quota_by_ip = {address: limit for address, limit in resolved if address is not None}
        self.is_active = bool(self._listener_limits or self._configured_ip_quotas)

    def _lookup_address(self, name: str) -> str | None:
        return _normalize_ip(name) or self._resolved_hosts.get(name)


def _normalize_ip(host: str) -> str | None:
    """Return the canonical form of an address, unwrapping IPv4-mapped IPv6. Return None for a host name."""
    try:
        address = ipaddress.ip_address(host.partition("%")[0])
    except ValueError:
        return None
    mapped = address.ipv4_mapped if isinstance(address, ipaddress.IPv6Address) else None
    return str(mapped or address)
