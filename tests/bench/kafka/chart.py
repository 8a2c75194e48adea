"""Draws the published results as the SVG chart of the README and the benchmark page."""

from pathlib import Path

import matplotlib
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from tests.bench.kafka import pages
from tests.bench.kafka.published import BOTH_SAFE, DEFAULTS, NEITHER_SAFE, WORKLOADS
from tests.bench.kafka.results import Results

AHEAD, BEHIND, MUTED = "#3d8fd1", "#e8762c", "#555555"
"""Distinguishable with colour blindness. The background is opaque, so the text is readable on dark pages too."""
SUBTITLES = {
    DEFAULTS: "only Odradek waits for the disk",
    BOTH_SAFE: "Kafka flushes every message",
    NEITHER_SAFE: "Odradek's journal is off",
}
_STYLE = {"font.size": 10, "svg.hashsalt": "odradek"}  # a fixed salt makes the file reproducible


def write(results: Results, path: Path) -> None:
    """Write the chart: one dot per workload and comparison, above the remaining rows of the summary."""
    with matplotlib.rc_context(_STYLE):
        figure = Figure(figsize=(9, 4.2), facecolor="white")
        version = results.environment.get("Apache Kafka", "")
        title = f"Odradek's throughput relative to Apache Kafka {version}, in {len(WORKLOADS)} workloads"
        figure.suptitle(title, weight="bold", size=11)
        _draw_comparisons(figure.add_axes((0.27, 0.36, 0.57, 0.54)), results)
        for left, row in zip((0.02, 0.27, 0.6, 0.79), pages.list_further_rows(results), strict=True):
            title, ours, theirs, *_ = row
            figure.text(left, 0.16, title, weight="bold")
            figure.text(left, 0.1, f"Odradek: {ours}")
            figure.text(left, 0.045, f"Kafka: {theirs}", color=MUTED)
        figure.savefig(path, metadata={"Date": None})


def _draw_comparisons(axes: Axes, results: Results) -> None:
    axes.set_xscale("log", base=2)
    axes.xaxis.set_major_formatter("{x:g}\N{MULTIPLICATION SIGN}")
    axes.set(ylim=(len(SUBTITLES) - 0.5, -0.5), yticks=[])
    axes.spines[["top", "left", "right"]].set_visible(False)
    axes.axvline(1, color="black", linewidth=0.8)
    axes.set_xlabel("Left of the line, Kafka is faster.", size=9, color=MUTED)
    placement = {"transform": axes.get_yaxis_transform(), "va": "center"}
    for position, (comparison, subtitle) in enumerate(SUBTITLES.items()):
        axes.axhspan(position - 0.4, position + 0.4, color="#f1f3f5", linewidth=0, zorder=0)
        ratios = sorted(filter(None, (comparison.ratio(results, name) for name in WORKLOADS)))
        for index, ratio in enumerate(ratios):  # staggered, so that similar ratios remain visible
            axes.plot(ratio, position + 0.18 * (index % 3 - 1), "o", color=AHEAD if ratio >= 1 else BEHIND)
        median, worst = (pages.format_ratio(results, comparison, name) for name in comparison.rank(results))
        axes.text(-0.44, position - 0.15, comparison.title, weight="bold", **placement)
        axes.text(-0.44, position + 0.15, subtitle, size=9, color=MUTED, **placement)
        axes.text(1.03, position - 0.15, f"median {median}", weight="bold", **placement)
        axes.text(1.03, position + 0.15, f"worst {worst}", **placement)
