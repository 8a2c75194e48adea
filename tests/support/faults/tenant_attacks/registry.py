"""The attacks with which one tenant exhausts each limit in `ResourceLimits`.

Each module in `areas/` defines an `AREA` and registers attacks on it:

    @AREA.attack("odradek.groups.max.bytes", is_stored=True)
    def create_groups(attacker: Tenant, maximum: int) -> None: ...

An attack returns once its load is in place. The attacker's connections and `repeat` threads last until its neighbour
has finished. tests/integration/test_tenant_isolation.py runs the attacks against small limits, and the isolation
benchmark runs them against the defaults, so an attack derives its size from `maximum`.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from importlib import import_module
from pathlib import Path
from typing import Any

from tests.support.brokers.process import BrokerProcess
from tests.support.clients.raw_client import eventually
from tests.support.faults.tenant_attacks.deployment import Deployment, LimitState, Tenant

Load = Callable[[Tenant, int], object]


class Evidence(enum.Enum):
    """How a broker shows that a tenant has exhausted a limit."""

    HIT_AND_USAGE = "the limit takes effect, and the metrics name the tenant as its heaviest user"
    SLOTS = "the tenant holds at least half of the slots; waiting for a slot is not a hit"
    HIT = "the limit takes effect, and the log names the tenant; only for limits that have no usage"
    UNREACHED = "the limit does not take effect, because other limits stop the tenant first"


@dataclass(frozen=True)
class Attack:
    """One way to exhaust a limit.

    Attributes:
        is_stored: Whether the usage survives a restart.
        is_stranger: Whether the attacker does not log in. It then has its own address, which is its tenant name.
        needs_cluster: Whether a single node does not use the limit.
        needs_single_node: Whether a cluster does not use the limit.
    """

    limit: str
    load: Load
    evidence: Evidence = Evidence.HIT_AND_USAGE
    is_stored: bool = False
    is_stranger: bool = False
    needs_cluster: bool = False
    needs_single_node: bool = False

    @property
    def name(self) -> str:
        return self.load.__name__

    @contextmanager
    def run(self, deployment: Deployment) -> Iterator[Tenant]:
        """Let a new tenant exhaust the limit on at least one node for the duration of the block."""
        before = {node: deployment.read_limit(node, self.limit) for node in deployment.nodes}

        def is_exhausted() -> bool:
            attacker.check_threads()
            states = {node: deployment.read_limit(node, self.limit) for node in deployment.nodes}
            evident = [self._is_evident(attacker.name, node, before[node], states[node]) for node in states]
            assert all(evident) if self.evidence is Evidence.UNREACHED else any(evident), states
            return True

        with deployment.create_tenant(is_stranger=self.is_stranger) as attacker:
            self.load(attacker, before[deployment.leader].maximum)
            eventually(is_exhausted, interval_s=0.25, what=f"{self.limit}, {attacker.name}: {self.evidence.value}")
            yield attacker
            if self.evidence is Evidence.UNREACHED:
                is_exhausted()

    def _is_evident(self, tenant: str, node: BrokerProcess, before: LimitState, state: LimitState) -> bool:
        if self.evidence is Evidence.SLOTS:
            return 2 * state.used_by_tenant.get(tenant, 0) >= state.maximum
        if self.evidence is Evidence.UNREACHED:
            return state.hit_count == before.hit_count
        if state.hit_count == before.hit_count:
            return False
        if self.evidence is Evidence.HIT:
            return any(self.limit in line and repr(tenant) in line for line in node.log_text().splitlines())
        return state.heaviest_tenant == tenant


@dataclass(eq=False)
class Area:
    """Attacks that share brokers in the test.

    Attributes:
        small_limits: Broker properties that make the attacks cheap. The benchmark omits them.
        configure: Changes each node before it starts, also in the benchmark.
    """

    small_limits: Mapping[str, object] = field(default_factory=dict)
    configure: Callable[[BrokerProcess], object] = lambda node: None
    attacks: list[Attack] = field(default_factory=list)

    def attack(self, limit: str, **options: Any) -> Callable[[Load], Load]:
        """Return a decorator that registers an attack. The options are fields of `Attack`."""

        def register(load: Load) -> Load:
            self.attacks.append(Attack(limit, load, **options))
            return load

        return register


def load_areas() -> dict[str, Area]:
    """Return the areas by module name."""
    names = sorted(path.stem for path in Path(__file__).with_name("areas").glob("*.py"))
    return {name: import_module(f"{__package__}.areas.{name}").AREA for name in names}
