"""Tests for GetTelemetrySubscriptions and PushTelemetry."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import pytest

from odradek.broker.api.telemetry.handler import TelemetryApi
from odradek.broker.api.telemetry.store import ClientMetricsStore
from odradek.broker.api.telemetry.subscriptions import ClientMetricsManager
from odradek.broker.metadata.image import CLIENT_METRICS_RESOURCE, TOPIC_RESOURCE, MetadataImage
from odradek.broker.runtime.executors import Executors
from odradek.protocol.messages.get_telemetry_subscriptions import GetTelemetrySubscriptionsRequest
from odradek.protocol.messages.push_telemetry import PushTelemetryRequest
from odradek.protocol.records.compression import compress
from odradek.protocol.uuids import format_uuid
from tests.support.formats.otlp import gauge, metrics_data, point
from tests.unit.broker.conftest import SendRequest

ID = b"c" * 16
PAYLOAD = metrics_data(gauge("org.apache.kafka.x", point(2.5, {"node": "1"})))


class TelemetryHarness:
    """The handler and a metadata image that tests can replace."""

    def __init__(self, executors: Executors) -> None:
        self.now_ms = 0.0
        self.image = MetadataImage("c")
        self.store = ClientMetricsStore()
        subscriptions = ClientMetricsManager(lambda: self.now_ms, lambda size: b"r" * size, self.store.remove)
        self.api = TelemetryApi(lambda: self.image, subscriptions, self.store, executors, lambda: self.now_ms, 1000)

    def subscribe(self, resource_type: int = CLIENT_METRICS_RESOURCE, name: str = "s", **configs: str) -> None:
        overrides = {key.replace("_", "."): value for key, value in configs.items()}
        self.image = replace(self.image, configs={**self.image.configs, (resource_type, name): overrides})


@pytest.fixture
def harness() -> Iterator[TelemetryHarness]:
    executors = Executors()
    yield TelemetryHarness(executors)
    executors.close()


async def get_subscription(send_request: SendRequest, harness: TelemetryHarness, instance_id: bytes = ID) -> Any:
    return await send_request(harness.api, GetTelemetrySubscriptionsRequest(client_instance_id=instance_id), 0)


async def push(
    send_request: SendRequest, harness: TelemetryHarness, subscription_id: int, instance_id: bytes = ID, **fields: Any
) -> int:
    request = PushTelemetryRequest(client_instance_id=instance_id, subscription_id=subscription_id, **fields)
    code: int = (await send_request(harness.api, request, 0)).error_code
    return code


async def test_client_receives_matching_subscription(send_request: SendRequest, harness: TelemetryHarness) -> None:
    harness.subscribe(metrics="a.,b.", interval_ms="500", match="client_id=test")
    response = await get_subscription(send_request, harness)
    assert (response.error_code, response.client_instance_id, response.requested_metrics) == (0, ID, ["a.", "b."])
    assert (response.push_interval_ms, response.telemetry_max_bytes, response.delta_temporality) == (500, 1000, True)
    assert response.accepted_compression_types == [4, 3, 1, 2]
    assert (await get_subscription(send_request, harness)).error_code == 89


async def test_a_client_without_an_id_is_given_one(send_request: SendRequest, harness: TelemetryHarness) -> None:
    response = await get_subscription(send_request, harness, bytes(16))
    assert response.client_instance_id != bytes(16)
    assert (await push(send_request, harness, response.subscription_id, response.client_instance_id)) == 0


@pytest.mark.parametrize("codec", range(5))
async def test_pushed_metrics_are_stored(send_request: SendRequest, harness: TelemetryHarness, codec: int) -> None:
    subscription_response = await get_subscription(send_request, harness)
    payload = compress(codec, PAYLOAD) if codec else PAYLOAD
    assert (
        await push(
            send_request, harness, subscription_response.subscription_id, metrics=payload, compression_type=codec
        )
        == 0
    )
    [sample] = harness.store.samples()
    assert sample == (format_uuid(ID), "test", "org.apache.kafka.x", "node=1", 2.5)


@pytest.mark.parametrize(
    ("codec", "payload"),
    [(0, b"\xff\xff"), (1, b"no gzip"), (4, b"no zstd"), (1, compress(1, bytes(30_000)))],
)
async def test_malformed_payload_returns_invalid_record(
    send_request: SendRequest, harness: TelemetryHarness, codec: int, payload: bytes
) -> None:
    subscription_response = await get_subscription(send_request, harness)
    assert (
        await push(
            send_request, harness, subscription_response.subscription_id, metrics=payload, compression_type=codec
        )
        == 87
    )
    assert not harness.store.push_count


@pytest.mark.parametrize("instance_id", [bytes(16), bytes(15) + b"\x01"])
async def test_reserved_instance_ids_are_rejected(
    send_request: SendRequest, harness: TelemetryHarness, instance_id: bytes
) -> None:
    assert await push(send_request, harness, 0, instance_id) == 42


async def test_validation_errors_are_returned(send_request: SendRequest, harness: TelemetryHarness) -> None:
    assert await push(send_request, harness, 12345) == 117
    subscription_response = await get_subscription(send_request, harness, b"d" * 16)
    assert (
        await push(send_request, harness, subscription_response.subscription_id, b"d" * 16, metrics=bytes(1001)) == 118
    )


async def test_unrelated_config_change_does_not_reset_subscriptions(
    send_request: SendRequest, harness: TelemetryHarness
) -> None:
    assert (await get_subscription(send_request, harness)).error_code == 0
    harness.subscribe(TOPIC_RESOURCE, "t", retention_ms="1")
    assert (await get_subscription(send_request, harness)).error_code == 89
    harness.subscribe(metrics="a.")
    response = await get_subscription(send_request, harness)
    assert (response.error_code, response.requested_metrics) == (0, ["a."])
