"""The metrics, the console and the probes of a broker with tiered storage, when healthy and after faults."""

from __future__ import annotations

import json
from pathlib import Path

from prometheus_client.parser import text_string_to_metric_families

from tests.support.brokers.process import BrokerFactory, BrokerProcess
from tests.support.brokers.tiered import (
    create_tiered_topic,
    fill_segments,
    remote_objects,
    store_directory,
    tiered_properties,
    wait_until_remote_only,
)
from tests.support.clients.raw_client import RawClient, eventually

EXPECTED_ERRORS = ("remote segment is missing or corrupt",)
KAFKA = "kafka_server_brokertopicmetrics_remote"


def read_metric(broker: BrokerProcess, name: str, **labels: str) -> float | None:
    lines = [line for line in broker.http_get("/metrics").splitlines() if line.startswith(name)]
    samples = (sample for family in text_string_to_metric_families("\n".join(lines)) for sample in family.samples)
    return next((sample.value for sample in samples if (sample.name, sample.labels) == (name, labels)), None)


def wait_for_metric(broker: BrokerProcess, name: str, value: float, **labels: str) -> None:
    eventually(lambda: read_metric(broker, name, **labels) == value, what=f"{name} to be {value}")


def test_metrics_follow_a_topic_from_copy_to_deletion(module_broker: BrokerProcess, client: RawClient) -> None:
    broker = module_broker
    create_tiered_topic(client, "cycle")
    assert read_metric(broker, f"{KAFKA}copybytes_total", topic="cycle") == 0
    wait_until_remote_only(broker, "cycle", fill_segments(client, "cycle", 3))
    client.fetch_all("cycle")
    size = sum(path.stat().st_size for path in remote_objects(broker, "cycle", "0/*.log"))
    expected = {"copybytes_total": size, "copyrequests_total": 3, "logsizebytes": size, "logmetadatacount": 3}
    expected |= {"copyerrors_total": 0, "fetcherrors_total": 0, "copylagbytes": 0, "copylagsegments": 0}
    assert {name: read_metric(broker, KAFKA + name, topic="cycle") for name in expected} == expected
    assert (read_metric(broker, f"{KAFKA}fetchbytes_total", topic="cycle") or 0) > size
    assert read_metric(broker, "odradek_remote_log_size_bytes", topic="cycle", partition="0") == size
    assert read_metric(broker, "odradek_remote_local_log_start_offset", topic="cycle", partition="0") == 6
    status = json.loads(broker.http_get("/status.json"))
    assert [row["remote_size_bytes"] for row in status["inventory"]["topics"] if row["name"] == "cycle"] == [size]

    copied_bytes = read_metric(broker, "odradek_remote_transferred_bytes_total", operation="copy")
    client.delete_topic("cycle")
    eventually(lambda: not remote_objects(broker, "cycle"), what="deletion of the objects")
    wait_for_metric(broker, f"{KAFKA}deletelagsegments", 0)
    assert 'topic="cycle"' not in broker.http_get("/metrics")
    assert read_metric(broker, f"{KAFKA}copybytes_total") == copied_bytes
    assert read_metric(broker, f"{KAFKA}deleterequests_total") == 3


def test_an_outage_is_reported_without_failing_the_probes(module_broker: BrokerProcess, client: RawClient) -> None:
    broker, store = module_broker, store_directory(module_broker)
    create_tiered_topic(client, "outage")
    wait_for_metric(broker, "odradek_remote_store_available", 1)
    unmounted = store.rename(store.with_name("unmounted"))
    try:
        fill_segments(client, "outage", 2)
        wait_for_metric(broker, "odradek_remote_copy_failing_partitions", 1)
        assert read_metric(broker, "odradek_remote_store_available") == 0
        assert read_metric(broker, f"{KAFKA}copylagsegments", topic="outage") == 2
        assert read_metric(broker, "odradek_remote_copy_lag_seconds")
        assert broker.http_get("/healthz").startswith("degraded: The object store is unavailable")
        assert broker.http_get("/readyz").strip() == "ready"
        assert not json.loads(broker.http_get("/status.json"))["object_store"]["is_available"]
    finally:
        unmounted.rename(store)
    wait_for_metric(broker, "odradek_remote_copy_lag_seconds", 0)
    eventually(lambda: broker.http_get("/healthz").strip() == "ok", what="recovery")


def test_a_missing_object_is_reported_until_it_is_put_back(module_broker: BrokerProcess, client: RawClient):
    broker = module_broker
    create_tiered_topic(client, "lost")
    wait_until_remote_only(broker, "lost", fill_segments(client, "lost", 1))
    (path,) = remote_objects(broker, "lost", "0/*.log")
    saved = path.rename(broker.directory / "saved")
    eventually(lambda: client.fetch("lost", 0).error_code, what="a failed fetch")
    assert read_metric(broker, "odradek_remote_damaged_segments") == 1
    assert read_metric(broker, "odradek_remote_store_available") == 1
    assert "lost-0 at offset 0" in broker.http_get("/healthz")
    saved.rename(path)
    eventually(lambda: client.fetch("lost", 0).records, what="a successful fetch")
    wait_for_metric(broker, "odradek_remote_damaged_segments", 0)


def test_time_over_the_copy_quota_is_counted(broker_factory: BrokerFactory, tmp_path: Path) -> None:
    quota = {"remote.log.manager.copy.max.bytes.per.second": "1"}
    broker = broker_factory(tiered_properties(tmp_path / "store") | quota)
    with RawClient((broker.host, broker.port)) as client:
        create_tiered_topic(client, "slow")
        fill_segments(client, "slow", 2)
    eventually(lambda: read_metric(broker, "odradek_remote_throttle_seconds_total", operation="copy"))
