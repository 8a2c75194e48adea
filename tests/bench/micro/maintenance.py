"""Measures the compaction and the move of a 1 GiB log, and their effect on the latency of a steady load.

The steady load sends one small produce request per millisecond.
"""

import contextlib
import time
from collections.abc import Callable, Iterator

from tests.bench.harness import logs, requests
from tests.bench.harness.bench import Bench
from tests.bench.harness.brokers import REQUEST_TIMEOUT_S, read_metric
from tests.bench.harness.report import percentile
from tests.bench.harness.requests import MIB
from tests.support.brokers import log_dirs
from tests.support.clients.raw_client import RawClient, eventually

LOG_BYTES = 1024 * MIB
DISTINCT_BATCHES = 128
"""Each batch is written about eight times, so compaction shrinks the log to 1/8 of its size."""
THROTTLE_BYTES = 48 * MIB
MAX_ROUNDS = 3
REQUESTS_PER_S, MIN_REQUESTS, IDLE_REQUESTS = 1_000, 3_000, 10_000
STOP_CHECK_REQUESTS = 20


@contextlib.contextmanager
def open_steady_load(bench: Bench, client: RawClient, topic: str) -> Iterator[Callable[..., list[float]]]:
    """Yield a function that returns the latencies until its argument returns True, by default for ten seconds."""
    request = requests.produce(client, topic, {0: requests.build_record_batch()})
    with requests.open_sockets(client.address) as connections:

        def run(is_done: Callable[[], bool] | None = None) -> list[float]:
            minimum = bench.scaled(MIN_REQUESTS if is_done else IDLE_REQUESTS)

            def should_stop(sent: int) -> bool:
                return sent % STOP_CHECK_REQUESTS == 0 and (is_done is None or is_done()) and sent >= minimum

            return requests.send_at_fixed_rate(connections, request, REQUESTS_PER_S, should_stop)

        requests.send_at_fixed_rate(
            connections, request, REQUESTS_PER_S, lambda sent: sent == REQUESTS_PER_S
        )  # warm-up
        yield run


def add_p99_ratio(bench: Bench, name: str, busy: list[float], idle: list[float], target: str) -> None:
    bench.add(f"p99 {name} : idle", "ms", percentile(busy, 99), target, reference=percentile(idle, 99))


def fill(bench: Bench, client: RawClient, topic: str, distinct_batches: int) -> int:
    """Fill a log and return its size in bytes."""
    batches = [logs.build_keyed_batch(number) for number in range(bench.scaled(distinct_batches))]
    count = bench.scaled(LOG_BYTES // len(batches[0]))
    logs.fill(client, topic, batches, count)
    return count * len(batches[0])


def run_compaction(bench: Bench) -> None:
    """Load another partition. The broker and its cleaner process share one core, as on a fully loaded machine."""
    with bench.run_broker(logs.CLEANER_PROPERTIES) as (broker, client):

        def measure(topic: str, other_topic: str) -> None:
            logs.create_compacted_topic(client, topic)
            client.create_topic(other_topic)
            size = fill(bench, client, topic, DISTINCT_BATCHES)
            logs.roll(broker, client, topic)
            with open_steady_load(bench, client, other_topic) as load:
                idle = load()
                before_s, passes = read_cleaner("seconds_total"), read_cleaner("passes_total")
                logs.start_compaction(client, topic)
                eventually(lambda: read_cleaner("running") or logs.is_compacted(broker, topic), what="compaction")
                busy = load(lambda: logs.is_compacted(broker, topic))
            eventually(lambda: read_cleaner("passes_total") == passes + 1, what="exactly one cleaning pass")
            seconds = read_cleaner("seconds_total") - before_s
            bench.add("compaction, 1 KiB records, 1 GiB", "MB/s", size / 1e6 / seconds, ">= 40")
            bench.add_latencies("1,000 req/s while idle", idle)
            bench.add_latencies("1,000 req/s while compacting", busy)
            add_p99_ratio(bench, "while compacting", busy, idle, "ratio <= 2")
            client.delete_topic(topic)
            client.delete_topic(other_topic)

        def read_cleaner(name: str) -> float:
            return read_metric(broker, f"odradek_log_cleaner_{name}")

        for number in range(min(bench.rounds, MAX_ROUNDS)):
            measure(f"round-{number}-log", f"round-{number}-other")


def run_move(bench: Bench) -> None:
    """Load the moving partition, which includes the switch to the future log. Both directories are on one disk."""
    with bench.create_directory() as root:
        disks = root / "disk-0", root / "disk-1"
        with bench.run_broker({**log_dirs.log_dirs(*disks), "log.segment.delete.delay.ms": "0"}) as (_, client):

            def move(source: int, throttle_bytes: int | None) -> tuple[list[float], float]:
                """Return the latencies, and the bytes moved per second."""
                destination, ends = disks[1 - source], []
                log_dirs.set_move_throttle(client, throttle_bytes)
                size = sum(path.stat().st_size for path in disks[source].glob("t-0/*.log"))
                assert log_dirs.move(client, destination, "t") == 0
                start = time.perf_counter()

                def is_moved() -> bool:  # cheaper than querying the broker
                    if (destination / "t-0").exists():
                        ends.append(time.perf_counter())
                    return bool(ends)

                latencies = load(is_moved)
                log_dirs.wait_until_only_in(client, destination, "t")
                eventually(lambda: not log_dirs.partition_dir_names(disks[source], "t"), timeout_s=REQUEST_TIMEOUT_S)
                return latencies, size / (ends[0] - start)

            log_dirs.create_in(client, "t", disks[0])
            fill(bench, client, "t", 1)
            with open_steady_load(bench, client, "t") as load:
                for _ in range(min(bench.rounds, MAX_ROUNDS)):
                    idle, (throttled, throttled_rate), (unthrottled, rate) = (
                        load(),
                        move(0, THROTTLE_BYTES),
                        move(1, None),
                    )
                    percent = 100 * throttled_rate / THROTTLE_BYTES
                    bench.add("1 GiB moved under a throttle, relative to the limit", "%", percent, "90 to 110")
                    bench.add("1 GiB moved at full speed", "MB/s", rate / 1e6)
                    bench.add_latencies("1,000 req/s, no move", idle)
                    bench.add_latencies("1,000 req/s, throttled move", throttled)
                    bench.add_latencies("1,000 req/s, move at full speed", unthrottled)
                    add_p99_ratio(bench, "during the throttled move", throttled, idle, "ratio <= 3")
