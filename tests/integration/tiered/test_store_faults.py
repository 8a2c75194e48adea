"""A broker whose S3 server is behind a proxy that injects faults."""

import random
from collections.abc import Iterator
from pathlib import Path

import pytest

from odradek.protocol.errors import ErrorCode
from odradek.storage.remote.layout import CLAIMS_PREFIX, CLUSTER_KEY, PROBES_PREFIX, parse_segment_key
from tests.support.brokers.process import BrokerProcess
from tests.support.brokers.tiered import (
    BATCH_BYTES,
    create_tiered_topic,
    local_base_offsets,
    tiered_properties,
    wait_until_remote_only,
)
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.faults.proxies import Fault, HttpProxy
from tests.support.formats import batches
from tests.support.services.seaweedfs import SECRET_KEY, S3Location

TIMEOUT_S = 120


@pytest.fixture
def broker(s3_location: S3Location, fault_proxy: HttpProxy, tmp_path: Path) -> Iterator[BrokerProcess]:
    properties = tiered_properties(s3_location.url) | {"odradek.remote.orphan.sweep.interval.ms": "300"}
    environment = s3_location._replace(endpoint=fault_proxy.endpoint).environment | {"AWS_TIMEOUT": "1s"}
    broker = BrokerProcess(tmp_path, properties, environment=environment)
    try:
        broker.start()
        eventually(lambda: "object store ready" in broker.log_text(), timeout_s=TIMEOUT_S)
        yield broker
    finally:
        broker.close()
    log = broker.log_text(all_runs=True)
    assert not [text for text in (SECRET_KEY, "Signature=", "Traceback", "panicked") if text in log], log


def append_values(client: RawClient, rng: random.Random, topic: str, count: int) -> list[bytes]:
    values = [rng.randbytes(BATCH_BYTES) for _ in range(count)]
    for value in values:
        client.append(topic, batches.build([batches.Record(value)]))
    return values


def consume_values(client: RawClient, topic: str, start: int, end: int) -> list[bytes]:
    """Read like a consumer, which retries only after a retriable error."""
    values: list[bytes] = []

    def fetch_next() -> bool:
        result = client.fetch(topic, start + len(values), max_wait_ms=500, min_bytes=1)
        if result.error_code not in (ErrorCode.NONE, ErrorCode.KAFKA_STORAGE_ERROR):
            pytest.fail(f"fetch failed: {result}")
        for batch in batches.parse(result.records or b""):
            values.extend(record.value for record in batch.records())
        return start + len(values) >= end

    eventually(fetch_next, timeout_s=TIMEOUT_S)
    return values


def list_segment_objects(location: S3Location, topic: str) -> list[int]:
    """Return the base offset of each segment object of a topic, so three times for a complete segment."""
    keys = filter(None, map(parse_segment_key, location.list_keys()))
    return sorted(key.base_offset for key in keys if key.partition.topic == topic)


def test_random_faults_lose_nothing_and_leave_no_orphan(
    broker: BrokerProcess, s3_location: S3Location, fault_proxy: HttpProxy, rng: random.Random
):
    # Each topic's segments hold this many batches. The large ones need multipart uploads.
    batches_per_segment = {"small": 2, "large": 15}
    values = {}
    fault_proxy.fail_randomly(rng, 0.4)
    with RawClient((broker.host, broker.port)) as client:
        for topic, count in batches_per_segment.items():
            create_tiered_topic(client, topic, segment_bytes=str(max(1 << 20, count * BATCH_BYTES + 10_000)))
            values[topic] = append_values(client, rng, topic, (4 if topic == "small" else 2) * count + 1)
    eventually(lambda: fault_proxy.injected.total() >= 5, timeout_s=TIMEOUT_S)
    broker.kill()
    broker.start()
    with RawClient((broker.host, broker.port)) as client:
        for topic, produced in values.items():
            last_offset = len(produced) - 1
            eventually(lambda t=topic, o=last_offset: local_base_offsets(broker, t) == [o], timeout_s=TIMEOUT_S)
            assert consume_values(client, topic, 0, len(produced)) == produced
        client.delete_topic("small")
        eventually(lambda: not list_segment_objects(s3_location, "small"), timeout_s=TIMEOUT_S)

    # The held requests are applied only now, long after the broker has given up on them.
    fault_proxy.heal()
    eventually(lambda: not fault_proxy.active_requests, timeout_s=TIMEOUT_S)
    eventually(lambda: list_segment_objects(s3_location, "large") == [0, 0, 0, 15, 15, 15], timeout_s=TIMEOUT_S)
    prefixes = ("large-", CLUSTER_KEY, CLAIMS_PREFIX, PROBES_PREFIX)
    eventually(lambda: all(key.startswith(prefixes) for key in s3_location.list_keys()))
    broker.restart()
    with RawClient((broker.host, broker.port)) as client:
        assert consume_values(client, "large", 0, len(values["large"])) == values["large"]


@pytest.mark.parametrize("fault", [Fault.TIMEOUT, Fault.UNAVAILABLE], ids=lambda fault: fault.name)
def test_outage_affects_only_remote_reads_and_deletes_nothing(
    broker: BrokerProcess, fault_proxy: HttpProxy, rng: random.Random, fault: Fault
):
    with RawClient((broker.host, broker.port)) as client:
        create_tiered_topic(client, "t")
        values = append_values(client, rng, "t", 3)
        wait_until_remote_only(broker, "t", 2)

        fault_proxy.fail_requests(fault)
        values += append_values(client, rng, "t", 6)
        assert eventually(lambda: client.fetch("t", 0).error_code, timeout_s=TIMEOUT_S) == ErrorCode.KAFKA_STORAGE_ERROR
        eventually(lambda: "cannot copy segment" in broker.log_text(), timeout_s=TIMEOUT_S)
        assert consume_values(client, "t", 2, len(values)) == values[2:]
        assert local_base_offsets(broker, "t") == [2, 4, 6, 8]
        assert client.start_offset("t") == 0

    assert broker.stop() == 0, "requests in flight must not disturb the shutdown"
    broker.start()
    fault_proxy.heal()
    wait_until_remote_only(broker, "t", 8)
    with RawClient((broker.host, broker.port)) as client:
        assert consume_values(client, "t", 0, len(values)) == values
