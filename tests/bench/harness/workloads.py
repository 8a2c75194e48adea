"""Pipelined produce and fetch loads on one connection, and their comparison with a baseline server."""

import contextlib
import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import NamedTuple

from tests.bench.harness import baseline, requests
from tests.bench.harness.bench import Bench, take_turns
from tests.bench.harness.requests import FETCH_VERSION, MIB, Request, now_ms, send_pipelined
from tests.support.brokers.process import BrokerProcess
from tests.support.clients.raw_client import RawClient, fetch_row, fetch_values
from tests.support.formats import batches

BATCH_BYTES = 16 * 1024
READ_TOPIC, READ_PARTITIONS = "read", 16


class Workload(NamedTuple):
    """The requests of one turn, prepared for one broker.

    Attributes:
        serve: A baseline server's handler for the same requests.
        count_stored: For a produce load, returns the number of records in its topic.
    """

    blocks: Sequence[Request]
    max_in_flight: int
    records: int
    megabytes: float
    serve: baseline.ConnectionHandler
    count_stored: Callable[[], int] | None = None

    def send(self, address: tuple[str, int]) -> float:
        """Send all requests and return the elapsed seconds."""
        return send_pipelined(address, self.blocks, self.max_in_flight)

    @contextlib.contextmanager
    def check_stored(self) -> Iterator[None]:
        """Check that a turn within the block has stored its records, because error codes are not decoded."""
        before = self.count_stored and self.count_stored()
        yield
        assert before is None or self.count_stored() == before + self.records, "a produce request failed"

    def run(self, address: tuple[str, int]) -> float:
        """Return the seconds of a checked turn on the broker."""
        with self.check_stored():
            return self.send(address)

    def run_baseline(self) -> float:
        """Return the seconds of a turn on a new baseline server."""
        with baseline.run_server(self.serve) as address:
            return self.send(address)

    def compare_with_baseline(self, address: tuple[str, int], rounds: int) -> list[list[float]]:
        """Return the MB/s of the broker and of the baseline server in each round."""
        return take_turns([partial(self.run, address), self.run_baseline], rounds, lambda run: self.megabytes / run())


def prepare_produce(
    bench: Bench,
    broker: BrokerProcess,
    client: RawClient,
    *,
    batch: Callable[[], bytes],
    count: int,
    max_in_flight: int,
    per_send: int = 1,
    partitions: int = 1,
    topic: str = "",
    configs: Mapping[str, str] = {},
) -> Workload:
    """Create a topic, and prepare `count` requests that each have one batch for every partition."""
    topic, data, count = topic or f"load-{len(client.topic_names()):02}", batch(), bench.scaled(count)
    client.create_topic(topic, partitions, **configs)
    request = requests.produce(client, topic, dict.fromkeys(range(partitions), data))
    positions = [request.frame.index(data)]
    while len(positions) < partitions:
        positions.append(request.frame.index(data, positions[-1] + len(data)))
    files = [broker.directory / f"baseline-{index}" for index in range(partitions)]
    return Workload(
        blocks=request.repeat(count, per_send),
        max_in_flight=max_in_flight,
        records=count * partitions * batches.parse(data)[0].count,
        megabytes=count * partitions * len(data) / 1e6,
        serve=baseline.receive_check_write(files, [at - 4 for at in positions], bytes(request.response_size)),
        count_stored=partial(requests.count_records, client, topic, partitions),
    )


def fill(client: RawClient, topic: str, partitions: int, batch: bytes, count: int) -> None:
    """Create a topic with `count` copies of a batch in each partition."""
    client.create_topic(topic, partitions)
    request = requests.produce(client, topic, dict.fromkeys(range(partitions), batch))
    send_pipelined(client.address, request.repeat(count - 1), 1)


