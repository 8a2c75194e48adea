"""One tenant exhausts each limit or floods each route, while a new tenant uses every kind of client and the console.

The cases are generated from tests/support/faults/tenant_attacks/ and the route tables. test_limit_coverage.py
checks that every limit has an attack.
"""

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import replace
from functools import lru_cache

import pytest

from odradek._platform import raise_fd_limit
from tests.support.brokers.cluster import Cluster
from tests.support.brokers.process import BrokerProcess, is_reference_run
from tests.support.clients.raw_client import eventually
from tests.support.faults.tenant_attacks import floods
from tests.support.faults.tenant_attacks.deployment import STATE_MEMORY, Deployment
from tests.support.faults.tenant_attacks.neighbour import work_as_neighbour
from tests.support.faults.tenant_attacks.registry import Area, load_areas
from tests.support.runner import sweeps

pytestmark = pytest.mark.skipif(is_reference_run(), reason="Kafka has no such limits")

SINGLE, CLUSTER, ANONYMOUS = "single", "cluster", "anonymous"
AREAS = load_areas()
ATTACKS = {f"{name}-{attack.name}": (area, attack) for name, area in AREAS.items() for attack in area.attacks}
ALSO_IN_A_CLUSTER = {
    "schemas-queue_for_a_process",
    "schemas-register_schemas",
    "services-alter_configs",
    "services-fetch_remote_segments",
    "state-invent_producer_ids",
    "state-leave_offsets_uncommitted",
    "topics-create_partitions",
}
"""The attacks that involve other brokers or the database. They run in a cluster with FULL=1."""
STATE_BUDGET_BYTES = 6_000_000
DEFAULT_LIMITS = Area()
ROUTES_PER_FLOOD = sweeps.sized(12, full=6)
FLOOD_PAUSE_S = sweeps.sized(0.25, full=0.05)
"""Between the bursts on a connection. An uninterrupted flood would starve the other tests."""


@pytest.fixture(scope="module")
def deploy(request, tmp_path_factory) -> Iterator[Callable[[str, Area], Deployment]]:
    """Starts brokers, which consecutive tests with the same arguments share."""

    @lru_cache(maxsize=1)
    def start(mode: str, area: Area) -> Deployment:
        running.close()
        directory = tmp_path_factory.mktemp(mode)
        if mode == CLUSTER:
            cluster = Cluster(directory, request.getfixturevalue("postgres"))
            nodes = [cluster[cluster.add(start=False)] for _ in range(3)]
        else:
            nodes = [BrokerProcess(directory)]
        deployment = Deployment(nodes, uses_sasl=mode != ANONYMOUS)
        for node in nodes:
            node.properties |= {key: str(value) for key, value in area.small_limits.items()}
            area.configure(node)
            running.callback(lambda node=node: node.process and node.kill())
        running.callback(start.cache_clear)
        deployment.start()
        return deployment

    raise_fd_limit()  # an attacker opens over 1,000 connections
    with ExitStack() as running:
        yield start


def check_neighbour(deployment: Deployment) -> None:
    work_as_neighbour(deployment)
    assert not [line for node in deployment.nodes for line in node.logged_errors()]


def list_cases(*, is_stored: bool) -> list[tuple[str, str]]:
    attacks = {name: attack for name, (_, attack) in ATTACKS.items() if bool(attack.kind) == is_stored}
    single = [(SINGLE, name) for name, attack in attacks.items() if not attack.needs_cluster]
    cluster = [(CLUSTER, name) for name, attack in attacks.items() if attack.needs_cluster or name in ALSO_IN_A_CLUSTER]
    return sweeps.sized(single, full=single + cluster)


@pytest.mark.sampled(one_in=4)
@pytest.mark.parametrize(("mode", "name"), [*list_cases(is_stored=False), (ANONYMOUS, "files-open_connections")])
def test_neighbour_works_while_a_limit_is_exhausted(deploy, mode, name):
    area, attack = ATTACKS[name]
    deployment = deploy(mode, area)
    with attack.run(deployment):
        check_neighbour(deployment)


@pytest.mark.sampled(one_in=5)
@pytest.mark.parametrize(("mode", "name"), list_cases(is_stored=True))
def test_neighbour_works_at_the_state_budget_also_after_a_restart_and_a_second_attack(deploy, mode, name):
    area, attack = ATTACKS[name]
    deployment = deploy(mode, replace(area, small_limits={STATE_MEMORY: STATE_BUDGET_BYTES}))
    with attack.run(deployment) as attacker:
        check_neighbour(deployment)
    deployment.stop()
    deployment.start()
    eventually(lambda: deployment.read_state_bytes(attack.kind) > STATE_BUDGET_BYTES // 3, what="the loaded state")
    with attacker:
        attack.apply(attacker)
        check_neighbour(deployment)
    if mode == SINGLE:  # in a cluster, a broker can take over the state of another
        assert deployment.read_metric("odradek_state_bytes") < 1.2 * STATE_BUDGET_BYTES


@pytest.mark.sampled(one_in=6)
@pytest.mark.parametrize(
    ("flood", "routes"),
    [
        pytest.param(flood, routes[start : start + ROUTES_PER_FLOOD], id=routes[start])
        for flood, routes in (
            (floods.flood_http_routes, floods.HTTP_ROUTES),
            (floods.flood_kafka_routes, floods.KAFKA_ROUTES),
        )
        for start in range(0, len(routes), ROUTES_PER_FLOOD)
    ],
)
@pytest.mark.parametrize("mode", [SINGLE, CLUSTER])
def test_neighbour_works_while_routes_are_flooded(deploy, mode, flood, routes):
    deployment = deploy(mode, DEFAULT_LIMITS)
    with deployment.create_tenant() as attacker:
        flood(attacker, routes, FLOOD_PAUSE_S)
        check_neighbour(deployment)
