"""Measures tiered storage on a local SeaweedFS: a large verified run, transfer rates, produce latency and startup.

The compared sides take turns, because the speed of the machine drifts. A row shows the medians of both, and the median
and range of the ratios within each round. The volume part passes 10 GiB through the broker.
"""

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
from tests.bench.harness import generators, process
from tests.bench.harness.bench import Bench, take_turns
from tests.bench.harness.brokers import NO_JOURNAL, OdradekBroker
from tests.bench.harness.generators import LOADGEN, Generator
from tests.bench.harness.report import log
from tests.bench.harness.requests import MIB
from tests.bench.harness.services import run_seaweedfs
from tests.support.brokers.process import BrokerProcess
from tests.support.brokers.tiered import local_base_offsets, tiered_properties
from tests.support.clients.admin import set_configs
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.formats import batches
from tests.support.harnesses import catalog
from tests.support.services.seaweedfs import S3Location, SeaweedFS

VOLUME_BYTES = 10 * 1024 * MIB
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


def add_peak(bench: Bench, name: str, broker: BrokerProcess) -> None:
    bench.add(f"Peak RSS, {name}", "MB", process.peak_megabytes(broker.pid), "<= 200")


@contextlib.contextmanager
def run_store(bench: Bench) -> Iterator[SeaweedFS]:
    """Run a server for one part, because SeaweedFS is slow to free the space of deleted objects."""
    with bench.create_directory() as directory, run_seaweedfs(directory) as server:
        yield server


@contextlib.contextmanager
def run_broker(bench: Bench, location: S3Location | None) -> Iterator[tuple[BrokerProcess, RawClient]]:
    """Run a broker, without tiered storage if there is no location."""
    properties = tiered_properties(location.url if location else "") | {"log.segment.bytes": str(SEGMENT_BYTES)}
    properties["remote.log.index.file.cache.ttl.ms"] = str(CACHE_TTL_S * 1000)
    properties["remote.log.storage.system.enable"] = str(location is not None)
    properties |= NO_JOURNAL  # its syncs would hide the effect of uploads on the produce latency
    with bench.run_broker(properties, environment=location.environment if location else {}) as (broker, client):
        yield broker, client
        broker.stop()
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


