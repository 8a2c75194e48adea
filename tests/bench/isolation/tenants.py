"""The attacks of tests/support/faults/tenant_attacks/ against the default limits, and three attacks on the HTTP port.

The probe is another tenant. It produces, fetches and commits in turn. After each measurement, while the attack
continues, a new tenant must be able to use every kind of client and the console.
"""

import struct
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial

from odradek.config.views import MAX_CLUSTER_BATCH_BYTES
from odradek.testing.certificates import CertificateAuthority
from tests.bench.harness.services import run_postgres
from tests.bench.isolation.case import Case
from tests.bench.isolation.run import Run
from tests.support.brokers.cluster import Cluster
from tests.support.clients.groups import RawClassicMember, subscription
from tests.support.clients.http_client import basic
from tests.support.clients.quotas import set_quota
from tests.support.clients.tls import store_properties
from tests.support.faults.tenant_attacks import floods
from tests.support.faults.tenant_attacks.deployment import (
    REQUEST_MEMORY,
    STATE_MEMORY,
    TOPIC,
    Deployment,
    create_tls_context,
)
from tests.support.faults.tenant_attacks.neighbour import build_batch, work_as_neighbour
from tests.support.faults.tenant_attacks.registry import Area, Attack, load_areas
from tests.support.faults.tls_records import RecordEncoder

ATTACK_S = 1.0
"""How long an attack continues after it has exhausted its limit."""
FLOOD_S = 0.3
GUESSING_S = 5
BUDGETS = {STATE_MEMORY: "128000000", REQUEST_MEMORY: "64000000"}
"""The defaults of a 512 MB container, for runs without a cgroup. Filling a large machine's would take hours."""


class TenantRun(Run):
    """Measures the node that the attacks connect to."""

    @contextmanager
    def open_probe(self) -> Iterator[Callable[[], object]]:
        with self._prober.connect() as client, self._prober.connect(self.deployment.group_coordinator) as coordinator:

            def send_requests() -> Iterator[None]:
                while True:
                    offset = client.append(TOPIC, build_batch(), acks=1)
                    yield
                    assert client.fetch(TOPIC, offset, max_bytes=1).error_code == 0
                    yield
                    assert RawClassicMember(coordinator, "probe").commit(TOPIC, offset) == 0
                    yield

            yield partial(next, send_requests())


@contextmanager
def deploy(case: Case, area: Area, *, is_cluster: bool = False) -> Iterator[TenantRun]:
    with ExitStack() as stack:
        properties = {} if case.bench.options.memory_mb else dict(BUDGETS)
        if is_cluster:
            directory, postgres = map(stack.enter_context, (case.bench.create_directory(), run_postgres()))
            properties |= Cluster(directory, postgres).properties
        node_ids = ("1", "2", "3") if is_cluster else ("1",)
        nodes = [stack.enter_context(case.open_broker({**properties, "node.id": node_id})) for node_id in node_ids]
        deployment = Deployment(nodes)
        for node in nodes:
            area.configure(node)
        deployment.start()
        work_as_neighbour(deployment)  # imports the console and creates the internal topics
        yield TenantRun(case, deployment)


def exhaust_limit(area: Area, attack: Attack, case: Case) -> None:
    with deploy(case, area, is_cluster=attack.needs_cluster) as run, ExitStack() as stack:
        with run.measure(attack.name):
            stack.enter_context(attack.run(run.deployment))
            time.sleep(ATTACK_S)
        run.check_neighbour()


def flood_each(flood: Callable[..., None], routes: Sequence[str], case: Case) -> None:
    with deploy(case, Area()) as run:
        for route in routes:
            with run.measure(f"flood of {route}"), run.deployment.create_tenant() as attacker:
                flood(attacker, [route])
                time.sleep(FLOOD_S)
        run.check_neighbour()


