"""Benchmark samples by key and broker, stored as JSON and merged across runs.

`<row>` holds the row's measurement, and `<row>.cpu` the broker's CPU seconds per million records. Each key also records
its date, commit and failures. Traffic workloads have further `<row>.<metric>` keys.
"""

import dataclasses
import json
import math
import statistics
from collections.abc import Mapping
from pathlib import Path
from typing import Any

CPU_KEY_SUFFIX = ".cpu"


@dataclasses.dataclass(slots=True)
class Measurement:
    """One key's samples by broker, with their provenance."""

    samples: dict[str, list[float]] = dataclasses.field(default_factory=dict)
    failures: list[str] = dataclasses.field(default_factory=list)
    commit: str = ""
    date: str = ""
    command: str = ""

    def median(self, side: str) -> float | None:
        """Return the median of a broker's samples, or None."""
        samples = self.samples.get(side)
        return statistics.median(samples) if samples else None

    @property
    def rounds(self) -> int:
        """The smallest sample count of any side."""
        return min((len(samples) for samples in self.samples.values()), default=0)

    def ratio(self, ours: str, theirs: str) -> float | None:
        """Return the ratio of the medians, or None if one is missing. 0/0 is treated as 1."""
        numerator, denominator = self.median(ours), self.median(theirs)
        if numerator is None or denominator is None:
            return None
        return numerator / denominator if denominator else 1.0 if numerator == denominator else math.inf


class Results:
    """The measurements of one or more runs by key, and a description of their environment."""

    def __init__(
        self, keys: Mapping[str, Measurement] | None = None, environment: Mapping[str, str] | None = None
    ) -> None:
        self.keys = dict(keys or {})
        self.environment = dict(environment or {})

    def add_sample(self, key: str, side: str, value: float) -> None:
        """Add a sample."""
        self.keys.setdefault(key, Measurement()).samples.setdefault(side, []).append(value)

    def fail(self, key: str, text: str) -> None:
        """Record why a sample is missing."""
        self.keys.setdefault(key, Measurement()).failures.append(text)

    def failures_of(self, key: str) -> list[str]:
        """Return the failures of all workloads whose name is a prefix of `key`."""
        return [text for name, item in self.keys.items() if key.startswith(name) for text in item.failures]

    def extend(self, other: "Results") -> None:
        """Add the samples of another part of the same run."""
        for key, measured in other.keys.items():
            for side, samples in measured.samples.items():
                for value in samples:
                    self.add_sample(key, side, value)
            for text in measured.failures:
                self.fail(key, text)

    def set_provenance(self, *, commit: str, date: str, command: str) -> None:
        """Set the provenance of all keys."""
        for measured in self.keys.values():
            measured.commit, measured.date, measured.command = commit, date, command

    def merge(self, later: "Results") -> None:
        """Replace keys with those of a later run. Samples from different runs are never mixed."""
        self.keys = {key: item for key, item in self.keys.items() if key.partition(".")[0] not in later.keys}
        self.keys.update(later.keys)
        self.environment.update(later.environment)

    def to_json(self) -> str:
        """Serialize the results."""
        keys = {key: dataclasses.asdict(measured) for key, measured in sorted(self.keys.items())}
        return json.dumps({"facts": self.environment, "keys": keys}, indent=1) + "\n"


def from_json(text: str) -> Results:
    """Parse the output of `to_json`."""
    stored: Any = json.loads(text)
    return Results({key: Measurement(**row) for key, row in stored["keys"].items()}, stored["facts"])


def load(path: Path) -> Results:
    """Load results from a file, or return empty results if it does not exist."""
    return from_json(path.read_text(encoding="utf-8")) if path.exists() else Results()


def save(path: Path, results: Results) -> None:
    """Write results to a file atomically."""
    path.parent.mkdir(parents=True, exist_ok=True)
    temp_path = path.with_suffix(".tmp")
    temp_path.write_text(results.to_json(), encoding="utf-8")
    temp_path.replace(path)
