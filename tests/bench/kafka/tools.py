"""Runs Kafka's ProducerPerformance and ConsumerPerformance in one JVM per session.

A new JVM for each run would measure JIT warm-up. Output is parsed strictly: a wrong record count or an unexpected
format is a failure.
"""

import re
from collections.abc import Mapping
from typing import NamedTuple

from tests.support.clients.tool_host import CommandResult, ToolHost
from tests.support.services.java import NATIVE_OPTIONS

# The JVM options of Kafka's scripts, with a heap that is large enough for ten consumers.
JVM_OPTIONS = ("-Xmx1G", "-server", "-XX:+UseG1GC", "-XX:MaxGCPauseMillis=20", "-Xshare:auto")
TIMEOUT_S = 180.0

_PRODUCED = re.compile(
    r"^(?P<count>\d+) (?P<steady>steady state )?records sent, (?P<rate>[\d.]+) records/sec .*, "
    r"(?P<mean>[\d.]+) ms avg latency, .*, "
    r"(?P<p50>\d+) ms 50th, \d+ ms 95th, (?P<p99>\d+) ms 99th, \d+ ms 99\.9th\.$",
    re.MULTILINE,
)
_CONSUMED_FIELDS = 10
_PRODUCER = "kafka-producer-perf-test"
_CONSUMER = "kafka-consumer-perf-test"


class PerfToolError(Exception):
    """A tool did not complete its work, or its output could not be parsed."""


class ProducerSummary(NamedTuple):
    """ProducerPerformance results, excluding warm-up. The rate is in records per second."""

    count: int
    rate: float
    mean_ms: float
    p50_ms: float
    p99_ms: float


class ConsumerSummary(NamedTuple):
    """ConsumerPerformance results. The rate is in records per second since partition assignment."""

    count: int
    rate: float


def parse_produced(text: str, *, count: int, warm_up: int) -> ProducerSummary:
    """Parse the summary line, using the steady-state one if there was a warm-up."""
    lines = {bool(parsed["steady"]): parsed for parsed in _PRODUCED.finditer(text)}
    if False not in lines or (warm_up and True not in lines):
        raise PerfToolError(f"no summary:\n{text[-2000:]}")
    if int(lines[False]["count"]) != count:
        raise PerfToolError(f"{lines[False]['count']} of {count} records were acknowledged:\n{text[-2000:]}")
    parsed = lines[bool(warm_up)]
    return ProducerSummary(int(parsed["count"]), *(float(parsed[name]) for name in ("rate", "mean", "p50", "p99")))


def parse_consumed(text: str, *, count: int) -> list[ConsumerSummary]:
    """Parse each consumer's summary line."""
    rows = [line.split(", ") for line in text.splitlines() if line.count(", ") == _CONSUMED_FIELDS - 1]
    try:
        parsed = [ConsumerSummary(int(row[4]), float(row[9])) for row in rows]
    except ValueError as error:
        raise PerfToolError(f"unexpected output format:\n{text[-2000:]}") from error
    if not parsed:
        raise PerfToolError(f"no summary:\n{text[-2000:]}")
    for item in parsed:
        if item.count != count:
            raise PerfToolError(f"{item.count} of {count} records were consumed:\n{text[-2000:]}")
    return parsed


class PerfTools:
    """The tools, run against one broker. Their JVM starts with the first use and is replaced after a failure."""

    def __init__(self, bootstrap: str) -> None:
        self._bootstrap = bootstrap
        self._running_host: ToolHost | None = None

    @property
    def _host(self) -> ToolHost:
        if self._running_host is None:
            self._running_host = ToolHost((*JVM_OPTIONS, *NATIVE_OPTIONS))
        return self._running_host

    def close(self) -> None:
        """End the JVM; a later use starts another."""
        if self._running_host is not None:
            self._running_host.close()
            self._running_host = None

    def produce(
        self,
        topic: str,
        *,
        count: int,
        record_size: int,
        warm_up: int = 0,
        per_second: int = -1,
        properties: Mapping[str, str],
    ) -> ProducerSummary:
        """Produce `count` records, all of which must be acknowledged."""
        arguments = [
            *("--bootstrap-server", self._bootstrap, "--topic", topic, "--num-records", str(count)),
            *("--record-size", str(record_size), "--throughput", str(per_second)),
            *(("--warmup-records", str(warm_up)) if warm_up else ()),
            *("--reporting-interval", "3600000"),
            *("--command-property", *(f"{name}={value}" for name, value in properties.items())),
        ]
        completed = self._host.run_unchecked(_PRODUCER, *arguments, timeout_s=TIMEOUT_S)
        return parse_produced(_output(completed, _PRODUCER, arguments), count=count, warm_up=warm_up)

    def consume(self, topic: str, *, count: int, group: str) -> ConsumerSummary:
        """Consume `count` records from the beginning with a single-member group."""
        arguments = self._consumer_arguments(topic, count, group)
        completed = self._host.run_unchecked(_CONSUMER, *arguments, timeout_s=TIMEOUT_S)
        [consumed] = parse_consumed(_output(completed, _CONSUMER, arguments), count=count)
        return consumed

    def consume_together(self, topic: str, *, count: int, group: str, consumers: int) -> list[ConsumerSummary]:
        """Consume the same records concurrently with several single-member groups."""
        arguments = self._consumer_arguments(topic, count, f"{group}-#")
        completed = self._host.run_concurrently(_CONSUMER, consumers, *arguments, timeout_s=TIMEOUT_S)
        parsed = parse_consumed(_output(completed, _CONSUMER, arguments), count=count)
        if len(parsed) != consumers:
            raise PerfToolError(f"{len(parsed)} of {consumers} consumers succeeded:\n{completed.text[-2000:]}")
        return parsed

    def _consumer_arguments(self, topic: str, count: int, group: str) -> list[str]:
        return [
            *("--bootstrap-server", self._bootstrap, "--topic", topic, "--num-records", str(count)),
            *("--group", group, "--hide-header", "--timeout", "30000"),
        ]


def _output(completed: CommandResult, name: str, arguments: list[str]) -> str:
    if completed.code != 0:
        raise PerfToolError(
            f"{name} {' '.join(arguments)} exited with status {completed.code}:\n{completed.text[-2000:]}"
        )
    return completed.out
