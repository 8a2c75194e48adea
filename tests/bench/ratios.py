"""Measures single-core throughput relative to a baseline server, and compares it with the ratios in `ratios.json`.

Ratios depend on the machine and build, so the file records both. They indicate regressions on the same machine and are
not test thresholds. The journal is off, because the baseline server does not sync.
"""

import argparse
import json
from collections.abc import Mapping, Sequence
from pathlib import Path
from statistics import median
from typing import NamedTuple

from tests.bench.harness import machine, workloads
from tests.bench.harness.bench import Bench
from tests.bench.harness.brokers import NO_JOURNAL
from tests.bench.harness.report import log

FILE = Path(__file__).with_name("ratios.json")
PARTS = workloads.STANDARD


class Spread(NamedTuple):
    """The minimum, median and maximum of a ratio across rounds, in percent."""

    low: float
    median: float
    high: float


class StoredRatios(NamedTuple):
    """The stored ratios and the environment in which they were measured."""

    environment: Mapping[str, str]
    ratios: Mapping[str, Spread]


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--record", action="store_true", help="update the stored ratios")


def run(bench: Bench) -> None:
    """Print the ratios with the stored ones as the reference, and optionally store them."""
    stored, measured = decode(FILE.read_text(encoding="utf-8")), {}
    for name, value in stored.environment.items():
        log(f"stored {name}: {value}")
    with bench.run_broker(NO_JOURNAL) as (broker, client):
        for name in bench.selected:
            rates = PARTS[name](bench, broker, client).compare_with_baseline(client.address, bench.rounds)
            percents = [100 * ours / theirs for ours, theirs in zip(*rates, strict=True)]
            measured[name], previous = compute_spread(percents), stored.ratios.get(name)
            verdict = compare(measured[name], previous)
            bench.add(name, "%", percents, verdict, reference=previous or (), is_paired=False)
            bench.flush()
    if bench.options.record:
        assert len(measured) == len(PARTS) and bench.scale == 1, "only a complete run can be recorded"
        environment = {
            "command": "make bench ARGS=--record",
            "commit": machine.commit(),
            "date": machine.date(),
            "machine": f"{machine.processor()}, {machine.kernel()}, {machine.python()}",
            "code": machine.compilation_mode(),
        }
        FILE.write_text(encode(StoredRatios(environment, measured)), encoding="utf-8")
        log(f"wrote {FILE}")


def compute_spread(samples: Sequence[float]) -> Spread:
    return Spread(min(samples), median(samples), max(samples))


def compare(current: Spread, previous: Spread | None) -> str:
    """Return "REGRESSED" if the median dropped by more than the range of either run."""
    if previous is None:
        return "new"
    noise = max(current.high - current.low, previous.high - previous.low)
    return "REGRESSED" if previous.median - current.median > noise else ""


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
