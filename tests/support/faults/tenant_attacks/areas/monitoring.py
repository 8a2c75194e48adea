"""Attacks on client telemetry and on the console's record searches."""

from odradek.broker.api.telemetry.store import MAX_SERIES, MAX_SERIES_PER_CLIENT
from odradek.broker.api.telemetry.subscriptions import INSTANCE_BYTES
from odradek.broker.web.console.records.pages import MAX_SCANS
from odradek.protocol.uuids import ZERO_UUID
from tests.support.faults.tenant_attacks.deployment import REQUEST_MEMORY, Tenant
from tests.support.faults.tenant_attacks.registry import Area, grows, is_served
from tests.support.formats import batches, otlp

AREA = Area({REQUEST_MEMORY: 64_000_000})
PIPELINED_REQUESTS = 500
SUBSCRIPTION_REQUESTS = 'kafka_network_requestmetrics_requests_total{request="GetTelemetrySubscriptions"}'


@AREA.attack(MAX_SERIES, grows("odradek_client_metric{", MAX_SERIES // 2))
def push_many_series(attacker: Tenant, maximum: int) -> None:
    client = attacker.connect()
    metrics = otlp.metrics_data(*(otlp.gauge(f"m{index}", otlp.point(1)) for index in range(MAX_SERIES_PER_CLIENT)))
    for _ in range(maximum // MAX_SERIES_PER_CLIENT + 1):
        instance = client.request("get_telemetry_subscriptions", 0, client_instance_id=ZERO_UUID)
        ids = {"client_instance_id": instance.client_instance_id, "subscription_id": instance.subscription_id}
        client.request("push_telemetry", 0, metrics=metrics, **ids)


@AREA.attack(REQUEST_MEMORY, grows(SUBSCRIPTION_REQUESTS, PIPELINED_REQUESTS))
def create_client_instances(attacker: Tenant, maximum: int) -> None:
    client = attacker.connect()
    _, frame = client.frame("get_telemetry_subscriptions", 0, client_instance_id=ZERO_UUID)
    for _ in range(maximum // 8 // INSTANCE_BYTES // PIPELINED_REQUESTS):  # twice what the cache holds
        client.socket.sendall(frame * PIPELINED_REQUESTS)
        for _ in range(PIPELINED_REQUESTS):
            client.receive_frame()


@AREA.attack(MAX_SCANS, is_served)
def search_records(attacker: Tenant, maximum: int) -> None:
    client, topic, batch = attacker.connect(), attacker.create_topic(1), batches.from_values(*["x"] * 5_000)
    for _ in range(10):
        client.append(topic, batch)

    def search() -> None:
        assert attacker.http(f"/topics/{topic}/records?key=x&key_match=contains").status in (200, 429)

    attacker.repeat(search, maximum + 1)
