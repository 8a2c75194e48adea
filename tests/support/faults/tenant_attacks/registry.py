"""The attacks with which one tenant exhausts a budget, a limit, a pool or a cache.

Each module in `areas/` defines an `AREA` and registers attacks on it:

    @AREA.attack("max.connections")
    def open_connections(attacker: Tenant, maximum: int) -> None: ...

An attack returns once its load is in place. The attacker's connections and `repeat` threads last until its neighbour
has finished. tests/integration/test_tenant_isolation.py runs the attacks against small limits, and the isolation
benchmark runs them against the defaults, so an attack derives its size from `maximum`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from importlib import import_module
from pathlib import Path
from typing import Any

from odradek.broker.runtime.state_budget import StateKind
from tests.support.brokers.process import BrokerProcess
from tests.support.clients.raw_client import eventually
from tests.support.faults.tenant_attacks.deployment import STATE_MEMORY, Deployment, Tenant

Load = Callable[[Tenant, int], object]
Evidence = Callable[[Tenant], Callable[[], bool]]
"""Called before a load starts. Returns a function that checks whether the load has taken effect."""


def grows(series: str, amount: float = 1) -> Evidence:
    """The sum of the series with this prefix grows by at least an amount."""

    def watch(attacker: Tenant) -> Callable[[], bool]:
        before = attacker.deployment.read_metric(series)
        return lambda: attacker.deployment.read_metric(series) >= before + amount

    return watch


def hits(limit: str) -> Evidence:
    """A named limit rejects or delays something."""
    return grows(f'odradek_limit_hits_total{{limit="{limit}"}}')


def is_served(attacker: Tenant) -> Callable[[], bool]:
    """Each of the attacker's threads completes a step. For pools at which clients only wait, which have no metrics."""
    return attacker.is_served


@dataclass(frozen=True)
class Attack:
    """One way to exhaust a bound.

    Attributes:
        bound: The name of a limit, or the size of a bound that has no name.
        evidence: By default, the named limit must take effect.
        kind: The state with which the load fills the budget. The same attacker can apply such a load again.
        is_stranger: Whether the attacker does not log in. It then has its own address.
        needs_cluster: Whether a single node does not have the bound.
    """

    load: Load
    bound: str | int
    evidence: Evidence | None = None
    kind: StateKind | None = None
    is_stranger: bool = False
    needs_cluster: bool = False

    @property
    def name(self) -> str:
        return self.load.__name__

    @contextmanager
    def run(self, deployment: Deployment) -> Iterator[Tenant]:
        """Run the attack as a new tenant, and sustain its load until the `with` block exits."""
        with deployment.create_tenant(is_stranger=self.is_stranger) as attacker:
            self.apply(attacker)
            yield attacker

    def apply(self, attacker: Tenant) -> None:
        """Start the load, and wait until it has taken effect."""
        deployment = attacker.deployment
        maximum = deployment.read_maximum(self.bound) if isinstance(self.bound, str) else self.bound
        has_taken_effect = (self.evidence or hits(self.bound))(attacker)
        self.load(attacker, maximum)
        eventually(has_taken_effect, timeout_s=60, interval_s=0.25, what=f"the effect of {self.name}")
        if self.kind:
            assert deployment.read_state_bytes(self.kind) > maximum // 3


@dataclass(eq=False)
class Area:
    """Attacks that need the same broker config.

    Attributes:
        small_limits: Broker properties that make the attacks cheap. The benchmark omits them.
        configure: Changes each node before it starts, also in the benchmark.
    """

    small_limits: Mapping[str, object] = field(default_factory=dict)
    configure: Callable[[BrokerProcess], object] = lambda node: None
    attacks: list[Attack] = field(default_factory=list)

    def attack(self, bound: str | int, evidence: Evidence | None = None, **options: Any) -> Callable[[Load], Load]:
        """Return a decorator that registers an attack. The arguments are fields of `Attack`."""

        def register(load: Load) -> Load:
            self.attacks.append(Attack(load, bound, evidence, **options))
            return load

        return register

    def attack_state(self, kind: StateKind) -> Callable[[Load], Load]:
        """Like `attack`, for a load that fills the state budget."""
        return self.attack(STATE_MEMORY, kind=kind)


def fill(attacker: Tenant, send: Callable[[int], object], max_size: int) -> None:
    """Call `send` until it returns an error, with ever smaller sizes, so that not even a small request fits."""

    def send_until_rejected() -> None:
        size = max_size
        while size:
            if send(size):
                size //= 4

    send_until_rejected()
    is_hit = hits(STATE_MEMORY)(attacker)  # the first errors only ask for a retry after the next measurement
    eventually(lambda: send_until_rejected() or is_hit(), timeout_s=60, interval_s=0.1, what="a final rejection")


def load_areas() -> dict[str, Area]:
    """Return the areas by module name."""
    names = sorted(path.stem for path in Path(__file__).with_name("areas").glob("*.py"))
    return {name: import_module(f"{__package__}.areas.{name}").AREA for name in names}
