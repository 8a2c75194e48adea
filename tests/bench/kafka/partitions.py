"""Measures creation, metadata, shutdown and startup times and memory with thousands of partitions."""

import statistics
import time

from odradek.protocol.records.builder import build_batch
from tests.bench.harness import process, requests
from tests.bench.kafka.session import Session
from tests.support.clients.raw_client import RawClient, eventually

METADATA_REQUESTS = 20
CREATE_VERSION = 7
METADATA_VERSION = 12
MIN_PARTITION_METADATA_BYTES = 24
"""Minimum encoded size of a partition: error, index, leader, epoch, three lists and tags."""
TIMEOUT_S = 240.0
STEPS = (("partitions-1k", 1_000), ("partitions-5k", 4_000))
"""(name, partitions to add). The steps are cumulative."""


def run(session: Session, _: str) -> None:
    """For each step, create partitions, write a record to each, and restart the broker."""
    total = 0
    for name, added_partitions in STEPS:
        count = session.bench.scaled(added_partitions)
        total += count
        started = time.perf_counter()
        create_topic(session.client, name, count)
        session.add_sample(f"{name}-create", time.perf_counter() - started)
        batch = bytes(build_batch([(None, b"x" * 100)], timestamp=requests.now_ms()))
        requests.produce_to_all(session.client, name, count, batch, acks=-1)
        session.add_sample(f"{name}-metadata", _metadata_ms(session.client, total))
        session.add_sample(f"{name}-memory", process.resident_megabytes(session.broker.pid))
        session.add_sample(f"{name}-stop", session.stop_broker())
        session.add_sample(f"{name}-start", session.start_broker(name))
        _wait_for_leaders(session.client, name, count)
        session.check_record_count(name, count, count + 1)
        session.add_sample(f"{name}-memory-started", process.resident_megabytes(session.broker.pid))


def create_topic(client: RawClient, topic: str, count: int) -> None:
    """Create a topic and wait until all of its partitions serve requests."""
    row = {"name": topic, "num_partitions": count, "replication_factor": 1}
    response = client.request("create_topics", CREATE_VERSION, topics=[row], timeout_ms=int(TIMEOUT_S * 1000))
    assert response.topics[0].error_code == 0, response
    _wait_for_leaders(client, topic, count)


def _wait_for_leaders(client: RawClient, topic: str, count: int) -> None:
    def leads_all() -> bool:
        return -1 not in requests.list_end_offsets(client, topic, count)

    eventually(leads_all, timeout_s=TIMEOUT_S, interval_s=0.05, what="leaders")


def _metadata_ms(client: RawClient, partitions: int) -> float:
    """Return the median latency of an all-topics Metadata request in milliseconds, excluding decoding."""
    request = requests.frame("metadata", METADATA_VERSION, topics=None, allow_auto_topic_creation=False)
    latencies_ms = [requests.time_round_trip_ms(client, request) for _ in range(METADATA_REQUESTS)]
    size = len(requests.exchange(client, request))
    assert size > partitions * MIN_PARTITION_METADATA_BYTES, f"{size} bytes of metadata for {partitions} partitions"
    return statistics.median(latencies_ms)
