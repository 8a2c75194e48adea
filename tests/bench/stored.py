"""Reads, writes and compares the baseline ratios stored in the repository.

Ratios depend on the machine and build, so the file records both. They indicate regressions on the same machine and are
not test thresholds.
"""

from __future__ import annotations

import json
import statistics
from collections.abc import Mapping, Sequence
from typing import NamedTuple

HEADING = f"{'ratio to the baseline, %':<45} {'min':>7} {'median':>7} {'max':>7}   {'stored':>7} {'min - max':>15}"


class Spread(NamedTuple):
    """The minimum, median and maximum of a ratio across rounds, in percent."""

    low: float
    median: float
    high: float


class StoredRatios(NamedTuple):
    """The stored ratios and the environment in which they were measured."""

    environment: Mapping[str, str]
    ratios: Mapping[str, Spread]


def compute_spread(samples: Sequence[float]) -> Spread:
    """Summarize the samples of all rounds."""
    return Spread(min(samples), statistics.median(samples), max(samples))


def has_regressed(current: Spread, previous: Spread) -> bool:
    """Return True if the median dropped by more than the range of either run."""
    return previous.median - current.median > max(current.high - current.low, previous.high - previous.low)


def format_comparison(name: str, current: Spread, previous: Spread | None) -> str:
    """Format a ratio next to its stored value."""
    text = f"{name:<45} {current.low:>7.1f} {current.median:>7.1f} {current.high:>7.1f}"
    if previous is None:
        return f"{text}   {'new':>7}"
    text += f"   {previous.median:>7.1f} {f'{previous.low:.1f} - {previous.high:.1f}':>15}"
    return f"{text}  REGRESSED" if has_regressed(current, previous) else text


def encode(stored: StoredRatios) -> str:
    """Serialize as JSON with one ratio per line, for readable diffs."""
    environment = "".join(f"  {json.dumps(name)}: {json.dumps(value)},\n" for name, value in stored.environment.items())
    ratios = ",\n".join(
        f"    {json.dumps(name)}: {json.dumps({part: round(value, 1) for part, value in spread._asdict().items()})}"
        for name, spread in stored.ratios.items()
    )
    return f'{{\n{environment}  "ratios": {{\n{ratios}\n  }}\n}}\n'


def decode(text: str) -> StoredRatios:
    """Parse the JSON written by `encode`."""
    values = json.loads(text)
    ratios = {name: Spread(**spread) for name, spread in values.pop("ratios").items()}
    return StoredRatios(values, ratios)
