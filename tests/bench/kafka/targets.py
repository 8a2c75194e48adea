"""Evaluates the performance targets, most of which span many workloads."""

import dataclasses
import statistics
from collections.abc import Iterable, Mapping

from tests.bench.harness import saturation
from tests.bench.harness.brokers import KAFKA, ODRADEK, SIDES
from tests.bench.kafka import apis, traffic
from tests.bench.kafka.results import Measurement, Results
from tests.bench.kafka.rows import CPU_WITHOUT_JIT, SECTIONS, TRAFFIC_METRICS, Row

REAL_CLIENTS = [name for name, workload in traffic.WORKLOADS.items() if not workload.is_replay]
_SINGLE_ROWS = (
    "api-offset-commit.cpu",
    "varied-compaction",
    "many-keys-compaction",
    "offsets-load",
    "bare-produce-2",
    "bare-produce-3",
)


@dataclasses.dataclass(frozen=True, slots=True)
class Outcome:
    """A target and the ratios that must all meet it, by workload. None stands for a failed or missing measurement."""

    row: Row
    ratios: Mapping[str, float | None]

    @property
    def worst(self) -> float | None:
        """The least favourable measured ratio."""
        measured = (value for value in self.ratios.values() if value is not None)
        return (max if self.row.lower_is_better else min)(measured, default=None)

    @property
    def misses(self) -> dict[str, float]:
        """The measured ratios that miss the required value."""
        return {
            name: value
            for name, value in self.ratios.items()
            if value is not None and not self.row.is_met(value, self.row.target)
        }

    @property
    def is_complete(self) -> bool:
        """Whether every workload was measured without a failure."""
        return None not in self.ratios.values()


def ratio(results: Results, name: str, suffix: str = "", compared_with: str = KAFKA) -> float | None:
    """Return a workload's ratio of medians, or None if it is missing or any of its runs failed."""
    if results.keys.get(name, Measurement()).failures:
        return None
    return results.keys.get(name + suffix, Measurement()).ratio(ODRADEK, compared_with)


def saturated_resource(results: Results, name: str, side: str) -> str | None:
    """Classify a broker's median usage in a workload, or return None if it was not measured."""
    medians = {
        field.name: results.keys.get(f"{name}.{field.name}", Measurement()).median(side)
        for field in dataclasses.fields(saturation.Usage)
    }
    return None if None in medians.values() else saturation.classify(saturation.Usage(**medians))


def is_client_limited(results: Results, name: str) -> bool:
    """Return True if the client limits both brokers. If it limits only one, the other broker has lost."""
    return all(saturated_resource(results, name, side) == saturation.CLIENT for side in SIDES)


def geometric_mean(results: Results, names: Iterable[str], suffix: str = "") -> float | None:
    """Return the geometric mean of the workloads' ratios, or None unless all of them are known."""
    ratios = [ratio(results, name, suffix) for name in names]
    return statistics.geometric_mean(ratios) if ratios and all(ratios) else None


def evaluate(results: Results) -> list[Outcome]:
    """Return the outcome of every target."""
    outcomes = [
        Outcome(
            dataclasses.replace(metric, title=f"{metric.title}, worst row"),
            {name: ratio(results, name, metric.key) for name in traffic.WORKLOADS},
        )
        for metric in (*TRAFFIC_METRICS, CPU_WITHOUT_JIT)
    ]
    for label, names in (("without", REAL_CLIENTS), ("with", traffic.WORKLOADS)):
        included = [name for name in names if not is_client_limited(results, name)]
        title = f"throughput, geometric mean of the {len(included)} rows that are not client-limited, {label} replay"
        row = Row(f"mean-{label}-replay", title, "", target=1.2, stretch_target=2.0)
        outcomes.append(Outcome(row, {row.key: geometric_mean(results, included)}))
    rows = {row.key: row for section in SECTIONS for row in section.rows}
    flush = Row("franz-flush", "flush.messages=1, five requests in flight", "", target=2.0, stretch_target=4.0)
    for row in (flush, *(rows[key] for key in (*apis.WORKLOADS, *_SINGLE_ROWS))):
        outcomes.append(Outcome(row, {row.key: ratio(results, row.key, compared_with=row.compared_with)}))
    return outcomes
