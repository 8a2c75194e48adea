"""Measures end-to-end latency to 50 consumers waiting at the end of one partition."""

import time

from tests.bench.harness.connection_pool import ConnectionPool, open_pool
from tests.bench.harness.requests import produce_frame
from tests.bench.kafka.raw_clients import TailReader, build_batch, check_produced
from tests.bench.kafka.session import Session

CONSUMERS = 50
INTERVAL_S = 0.01
"""Time between records. 100 records per second to 50 consumers make 5,000 deliveries per second."""
WARM_UP_RECORDS = 50
RECORDS = 300
MAX_WAIT_MS = 500


def run(session: Session, name: str) -> None:
    """Record p50 and p99 across all deliveries, and the broker's CPU time per million deliveries."""
    session.client.create_topic(name)
    with open_pool(session.client.address, CONSUMERS + 1) as pool:
        readers = [TailReader(name, 0, MAX_WAIT_MS) for _ in range(CONSUMERS)]
        for index, reader in enumerate(readers):
            pool.send(index, reader.next_request())
        _deliver(pool, readers, name, WARM_UP_RECORDS)
        before = session.cpu_seconds()
        records = session.bench.scaled(RECORDS)
        session.add_latency_samples(name, _deliver(pool, readers, name, records), session.cpu_seconds() - before)
    session.client.delete_topic(name)


def _deliver(pool: ConnectionPool, readers: list[TailReader], topic: str, count: int) -> list[float]:
    """Produce `count` records on a schedule and return every delivery's latency in milliseconds."""
    producer = len(readers)
    request = produce_frame(topic, {0: build_batch()}, acks=-1)
    first_offset = readers[0].offset
    due: list[float] = []
    latencies: list[float] = []
    start_time = time.perf_counter()
    while len(latencies) < count * len(readers):
        now = time.perf_counter()
        if len(due) < count and now >= (next_s := start_time + len(due) * INTERVAL_S):
            due.append(next_s)
            pool.send(producer, request)
        for index, response in pool.poll_responses(0):
            if index == producer:
                check_produced(response)
                continue
            reader = readers[index]
            before = reader.offset - first_offset
            received_count = reader.handle_response(response)
            now = time.perf_counter()
            latencies += [1000 * (now - due[before + item]) for item in range(received_count)]
            pool.send(index, reader.next_request())
        if now - start_time > count * INTERVAL_S + 60:
            raise RuntimeError("records did not arrive")
    return latencies
