"""Quotas in the metadata image are applied to clients and connections."""

from __future__ import annotations

import asyncio

import pytest

from odradek.broker.metadata.access import AccessImage, QuotaEntity
from odradek.broker.metadata.image import MetadataDelta, MetadataImage
from odradek.broker.quota.manager import SENSOR_EXPIRY_MS, SensorKey
from odradek.broker.runtime.tasks import TaskOwner
from odradek.broker.server.publishers import ClientQuotaPublisher
from odradek.config.views import ListenerConfig, NetworkConfig, QuotaConfig

LISTENERS = tuple(ListenerConfig(name, "PLAINTEXT", "127.0.0.1", 0, "127.0.0.1", 0) for name in ("INTERNAL", "PUBLIC"))


class Harness:
    """A quota publisher with a manual clock."""

    def __init__(self) -> None:
        self.now_ns = 0
        self.tasks = TaskOwner("test")
        network = NetworkConfig(listeners=LISTENERS, inter_broker_listener_name="INTERNAL")
        config = QuotaConfig(window_num=3, window_size_seconds=2, controller_window_num=2)
        self.publisher = ClientQuotaPublisher(config, network, lambda: self.now_ns, self.tasks)

    def publish(self, quotas: dict[QuotaEntity, dict[str, float]]) -> None:
        self.publisher.on_metadata_update(MetadataDelta(), MetadataImage("c", access=AccessImage(quotas=quotas)))

    def produce(self, size: int) -> int:
        request_quotas = self.publisher.clients.create_request_quotas("User:ann", "app", size, self.now_ns)
        request_quotas.record_produce(expects_response=True)
        return request_quotas.record_and_get_throttle_ms()


@pytest.fixture
async def harness():
    harness = Harness()
    yield harness
    await harness.tasks.close()


async def test_quotas_are_set_updated_and_removed(harness: Harness) -> None:
    harness.publish({(("client-id", "app"),): {"producer_byte_rate": 100.0}})
    assert harness.produce(400) == 0, "400 bytes over two 2-second quota windows is within the quota"
    assert harness.produce(100) == 1_000
    harness.publish({(("client-id", "app"),): {"producer_byte_rate": 200.0}})
    assert harness.produce(100) == 0
    harness.publish({})
    assert not harness.publisher.clients.is_active


async def test_controller_mutation_quota_uses_its_own_windows(harness: Harness) -> None:
    harness.publish({(("user", "ann"),): {"controller_mutation_rate": 5.0}})
    quota = harness.publisher.clients.create_request_quotas("User:ann", "", 0, 0).new_mutation_quota(strict=True)
    assert quota is not None
    assert quota.sensor.stat.tokens(5.0, 0) == 10


async def test_ip_quotas_apply_to_addresses_and_resolved_host_names(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def fake_getaddrinfo(host: str, port: object) -> list[tuple[object, ...]]:
        if host == "nowhere.example":
            raise OSError("unknown")
        return [(0, 0, 0, "", ("10.0.0.7", 0))]

    monkeypatch.setattr(asyncio.get_running_loop(), "getaddrinfo", fake_getaddrinfo)
    harness.publish(
        {
            (("ip", "a.example"),): {"connection_creation_rate": 1.0},
            (("ip", "nowhere.example"),): {"connection_creation_rate": 1.0},
            (("ip", "10.0.0.8"),): {"connection_creation_rate": 2.0},
        }
    )
    await harness.tasks.join()
    connections = harness.publisher.connections
    assert [connections.record_ip_connection("PUBLIC", "10.0.0.7") > 0 for _ in range(5)] == [False] * 4 + [True]
    assert [connections.record_ip_connection("PUBLIC", "10.0.0.8") > 0 for _ in range(9)] == [False] * 8 + [True]
    assert connections.record_ip_connection("PUBLIC", "10.0.0.9") == 0


async def test_idle_clients_expire(harness: Harness) -> None:
    harness.publish(
        {(("client-id", None),): {"producer_byte_rate": 1.0}, (("ip", None),): {"connection_creation_rate": 1}}
    )
    harness.produce(1)
    harness.publisher.connections.record_ip_connection("PUBLIC", "10.0.0.7")
    assert [key for key, _ in harness.publisher.clients.produce.most_throttled(5)] == [SensorKey("", "app")]
    harness.now_ns += SENSOR_EXPIRY_MS * 1_000_000
    harness.publisher.expire_idle()
    assert harness.publisher.clients.produce.sensor_count == 0
