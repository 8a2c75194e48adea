"""Runs the load generators in `loadgen/`, which `make loadgen rdkafka-produce` builds."""

import contextlib
import itertools
import json
import re
import select
import subprocess
import tempfile
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import IO, Any

from tests.bench.harness.requests import now_ms
from tests.support.brokers.process import ROOT, BrokerProcess
from tests.support.formats import batches

LOADGEN = ROOT / "build" / "bench" / "loadgen"
RDKAFKA = LOADGEN.with_name("rdkafka-produce")
RECORDS = LOADGEN.with_name("records.tsv")
TIMEOUT_S = 120
_POLL_INTERVAL_S = 0.5


class Generator:
    """A generator process, which responds to each number on its input with one line of JSON."""

    def __init__(self, process: subprocess.Popen[bytes], errors: IO[bytes]) -> None:
        self.pid = process.pid
        self._process = process
        self._errors = errors

    def begin(self, argument: float | str) -> None:
        """Start a phase without waiting for its report."""
        with contextlib.suppress(BrokenPipeError):
            self._process.stdin.write(f"{argument}\n".encode() if isinstance(argument, str) else b"%f\n" % argument)

    def call(
        self, argument: float | str, on_poll: Callable[[], None] = lambda: None, timeout_s: float = TIMEOUT_S
    ) -> dict[str, Any]:
        """Run one phase and return its report, calling `on_poll` periodically. Raise if the generator fails."""
        self.begin(argument)
        for _ in range(int(timeout_s / _POLL_INTERVAL_S)):
            if select.select([self._process.stdout], [], [], _POLL_INTERVAL_S)[0]:
                if line := self._process.stdout.readline():
                    return json.loads(line)
                self._errors.seek(0)
                raise RuntimeError(f"load generator failed: {self._errors.read().decode().strip()}")
            on_poll()
        raise TimeoutError(f"load generator did not respond within {timeout_s} s")


@contextlib.contextmanager
def start(command: Sequence[str | Path], **flags: object) -> Iterator[Generator]:
    """Run a generator with the flags that are not None."""
    arguments = [f"-{name.replace('_', '-')}={value}" for name, value in flags.items() if value is not None]
    with (
        tempfile.TemporaryFile() as errors,
        subprocess.Popen(
            [*command, *arguments],
            bufsize=0,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=errors,
            start_new_session=True,  # as for the brokers, because Linux may divide CPU time by session
        ) as process,
    ):
        try:
            yield Generator(process, errors)
        finally:
            process.kill()


def start_loadgen(
    mode: str, broker: BrokerProcess, topic: str, **flags: object
) -> contextlib.AbstractContextManager[Generator]:
    """Run a mode of the franz-go generator on one topic. Its records have three headers."""
    return start([LOADGEN, mode], broker=broker.bootstrap, topic=topic, input=RECORDS, headers=3, **flags)


def read_records(count: int) -> list[list[bytes]]:
    """Return the first keys and values of the generators' input."""
    with RECORDS.open("rb") as lines:
        return [line.split(b"\t")[:2] for line in itertools.islice(lines, count)]


def build_batches(count: int, batch_records: int, **fields: int) -> list[bytes]:
    """Return batches of the generators' first records, with the given header fields."""
    now = now_ms()
    records = [batches.Record(value, key, timestamp=now) for key, value in read_records(count * batch_records)]
    return [batches.build(records[at : at + batch_records], **fields) for at in range(0, len(records), batch_records)]


def are_built() -> bool:
    """Return True if the generators and their input exist."""
    return all(path.exists() for path in (LOADGEN, RDKAFKA, RECORDS))


def versions() -> dict[str, str]:
    """Return the versions of the client libraries."""
    modules = (Path(__file__).with_name("loadgen") / "go.mod").read_text(encoding="utf-8")
    return {
        **dict(re.findall(r"(franz-go|sarama|kafka-go) v(\S+)", modules)),
        "librdkafka": subprocess.check_output([RDKAFKA, "-version"], text=True).strip(),
    }
