"""Measures a metrics scrape with 1,000 partitions and 20 groups, and its effect on a producer.

The producer sends one record at a time. Its maximum latency is reported with and without concurrent scrapes. Both
include unrelated noise, so compare the minimum across rounds.
"""

import contextlib
import time

from tests.bench.harness import process, requests
from tests.bench.harness.bench import Bench
from tests.bench.harness.brokers import Broker, read_metric, time_http_get
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.formats import batches

TOPICS = [f"t{number}" for number in range(20)]
GROUPS = [f"group{number}" for number in range(20)]
PARTITIONS = 50
SCRAPES = 5
SECONDS = 3.0


def run(bench: Bench) -> None:
    with bench.run_broker() as (broker, client):
        for topic in TOPICS:
            client.create_topic(topic, PARTITIONS)
            requests.produce_to_all(client, topic, PARTITIONS, batches.of_size(1024))
            client.fetch(topic, 0)
        for group in GROUPS:
            commit_offsets(client, group, TOPICS[:1])
        bench.add("first scrape, including imports", "ms", time_http_get(broker, "/metrics")[0])
        for _ in range(bench.rounds):
            bench.add("idle broker: compressed scrape", "ms", min(_time_compressed(broker) for _ in range(SCRAPES)))
            _measure_idle(bench, broker, "idle broker")
            _measure_with_producer(bench, broker, client)
        for group in GROUPS:
            commit_offsets(client, group, TOPICS)
        for _ in range(bench.rounds):
            _measure_idle(bench, broker, "each group has all partitions")


def _time_compressed(broker: Broker) -> float:
    return time_http_get(broker, "/metrics", {"Accept-Encoding": "gzip"})[0]


def _measure_idle(bench: Bench, broker: Broker, name: str) -> None:
    meter = process.CpuMeter(broker.pid)
    duration_ms, body = min(time_http_get(broker, "/metrics") for _ in range(SCRAPES))
    bench.add(f"{name}: CPU time per scrape", "ms", 1000 * meter.read().running_s / SCRAPES)
    bench.add(f"{name}: fastest scrape", "ms", duration_ms, "<= 100")
    bench.add(f"{name}: series", "", sum(not line.startswith(b"#") for line in body.splitlines()))
    bench.add(f"{name}: response size", "MB", len(body) / 1e6)


def _measure_with_producer(bench: Bench, broker: Broker, client: RawClient) -> None:
    request = requests.produce_frame(TOPICS[0], {0: batches.of_size(200)}, acks=-1)
    seconds, durations_ms = SECONDS * bench.scale, []

    def run_producer() -> contextlib.AbstractContextManager[list[float]]:
        return requests.repeat_in_process(lambda: requests.time_round_trip_ms(client, request))

    with run_producer() as undisturbed:
        time.sleep(seconds)
    with run_producer() as scraped:
        end = time.perf_counter() + seconds
        while time.perf_counter() < end:
            durations_ms.append(_time_compressed(broker))
            time.sleep(0.05)
    bench.add("slowest compressed scrape, with a producer", "ms", max(durations_ms), "<= 100")
    bench.add("max produce latency, scraped every 50 ms : not scraped", "ms", max(scraped), reference=max(undisturbed))
    bench.add("records produced, scraped every 50 ms : not scraped", "", len(scraped), reference=len(undisturbed))
    longest_s = read_metric(broker, "odradek_metrics_scrape_longest_slice_seconds")
    bench.add("longest event loop time slice", "ms", 1000 * longest_s, "<= 5")


def commit_offsets(client: RawClient, group: str, topics: list[str]) -> None:
    """Commit an offset of every partition, as soon as the coordinator is available."""

    def try_commit() -> bool:
        if client.request("find_coordinator", 1, key=group, key_type=0).error_code:
            return False
        response = client.request("offset_commit", 8, **requests.commit_values(group, topics, PARTITIONS))
        return not response.topics[0].partitions[0].error_code

    eventually(try_commit, what=f"a commit of {group}")
