"""The metrics endpoint: time slicing, shared scrapes and lazy imports."""

from __future__ import annotations

import asyncio
import gzip
import tracemalloc
from collections.abc import Callable
from typing import Any

import pytest
from prometheus_client.openmetrics.parser import text_string_to_metric_families as parse_openmetrics
from prometheus_client.parser import text_string_to_metric_families as parse_prometheus

from odradek.broker.monitoring.metrics.endpoint import MetricsEndpoint, accepts_gzip
from odradek.broker.monitoring.metrics.table import Metric, MetricSource, MetricType, Rows
from odradek.broker.runtime.instruments import ScrapeStats
from odradek.broker.runtime.slicing import SLICE_NS
from odradek.config.views import MetricsConfig

OPENMETRICS = "application/openmetrics-text; version=1.0.0"
FRAMES = Metric("odradek_network_refused_frames", MetricType.COUNTER, "Frames", (), lambda count: count)
BYTES_IN = Metric("kafka_server_bytesin", MetricType.COUNTER, "Bytes", ("topic",), lambda count: count)


def frames_source(read: Callable[[], float]) -> MetricSource:
    return MetricSource((FRAMES,), lambda: [((), read())])


class EndpointHarness:
    """An endpoint with an inline executor and a clock that advances as samples are read."""

    def __init__(self, *sources: MetricSource, step_ns: int = 0) -> None:
        self.executor_calls: list[str] = []
        self.now_ns = 0
        self.step_ns = step_ns
        self.stats = ScrapeStats()
        self.endpoint = MetricsEndpoint(
            lambda: sources, MetricsConfig, self.run_in_executor, lambda: self.now_ns, self.stats
        )

    async def run_in_executor(self, call: Callable[[], Any]) -> Any:
        self.executor_calls.append(getattr(call, "__name__", ""))
        await asyncio.sleep(0)
        return call()

    def samples(self, count: int) -> Rows[int]:
        for index in range(count):
            self.now_ns += self.step_ns
            yield (str(index),), index


async def test_sources_read_on_every_scrape_and_library_imported_once() -> None:
    values = iter((3, 4))
    harness = EndpointHarness(frames_source(lambda: next(values)))
    for value in (3, 4):
        content_type, body, is_gzip = await harness.endpoint.scrape("")
        assert content_type.startswith("text/plain") and not is_gzip
        assert f"odradek_network_refused_frames_total {value}\n".encode() in body
    assert harness.executor_calls.count("_import_negotiate_format") == 1


@pytest.mark.parametrize(("accept", "parse"), [("", parse_prometheus), (OPENMETRICS, parse_openmetrics)])
@pytest.mark.linux
async def test_response_parses_and_includes_process_metrics(accept: str, parse: Callable[[str], Any]) -> None:
    harness = EndpointHarness(frames_source(lambda: 1))
    _, body, _ = await harness.endpoint.scrape(accept)
    names = [family.name for family in parse(body.decode())]
    assert names[0] == "odradek_network_refused_frames" and "process_open_fds" in names


async def test_long_scrape_yields_to_event_loop() -> None:
    harness = EndpointHarness(step_ns=SLICE_NS // 100)
    harness = EndpointHarness(MetricSource((BYTES_IN,), lambda: harness.samples(1_000)), step_ns=SLICE_NS // 100)
    iterations = 0
    running = asyncio.ensure_future(harness.endpoint.scrape(""))
    while not running.done():
        await asyncio.sleep(0)
        iterations += 1
    _, body, _ = await running
    assert body.count(b"bytesin_total{") == 1_000
    assert iterations > 10
    assert harness.stats.longest_time_slice_ns <= 2 * SLICE_NS
    assert harness.stats.busy_ns == 1_000 * harness.step_ns
    assert sum(harness.stats.duration_seconds.counts) == 1


async def test_scrape_does_not_hold_two_copies_of_its_response() -> None:
    harness = EndpointHarness(*[MetricSource((BYTES_IN,), lambda: harness.samples(2_000))] * 10)
    await harness.endpoint.scrape("")  # imports the library
    tracemalloc.start()
    try:
        _, body, _ = await harness.endpoint.scrape("")
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < 1.7 * len(body)


async def test_concurrent_scrapes_share_result() -> None:
    reads = 0

    def read() -> int:
        nonlocal reads
        reads += 1
        return reads

    harness = EndpointHarness(frames_source(read))
    await harness.endpoint.scrape("")
    assert reads == 1
    first, second, other = await asyncio.gather(
        harness.endpoint.scrape(""), harness.endpoint.scrape(""), harness.endpoint.scrape("", "gzip, deflate")
    )
    assert first is second and reads == 3
    assert b"frames_total 3" in gzip.decompress(other.body) or b"frames_total 2" in gzip.decompress(other.body)
    await harness.endpoint.scrape("")
    assert reads == 4, "a later scrape reads the sources again"


async def test_scrape_failure_propagates_and_is_not_cached() -> None:
    values: list[float] = []
    harness = EndpointHarness(frames_source(values.pop))
    with pytest.raises(IndexError):
        await harness.endpoint.scrape("")
    values.append(2)
    assert b"frames_total 2" in (await harness.endpoint.scrape("")).body


async def test_cancelled_caller_does_not_cancel_shared_scrape() -> None:
    harness = EndpointHarness(frames_source(lambda: 1))
    await harness.endpoint.scrape("")
    cancelled, remaining = (asyncio.ensure_future(harness.endpoint.scrape("")) for _ in range(2))
    await asyncio.sleep(0)
    cancelled.cancel()
    assert b"frames_total 1" in (await remaining).body


@pytest.mark.parametrize(
    ("header", "expected"),
    [("gzip", True), ("br, x-gzip;q=0.5", True), ("gzip;q=0", False), ("identity", False), ("", False), ("*", False)],
)
def test_accepts_gzip(header: str, expected: bool) -> None:
    assert accepts_gzip(header) is expected
