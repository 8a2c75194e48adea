"""Measures 1 MiB fetches from the page cache against a sendfile baseline on the same file.

The file must be the same, because the write pattern determines the page layout and thus the cost of sending.
"""

import struct
import time
from pathlib import Path

from tests.bench import baseline
from tests.bench.load import MEBIBYTE, PinnedBroker, Result, connect, send_pipelined
from tests.support import batches
from tests.support.batches import Record
from tests.support.raw_client import RawClient, fetch_row, fetch_values, produce_values

VERSION = 11
CHUNKS = 256
BATCHES_PER_CHUNK = 64
PASSES = 4
IN_FLIGHT_LABELS = {1: "one in flight", 2: "two in flight"}


def run(directory: Path, rounds: int) -> list[Result]:
    """Fill one partition, then read it repeatedly from the page cache."""
    broker = PinnedBroker(directory / "fetch")
    broker.start()
    try:
        with RawClient((broker.host, broker.port)) as client:
            _fill(client)
            frames, sizes = _build_requests(client)
            segment = broker.data_directory / "warm-0" / "00000000000000000000.log"
            return [
                result
                for max_in_flight in IN_FLIGHT_LABELS
                for result in _compare(client, segment, rounds, frames, sizes, max_in_flight=max_in_flight)
            ]
    finally:
        broker.close()


def _fill(client: RawClient) -> None:
    client.create_topic("warm")
    now = int(time.time() * 1000)
    batch = batches.of_size(MEBIBYTE // BATCHES_PER_CHUNK)
    record = Record(batches.parse(batch)[0].records()[0].value, timestamp=now)
    batch = batches.build([record])
    assert len(batch) == MEBIBYTE // BATCHES_PER_CHUNK
    for _ in range(CHUNKS * BATCHES_PER_CHUNK // 16):
        for _ in range(16):
            client.send("produce", 9, **produce_values("warm", {0: batch}, acks=1))
        for _ in range(16):
            assert client.receive("produce", 9)[1].responses[0].partition_responses[0].error_code == 0


def _build_requests(client: RawClient) -> tuple[list[bytes], list[int]]:
    """Return an encoded request and its response size for each chunk."""
    frames, sizes = [], []
    for chunk in range(CHUNKS):
        row = fetch_row(0, chunk * BATCHES_PER_CHUNK, partition_max_bytes=MEBIBYTE)
        values = fetch_values([{"topic": "warm", "partitions": [row]}], version=VERSION, max_bytes=MEBIBYTE)
        _, frame = client.frame("fetch", VERSION, **values)
        client.socket.sendall(frame)
        sizes.append(len(client.receive_frame()) + 4)
        frames.append(frame)
    assert min(sizes) > MEBIBYTE, "a response is smaller than a chunk"
    return frames, sizes


def _compare(
    client: RawClient, segment: Path, rounds: int, frames: list[bytes], sizes: list[int], *, max_in_flight: int
) -> list[Result]:
    header = struct.pack(">i", sizes[0] - 4) + bytes(sizes[0] - MEBIBYTE - 4)
    megabytes = PASSES * CHUNKS * MEBIBYTE / 1e6
    broker_rates, baseline_rates = [], []
    for _ in range(rounds):
        with connect(client.address) as connection:
            broker_rates.append(
                megabytes
                / send_pipelined(connection, frames * PASSES, lambda index: sizes[index % CHUNKS], max_in_flight)
            )
        serve = baseline.send_files([segment], len(frames[0]), header, MEBIBYTE)
        with baseline.run_server(serve) as address, connect(address) as connection:
            baseline_rates.append(
                megabytes / send_pipelined(connection, frames * PASSES, lambda _: sizes[0], max_in_flight)
            )
    ratios = [
        100 * broker_rate / baseline_rate
        for broker_rate, baseline_rate in zip(broker_rates, baseline_rates, strict=True)
    ]
    return [
        Result(f"fetch, 1 MiB, {IN_FLIGHT_LABELS[max_in_flight]}", "MB/s", broker_rates),
        Result("  baseline: sendfile", "MB/s", baseline_rates),
        Result("  ratio", "%", ratios, ">= 70"),
    ]
