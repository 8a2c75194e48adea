"""Runs Apache Kafka's own integration tests against Odradek, and fails on any unexpected pass or failure.

A successful run of all tests rewrites docs/reference/kafka-tests.md.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import asdict
from pathlib import Path

from tests.kafka_suite import expectations, report
from tests.kafka_suite.worker import Result, Worker, build_command
from tests.support.brokers.process import ROOT
from tests.support.services import java
from tests.support.services.postgres import Postgres

DOCUMENT = ROOT / "docs" / "reference" / "kafka-tests.md"
FAILURE_LINES = 8


def list_tests() -> list[str]:
    """Return the qualified name of every test method that uses a broker."""
    cache = ROOT / "build" / "kafka-suite-tests.txt"
    if not cache.exists() or cache.stat().st_mtime < java.KAFKA_SUITE_CLASSPATH_FILE.stat().st_mtime:
        listing = subprocess.run(build_command("list"), capture_output=True, text=True, check=False)
        assert listing.returncode == 0, listing.stderr
        cache.write_text(listing.stdout)
    return sorted(set(cache.read_text().split()))


class Run:
    """Collects results from the workers, and prints the progress and every unexpected result."""

    def __init__(self, names: list[str], expected: list[expectations.Expectation], directory: Path) -> None:
        self.results: dict[str, Result] = {}
        self.unexpected: list[str] = []
        self._names, self._expected, self._directory = names, expected, directory
        self._lock = threading.Lock()

    def execute(self, broker: str, jobs: int) -> None:
        """Run the largest classes first, so that the workers finish together."""
        methods = report.group_by_class(self._names)
        classes = iter(sorted(methods.items(), key=lambda item: -len(item[1])))
        build_command(broker)  # compiles once for all workers
        with closing(Postgres()) as postgres, ThreadPoolExecutor(jobs) as pool:
            postgres.start()
            workers = [Worker(classes, self._directory, postgres, self._add) for _ in range(min(jobs, len(methods)))]
            try:
                list(pool.map(lambda worker: worker.run(broker), workers))
            finally:
                list(classes)  # after Ctrl-C or an error, no worker starts another class

    def _add(self, results: dict[str, Result]) -> None:
        class_name = min(results).rpartition(".")[0]
        rows = {name: asdict(result) for name, result in results.items()}
        (self._directory / class_name / "results.json").write_text(json.dumps(rows, indent=1))
        passed = sum(not result.failures for result in results.values())
        duration_s = sum(result.duration_s for result in results.values())
        with self._lock:
            self.results |= results
            progress = f"[{len(self.results)}/{len(self._names)}]"
            print(f"{progress} {class_name}: {passed} of {len(results)} passed in {duration_s:.0f} s", flush=True)
            for name, result in results.items():
                if problem := expectations.check(result.failures, expectations.find(name, self._expected)):
                    self.unexpected.append(name)
                    lines = (line[:400] for line in problem.splitlines()[:FAILURE_LINES])
                    print(f"UNEXPECTED {name}", *lines, sep="\n    ", flush=True)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.kafka_suite", description=__doc__)
    parser.add_argument("patterns", nargs="*", help="run only these tests, such as 'TopicCommandTest.testCreate*'")
    parser.add_argument("--jobs", type=int, default=3, help="classes to run at a time (default: 3)")
    parser.add_argument("--broker", choices=("odradek", "kafka"), default="odradek", help="the broker to test")
    parser.add_argument("--directory", type=Path, default=ROOT / "build" / "kafka-suite", help="for logs and results")
    options = parser.parse_args()

    started_at, all_names = time.monotonic(), list_tests()
    expected = expectations.load() if options.broker == "odradek" else []
    if unused := list(expectations.find_unused_patterns(all_names, expected)):
        parser.error(f"expectations.toml names tests that do not exist: {', '.join(unused)}")
    names = [
        name
        for name in all_names
        if expectations.matches(name, options.patterns or ["*"])
        and not ((entry := expectations.find(name, expected)) and entry.is_exclusion)
    ]
    if not names:
        parser.error("no test matches, or all that match are excluded")
    run = Run(names, expected, options.directory.resolve())
    run.execute(options.broker, options.jobs)
    if options.broker == "odradek" and not options.patterns and not run.unexpected:
        DOCUMENT.write_text(report.render(all_names, run.results, expected))

    as_expected = [result for name, result in run.results.items() if name not in run.unexpected]
    passed = sum(not result.failures for result in as_expected)
    print(
        f"{passed} passed, {len(as_expected) - passed} failed as expected and {len(run.unexpected)} had an unexpected "
        f"result in {time.monotonic() - started_at:.0f} s. The logs are in {options.directory}."
    )
    return bool(run.unexpected)


if __name__ == "__main__":
    sys.exit(main())
