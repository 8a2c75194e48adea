"""Measures broker CPU time per produce and fetch for immediate and scheduled topics."""

import itertools

from tests.bench.harness import process, requests
from tests.bench.harness.bench import Bench
from tests.bench.harness.requests import FETCH_VERSION, Request, now_ms
from tests.bench.scheduled.topics import DAY_MS, batch_at, poll_frame

REQUESTS = 30_000
REQUESTS_PER_SEND = 50
MAX_IN_FLIGHT = 4
DUE_DELAY_MS, PENDING_DELAY_MS = -60_000, DAY_MS
"""Timestamps relative to now for batches that are already due and for those that stay pending."""

SCENARIOS = {
    "immediate": ({"delivery_mode": "immediate"}, DUE_DELAY_MS, False),
    "scheduled, due": ({"delivery_mode": "scheduled"}, DUE_DELAY_MS, False),
    "scheduled, due, monotonic": (
        {"delivery_mode": "scheduled", "delivery_schedule_monotonic": "true"},
        DUE_DELAY_MS,
        False,
    ),
    "scheduled, behind a pending batch": ({"delivery_mode": "scheduled"}, DUE_DELAY_MS, True),
    "scheduled, all pending": ({"delivery_mode": "scheduled"}, PENDING_DELAY_MS, True),
}
"""(topic config, delay of the appended batches, whether a pending batch precedes them)"""


def run(bench: Bench) -> None:
    """Measure every scenario in each round, on one broker. The fetched first batch is visible in all of them."""

    def measure(name: str, request: Request) -> None:
        meter, count = process.CpuMeter(broker.pid), bench.scaled(REQUESTS)
        requests.send_pipelined(client.address, request.repeat(count, REQUESTS_PER_SEND), MAX_IN_FLIGHT)
        bench.add(name, "µs CPU", 1e6 * meter.read().running_s / count)

    with bench.run_broker() as (broker, client):
        for number, scenario in itertools.product(range(bench.rounds), SCENARIOS):
            configs, after_ms, has_pending_head = SCENARIOS[scenario]
            topic, first = f"{scenario.replace(' ', '-').replace(',', '')}-{number}", batch_at(now_ms() + DUE_DELAY_MS)
            client.create_topic(topic, **configs)
            client.append(topic, first, acks=1)
            if has_pending_head:
                client.append(topic, batch_at(now_ms() + PENDING_DELAY_MS), acks=1)
            measure(f"produce: {scenario}", requests.produce(client, topic, {0: batch_at(now_ms() + after_ms)}))
            fetch = poll_frame(topic, 0, 0, max_bytes=len(first))
            response = requests.decode_response("fetch", FETCH_VERSION, requests.exchange(client, fetch))
            assert len(response.responses[0].partitions[0].records) == len(first)
            measure(f"fetch: {scenario}", requests.prepare(client, fetch))
            client.delete_topic(topic)
