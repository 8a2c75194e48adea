"""The default benchmark suite: single-core throughput relative to a baseline server, in alternating rounds.

`make bench` compares the results with `ratios.json`, and `make bench ARGS=--record` updates that file. A run takes
about a minute.
"""

from __future__ import annotations

import datetime
import os
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from tests.bench import baseline
from tests.bench.kafka import machine
from tests.bench.load import MEBIBYTE, PinnedBroker, connect, send_pipelined
from tests.bench.stored import HEADING, Spread, StoredRatios, compute_spread, decode, encode, format_comparison
from tests.support import batches
from tests.support.batches import Record
from tests.support.broker import ROOT
from tests.support.raw_client import RawClient, fetch_row, fetch_values, produce_values

FILE = Path(__file__).with_name("ratios.json")
COMMAND = "make bench ARGS=--record"
PRODUCE_VERSION = 9
FETCH_VERSION = 11
BATCH_BYTES = 16 * 1024
READ_PARTITIONS = 16
PARTITION_BYTES = 8 * MEBIBYTE
"""Size of each partition that the fetch workloads read repeatedly."""
FETCHED_BYTES = 512 * MEBIBYTE
"""Bytes fetched per round."""


class Workload(NamedTuple):
    """A workload's requests and its baseline server."""

    name: str
    blocks: Sequence[bytes]
    response_sizes: Sequence[int]
    max_in_flight: int
    create_baseline: Callable[[Path], baseline.ConnectionHandler]
    """Creates the baseline handler, given a scratch directory."""

    def seconds(self, address: tuple[str, int]) -> float:
        """Send all requests over a new connection and return the elapsed seconds."""
        sizes = self.response_sizes
        with connect(address) as connection:
            return send_pipelined(connection, self.blocks, lambda index: sizes[index % len(sizes)], self.max_in_flight)


def run(directory: Path, rounds: int, *, is_recorded: bool) -> None:
    """Measure the ratios, print them next to the stored values, and optionally store them."""
    stored = decode(FILE.read_text(encoding="utf-8")) if FILE.exists() else StoredRatios({}, {})
    for name, value in stored.environment.items():
        print(f"stored {name}: {value}")
    print(HEADING)
    ratios: dict[str, Spread] = {}
    broker = PinnedBroker(directory / "broker")
    broker.start()
    try:
        with RawClient((broker.host, broker.port)) as client:
            for workload in _create_workloads(client, broker.data_directory):
                ratios[workload.name] = compute_spread(
                    [_ratio(workload, client.address, directory) for _ in range(rounds)]
                )
                print(
                    format_comparison(workload.name, ratios[workload.name], stored.ratios.get(workload.name)),
                    flush=True,
                )
    finally:
        broker.close()
    if is_recorded:
        FILE.write_text(encode(StoredRatios(_describe_environment(), ratios)), encoding="utf-8")
        print(f"stored in {FILE.relative_to(ROOT)}")


def _ratio(workload: Workload, broker: tuple[str, int], directory: Path) -> float:
    broker_seconds = workload.seconds(broker)
    with baseline.run_server(workload.create_baseline(directory)) as address:
        return 100 * workload.seconds(address) / broker_seconds