def stream_key_updates(case: Case) -> None:
    https = store_properties(case.bench.directory, CertificateAuthority()) | {"odradek.http.ssl.enable": "true"}
    with (
        deploy(case, Area(configure=lambda node: node.properties.update(https))) as run,
        run.deployment.create_tenant(is_stranger=True) as attacker,
    ):
        context, raw, sent_bytes = create_tls_context(), attacker.open_socket(run.broker.http_port), 0
        context.keylog_filename = keylog = run.broker.directory / "keys"
        attacker.enter_context(context.wrap_socket(raw.dup()))
        encoder = RecordEncoder(keylog)
        with run.measure("7 MB of TLS KeyUpdate records on the HTTPS port"):
            try:
                while sent_bytes < 7_000_000:
                    records = b"".join(encoder.key_update() for _ in range(20_000))
                    sent_bytes += len(records)
                    raw.sendall(records)
            except OSError:
                run.outcome = f"closed within {sent_bytes / 1e6:.1f} MB"
        run.check_neighbour()


def request_page_with_long_client_id(case: Case) -> None:
    with deploy(case, Area()) as run, run.deployment.create_tenant() as attacker:
        client, topic = attacker.connect(), attacker.create_topic(500, "t")
        client.client_id = "\x01" * 32_000  # JSON needs six bytes for each
        assignment = struct.pack(">hihsi500ii", 0, 1, 1, topic.encode(), 500, *range(500), -1)
        member = RawClassicMember(client, "g", [("range", subscription(topic))])
        member.become_stable(assignment)
        for index in range(500):  # each row of offsets names the client
            row = {"partition_index": index, "committed_offset": 0, "committed_metadata": ""}
            assert member.commit(topic, 0, topics=[{"name": topic, "partitions": [row]}]) == 0
        for accept in ("application/json", "text/html"):
            with run.measure(f"a group with a 32 KB client id and 500 partitions as {accept}"):
                status, text, _ = attacker.http("/groups/g", headers={"Accept": accept})
                run.outcome = f"status {status}, {len(text) / 1e6:.2f} MB"
        run.check_neighbour()


def send_large_batches_to_a_cluster(case: Case) -> None:
    with deploy(case, Area(), is_cluster=True) as run, run.deployment.create_tenant() as attacker:
        topic, client = attacker.create_topic(1, configs={"max.message.bytes": str(1 << 30)}), attacker.connect()
        for size in (MAX_CLUSTER_BATCH_BYTES - 1000, 99 << 20):
            batch = build_batch(bytes(size))
            with run.measure(f"batches of {size / 2**20:.0f} MiB to a cluster"):
                run.outcome = f"error codes {sorted({client.produce(topic, batch).error_code for _ in range(8)})}"
        run.check_neighbour()


def guess_passwords(case: Case) -> None:
    statuses: list[int] = []

    def guess() -> None:
        statuses.append(attacker.http("/", headers={"Authorization": basic("broker", "wrong")}).status)

    with deploy(case, Area()) as run, run.deployment.create_tenant() as admin:
        attacker = run.deployment.create_tenant(is_stranger=True)
        set_quota(admin.connect(), {"ip": attacker.host}, connection_creation_rate=2)
        with attacker:
            with run.measure(f"guessing passwords over HTTP for {GUESSING_S} s with connection_creation_rate=2"):
                attacker.repeat(guess, 8)
                time.sleep(GUESSING_S)
                run.outcome = f"{statuses.count(401)} guesses"
            run.check_neighbour()


PARTS = {
    **{
        f"tenant-{name}-{attack.name}": partial(exhaust_limit, area, attack)
        for name, area in load_areas().items()
        for attack in area.attacks
    },
    "tenant-routes-kafka": partial(flood_each, floods.flood_kafka_routes, floods.KAFKA_ROUTES),
    "tenant-routes-http": partial(flood_each, floods.flood_http_routes, floods.HTTP_ROUTES),
    "tenant-key-updates": stream_key_updates,
    "tenant-long-client-id": request_page_with_long_client_id,
    "tenant-large-batches": send_large_batches_to_a_cluster,
    "tenant-password-guesses": guess_passwords,
}
