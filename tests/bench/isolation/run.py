"""Measures one load of an isolation scenario with a probe."""

import contextlib
import gc
import time
from collections.abc import Callable, Iterator
from functools import partial

from odradek.broker.security.acl import CLUSTER_RESOURCE_NAME, PatternType, ResourceType
from tests.bench.harness import process, requests
from tests.bench.harness.bench import Bench
from tests.bench.harness.brokers import Broker
from tests.bench.harness.report import Table
from tests.support.clients.raw_client import RawClient
from tests.support.formats import batches

MAX_WAIT_MS = 100
MAX_RSS_MB = 400
PROBE_TOPIC = "probe"
PROBE_INTERVAL_S = 0.01
TABLE = Table({"Wait ms": 7, "Loop CPU ms": 11, "RSS MB": 6, "Time s": 6, "Target": -6, "Load": -70})


class Run:
    """The broker of one scenario and its measurements."""

    def __init__(self, bench: Bench, broker: Broker, acl_principal: str | None = None) -> None:
        self._bench = bench
        self.broker = broker
        self._acl_principal = acl_principal
        self.outcome = ""
        """Printed with the current measurement, such as "connection closed"."""

    def start(self) -> None:
        """Start the broker and create the probe's topic, which is placed in the first log directory."""
        self.broker.start()
        with self.connect() as client:
            client.create_topic(PROBE_TOPIC)

    def connect(self) -> RawClient:
        return self.broker.connect()

    def _create_acls(self, principal: str) -> None:
        """Restrict everything but the probe's topic to one principal. Each prefix length slows down a decision."""
        types = (ResourceType.TOPIC, ResourceType.GROUP, ResourceType.TRANSACTIONAL_ID)
        rules = [
            (ResourceType.TOPIC, PROBE_TOPIC, PatternType.LITERAL, "User:*"),
            (ResourceType.CLUSTER, CLUSTER_RESOURCE_NAME, PatternType.LITERAL, principal),
            *((resource_type, "*", PatternType.LITERAL, principal) for resource_type in types),
            *((ResourceType.TOPIC, "p" * length, PatternType.PREFIXED, principal) for length in range(1, 33)),
        ]
        with self.connect() as client:
            requests.create_acls(client, rules)

    @contextlib.contextmanager
    def open_probe(self) -> Iterator[Callable[[], object]]:
        """Yield a function that performs one round trip of the probe."""
        with self.connect() as client:
            yield partial(client.append, PROBE_TOPIC, batches.from_values("probe", timestamp=requests.now_ms()), acks=1)

    @contextlib.contextmanager
    def measure(self, label: str) -> Iterator[None]:
        """Run the probe during the block and print one row of results."""
        if self._acl_principal is not None:
            self._create_acls(self._acl_principal)
            self._acl_principal = None
        with self.open_probe() as send:
            probe = partial(self._probe, send)
            probe()
            with requests.repeat_in_process(probe, PROBE_INTERVAL_S) as samples:
                process.reset_peak(self.broker.pid)
                self.outcome = ""
                started = time.perf_counter()
                yield
                elapsed_s = time.perf_counter() - started
            gc.disable()  # a collection of the requests would count as a wait
            samples.append(probe())  # the load may have left work behind
            gc.enable()
        wait_ms, loop_ms = map(max, zip(*samples, strict=True))
        rss_mb = process.peak_megabytes(self.broker.pid)
        is_met = wait_ms <= MAX_WAIT_MS and rss_mb < MAX_RSS_MB
        if not is_met:
            self._bench.failures.append(label)
        numbers = (f"{wait_ms:.0f}", f"{loop_ms:.0f}", f"{rss_mb:.0f}", f"{elapsed_s:.1f}")
        TABLE.print_row(*numbers, "ok" if is_met else "MISS", f"{label}: {self.outcome}" if self.outcome else label)

    def _probe(self, send: Callable[[], object]) -> tuple[float, float]:
        """Return the milliseconds of a round trip, and the event loop's CPU time during it."""
        loop_started_s, started = process.main_thread_cpu_s(self.broker.pid), time.perf_counter()
        send()
        wait_s = time.perf_counter() - started
        return 1000 * wait_s, 1000 * (process.main_thread_cpu_s(self.broker.pid) - loop_started_s)