def _create_workloads(client: RawClient, data: Path) -> Iterator[Workload]:
    single_record = _batch(1, 100)
    yield _produce(
        client, "1 record/request, pipelined", {0: single_record}, 40_000, requests_per_send=50, max_in_flight=8
    )
    yield _produce(
        client, "1 record/request, one in flight", {0: single_record}, 8_000, requests_per_send=1, max_in_flight=1
    )
    full = _batch(16, 1024)
    yield _produce(client, "16 KiB batches", {0: full}, 6_000, requests_per_send=4, max_in_flight=4)
    yield _produce(client, "64 KiB batches", {0: _batch(64, 1024)}, 1_500, requests_per_send=1, max_in_flight=4)
    yield _produce(client, "12 partitions/request, 16 KiB each", dict.fromkeys(range(12), full), 500, max_in_flight=2)
    yield _produce(client, "lz4, 16 KiB batches of 100 B", {0: _batch(400, 100, batches.LZ4)}, 3_000, max_in_flight=4)
    _fill(client, full)
    yield _fetch(client, data, "fetch, 1 MiB from one partition", [0], full, MEBIBYTE)
    yield _fetch(client, data, "fetch, 64 KiB from each of 16 partitions", range(READ_PARTITIONS), full, MEBIBYTE // 16)


def _batch(count: int, size: int, codec: int = batches.NONE) -> bytes:
    """Build a batch of `size`-byte records whose values are half random and half zeros."""
    now = int(time.time() * 1000)
    value_size = min(size, (BATCH_BYTES * max(1, count * size // BATCH_BYTES) - batches.HEADER_SIZE) // count) - 9
    values = [os.urandom(value_size // 2) + bytes(value_size - value_size // 2) for _ in range(count)]
    return batches.build([Record(value, timestamp=now) for value in values], codec=codec)


def _produce(
    client: RawClient,
    name: str,
    batches_by_partition: dict[int, bytes],
    count: int,
    *,
    requests_per_send: int = 1,
    max_in_flight: int,
) -> Workload:
    topic = f"load-{sum(map(ord, name))}"
    client.create_topic(topic, len(batches_by_partition))
    _, frame = client.frame("produce", PRODUCE_VERSION, **produce_values(topic, batches_by_partition, acks=1))
    client.socket.sendall(frame)
    response = client.receive_frame()
    assert client.end_offset(topic) == batches.parse(batches_by_partition[0])[0].count, (
        "the first produce request failed"
    )
    positions, position = [], 0
    for batch in batches_by_partition.values():
        position = frame.index(batch, position)
        positions.append(position - 4)
        position += len(batch)
    size = len(response) + 4
    return Workload(
        f"produce, {name}",
        [frame * requests_per_send] * (count // requests_per_send),
        [size * requests_per_send],
        max_in_flight,
        lambda directory: baseline.receive_check_write(
            [directory / f"bare-{index}" for index in batches_by_partition], positions, bytes(size)
        ),
    )


def _fill(client: RawClient, batch: bytes) -> None:
    client.create_topic("read", READ_PARTITIONS)
    values = produce_values("read", dict.fromkeys(range(READ_PARTITIONS), batch))
    for _ in range(PARTITION_BYTES // BATCH_BYTES):
        client.request("produce", PRODUCE_VERSION, **values)


def _fetch(
    client: RawClient, data: Path, name: str, partitions: Sequence[int], batch: bytes, chunk_bytes: int
) -> Workload:
    """Build a sequential fetch workload and a baseline that sends the same number of bytes."""
    count = chunk_bytes // BATCH_BYTES
    step = count * batches.parse(batch)[0].count
    frames, sizes = [], []
    for offset in range(0, client.end_offset("read"), step):
        rows = [fetch_row(partition, offset, partition_max_bytes=chunk_bytes) for partition in partitions]
        values = fetch_values([{"topic": "read", "partitions": rows}], version=FETCH_VERSION)
        _, frame = client.frame("fetch", FETCH_VERSION, **values)
        client.socket.sendall(frame)
        frames.append(frame)
        sizes.append(len(client.receive_frame()) + 4)
    assert len(set(sizes)) == 1, "fetch responses differ in size"
    read = count * len(batch)
    header = bytes(sizes[0] - read * len(partitions))
    files = [data / f"read-{partition}" / "00000000000000000000.log" for partition in partitions]
    return Workload(
        name,
        frames * (FETCHED_BYTES // sizes[0] // len(frames)),
        sizes,
        1,
        lambda _: baseline.send_files(files, len(frames[0]), header, read),
    )


def _describe_environment() -> dict[str, str]:
    return {
        "command": COMMAND,
        "commit": machine.commit(),
        "date": datetime.datetime.now(datetime.UTC).date().isoformat(),
        "machine": f"{machine.processor()}, {machine.kernel()}, {machine.python()}",
        "code": machine.compilation_mode(),
    }
