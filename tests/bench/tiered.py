"""Measures tiered storage on a local SeaweedFS: a large verified run, transfer rates, produce latency and startup.

The compared sides take turns, because the speed of the machine drifts. A row shows the medians of both, and the median
and range of the ratios within each round. Targets are displayed but not enforced.
"""

import argparse
import asyncio
import contextlib
import os
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from statistics import median

from obstore.store import S3Store

from odradek.broker.metadata.topic_names import REMOTE_LOG_METADATA
from odradek.broker.remote.topic_catalog import MAX_OBSOLETE_RATIO
from odradek.storage.remote.metadata import TopicIdPartition
from tests.bench.kafka import generators, process
from tests.bench.kafka.generators import LOADGEN, Generator
from tests.bench.load import MEBIBYTE as MIB
from tests.bench.load import format_ratio, log, scratch
from tests.support import batches, catalog
from tests.support.admin import set_configs
from tests.support.broker import BrokerProcess
from tests.support.raw_client import RawClient, eventually
from tests.support.seaweedfs import S3Location, SeaweedFS
from tests.support.tiered import local_base_offsets, tiered_properties

PARTITIONS = 4
SEGMENT_BYTES = 64 * MIB
LOCAL_RETENTION_BYTES = 512 * MIB
"""For all partitions together."""
MAX_LOCAL_BYTES = 2 * LOCAL_RETENTION_BYTES
"""The producer, which is faster than the store, pauses at this size."""
RECORD_BYTES = 281
"""The stored size of an average record, rounded down."""
LATENCIES_MS = (0, 30)
BACKGROUND_BYTES_PER_S = 32 * MIB
PROBE_S = 6
CATALOG_SEGMENTS = 100_000
CATALOG_PARTITIONS = 100
CACHE_TTL_S = 1
TIMEOUT_S = 300
TRANSFERS = ("Upload", "Catch-up read", "Catch-up read into one buffer")


def format_peak(name: str, broker: BrokerProcess) -> str:
    return f"| Peak RSS, {name} | {process.peak_megabytes(broker.pid):.0f} MB | | | 200 MB at most |"


@contextlib.contextmanager
def run_server(directory: Path) -> Iterator[SeaweedFS]:
    """Run a server for one benchmark, because SeaweedFS is slow to free the space of deleted objects."""
    server = SeaweedFS(directory / "seaweedfs")
    try:
        log("starting SeaweedFS")
        server.start()
        yield server
    finally:
        server.stop()


@contextlib.contextmanager
def run_broker(directory: Path, location: S3Location | None) -> Iterator[tuple[BrokerProcess, RawClient]]:
    """Run a broker, without tiered storage if there is no location."""
    properties = tiered_properties(location.url if location else "") | {"log.segment.bytes": str(SEGMENT_BYTES)}
    properties["remote.log.index.file.cache.ttl.ms"] = str(CACHE_TTL_S * 1000)
    properties["remote.log.storage.system.enable"] = str(location is not None)
    with scratch(str(directory)) as home:
        broker = BrokerProcess(home, properties, environment=location.environment if location else {})
        with contextlib.closing(broker):
            broker.start()
            with RawClient((broker.host, broker.port)) as client:
                yield broker, client
        assert not broker.logged_errors(), broker.logged_errors()


start_generator = partial(generators.start_loadgen, partitions=PARTITIONS)


def count_local_bytes(broker: BrokerProcess, topic: str) -> int:
    size = 0
    for path in broker.data_directory.glob(f"{topic}-*/*.log"):
        with contextlib.suppress(FileNotFoundError):
            size += path.stat().st_size
    return size


def wait_until(condition: Callable[[], bool]) -> None:
    eventually(condition, timeout_s=TIMEOUT_S)


