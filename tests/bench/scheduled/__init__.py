"""Scheduled delivery benchmarks: pending batches, long polls, long logs and per-request CPU cost."""

from collections.abc import Iterator
from pathlib import Path

from tests.bench.load import Result
from tests.bench.scheduled import cost, long_log, pending, polls


def run(directory: Path, rounds: int) -> Iterator[Result]:
    """Run all benchmarks, which takes several minutes. Only the CPU cost is measured in multiple rounds."""
    yield from pending.run(directory)
    yield from polls.run(directory)
    yield from long_log.run(directory)
    yield from cost.run(directory, rounds)
