"""Measures broker CPU time per produce and fetch for immediate and scheduled topics.

On a topic with delivery.mode=scheduled, a batch is pending (hidden from consumers) until its timestamp plus a clock
uncertainty margin has passed. It is then due. The delivery watermark is the offset of the first pending batch, and
consumers cannot read past it.
"""

from collections.abc import Iterator
from pathlib import Path

from tests.bench.load import PinnedBroker, Result, connect, send_pipelined
from tests.bench.scheduled.topics import FETCH_VERSION, Usage, batch_at, now_ms, poll_frame, running_broker
from tests.support import wire
from tests.support.raw_client import RawClient, produce_values

REQUESTS = 30_000
REQUESTS_PER_SEND = 50
MAX_IN_FLIGHT = 4
DUE_DELAY_MS, PENDING_DELAY_MS = -60_000, 86_400_000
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


def run(directory: Path, rounds: int) -> Iterator[Result]:
    """Measure every scenario in each round, on one broker."""
    produced: dict[str, list[float]] = {scenario: [] for scenario in SCENARIOS}
    fetched: dict[str, list[float]] = {scenario: [] for scenario in SCENARIOS}
    with running_broker(directory / "cost") as (broker, client):
        for number in range(rounds):
            for scenario in SCENARIOS:
                topic = f"{scenario.replace(' ', '-').replace(',', '')}-{number}"
                produced[scenario].append(_produce(broker, client, scenario, topic))
                fetched[scenario].append(_fetch(broker, client, topic))
                client.delete_topic(topic)
    for operation, samples in (("produce", produced), ("fetch", fetched)):
        yield from (Result(f"{operation}: {scenario}", "us", samples[scenario]) for scenario in SCENARIOS)


def _produce(broker: PinnedBroker, client: RawClient, scenario: str, topic: str) -> float:
    configs, after_ms, has_pending_head = SCENARIOS[scenario]
    client.create_topic(topic, **configs)
    client.append(topic, batch_at(now_ms() + DUE_DELAY_MS), acks=1)
    if has_pending_head:
        client.append(topic, batch_at(now_ms() + PENDING_DELAY_MS), acks=1)
    _, frame = client.frame("produce", 9, **produce_values(topic, {0: batch_at(now_ms() + after_ms)}, acks=1))
    return _measure_cpu_us(broker, client, frame)


def _fetch(broker: PinnedBroker, client: RawClient, topic: str) -> float:
    """Fetch the log's first batch, which is visible in every scenario."""
    size = len(batch_at(0))
    frame = poll_frame(topic, 0, 0, 0).replace((1 << 20).to_bytes(4, "big"), size.to_bytes(4, "big"))
    client.socket.sendall(frame)
    [[row]] = [
        entry.partitions for entry in wire.decode_response("fetch", FETCH_VERSION, client.receive_frame())[1].responses
    ]
    assert len(row.records) == size
    return _measure_cpu_us(broker, client, frame)


def _measure_cpu_us(broker: PinnedBroker, client: RawClient, frame: bytes) -> float:
    """Send the request repeatedly and return the CPU microseconds per request."""
    client.socket.sendall(frame)
    response_size = (len(client.receive_frame()) + 4) * REQUESTS_PER_SEND
    with connect(client.address) as connection:
        usage = Usage(broker)
        send_pipelined(
            connection,
            [frame * REQUESTS_PER_SEND] * (REQUESTS // REQUESTS_PER_SEND),
            lambda _: response_size,
            MAX_IN_FLIGHT,
        )
        return usage.cpu_us() / REQUESTS
