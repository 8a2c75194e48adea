"""Measures compaction throughput in MB/s for a log with eight records per key."""

import os
import time

from odradek.protocol.records.builder import build_batch
from tests.bench.kafka.session import Session
from tests.bench.load import MEBIBYTE, connect, send_pipelined
from tests.bench.members import frame
from tests.support.raw_client import RawClient, eventually, produce_values

PROPERTIES = {"log.cleaner.backoff.ms": "100"}
"""A short cleaner backoff, so that the measurement excludes scheduling delay."""
LOG_BYTES = 256 * MEBIBYTE
BATCH_RECORDS = 900
RECORDS_PER_KEY = 8
PRODUCE_VERSION = 9
TIMEOUT_S = 120.0
_TOPIC_RESOURCE = 2
_SET = 0


def run(session: Session, name: str) -> None:
    """Fill and roll a log, lower min.cleanable.dirty.ratio to trigger compaction, and time the compaction."""
    config = {"cleanup.policy": "compact", "min.cleanable.dirty.ratio": "1.0"}
    session.client.create_topic(name, **config)
    size, records = _fill(session, name)
    checkpoint = session.broker.data_directory / "cleaner-offset-checkpoint"
    before = session.cpu_seconds()
    started = time.perf_counter()
    _set_topic_config(session.client, name, "min.cleanable.dirty.ratio", "0.01")
    eventually(
        lambda: f"\n{name} 0 " in checkpoint.read_text(),
        timeout_s=TIMEOUT_S,
        interval_s=0.005,
        what="compaction to finish",
    )
    seconds = time.perf_counter() - started
    session.add_sample(name, size / 1e6 / seconds)
    session.add_cpu_sample(name, session.cpu_seconds() - before, records)
    _check(session, name, size)


def _fill(session: Session, topic: str) -> tuple[int, int]:
    """Fill and roll the log, and return the cleanable bytes and records."""
    now = int(time.time() * 1000)
    frames = []
    size = 0
    for number in range(session.scaled(LOG_BYTES // (RECORDS_PER_KEY * BATCH_RECORDS * 1000))):
        value = os.urandom(980)
        records = [(b"key-%08d" % (number * BATCH_RECORDS + item), value) for item in range(BATCH_RECORDS)]
        batch = bytes(build_batch(records, timestamp=now))
        size += len(batch) * RECORDS_PER_KEY
        frames.append(frame("produce", PRODUCE_VERSION, **produce_values(topic, {0: batch}, acks=1)))
    client = session.client
    client.socket.sendall(frames[0])
    response_size = len(client.receive_frame()) + 4
    with connect(client.address) as connection:
        send_pipelined(connection, (frames * RECORDS_PER_KEY)[1:], lambda _: response_size, 4)
    session.check_record_count(topic, 1, len(frames) * RECORDS_PER_KEY * BATCH_RECORDS)
    _set_topic_config(client, topic, "segment.ms", "1")
    last = bytes(build_batch([(b"last", b"")], timestamp=now + 60_000))
    session.client.append(topic, last)
    return size, len(frames) * RECORDS_PER_KEY * BATCH_RECORDS


def _check(session: Session, topic: str, size: int) -> None:
    """Wait until the log has shrunk to about 1/8 of its original size."""

    def is_compacted() -> bool:
        files = (session.broker.data_directory / f"{topic}-0").glob("*.log")
        return sum(path.stat().st_size for path in files) < size / RECORDS_PER_KEY * 1.1

    eventually(is_compacted, what="compaction to 1/8 of the log size")


def _set_topic_config(client: RawClient, topic: str, name: str, value: str) -> None:
    change = {"name": name, "config_operation": _SET, "value": value}
    resource = {"resource_type": _TOPIC_RESOURCE, "resource_name": topic, "configs": [change]}
    response = client.request("incremental_alter_configs", 1, resources=[resource], validate_only=False)
    assert all(item.error_code == 0 for item in response.responses), response
