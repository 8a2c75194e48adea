"""Random scenarios. They run through the command line, which fixes the order of sets of strings."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.simulation.runner import REAL_TIMEOUT_S
from tests.support.postgres import find_program

pytestmark = pytest.mark.timeout(REAL_TIMEOUT_S + 120)  # the simulator's own timeout reports where it hangs

CI_SEEDS = tuple(range(1, 25))
"""A seed's scenario changes with the code, so a regression test is a directed simulation and not an entry here."""
SEEDS_PER_TEST = 8
"""The seeds of a test share the simulator's imports, codecs and PostgreSQL server, which take seconds to set up."""


def run_simulator(*arguments: object) -> None:
    command = [sys.executable, "-m", "tests.simulation", *map(str, arguments)]
    result = subprocess.run(command, cwd=Path(__file__).parents[2], capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr


def test_single_node() -> None:
    run_simulator("--cluster-size=0", "--duration=15", "--seed=1", "--count=2")


@pytest.mark.external
@pytest.mark.timeout(SEEDS_PER_TEST * REAL_TIMEOUT_S + 120)
@pytest.mark.parametrize("start", range(0, len(CI_SEEDS), SEEDS_PER_TEST))
def test_fixed_seeds(start: int) -> None:
    find_program("initdb")
    run_simulator("--seed", *CI_SEEDS[start : start + SEEDS_PER_TEST])


@pytest.mark.external
def test_a_greedy_tenant_does_not_disturb_the_others() -> None:
    """Seed 2 selects a cluster, and seed 6 a single node."""
    find_program("initdb")
    names = ("greedy-tenant", "classic-group", "consumer-group", "streams-group", "transactions")
    workloads = (f"--workload={name}" for name in names)
    faults = (f"--fault={name}" for name in ("kill", "restart", "failover"))
    run_simulator("--seed", 2, 6, "--duration=30", *workloads, *faults)


@pytest.mark.external
@pytest.mark.parametrize(("cluster_size", "fault"), [(0, "power-failure-after-response"), (2, "failover")])
def test_schema_registry(cluster_size: int, fault: str) -> None:
    find_program("initdb")
    options = (f"--cluster-size={cluster_size}", f"--fault={fault}")
    run_simulator("--workload=schema-registry", "--seed=2", "--duration=40", *options)


@pytest.mark.external
@pytest.mark.parametrize(("cluster_size", "workloads"), [(0, "planned forced truncation"), (2, "planned forced")])
def test_mirrors(cluster_size: int, workloads: str) -> None:
    """The workloads take turns by seed."""
    find_program("initdb")
    selected = [f"--workload=mirror-{name}" for name in workloads.split()]
    run_simulator(f"--cluster-size={cluster_size}", "--seed=1", f"--count={len(selected)}", "--duration=25", *selected)


@pytest.mark.external
@pytest.mark.parametrize("cluster_size", [0, 3])
def test_a_seed_has_the_same_trace_in_another_process(cluster_size: int) -> None:
    find_program("initdb")
    run_simulator(f"--cluster-size={cluster_size}", "--duration=30", "--seed=1", "--count=2", "--check-determinism")
