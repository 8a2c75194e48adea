"""Renders benchmark results as console tables."""

import math
from collections.abc import Iterable

from tests.bench.harness.brokers import BASELINE, ODRADEK, SIDES
from tests.bench.harness.report import format_number, format_samples, format_table_row
from tests.bench.kafka import targets, traffic
from tests.bench.kafka.results import CPU_KEY_SUFFIX, Measurement, Results
from tests.bench.kafka.rows import SECTIONS, TRAFFIC, TRAFFIC_METRICS, Row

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
