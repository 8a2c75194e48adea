"""The renderer's output is equivalent to prometheus_client's in both exposition formats."""

from __future__ import annotations

import math
import re
from collections import Counter
from collections.abc import Callable, Iterator
from itertools import groupby
from operator import attrgetter, itemgetter
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from prometheus_client.exposition import generate_latest as prometheus_text
from prometheus_client.openmetrics.exposition import generate_latest as openmetrics_text
from prometheus_client.openmetrics.parser import text_string_to_metric_families as parse_openmetrics
from prometheus_client.parser import text_string_to_metric_families as parse_prometheus

from odradek.broker.monitoring.collectors.registry import list_metrics
from odradek.broker.monitoring.metrics import exposition
from odradek.broker.monitoring.metrics.exposition import LINES_PER_CHUNK, format_value, render_exposition
from odradek.broker.monitoring.metrics.table import Metric, MetricSource, MetricType
from odradek.broker.runtime.instruments import Histogram
from odradek.broker.runtime.resource_limit import ResourceLimit
from odradek.config.views import MetricsConfig
from tests.support.checkers.prometheus import build_registry
from tests.support.harnesses.metrics import MetricsHarness
from tests.support.services.alert_rules import RULES_TEXT

CONFIG = MetricsConfig()
COUNTER = Metric("odradek_c", MetricType.COUNTER, 'A "help" with \\ and \n in it', ("a", "b"), lambda value: value)
GAUGE = Metric("g", MetricType.GAUGE, "Another", ("a", "b"), itemgetter(0))
OTHER_GAUGE = Metric("kafka_topic_h", MetricType.GAUGE, "A third", ("a", "b"), itemgetter(1))
HISTOGRAM = Metric("odradek_s", MetricType.HISTOGRAM, "Seconds", ("a",), lambda value: value)


def parse_families(text: str, parse: Callable[[str], Any]) -> list[Any]:
    """Parse the metric families. Sample values are returned as strings so that NaN compares equal to NaN."""
    return sorted(
        (
            family.name,
            family.type,
            family.documentation,
            [(s.name, s.labels, repr(float(s.value))) for s in family.samples],
        )
        for family in parse(text)
    )


def freeze(source: MetricSource) -> MetricSource:
    """Snapshot a source, since some return different values on each read."""
    rows = [row and (row[0], [metric.read(row[1]) for metric in source.metrics]) for row in source.rows()]
    metrics = tuple(metric._replace(read=itemgetter(index)) for index, metric in enumerate(source.metrics))
    return MetricSource(metrics, lambda: rows)


def assert_matches_library(sources: list[MetricSource]) -> None:
    """Compare both formats with prometheus_client's output."""
    sources = [freeze(source) for source in sources]
    registry = build_registry(sources, lambda: CONFIG)
    rendered = "".join(render_exposition(sources, CONFIG, is_openmetrics=False))
    assert parse_families(rendered, parse_prometheus) == parse_families(
        prometheus_text(registry).decode(), parse_prometheus
    )
    rendered = "".join(render_exposition(sources, CONFIG, is_openmetrics=True)) + "# EOF\n"
    assert parse_families(rendered, parse_openmetrics) == parse_families(
        openmetrics_text(registry).decode(), parse_openmetrics
    )


def test_all_broker_metrics_match_library(exported: MetricsHarness) -> None:
    exported.stats.for_api("fetch").latency.observe(0.3)
    assert_matches_library(list(exported.sources))


values = st.one_of(st.integers(-(2**63), 2**63), st.floats())
texts = st.text(st.characters(exclude_categories=["Cs"], exclude_characters="\r"), max_size=8)


@given(st.dictionaries(st.tuples(texts, texts), st.tuples(values, st.none() | values), max_size=5))
@settings(max_examples=100, deadline=None)
def test_arbitrary_labels_and_values_match_library(rows: dict[tuple[str, str], tuple[float, float | None]]) -> None:
    lines = [*rows.items(), None]
    counter_samples = [(labels, abs(numbers[0])) for labels, numbers in rows.items() if not math.isnan(numbers[0])]
    assert_matches_library(
        [MetricSource((COUNTER,), lambda: [None, *counter_samples]), MetricSource((GAUGE, OTHER_GAUGE), lambda: lines)]
    )


@given(st.lists(st.floats(0, 100), max_size=5))
@settings(max_examples=50, deadline=None)
def test_histograms_match_library(seconds: list[float]) -> None:
    histogram = Histogram()
    for observed in seconds:
        histogram.observe(observed)
    assert_matches_library([MetricSource((HISTOGRAM,), lambda: [(("x",), histogram), (('"',), Histogram((1.0,)))])])


def test_lone_surrogate_is_replaced() -> None:
    text = "".join(
        render_exposition([MetricSource((GAUGE,), lambda: [(("\udc80", ""), (1,))])], CONFIG, is_openmetrics=False)
    )
    assert text.encode(errors="replace").endswith(b'g{a="?",b=""} 1\n')


