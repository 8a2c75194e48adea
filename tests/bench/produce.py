"""Measures small pipelined produce requests, and 16 KiB batches against the baseline server."""

import os
import time
from pathlib import Path

from tests.bench import baseline, records
from tests.bench.load import MEBIBYTE, PinnedBroker, Result, connect, send_pipelined
from tests.support import batches
from tests.support.batches import Record
from tests.support.raw_client import RawClient, produce_values

VERSION = 9
SMALL_REQUESTS = 60_000
SMALL_REQUESTS_PER_SEND = 50
SMALL_MAX_IN_FLIGHT = 8
LARGE_BATCH_BYTES = 16384
LARGE_BYTES = 256 * MEBIBYTE
LARGE_REQUESTS_PER_SEND = 4
LARGE_MAX_IN_FLIGHT = 4


def run(directory: Path, rounds: int) -> list[Result]:
    """Measure on a fresh broker."""
    broker = PinnedBroker(directory / "produce")
    broker.start()
    try:
        with RawClient((broker.host, broker.port)) as client:
            results = [_measure_small_requests(client, rounds)]
            for name, count, size in (("16 x 1 KiB", 16, 1024), ("160 x 100 B", 160, 100)):
                results += _measure_large_batches(client, directory, rounds, name, _batch_of(count, size))
            return results + _measure_large_batches(client, directory, rounds, "varied records", _varied_batch())
    finally:
        broker.close()


def _measure_small_requests(client: RawClient, rounds: int) -> Result:
    batch = batches.build([Record(os.urandom(100), timestamp=int(time.time() * 1000))])
    samples = []
    for number in range(rounds):
        topic = f"small-{number:02}"
        client.create_topic(topic)
        frame, response_size = _frame(client, topic, batch)
        blocks = [frame * SMALL_REQUESTS_PER_SEND] * (SMALL_REQUESTS // SMALL_REQUESTS_PER_SEND)
        seconds = _time_requests(client.address, blocks, response_size * SMALL_REQUESTS_PER_SEND, SMALL_MAX_IN_FLIGHT)
        assert client.end_offset(topic) == SMALL_REQUESTS + 1
        samples.append(SMALL_REQUESTS / seconds)
        client.delete_topic(topic)
    return Result("produce, 1 record of 100 B, pipelined", "req/s", samples, ">= 30,000")


def _measure_large_batches(client: RawClient, directory: Path, rounds: int, name: str, batch: bytes) -> list[Result]:
    count = LARGE_BYTES // len(batch) // LARGE_REQUESTS_PER_SEND * LARGE_REQUESTS_PER_SEND
    megabytes = count * len(batch) / 1e6
    broker_result, baseline_result = [], []
    for number in range(rounds):
        topic = f"large-{number:02}"
        client.create_topic(topic)
        frame, response_size = _frame(client, topic, batch)
        blocks = [frame * LARGE_REQUESTS_PER_SEND] * (count // LARGE_REQUESTS_PER_SEND)
        broker_result.append(
            megabytes
            / _time_requests(client.address, blocks, response_size * LARGE_REQUESTS_PER_SEND, LARGE_MAX_IN_FLIGHT)
        )
        assert client.end_offset(topic) == (count + 1) * batches.parse(batch)[0].count
        client.delete_topic(topic)
        target = directory / "bare.log"
        serve = baseline.receive_check_write([target], [frame.index(batch) - 4], bytes(response_size))
        with baseline.run_server(serve) as address:
            baseline_result.append(
                megabytes
                / _time_requests(address, blocks, response_size * LARGE_REQUESTS_PER_SEND, LARGE_MAX_IN_FLIGHT)
            )
    ratios = [
        100 * broker_value / baseline_value
        for broker_value, baseline_value in zip(broker_result, baseline_result, strict=True)
    ]
    return [
        Result(f"produce, 16 KiB batches of {name}", "MB/s", broker_result, ">= 400, or the ratio"),
        Result("  baseline: receive, CRC, write", "MB/s", baseline_result),
        Result("  ratio", "%", ratios, ">= 60"),
    ]


def _batch_of(count: int, size: int) -> bytes:
    """Build a batch of at most 16 KiB with `count` records of about `size` bytes."""
    now = int(time.time() * 1000)
    value = (LARGE_BATCH_BYTES - batches.HEADER_SIZE) // count - 9
    return batches.build([Record(os.urandom(min(size, value)), timestamp=now) for _ in range(count)])


def _varied_batch() -> bytes:
    """Build a batch of about 16 KiB whose keys and values together average about 100 bytes."""
    now = int(time.time() * 1000)
    return batches.build(
        [Record(item.value[: len(item.value) * 9 // 20], key=item.key, timestamp=now) for item in records.generate(148)]
    )


def _frame(client: RawClient, topic: str, batch: bytes) -> tuple[bytes, int]:
    """Produce once and return the request frame and the response size including its prefix."""
    _, frame = client.frame("produce", VERSION, **produce_values(topic, {0: batch}, acks=1))
    client.socket.sendall(frame)
    response = client.receive_frame()
    assert client.end_offset(topic) == batches.parse(batch)[0].count, "the first produce request failed"
    return frame, len(response) + 4


def _time_requests(address: tuple[str, int], blocks: list[bytes], response_size: int, max_in_flight: int) -> float:
    with connect(address) as connection:
        return send_pipelined(connection, blocks, lambda _: response_size, max_in_flight)