def prepare_fetch(
    broker: BrokerProcess,
    client: RawClient,
    topic: str,
    *,
    partitions: int = 1,
    batches_per_fetch: int,
    total_bytes: int,
    max_in_flight: int = 1,
    per_send: int = 1,
) -> Workload:
    """Prepare repeated passes over a topic of equal batches, which add up to about `total_bytes`.

    The baseline sends the same files, because the write pattern determines the page layout and thus the cost.
    """
    [batch] = batches.parse(client.fetch(topic, 0, partition_max_bytes=1).records)
    chunk_bytes, chunk_records = batches_per_fetch * len(batch.raw), batches_per_fetch * batch.count
    one_pass = []
    for offset in range(0, client.end_offset(topic), chunk_records):
        rows = [fetch_row(partition, offset, partition_max_bytes=chunk_bytes) for partition in range(partitions)]
        values = fetch_values([{"topic": topic, "partitions": rows}], version=FETCH_VERSION)
        one_pass.append(requests.prepare(client, requests.frame("fetch", FETCH_VERSION, **values)))
    [response_size] = {request.response_size for request in one_pass}
    passes = max(round(total_bytes / (chunk_bytes * partitions * len(one_pass) * per_send)), 1)
    chunks = passes * len(one_pass) * per_send * partitions
    files = [broker.data_directory / f"{topic}-{partition}" / f"{0:020}.log" for partition in range(partitions)]
    header = bytes(response_size - chunk_bytes * partitions)
    return Workload(
        blocks=[request.repeat(per_send, per_send)[0] for request in one_pass] * passes,
        max_in_flight=max_in_flight,
        records=chunks * chunk_records,
        megabytes=chunks * chunk_bytes / 1e6,
        serve=baseline.send_files(files, len(one_pass[0].frame), header, chunk_bytes),
    )


def _build_batch(count: int, size: int, codec: int = batches.NONE) -> bytes:
    """Build a batch of `size`-byte records whose values are half random and half zeros."""
    value_size = min(size, (BATCH_BYTES * max(1, count * size // BATCH_BYTES) - batches.HEADER_SIZE) // count) - 9
    values = [os.urandom(value_size // 2) + bytes(value_size - value_size // 2) for _ in range(count)]
    now = now_ms()
    return batches.build([batches.Record(value, timestamp=now) for value in values], codec=codec)


SINGLE_RECORD, FULL_BATCH = partial(_build_batch, 1, 100), partial(_build_batch, 16, 1024)
Preparation = Callable[[Bench, BrokerProcess, RawClient], Workload]


def produce_load(batch: Callable[[], bytes], count: int, **options: int) -> Preparation:
    return partial(prepare_produce, batch=batch, count=count, **options)


def _fetch_load(partitions: int) -> Preparation:
    def prepare(bench: Bench, broker: BrokerProcess, client: RawClient) -> Workload:
        if READ_TOPIC not in client.topic_names():
            fill(client, READ_TOPIC, READ_PARTITIONS, FULL_BATCH(), 64 * bench.scaled(8))
        sizes = {"batches_per_fetch": 64 // partitions, "total_bytes": bench.scaled(512 * MIB)}
        return prepare_fetch(broker, client, READ_TOPIC, partitions=partitions, **sizes)

    return prepare


STANDARD = {
    "produce, 1 record/request, pipelined": produce_load(SINGLE_RECORD, 40_000, per_send=50, max_in_flight=8),
    "produce, 1 record/request, one in flight": produce_load(SINGLE_RECORD, 8_000, max_in_flight=1),
    "produce, 16 KiB batches": produce_load(FULL_BATCH, 6_000, per_send=4, max_in_flight=4),
    "produce, 64 KiB batches": produce_load(partial(_build_batch, 64, 1024), 1_500, max_in_flight=4),
    "produce, 12 partitions/request, 16 KiB each": produce_load(FULL_BATCH, 500, partitions=12, max_in_flight=2),
    "produce, lz4, 16 KiB batches of 100 B": produce_load(
        partial(_build_batch, 400, 100, batches.LZ4), 3_000, max_in_flight=4
    ),
    "fetch, 1 MiB from one partition": _fetch_load(1),
    "fetch, 64 KiB from each of 16 partitions": _fetch_load(READ_PARTITIONS),
}
"""The workloads of the ratios and compare suites. A turn takes less than a second."""
