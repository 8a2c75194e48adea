"""Runs the produce and fetch baseline comparisons in a pinned subprocess.

When run as a module with the arguments DIRECTORY ROUNDS, it prints the samples as JSON.
"""

import json
import os
import subprocess
import sys
from pathlib import Path

from tests.bench import fetch, produce
from tests.bench.kafka.brokers import BASELINE, ODRADEK
from tests.bench.kafka.results import Results
from tests.bench.load import Result, cores
from tests.support.broker import ROOT

NAME = "bare"
BENCHMARKS = {"produce": produce.run, "fetch": fetch.run}
MAX_ROUNDS = 3
_RATIO = "ratio"


def extract_pairs(benchmark: str, benchmark_results: list[Result]) -> Results:
    """Collect the broker and baseline samples that precede each ratio row."""
    results = Results()
    for index, item in enumerate(benchmark_results):
        if item.name.strip() == _RATIO:
            broker_result, baseline_result = benchmark_results[index - 2], benchmark_results[index - 1]
            key = f"{NAME}-{benchmark}-{sum(name.startswith(f'{NAME}-{benchmark}') for name in results.keys) + 1}"
            for side, samples in ((ODRADEK, broker_result.samples), (BASELINE, baseline_result.samples)):
                for value in samples:
                    results.add_sample(key, side, value)
    return results


def measure(directory: Path, rounds: int) -> Results:
    """Run the benchmarks in a subprocess and return their samples or the failure."""
    results = Results()
    command = [sys.executable, "-m", "tests.bench.kafka.baseline", str(directory), str(rounds)]
    completed = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    if completed.returncode != 0:
        results.fail(f"{NAME}-produce-1", completed.stderr.strip().rpartition("\n")[2])
        return results
    for key, by_side in json.loads(completed.stdout).items():
        for side, samples in by_side.items():
            for value in samples:
                results.add_sample(key, side, value)
    return results


def main() -> None:
    """Measure in this process."""
    directory, rounds = Path(sys.argv[1]), int(sys.argv[2])
    pinned_cores = cores()
    if pinned_cores:
        os.sched_setaffinity(0, {pinned_cores[0]})
    results = Results()
    for benchmark, run in BENCHMARKS.items():
        (directory / benchmark).mkdir()
        results.extend(extract_pairs(benchmark, run(directory / benchmark, rounds)))
    print(json.dumps({key: measured.samples for key, measured in results.keys.items()}))


if __name__ == "__main__":
    main()