@pytest.mark.parametrize("count", [0, 1, LINES_PER_CHUNK, 10 * LINES_PER_CHUNK + 1])
def test_chunk_size_is_bounded(count: int) -> None:
    rows = [((str(index), ""), (index, index)) for index in range(count)]
    source = MetricSource((COUNTER,), lambda: [(labels, numbers[0]) for labels, numbers in rows])
    chunks = list(
        render_exposition([source, MetricSource((GAUGE, OTHER_GAUGE), lambda: rows)], CONFIG, is_openmetrics=False)
    )
    assert max(chunk.count("\n") for chunk in chunks) <= 10 * LINES_PER_CHUNK
    assert "".join(chunks).count("{") == 3 * count


def test_renderer_yields_when_source_emits_none() -> None:
    read_count = 0

    def lines() -> Iterator[Any]:
        nonlocal read_count
        for _ in range(5):
            read_count += 1
            yield None
        yield (("", ""), (1, 2))

    seen = [
        read_count for _ in render_exposition([MetricSource((GAUGE, OTHER_GAUGE), lines)], CONFIG, is_openmetrics=False)
    ]
    assert seen[:5] == [1, 2, 3, 4, 5]


@pytest.mark.parametrize(
    ("families", "shown"), [(("jmx",), "g"), (("kafka_exporter",), "h"), (("jmx", "kafka_exporter"), "gh"), ((), "")]
)
def test_table_renders_only_enabled_metrics(families: tuple[str, ...], shown: str) -> None:
    table = MetricSource((GAUGE, OTHER_GAUGE), lambda: [(("x", "y"), (1, 2))])
    text = "".join(render_exposition([table], MetricsConfig(families), is_openmetrics=False))
    assert [family.name[-1] for family in parse_prometheus(text)] == list(shown)


def test_values_keep_full_precision() -> None:
    assert [format_value(value) for value in (True, 2**53 + 1, 0.1, math.inf, -math.inf)] == [
        "1.0",
        "9007199254740993",
        "0.1",
        "+Inf",
        "-Inf",
    ]


def test_oversized_table_ends_early_and_the_next_one_is_exported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(exposition, "MIN_SIZE_LIMIT", 0)
    large = MetricSource((GAUGE,), lambda: (((str(index), "y"), (1, 2)) for index in range(100_000)))
    small, limit = MetricSource((OTHER_GAUGE,), lambda: [(("x", "y"), (1, 2))]), ResourceLimit(maximum=50_000)
    text = "".join(render_exposition([large, small], MetricsConfig(), is_openmetrics=False, size_limit=limit))
    assert len(text) <= limit.maximum and limit.hit_count == 1
    assert [bool(family.samples) for family in parse_prometheus(text)] == [True, True]


def test_partitions_do_not_displace_topics_or_groups(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(exposition, "MIN_SIZE_LIMIT", 0)

    def build_table(name: str, labels: tuple[str, ...], count: int) -> MetricSource:
        metric = Metric(name, MetricType.GAUGE, "", labels, int)
        return MetricSource((metric,), lambda: (((str(index),) * len(labels), 1) for index in range(count)))

    tables = [build_table(f"log{index}", ("topic", "partition"), 100_000) for index in range(4)]
    tables += build_table("traffic", ("topic",), 200), build_table("lag", ("consumergroup", "topic", "partition"), 200)
    limit = ResourceLimit(maximum=50_000)
    text = "".join(render_exposition(tables, MetricsConfig(), is_openmetrics=False, size_limit=limit))
    assert (text.count("traffic{"), text.count("lag{")) == (200, 200)


def test_partitions_do_not_displace_any_series_that_alerts_query(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(exposition, "MIN_SIZE_LIMIT", 0)
    queried = {
        each for name in re.findall(r"\w+(?=\{)", RULES_TEXT) for each in (name, re.sub("_(total|bucket)$", "", name))
    }
    tables, expected = [], {}
    for labels, metrics in groupby(list_metrics(), attrgetter("labels")):
        rows = [((str(index),) * len(labels), 1) for index in range(500 if "topic" in labels else 1)]
        gauges = tuple(metric._replace(kind=MetricType.GAUGE, help="", read=int) for metric in metrics)
        tables.append(MetricSource(gauges, rows.copy))
        expected |= {metric.name: len(rows) for metric in gauges if metric.name in queried}
    limit = ResourceLimit(maximum=700_000)
    text = "".join(render_exposition(tables, CONFIG, is_openmetrics=False, size_limit=limit))
    counts = Counter(re.findall(r"^\w+", text, re.MULTILINE))
    assert limit.hit_count and expected.keys() >= exposition.ALERTED_TOPIC_METRICS
    assert {name: counts[name] for name in expected} == expected
