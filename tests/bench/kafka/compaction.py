"""Measures compaction throughput in MB/s."""

import functools
import os
import random
import time

from odradek.protocol.records.builder import build_batch
from tests.bench.kafka.session import Session
from tests.bench.load import MEBIBYTE, connect, send_pipelined
from tests.bench.members import frame
from tests.bench.records import generate
from tests.support.raw_client import RawClient, eventually, produce_values

PROPERTIES = {"log.cleaner.backoff.ms": "100"}
"""A short cleaner backoff, so that the measurement excludes scheduling delay."""
LOG_BYTES = 256 * MEBIBYTE
BATCH_RECORDS = 900
RECORDS_PER_KEY = 8
VARIED_RECORDS = 1_000_000
VARIED_BATCH_RECORDS = 200
PRODUCE_VERSION = 9
TIMEOUT_S = 120.0
_TOPIC_RESOURCE = 2
_SET = 0


def run(session: Session, name: str) -> None:
    """Compact records of equal size, where each batch is either retained or removed as a whole."""
    batches = []
    for number in range(session.scaled(LOG_BYTES // (RECORDS_PER_KEY * BATCH_RECORDS * 1000))):
        value = os.urandom(980)
        records = [(b"key-%08d" % (number * BATCH_RECORDS + item), value) for item in range(BATCH_RECORDS)]
        batches.append(bytes(build_batch(records, timestamp=int(time.time() * 1000))))
    _measure(session, name, batches * RECORDS_PER_KEY, len(batches) * RECORDS_PER_KEY * BATCH_RECORDS, name)


def run_varied(session: Session, name: str, records_per_key: int = RECORDS_PER_KEY) -> None:
    """Compact varied records whose keys are in random order, so that batches must be rewritten."""
    keys = session.scaled(VARIED_RECORDS // records_per_key)
    topic = f"{name}-{time.monotonic_ns()}"  # the cleaner checkpoint may still list an earlier round's topic
    _measure(session, name, _varied_batches(keys, records_per_key), keys * records_per_key, topic, records_per_key)
    session.delete_topic(topic)


@functools.cache
def _varied_batches(keys: int, records_per_key: int) -> list[bytes]:
    records = [
        (record.key, record.value, [(name.decode(), value) for name, value in record.headers])
        for record in generate(keys)
    ] * records_per_key
    random.Random(0).shuffle(records)
    return [
        bytes(build_batch(records[first : first + VARIED_BATCH_RECORDS], timestamp=int(time.time() * 1000)))
        for first in range(0, len(records), VARIED_BATCH_RECORDS)
    ]


def _measure(
    session: Session, name: str, batches: list[bytes], records: int, topic: str, records_per_key: int = RECORDS_PER_KEY
) -> None:
    """Fill and roll a log, lower min.cleanable.dirty.ratio to trigger compaction, and time the compaction."""
    config = {"cleanup.policy": "compact", "min.cleanable.dirty.ratio": "1.0"}
    session.client.create_topic(topic, **config)
    _fill(session, topic, batches, records)
    os.sync()
    size = sum(map(len, batches))
    checkpoint = session.broker.data_directory / "cleaner-offset-checkpoint"
    before = session.cpu_seconds()
    started = time.perf_counter()
    _set_topic_config(session.client, topic, "min.cleanable.dirty.ratio", "0.01")
    eventually(
        lambda: f"\n{topic} 0 " in checkpoint.read_text(),
        timeout_s=TIMEOUT_S,
        interval_s=0.005,
        what="compaction to finish",
    )
    seconds = time.perf_counter() - started
    session.add_sample(name, size / 1e6 / seconds)
    session.add_cpu_sample(name, session.cpu_seconds() - before, records)
    _check(session, topic, size // records_per_key)


def _fill(session: Session, topic: str, batches: list[bytes], records: int) -> None:
    """Fill and roll the log."""
    now = int(time.time() * 1000)
    frames = [frame("produce", PRODUCE_VERSION, **produce_values(topic, {0: batch}, acks=1)) for batch in batches]
    client = session.client
    client.socket.sendall(frames[0])
    response_size = len(client.receive_frame()) + 4
    with connect(client.address) as connection:
        send_pipelined(connection, frames[1:], lambda _: response_size, 4)
    session.check_record_count(topic, 1, records)
    _set_topic_config(client, topic, "segment.ms", "1")
    last = bytes(build_batch([(b"last", b"")], timestamp=now + 60_000))

    def roll() -> bool:  # Kafka applies the config asynchronously
        client.append(topic, last)
        return len(list((session.broker.data_directory / f"{topic}-0").glob("*.log"))) > 1

    eventually(roll, what="a new segment")


def _check(session: Session, topic: str, expected_size: int) -> None:
    """Wait until the log has shrunk to about the expected size."""

    def is_compacted() -> bool:
        files = (session.broker.data_directory / f"{topic}-0").glob("*.log")
        return sum(path.stat().st_size for path in files) < expected_size * 1.1

    eventually(is_compacted, what="compaction to the expected size")


def _set_topic_config(client: RawClient, topic: str, name: str, value: str) -> None:
    change = {"name": name, "config_operation": _SET, "value": value}
    resource = {"resource_type": _TOPIC_RESOURCE, "resource_name": topic, "configs": [change]}
    response = client.request("incremental_alter_configs", 1, resources=[resource], validate_only=False)
    assert all(item.error_code == 0 for item in response.responses), response
