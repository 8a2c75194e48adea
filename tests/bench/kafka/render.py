"""Renders benchmark results as console tables and as the Markdown report."""

import dataclasses
import math
from collections.abc import Iterable
from pathlib import Path

from tests.bench.harness.brokers import BASELINE, ODRADEK, SIDES
from tests.bench.harness.report import format_number, format_samples, format_table_row
from tests.bench.kafka import targets, traffic
from tests.bench.kafka.results import CPU_KEY_SUFFIX, Measurement, Results
from tests.bench.kafka.rows import CPU_WITHOUT_JIT, SECTIONS, TRAFFIC, TRAFFIC_METRICS, Row, Section

INTRODUCTION_FILE = Path(__file__).with_name("introduction.md")
CONCLUSION_FILE = Path(__file__).with_name("analysis.md")
SECURITY_FILE = Path(__file__).with_name("security.md")
METHOD_FILE = Path(__file__).with_name("method.md")
"""Handwritten text that is included before and after the generated tables."""

CHART_FILE = "benchmarks.svg"
SUMMARY_CHART_FILE = "benchmarks-summary.svg"
RESULTS_FILE = "benchmarks.json"

USAGE_COLUMNS = {
    "broker_cores": "Broker cores",
    "broker_thread": "Busiest broker thread",
    "client_cores": "Client cores",
    "client_thread": "Busiest client thread",
    "machine": "Machine",
    "disk": "Disk",
    "jit_cores": "JIT cores",
    "quiet_samples": "Latency samples",
}

PARITY_TOLERANCE = 0.05
"""Without a goal, a ratio within this distance of 1 is reported as even."""


def ratio_text(value: float | None) -> str:
    """Format a ratio, with three decimals if it is small."""
    if value is None or value == math.inf:
        return "-"
    return f"{value:.2f}" if value >= 0.2 else f"{value:.3f}"


def verdict(row: Row, ratio: float | None, failures: Iterable[str] = ()) -> str:
    """Return whether the goal is met or, without a goal, which broker is ahead."""
    if ratio is None:
        return "**failed**" if list(failures) else "-"
    if row.target is not None and row.stretch_target is not None:
        if row.is_met(ratio, row.stretch_target):
            return "stretch met"
        return "met" if row.is_met(ratio, row.target) else "**missed**"
    if abs(ratio - 1) <= PARITY_TOLERANCE:
        return "even"
    return "ahead" if row.is_met(ratio, 1.0) else "behind"


def target_cells(row: Row) -> tuple[str, str]:
    """Format the target and the stretch target."""
    if row.target is None or row.stretch_target is None:
        return "", ""
    sign = "≤" if row.lower_is_better else "≥"
    return f"{sign} {ratio_text(row.target)}", f"{sign} {ratio_text(row.stretch_target)}"


def cells(row: Row, results: Results) -> list[str]:
    """Return a row's table cells in column order."""
    measured = results.keys.get(row.key, Measurement())
    cpu_used = results.keys.get(row.key + CPU_KEY_SUFFIX, Measurement())
    ratio = measured.ratio(ODRADEK, row.compared_with)
    are_both_zero = measured.median(ODRADEK) == measured.median(row.compared_with) == 0
    return [
        row.title,
        row.unit,
        _with_spread(measured, ODRADEK),
        _with_spread(measured, row.compared_with),
        "-" if are_both_zero else ratio_text(ratio),
        "below resolution" if are_both_zero else verdict(row, ratio, results.failures_of(row.key)),
        format_number(cpu_used.median(ODRADEK)),
        format_number(cpu_used.median(row.compared_with)),
        ratio_text(cpu_used.ratio(ODRADEK, row.compared_with)),
    ]


def _with_spread(measured: Measurement, side: str) -> str:
    return format_samples(measured.samples.get(side, []))


def section_lines(section: Section, results: Results) -> list[str]:
    """Write a section as a table."""
    other = section.compared_with.capitalize()
    cpu_headings = ("Odradek CPU", f"{other} CPU", "CPU ratio")
    headings = ("Workload", "Unit", "Odradek", other, "Ratio", "Result", *cpu_headings)
    rulers = ("---", "---", "---:", "---:", "---:", "---", "---:", "---:", "---:")
    rows = (format_table_row(cells(_without_target(row), results)) for row in section.rows)
    return [f"### {section.title}", "", format_table_row(headings), format_table_row(rulers), *rows, ""]


