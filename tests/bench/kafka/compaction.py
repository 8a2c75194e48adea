"""Measures compaction throughput in MB/s."""

import functools
import os
import random
import time

from odradek.protocol.records.builder import build_batch
from tests.bench.harness import logs
from tests.bench.harness.records import generate_tuples
from tests.bench.harness.requests import MIB, now_ms
from tests.bench.kafka.session import Session
from tests.support.clients.raw_client import eventually

LOG_BYTES = 256 * MIB
RECORDS_PER_KEY = 8
VARIED_RECORDS = 1_000_000
VARIED_BATCH_RECORDS = 200
TIMEOUT_S = 120.0


def run(session: Session, name: str) -> None:
    """Compact records of equal size, where each batch is either retained or removed as a whole."""
    count = session.bench.scaled(LOG_BYTES // (RECORDS_PER_KEY * logs.BATCH_RECORDS * 1000))
    batches = [logs.build_keyed_batch(number, 980) for number in range(count)] * RECORDS_PER_KEY
    _measure(session, name, batches, len(batches) * logs.BATCH_RECORDS, name)


def run_varied(session: Session, name: str, records_per_key: int = RECORDS_PER_KEY) -> None:
    """Compact varied records whose keys are in random order, so that batches must be rewritten."""
    keys = session.bench.scaled(VARIED_RECORDS // records_per_key)
    topic = f"{name}-{time.monotonic_ns()}"  # the cleaner checkpoint may still list an earlier round's topic
    _measure(session, name, _varied_batches(keys, records_per_key), keys * records_per_key, topic, records_per_key)
    session.delete_topic(topic)


@functools.cache
def _varied_batches(keys: int, records_per_key: int) -> list[bytes]:
    records = generate_tuples(keys) * records_per_key
    random.Random(0).shuffle(records)
    return [
        bytes(build_batch(records[first : first + VARIED_BATCH_RECORDS], timestamp=now_ms()))
        for first in range(0, len(records), VARIED_BATCH_RECORDS)
    ]


def _measure(
    session: Session, name: str, batches: list[bytes], records: int, topic: str, records_per_key: int = RECORDS_PER_KEY
) -> None:
    """Fill and roll a log, lower min.cleanable.dirty.ratio to trigger compaction, and time the compaction."""
    logs.create_compacted_topic(session.client, topic)
    logs.fill(session.client, topic, batches, len(batches))
    session.check_record_count(topic, 1, records)
    logs.roll(session.broker, session.client, topic)
    os.sync()
    size = sum(map(len, batches))
    before = session.cpu_seconds()
    started = time.perf_counter()
    logs.start_compaction(session.client, topic)
    eventually(lambda: logs.is_compacted(session.broker, topic), timeout_s=TIMEOUT_S, interval_s=0.005)
    seconds = time.perf_counter() - started
    session.add_sample(name, size / 1e6 / seconds)
    session.add_cpu_sample(name, session.cpu_seconds() - before, records)
    _check(session, topic, size // records_per_key)


def _check(session: Session, topic: str, expected_size: int) -> None:
    """Wait until the log has shrunk to about the expected size."""

    def is_compacted() -> bool:
        files = (session.broker.data_directory / f"{topic}-0").glob("*.log")
        return sum(path.stat().st_size for path in files) < expected_size * 1.1

    eventually(is_compacted, what="compaction to the expected size")
