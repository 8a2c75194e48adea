"""The published rows: three comparisons over the same workloads, startup, and sustained writes under a memory limit."""

import contextlib
import time
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from tests.bench.harness import process, saturation
from tests.bench.harness.bench import Bench, alternate
from tests.bench.harness.brokers import KAFKA, ODRADEK
from tests.bench.harness.cgroup import MemoryCgroup
from tests.bench.harness.report import log
from tests.bench.kafka import apis, render, traffic
from tests.bench.kafka.results import Measurement, Results
from tests.bench.kafka.session import FLUSHING, FLUSHING_KAFKA, JOURNALING, Session, open_session

PREFIX = "published-"
START, SUSTAINED, COMMITS = "start", "sustained", "api-offset-commit"
MEMORY_LIMIT_MB = 256
TRAFFIC = (
    "sarama-sequential",
    "sarama-small",
    "sarama-transactions",
    "sarama-bulk",
    "sarama-catch-up",
    "rdkafka-1p-headers",
    "rdkafka-12p-zstd",
    "franz-1p",
    "tls-franz-tail",
    "tls-replay",
    "replay-franz-500p-lz4-headers",
    "franz-500p-lz4-headers",
)
WORKLOADS = {COMMITS: "64 groups that commit offsets", **{name: traffic.WORKLOADS[name].title for name in TRAFFIC}}
"""The titles by name. Their number is odd, so that the median of a comparison is one of the workloads."""
KEYS = [PREFIX + name for name in (START, SUSTAINED, *WORKLOADS)]


class Comparison(NamedTuple):
    """A configuration of Odradek against one of Kafka."""

    title: str
    ours: str
    theirs: str

    def sides_of(self, name: str) -> tuple[str, str]:
        """Return Odradek's and Kafka's side. The journal alone does not sync an offset commit before its response."""
        must_sync_commits = name == COMMITS and self.theirs == FLUSHING_KAFKA
        return FLUSHING if must_sync_commits else self.ours, self.theirs

    def ratio(self, results: Results, name: str) -> float | None:
        """Return the ratio of the medians, or None if the workload is missing or any of its runs failed."""
        measured = find(results, name)
        return None if measured.failures else measured.ratio(*self.sides_of(name))

    def rank(self, results: Results, names: Iterable[str] = WORKLOADS) -> tuple[str, str]:
        """Return the median and the worst workload, or empty names unless all workloads have a result."""
        ratios = {name: self.ratio(results, name) for name in names}
        if None in ratios.values():
            return "", ""
        ranked = sorted(ratios, key=ratios.get)
        return ranked[(len(ranked) - 1) // 2], ranked[0]


DEFAULTS = Comparison("Defaults", JOURNALING, KAFKA)
BOTH_SAFE = Comparison("Both safe", JOURNALING, FLUSHING_KAFKA)
NEITHER_SAFE = Comparison("Neither safe", ODRADEK, KAFKA)
COMPARISONS = (DEFAULTS, BOTH_SAFE, NEITHER_SAFE)


def find(results: Results, name: str) -> Measurement:
    return results.keys.get(PREFIX + name, Measurement())


def sides_of(name: str) -> list[str]:
    """Return the sides that run a row. Kafka on its defaults is first, because replays are recorded on the first."""
    comparisons = COMPARISONS if name in WORKLOADS else [DEFAULTS]
    return list(dict.fromkeys(side for comparison in comparisons for side in reversed(comparison.sides_of(name))))


def find_missing(results: Results) -> list[str]:
    """Return the keys of the rows that have failed or lack a side."""
    return [
        PREFIX + name
        for name in (START, SUSTAINED, *WORKLOADS)
        if find(results, name).failures or set(sides_of(name)) - find(results, name).samples.keys()
    ]


def warm_up(session: Session, names: list[str]) -> None:
    if selected := [name for name in names if name in TRAFFIC and session.side in sides_of(name)]:
        traffic.warm_up(session, selected)
    if COMMITS in names:
        apis.warm_up(session, [COMMITS])
    saturation.wait_until_idle(session.broker)


def run(session: Session, name: str) -> None:
    (traffic.run if name in TRAFFIC else apis.run)(session, name)


def run_single_brokers(bench: Bench) -> Iterator[Results]:
    """Measure the selected rows that need a new broker for each sample."""
    for name, measure, rounds in ((START, _measure_startup, bench.rounds), (SUSTAINED, _measure_sustained, 1)):
        for side in alternate(sides_of(name), rounds if PREFIX + name in bench.selected else 0):
            results, start_time = Results(), time.perf_counter()
            with bench.attempt(PREFIX + name):
                measure(bench, side, results)
            log(render.progress(results, side, time.perf_counter() - start_time))
            yield results


def _measure_startup(bench: Bench, side: str, results: Results) -> None:
    with open_session(bench, side, results, {}, prefix=PREFIX) as session:
        saturation.wait_until_idle(session.broker)
        session.add_sample(f"{START}.rss", process.resident_megabytes(session.broker.pid))


def _measure_sustained(bench: Bench, side: str, results: Results) -> None:
    """Record a rate of 0 if the kernel kills the broker for exceeding the limit. Any other error is a failure."""
    with contextlib.closing(MemoryCgroup(MEMORY_LIMIT_MB * 1_000_000)) as cgroup:
        try:
            with open_session(bench, side, Results(), {}, prefix=PREFIX, cgroup=cgroup) as session:
                session.results = results
                traffic.run_sustained(session, SUSTAINED)
        except Exception:
            if not cgroup.count_oom_kills():
                raise
            results.add_sample(PREFIX + SUSTAINED, side, 0.0)
