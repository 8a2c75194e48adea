"""One tenant exhausts each limit or floods each route, while a new tenant uses every kind of client and the console.

The cases are generated from tests/support/faults/tenant_attacks/ and the route tables. test_limit_coverage.py
checks that every limit has an attack.
"""

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import lru_cache, partial

import pytest

from odradek._platform import raise_fd_limit
from tests.support.brokers.cluster import Cluster
from tests.support.brokers.process import BrokerProcess, is_reference_run
from tests.support.clients.raw_client import eventually
from tests.support.faults.tenant_attacks import floods
from tests.support.faults.tenant_attacks.deployment import Deployment
from tests.support.faults.tenant_attacks.neighbour import work_as_neighbour
from tests.support.faults.tenant_attacks.registry import Area, load_areas
from tests.support.runner import sweeps

pytestmark = pytest.mark.skipif(is_reference_run(), reason="Kafka has no such limits")

SINGLE, CLUSTER, ANONYMOUS = "single", "cluster", "anonymous"
AREAS = load_areas()
DEFAULT_LIMITS = Area()
ROUTES_PER_FLOOD = sweeps.sized(12, full=1)
FLOOD_PAUSE_S = sweeps.sized(0.25, full=0)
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


def list_attacks(*, is_stored: bool, anonymous_area: str) -> Iterator[tuple]:
    for mode in sweeps.sized((SINGLE, ANONYMOUS), full=(SINGLE, ANONYMOUS, CLUSTER)):
        for name in [anonymous_area] if mode == ANONYMOUS else AREAS:
            attacks = [
                attack
                for attack in AREAS[name].attacks
                if attack.is_stored == is_stored
                and not (attack.needs_single_node if mode == CLUSTER else attack.needs_cluster)
                and not (mode == ANONYMOUS and attack.is_stranger)
            ]
            if attacks:
                yield mode, name, attacks


@pytest.mark.sampled(one_in=4)
@pytest.mark.parametrize(
    ("mode", "area", "attack"),
    [
        pytest.param(mode, area, attack, id=f"{mode}-{area}-{attack.name}-{attack.limit}")
        for mode, area, attacks in list_attacks(is_stored=False, anonymous_area="network")
        for attack in attacks
    ],
)
def test_neighbour_works_while_a_limit_is_exhausted(deploy, mode, area, attack):
    deployment = deploy(mode, AREAS[area])
    with attack.run(deployment):
        check_neighbour(deployment)


@pytest.mark.sampled(one_in=2)
@pytest.mark.parametrize(
    ("mode", "area", "attacks"),
    [pytest.param(*case, id="-".join(case[:2])) for case in list_attacks(is_stored=True, anonymous_area="state")],
)
def test_neighbour_works_beside_stored_state_also_after_a_restart(deploy, mode, area, attacks):
    deployment, owners = deploy(mode, AREAS[area]), {}
    for attack in attacks:
        with attack.run(deployment) as attacker:
            owners[attack.limit] = attacker.name
            check_neighbour(deployment)
    deployment.stop()
    deployment.start()

    def is_attributed(limit: str) -> bool:
        states = [deployment.read_limit(node, limit) for node in deployment.nodes]
        assert owners[limit] in [state.heaviest_tenant for state in states], (limit, states)
        return True

    for limit in owners:
        eventually(partial(is_attributed, limit), interval_s=0.2)
    check_neighbour(deployment)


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
