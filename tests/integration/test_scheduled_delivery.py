"""Scheduled delivery on the real clock: long polls and delivery mode changes."""

from __future__ import annotations

from typing import Any

import pytest

from tests.integration.conftest import address
from tests.support.brokers.process import BrokerProcess
from tests.support.clients.admin import set_configs
from tests.support.clients.raw_client import RawClient, fetch_row, fetch_values
from tests.support.formats import batches
from tests.support.harnesses.clocks import now_ms

CLOCK_UNCERTAINTY_MS = 250
MAX_WAIT_MS = 30_000


def batch_due_in(delay_ms: int) -> bytes:
    return batches.from_values("x", timestamp=now_ms() + delay_ms)


def send_fetch(client: RawClient, topic: str, offset: int, version: int = 11) -> None:
    """Send a long-polling fetch."""
    values = fetch_values(
        [{"topic": topic, "partitions": [fetch_row(0, offset)]}], version=version, max_wait_ms=MAX_WAIT_MS
    )
    client.send("fetch", version, **values)


def receive_base_offsets(client: RawClient, version: int = 11) -> list[int]:
    """Receive a Fetch response and return the base offsets of its batches."""
    _, response = client.receive("fetch", version)
    return [batch.base_offset for batch in batches.parse(response.responses[0].partitions[0].records)]


@pytest.fixture
def topic(client: RawClient, make_name: Any) -> str:
    name: str = make_name()
    client.create_topic(name, delivery_mode="scheduled")
    return name


def test_delayed_fetch_completes_when_record_is_due(broker: BrokerProcess, client: RawClient, topic: str) -> None:
    due_ms = now_ms() + 500
    with RawClient(address(broker)) as consumer:
        send_fetch(consumer, topic, 0)
        client.append(topic, batches.from_values("x", timestamp=due_ms))
        client.append(topic, batch_due_in(60_000))
        assert client.end_offset(topic) == 0 or now_ms() >= due_ms + CLOCK_UNCERTAINTY_MS
        assert receive_base_offsets(consumer) == [0]
    assert due_ms + CLOCK_UNCERTAINTY_MS <= now_ms() < due_ms + MAX_WAIT_MS // 2
    assert client.end_offset(topic) == 1


def test_delayed_fetch_reacts_to_delivery_mode_change(broker: BrokerProcess, client: RawClient, topic: str) -> None:
    client.append(topic, batch_due_in(60_000))
    with RawClient(address(broker)) as consumer:
        send_fetch(consumer, topic, 0)
        set_configs(client, topic, delivery_mode="immediate")
        assert receive_base_offsets(consumer) == [0]
        client.append(topic, batch_due_in(60_000))
        assert client.end_offset(topic) == 2
        set_configs(client, topic, delivery_mode="scheduled")
        assert client.end_offset(topic) == 0
        assert batches.parse(client.fetch(topic, 0).records) == []
