"""Measures one load of an isolation scenario with a probe."""

import contextlib
import gc
import time
from collections.abc import Callable, Iterator
from functools import partial

from odradek.broker.security.acl import CLUSTER_RESOURCE_NAME, PatternType, ResourceType
from tests.bench.harness import process, requests
from tests.bench.harness.brokers import REQUEST_TIMEOUT_S
from tests.bench.isolation.case import Case, Measurement
from tests.support.clients.raw_client import RawClient
from tests.support.faults.tenant_attacks.deployment import Deployment
from tests.support.faults.tenant_attacks.neighbour import work_as_neighbour
from tests.support.formats import batches

PROBE_TOPIC = "probe"
PROBE_INTERVAL_S = 0.01


class Run:
    """The brokers of one case, on which the load and the probe use different principals.

    Attributes:
        outcome: Printed with the current measurement, such as "connection closed".
    """

    def __init__(self, case: Case, deployment: Deployment, acls: str | None = None) -> None:
        self._case = case
        self.deployment = deployment
        self.broker = deployment.leader
        self.broker.connect = self.connect  # for helpers that take a broker
        self.attacker = deployment.create_tenant()
        self._prober = deployment.create_tenant()
        self._acl_principal = {"allow": self.attacker.name, "deny": "User:other", None: None}[acls]
        self.outcome = ""

    def start(self) -> None:
        """Start the broker and create the probe's topic."""
        self.deployment.start()
        self._prober.create_topic(1, PROBE_TOPIC)

    def connect(self) -> RawClient:
        """Log in as the attacker."""
        client = self.attacker.connect()
        client.socket.settimeout(REQUEST_TIMEOUT_S)
        return client

    def check_neighbour(self) -> None:
        """Assert that a new principal can use every kind of client and the console, unless ACLs forbid that."""
        if "authorizer.class.name" not in self.broker.properties:
            self._case.neighbour = "FAILED"
            work_as_neighbour(self.deployment)
            self._case.neighbour = "worked"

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
        with self._prober.connect() as client:
            yield partial(client.append, PROBE_TOPIC, batches.from_values("probe", timestamp=requests.now_ms()), acks=1)

    @contextlib.contextmanager
    def measure(self, label: str) -> Iterator[None]:
        """Run the probe during the block and record the result."""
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
        label = f"{label}: {self.outcome}" if self.outcome else label
        self._case.add(Measurement(wait_ms, loop_ms, rss_mb, elapsed_s, label))

    def _probe(self, send: Callable[[], object]) -> tuple[float, float]:
        """Return the milliseconds of a round trip, and the event loop's CPU time during it."""
        loop_started_s, started = process.main_thread_cpu_s(self.broker.pid), time.perf_counter()
        send()
        wait_s = time.perf_counter() - started
        return 1000 * wait_s, 1000 * (process.main_thread_cpu_s(self.broker.pid) - loop_started_s)
