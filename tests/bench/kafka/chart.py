"""Draws the ratios of the realistic traffic workloads as an SVG chart."""

import math
from pathlib import Path

import matplotlib
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.patches import Patch

from tests.bench.kafka import targets, traffic
from tests.bench.kafka.brokers import KAFKA, ODRADEK
from tests.bench.kafka.render import PARITY_TOLERANCE
from tests.bench.kafka.results import Results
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
        figure = Figure(figsize=(12, 8.5), layout="constrained", facecolor="white")
        panels = figure.subplots(1, 4, sharey=True)
        throughput, _, p50, p99, _ = TRAFFIC_METRICS
        for axes, metric in zip(panels, (throughput, CPU_WITHOUT_JIT, p50, p99), strict=True):
            _draw_panel(axes, metric, names, results)
        labels = [traffic.WORKLOADS[name].title + " *" * targets.is_client_limited(results, name) for name in names]
        panels[0].set_yticks(range(len(names)), labels)
        panels[0].set_ylim(len(names) - 0.5, -0.5)
        version = results.environment.get("Apache Kafka", "")
        figure.suptitle(
            f"Odradek relative to Apache Kafka {version}: keyed JSON records of 100-300 bytes", weight="bold"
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


def _draw_panel(axes: Axes, metric: Row, names: list[str], results: Results) -> None:
    axes.set_title(f"{metric.title}\n({'lower' if metric.lower_is_better else 'higher'} is better)", size=10)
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
