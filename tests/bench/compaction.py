"""Measures compaction throughput for a 1 GiB log and its effect on produce latency for another partition.

The steady load runs once with an idle cleaner and once during cleaning. The broker and its cleaner process share one
core, which is the worst case of a fully loaded machine.
"""

import os
import re
import time
import urllib.request
from collections.abc import Callable
from pathlib import Path

from odradek.protocol.records.builder import build_batch
from tests.bench import steady
from tests.bench.load import MEBIBYTE, PinnedBroker, Result, connect, send_pipelined
from tests.support.batches import Record
from tests.support.batches import build as build_small
from tests.support.raw_client import RawClient, eventually, produce_values

VERSION = 9
LOG_BYTES = 1024 * MEBIBYTE
BATCH_RECORDS = 900
DISTINCT_BATCHES = 128
"""Each batch is written eight times, so compaction shrinks the log to 1/8 of its size."""
IDLE_SECONDS = 10
TOPIC_RESOURCE = 2
SET = 0


def run(directory: Path, rounds: int) -> list[Result]:
    """Measure on a fresh broker."""
    broker = PinnedBroker(directory / "compaction")
    broker.properties["log.cleaner.backoff.ms"] = "100"
    broker.start()
    speed: list[float] = []
    idle: dict[str, list[float]] = {"p50": [], "p99": [], "max": []}
    busy: dict[str, list[float]] = {"p50": [], "p99": [], "max": []}
    try:
        with RawClient((broker.host, broker.port), timeout_s=60) as client:
            for number in range(min(rounds, 3)):
                _round(broker, client, f"round-{number}", speed, idle, busy)
    finally:
        broker.close()
    ratio = [100 * loaded / alone for loaded, alone in zip(busy["p99"], idle["p99"], strict=True)]
    return [
        Result("compaction, 1 KiB records, 1 GiB", "MB/s", speed, ">= 40"),
        *(Result(f"1,000 req/s while idle, {name}", "ms", samples) for name, samples in idle.items()),
        *(Result(f"1,000 req/s while compacting, {name}", "ms", samples) for name, samples in busy.items()),
        Result("  p99 while compacting, relative to idle", "%", ratio, "<= 200"),
    ]


def _round(
    broker: PinnedBroker,
    client: RawClient,
    name: str,
    speed: list[float],
    idle: dict[str, list[float]],
    busy: dict[str, list[float]],
) -> None:
    compacted_topic, load_topic = f"{name}-log", f"{name}-other"
    client.create_topic(compacted_topic, **{"cleanup.policy": "compact", "min.cleanable.dirty.ratio": "1.0"})
    client.create_topic(load_topic)
    size = _fill(client, compacted_topic)
    frame, response_size = steady.prepare_request(
        client, load_topic, build_small([Record(os.urandom(100), timestamp=_now_ms())])
    )
    with connect(client.address) as connection:
        steady.run(connection, frame, response_size, steady.for_seconds(1))  # warm-up
        steady.record_percentiles(idle, steady.run(connection, frame, response_size, steady.for_seconds(IDLE_SECONDS)))
        before = _metric(broker, "odradek_log_cleaner_seconds_total")
        passes = _metric(broker, "odradek_log_cleaner_passes_total")
        _set_topic_config(client, compacted_topic, "min.cleanable.dirty.ratio", "0.01")
        eventually(lambda: _metric(broker, "odradek_log_cleaner_running"), what="compaction to start")
        steady.record_percentiles(
            busy, steady.run(connection, frame, response_size, _until_cleaned(broker, compacted_topic))
        )
    eventually(
        lambda: _metric(broker, "odradek_log_cleaner_passes_total") == passes + 1,
        what="exactly one cleaning pass",
    )
    speed.append(size / 1e6 / (_metric(broker, "odradek_log_cleaner_seconds_total") - before))
    for topic in (compacted_topic, load_topic):
        client.delete_topic(topic)


def _fill(client: RawClient, topic: str) -> int:
    """Fill the log, roll it so that all of it is cleanable, and return its size in bytes."""
    now = _now_ms()
    frames = []
    for number in range(DISTINCT_BATCHES):
        value = os.urandom(990)
        records = [(b"key-%08d" % (number * BATCH_RECORDS + item), value) for item in range(BATCH_RECORDS)]
        batch = bytes(build_batch(records, timestamp=now))
        _, frame = client.frame("produce", VERSION, **produce_values(topic, {0: batch}, acks=1))
        frames.append(frame)
    size = len(frames[0])
    count = LOG_BYTES // size
    client.socket.sendall(frames[0])
    response_size = len(client.receive_frame()) + 4
    with connect(client.address) as connection:
        send_pipelined(connection, [frames[at % DISTINCT_BATCHES] for at in range(count)], lambda _: response_size, 4)
    _set_topic_config(client, topic, "segment.ms", "1")
    eventually(lambda: _roll(client, topic), what="a new segment")
    return count * size


def _roll(client: RawClient, topic: str) -> bool:
    client.append(topic, build_small([Record(b"v", key=b"k", timestamp=_now_ms() + 1_000)]))
    return True


def _until_cleaned(broker: PinnedBroker, topic: str) -> Callable[[], bool]:
    """Return a predicate that checks the cleaner checkpoint file, which is cheaper than querying the broker."""
    checkpoint = broker.data_directory / "cleaner-offset-checkpoint"
    return lambda: checkpoint.exists() and f"\n{topic} 0 " in checkpoint.read_text()


def _set_topic_config(client: RawClient, topic: str, name: str, value: str) -> None:
    change = {"name": name, "config_operation": SET, "value": value}
    resource = {"resource_type": TOPIC_RESOURCE, "resource_name": topic, "configs": [change]}
    response = client.request("incremental_alter_configs", 1, resources=[resource], validate_only=False)
    assert all(item.error_code == 0 for item in response.responses), response


def _metric(broker: PinnedBroker, name: str) -> float:
    with urllib.request.urlopen(f"http://{broker.host}:{broker.http_port}/metrics", timeout=60) as response:
        text = response.read().decode()
    found = re.search(rf"^{name} (\S+)$", text, re.MULTILINE)
    assert found is not None, name
    return float(found[1])


def _now_ms() -> int:
    return int(time.time() * 1000)
