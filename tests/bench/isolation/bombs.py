"""Isolation scenarios with decompression bombs: when they are produced, searched, displayed and compacted."""

import contextlib
from typing import Any

from tests.bench.harness import process
from tests.bench.harness.requests import now_ms
from tests.bench.isolation.run import Run
from tests.support.clients.raw_client import eventually, produce_values
from tests.support.clients.wire import Struct
from tests.support.faults.bombs import SHAPES, build_bomb
from tests.support.formats import batches

PROPERTIES = {"message.max.bytes": str(16 << 20), "log.cleaner.backoff.ms": "200"}
"""The higher size limit lets every codec reach the decompression limit."""
CONNECTIONS = 8
SIZES = {"value": 60_000_000, "headers": 60_000_000, "records": 20_000_000}


def _send_concurrently(run: Run, count: int, api: str, version: int, **values: Any) -> list[Struct]:
    with contextlib.ExitStack() as stack:
        clients = [stack.enter_context(run.connect()) for _ in range(count)]
        for client in clients:
            client.versions()  # waits until the connection is accepted
        _, frame = clients[0].frame(api, version, **values)
        for client in clients:
            client.socket.sendall(frame)
        return [client.receive(api, version)[1] for client in clients]


def _produce(run: Run, count: int, topic: str, batch: bytes) -> None:
    responses = _send_concurrently(run, count, "produce", 9, **produce_values(topic, {0: batch}))
    run.outcome = f"error codes { {response.responses[0].partition_responses[0].error_code for response in responses} }"


def bombs(codec_name: str, run: Run) -> None:
    """Load the broker with bombs of every shape in one codec."""
    codec = batches.CODECS[codec_name]
    with run.connect() as client:
        client.create_topic("strict", message_timestamp_before_max_ms="0")
        for shape in SHAPES:
            bomb, label = build_bomb(shape, codec, SIZES[shape]), f"{codec_name} {shape}"
            client.create_topic(shape, delivery_mode="scheduled")
            with run.measure(f"{label}, {len(bomb)} bytes, {CONNECTIONS} producers"):
                _produce(run, CONNECTIONS, shape, bomb)
            with run.measure(f"{label}, rejected timestamps"):
                _produce(run, 2, "strict", bomb)
            with run.measure(f"{label}, {CONNECTIONS} timestamp searches, scheduled delivery and console"):
                topics = [{"name": shape, "partitions": [{"partition_index": 0, "timestamp": -3}]}]
                responses = _send_concurrently(run, CONNECTIONS, "list_offsets", 7, replica_id=-1, topics=topics)
                assert all(response.topics[0].partitions[0].offset > 0 for response in responses)
                assert client.fetch(shape, 0, max_bytes=1, max_wait_ms=30_000).records
                assert run.attacker.http(f"/topics/{shape}").status == 200
            with run.measure(f"{label}, compaction"):
                _compact(run, f"compacted-{shape}", bomb)
        for size in (70_000, 1_000_000, 3_000_000):  # for the event loop, the CPU pool and the serial executor
            bomb = build_bomb("headers", codec, size)
            with run.measure(f"{codec_name} headers that expand to {size} bytes, 300 producers"):
                _produce(run, 300, "headers", bomb)


def large_batches(run: Run) -> None:
    """Produce the largest possible batches, as they are and compressed, to topics that store them uncompressed."""
    configs = {"compression_type": "uncompressed", "max_message_bytes": str(1 << 30)}
    for preallocate in ("false", "true"):
        topic = f"preallocate-{preallocate}"
        with run.connect() as client:
            client.create_topic(topic, preallocate=preallocate, **configs)
        for codec, count in ((batches.CODECS["zstd"], 4), (0, 1)):
            batch = batches.from_values(bytes(99 << 20), timestamp=now_ms(), codec=codec)
            with run.measure(f"99 MiB sent as {len(batch)} bytes, {count} producers, {topic}"):
                _produce(run, count, topic, batch)


def _compact(run: Run, topic: str, bomb: bytes) -> None:
    pid, peaks = run.broker.pid, [0.0]
    with run.connect() as client:
        client.create_topic(topic, cleanup_policy="compact", segment_ms="1")
        client.append(topic, bomb)
        client.append(topic, batches.build([batches.Record(key=b"roll", timestamp=now_ms() + 1000)]))

        def is_compacted() -> bool:
            peaks.extend(process.peak_megabytes(child) for child in process.tree(pid) if child != pid)
            return batches.parse(client.fetch(topic, 0).records)[0].count == 2

        eventually(is_compacted, timeout_s=120, interval_s=0.1)
    run.outcome = f"cleaner peak {max(peaks):.0f} MB"