def target_verdict(outcome: targets.Outcome) -> str:
    """Return whether a target is met. It cannot be while a workload has failed or is missing."""
    return verdict(outcome.row, outcome.worst) if outcome.is_complete or outcome.misses else "**incomplete**"


def _target_lines(results: Results) -> list[str]:
    rows, misses = [], []
    for outcome in targets.evaluate(results):
        row, result = outcome.row, target_verdict(outcome)
        if outcome.misses and len(outcome.ratios) > 1:
            result += f" in {len(outcome.misses)} of {len(outcome.ratios)} rows"
            found = ", ".join(f"`{name}` {ratio_text(value)}" for name, value in outcome.misses.items())
            misses.append(f"- Missed {row.title.partition(',')[0]}: {found}")
        rows.append([row.title, row.compared_with.capitalize(), ratio_text(outcome.worst), *target_cells(row), result])
    headings = ["Measurement", "Relative to", "Ratio", "Target", "Stretch", "Result"]
    return [*_table_lines("Targets", headings, rows), *misses, ""]


def _without_target(row: Row) -> Row:
    """The targets are for developers, so they appear on the console but not in the report."""
    return dataclasses.replace(row, target=None, stretch_target=None)


def _summary_lines(results: Results) -> list[str]:
    rows = [
        [item.row.title, item.row.compared_with.capitalize(), ratio_text(item.worst if item.is_complete else None)]
        for item in targets.evaluate(results)
    ]
    return _table_lines("Summary", ["Measurement", "Relative to", "Ratio"], rows)


def _traffic_lines(results: Results) -> list[str]:
    """Write an overview of the ratios, the values of each metric, and the resource usage."""
    metrics = [_without_target(metric) for metric in (*TRAFFIC_METRICS, CPU_WITHOUT_JIT)]
    overview = [
        [workload.title, *(_traffic_ratio(results, name, metric) for metric in metrics), _limits(results, name)]
        for name, workload in traffic.WORKLOADS.items()
    ]
    for label, names in (("without", targets.REAL_CLIENTS), ("with", traffic.WORKLOADS)):
        means = (ratio_text(targets.geometric_mean(results, names, metric.key)) for metric in metrics)
        overview.append([f"*geometric mean of all rows, {label} replay*", *means, ""])
    titles = [metric.title[0].upper() + metric.title[1:] for metric in metrics]
    lines = _table_lines("Realistic traffic", ["Workload", *titles, "Saturated (Odradek / Kafka)"], overview)
    in_flight = _medians(results, "franz-flush.in_flight")
    lines += [f"Bold ratios favour Kafka. Mean requests in flight with `flush.messages=1`: {in_flight}.", ""]
    rows = [
        [
            f"`{name}`",
            side.capitalize(),
            *(_with_spread(results.keys.get(name + metric.key, Measurement()), side) for metric in TRAFFIC_METRICS),
        ]
        for name in traffic.WORKLOADS
        for side in SIDES
    ]
    headings = [f"{title} ({metric.unit})" for title, metric in zip(titles, TRAFFIC_METRICS, strict=False)]
    lines += _table_lines("Realistic traffic: medians and ranges", ["Workload", "Broker", *headings], rows)
    rows = [[f"`{name}`", *(_medians(results, f"{name}.{key}") for key in USAGE_COLUMNS)] for name in traffic.WORKLOADS]
    title = "Realistic traffic: resource usage (Odradek / Kafka)"
    return lines + _table_lines(title, ["Workload", *USAGE_COLUMNS.values()], rows)


def _traffic_ratio(results: Results, name: str, metric: Row) -> str:
    ratio = targets.ratio(results, name, metric.key)
    if ratio is None:
        return verdict(metric, None, results.keys.get(name, Measurement()).failures)
    return ratio_text(ratio) if metric.is_met(ratio, metric.target or 1.0) else f"**{ratio_text(ratio)}**"


def _limits(results: Results, name: str) -> str:
    return " / ".join(targets.saturated_resource(results, name, side) or "-" for side in SIDES)


def _medians(results: Results, key: str) -> str:
    return " / ".join(format_number(results.keys.get(key, Measurement()).median(side)) for side in SIDES)


def _table_lines(title: str, headings: list[str], rows: list[list[str]]) -> list[str]:
    return [
        f"### {title}",
        "",
        format_table_row(headings),
        format_table_row(["---"] * len(headings)),
        *map(format_table_row, rows),
        "",
    ]


