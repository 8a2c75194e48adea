"""The context of a running suite: its options, directories, brokers, rounds and results."""

import argparse
import contextlib
import tempfile
import traceback
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple, Self, TypeVar

from tests.bench.harness.brokers import ODRADEK, Broker, create_broker
from tests.bench.harness.report import Report, log
from tests.support.clients.raw_client import RawClient

_T = TypeVar("_T")


def select_names(names: Collection[str], patterns: Sequence[str], groups: Mapping[str, Collection[str]]) -> list[str]:
    """Return the names that a pattern selects as a group, as an exact name or otherwise as a prefix.

    Raises:
        ValueError: A pattern selects nothing.
    """
    selected: set[str] = set()
    for pattern in patterns or [""]:
        matches = groups.get(pattern) or [name for name in names if name == pattern]
        matches = matches or [name for name in names if name.startswith(pattern)]
        if not matches:
            raise ValueError(f"nothing matches {pattern}")
        selected.update(matches)
    return [name for name in names if name in selected]


def alternate(sides: Iterable[_T], rounds: int) -> Iterator[_T]:
    """Yield each side once per round. The order is reversed every round, because the speed of a machine drifts."""
    order = list(sides)
    for _ in range(rounds):
        yield from order
        order.reverse()


def take_turns(sides: Sequence[_T], rounds: int, measure: Callable[[_T], Any]) -> list[list[Any]]:
    """Measure the sides alternately, and return the results of each."""
    results: list[list[Any]] = [[] for _ in sides]
    for index in alternate(range(len(sides)), rounds):
        results[index].append(measure(sides[index]))
    return results


class Turn(NamedTuple):
    """A side's throughput in one round, and the broker's CPU time per record."""

    records_per_s: float
    cpu_us: float

    @classmethod
    def of(cls, records: float, seconds: float, cpu_s: float) -> "Turn":
        return cls(records / seconds, 1e6 * cpu_s / records)


class Bench(Report):
    """One run of a suite. On exit, it prints the remaining rows and deletes its directory.

    Attributes:
        selected: The names of the parts to run.
        directory: On the file system under test.
        failures: The names of the measurements that have failed.
    """

    def __init__(self, options: argparse.Namespace, selected: list[str]) -> None:
        super().__init__()
        self.options = options
        self.selected = selected
        self.rounds: int = options.rounds
        self.scale: float = options.scale
        self.failures: list[str] = []
        self._root = tempfile.TemporaryDirectory(prefix="odradek-bench-", dir=options.directory)
        self.directory = Path(self._root.name)

    def __enter__(self) -> Self:
        if self.scale != 1:
            log(f"sizes and durations are multiplied by {self.scale}, whatever the names of the rows say")
        return self

    def __exit__(self, *_: object) -> None:
        self.flush()
        self._root.cleanup()

    def scaled(self, count: int) -> int:
        """Apply --scale to a count."""
        return max(int(count * self.scale), 1)

    def add_turns(self, name: str, turns: Sequence[Turn], reference: Sequence[Turn], note: str = "") -> None:
        """Add a row for the throughput and one for the CPU time."""
        for ours, theirs in zip(turns, reference, strict=True):
            self.add(name, "records/s", ours.records_per_s, note, reference=theirs.records_per_s)
            self.add(f"{name}: CPU", "µs/record", ours.cpu_us, reference=theirs.cpu_us)

    def run_parts(self, parts: Mapping[str, Callable[[Self], object]]) -> None:
        """Run the selected parts, and print the rows of each when it ends."""
        for name in self.selected:
            with self.attempt(name):
                parts[name](self)
            self.flush()

    @contextlib.contextmanager
    def attempt(self, name: str) -> Iterator[None]:
        """Log a failure and continue. The exit status is then 1."""
        try:
            yield
        except Exception:
            self.failures.append(name)
            log(f"{name} failed\n{traceback.format_exc()}")

    @contextlib.contextmanager
    def create_directory(self) -> Iterator[Path]:
        """Yield an empty directory, which is deleted on exit."""
        with tempfile.TemporaryDirectory(dir=self.directory) as name:
            yield Path(name)

    @contextlib.contextmanager
    def open_broker(self, properties: Mapping[str, str] = {}, side: str = ODRADEK, **options: Any) -> Iterator[Broker]:
        """Yield a broker that is not yet started. On exit, it is killed and its directory is deleted."""
        with self.create_directory() as directory:
            broker = create_broker(side, directory, properties, **options)
            try:
                yield broker
            except Exception as error:
                error.add_note(f"the log of {side} ends with:\n{broker.log_tail(10)}")
                raise
            finally:
                if broker.process is not None:
                    broker.kill()  # a clean shutdown would flush data that is about to be deleted

    @contextlib.contextmanager
    def run_broker(
        self, properties: Mapping[str, str] = {}, side: str = ODRADEK, **options: Any
    ) -> Iterator[tuple[Broker, RawClient]]:
        """Like `open_broker`, but start the broker and connect a client."""
        with self.open_broker(properties, side, **options) as broker:
            broker.start()
            with broker.connect() as client:
                yield broker, client
