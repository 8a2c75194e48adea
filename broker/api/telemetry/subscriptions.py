"""Client metrics subscriptions and per-client telemetry state.

Subscriptions are configured as client metrics resources. Each client instance pushes the union of the metrics in all
matching subscriptions. An instance expires after it has been inactive for three push intervals and at least one minute.
If the cache is full, the least recently active instance is evicted. Its client's next request creates it again.

See KIP-714 and Kafka's ClientMetricsManager, ClientMetricsInstance and ClientMetricsInstanceMetadata.
"""

from __future__ import annotations

import logging
import sys
import zlib
from collections.abc import Callable, Iterable, Mapping
from typing import Any, NamedTuple

from odradek.broker.runtime.lru import LruCache
from odradek.config.definition import ConfigType, parse_value
from odradek.config.errors import InvalidConfig
from odradek.config.keys import CLIENT_METRICS_KEYS
from odradek.config.validation import parse_match_patterns
from odradek.protocol.errors import ErrorCode, KafkaError
from odradek.protocol.uuids import ZERO_UUID, format_uuid, random_uuid

logger = logging.getLogger(__name__)

MIN_INSTANCE_EXPIRY_MS = 60_000
INSTANCE_BYTES = 800
"""The memory of an instance without the names that its client has chosen."""
MAX_CACHE_BYTES = 16 * 1024 * 1024
ALL_METRICS = "*"
ACCEPTED_CODECS = (4, 3, 1, 2)
"""zstd, lz4, gzip and snappy, in order of preference. Uncompressed payloads are always accepted."""

MAX_MATCHABLE_ATTRIBUTE_LENGTH = 1024
"""Client attributes longer than this never match a pattern."""

RESERVED_INSTANCE_IDS = frozenset({ZERO_UUID, (1).to_bytes(16, "big")})

_DEFAULT_INTERVAL_MS: int = CLIENT_METRICS_KEYS["interval.ms"].default


class ClientInstanceMetadata(NamedTuple):
    """The client attributes that subscription patterns are matched against."""

    client_id: str
    software_name: str
    software_version: str
    address: str
    port: int


class ClientMetricsSubscription(NamedTuple):
    """The metrics and push interval for clients that match all patterns.

    `patterns` maps a client attribute, such as "client_id", to the regular expression that its value must match.
    """

    metrics: tuple[str, ...]
    interval_ms: int
    patterns: Mapping[str, Any]


class TelemetryRequestError(KafkaError):
    """A telemetry request was rejected."""

    def __init__(self, code: ErrorCode) -> None:
        super().__init__(code.text)
        self.error_code = code


class ClientMetricsInstance:
    """A client instance and its effective subscription, which merges all subscriptions that match it."""

    __slots__ = (
        "client",
        "instance_id",
        "interval_ms",
        "last_error",
        "last_get_request_ms",
        "last_push_request_ms",
        "last_seen_ms",
        "metrics",
        "subscription_id",
        "subscriptions_version",
        "terminating",
    )

    def __init__(self, instance_id: bytes, client: ClientInstanceMetadata) -> None:
        self.instance_id = instance_id
        self.client = client
        self.subscriptions_version = -1
        self.metrics: tuple[str, ...] = ()
        self.interval_ms = _DEFAULT_INTERVAL_MS
        self.subscription_id = 0
        self.last_seen_ms = 0.0
        self._reset_request_state()

    def _reset_request_state(self) -> None:
        self.last_get_request_ms = self.last_push_request_ms = float("-inf")
        self.last_error = ErrorCode.NONE
        self.terminating = False

    @property
    def instance_id_str(self) -> str:
        """The instance id in its string form."""
        return format_uuid(self.instance_id)

    def update_subscription(
        self, subscriptions: Iterable[ClientMetricsSubscription], subscriptions_version: int
    ) -> None:
        """Recompute the effective subscription. The client's next GetTelemetrySubscriptions is not throttled."""
        metric_names: dict[str, None] = {}
        self.interval_ms = _DEFAULT_INTERVAL_MS
        for subscription in subscriptions:
            if self._matches(subscription):
                metric_names.update(dict.fromkeys(subscription.metrics))
                self.interval_ms = min(self.interval_ms, subscription.interval_ms)
        self.metrics = (ALL_METRICS,) if ALL_METRICS in metric_names else tuple(metric_names)
        hash_input = f"{sorted(self.metrics)}{self.interval_ms}".encode() + self.instance_id
        self.subscription_id = int.from_bytes(zlib.crc32(hash_input).to_bytes(4, "big"), "big", signed=True)
        self.subscriptions_version = subscriptions_version
        self._reset_request_state()

    def _matches(self, subscription: ClientMetricsSubscription) -> bool:
        attributes = {
            "client_instance_id": self.instance_id_str,
            "client_id": self.client.client_id,
            "client_software_name": self.client.software_name,
            "client_software_version": self.client.software_version,
            "client_source_address": self.client.address,
            "client_source_port": str(self.client.port),
        }
        return all(
            len(attributes[name]) <= MAX_MATCHABLE_ATTRIBUTE_LENGTH and pattern.fullmatch(attributes[name]) is not None
            for name, pattern in subscription.patterns.items()
        )

    def accept_get_subscriptions_request(self, now_ms: float) -> None:
        """Validate and record a GetTelemetrySubscriptions request.

        Raises:
            TelemetryRequestError: Less than one push interval has passed since the client's last request. An early
                request is allowed if the last push failed because of its subscription id or compression type.
        """
        has_interval_elapsed = now_ms - max(self.last_get_request_ms, self.last_push_request_ms) >= self.interval_ms
        if has_interval_elapsed:
            self.last_get_request_ms = now_ms
        elif self.last_error not in (ErrorCode.UNKNOWN_SUBSCRIPTION_ID, ErrorCode.UNSUPPORTED_COMPRESSION_TYPE):
            raise TelemetryRequestError(ErrorCode.THROTTLING_QUOTA_EXCEEDED)
        self.last_error = ErrorCode.NONE

    def accept_push_request(
        self, subscription_id: int, codec: int, payload_bytes: int, now_ms: float, *, max_bytes: int, terminating: bool
    ) -> None:
        """Validate and record a PushTelemetry request.

        Two kinds of push may arrive before the push interval has passed: a client's final (terminating) push, and the
        first push after GetTelemetrySubscriptions, which clients send after a random delay.

        Raises:
            TelemetryRequestError: The push is rejected.
        """
        was_terminating, self.terminating = self.terminating, terminating
        try:
            if was_terminating:
                raise TelemetryRequestError(ErrorCode.INVALID_REQUEST)
            is_due = (
                self.last_get_request_ms > self.last_push_request_ms
                or now_ms - self.last_push_request_ms >= self.interval_ms
            )
            if is_due:
                self.last_push_request_ms = now_ms
            elif not terminating:
                raise TelemetryRequestError(ErrorCode.THROTTLING_QUOTA_EXCEEDED)
            if subscription_id != self.subscription_id:
                raise TelemetryRequestError(ErrorCode.UNKNOWN_SUBSCRIPTION_ID)
            if codec != 0 and codec not in ACCEPTED_CODECS:
                raise TelemetryRequestError(ErrorCode.UNSUPPORTED_COMPRESSION_TYPE)
            if payload_bytes > max_bytes:
                raise TelemetryRequestError(ErrorCode.TELEMETRY_TOO_LARGE)
        except TelemetryRequestError as exc:
            self.last_error = exc.error_code
            raise
        self.last_error = ErrorCode.NONE


