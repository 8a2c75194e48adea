"""The interfaces of workloads, faults and checks. Every subclass in the package of the same name is used."""

from __future__ import annotations

import asyncio
import importlib
import pkgutil
import random
from collections import Counter
from collections.abc import Collection, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from enum import Enum, auto
from typing import TYPE_CHECKING, ClassVar, TypeVar

from tests.simulation.simulation import Simulation

if TYPE_CHECKING:
    from tests.simulation.scenario import Scenario

LASTING_PROBABILITY = 0.7
MAX_HARMLESS_DELAY_S = 0.03
"""A probe must succeed even if each of its disk operations or packets is delayed by this much."""


class Plugin:
    """A part of a scenario.

    Attributes:
        name: Selects the plugin on the command line. A class without one is abstract.
        probability: The share of the scenarios that include the workload or the kind of fault.
        rng: The plugin's own generator.
    """

    name: ClassVar[str] = ""
    probability: float = 0.4

    def __init__(self, scenario: Scenario) -> None:
        self.scenario = scenario
        self.simulation: Simulation = scenario.simulation
        self.rng: random.Random = self.simulation.create_rng(self.name)

    def is_applicable(self) -> bool:
        """Return whether the plugin can be used with `scenario.topology`. The brokers do not exist yet."""
        return True

    def draw_properties(self) -> dict[str, object]:
        """Return broker settings, which override the scenario's random ones."""
        return {}

    def record(self, text: str) -> None:
        """Add an event to the timeline."""
        self.simulation.timeline.record(self.name, text)

    def count(self, path: str) -> None:
        """Count that a rare path has been reached."""
        self.simulation.timeline.counts[path] += 1


class Workload(Plugin):
    """Clients, and the check of what they have observed. Any method raises Violation to fail the simulation.

    Attributes:
        kept_constants: The entries of `settings.CONSTANTS` that must keep their real values.
        needs_durability: Whether a single node needs a journal or flush.on.append to pass despite power failures.
    """

    kept_constants: Collection[str] = ()
    needs_durability: bool = True

    async def prepare(self) -> None:
        """Create old state before any workload is set up. The brokers are stopped before and after this step."""

    async def set_up(self) -> None:
        """Create topics. There are no faults yet."""

    async def run(self) -> None:
        """Run the clients until `scenario.is_ending`, and then finish what they have begun."""

    async def finish(self) -> None:
        """Change the system after all workloads have ended, and before any of them verifies the final state."""

    async def verify(self) -> None:
        """Check the final state. All workloads have ended, and there are no faults."""

    async def think(self, mean_s: float) -> None:
        """Wait between two operations. The mean is multiplied by `scenario.pace`."""
        await self.scenario.sleep(self.rng.expovariate(1 / (mean_s * self.scenario.pace)))


class Service(Enum):
    """A part of a broker's work that a fault may interrupt."""

    REQUESTS = auto()  # to partitions and coordinators
    TRANSACTIONS = auto()  # their verification and their markers, which need other brokers
    HEALTH = auto()  # a health report without problems


class Fault(Plugin):
    """A kind of fault. Several faults may be in progress at a time, including those of one kind.

    Attributes:
        weight: How often it is chosen, relative to the other kinds.
        interrupts: The services that may fail during the fault, and until its deadline. See `checks.liveness`.
        extra_recovery_s: How much longer than a failover they may take to resume after it has begun or ended.
        extra_report_s: How much longer than that a broker may still report a problem.
        is_latent: Whether an idle broker does not notice the fault, so that this time may begin with any later probe.
        delays_syncs: Whether it can keep a running broker from syncing its writes.
        is_in_default_mix: False if it needs a workload that runs only if it is selected by name.
    """

    weight: float = 1.0
    interrupts: Collection[Service] = tuple(Service)
    extra_recovery_s: float = 0.0
    extra_report_s: float = 0.0
    is_latent: bool = False
    delays_syncs: bool = False
    is_in_default_mix: ClassVar[bool] = True

    async def inject(self) -> bool:
        """Cause the fault, wait with `hold`, and repair it. Return False if there is nothing to apply it to now."""
        raise NotImplementedError

    @contextmanager
    def impair(self, hosts: Iterable[str]) -> Iterator[None]:
        """Declare that the brokers on these hosts need not provide `interrupts`. A held node is impaired anyway."""
        counts = Counter((host, service) for host in hosts for service in self.interrupts)
        self.scenario.impairments += counts
        yield
        self.scenario.impairments -= counts

    def slow_down(self, delay_s: float) -> AbstractContextManager[None]:
        """Impair all brokers if a delay is long, because a slow broker keeps its partitions."""
        return (
            self.impair(node.host for node in self.simulation.nodes)
            if delay_s > MAX_HARMLESS_DELAY_S
            else nullcontext()
        )

    async def hold(self) -> None:
        """Wait for a random time between 50 ms and `max_fault_s`, or until the scenario repairs all faults.

        If faults do not overlap in this scenario, it may instead wait until the fault's deadline has been checked.
        """
        may_last = self.scenario.is_sequential and self.interrupts and not self.scenario.repair_requested.done()
        if may_last and self.rng.random() < LASTING_PROBABILITY:
            return await self.scenario.liveness.outlast_deadline(self)
        duration_s = 0.05 * (20 * self.scenario.max_fault_s) ** self.rng.random()
        await asyncio.wait([self.scenario.repair_requested], timeout=duration_s)


class Check(Workload):
    """A workload that every scenario includes, because it observes the system instead of using a feature."""


P = TypeVar("P", bound=Plugin)


def find_plugins(package: str, base: type[P]) -> list[type[P]]:
    """Return the named subclasses of `base` that the modules of a package define, ordered by name."""
    found = []
    path = importlib.import_module(f"tests.simulation.{package}").__path__
    for info in pkgutil.iter_modules(path):
        module = importlib.import_module(f"tests.simulation.{package}.{info.name}")
        classes = (each for each in vars(module).values() if isinstance(each, type) and issubclass(each, base))
        found += [each for each in classes if each.name and each.__module__ == module.__name__]
    assert len({each.name for each in found}) == len(found), f"two {package} have the same name"
    return sorted(found, key=lambda each: each.name)
