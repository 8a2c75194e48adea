"""Measures creation, metadata, shutdown and startup times and memory with thousands of partitions."""

import statistics
import time

from odradek.protocol.records.builder import build_batch
from tests.bench.kafka import process
from tests.bench.kafka.session import Session, reconnect, start
from tests.bench.members import frame
from tests.support.raw_client import RawClient, eventually, produce_values

METADATA_REQUESTS = 20
CREATE_VERSION = 7
METADATA_VERSION = 12
MIN_PARTITION_METADATA_BYTES = 24
"""Minimum encoded size of a partition: error, index, leader, epoch, three lists and tags."""
PRODUCE_VERSION = 9
PARTITIONS_PER_REQUEST = 250
TIMEOUT_S = 240.0
STEPS = (("partitions-1k", 1_000), ("partitions-5k", 4_000))
"""(name, partitions to add). The steps are cumulative."""


def run(session: Session, _: str) -> None:
    """For each step, create partitions, write a record to each, and restart the broker."""
    total = 0
    for name, added_partitions in STEPS:
        count = session.scaled(added_partitions)
        total += count
        started = time.perf_counter()
        create_topic(session.client, name, count)
        session.add_sample(f"{name}-create", time.perf_counter() - started)
        _write_into_each(session.client, name, count)
        session.add_sample(f"{name}-metadata", _metadata_ms(session.client, total))
        session.add_sample(f"{name}-memory", process.resident_megabytes(session.broker.pid))
        started = time.perf_counter()
        session.broker.stop(timeout_s=session.broker.stop_timeout_s)
        session.add_sample(f"{name}-stop", time.perf_counter() - started)
        session.add_sample(f"{name}-start", start(session.broker, name))
        reconnect(session)
        eventually(lambda: _leads_all(session.client, name, count), timeout_s=TIMEOUT_S, what="leaders")  # noqa: B023
        session.check_record_count(name, count, count + 1)
        session.add_sample(f"{name}-memory-started", process.resident_megabytes(session.broker.pid))


def create_topic(client: RawClient, topic: str, count: int) -> None:
    """Create a topic and wait until all of its partitions serve requests."""
    row = {"name": topic, "num_partitions": count, "replication_factor": 1}
    response = client.request("create_topics", CREATE_VERSION, topics=[row], timeout_ms=int(TIMEOUT_S * 1000))
    assert response.topics[0].error_code == 0, response
    eventually(lambda: _leads_all(client, topic, count), timeout_s=TIMEOUT_S, interval_s=0.05, what="leaders")


def _leads_all(client: RawClient, topic: str, count: int) -> bool:
    requested = [{"partition_index": index, "timestamp": -1} for index in range(count)]
    response = client.request("list_offsets", 1, replica_id=-1, topics=[{"name": topic, "partitions": requested}])
    return all(row.error_code == 0 for row in response.topics[0].partitions)


def _write_into_each(client: RawClient, topic: str, count: int) -> None:
    batch = bytes(build_batch([(None, b"x" * 100)], timestamp=int(time.time() * 1000)))
    for first in range(0, count, PARTITIONS_PER_REQUEST):
        parts = dict.fromkeys(range(first, min(first + PARTITIONS_PER_REQUEST, count)), batch)
        response = client.request("produce", PRODUCE_VERSION, **produce_values(topic, parts, acks=-1))
        assert all(row.error_code == 0 for row in response.responses[0].partition_responses), response


def _metadata_ms(client: RawClient, partitions: int) -> float:
    """Return the median latency of an all-topics Metadata request in milliseconds, excluding decoding."""
    request = frame("metadata", METADATA_VERSION, topics=None, allow_auto_topic_creation=False)
    measurements = []
    for _ in range(METADATA_REQUESTS):
        started = time.perf_counter()
        client.socket.sendall(request)
        response = client.receive_frame()
        measurements.append(time.perf_counter() - started)
    assert len(response) > partitions * MIN_PARTITION_METADATA_BYTES, (
        f"{len(response)} bytes of metadata for {partitions} partitions"
    )
    return statistics.median(measurements) * 1e3
