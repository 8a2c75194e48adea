"""Measures the console: a search and its effect on a producer, page times on a large broker, and the startup cost.

The broker and its threads share one core, and the load runs on another. The producer sends one record at a time with
acks=1, so its latency includes no batching delay that could hide a stall. Linux only.
"""

import argparse
import contextlib
import itertools
import json
import multiprocessing
import os
import statistics
import subprocess
import sys
import time
import urllib.request
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from odradek.protocol.records.builder import build_batch
from odradek.protocol.records.compression import CompressionType
from tests.bench import records
from tests.bench.footprint import IDLE_S, produce_first_record
from tests.bench.load import HEADING, PinnedBroker, Result, cores, scratch
from tests.bench.scrape import PARTITIONS, commit_offsets
from tests.support import batches
from tests.support.broker import ROOT
from tests.support.raw_client import RawClient, eventually, produce_values

PARTS = ("search", "pages", "startup")
SEARCH_PARTITIONS = 6
SMALL_BATCH_RECORDS, LARGE_BATCH_RECORDS = 56, 3300
"""About 16 KiB and 1 MB, the default batch sizes of the Java producer and librdkafka."""
SEARCH_TOPICS = {
    "small": (CompressionType.NONE, SMALL_BATCH_RECORDS),
    "small-zstd": (CompressionType.ZSTD, SMALL_BATCH_RECORDS),
    "large": (CompressionType.NONE, LARGE_BATCH_RECORDS),
    "large-lz4": (CompressionType.LZ4, LARGE_BATCH_RECORDS),
}
DISTINCT_RECORDS = 20_000
NEEDLE = "customer-4711"
PRODUCERS = {"1,000/s": 0.001, "back to back": 0.0}
"""The pause between requests, in seconds."""
PAGES = {
    "overview": "/",
    "topics": "/topics",
    "groups": "/groups",
    "topic": "/topics/t0",
    "retention": "/topics/t0/retention?offset=0",
    "group": "/groups/group0",
    "records": "/topics/t0/records",
    "record": "/topics/t0/record?partition=0&offset=1",
    "settings": "/topics/t0/settings",
}


def _get(broker: PinnedBroker, path: str, accept: str = "text/html") -> bytes:
    request = urllib.request.Request(f"http://{broker.host}:{broker.http_port}{path}", headers={"Accept": accept})
    with urllib.request.urlopen(request, timeout=60) as response:
        return bytes(response.read())


def _build_batches(count: int, codec: int, batch_records: int) -> list[bytes]:
    rows = [
        (each.key, each.value, [(name.decode(), value) for name, value in each.headers])
        for each in records.generate(count * batch_records)
    ]
    now_ms = int(time.time() * 1000)
    starts = range(0, len(rows), batch_records)
    return [bytes(build_batch(rows[start : start + batch_records], codec=codec, timestamp=now_ms)) for start in starts]


# --- search


def measure_search(directory: Path, options: argparse.Namespace) -> Iterator[Result]:
    """Search topics for the key of their oldest record, first on an idle broker and then next to a producer."""
    record_count, seconds = (100_000, 0.5) if options.quick else (1_000_000, 1.0)
    with contextlib.closing(PinnedBroker(directory / "search")) as broker:
        broker.start()
        with broker.connect() as client:
            client.create_topic("probe")
        for topic in SEARCH_TOPICS:
            _fill_search_topic(broker, topic, record_count)
            durations = [_search(broker, topic) for _ in range(3)]
            yield Result(f"{topic}: a key in {record_count:,} records", "s", durations)
            for name, pause_s in PRODUCERS.items():
                idle, loaded = [], []
                for _ in range(options.rounds):
                    idle.append(_measure_produce(broker, pause_s, seconds))
                    with _searching(broker, topic):
                        loaded.append(_measure_produce(broker, pause_s, seconds))
                for label, rounds in (("idle", idle), ("searching", loaded)):
                    yield Result(f"  produce {name}, {label}: p50", "ms", [each[49] for each in rounds])
                    yield Result(f"  produce {name}, {label}: p99", "ms", [each[98] for each in rounds])
                ratios = [after[98] / before[98] for before, after in zip(idle, loaded, strict=True)]
                yield Result(f"  produce {name}: p99 ratio", "x", ratios, "<= 2")


