"""Draws the ratios of the realistic traffic workloads, and the README's summary of them, as SVG charts."""

import math
from functools import partial
from pathlib import Path
from textwrap import fill

import matplotlib
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.patches import Patch

from tests.bench.harness.brokers import KAFKA, ODRADEK
from tests.bench.harness.report import format_number
from tests.bench.kafka import targets, traffic
from tests.bench.kafka.render import PARITY_TOLERANCE
from tests.bench.kafka.results import Measurement, Results
from tests.bench.kafka.rows import CPU_WITHOUT_JIT, TRAFFIC_METRICS, Row

AHEAD, EVEN, BEHIND = "#3d8fd1", "#a5adb5", "#e8762c"
"""Distinguishable with colour blindness. The background is opaque, so the text is readable on dark pages too."""
AXIS_LIMIT = 3.4
"""Bars show the binary logarithm of the ratio and are clipped here. Their labels are exact."""
_STYLE = {"font.size": 10, "svg.hashsalt": "odradek"}  # a fixed salt makes the file reproducible


def write(results: Results, path: Path) -> None:
    """Write the chart, with one panel each for throughput, CPU, p50 and p99."""
    names = sorted(traffic.WORKLOADS, key=lambda name: name.partition("-")[0])
    with matplotlib.rc_context(_STYLE):
        figure = Figure(figsize=(12, 9.5), layout="constrained", facecolor="white")
        panels = figure.subplots(1, 4, sharey=True)
        throughput, _, p50, p99, _ = TRAFFIC_METRICS
        for axes, metric in zip(panels, (throughput, CPU_WITHOUT_JIT, p50, p99), strict=True):
            _draw_panel(axes, metric, names, results)
        labels = [traffic.WORKLOADS[name].title + " *" * targets.is_client_limited(results, name) for name in names]
        panels[0].set_yticks(range(len(names)), labels)
        panels[0].set_ylim(len(names) - 0.5, -0.5)
        version = results.environment.get("Apache Kafka", "")
        figure.suptitle(
            f"Odradek relative to Apache Kafka {version}: keyed JSON records of 100-300 bytes, unless noted",
            weight="bold",
        )
        legend = {AHEAD: "Odradek is better", EVEN: f"within {PARITY_TOLERANCE:.0%}", BEHIND: "Kafka is better"}
        figure.legend(
            handles=[Patch(color=color, label=label) for color, label in legend.items()],
            title="Bars: ratio of medians. Lines: range of the rounds' ratios. * The client limits both brokers.",
            loc="outside lower center",
            ncols=len(legend),
            frameon=False,
        )
        figure.savefig(path, metadata={"Date": None})


def write_summary(results: Results, path: Path) -> None:
    """Write the README's chart: startup, the worst row for memory, and the best, median and worst for throughput."""
    names = sorted(
        filter(lambda name: targets.ratio(results, name), traffic.WORKLOADS), key=partial(targets.ratio, results)
    )
    if not names:
        return
    hungriest = max(names, key=lambda name: targets.ratio(results, name, ".rss") or 0)
    rows = [
        ("Startup time", "until the first acknowledged record", "start", "s"),
        (f"Peak memory, worst of {len(names)} workloads", traffic.WORKLOADS[hungriest].title, f"{hungriest}.rss", "MB"),
    ]
    for rank, name in (("best", names[-1]), ("median", names[(len(names) - 1) // 2]), ("worst", names[0])):
        rows.append((f"Throughput, {rank} of {len(names)} workloads", traffic.WORKLOADS[name].title, name, "records/s"))
    with matplotlib.rc_context(_STYLE):
        figure = Figure(figsize=(9, 4), facecolor="white")
        axes = figure.add_axes((0.4, 0.01, 0.59, 0.89), xlim=(0, 1.52), ylim=(len(rows) - 0.5, -0.5))
        axes.set_axis_off()
        for position, (title, subtitle, key, unit) in enumerate(rows):
            measured = results.keys.get(key, Measurement())
            ours, theirs = measured.median(ODRADEK), measured.median(KAFKA)
            if ours and theirs:
                widths = [value / max(ours, theirs) for value in (ours, theirs)]
                bars = axes.barh([position - 0.18, position + 0.18], widths, height=0.33, color=[AHEAD, EVEN])
                our_label, their_label = (f"{format_number(float(f'{value:.3g}'))} {unit}" for value in (ours, theirs))
                axes.bar_label(
                    bars, [f"{our_label} ({ours / theirs:.2f}\N{MULTIPLICATION SIGN})", their_label], padding=4, size=9
                )
            axes.text(-0.03, position - 0.18, title, ha="right", va="center", weight="bold")
            axes.text(-0.03, position + 0.18, subtitle, ha="right", va="center", size=9, color="#555555")
        legend = {AHEAD: "Odradek", EVEN: f"Apache Kafka {results.environment.get('Apache Kafka', '')}"}
        handles = [Patch(color=color, label=label) for color, label in legend.items()]
        figure.legend(handles=handles, loc="upper left", bbox_to_anchor=(0.39, 1), ncols=2, frameon=False)
        figure.savefig(path, metadata={"Date": None})


def _draw_panel(axes: Axes, metric: Row, names: list[str], results: Results) -> None:
    axes.set_title(f"{fill(metric.title, 16)}\n({'lower' if metric.lower_is_better else 'higher'} is better)", size=10)
    axes.set_xticks([-2, 0, 2], ["1/4", "1", "4"])
    axes.set_xlim(-AXIS_LIMIT, AXIS_LIMIT)
    axes.tick_params(left=False)
    axes.spines[["top", "left", "right"]].set_visible(False)
    axes.axvline(0, color="black", linewidth=0.8)
    for position, name in enumerate(names):
        if position % 2 == 0:
            axes.axhspan(position - 0.5, position + 0.5, color="#f1f3f5", linewidth=0, zorder=0)
        ratio = targets.ratio(results, name, metric.key)
        if not ratio:
            axes.text(0.2, position, "no result", va="center", size=9)
            continue
        color = EVEN if abs(ratio - 1) <= PARITY_TOLERANCE else AHEAD if metric.is_met(ratio, 1.0) else BEHIND
        axes.barh(position, math.log2(ratio), height=0.7, color=color)
        samples = results.keys[name + metric.key].samples
        pairs = zip(samples[ODRADEK], samples[KAFKA], strict=False)
        rounds = [math.log2(ours / theirs) for ours, theirs in pairs if ours and theirs]
        axes.plot(rounds, [position] * len(rounds), color="black", linewidth=0.8)
        edge, alignment = (0.1 - AXIS_LIMIT, "left") if ratio >= 1 else (AXIS_LIMIT - 0.1, "right")
        axes.text(edge, position, f"{ratio:.2f}", ha=alignment, va="center", size=9)
