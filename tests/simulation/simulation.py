"""One simulated deployment: its machines, network, database and object store."""

from __future__ import annotations

import asyncio
import copy
import gc
import logging
import random
from collections.abc import Awaitable, Callable, Mapping
from unittest import mock

from odradek.broker.web.server import HttpServer
from tests.simulation.node import Node
from tests.simulation.runtime.database import Database
from tests.simulation.runtime.disk import replace_page_cache_calls
from tests.simulation.runtime.kernel import Kernel, Process, Violation
from tests.simulation.runtime.loop import SimulatedEventLoop
from tests.simulation.runtime.network import Network, SimulatedSockets
from tests.simulation.runtime.store import STORE_URL, Store
from tests.simulation.runtime.threads import SimulatedThreads
from tests.simulation.runtime.timeline import Timeline

START_TIME_MS = 1_800_000_000_000
CLIENTS_HOST = "10.0.9.1"
SOURCE_SUBNET = "10.0.5"
SOURCE_HOST = f"{SOURCE_SUBNET}.1"
"""The single node that a mirror copies."""
GC_INTERVAL_S = 600.0
COMMON_PROPERTIES = {
    "odradek.http.listener": "",
    "odradek.log.page.cache.budget.bytes": str(1 << 30),  # the default depends on the real machine
}


class Simulation:
    """Runs once, in a process of its own, because it takes over logging and garbage collection.

    Args:
        seed: Determines every random choice.
        directory: An empty directory for the brokers' files.
        get_postgres_port: Returns the port of a real server that nothing else uses. Only called for a cluster.

    Attributes:
        database: None for a single node.
        max_work_delay_s: The longest time for which a call in a thread pool is descheduled.
        max_clock_offset_ms: The most that any broker's wall clock has been ahead or behind so far.
        on_response: Called with the broker's id and the name of the API whenever a client has received a response.
    """

    def __init__(self, seed: int, directory: str, get_postgres_port: Callable[[], int]) -> None:
        self.seed = seed
        self.directory = directory
        self._get_postgres_port = get_postgres_port
        self.kernel = Kernel(self.create_rng("kernel"))
        self.timeline = Timeline(self.kernel)
        self.network = Network(self.kernel, self.timeline)
        self.store = Store(self.network, self.now_ms)
        self.database: Database | None = None
        self.nodes: list[Node] = []
        self.node_label, self.subnet = "broker", "10.0.0"
        self._sites = [self]
        self.max_work_delay_s = 0.0
        self.max_clock_offset_ms = 0
        self.on_response: list[Callable[[int, str], None]] = []

    def create_rng(self, purpose: str) -> random.Random:
        """Return a generator whose sequence does not change when another one is used more or less often."""
        return random.Random(f"{self.seed}/{purpose}")

    @property
    def now_s(self) -> float:
        """The time since the beginning of the simulation."""
        return self.kernel.now_s

    @property
    def is_cluster(self) -> bool:
        return self.database is not None

    def now_ms(self) -> int:
        """Return the true wall clock time."""
        return START_TIME_MS + self.kernel.now_ns // 1_000_000

    def draw_work_delay_s(self) -> float:
        """Return mostly tiny delays, and rarely one near `max_work_delay_s`."""
        return self.max_work_delay_s and self.max_work_delay_s * self.kernel.rng.random() ** 16

    def create_site(self, name: str, subnet: str) -> Simulation:
        """Return another deployment, without brokers yet, that shares the time, the network and the timeline."""
        site = copy.copy(self)
        site.seed, site.directory = self.create_rng(name).getrandbits(31), f"{self.directory}/{name}"
        site.node_label, site.subnet = name, subnet
        site.database, site.nodes, site.on_response = None, [], []
        self._sites.append(site)
        return site

    @property
    def other_node_names(self) -> list[str]:
        """The brokers of the other sites."""
        return [node.name for site in self._sites if site is not self for node in site.nodes]

    def create_single_node(self, properties: Mapping[str, str], *, dir_count: int = 1) -> None:
        """Create a stopped broker with tiered storage."""
        tiering = {"odradek.object.store.url": STORE_URL, "remote.log.storage.system.enable": "true"}
        self.nodes = [Node(self, 1, dir_count, {**COMMON_PROPERTIES, **tiering, **properties})]

    def create_cluster(
        self, properties: Mapping[str, str], *, size: int, dir_count: int = 1, database_host_count: int = 1
    ) -> None:
        """Create a database and stopped brokers."""
        hosts = [f"10.0.1.{number}" for number in range(1, database_host_count + 1)]
        self.database = Database(self.network, self._get_postgres_port(), hosts, self.now_ms)
        services = {"odradek.cluster.postgres.url": self.database.url, "odradek.object.store.url": STORE_URL}
        properties = {**COMMON_PROPERTIES, **services, **properties}
        self.nodes = [Node(self, node_id, dir_count, properties) for node_id in range(1, size + 1)]

    async def start_nodes(self, timeout_s: float = 60) -> None:
        """Start the brokers that are not running, and wait until all have completed their startup."""
        for node in self.nodes:
            if not node.is_running:
                node.start()
        await self.wait_until(lambda: all(node.is_started for node in self.nodes), timeout_s, "all brokers start")

    async def wait_until(self, condition: Callable[[], object], timeout_s: float, claim: str) -> None:
        """Poll a condition, and raise Violation if it is still false after the timeout."""
        deadline_s = self.now_s + timeout_s
        while not condition():
            if self.now_s >= deadline_s:
                raise Violation(f"expected within {timeout_s:g} s: {claim}")
            await asyncio.sleep(min(0.1, timeout_s / 100))

    def run(self, scenario: Callable[[Simulation], Awaitable[None]]) -> None:
        """Run a scenario on the event loop of the clients, and raise the first failure of any thread."""
        root = logging.getLogger()
        root.handlers = [self.timeline]
        root.setLevel(logging.INFO)  # also clears the levels that loggers have cached in earlier tests
        replace_page_cache_calls()
        HttpServer.open = mock.AsyncMock(return_value=0)  # it would bind a real port
        gc.disable()  # finalizers must run at reproducible times
        gc.freeze()
        self.kernel.call_later(GC_INTERVAL_S, self._collect_garbage)
        process = Process(self.kernel, "clients")
        threads = SimulatedThreads(process)
        loop = SimulatedEventLoop(threads, SimulatedSockets(self.network, process, CLIENTS_HOST))
        loop.start(threads, lambda: scenario(self))
        self.kernel.run(lambda: not process.is_alive)
        if self.kernel.failures:
            raise self.kernel.failures[0]

    def _collect_garbage(self) -> None:
        gc.collect()
        self.kernel.call_later(GC_INTERVAL_S, self._collect_garbage)
