"""Measures a metrics scrape with 1,000 partitions and 20 groups, and its effect on a producer.

The producer sends one record at a time. Its maximum latency is reported with and without concurrent scrapes. Both
include unrelated noise, so compare the minimum across rounds.
"""

import threading
import time
import urllib.request
from pathlib import Path

from tests.bench.load import PinnedBroker, Result
from tests.support import batches
from tests.support.raw_client import RawClient, eventually, produce_values

TOPICS, PARTITIONS = 20, 50
GROUPS = 20
SCRAPES = 5
SECONDS = 3.0


def run(directory: Path, rounds: int) -> list[Result]:
    """Create topics and groups, then scrape the broker."""
    broker = PinnedBroker(directory / "scrape")
    samples: dict[str, list[float]] = {
        name: []
        for name in (
            *(
                "first",
                "idle",
                "gzip",
                "loaded",
                "series",
                "bytes",
                "without_scrapes",
                "with_scrapes",
                "slice",
                "rate",
                "cpu",
            ),
            *("all", "all_cpu", "all_series"),
        )
    }
    broker.start()
    try:
        _fill(broker)
        samples["first"].append(_scrape(broker)[0])
        for _ in range(rounds):
            samples["gzip"].append(min(_scrape(broker, "gzip")[0] for _ in range(5)))
            body = _measure(broker, samples["idle"], samples["cpu"], samples["series"])
            samples["bytes"].append(len(body) / 1e6)
            baseline_producer = _Producer(broker)
            time.sleep(SECONDS)
            samples["without_scrapes"].append(baseline_producer.longest_ms())
            scraped_producer = _Producer(broker)
            durations, slices = [], []
            until = time.perf_counter() + SECONDS
            while time.perf_counter() < until:
                duration_ms, body = _scrape(broker, "gzip")
                durations.append(duration_ms)
                time.sleep(0.05)
            samples["with_scrapes"].append(scraped_producer.longest_ms())
            samples["rate"].append(len(scraped_producer.latencies_ms) / max(len(baseline_producer.latencies_ms), 1))
            samples["loaded"].append(max(durations))
            _, body = _scrape(broker)
            (line,) = (item for item in body.splitlines() if item.startswith(b"odradek_metrics_scrape_longest_slice"))
            slices.append(1000 * float(line.split()[-1]))
            samples["slice"].append(max(slices))
        with RawClient((broker.host, broker.port)) as client:
            for number in range(GROUPS):
                assert commit_offsets(client, f"group{number}", _topics())
        for _ in range(rounds):
            _measure(broker, samples["all"], samples["all_cpu"], samples["all_series"])
    finally:
        broker.close()
    return [
        Result("first scrape, including imports", "ms", samples["first"]),
        Result("scrape, idle broker", "ms", samples["idle"], "<= 100"),
        Result("... compressed", "ms", samples["gzip"]),
        Result("... compressed, with a producer, max", "ms", samples["loaded"], "<= 100"),
        Result("series", "", samples["series"]),
        Result("response size", "MB", samples["bytes"]),
        Result("max produce latency without scrapes", "ms", samples["without_scrapes"]),
        Result("... while scraped every 50 ms", "ms", samples["with_scrapes"]),
        Result("producer throughput relative to no scrapes", "", samples["rate"]),
        Result("longest event loop time slice", "ms", samples["slice"], "<= 5"),
        Result("CPU time per scrape", "ms", samples["cpu"]),
        Result("scrape, each group has all partitions", "ms", samples["all"], "<= 100"),
        Result("... CPU time", "ms", samples["all_cpu"]),
        Result("... series", "", samples["all_series"]),
    ]


def _measure(broker: PinnedBroker, durations: list[float], cpu: list[float], series: list[float]) -> bytes:
    """Record the fastest scrape, the CPU time per scrape and the series count. Return the last body."""
    before_ns = _cpu_ns(broker)
    scrapes = [_scrape(broker) for _ in range(SCRAPES)]
    cpu.append((_cpu_ns(broker) - before_ns) / SCRAPES / 1e6)
    durations.append(min(duration_ms for duration_ms, _ in scrapes))
    _, body = scrapes[-1]
    series.append(sum(not line.startswith(b"#") for line in body.splitlines()))
    return body


def _cpu_ns(broker: PinnedBroker) -> int:
    """Return the total CPU time of all broker threads so far."""
    tasks = Path(f"/proc/{broker.pid}/task").glob("*/schedstat")
    return sum(int(task.read_text().split()[0]) for task in tasks)


def _topics() -> list[str]:
    return [f"t{number}" for number in range(TOPICS)]


class _Producer:
    """Produces one record at a time in a thread and records the latencies."""

    def __init__(self, broker: PinnedBroker) -> None:
        self.latencies_ms: list[float] = []
        self._address = broker.host, broker.port
        self._is_running = True
        self._thread = threading.Thread(target=self._run)
        self._thread.start()

    def _run(self) -> None:
        batch = batches.of_size(200)
        with RawClient(self._address) as client:
            while self._is_running:
                started = time.perf_counter()
                client.append("t0", batch)
                self.latencies_ms.append(1000 * (time.perf_counter() - started))

    def longest_ms(self) -> float:
        """Stop the producer and return its maximum latency."""
        self._is_running = False
        self._thread.join()
        return max(self.latencies_ms)


def _scrape(broker: PinnedBroker, encoding: str = "identity") -> tuple[float, bytes]:
    request = urllib.request.Request(
        f"http://{broker.host}:{broker.http_port}/metrics", headers={"Accept-Encoding": encoding}
    )
    started = time.perf_counter()
    with urllib.request.urlopen(request, timeout=30) as response:
        body: bytes = response.read()
    return 1000 * (time.perf_counter() - started), body


def _fill(broker: PinnedBroker) -> None:
    batch = batches.of_size(1024)
    with RawClient((broker.host, broker.port)) as client:
        for topic in _topics():
            client.create_topic(topic, partitions=PARTITIONS)
            client.send("produce", 9, **produce_values(topic, dict.fromkeys(range(PARTITIONS), batch), acks=1))
            client.receive("produce", 9)
            client.fetch(topic, 0)
        for number in range(GROUPS):
            eventually(lambda group=f"group{number}": commit_offsets(client, group, _topics()[:1]))


def commit_offsets(client: RawClient, group: str, topics: list[str]) -> bool:
    """Commit an offset of every partition."""
    if client.request("find_coordinator", 1, key=group, key_type=0).error_code:
        return False
    rows = [
        {"partition_index": index, "committed_offset": 1, "committed_leader_epoch": -1, "committed_metadata": ""}
        for index in range(PARTITIONS)
    ]
    response = client.request(
        "offset_commit",
        8,
        group_id=group,
        generation_id_or_member_epoch=-1,
        member_id="",
        topics=[{"name": topic, "partitions": rows} for topic in topics],
    )
    return not response.topics[0].partitions[0].error_code
