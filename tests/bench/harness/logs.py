"""Prepares large logs for compaction and moves."""

import itertools
import os
from collections.abc import Sequence

from odradek.protocol.records.builder import build_batch
from tests.bench.harness.requests import Request, now_ms, produce, produce_frame, send_pipelined
from tests.support.brokers.process import BrokerProcess
from tests.support.clients.admin import set_configs
from tests.support.clients.raw_client import RawClient, eventually

BATCH_RECORDS = 900
CLEANER_PROPERTIES = {"log.cleaner.backoff.ms": "100"}
"""A short cleaner backoff, so that a measurement excludes scheduling delay."""


def build_keyed_batch(number: int, value_bytes: int = 990) -> bytes:
    """Build a batch of about 900 kB. Batches with different numbers have different keys."""
    value = os.urandom(value_bytes)
    records = [(b"key-%08d" % (number * BATCH_RECORDS + index), value) for index in range(BATCH_RECORDS)]
    return bytes(build_batch(records, timestamp=now_ms()))


def fill(client: RawClient, topic: str, batches: Sequence[bytes], count: int) -> None:
    """Append `count` batches to the first partition, repeating the given ones as necessary."""
    response_size = produce(client, topic, {0: batches[0]}).response_size
    requests = [Request(produce_frame(topic, {0: batch}), response_size) for batch in batches]
    send_pipelined(client.address, list(itertools.islice(itertools.cycle(requests), 1, count)), 4)


def create_compacted_topic(client: RawClient, topic: str) -> None:
    """Create a topic that is not compacted until `start_compaction`."""
    client.create_topic(topic, cleanup_policy="compact", min_cleanable_dirty_ratio="1.0")


def roll(broker: BrokerProcess, client: RawClient, topic: str) -> None:
    """Start a new segment, so that all earlier records are cleanable."""
    set_configs(client, topic, segment_ms="1")
    last = bytes(build_batch([(b"last", b"")], timestamp=now_ms() + 60_000))

    def has_rolled() -> bool:  # Kafka applies the config asynchronously
        client.append(topic, last)
        return len(list(broker.data_directory.glob(f"{topic}-0/*.log"))) > 1

    eventually(has_rolled, what="a new segment")


def start_compaction(client: RawClient, topic: str) -> None:
    set_configs(client, topic, min_cleanable_dirty_ratio="0.01")


def is_compacted(broker: BrokerProcess, topic: str) -> bool:
    """Check the cleaner checkpoint file, which is cheaper than querying the broker."""
    checkpoint = broker.data_directory / "cleaner-offset-checkpoint"
    return checkpoint.exists() and f"\n{topic} 0 " in checkpoint.read_text()
