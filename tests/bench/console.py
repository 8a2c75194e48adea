"""Measures the console: a search and its effect on a producer, and page times on a large broker.

The broker and its threads share one core, and the load runs on another. The producer sends one record at a time with
acks=1, so its latency includes no batching delay that could hide a stall.
"""

import itertools
import json
import os
import time
from functools import partial
from typing import Any

from odradek.protocol.records.builder import build_batch
from odradek.protocol.records.compression import CompressionType
from tests.bench.harness import records, requests
from tests.bench.harness.bench import Bench
from tests.bench.harness.brokers import Broker, time_http_get
from tests.bench.harness.report import percentile
from tests.bench.micro.scrape import PARTITIONS, commit_offsets
from tests.support.clients.raw_client import RawClient
from tests.support.formats import batches

SEARCH_RECORDS = 1_000_000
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


def _build_batches(count: int, codec: int, batch_records: int) -> list[bytes]:
    rows, now_ms = records.generate_tuples(count * batch_records), requests.now_ms()
    starts = range(0, len(rows), batch_records)
    return [bytes(build_batch(rows[start : start + batch_records], codec=codec, timestamp=now_ms)) for start in starts]


def measure_search(bench: Bench) -> None:
    """Search topics for the key of their oldest record, first on an idle broker and then next to a producer."""
    record_count = bench.scaled(SEARCH_RECORDS)
    with bench.run_broker() as (broker, client):
        client.create_topic("probe")
        for topic in SEARCH_TOPICS:
            _fill_search_topic(client, topic, record_count)
            search = partial(_search, broker, topic)
            bench.add(f"{topic}: a key in {record_count:,} records", "s", [search() for _ in range(3)])
            for (producer, pause_s), _ in itertools.product(PRODUCERS.items(), range(bench.rounds)):
                idle = _measure_produce(broker, pause_s, bench.scale)
                with requests.repeat_in_process(search):
                    time.sleep(0.05)
                    busy = _measure_produce(broker, pause_s, bench.scale)
                for percent, target in ((50, ""), (99, "ratio <= 2")):
                    name = f"{topic}: produce {producer}, p{percent}, searching : idle"
                    bench.add(name, "ms", percentile(busy, percent), target, reference=percentile(idle, percent))
            bench.flush()


def _fill_search_topic(client: RawClient, topic: str, record_count: int) -> None:
    codec, batch_records = SEARCH_TOPICS[topic]
    pool = itertools.cycle(_build_batches(DISTINCT_RECORDS // batch_records, codec, batch_records))
    client.create_topic(topic, SEARCH_PARTITIONS)
    client.append(topic, batches.build([batches.Record(b"{}", NEEDLE.encode())]), SEARCH_PARTITIONS - 1)
    for _ in range(-(-record_count // (batch_records * SEARCH_PARTITIONS))):
        requests.produce(client, topic, {partition: next(pool) for partition in range(SEARCH_PARTITIONS)})
    os.sync()  # writeback would disturb the latencies


def _search(broker: Broker, topic: str) -> float:
    """Follow a search to its end as a browser does, and return the seconds that it took."""
    started = time.perf_counter()
    result: dict[str, Any] = {"is_complete": False, "next_url": f"?key={NEEDLE}"}
    while not result["is_complete"]:
        _, body = time_http_get(broker, f"/topics/{topic}/records{result['next_url']}", {"Accept": "application/json"})
        result = json.loads(body)
    assert [row["key"]["text"] for row in result["rows"]] == [NEEDLE], result
    return time.perf_counter() - started


def _measure_produce(broker: Broker, pause_s: float, seconds: float) -> list[float]:
    """Return the round trips in milliseconds, without the client's encoding and decoding."""
    request, latencies_ms = requests.produce_frame("probe", {0: batches.of_size(200)}), []
    with broker.connect() as client:
        end = time.perf_counter() + seconds
        while time.perf_counter() < end:
            latencies_ms.append(requests.time_round_trip_ms(client, request))
            if pause_s:
                time.sleep(pause_s)
    return latencies_ms


def measure_pages(bench: Bench) -> None:
    """Request each page of a broker with 5,000 partitions and 1,000 groups, each with offsets for one topic."""
    topics = [f"t{number}" for number in range(bench.scaled(5000 // PARTITIONS))]
    (batch,) = _build_batches(1, CompressionType.NONE, SMALL_BATCH_RECORDS)
    with bench.run_broker() as (broker, client):
        for topic in topics:
            client.create_topic(topic, PARTITIONS)
            requests.produce_to_all(client, topic, PARTITIONS, batch)
        for number in range(bench.scaled(1000)):
            commit_offsets(client, f"group{number}", [topics[number % len(topics)]])
        for number in range(1 + 2 * bench.rounds):
            for name, path in PAGES.items():
                duration_ms, _ = time_http_get(broker, path, {"Accept": "text/html"})
                if number:
                    bench.add(f"page: {name}", "ms", duration_ms, "<= 200")
                else:
                    bench.add("first request for a page, with imports", "ms", duration_ms)
            time.sleep(bench.scale)  # so that some requests find the caches expired


PARTS = {"search": measure_search, "pages": measure_pages}
