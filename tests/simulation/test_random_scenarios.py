"""Random scenarios. They run through the command line, which fixes the order of sets of strings."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Callable, Iterable
from pathlib import Path

import pytest

from tests.simulation.focus import FOCUSES
from tests.simulation.runner import REAL_TIMEOUT_S, Result
from tests.simulation.scenario import Options, Scenario
from tests.simulation.simulation import Simulation
from tests.support.runner.sweeps import sized
from tests.support.services.postgres import find_program

pytestmark = pytest.mark.timeout(REAL_TIMEOUT_S + 120)  # the simulator's own timeout reports where it hangs

ALL_SEEDS = tuple(range(1, 25))
"""A seed's scenario changes with the code, so a regression test is a directed simulation and not an entry here."""
SAMPLED_SEEDS = (2, 4, 7, 9, 10, 12, 14, 16, 18, 19)
SEEDS = sized(SAMPLED_SEEDS, full=ALL_SEEDS)
SEEDS_PER_TEST = 10
"""The seeds of a test share the simulator's imports, codecs and PostgreSQL server, which take seconds to set up."""


def run_simulator(*arguments: object) -> None:
    command = [sys.executable, "-m", "tests.simulation", *map(str, arguments)]
    result = subprocess.run(command, cwd=Path(__file__).parents[2], capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr


@pytest.mark.full
def test_single_node() -> None:
    run_simulator("--cluster-size=0", "--duration=15", "--seed=1", "--count=2")


@pytest.mark.external
@pytest.mark.timeout(sized(3, full=SEEDS_PER_TEST) * REAL_TIMEOUT_S + 120)
@pytest.mark.parametrize("start", range(0, len(SEEDS), SEEDS_PER_TEST))
def test_fixed_seeds(start: int) -> None:
    find_program("initdb")
    run_simulator(f"--duration={sized(45, full=90)}", "--seed", *SEEDS[start : start + SEEDS_PER_TEST])


@pytest.mark.external
@pytest.mark.timeout(sized(1, full=5) * REAL_TIMEOUT_S + 120)
def test_short_seeds() -> None:
    find_program("initdb")
    run_simulator("--focus=all", "--seed=0", f"--count={len(FOCUSES) * sized(1, full=5)}")


def test_sampled_seeds_select_every_size_workload_and_fault(simulate: Callable[..., Result], tmp_path: Path) -> None:
    def find_choices(seeds: Iterable[int]) -> set[str]:
        choices = set()
        for seed in seeds:
            scenario = Scenario(Simulation(seed, str(tmp_path), lambda: 0), Options())
            size = scenario.topology.cluster_size
            plugins = (*scenario.workloads, *scenario.faults, *scenario.checks)
            choices |= {f"size {size}", *(f"{each.name} on a {'cluster' if size else 'node'}" for each in plugins)}
        return choices

    async def compare(_: Simulation) -> None:
        assert find_choices(SAMPLED_SEEDS) == find_choices(ALL_SEEDS)

    simulate(compare)


@pytest.mark.full
@pytest.mark.external
def test_early_expiry_does_not_disturb_running_applications() -> None:
    """Seed 2 selects a cluster, and seed 6 a single node."""
    find_program("initdb")
    names = ("early-expiry", "idempotent", "transactions")
    workloads = (f"--workload={name}" for name in names)
    faults = (f"--fault={name}" for name in ("kill", "restart", "failover"))
    run_simulator("--seed", 2, 6, "--duration=30", *workloads, *faults)


@pytest.mark.sampled(one_in=2)
@pytest.mark.external
@pytest.mark.parametrize(("cluster_size", "fault"), [(0, "power-failure-after-response"), (2, "failover")])
def test_schema_registry(cluster_size: int, fault: str) -> None:
    find_program("initdb")
    options = (f"--cluster-size={cluster_size}", f"--fault={fault}")
    run_simulator("--workload=schema-registry", "--seed=2", "--duration=40", *options)


@pytest.mark.sampled(one_in=2)
@pytest.mark.external
@pytest.mark.parametrize(("cluster_size", "workloads"), [(0, "planned forced truncation"), (2, "planned forced")])
def test_mirrors(cluster_size: int, workloads: str) -> None:
    """The workloads take turns by seed."""
    find_program("initdb")
    selected = [f"--workload=mirror-{name}" for name in workloads.split()]
    run_simulator(f"--cluster-size={cluster_size}", "--seed=1", f"--count={len(selected)}", "--duration=25", *selected)


@pytest.mark.external
@pytest.mark.parametrize("cluster_size", sized([0], full=[0, 2]))
@pytest.mark.parametrize("workload", ["disk-budget", "strict-retention"])
def test_retention_settings(cluster_size: int, workload: str) -> None:
    find_program("initdb")
    run_simulator(f"--cluster-size={cluster_size}", f"--workload={workload}", "--seed=2", "--duration=40")


@pytest.mark.sampled(one_in=2)
@pytest.mark.external
@pytest.mark.parametrize("cluster_size", [0, 3])
def test_a_seed_has_the_same_trace_in_another_process(cluster_size: int) -> None:
    find_program("initdb")
    size = sized(("--duration=15", "--count=1"), full=("--duration=30", "--count=2"))
    run_simulator(f"--cluster-size={cluster_size}", "--seed=1", *size, "--check-determinism")