def _fill_search_topic(broker: PinnedBroker, topic: str, record_count: int) -> None:
    codec, batch_records = SEARCH_TOPICS[topic]
    pool = itertools.cycle(_build_batches(DISTINCT_RECORDS // batch_records, codec, batch_records))
    with broker.connect() as client:
        client.create_topic(topic, SEARCH_PARTITIONS)
        client.append(topic, batches.build([batches.Record(b"{}", NEEDLE.encode())]), SEARCH_PARTITIONS - 1)
        for _ in range(-(-record_count // (batch_records * SEARCH_PARTITIONS))):
            _produce_to_all(client, topic, {partition: next(pool) for partition in range(SEARCH_PARTITIONS)})
    os.sync()  # writeback would disturb the latencies


def _produce_to_all(client: RawClient, topic: str, batch_by_partition: dict[int, bytes]) -> None:
    response = client.request("produce", 9, **produce_values(topic, batch_by_partition, acks=1))
    assert not any(result.error_code for result in response.responses[0].partition_responses)


def _search(broker: PinnedBroker, topic: str) -> float:
    """Follow a search to its end as a browser does, and return the seconds that it took."""
    started = time.perf_counter()
    result: dict[str, Any] = {"is_complete": False, "next_url": f"?key={NEEDLE}"}
    while not result["is_complete"]:
        result = json.loads(_get(broker, f"/topics/{topic}/records{result['next_url']}", "application/json"))
    assert [row["key"]["text"] for row in result["rows"]] == [NEEDLE], result
    return time.perf_counter() - started


@contextlib.contextmanager
def _searching(broker: PinnedBroker, topic: str) -> Iterator[None]:
    """Search continuously from another process, and let the last search end so that the next round is idle."""
    context = multiprocessing.get_context("fork")
    should_stop = context.Event()

    def repeat() -> None:
        while not should_stop.is_set():
            _search(broker, topic)

    process = context.Process(target=repeat, daemon=True)
    process.start()
    try:
        time.sleep(0.05)
        yield
    finally:
        should_stop.set()
        process.join()
    assert process.exitcode == 0, "the search failed"


def _measure_produce(broker: PinnedBroker, pause_s: float, seconds: float) -> list[float]:
    """Return the percentiles 1 to 99 of the round trip in milliseconds, without the client's encoding and decoding."""
    latencies_ms = []
    with broker.connect() as client:
        _, frame = client.frame("produce", 9, **produce_values("probe", {0: batches.of_size(200)}, acks=1))
        until = time.perf_counter() + seconds
        while (started := time.perf_counter()) < until:
            client.socket.sendall(frame)
            client.receive_frame()
            latencies_ms.append(1000 * (time.perf_counter() - started))
            if pause_s:
                time.sleep(pause_s)
    return statistics.quantiles(latencies_ms, n=100)


# --- pages


def measure_pages(directory: Path, options: argparse.Namespace) -> Iterator[Result]:
    """Request each page of a broker with 5,000 partitions and 1,000 groups, each with offsets for one topic."""
    topic_count, group_count = (10, 100) if options.quick else (5000 // PARTITIONS, 1000)
    (batch,) = _build_batches(1, CompressionType.NONE, SMALL_BATCH_RECORDS)
    with contextlib.closing(PinnedBroker(directory / "pages")) as broker:
        broker.start()
        with RawClient((broker.host, broker.port), timeout_s=60) as client:
            for number in range(topic_count):
                client.create_topic(f"t{number}", PARTITIONS)
                _produce_to_all(client, f"t{number}", dict.fromkeys(range(PARTITIONS), batch))
            for number in range(group_count):
                eventually(lambda n=number: commit_offsets(client, f"group{n}", [f"t{n % topic_count}"]))
        print(f"{topic_count * PARTITIONS:,} partitions, {group_count:,} groups")
        first_ms, durations_ms = [], defaultdict(list)
        for round_number in range(1 + 2 * options.rounds):
            for name, path in PAGES.items():
                started = time.perf_counter()
                _get(broker, path)
                (durations_ms[name] if round_number else first_ms).append(1000 * (time.perf_counter() - started))
            time.sleep(0 if options.quick else 1)  # so that some requests find the caches expired
        yield Result("first request for a page, with imports", "ms", first_ms)
        yield from (Result(f"page: {name}", "ms", samples, "<= 200") for name, samples in durations_ms.items())


# --- startup


class _CheckoutBroker(PinnedBroker):
    """Runs the broker of a source tree, including one from before the package was named odradek."""

    def __init__(self, directory: Path, root: Path, *, is_pure: bool) -> None:
        super().__init__(directory)
        self._has_src = (root / "src" / "odradek").exists()
        self.environment["PYTHONPATH"] = str(root / "src" if self._has_src else root)
        if is_pure:
            self.environment["ODRADEK_PURE"] = "1"

    def command(self) -> list[str]:
        return ["broker" if part == "odradek" and not self._has_src else part for part in super().command()]


def measure_startup(directory: Path, options: argparse.Namespace) -> Iterator[Result]:
    """Start this checkout and the baseline in turn. A commit is not compiled, so both then run as pure Python."""
    baseline = Path(options.baseline).resolve()
    is_pure = not baseline.is_dir()
    if is_pure:
        baseline = directory / "baseline"
        baseline.mkdir()
        archive = subprocess.run(["git", "archive", options.baseline], cwd=ROOT, check=True, stdout=subprocess.PIPE)
        subprocess.run(["tar", "-x"], cwd=baseline, input=archive.stdout, check=True)
    variants = {"baseline": (baseline, is_pure), "current": (ROOT, is_pure)}
    if is_pure:
        print("the baseline and current are pure Python; for compiled builds, pass a compiled checkout as --baseline")
        variants["current, as built"] = (ROOT, False)
    seconds, megabytes = defaultdict(list), defaultdict(list)
    for number in range(1 + 2 * options.rounds):
        for name, (root, runs_pure) in variants.items():
            with scratch(str(directory)) as run_directory:
                broker = _CheckoutBroker(run_directory, root, is_pure=runs_pure)
                with contextlib.closing(broker):
                    started = time.perf_counter()
                    broker.launch()
                    produce_first_record((broker.host, broker.port))
                    if number:  # the first run writes the bytecode
                        seconds[name].append(time.perf_counter() - started)
                    if 0 < number <= 2:
                        time.sleep(IDLE_S)
                        megabytes[name].append(broker.resident_bytes() / 1e6)
    for name in variants:
        yield Result(f"startup to first ack: {name}", "s", seconds[name])
        yield Result(f"idle resident memory: {name}", "MB", megabytes[name], "" if name == "baseline" else "<= 60")
    ratios = [current / before for before, current in zip(seconds["baseline"], seconds["current"], strict=True)]
    yield Result("startup relative to the baseline", "x", ratios, "<= 1.1")


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.bench.console", description=__doc__)
    parser.add_argument("--only", nargs="+", choices=PARTS, default=PARTS, help="run the named parts")
    parser.add_argument("--quick", action="store_true", help="use a tenth of the data and two rounds")
    parser.add_argument("--rounds", type=int, help="rounds per measurement (default: 3)")
    parser.add_argument("--baseline", default="b0437a7", help="a commit or a checkout (default: %(default)s)")
    parser.add_argument("--directory", help="data directory (default: the temporary directory)")
    options = parser.parse_args()
    options.rounds = options.rounds or (2 if options.quick else 3)
    if pinned_cores := cores():
        os.sched_setaffinity(0, {pinned_cores[0]})
    print(HEADING)
    for part, measure in zip(PARTS, (measure_search, measure_pages, measure_startup), strict=True):
        if part in options.only:
            with scratch(options.directory) as directory:
                for result in measure(directory, options):
                    print(result.line(), flush=True)
    return 0


if __name__ == "__main__":
    sys.exit(main())
