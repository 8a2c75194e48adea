"""Summarizes samples and prints them as Markdown tables."""

import dataclasses
import math
import sys
import time
from collections.abc import Iterable, Sequence
from statistics import median, quantiles

MIN_ROUNDS_FOR_QUARTILES = 7


def log(message: str) -> None:
    """Print progress to standard error, so that standard output holds only the results."""
    print(f"{time.strftime('%H:%M:%S')} {message}", file=sys.stderr, flush=True)


def percentile(values: Iterable[float], percent: float) -> float:
    """Return a percentile below 100 by the nearest rank."""
    ordered = sorted(values)
    return ordered[int(len(ordered) * percent // 100)]


def format_number(value: float | None) -> str:
    """Format a value with about three significant digits, keeping all integer digits."""
    if value is None:
        return "-"
    if abs(value) >= 100:
        return f"{value:,.0f}"
    return f"{value:.1f}" if abs(value) >= 10 else f"{value:.2f}" if abs(value) >= 0.1 else f"{value:.3f}"


def format_samples(samples: Sequence[float]) -> str:
    """Format the median and the range."""
    if len(samples) < 2:
        return format_number(samples[0] if samples else None)
    return f"{format_number(median(samples))} ({format_number(min(samples))}-{format_number(max(samples))})"


def format_table_row(cells: Iterable[str]) -> str:
    return f"| {' | '.join(cells)} |"


class Table:
    """Prints a table row by row. The columns map headings to widths, which are negative for left alignment."""

    def __init__(self, columns: dict[str, int]) -> None:
        self._columns = columns
        self._has_heading = False

    def print_row(self, *cells: str) -> None:
        widths = self._columns.values()
        if not self._has_heading:
            self._has_heading = True
            self.print_row(*self._columns)
            self.print_row(*("-" * -width if width < 0 else "-" * (width - 1) + ":" for width in widths))
        padded = (cell.ljust(-width).rjust(width) for cell, width in zip(cells, widths, strict=True))
        print(format_table_row(padded), flush=True)


@dataclasses.dataclass
class Row:
    """A measurement, with one sample per round, and optionally a reference that was measured in the same rounds.

    Attributes:
        note: The target, or a remark.
        is_paired: Whether to show the ratios within each round instead of the ratio of the medians.
    """

    name: str
    unit: str
    note: str = ""
    is_paired: bool = True
    samples: list[float] = dataclasses.field(default_factory=list)
    reference: list[float] = dataclasses.field(default_factory=list)

    def compute_ratios(self) -> list[float]:
        if not self.samples or not self.reference:
            return []
        is_paired = self.is_paired and len(self.samples) == len(self.reference)
        sides = (self.samples, self.reference) if is_paired else ([median(self.samples)], [median(self.reference)])
        return [ours / theirs if theirs else math.inf if ours else 1.0 for ours, theirs in zip(*sides, strict=True)]

    def format_cells(self) -> list[str]:
        ratios = self.compute_ratios()
        quartiles = quantiles(ratios)[::2] if len(ratios) >= MIN_ROUNDS_FOR_QUARTILES else []
        values = map(format_samples, (self.samples, self.reference, ratios))
        return [self.name, self.unit, *values, "-".join(map(format_number, quartiles)), self.note]


class Report:
    """Collects samples by row name, and prints the rows in the order of their first samples."""

    def __init__(self) -> None:
        self._rows: dict[str, Row] = {}
        values = {"Median (range)": 28, "Reference": 28, "Ratio": 16, "Quartiles": 9}
        self._table = Table({"Measurement": -64, "Unit": -9, **values, "Target or note": -14})

    def add(
        self,
        name: str,
        unit: str,
        samples: float | Iterable[float],
        note: str = "",
        *,
        reference: float | Iterable[float] = (),
        is_paired: bool = True,
    ) -> None:
        """Add one or more samples to a row. See `Row` for the arguments."""
        row = self._rows.setdefault(name, Row(name, unit, note, is_paired))
        row.samples.extend(samples if isinstance(samples, Iterable) else [samples])
        row.reference.extend(reference if isinstance(reference, Iterable) else [reference])

    def add_latencies(self, name: str, latencies_ms: Sequence[float]) -> None:
        """Add a round's median, p99 and maximum."""
        self.add(f"{name}, p50", "ms", percentile(latencies_ms, 50))
        self.add(f"{name}, p99", "ms", percentile(latencies_ms, 99))
        self.add(f"{name}, max", "ms", max(latencies_ms))

    def flush(self) -> None:
        """Print the collected rows and forget them."""
        for row in self._rows.values():
            self._table.print_row(*row.format_cells())
        self._rows.clear()
