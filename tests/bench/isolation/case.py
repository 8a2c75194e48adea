"""The brokers and the results of one case of the isolation benchmark."""

import time
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager, suppress
from typing import NamedTuple

from tests.bench.harness import requests
from tests.bench.harness.bench import Bench
from tests.bench.harness.brokers import Broker
from tests.bench.harness.cgroup import MemoryCgroup
from tests.bench.harness.report import Table

MAX_WAIT_MS = 1000
SAMPLE_INTERVAL_S = 0.01
LOADS = Table({"Wait ms": 7, "Loop CPU ms": 11, "RSS MB": 6, "Time s": 6, "Load": -70})
CASES = Table(
    {"Case": -54, "Target": -6, "OOM kills": 9, "Peak MB": 7, "Neighbour": -9, "Wait ms": 7, "Time s": 6, "Load": -40}
)


class Measurement(NamedTuple):
    """The effect of one load on the probe and the broker."""

    wait_ms: float = 0
    loop_ms: float = 0
    rss_mb: float = 0
    elapsed_s: float = 0
    label: str = ""


class Case:
    """Starts brokers, in cgroups with --memory-mb, and collects their measurements.

    Attributes:
        neighbour: Whether a new principal could use every kind of client: "worked", "FAILED", or "-" if none has tried.
    """

    def __init__(self, bench: Bench, name: str) -> None:
        self.bench = bench
        self.name = name
        self.neighbour = "-"
        self._measurements = [Measurement()]
        self._oom_kill_count = self._peak_bytes = 0
        self._started = time.perf_counter()

    @contextmanager
    def open_broker(self, properties: Mapping[str, str] = {}) -> Iterator[Broker]:
        """Like `Bench.open_broker`."""
        with ExitStack() as stack:
            cgroup = stack.enter_context(self._open_cgroup()) if self.bench.options.memory_mb else None
            broker = stack.enter_context(self.bench.open_broker(properties))
            if cgroup:
                command = cgroup.wrap(broker.command())
                broker.command = lambda: command
            yield broker

    @contextmanager
    def _open_cgroup(self) -> Iterator[MemoryCgroup]:
        with closing(MemoryCgroup(self.bench.options.memory_mb * 1_000_000)) as cgroup, ExitStack() as sampling:
            samples = sampling.enter_context(requests.repeat_in_process(cgroup.read_anonymous_bytes, SAMPLE_INTERVAL_S))
            try:
                yield cgroup
            finally:
                with suppress(OSError, EOFError):  # an interrupt also ends the sampler
                    sampling.close()  # collects the samples of a failed case too
                self._peak_bytes = max([self._peak_bytes, *samples])
                self._oom_kill_count += cgroup.count_oom_kills()

    def add(self, measurement: Measurement) -> None:
        self._measurements.append(measurement)
        if self.bench.options.loads:
            wait_ms, loop_ms, rss_mb, elapsed_s, label = measurement
            LOADS.print_row(f"{wait_ms:.0f}", f"{loop_ms:.0f}", f"{rss_mb:.0f}", f"{elapsed_s:.1f}", label)

    def report(self) -> None:
        """Print the row of the case, and record a missed target as a failure."""
        worst, verdict = max(self._measurements), "ok"
        if self.name in self.bench.failures:
            verdict = "ERROR"
        elif self._oom_kill_count or worst.wait_ms > MAX_WAIT_MS:
            verdict = "MISS"
            self.bench.failures.append(self.name)
        peak_mb = self._peak_bytes / 1e6 or max(measurement.rss_mb for measurement in self._measurements)
        memory = str(self._oom_kill_count) if self.bench.options.memory_mb else "-", f"{peak_mb:.0f}"
        times = f"{worst.wait_ms:.0f}", f"{time.perf_counter() - self._started:.0f}"
        CASES.print_row(self.name, verdict, *memory, self.neighbour, *times, worst.label)
