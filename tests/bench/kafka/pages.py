"""Renders the published results as the two benchmark pages and the README's figures."""

import re
from collections.abc import Iterable, Sequence
from pathlib import Path

from tests.bench.harness import saturation
from tests.bench.harness.brokers import KAFKA, ODRADEK
from tests.bench.harness.report import format_number, format_samples, format_table_row
from tests.bench.kafka import published, session, targets, traffic
from tests.bench.kafka.published import COMPARISONS, DEFAULTS, PREFIX, START, SUSTAINED, WORKLOADS, Comparison, find
from tests.bench.kafka.results import Results
from tests.support.brokers.process import ROOT

README = Path("README.md")
SUMMARY_PAGE = Path("docs/reference/benchmarks.md")
DETAILS_PAGE = SUMMARY_PAGE.with_stem("benchmarks-details")
CHART_FILE = SUMMARY_PAGE.with_suffix(".svg")
RESULTS_FILE = SUMMARY_PAGE.with_suffix(".json")

SIDE_TITLES = {
    session.JOURNALING: "Odradek, defaults",
    session.FLUSHING: "Odradek, flushing",
    ODRADEK: "Odradek, no journal",
    KAFKA: "Kafka, defaults",
    session.FLUSHING_KAFKA: "Kafka, flushing",
}
METRICS = {
    "broker_cores": "Broker cores",
    "client_cores": "Client cores",
    "jit_cores": "JIT cores",
    "p50": "Quiet producer's p50 (ms)",
    "p99": "Quiet producer's p99 (ms)",
    "rss": "Peak RSS (MB)",
}


def render(results: Results) -> dict[Path, str]:
    """Return the text of each page by its path in the repository."""
    small_properties = map("=".join, session.SMALL_KAFKA_PROPERTIES.items())
    fields = {
        "count": len(WORKLOADS),
        "summary": format_summary(results),
        "ratios": _format_ratios(results),
        "measurements": "\n\n".join(_format_workload(results, name) for name in WORKLOADS),
        "single_brokers": _format_single_brokers(results),
        "small_kafka": "\n".join([" ".join(session.SMALL_JVM_OPTIONS), *small_properties]),
        "environment": _format_environment(results),
    }
    pages = {
        page: Path(__file__).with_name(template).read_text(encoding="utf-8").format(**fields)
        for page, template in ((SUMMARY_PAGE, "summary.md"), (DETAILS_PAGE, "details.md"))
    }
    before, after = re.split(rf"!\[.*\]\({CHART_FILE}\)", (ROOT / README).read_text(encoding="utf-8"))
    return {**pages, README: f"{before}![{_describe_chart(results)}]({CHART_FILE}){after}"}


def format_ratio(results: Results, comparison: Comparison, name: str) -> str:
    ratio = comparison.ratio(results, name)
    return f"{ratio:.2f}" if ratio and ratio != float("inf") else "-"


def list_further_rows(results: Results) -> list[list[str]]:
    """Return the summary's rows for TLS, sustained writes, startup and memory, all with the default durability."""
    _, tls = DEFAULTS.rank(results, [name for name in published.TRAFFIC if traffic.WORKLOADS[name].is_tls])
    largest = max(published.TRAFFIC, key=lambda name: find(results, f"{name}.rss").median(DEFAULTS.ours) or 0)
    rows = (
        ("TLS on defaults, worst", tls, "/s", WORKLOADS.get(tls, "-")),
        (f"Sustained writes, {published.MEMORY_LIMIT_MB} MB limit", SUSTAINED, "/s", traffic.SUSTAINED.title),
        ("Startup time", START, " s", "until the first acknowledged record"),
        ("Peak memory, worst", f"{largest}.rss", " MB", WORKLOADS[largest]),
    )
    return [[title, *_format_pair(results, DEFAULTS, name, unit), workload] for title, name, unit, workload in rows]


def format_summary(results: Results) -> str:
    """Format the ten rows that open the benchmark page."""
    rows = [
        [f"{comparison.title}, {rank}", *_format_pair(results, comparison, name, "/s"), WORKLOADS.get(name, "-")]
        for comparison in COMPARISONS
        for rank, name in zip(("median", "worst"), comparison.rank(results), strict=True)
    ]
    return _format_table(["Measurement", "Odradek", "Kafka", "Ratio", "Workload"], rows + list_further_rows(results))


def _format_pair(results: Results, comparison: Comparison, name: str, unit: str) -> list[str]:
    def format_side(side: str) -> str:
        value = find(results, name).median(side)
        if value is None:
            return "-"
        return "out of memory" if name == SUSTAINED and not value else format_number(float(f"{value:.3g}")) + unit

    return [*map(format_side, comparison.sides_of(name)), format_ratio(results, comparison, name)]


def _describe_chart(results: Results) -> str:
    sentences = ["Throughput relative to Kafka."]
    for comparison in COMPARISONS:
        median, worst = (format_ratio(results, comparison, name) for name in comparison.rank(results))
        sentences.append(f"{comparison.title}: median {median}, worst {worst}.")
    return " ".join(sentences)


def _format_ratios(results: Results) -> str:
    def format_cell(comparison: Comparison, name: str) -> str:
        limits = {targets.saturated_resource(results, PREFIX + name, side) for side in comparison.sides_of(name)}
        return format_ratio(results, comparison, name) + (r" \*" if limits == {saturation.CLIENT} else "")

    rows = [[title, *(format_cell(item, name) for item in COMPARISONS)] for name, title in WORKLOADS.items()]
    return _format_table(["Workload", *(item.title for item in COMPARISONS)], rows)


def _format_workload(results: Results, name: str) -> str:
    rows = [
        [
            title,
            format_samples(samples),
            str(len(samples)),
            targets.saturated_resource(results, PREFIX + name, side) or "-",
            *(format_number(find(results, f"{name}.{metric}").median(side)) for metric in METRICS),
        ]
        for side, title in SIDE_TITLES.items()
        if (samples := find(results, name).samples.get(side))
    ]
    table = _format_table(["Broker", "Rate", "Rounds", "Saturated", *METRICS.values()], rows)
    return f"### {WORKLOADS[name]}\n\n{table}"


def _format_single_brokers(results: Results) -> str:
    titles = {
        START: "Startup time (s)",
        f"{START}.rss": "RSS after the first record (MB)",
        SUSTAINED: "Sustained: Rate (0 if killed for exceeding the memory limit)",
        f"{SUSTAINED}.written": "Sustained: Log size (MB)",
        **{f"{SUSTAINED}.{metric}": f"Sustained: {title}" for metric, title in METRICS.items()},
    }
    rows = [
        [title, *(format_samples(find(results, name).samples.get(side, [])) for side in DEFAULTS.sides_of(name))]
        for name, title in titles.items()
    ]
    return _format_table(["Measurement", "Odradek", "Kafka"], rows)


def _format_environment(results: Results) -> str:
    origins = {f"- measured {item.date} at commit {item.commit} by `{item.command}`" for item in results.keys.values()}
    facts = [f"- {name}: {value}" for name, value in results.environment.items()]
    return "\n".join([*sorted(origins), *facts]) or "- not measured"


def _format_table(headings: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    return "\n".join(map(format_table_row, [headings, ["---"] * len(headings), *rows]))
