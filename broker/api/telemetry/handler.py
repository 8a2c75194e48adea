"""Handlers for GetTelemetrySubscriptions (key 71) and PushTelemetry (72), version 0.

A client pushes metrics only if it matches a subscription. The broker exports the pushed metrics together with its own,
up to a limit on the number of series. Unlike in Kafka, no plugin is required.

See KIP-714 and Kafka's ClientMetricsManager.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from functools import partial

from odradek._extras import MissingExtra, require_extras
from odradek.broker.api.telemetry.otlp import MAX_PAYLOAD_BYTES, DataPoint, MalformedMetricsError, decode_data_points
from odradek.broker.api.telemetry.store import ClientMetricsStore
from odradek.broker.api.telemetry.subscriptions import (
    ACCEPTED_CODECS,
    MAX_MATCHABLE_ATTRIBUTE_LENGTH,
    RESERVED_INSTANCE_IDS,
    ClientInstanceMetadata,
    ClientMetricsManager,
    TelemetryRequestError,
)
from odradek.broker.metadata.image import CLIENT_METRICS_RESOURCE, MetadataImage
from odradek.broker.network.route import RequestContext, Route
from odradek.broker.runtime.executors import Executors, Pool
from odradek.protocol.api_keys import ApiKey
from odradek.protocol.errors import ErrorCode
from odradek.protocol.messages.get_telemetry_subscriptions import (
    GetTelemetrySubscriptionsRequest,
    GetTelemetrySubscriptionsResponse,
)
from odradek.protocol.messages.push_telemetry import PushTelemetryRequest, PushTelemetryResponse
from odradek.protocol.records.compression import decompress
from odradek.protocol.records.errors import RecordsError

logger = logging.getLogger(__name__)

MAX_COMPRESSION_RATIO = 20
"""Limit on a payload's decompressed size, as a multiple of telemetry.max.bytes.

The ratio is high because payloads consist mostly of repetitive metric names.
"""
TELEMETRY_APIS = (ApiKey.GET_TELEMETRY_SUBSCRIPTIONS, ApiKey.PUSH_TELEMETRY)


class TelemetryApi:
    """Handles GetTelemetrySubscriptions and PushTelemetry.

    Args:
        executors: Decompresses and decodes payloads off the event loop.
        now_ms: Clock in milliseconds, used to enforce push intervals.
        max_bytes: Limit on the payload size as sent (telemetry.max.bytes).
    """

    def __init__(
        self,
        image: Callable[[], MetadataImage],
        metrics_manager: ClientMetricsManager,
        store: ClientMetricsStore,
        executors: Executors,
        now_ms: Callable[[], float],
        max_bytes: int,
    ) -> None:
        self._image = image
        self._metrics_manager = metrics_manager
        self._store = store
        self._executors = executors
        self._now_ms = now_ms
        self._max_bytes = min(max_bytes, MAX_PAYLOAD_BYTES)
        # A new image reuses the configs mapping if no config changed, so an `is` comparison detects changes.
        self._last_configs: object = None
        self._subscription_configs: dict[str, Mapping[str, str]] = {}

    def select_advertised(self, routes: Mapping[ApiKey, Route]) -> Mapping[ApiKey, Route]:
        """Omit the telemetry APIs unless a subscription exists, as Kafka does unless it has a plugin.

        A client that sees them requests its subscription. If an acks=0 producer closes its socket with that response
        unread, its operating system discards the records that it has not sent yet.
        """
        self._refresh_subscriptions()
        return {key: route for key, route in routes.items() if self._subscription_configs or key not in TELEMETRY_APIS}

    async def get_telemetry_subscriptions(
        self, request: GetTelemetrySubscriptionsRequest, context: RequestContext
    ) -> GetTelemetrySubscriptionsResponse:
        """Return the metrics that the client should push and the push interval."""
        self._refresh_subscriptions()
        instance = self._metrics_manager.get_or_create_instance(
            request.client_instance_id, _to_client_metadata(context)
        )
        try:
            instance.accept_get_subscriptions_request(self._now_ms())
        except TelemetryRequestError as exc:
            return GetTelemetrySubscriptionsResponse(error_code=exc.error_code)
        return GetTelemetrySubscriptionsResponse(
            client_instance_id=instance.instance_id,
            subscription_id=instance.subscription_id,
            accepted_compression_types=list(ACCEPTED_CODECS),
            push_interval_ms=instance.interval_ms,
            telemetry_max_bytes=self._max_bytes,
            delta_temporality=True,
            requested_metrics=list(instance.metrics),
        )

    async def push_telemetry(self, request: PushTelemetryRequest, context: RequestContext) -> PushTelemetryResponse:
        """Validate, decode and store a client's metrics."""
        if request.client_instance_id in RESERVED_INSTANCE_IDS:
            return PushTelemetryResponse(error_code=ErrorCode.INVALID_REQUEST)
        self._refresh_subscriptions()
        instance = self._metrics_manager.get_or_create_instance(
            request.client_instance_id, _to_client_metadata(context)
        )
        try:
            instance.accept_push_request(
                request.subscription_id,
                request.compression_type,
                len(request.metrics),
                self._now_ms(),
                max_bytes=self._max_bytes,
                terminating=request.terminating,
            )
        except TelemetryRequestError as exc:
            return PushTelemetryResponse(error_code=exc.error_code)
        if request.metrics:
            decode_payload = partial(
                _decode_payload,
                request.compression_type,
                bytes(request.metrics),
                min(self._max_bytes * MAX_COMPRESSION_RATIO, MAX_PAYLOAD_BYTES),
            )
            try:
                points = await self._executors.run(Pool.CPU, decode_payload, context.tenant)
            except (RecordsError, MalformedMetricsError, MissingExtra):
                instance.last_error = ErrorCode.INVALID_RECORD
                return PushTelemetryResponse(error_code=ErrorCode.INVALID_RECORD)
            self._store.put(instance.instance_id_str, instance.client.client_id, points)
        return PushTelemetryResponse()

    def _refresh_subscriptions(self) -> None:
        configs = self._image().configs
        if configs is self._last_configs:
            return
        self._last_configs = configs
        subscription_configs = {
            name: values
            for (resource_type, name), values in configs.items()
            if resource_type == CLIENT_METRICS_RESOURCE
        }
        if subscription_configs != self._subscription_configs:
            self._subscription_configs = subscription_configs
            try:
                if subscription_configs:  # they may come from Kafka's log directory or from another broker
                    require_extras(telemetry="client telemetry")
            except MissingExtra as error:
                logger.warning("client metrics subscriptions ignored reason=%s", error)
            else:
                self._metrics_manager.replace_subscriptions(subscription_configs.values())


def _to_client_metadata(context: RequestContext) -> ClientInstanceMetadata:
    length = MAX_MATCHABLE_ATTRIBUTE_LENGTH + 1  # a truncated value still matches no subscription
    return ClientInstanceMetadata(
        context.client_id[:length],
        context.software_name[:length],
        context.software_version[:length],
        context.client_host,
        context.client_port,
    )


def _decode_payload(codec: int, payload: bytes, max_bytes: int) -> list[DataPoint]:
    """Decompress and decode a payload. CPU-bound, so it must run in an executor."""
    require_extras(telemetry="client telemetry")  # a client can push without a subscription
    return decode_data_points(decompress(codec, payload, max_size=max_bytes) if codec else payload)