def run_volume(directory: Path, arguments: argparse.Namespace) -> Iterator[str]:
    """Pass records through local retention, and compare everything that franz-go reads back."""
    total_bytes = int(arguments.gib * 1024 * MIB)
    step_bytes = min(128 * MIB, total_bytes)
    steps, step_records = -(-total_bytes // step_bytes), step_bytes // RECORD_BYTES // PARTITIONS
    retention_bytes = min(LOCAL_RETENTION_BYTES, total_bytes // 4)
    with run_server(directory) as server, run_broker(directory, location := server.new_location()) as (broker, client):

        def log_progress(step: int, message: str) -> None:
            if step % -(-steps // 10) == 0:
                log(f"{message}, RSS {process.resident_megabytes(broker.pid):.0f} MB")

        configs = {"remote_storage_enable": "true", "local_retention_bytes": str(retention_bytes // PARTITIONS)}
        client.create_topic("volume", PARTITIONS, **configs)
        start, peak_local_bytes = time.monotonic(), 0
        with start_generator("fill", broker, "volume") as producer:
            for step in range(1, steps + 1):
                wait_until(lambda: count_local_bytes(broker, "volume") + step_bytes <= MAX_LOCAL_BYTES)
                producer.call(step_records)
                peak_local_bytes = max(peak_local_bytes, count_local_bytes(broker, "volume"))
                log_progress(step, f"produced {step * step_bytes / 1024 / MIB:.1f} GiB")
        wait_until(lambda: count_local_bytes(broker, "volume") <= retention_bytes + PARTITIONS * SEGMENT_BYTES)
        write_s, start = time.monotonic() - start, time.monotonic()
        with start_generator("verify", broker, "volume") as consumer:
            for step in range(1, steps + 1):
                records = consumer.call(step * step_records * PARTITIONS)["records"]
                log_progress(step, f"verified {records:,} records")
        assert records == steps * step_records * PARTITIONS
        rates = (steps * step_bytes / 1e6 / seconds for seconds in (write_s, time.monotonic() - start))
        remote_bytes = sum(entry["size"] for entry in location.connect().list().collect())
        yield (
            f"| {steps * step_bytes / 1024 / MIB:.1f} GiB through {retention_bytes // MIB} MiB of local retention "
            f"| {records:,} records verified; {remote_bytes / 1024 / MIB:.1f} GiB remote, at most "
            f"{peak_local_bytes // MIB} MiB local; " + "{:.0f} MB/s in, {:.0f} MB/s out | | | |".format(*rates)
        )
        yield format_peak("during that run", broker)


def measure_bare(store: S3Store, files: Mapping[int, Sequence[Path]], *, is_upload: bool) -> float:
    """Return the seconds that obstore's defaults take for whole files, with one transfer per partition at a time."""

    async def transfer(paths: Sequence[Path]) -> None:
        for path in paths:
            key = f"{path.parent.name}/{path.name}"
            if is_upload:
                await store.put_async(key, path)
            else:
                async for _ in await store.get_async(key):
                    pass

    async def transfer_all() -> None:
        await asyncio.gather(*map(transfer, files.values()))

    start = time.monotonic()
    asyncio.run(transfer_all())
    return time.monotonic() - start


def measure_transfers(
    broker: BrokerProcess, client: RawClient, bare: S3Store, topic: str, size: int, *, is_bare_first: bool
) -> list[tuple[float, float]]:
    """Return the rates of TRANSFERS in MB/s, each for the broker and for bare obstore."""
    segment_bytes = min(SEGMENT_BYTES, size // PARTITIONS // 2)
    client.create_topic(topic, PARTITIONS, segment_bytes=str(segment_bytes))
    with start_generator("fill", broker, topic) as producer:
        producer.call(size // RECORD_BYTES // PARTITIONS * 1.02)  # enough to seal the last segment
    files = {n: sorted(broker.data_directory.glob(f"{topic}-{n}/*.log"))[:-1] for n in range(PARTITIONS)}
    sealed_mb = sum(path.stat().st_size for paths in files.values() for path in paths) / 1e6
    ends = [local_base_offsets(broker, topic, partition)[-1] for partition in files]

    def take_turns(measure_broker: Callable[[], float], *, is_upload: bool) -> tuple[float, float]:
        sides = [measure_broker, lambda: sealed_mb / measure_bare(bare, files, is_upload=is_upload)]
        rates = {}
        for side in reversed(sides) if is_bare_first else sides:
            os.sync()
            rates[side] = side()
        return rates[sides[0]], rates[sides[1]]

    def upload() -> float:
        start = time.monotonic()
        set_configs(client, topic, remote_storage_enable="true")
        wait_until(
            lambda: broker.log_text().count(f"segment copied partition={topic}-") == sum(map(len, files.values()))
        )
        return sealed_mb / (time.monotonic() - start)

    def read(*, reuse_buffer: bool) -> float:
        with start_generator("catch-up", broker, topic, reuse_buffer=reuse_buffer) as consumer:
            report = consumer.call(min(ends))
        return report["bytes"] / 1e6 / report["seconds"]

    uploads = take_turns(upload, is_upload=True)
    set_configs(client, topic, local_retention_bytes="1")
    wait_until(lambda: [local_base_offsets(broker, topic, partition)[0] for partition in files] == ends)
    reads = take_turns(lambda: read(reuse_buffer=False), is_upload=False)
    time.sleep(CACHE_TTL_S + 1.5)  # until the chunks have expired; the read indexes stay cached
    return [uploads, reads, take_turns(lambda: read(reuse_buffer=True), is_upload=False)]


def run_transfers(directory: Path, arguments: argparse.Namespace) -> Iterator[str]:
    """Compare the upload of a backlog, and a consumer that catches up, with bare obstore."""
    size = int(min(512 * MIB, arguments.gib * 256 * MIB))
    with (
        run_server(directory) as server,
        generators.start([LOADGEN, "relay"], broker=server.endpoint.removeprefix("http://")) as relay,
    ):
        for latency_ms in LATENCIES_MS:
            endpoint = f"http://127.0.0.1:{relay.call(latency_ms)['port']}" if latency_ms else server.endpoint
            ours, bare = (server.new_location()._replace(endpoint=endpoint) for _ in range(2))
            rounds = []
            with run_broker(directory, ours) as (broker, client):
                for number in range(arguments.rounds):
                    rounds.append(
                        measure_transfers(
                            broker, client, bare.connect(), f"round{number}", size, is_bare_first=number % 2 == 0
                        )
                    )
                    rates = ", ".join("{:.0f} : {:.0f} MB/s".format(*pair) for pair in rounds[-1])
                    log(f"{latency_ms} ms latency: {rates}")
                for name, pairs in zip(TRANSFERS, zip(*rounds, strict=True), strict=True):
                    yield format_ratio(f"{name} : bare obstore, {latency_ms} ms latency", "MB/s", pairs, "0.8 at least")
                yield format_peak(f"{latency_ms} ms latency", broker)


def measure_p99_ms(broker: BrokerProcess, producer: Generator) -> float:
    """Time single-record requests while another producer writes at a fixed rate."""
    with start_generator("probe", broker, "probe") as probe:
        probe.call(1)
        start = time.monotonic()
        for number in range(PROBE_S * BACKGROUND_BYTES_PER_S // MIB):
            time.sleep(max(0.0, start + number * MIB / BACKGROUND_BYTES_PER_S - time.monotonic()))
            producer.call(MIB // RECORD_BYTES)
        return probe.call(0)["p99"]


def run_latency(directory: Path, arguments: argparse.Namespace) -> Iterator[str]:
    """Compare produce latency while sealed segments are uploaded with that while they are only deleted."""
    with run_server(directory) as server, contextlib.ExitStack() as stack:
        sides = []
        for location, configs in (
            (server.new_location(), {"remote_storage_enable": "true", "local_retention_bytes": "1"}),
            (None, {"retention_bytes": "1"}),
        ):
            broker, client = stack.enter_context(run_broker(directory, location))
            for topic in ("background", "probe"):
                client.create_topic(topic, **configs)
            sides.append((broker, stack.enter_context(start_generator("fill", broker, "background", partitions=1))))
        pairs = []
        for _ in range(arguments.rounds):
            samples = []
            for broker, producer in sides:
                samples.append(measure_p99_ms(broker, producer))
                wait_until(lambda broker=broker: len(local_base_offsets(broker, "background")) == 1)
                os.sync()
            pairs.append((samples[0], samples[1]))
            log("produce p99: {:.1f} : {:.1f} ms".format(*samples))
        name = f"Produce p99 beside {BACKGROUND_BYTES_PER_S // MIB} MiB/s : without tiered storage"
        yield format_ratio(name, "ms", pairs, "2 at most")


def prepare_catalog(home: Path, segments: int) -> BrokerProcess:
    """Return a stopped broker whose catalog lists segments that end where its local logs begin."""
    broker = BrokerProcess(home, tiered_properties(home / "store"))
    with contextlib.closing(broker):
        broker.start()
        with RawClient((broker.host, broker.port)) as client:
            client.create_topic(REMOTE_LOG_METADATA)
            topic_id = client.create_topic("t", CATALOG_PARTITIONS, remote_storage_enable="true")
    if segments:
        partitions = [TopicIdPartition(topic_id, "t", number) for number in range(CATALOG_PARTITIONS)]
        catalog.write_catalog(broker.data_directory, partitions, segments)
        copies = segments + int(segments * MAX_OBSOLETE_RATIO) // 4
        for _, topic, number in partitions:
            offset = len(range(number, copies, CATALOG_PARTITIONS)) * catalog.SEGMENT_RECORDS
            log_directory = broker.data_directory / f"{topic}-{number}"
            for path in log_directory.glob("0*"):
                path.unlink()
            batch = batches.build([batches.Record()], base_offset=offset, partition_leader_epoch=0)
            (log_directory / f"{offset:020}.log").write_bytes(batch)
    with contextlib.closing(broker):
        broker.start()  # builds the indexes
    assert f"catalog loaded segments={segments} " in broker.log_text() and not broker.logged_errors(), broker.log_tail()
    return broker


def run_startup(directory: Path, arguments: argparse.Namespace) -> Iterator[str]:
    """Compare startup with a large catalog and with an empty one."""
    log("generating the catalog")
    brokers = [prepare_catalog(directory / str(segments), segments) for segments in (CATALOG_SEGMENTS, 0)]
    seconds: list[list[float]] = [[], []]
    for _ in range(arguments.rounds):
        for broker, samples in zip(brokers, seconds, strict=True):
            with contextlib.closing(broker):
                start = time.monotonic()
                broker.start()
                samples.append(time.monotonic() - start)
                if broker is brokers[0]:
                    peak = format_peak("with that catalog", broker)
    full, empty = map(median, seconds)
    name = f"Startup with {CATALOG_SEGMENTS:,} remote segments : none"
    yield f"| {name} | {full:.2f} s | {empty:.2f} s | {full - empty:+.2f} s | +2 s at most |"
    yield peak


BENCHMARKS = {"volume": run_volume, "transfers": run_transfers, "latency": run_latency, "startup": run_startup}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", nargs="+", choices=BENCHMARKS, default=list(BENCHMARKS))
    parser.add_argument("--gib", type=float, default=10, help="size of the verified run; below 2, rounds shrink too")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--directory", help="needs --gib and 2 GiB of space, at least 8 GiB (default: temporary)")
    arguments = parser.parse_args()
    rows = []
    try:
        for name in arguments.only:
            with scratch(arguments.directory) as directory:
                rows += BENCHMARKS[name](directory, arguments)
    finally:
        print(
            "| Measurement | Result | Reference | Ratio (range) | Target |\n|---|---:|---:|---:|---|", *rows, sep="\n"
        )


if __name__ == "__main__":
    main()