class ClientMetricsManager:
    """Holds all subscriptions and client instances.

    Args:
        now_ms: Clock in milliseconds, used to expire idle instances.
        random_bytes: Returns the given number of random bytes. Used to generate instance ids.
        on_removed: Called with the id, in string form, of each instance that expires or is evicted.
        max_bytes: Limits the memory of the instances, up to MAX_CACHE_BYTES.
    """

    def __init__(
        self,
        now_ms: Callable[[], float],
        random_bytes: Callable[[int], bytes],
        on_removed: Callable[[str], None],
        max_bytes: int = MAX_CACHE_BYTES,
    ) -> None:
        self._now_ms = now_ms
        self._random_bytes = random_bytes
        self._on_removed = on_removed
        self._subscriptions: tuple[ClientMetricsSubscription, ...] = ()
        # Incremented whenever the subscriptions change. An instance that saw an older version recomputes its effective
        # subscription on its next request.
        self._subscriptions_version = 0
        self._instances = LruCache[bytes, ClientMetricsInstance](min(max_bytes, MAX_CACHE_BYTES))

    def __len__(self) -> int:
        return len(self._instances)

    def replace_subscriptions(self, configs: Iterable[Mapping[str, str]]) -> None:
        """Replace all subscriptions with those parsed from `configs`."""
        self._subscriptions = tuple(
            subscription for subscription in map(parse_subscription, configs) if subscription is not None
        )
        self._subscriptions_version += 1

    def get_or_create_instance(self, instance_id: bytes, client: ClientInstanceMetadata) -> ClientMetricsInstance:
        """Return a client's instance and mark it as active. If `instance_id` is the zero UUID, generate a new id."""
        now_ms = self._now_ms()
        self._expire_idle(now_ms)
        if instance_id == ZERO_UUID:
            instance_id = random_uuid(self._random_bytes)
        instance = self._instances.get(instance_id)
        if instance is None:
            instance = ClientMetricsInstance(instance_id, client)
            name_bytes = sum(map(sys.getsizeof, (client.client_id, client.software_name, client.software_version)))
            for evicted in self._instances.put(instance_id, instance, INSTANCE_BYTES + name_bytes):
                self._on_removed(evicted.instance_id_str)
        if instance.subscriptions_version != self._subscriptions_version:
            instance.update_subscription(self._subscriptions, self._subscriptions_version)
        instance.last_seen_ms = now_ms
        return instance

    def _expire_idle(self, now_ms: float) -> None:
        while self._instances:
            _, oldest = next(self._instances.items())
            if now_ms - oldest.last_seen_ms < max(MIN_INSTANCE_EXPIRY_MS, 3 * oldest.interval_ms):
                return
            self._instances.pop(oldest.instance_id)
            self._on_removed(oldest.instance_id_str)


def parse_subscription(configs: Mapping[str, str]) -> ClientMetricsSubscription | None:
    """Parse a subscription from its stored configs. Return None if a `match` pattern is unsupported.

    This broker rejects such patterns when they are set, but metadata written by Apache Kafka may contain them.
    """
    metrics = parse_value("metrics", ConfigType.LIST, configs.get("metrics", ""))
    interval_ms = int(configs.get("interval.ms", _DEFAULT_INTERVAL_MS))
    try:
        return ClientMetricsSubscription(metrics, interval_ms, parse_match_patterns(configs.get("match", "")))
    except InvalidConfig as exc:
        logger.warning("client metrics subscription ignored reason=%s", exc)
        return None