def table(results: Results) -> str:
    """Format the measured rows for the console."""
    lines = []
    for name in filter(results.keys.__contains__, traffic.WORKLOADS):
        ratios = (f"{item.key[1:] or 'ratio'} {_traffic_ratio(results, name, item):<9}" for item in TRAFFIC_METRICS)
        lines.append(f"{name:<30} {_medians(results, name):>21} {' '.join(ratios)} {_limits(results, name)}")
    if results.keys.keys() >= traffic.WORKLOADS.keys():
        lines += ["", *_target_lines(results)]
    for section in SECTIONS:
        for row in section.rows:
            measured = results.keys.get(row.key)
            if measured is not None and section is not TRAFFIC:
                title, unit, ours, theirs, ratio, verdict_text, *cpu_used = cells(row, results)
                lines.append(
                    f"{title[:58]:<58} {ours:>28} {theirs:>28} {unit:<17} {ratio:>6} {verdict_text:<11} cpu "
                    f"{' '.join(cpu_used)}"
                )
    for key in results.keys:
        if BASELINE in results.keys.get(key + CPU_KEY_SUFFIX, Measurement()).samples:
            _, _, ours, theirs, ratio, _, *cpu_used = cells(Row(key, key, "", compared_with=BASELINE), results)
            lines.append(f"{key + ' : baseline':<58} {ours:>28} {theirs:>28} {ratio:>24} cpu {' '.join(cpu_used)}")
    failures = [f"{key}: {text}" for key, measured in results.keys.items() for text in measured.failures]
    return "\n".join([*lines, *failures])


def progress(results: Results, side: str, seconds: float) -> str:
    """Format a one-line summary of a completed workload."""
    found = ", ".join(
        f"{key.rpartition('.')[2]} {format_number(measured.median(side))}" for key, measured in results.keys.items()
    )
    return f"    {side:<7} {found} ({seconds:.1f} s)"


def missing(results: Results) -> list[str]:
    """Return the keys of rows that have neither samples for both sides nor a recorded failure."""
    return [
        row.key
        for section in SECTIONS
        for row in section.rows
        if results.keys.get(row.key, Measurement()).ratio(ODRADEK, row.compared_with) is None
        and not results.failures_of(row.key)
    ]


def document(results: Results) -> str:
    """Render the Markdown report."""
    lines = [INTRODUCTION_FILE.read_text(encoding="utf-8").strip(), ""]
    lines += ["## Results", "", f"![Throughput, CPU and latency of Odradek relative to Kafka]({CHART_FILE})", ""]
    lines += _summary_lines(results) + _traffic_lines(results)
    for section in SECTIONS:
        if section is not TRAFFIC:
            lines += section_lines(section, results)
    lines += _failures(results)
    for path in (CONCLUSION_FILE, SECURITY_FILE, METHOD_FILE):
        lines += [path.read_text(encoding="utf-8").strip(), ""]
    lines += [
        "## Environment",
        "",
        *(f"- {name}: {value}" for name, value in results.environment.items()),
        *_provenance_lines(results),
        f"- all samples: [{RESULTS_FILE}]({RESULTS_FILE})",
        "",
    ]
    return "\n".join(lines)


def _provenance_lines(results: Results) -> list[str]:
    """List the date, commit and command that produced each group of rows."""
    by_origin: dict[str, list[str]] = {}
    for section in SECTIONS:
        for row in section.rows:
            item = results.keys.get(row.key)
            if item is not None:
                origin = f"measured {item.date} at commit {item.commit} by `{item.command}`, {item.rounds} rounds"
                by_origin.setdefault(origin, []).append(f"{row.title} ({section.title})")
    ordered = sorted(by_origin.items(), key=lambda item: len(item[1]))
    lines = []
    for index, (origin, titles) in enumerate(ordered):
        if index < len(ordered) - 1:
            lines += [f"- {origin}:", *(f"    - {title}" for title in titles)]
        else:
            lines.append(f"- {origin}: {'all other rows' if index else 'all rows'}")
    return lines


def _failures(results: Results) -> list[str]:
    found = [f"- `{key}`: {text.splitlines()[0]}" for key, item in results.keys.items() for text in item.failures]
    return ["### Failed measurements", "", *found, ""] if found else []
