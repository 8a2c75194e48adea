"""The inputs and the broker that the rows of one size and shape share, and the timing of a row."""

import contextlib
import http.client
import itertools
import json
import os
import shlex
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from functools import cached_property, partial
from typing import Any, NamedTuple

from tests.bench.harness import process, requests
from tests.bench.harness.bench import Bench, take_turns
from tests.bench.harness.brokers import REQUEST_TIMEOUT_S, Broker
from tests.bench.harness.report import Table, format_number, format_samples
from tests.bench.interfaces import peer
from tests.bench.interfaces.peer import PARTITIONS
from tests.bench.interfaces.shapes import SHAPES, create_schema, generate_block

SIZES = {"small": 0.01, "usual": 1, "large": 10}
TOPIC = "orders"
RECORDS = 500_000
BLOCK_RECORDS = 10_000
TOPIC_PARTITIONS = 100
COMMAND_TIMEOUT_S = 1800
MEMORY_INTERVAL_S = 0.05
COLUMNS = {
    "Row": -30,
    "Shape": -11,
    "Size": -5,
    "Odradek, s": 20,
    "Peer, s": 20,
    "Ratio": 19,
    "Peak MB": 7,
    "Peer": -28,
}

# Commands are templates for bash. `Session.run` lists the fields.
KCAT_READ = "kcat -b {bootstrap} -C -e -q -t orders -o beginning"
KCAT_READ += "".join(f" -X {key}={value}" for key, value in peer.FETCH_SETTINGS.items())
KCAT_WRITE = "kcat -b {bootstrap} -P -z {codec} -t {topic}"


class Result(NamedTuple):
    """One turn of one side. Only a command has a peak memory."""

    seconds: float
    peak_mb: float = 0


Side = Callable[[], Result]


def time_call(function: Callable[..., object], *arguments: object) -> Result:
    start = time.perf_counter()
    function(*arguments)
    return Result(time.perf_counter() - start)


def check_count(actual: int, expected: int) -> None:
    assert actual == expected, f"counted {actual:,} instead of {expected:,}"


def count_records(broker: Broker, topic: str = TOPIC) -> int:
    with broker.connect() as client:
        return requests.count_records(client, topic, PARTITIONS)


def create_topics(broker: Broker, partition_count: int) -> dict[str, int]:
    """Create topics with this many partitions in all, and return the partition count of each."""
    starts = range(0, partition_count, TOPIC_PARTITIONS)
    topics = {f"topic-{start}": min(TOPIC_PARTITIONS, partition_count - start) for start in starts}
    with broker.connect() as client:
        for name, count in topics.items():
            client.create_topic(name, count)
    return topics


def connect_http(address: str) -> contextlib.closing[http.client.HTTPConnection]:
    return contextlib.closing(http.client.HTTPConnection(address, timeout=REQUEST_TIMEOUT_S))


def request(connection: http.client.HTTPConnection, path: str, body: object = None) -> str:
    """Send a GET, or a POST with a JSON body, that must succeed."""
    if body is None:
        connection.request("GET", path)
    else:
        connection.request("POST", path, json.dumps(body).encode(), {"Content-Type": "application/json"})
    response = connection.getresponse()
    text = response.read().decode()
    assert response.status == 200, f"{path}: {response.status} {text[:500]}"
    return text