def run_volume(bench: Bench) -> None:
    """Pass records through local retention, and compare everything that franz-go reads back."""
    total_bytes = bench.scaled(VOLUME_BYTES)
    step_bytes = min(128 * MIB, total_bytes)
    steps, step_records = -(-total_bytes // step_bytes), step_bytes // RECORD_BYTES // PARTITIONS
    retention_bytes = min(LOCAL_RETENTION_BYTES, total_bytes // 4)
    with run_store(bench) as server, run_broker(bench, location := server.new_location()) as (broker, client):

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
        size, read_s = steps * step_bytes, time.monotonic() - start
        name = f"{size / 1024 / MIB:.1f} GiB through {retention_bytes // MIB} MiB of local retention"
        bench.add(f"{name}: verified", "records", records)
        bench.add(
            f"{name}: remote", "GiB", sum(item["size"] for item in location.connect().list().collect()) / 1024 / MIB
        )
        bench.add(f"{name}: peak local size", "MiB", peak_local_bytes / MIB)
        bench.add(f"{name}: in", "MB/s", size / 1e6 / write_s)
        bench.add(f"{name}: out", "MB/s", size / 1e6 / read_s)
        add_peak(bench, "during that run", broker)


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

    def compare(measure_broker: Callable[[], float], *, is_upload: bool) -> tuple[float, float]:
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

    uploads = compare(upload, is_upload=True)
    set_configs(client, topic, local_retention_bytes="1")
    wait_until(lambda: [local_base_offsets(broker, topic, partition)[0] for partition in files] == ends)
    reads = compare(lambda: read(reuse_buffer=False), is_upload=False)
    time.sleep(CACHE_TTL_S + 1.5)  # until the chunks have expired; the read indexes stay cached
    return [uploads, reads, compare(lambda: read(reuse_buffer=True), is_upload=False)]


def run_transfers(bench: Bench) -> None:
    """Compare the upload of a backlog, and a consumer that catches up, with bare obstore."""
    size = min(512 * MIB, bench.scaled(VOLUME_BYTES) // 4)
    with (
        run_store(bench) as server,
        generators.start([LOADGEN, "relay"], broker=server.endpoint.removeprefix("http://")) as relay,
    ):
        for latency_ms in LATENCIES_MS:
            endpoint = f"http://127.0.0.1:{relay.call(latency_ms)['port']}" if latency_ms else server.endpoint
            ours, bare = (server.new_location()._replace(endpoint=endpoint) for _ in range(2))
            with run_broker(bench, ours) as (broker, client):
                for number in range(bench.rounds):
                    topic, is_bare_first = f"round{number}", number % 2 == 0
                    rates = measure_transfers(broker, client, bare.connect(), topic, size, is_bare_first=is_bare_first)
                    for name, (our_rate, bare_rate) in zip(TRANSFERS, rates, strict=True):
                        name = f"{name} : bare obstore, {latency_ms} ms latency"
                        bench.add(name, "MB/s", our_rate, "ratio >= 0.8", reference=bare_rate)
                add_peak(bench, f"{latency_ms} ms latency", broker)


def measure_p99_ms(broker: BrokerProcess, producer: Generator, count: int) -> float:
    """Time single-record requests while another producer writes `count` MiB at a fixed rate."""
    with start_generator("probe", broker, "probe") as probe:
        probe.call(1)
        start = time.monotonic()
        for number in range(count):
            time.sleep(max(0.0, start + number * MIB / BACKGROUND_BYTES_PER_S - time.monotonic()))
            producer.call(MIB // RECORD_BYTES)
        p99_ms = probe.call(0)["p99"]
    wait_until(lambda: len(local_base_offsets(broker, "background")) == 1)
    os.sync()
    return p99_ms


def run_latency(bench: Bench) -> None:
    """Compare produce latency while sealed segments are uploaded with that while they are only deleted."""
    with run_store(bench) as server, contextlib.ExitStack() as stack:
        sides = []
        for location, configs in (
            (server.new_location(), {"remote_storage_enable": "true", "local_retention_bytes": "1"}),
            (None, {"retention_bytes": "1"}),
        ):
            broker, client = stack.enter_context(run_broker(bench, location))
            for topic in ("background", "probe"):
                client.create_topic(topic, **configs)
            sides.append((broker, stack.enter_context(start_generator("fill", broker, "background", partitions=1))))
        count = bench.scaled(PROBE_S * BACKGROUND_BYTES_PER_S // MIB)
        ours, theirs = take_turns(sides, bench.rounds, lambda side: measure_p99_ms(*side, count))
    name = f"Produce p99 beside {BACKGROUND_BYTES_PER_S // MIB} MiB/s : without tiered storage"
    bench.add(name, "ms", ours, "ratio <= 2", reference=theirs)


def prepare_catalog(home: Path, segments: int) -> BrokerProcess:
    """Return a stopped broker whose catalog lists segments that end where its local logs begin."""
    broker = OdradekBroker(home, tiered_properties(home / "store"))
    with contextlib.closing(broker):
        broker.start()
        with broker.connect() as client:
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


def run_startup(bench: Bench) -> None:
    """Compare startup with a large catalog and with an empty one."""
    log("generating the catalog")
    segments = bench.scaled(CATALOG_SEGMENTS)
    brokers = [prepare_catalog(bench.directory / f"catalog-{count}", count) for count in (segments, 0)]

    def measure(broker: BrokerProcess) -> float:
        with contextlib.closing(broker):
            start = time.monotonic()
            broker.start()
            seconds = time.monotonic() - start
            if broker is brokers[0]:
                add_peak(bench, f"{segments:,} remote segments", broker)
        return seconds

    full, empty = take_turns(brokers, bench.rounds, measure)
    name = f"Startup with {segments:,} remote segments"
    bench.add(f"{name} : none", "s", full, reference=empty)
    bench.add(f"{name}, difference of the medians", "s", median(full) - median(empty), "<= 2")


PARTS = {"volume": run_volume, "transfers": run_transfers, "latency": run_latency, "startup": run_startup}
