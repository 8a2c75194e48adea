"""TrafficSampler derives rates from counters."""

from __future__ import annotations

import asyncio

import pytest

from odradek.broker.monitoring.metrics.loop_monitor import EventLoopMonitor
from odradek.broker.monitoring.sampler import MAX_SAMPLES, TopicRates, TrafficSampler
from odradek.broker.partition.topic_stats import BrokerTopicStats
from odradek.broker.runtime.instruments import BrokerStats, TopicStats
from odradek.protocol.errors import ErrorCode


class SamplerHarness:
    def __init__(self) -> None:
        self.traffic = BrokerTopicStats()
        self.stats = BrokerStats()
        self.loop_monitor = EventLoopMonitor(lambda: 0, lambda: 0)
        self.now_ns = 0
        self.sampler = TrafficSampler(self.traffic, self.stats, self.loop_monitor, lambda: self.now_ns)

    def add_topic(self, topic: str) -> TopicStats:
        return self.traffic.get_or_create(topic)

    async def take_sample(self, after_seconds: float) -> None:
        self.now_ns += int(after_seconds * 1e9)
        await self.sampler.take_sample()


@pytest.fixture
def harness() -> SamplerHarness:
    return SamplerHarness()


async def test_rates_are_per_second_for_any_interval(harness: SamplerHarness) -> None:
    stats = harness.add_topic("t")
    assert harness.sampler.topic_rates("t") is None
    stats.messages_in, stats.bytes_in, stats.bytes_out = 50, 1000, 0
    await harness.take_sample(5)
    stats.messages_in, stats.bytes_in, stats.bytes_out = 70, 1400, 3000
    await harness.take_sample(10)
    assert [sample[:3] for sample in harness.sampler.history] == [(10, 200, 0), (2, 40, 300)]
    assert harness.sampler.topic_rates("t") == TopicRates(2, 40, 300)


async def test_idle_or_unknown_topic_has_zero_rates(harness: SamplerHarness) -> None:
    harness.add_topic("t").bytes_in = 500
    await harness.take_sample(5)
    await harness.take_sample(5)
    assert harness.sampler.topic_rates("t") == harness.sampler.topic_rates("other") == TopicRates(0, 0, 0)


async def test_deleted_or_recreated_topic_never_gives_negative_rate(harness: SamplerHarness) -> None:
    harness.add_topic("t").bytes_in = 1000
    harness.add_topic("u")
    await harness.take_sample(5)
    harness.traffic.remove_topic("t")
    harness.add_topic("u").bytes_in = 50
    await harness.take_sample(5)
    harness.add_topic("t").bytes_in = 10
    await harness.take_sample(5)
    harness.traffic.remove_topic("t")
    harness.add_topic("t").bytes_in = 5
    await harness.take_sample(5)
    assert [sample.bytes_in for sample in harness.sampler.history] == [200, 10, 2, 0]


async def test_requests_and_failures_of_all_apis_are_counted(harness: SamplerHarness) -> None:
    for api in ("produce", "fetch"):
        for _ in range(10):
            harness.stats.for_api(api).latency.observe(0.001)
    harness.stats.for_api("produce").failed_count = 4
    harness.stats.for_api("fetch").malformed_count = 1
    harness.stats.for_api("fetch").count_errors([1, 1, 3, 3, 3, ErrorCode.FETCH_SESSION_ID_NOT_FOUND])
    await harness.take_sample(5)
    await harness.take_sample(5)
    assert [(stats.requests, stats.errors, stats.failures) for stats in harness.sampler.history] == [
        (4, 2, 1),
        (0, 0, 0),
    ]


async def test_event_loop_stalls_are_counted(harness: SamplerHarness) -> None:
    for seconds in (0.0, 0.25, 0.2501, 3.0, 99.0):
        harness.loop_monitor.lag.observe(seconds)
    await harness.take_sample(5)
    harness.loop_monitor.lag.observe(0.3)
    await harness.take_sample(5)
    assert [sample.stall_count for sample in harness.sampler.history] == [3, 1]


async def test_history_is_bounded(harness: SamplerHarness) -> None:
    stats = harness.add_topic("t")
    for number in range(MAX_SAMPLES + 3):
        stats.bytes_in += 5 * number
        await harness.take_sample(5)
    assert len(harness.sampler.history) == MAX_SAMPLES
    assert harness.sampler.history[0].bytes_in == 3


async def test_sampling_many_topics_yields_to_event_loop(
    harness: SamplerHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("odradek.broker.runtime.slicing.SLICE_NS", 0)
    other_work = asyncio.Event()
    asyncio.get_running_loop().call_soon(other_work.set)
    for number in range(3):
        harness.add_topic(f"t{number}").bytes_in = 1
    await harness.take_sample(5)
    assert other_work.is_set()
    assert harness.sampler.history[-1].bytes_in == pytest.approx(3 / 5)


async def test_traffic_excludes_internal_topics(harness: SamplerHarness) -> None:
    internal = ("__consumer_offsets", "__transaction_state", "__share_group_state", "__remote_log_metadata", "_schemas")
    for topic in (*internal, "_orders"):
        stats = harness.add_topic(topic)
        stats.messages_in, stats.bytes_in, stats.bytes_out = 1, 20, 30
    await harness.take_sample(1)
    assert harness.sampler.history[-1][:3] == harness.sampler.topic_rates("_schemas") == (1, 20, 30)