class Session(contextlib.ExitStack):
    """One size and shape. Each input is created when a row first needs it, and is deleted on exit."""

    def __init__(self, bench: Bench, table: Table, size: str, shape: str) -> None:
        super().__init__()
        self.bench = bench
        self.shape = SHAPES[shape]
        self.directory = self.enter_context(bench.create_directory())
        self.output = self.directory / "output"
        self._table = table
        self._labels = (shape, size)
        self._factor = SIZES[size]
        self._numbers = itertools.count()
        self.record_count = self.scale_records(RECORDS)
        self.block = generate_block(self.shape, min(int(BLOCK_RECORDS * self.shape.share), self.record_count))

    def scale(self, count: float) -> int:
        """Convert a count at the usual size to this size."""
        return self.bench.scaled(count * self._factor)

    def scale_records(self, count: int) -> int:
        return self.scale(count * self.shape.share)

    def create_name(self, prefix: str) -> str:
        return f"{prefix}-{next(self._numbers)}"

    # --- inputs

    def repeat(self, items: Iterable[Any], count: int) -> Iterator[Any]:
        """Repeat something that has one item per record of the block."""
        return itertools.islice(itertools.cycle(items), count)

    def count_totals_above(self, limit: float) -> int:
        return sum(self.repeat((total > limit for total in self.block.totals), self.record_count))

    def stream(self, lines: Sequence[str], count: int) -> str:
        """Return a command that prints `count` lines, repeating the given ones."""
        name = self.create_name("block")
        (self.directory / name).write_text("".join(f"{line}\n" for line in lines), encoding="utf-8")
        copies, rest = divmod(count, len(lines))
        return f"(for _ in $(seq {copies}); do cat {name}; done; head -n {rest} {name})"

    def load(self, broker: Broker, count: int) -> None:
        """Create the topic, and fill it with kcat. The keys spread the records evenly."""
        with broker.connect() as client:
            client.create_topic(TOPIC, PARTITIONS)
        lines = [f"order-{number}\t{line}" for number, line in enumerate(self.block.lines)]
        self.run(f"{self.stream(lines, count)} | {KCAT_WRITE} -K '\t'", broker, topic=TOPIC)
        check_count(count_records(broker), count)

    def open_broker(self, properties: Mapping[str, str] = {}) -> contextlib.AbstractContextManager[Broker]:
        return self.bench.open_broker(properties, checkout=self.bench.options.checkout)

    @contextlib.contextmanager
    def run_broker(self, properties: Mapping[str, str] = {}, *, records: int = 0) -> Iterator[Broker]:
        """Yield a running broker of the caller's own."""
        with self.open_broker(properties) as broker:
            broker.start()
            if records:
                self.load(broker, records)
            yield broker

    @cached_property
    def broker(self) -> Broker:
        """The shared broker, which has a schema registry."""
        broker = self.enter_context(self.open_broker())
        broker.enable_schema_registry()
        broker.start()
        return broker

    @cached_property
    def loaded_broker(self) -> Broker:
        """The shared broker, once it has the topic."""
        self.load(self.broker, self.record_count)
        return self.broker

    @property
    def registry(self) -> str:
        return self.broker.properties["odradek.schema.registry.listener"]

    @cached_property
    def schema(self) -> str:
        """The schema of the records. The files that the peer script needs are written too."""
        text = create_schema(self.shape.schema_type, self.block.values[0])
        (self.directory / "schema").write_text(text, encoding="utf-8")
        if self.shape.schema_type == "PROTOBUF":
            self.run("{python} -m grpc_tools.protoc -I . --descriptor_set_out=schema.pb schema")
        return text

    def create_topic(self, *, has_schema: bool = False) -> tuple[str, int]:
        """Create a topic on the shared broker, and return its name and its schema id or 0."""
        with self.broker.connect() as client:
            client.create_topic(topic := self.create_name("target"), PARTITIONS)
        if not has_schema:
            return topic, 0
        with connect_http(self.registry) as connection:
            body = {"schema": self.schema, "schemaType": self.shape.schema_type}
            return topic, json.loads(request(connection, f"/subjects/{topic}-value/versions", body))["id"]

    # --- timing

    def run(self, template: str, broker: Broker | None = None, *, lines: int | None = None, **fields: object) -> Result:
        """Time a command that must succeed, and must print `lines` lines. Its output is saved in `self.output`.

        The peak memory is the sum of the peaks of the processes that exist at one time.
        """
        checkout = self.bench.options.checkout
        fields |= {"python": sys.executable, "script": peer.__file__, **self.shape._asdict()}
        if broker:
            fields |= {"bootstrap": broker.bootstrap, "data": broker.data_directory}
        odradek = shlex.join([str(checkout / ".venv/bin/python") if checkout else sys.executable, "-m", "odradek"])
        command = template.format(odradek=odradek, **{key: shlex.quote(str(value)) for key, value in fields.items()})
        self.output.unlink(missing_ok=True)
        errors = self.directory / "errors"
        with self.output.open("wb") as stdout, errors.open("wb") as stderr, ThreadPoolExecutor(1) as pool:
            start, peak_mb = time.perf_counter(), 0.0
            child = subprocess.Popen(
                ["bash", "-e", "-o", "pipefail", "-c", command],
                cwd=self.directory,
                env=os.environ | {"PYTHONDONTWRITEBYTECODE": "", "PYTHONUNBUFFERED": ""},
                stdin=subprocess.DEVNULL,
                stdout=stdout,
                stderr=stderr,
                start_new_session=True,
            )
            end = pool.submit(lambda: (child.wait(), time.perf_counter())[1])
            try:
                while wait([end], MEMORY_INTERVAL_S).not_done:
                    peak_mb = max(peak_mb, sum(map(process.peak_megabytes, process.tree(child.pid))))
                    assert time.perf_counter() - start < COMMAND_TIMEOUT_S, f"timed out: {command}"
            finally:
                if not end.done():
                    os.killpg(child.pid, signal.SIGKILL)
        assert child.returncode == 0, f"status {child.returncode}: {command}\n{errors.read_text()[-2000:]}"
        if lines is not None:
            with self.output.open("rb") as file:
                check_count(sum(chunk.count(b"\n") for chunk in iter(partial(file.read, 1 << 20), b"")), lines)
        return Result(end.result() - start, peak_mb)

    @contextlib.contextmanager
    def attempt(self, name: str) -> Iterator[None]:
        """Print a failure as a row, and continue."""
        with self.bench.attempt(f"{name} ({', '.join(self._labels)})"):
            try:
                yield
            except Exception:
                self._table.print_row(name, *self._labels, "", "", "failed", "", "")
                raise

    def compare(self, name: str, ours: Side, peer_name: str, theirs: Side) -> None:
        """Measure both sides in alternating order, and print the row."""
        with self.attempt(name):
            results, reference = take_turns([ours, theirs], self.bench.rounds, lambda side: side())
            self.print_row(name, results, peer_name, reference)

    def print_row(
        self, name: str, results: Sequence[Result], peer_name: str = "", reference: Sequence[Result] = ()
    ) -> None:
        ours, theirs = ([result.seconds for result in side] for side in (results, reference))
        ratios = [other / own for own, other in zip(ours, theirs, strict=False)]
        peak_mb = format_number(max(result.peak_mb for result in results) or None)
        self._table.print_row(name, *self._labels, *map(format_samples, (ours, theirs, ratios)), peak_mb, peer_name)
